//! All groups of a directory, and the segment that is written in the place of the newest.
//!
//! ```text
//!   the newest segment ─▶ Groups: a row for each, and what becomes of it
//!     ╰─▶ the new one: State │ the batches that still count │ marker
//! ```
//!
//! Older segments stay where they are: an open reads them, and stops only the groups that damage hit there.
//!
//! Above: `salvage`, `plan`, `apply`. Below: `build`, the codec of groups.
//! INVARIANT: a group keeps its promises only if no lost batch can have changed them. All others are corrupt: nobody
//! gets their logs, so nobody votes a second time under an old name.

mod copy;
mod group0;
mod plan;
mod read;

use std::collections::{BTreeMap, BTreeSet};

pub(crate) use group0::salvage;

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

/// What becomes of a group that was added.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Fate {
    /// It keeps everything.
    Kept,
    /// It keeps all that can be read. Its last batches may be lost, and its log says so until that is
    /// acknowledged.
    Doubtful,
    /// Batches of it are lost, or a vote may be. Nobody gets its log any more.
    Corrupt,
}

/// What a plan says of a group that was added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupPlan {
    /// By which the program knows it.
    pub key: u64,
    /// What becomes of it.
    pub fate: Fate,
    /// First index of its log, and one past the last, as far as they are known.
    pub window: (Index, Index),
}

/// A group that lives.
#[derive(Clone, Debug)]
pub(crate) struct SalvagedGroup {
    key: u64,
    /// The log when the segment began, and the sequence of the group's last batch before.
    initial: (LogState, u64),
    /// The log now, with the newest promises.
    pub(crate) current: LogState,
    pub(crate) corruption: Option<GroupCorruption>,
    /// State says already that it is corrupt.
    is_marked_corrupt: bool,
    /// A lost batch may have changed a promise.
    pub(crate) may_hide_hard_state: bool,
    /// Its last batches may be lost.
    pub(crate) tail_may_be_lost: bool,
}

impl SalvagedGroup {
    /// The row of the group in the new segment.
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

/// The groups of a directory, as its newest segment that can be read tells of them.
#[derive(Clone, Debug)]
pub(crate) struct SalvagedGroups {
    pub(crate) header: SegmentHeader,
    /// Where the segment ends, if somebody else says that.
    sealed: Option<u64>,
    shared: SharedState,
    /// In the order of their numbers. Group 0 is always there.
    pub(crate) groups: BTreeMap<GroupNumber, SalvagedGroup>,
    /// Groups that lost batches in an older segment, and the newest such segment.
    lost_in_older: BTreeMap<GroupNumber, SegmentId>,
    /// Nothing tells whose some of the lost batches were. So an open refuses all groups.
    pub(crate) is_refused: bool,
}

impl SalvagedGroups {
    /// What a plan says of each group that was added, in the order of their keys.
    pub(crate) fn plans(&self, report: &VerifyReport) -> Vec<GroupPlan> {
        let stopped = self.stopped(report);
        let added = self.groups.iter().filter(|(number, _)| **number != 0);
        let plan = |(number, member): (&GroupNumber, &SalvagedGroup)| GroupPlan {
            key: member.key,
            fate: if stopped.contains(number) { Fate::Corrupt } else { member.fate() },
            window: (member.current.first, member.current.next),
        };
        let mut plans: Vec<GroupPlan> = added.map(plan).collect();
        plans.sort_unstable_by_key(|plan| plan.key);
        plans
    }

    /// Groups that an open stops for damage in older segments: those that still need what was lost there.
    fn stopped(&self, report: &VerifyReport) -> BTreeSet<GroupNumber> {
        let oldest = report.groups.iter().filter_map(|group| Some((group.number, group.oldest?)));
        let oldest: BTreeMap<GroupNumber, SegmentId> = oldest.collect();
        let needs = |(number, segment): &(&GroupNumber, &SegmentId)| {
            oldest.get(number).is_some_and(|oldest| oldest <= segment)
        };
        let hit = self.lost_in_older.iter().filter(needs).map(|(number, _)| *number);
        // Entries that stood in a file which is gone, whoever carried them there; or that stand nowhere.
        let newest = segment_name(self.header.id);
        let gone = |f: &&Finding| {
            f.severity == Severity::Error
                && ((Code::W301..=Code::W304).contains(&f.code)
                    || (f.code == Code::W401 && f.file_name() == newest))
        };
        let gone = report.findings.iter().filter(gone).flat_map(|f| f.numbers.clone());
        hit.chain(gone).collect()
    }

