//! Repair of a multi-group store.
//!
//! The newest segment is read into [`SalvagedGroups`] and replaced by a new one, which holds a
//! State row for each group, the surviving batches and a marker. Older segments stay in place. An
//! open reads them and marks only the groups affected by damage there as corrupt.
//!
//! INVARIANT: a group keeps its hard state only if no lost batch can have changed it. Every other
//! group is marked corrupt and its log cannot be opened, so that it cannot vote twice in a term
//! under its old identity.

mod copy;
mod group0;
mod plan;
mod read;

use std::collections::{BTreeMap, BTreeSet};

pub(crate) use self::{group0::salvage, read::lacks_state};

use crate::{
    batch::{
        groups::{
            GroupNumber, NewGroup, SharedState,
            corruption::GroupCorruption,
            rows::{self, StateRow},
            seq_distance,
            summary::{self, MarkerSummary},
        },
        hard_state::GroupHardState,
        state::LogState,
    },
    entry::Index,
    error::Result,
    fs::Fs,
    inspect::{Code, Finding, Severity, VerifyReport},
    layout::{SegmentId, segment_name},
    repair::build::{InitialState, SegmentWriter},
    segment::{file::SegmentFile, header::SegmentHeader},
};

/// The result of a repair for an added group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Fate {
    /// The group loses nothing.
    Kept,
    /// The group keeps all readable data, but its last batches may be lost. Its log reports that
    /// until the application acknowledges the loss.
    Doubtful,
    /// The group lost batches or may have lost a vote. Its log can no longer be opened.
    Corrupt,
}

/// The part of a repair plan that describes one added group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupPlan {
    /// The key by which the application identifies the group.
    pub key: u64,
    /// The result of the repair for the group.
    pub fate: Fate,
    /// The first index of its log and one past the last, as far as they are known.
    pub window: (Index, Index),
}

/// The salvaged state of a group that has not been destroyed.
#[derive(Clone, Debug)]
pub(crate) struct SalvagedGroup {
    key: u64,
    /// The state at the start of the segment, and the sequence number of the group's last batch
    /// before it.
    initial: (LogState, u64),
    /// The state at the end of the segment, with the latest hard state.
    pub(crate) current: LogState,
    pub(crate) corruption: Option<GroupCorruption>,
    /// The segment's State already records the group as corrupt.
    is_marked_corrupt: bool,
    /// A lost batch may have changed the hard state.
    pub(crate) may_hide_hard_state: bool,
    /// The group's last batches may be lost.
    pub(crate) tail_may_be_lost: bool,
}

impl SalvagedGroup {
    /// Returns the group's State row for the new segment: its initial state, with the latest hard
    /// state and `maybe_lost`.
    pub(crate) fn row(&self) -> LogState {
        let mut state = LogState { maybe_lost: self.current.maybe_lost, ..self.initial.0.clone() };
        GroupHardState::of(&self.current).copy_to(&mut state);
        state
    }

    const fn fate(&self) -> Fate {
        match (self.corruption, self.tail_may_be_lost) {
            (Some(_), _) => Fate::Corrupt,
            (None, true) => Fate::Doubtful,
            (None, false) => Fate::Kept,
        }
    }
}

/// The groups of a store, as recorded in its newest readable segment.
#[derive(Clone, Debug)]
pub(crate) struct SalvagedGroups {
    pub(crate) header: SegmentHeader,
    /// The sealed length of the segment, if an index file records one.
    sealed: Option<u64>,
    shared: SharedState,
    /// The groups by number. Group 0 is always present.
    pub(crate) groups: BTreeMap<GroupNumber, SalvagedGroup>,
    /// The groups that lost batches in an older segment, each with the newest such segment.
    lost_in_older: BTreeMap<GroupNumber, SegmentId>,
    /// Some lost batches cannot be attributed to a group, so an open refuses the whole store.
    pub(crate) is_refused: bool,
}

impl SalvagedGroups {
    /// Returns the plan for each added group, ordered by key.
    pub(crate) fn plans(&self, report: &VerifyReport) -> Vec<GroupPlan> {
        let corrupted = self.corrupted_by_open(report);
        let added = self.groups.iter().filter(|(number, _)| **number != 0);
        let plan = |(number, group): (&GroupNumber, &SalvagedGroup)| GroupPlan {
            key: group.key,
            fate: if corrupted.contains(number) { Fate::Corrupt } else { group.fate() },
            window: (group.current.first, group.current.next),
        };
        let mut plans: Vec<GroupPlan> = added.map(plan).collect();
        plans.sort_unstable_by_key(|plan| plan.key);
        plans
    }

