//! The record of the damage that the test has done and that is not repaired yet.
//!
//! Each fault names its bytes, and the entries, groups or snapshot that they held. Only those may be
//! refused, and each leaves the record once it is refilled, repaired or dropped.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use hardlog::{EntryId, Index, Term};

use super::tolerance::Tolerance;
use crate::{
    history::{Key, Recovered},
    store::reads::Part,
};

/// One media fault or operator mistake.
#[derive(Clone, Debug, Default)]
pub(super) struct MediaFault {
    pub(super) file: String,
    pub(super) bytes: Range<u64>,
    /// The live entries that need those bytes.
    pub(super) entries: BTreeMap<(Key, Index), EntryId>,
    /// The groups that may have lost more than payloads.
    pub(super) groups: BTreeSet<Key>,
    /// Those for which a repair had nothing to do, because an index file confined the damage.
    pub(super) indexed_groups: BTreeSet<Key>,
    pub(super) snapshot: Option<(Key, Index, Term)>,
    /// Set if the next open may take the damage for the end of the log. It has the position in the
    /// history of the last state before the damage.
    pub(super) rollback: Option<(Tolerance, usize)>,
    pub(super) is_in_state: bool,
    /// It truncates State, and no older segment lists the groups.
    pub(super) cuts_only_state: bool,
    /// No later marker or State repeats the votes.
    pub(super) may_hide_votes: bool,
    /// The chain of segments still has this gap. A refill or a repair of groups leaves it in place.
    pub(super) is_in_chain: bool,
    /// An index file that would confine the damage is damaged too.
    pub(super) lacks_index: bool,
}

impl MediaFault {
    fn excuse(&self, key: Key, part: Part) -> Option<Tolerance> {
        let snapshot = self.snapshot.filter(|(owner, ..)| *owner == key);
        let is_indexed = self.is_in_chain && self.indexed_groups.contains(&key);
        match part {
            Part::Entry(id) if self.entries.get(&(key, id.index)) == Some(&id) => {
                Some(Tolerance::FaultyEntry)
            }
            // Without the index, a scan cannot tell which entries the lost batch has replaced.
            Part::Entry(_) if self.lacks_index && (is_indexed || self.groups.contains(&key)) => {
                Some(Tolerance::SeveralFaults)
            }
            Part::Snapshot(id) if snapshot == Some((key, id.index, id.term)) => {
                Some(Tolerance::DamagedSnapshot)
            }
            Part::Group if self.groups.contains(&key) => Some(self.tolerance()),
            _ => None,
        }
    }

    pub(super) fn tolerance(&self) -> Tolerance {
        match self.snapshot {
            Some(_) => Tolerance::DamagedSnapshot,
            None if self.groups.is_empty() => Tolerance::FaultyEntry,
            None => Tolerance::Gap,
        }
    }