    /// Whether an open changes more than it does each time: it heals something, or notes a group as corrupt.
    pub(crate) fn open_changes_state(&self, report: &VerifyReport) -> bool {
        let heals = |f: &Finding| {
            f.severity == Severity::Warning
                && matches!(f.code, Code::W101 | Code::W103 | Code::W104)
        };
        let stopped = self.stopped(report);
        let is_new = |(number, member): (&GroupNumber, &SalvagedGroup)| {
            let is_hit = member.corruption.is_some() || stopped.contains(number);
            *number != 0 && is_hit && !member.is_marked_corrupt
        };
        report.findings.iter().any(heals) || self.groups.iter().any(is_new)
    }

    /// State of the new segment `id`. `own` is the row of group 0.
    pub(crate) fn initial_state(&self, id: SegmentId, own: &LogState) -> InitialState {
        let state = |(number, member): (&GroupNumber, &SalvagedGroup)| {
            if *number == 0 { own.clone() } else { member.row() }
        };
        let states: Vec<LogState> = self.groups.iter().map(state).collect();
        let row = |((&number, member), state): ((&GroupNumber, &SalvagedGroup), _)| {
            let SalvagedGroup { key, initial: (_, wrote), corruption: harm, .. } = *member;
            // That of group 0 is mended.
            StateRow {
                number,
                key,
                last_write_seq: wrote,
                corruption: harm.filter(|_| number != 0),
                state,
            }
        };
        let state = rows::encode(self.groups.iter().zip(&states).map(row), self.shared(id));
        let wrote = self.groups.iter().map(|(&number, member)| (number, member.initial.1));
        InitialState { state, last_write_seqs: Some(wrote.collect()) }
    }

    /// Copies the batches that count; those of group 0 only if `own` says so.
    pub(crate) fn copy(&self, fs: &dyn Fs, draft: &mut SegmentWriter<'_>, own: bool) -> Result<()> {
        let segment = SegmentFile::open_any(fs, self.header.id)?;
        copy::copy((&segment, self.sealed), draft, |number| match number {
            0 => own,
            _ => self.groups.get(&number).is_some_and(|member| member.corruption.is_none()),
        })
    }

    /// The marker that ends the new segment `id`. `seq` is the sequence of its last batch, and `wrote` that of the
    /// last one of each group.
    pub(crate) fn marker(
        &self,
        id: SegmentId,
        own: &LogState,
        (seq, wrote): (u64, &BTreeMap<GroupNumber, u64>),
    ) -> Vec<u8> {
        let added = self.groups.iter().filter(|(number, _)| **number != 0);
        let created = |(&number, member): (&GroupNumber, &SalvagedGroup)| {
            (number, NewGroup { key: member.key, first: member.current.first })
        };
        let others = added.clone().map(|(&number, member)| (number, &member.current));
        summary::encode(&MarkerSummary {
            since: None,
            shared: self.shared(id),
            writers: wrote
                .iter()
                .map(|(&number, &wrote)| (number, seq_distance(seq, wrote)))
                .collect(),
            created: added.map(created).collect(),
            destroyed: Vec::new(),
            hard_states: [(0, own)].into_iter().chain(others).collect(),
        })
    }

    fn shared(&self, id: SegmentId) -> SharedState {
        // Without a predecessor nothing older is needed.
        let newest = self.header.predecessor.map_or(id, |before| before.id);
        SharedState { oldest_segment: self.shared.oldest_segment.min(newest), ..self.shared }
    }
}
