//! Assesses the damage in a log directory. It only reads, takes no lock and maps no file.
//!
//! ```text
//!   discover ─▶ records ─▶ replay ─▶ judge ─▶ Assessment ─▶ open, verify, LiveEntries, repair
//!   the chain   of each    one ledger  the effect
//!               segment    per group   of each defect
//! ```
//!
//! The replay runs from the oldest segment to the newest and continues past every gap. For each
//! group, its [`Ledger`](ledger::Ledger) says which entries are intact, in doubt or lost, and its
//! [`AssessedLog`] says the same of the vote and the slots. `judge` then decides, with the tables in
//! `effect`, what each [`Defect`] means for each group. A single log is a store whose only group is
//! group 0.
//!
//! Callers differ only in the [`Depth`] to which they read. An open builds its index with the
//! writer's own code, and asks for an assessment as soon as it meets anything unexpected.
//!
//! INVARIANT: memory use grows with the number of groups, segments, truncations, rewritten runs
//! and defects. It also grows with the number of term changes, unless
//! [`Request::is_summary`] is set.

pub(crate) mod chain;
pub(crate) mod contents;
pub(crate) mod defect;
mod discover;
pub(crate) mod effect;
pub(crate) mod entries;
pub(crate) mod finding;
pub(crate) mod group;
pub(crate) mod headers;
mod index_use;
mod indexed_gaps;
mod judge;
pub(crate) mod ledger;
mod newest;
mod prefetch;
pub(crate) mod records;
mod replay;
pub(crate) mod site;
mod standing;
pub(crate) mod stored_entry;
pub(crate) mod troubles;
pub(crate) mod unreadable;

use std::collections::{BTreeMap, BTreeSet};

use self::{
    chain::Link,
    contents::{Contents, GroupContents},
    defect::Defect,
    effect::Effect,
    finding::Finding,
    headers::SegmentHeaders,
    indexed_gaps::IndexedLosses,
    troubles::Troubles,
};
pub(crate) use self::{group::AssessedLog, index_use::IndexUse};
use crate::{
    batch::groups::{GroupNumber, SharedState, corruption::CorruptGroups},
    directory::Inventory,
    entry::{EntryId, LogId},
    envelope::Codec,
    fs::Fs,
    layout::SegmentId,
    segment::{
        flipped::Correction,
        header::{Predecessor, SegmentHeader},
        walk::WalkEnd,
    },
};

/// How much of the directory is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Depth {
    /// What an open reads: the newest segment, and the sealed ones that no index file replaces.
    Quick,
    /// Every batch.
    Batches,
    /// Every batch, and every entry is decoded.
    Entries,
}

/// The parameters of an assessment.
#[derive(Clone, Copy)]
pub(crate) struct Request<'a> {
    pub(crate) fs: &'a dyn Fs,
    pub(crate) inventory: &'a Inventory,
    /// Decodes slots and entries. The default codec decodes nothing.
    pub(crate) codec: &'a Codec,
    pub(crate) depth: Depth,
    /// How many segments are read in parallel. It does not affect the result.
    pub(crate) threads: usize,
    /// The caller reads no entry, so the ledgers may forget the ids of old ones.
    pub(crate) is_summary: bool,
    /// A missing snapshot file stops its group.
    pub(crate) needs_snapshots: bool,
}

/// Everything that could be read from a possibly damaged directory, and what its damage means.
#[derive(Clone, Debug, Default)]
pub(crate) struct Assessment {
    pub(crate) log_id: LogId,
    pub(crate) codec: Codec,
    pub(crate) headers: SegmentHeaders,
    /// The chain, oldest first. It is empty only if no segment has a readable header.
    pub(crate) segments: Vec<AssessedSegment>,
    /// The segments that the chain names, but that are missing or unusable.
    pub(crate) lost_segments: BTreeSet<SegmentId>,
    /// See [`ChainWalk::foreign`](chain::ChainWalk::foreign).
    pub(crate) foreign: Vec<SegmentId>,
    /// The live groups by number. Group 0 is present unless `segments` is empty. The logs are
    /// boxed, because ascending insertions leave each node of the tree half empty.
    pub(crate) logs: BTreeMap<GroupNumber, Box<AssessedLog>>,
    /// The state that belongs to no group.
    pub(crate) shared: SharedState,
    /// How the newest segment ends, if it is readable.
    pub(crate) ending: Option<WalkEnd>,
    /// A newer segment than the last of `segments` existed, but is missing or unreadable.
    pub(crate) is_newest_lost: bool,
    /// Some lost batches cannot be attributed to a group, so an open refuses all groups.
    pub(crate) has_unattributed_gap: bool,
    /// The segments that have lost a batch other than State.
    segments_with_gaps: BTreeSet<SegmentId>,
    /// The groups that batches or snapshot files name, but whose keys were lost in an unattributed
    /// gap. They are not in `logs`, although nothing shows that they were removed.
    pub(crate) keyless_groups: BTreeSet<GroupNumber>,
    /// The highest sequence number of a valid batch.
    pub(crate) last_seq: u64,
    /// The damage, with the defects that an open reports first at the front.
    pub(crate) defects: Vec<Defect>,
    /// The number of further defects. None of them has a worse effect than those in `defects`.
    pub(crate) omitted: u64,
    /// The problems of index files.
    pub(crate) index_findings: Vec<Finding>,
    /// The groups that the newest State records as corrupt. Further damage to them is irrelevant.
    pub(crate) recorded_corrupt: CorruptGroups,
    /// The other groups that cannot be opened, each with its first cause.
    pub(crate) newly_corrupt: CorruptGroups,
    pub(crate) troubles: Troubles,
}