    fn is_harmless(&self) -> bool {
        self.entries.is_empty()
            && self.groups.is_empty()
            && self.snapshot.is_none()
            && self.rollback.is_none()
            && !self.is_in_chain
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Damage {
    pub(super) faults: Vec<MediaFault>,
    /// Damaged snapshots that the store has deleted, and that a power cut can bring back.
    deleted: Vec<MediaFault>,
    /// The groups that were corrupt when an open or a repair dropped the last batches. These may
    /// have replaced a group's entries or the group itself, as the model and the replica have.
    pub(super) rolled_back: BTreeMap<Key, Tolerance>,
}

impl Damage {
    /// Why the store may refuse to return `part` of a group, if it may.
    pub(super) fn excuse(&self, key: Key, part: Part) -> Option<Tolerance> {
        let own = self.faults.iter().find_map(|fault| fault.excuse(key, part));
        own.or(self.several().filter(|_| part == Part::Group))
    }

    pub(super) fn several(&self) -> Option<Tolerance> {
        (self.faults.len() > 1 || self.faults.iter().any(|fault| fault.lacks_index))
            .then_some(Tolerance::SeveralFaults)
    }

    /// Why a repair may be unable to tell a group's vote, if it may.
    pub(super) fn may_hide_vote(&self, key: Key) -> Option<Tolerance> {
        let is_hidden = self.faults.iter().any(|it| it.may_hide_votes && it.groups.contains(&key));
        is_hidden.then_some(Tolerance::PlannedLoss).or(self.several())
    }

    /// The lowest index of a group's entries in the damaged bytes.
    pub(super) fn first_entry(&self, key: Key) -> Option<Index> {
        let entries = self.faults.iter().flat_map(|fault| fault.entries.keys());
        entries.filter(|(owner, _)| *owner == key).map(|(_, index)| *index).min()
    }

    pub(super) fn rollback(&self) -> Option<(Tolerance, usize)> {
        self.faults.iter().find_map(|fault| fault.rollback)
    }

    /// Records the groups that several faults have stopped together, until they are repaired too.
    pub(super) fn extend_to(&mut self, corrupt: &BTreeSet<Key>) {
        let named = self.faults.iter().flat_map(|fault| fault.groups.iter().copied()).collect();
        let is_several = self.several().is_some();
        for fault in self.faults.iter_mut().filter(|_| is_several) {
            fault.groups.extend(corrupt.difference(&named));
        }
    }

    /// Records a durable refill.
    pub(super) fn end_for_entry(&mut self, key: Key, index: Index) {
        self.update(|fault| {
            fault.entries.remove(&(key, index));
        });
    }

    /// Records that a repair had nothing to do, and so left all damage on the disk.
    pub(super) fn keep_indexed(&mut self) {
        for fault in self.faults.iter_mut().filter(|fault| !fault.lacks_index) {
            fault.indexed_groups.extend(&fault.groups);
        }
    }

    /// Records that a group was repaired or removed.
    pub(super) fn end_for_group(&mut self, key: Key) {
        self.rolled_back.remove(&key);
        self.update(|fault| {
            fault.entries.retain(|(owner, _), _| *owner != key);
            fault.groups.remove(&key);
        });
    }

    /// Records that a repair has replaced or removed the snapshot in `file`.
    pub(super) fn end_for_snapshot(&mut self, file: &str) {
        self.faults.retain(|fault| fault.snapshot.is_none() || fault.file != file);
    }

    /// Records that a repair has removed `file`.
    pub(super) fn end_for_file(&mut self, file: &str) {
        self.update(|fault| fault.is_in_chain &= fault.file != file);
    }

    /// Records the damaged snapshots that are among `files` again.
    pub(super) fn restore_undeleted(&mut self, files: &[String]) {
        self.faults.extend(self.deleted.drain(..).filter(|fault| files.contains(&fault.file)));
    }

    /// Forgets what an open has shown to be dropped. `files` are the names that still exist.
    pub(super) fn end_for_dropped(&mut self, found: &Recovered, files: &[String]) {
        let deleted =
            self.faults.iter().filter(|it| it.snapshot.is_some() && !files.contains(&it.file));
        self.deleted.extend(deleted.map(|it| MediaFault { groups: BTreeSet::new(), ..it.clone() }));
        let is_corrupt = |key: &Key| matches!(found.get(key), Some(None));
        self.update(|fault| {
            let exists = files.contains(&fault.file);
            fault.rollback = None;
            fault.is_in_chain &= files.iter().any(|it| it.ends_with(".wal") && *it <= fault.file);
            fault.entries.retain(|(key, index), id| match found.get(key) {
                Some(Some(view)) => *index >= view.first && view.id(*index) == Some(*id),
                Some(None) => true,
                None => false,
            });
            fault.groups.retain(|key| is_corrupt(key) || exists && found.contains_key(key));
            fault.snapshot = fault.snapshot.filter(|(key, ..)| exists || is_corrupt(key));
        });
    }

    fn update(&mut self, change: impl FnMut(&mut MediaFault)) {
        self.faults.iter_mut().for_each(change);
        self.faults.retain(|fault| !fault.is_harmless());
    }
}
