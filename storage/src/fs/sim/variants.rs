//! The possible contents of one file after a power failure.
//!
//! [`super::crash`] combines these with the possible directory entries.
//!
//! A [`Choice`] is a length and a content for each pending sector. Two choices that differ only in
//! bytes beyond the length are the same state; [`Variants::all`] and [`Variants::count`] count it
//! once.

use std::collections::BTreeSet;

use super::{
    Rng,
    content::{Content, Sector, index},
    inode::Inode,
};
use crate::fs::SECTOR;

/// The possible lengths and sector versions of one file.
#[derive(Debug)]
pub(super) struct Variants {
    durable: Content,
    /// Possible lengths, the durable one first.
    pub(super) lens: Vec<u64>,
    pub(super) newest_len: usize,
    pub(super) sectors: Vec<PendingSector>,
    pub(super) unreadable: BTreeSet<u64>,
}

/// A sector that was written after the last successful sync.
#[derive(Debug)]
pub(super) struct PendingSector {
    number: u64,
    /// Its possible contents, the durable one first.
    versions: Vec<Sector>,
    /// The position in `versions` of the contents that readers see.
    newest: usize,
}

/// The length and, for each pending sector, the content that survives: indexes into [`Variants`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Choice {
    pub(super) len: usize,
    pub(super) sectors: Vec<usize>,
}

impl Variants {
    pub(super) fn of(inode: &Inode) -> Self {
        let lens: Vec<u64> =
            std::iter::once(inode.durable.len).chain(inode.pending_lens.iter().copied()).collect();
        let newest_len = lens.iter().position(|len| *len == inode.live.len).unwrap_or(0);
        let sectors = inode.pending.iter().map(|(sector, newer)| {
            let now = inode.live.sector(*sector);
            let old = inode.durable.sector(*sector);
            let versions: Vec<Sector> = std::iter::once(old).chain(newer.iter().copied()).collect();
            let newest = versions.iter().position(|version| *version == now).unwrap_or(0);
            PendingSector { number: *sector, versions, newest }
        });
        Self {
            durable: inode.durable.clone(),
            lens,
            newest_len,
            sectors: sectors.collect(),
            unreadable: inode.unreadable.clone(),
        }
    }

    pub(super) fn count(&self) -> Option<u64> {
        self.lens.iter().try_fold(0u64, |sum, len| {
            let mut counts = self.sectors.iter().map(|sector| sector.distinct(*len).len() as u64);
            sum.checked_add(counts.try_fold(1u64, u64::checked_mul)?)
        })
    }

    /// All choices with distinct outcomes.
    pub(super) fn all(&self) -> Vec<Choice> {
        let mut all = Vec::new();
        for (len, bytes) in self.lens.iter().enumerate() {
            let choices = combinations(self.sectors.iter().map(|sector| sector.distinct(*bytes)));
            all.extend(choices.into_iter().map(|sectors| Choice { len, sectors }));
        }
        all
    }

    pub(super) fn oldest(&self) -> Choice {
        Choice { len: 0, sectors: vec![0; self.sectors.len()] }
    }

    pub(super) fn newest(&self) -> Choice {
        let sectors = self.sectors.iter().map(|sector| sector.newest).collect();
        Choice { len: self.newest_len, sectors }
    }

    pub(super) fn random(&self, rng: &mut Rng) -> Choice {
        let len = rng.below(self.lens.len());
        let sectors = self.sectors.iter().map(|sector| {
            let distinct = sector.distinct(self.lens[len]);
            distinct[rng.below(distinct.len())]
        });
        Choice { len, sectors: sectors.collect() }
    }

    /// Returns the choice in [`Self::all`] that has the same outcome.
    pub(super) fn canonical(&self, choice: &Choice) -> Choice {
        let len = self.lens[choice.len];
        let chosen = self.sectors.iter().zip(&choice.sectors);
        let sectors = chosen.map(|(sector, version)| sector.first_equal(len, *version)).collect();
        Choice { len: choice.len, sectors }
    }

    pub(super) fn content(&self, choice: &Choice) -> Content {
        let mut content = self.durable.clone();
        for (sector, version) in self.sectors.iter().zip(&choice.sectors) {
            if *version > 0 {
                content.set_sector(sector.number, &sector.versions[*version]);
            }
        }
        content.set_len(self.lens[choice.len]);
        content
    }
}

impl PendingSector {
    /// Returns the first version that equals `version` within the file length `len`.
    fn first_equal(&self, len: u64, version: usize) -> usize {
        let seen = index(len.saturating_sub(self.number * SECTOR).min(SECTOR));
        let is_equal = |other: &Sector| other[..seen] == self.versions[version][..seen];
        self.versions.iter().position(is_equal).unwrap_or(version)
    }

    /// Returns the versions that differ within the file length `len`.
    fn distinct(&self, len: u64) -> Vec<usize> {
        (0..self.versions.len()).filter(|at| self.first_equal(len, *at) == *at).collect()
    }
}

/// Returns every way to take one element from each of `lists`. The last list varies fastest.
pub(super) fn combinations<T: Clone>(lists: impl Iterator<Item = Vec<T>>) -> Vec<Vec<T>> {
    lists.fold(vec![Vec::new()], |starts, list| {
        let extend = |start: &Vec<T>, next: &T| [start, std::slice::from_ref(next)].concat();
        starts.iter().flat_map(|start| list.iter().map(move |next| extend(start, next))).collect()
    })
}