/// A segment of the chain.
#[derive(Clone, Debug)]
pub(crate) struct AssessedSegment {
    pub(crate) header: SegmentHeader,
    /// The length of the file.
    len: u64,
    /// The successor's reference to this segment, or what replaces it if the successor is lost.
    link: Option<Link>,
    /// The next segment of the chain is the successor.
    has_successor: bool,
    /// A lost segment hides this one from an open.
    is_cut_off: bool,
    pub(crate) index: IndexUse,
    /// The index file is valid, as far as it was read.
    pub(crate) has_valid_index: bool,
    /// Whether the index file is known to have been written from the undamaged log, and to account
    /// for every missing batch. The replay takes this at the first damage.
    is_index_trusted: Option<bool>,
    /// What each group has lost in unreadable batches, according to the index file.
    indexed_losses: Option<IndexedLosses>,
    /// The replay takes `indexed_losses` to be all that was lost.
    pub(crate) follows_index: bool,
    /// The sealed length according to the successor or, if that is lost, the index file.
    pub(crate) sealed_len: Option<u64>,
    /// What an open would correct in the newest segment. The assessment describes the result, so
    /// a later read of the file must apply these corrections.
    pub(crate) corrections: Vec<Correction>,
    /// The segment has no damage and is consistent with the segments before it.
    pub(crate) is_intact: bool,
    /// The groups for which one of its batches replaces a corrupt `Ordered` slot value.
    pub(crate) groups_with_replaced_slot: BTreeSet<GroupNumber>,
    /// The offset at which its valid data ends.
    pub(crate) end: u64,
    /// The id of the last entry of group 0 at the end of this segment, if there is one.
    pub(crate) last: Option<EntryId>,
    /// The number of batches and markers, if the segment was scanned.
    pub(crate) counts: Option<Contents>,
    /// The contents for group 0 and for each group whose entries the segment changes.
    pub(crate) groups: BTreeMap<GroupNumber, GroupContents>,
}

impl<'a> Request<'a> {
    /// Returns a request that reads on the calling thread, and keeps the id of every entry.
    pub(crate) const fn new(
        fs: &'a dyn Fs,
        inventory: &'a Inventory,
        codec: &'a Codec,
        depth: Depth,
    ) -> Self {
        Self { fs, inventory, codec, depth, threads: 1, is_summary: false, needs_snapshots: true }
    }

    /// Assesses the directory. Read errors are in [`Assessment::troubles`].
    pub(crate) fn run(self) -> Assessment {
        self.run_with(SegmentHeaders::read(self.fs, self.inventory), &mut |_, _| {})
    }

    /// Like [`Self::run`], for headers that have been read. Calls `progress` with the id and the
    /// length of each segment that it has finished.
    pub(crate) fn run_with(
        self,
        mut headers: SegmentHeaders,
        progress: &mut dyn FnMut(SegmentId, u64),
    ) -> Assessment {
        let codec = self.codec.clone();
        let troubles = std::mem::take(&mut headers.troubles);
        let mut store = Assessment { codec, headers, troubles, ..Assessment::default() };
        if let Some(chain) = discover::discover(self, &mut store) {
            replay::replay(self, &mut store, chain, progress);
            judge::judge(self, &mut store);
        }
        store
    }
}

impl Assessment {
    /// Returns the newest readable segment.
    pub(crate) fn newest(&self) -> &AssessedSegment {
        self.segments.last().expect("the caller has checked that a segment is readable")
    }

    pub(crate) fn segment(&self, id: SegmentId) -> Option<&AssessedSegment> {
        let at = self.segments.binary_search_by_key(&id, |segment| segment.header.id).ok()?;
        Some(&self.segments[at])
    }

    pub(crate) fn group0(&self) -> &AssessedLog {
        &self.logs[&0]
    }

    /// Returns the first defect that keeps the whole directory from opening.
    pub(crate) fn refusal(&self) -> Option<&Defect> {
        self.defects.iter().find(|defect| defect.effect == Effect::Refused)
    }
}

impl AssessedSegment {
    fn new(header: SegmentHeader, len: u64, link: Option<Link>) -> Self {
        let sealed_len = link.map(|link| link.record.sealed_len);
        Self {
            header,
            len,
            link,
            has_successor: link.is_some(),
            is_cut_off: false,
            index: IndexUse::None,
            has_valid_index: false,
            is_index_trusted: None,
            indexed_losses: None,
            follows_index: false,
            sealed_len,
            corrections: Vec::new(),
            is_intact: false,
            groups_with_replaced_slot: BTreeSet::new(),
            end: sealed_len.unwrap_or(len),
            last: None,
            counts: None,
            groups: BTreeMap::new(),
        }
    }

    /// Returns the successor's record of this segment.
    pub(crate) fn sealed(&self) -> Option<Predecessor> {
        self.link.map(|link| link.record)
    }
}

#[cfg(test)]
mod tests;