    /// Returns the groups that an open marks corrupt because they need data lost in older segments.
    fn corrupted_by_open(&self, report: &VerifyReport) -> BTreeSet<GroupNumber> {
        let oldest = report.groups.iter().filter_map(|group| Some((group.number, group.oldest?)));
        let oldest: BTreeMap<GroupNumber, SegmentId> = oldest.collect();
        let needs = |(number, segment): &(&GroupNumber, &SegmentId)| {
            oldest.get(number).is_some_and(|oldest| oldest <= segment)
        };
        let affected = self.lost_in_older.iter().filter(needs).map(|(number, _)| *number);
        // Add groups with entries, appended or rewritten, in a lost file or in no segment at all.
        let newest = segment_name(self.header.id);
        let gone = |f: &&Finding| {
            f.severity == Severity::Error
                && ((Code::W301..=Code::W304).contains(&f.code)
                    || (f.code == Code::W401 && f.file_name() == newest))
        };
        let gone = report.findings.iter().filter(gone).flat_map(|f| f.numbers.clone());
        affected.chain(gone).collect()
    }

    /// Returns whether an open would repair something or newly mark a group as corrupt.
    pub(crate) fn open_changes_state(&self, report: &VerifyReport) -> bool {
        let heals = |f: &Finding| {
            f.severity == Severity::Warning
                && matches!(f.code, Code::W101 | Code::W103 | Code::W104)
        };
        let corrupted = self.corrupted_by_open(report);
        let is_new = |(number, group): (&GroupNumber, &SalvagedGroup)| {
            let is_affected = group.corruption.is_some() || corrupted.contains(number);
            *number != 0 && is_affected && !group.is_marked_corrupt
        };
        report.findings.iter().any(heals) || self.groups.iter().any(is_new)
    }

    /// Encodes the State of the new segment `id`. `group0` is the state of group 0.
    pub(crate) fn initial_state(&self, id: SegmentId, group0: &LogState) -> InitialState {
        let state = |(number, group): (&GroupNumber, &SalvagedGroup)| {
            if *number == 0 { group0.clone() } else { group.row() }
        };
        let states: Vec<LogState> = self.groups.iter().map(state).collect();
        let row = |((&number, group), state): ((&GroupNumber, &SalvagedGroup), _)| {
            let SalvagedGroup { key, initial: (_, last_write), corruption, .. } = *group;
            // Group 0 is being repaired, so its corruption record is dropped.
            StateRow {
                number,
                key,
                last_write_seq: last_write,
                corruption: corruption.filter(|_| number != 0),
                state,
            }
        };
        let state = rows::encode(self.groups.iter().zip(&states).map(row), self.shared(id));
        let last_write = self.groups.iter().map(|(&number, group)| (number, group.initial.1));
        InitialState { state, last_write_seqs: Some(last_write.collect()) }
    }

    /// Copies the batches of all groups that are not corrupt. Group 0 is copied only if `group0`.
    pub(crate) fn copy(
        &self,
        fs: &dyn Fs,
        writer: &mut SegmentWriter<'_>,
        group0: bool,
    ) -> Result<()> {
        let segment = SegmentFile::open_any(fs, self.header.id)?;
        copy::copy((&segment, self.sealed), writer, |number| match number {
            0 => group0,
            _ => self.groups.get(&number).is_some_and(|group| group.corruption.is_none()),
        })
    }

    /// Encodes the marker that ends the new segment `id`. The tuple holds the sequence number of
    /// the segment's last batch and that of each group's last batch.
    pub(crate) fn marker(
        &self,
        id: SegmentId,
        group0: &LogState,
        (seq, last_write): (u64, &BTreeMap<GroupNumber, u64>),
    ) -> Vec<u8> {
        let added = self.groups.iter().filter(|(number, _)| **number != 0);
        let created = |(&number, group): (&GroupNumber, &SalvagedGroup)| {
            (number, NewGroup { key: group.key, first: group.current.first })
        };
        let others = added.clone().map(|(&number, group)| (number, &group.current));
        summary::encode(&MarkerSummary {
            since: None,
            shared: self.shared(id),
            writers: last_write
                .iter()
                .map(|(&number, &last_write)| (number, seq_distance(seq, last_write)))
                .collect(),
            created: added.map(created).collect(),
            destroyed: Vec::new(),
            hard_states: [(0, group0)].into_iter().chain(others).collect(),
        })
    }

    fn shared(&self, id: SegmentId) -> SharedState {
        // Without a predecessor, no older segment is needed.
        let newest = self.header.predecessor.map_or(id, |before| before.id);
        SharedState { oldest_segment: self.shared.oldest_segment.min(newest), ..self.shared }
    }
}
