//! The per-group state that `analyze` keeps while it visits segments from newest to oldest.

use std::{collections::BTreeSet, ops::Range};

use crate::{
    batch::{
        groups::{GroupNumber, corruption::GroupCorruption},
        state::LogState,
    },
    entry::{EntryId, Index, LogId},
    envelope::Codec,
    inspect::{
        contribution::Contribution,
        report::{Condition, GroupSummary, Summary},
    },
    layout::SegmentId,
};

/// The analysis of one existing group.
#[derive(Default)]
pub(super) struct GroupAnalysis {
    /// `None` for the default log (group 0).
    pub(super) key: Option<u64>,
    pub(super) summary: Summary,
    /// Set if an earlier open marked the group corrupt. Further damage to it is then irrelevant.
    pub(super) corruption: Option<GroupCorruption>,
    /// The oldest segment that holds one of its live entries.
    pub(super) oldest: Option<SegmentId>,
    /// The first range of live entries that no segment holds.
    pub(super) missing: Option<(Index, Index)>,
    pub(super) bytes: u64,
    /// How the segments visited so far supersede older ones: the lowest truncation point, the
    /// refilled indexes, and the half-open ranges of rewritten entries.
    pub(super) truncated_from: Option<Index>,
    pub(super) refilled: BTreeSet<Index>,
    pub(super) rewritten: Vec<(Index, Index)>,
}

impl GroupAnalysis {
    /// Returns the group's index range, or all indexes if damage hides it.
    pub(super) fn index_range(&self) -> Range<Index> {
        self.summary.window.map_or(0..Index::MAX, |(first, next)| first..next)
    }

    /// Returns whether damage in `segment` can affect the group's live entries.
    pub(super) fn needs(&self, segment: SegmentId) -> bool {
        self.missing.is_some() || self.oldest.is_some_and(|oldest| oldest <= segment)
    }

    /// Returns whether an older segment's payload for `id` is no longer needed.
    pub(super) fn is_obsolete(&self, id: &EntryId) -> bool {
        self.are_obsolete(id.index..id.index.saturating_add(1))
    }

    /// Like [`Self::is_obsolete`], for all of `indexes`.
    pub(super) fn are_obsolete(&self, indexes: Range<Index>) -> bool {
        let live = self.index_range();
        let end = indexes.end.min(live.end).min(self.truncated_from.unwrap_or(Index::MAX));
        let mut at = indexes.start.max(live.start);
        while at < end && self.corruption.is_none() {
            if self.refilled.contains(&at) {
                at += 1;
                continue;
            }
            match self.rewritten.iter().find(|(first, next)| (*first..*next).contains(&at)) {
                Some(&(_, next)) => at = next,
                None => return false,
            }
        }
        true
    }

    /// Records a segment's truncations, refills and rewrites before older segments are visited.
    pub(super) fn apply_segment(&mut self, contribution: &Contribution) {
        let Contribution { lowest_truncation: lowest, refills, rewritten, .. } = contribution;
        self.truncated_from = self.truncated_from.into_iter().chain(*lowest).min();
        self.refilled.extend(refills.iter().map(|(index, _)| *index));
        self.rewritten.extend(rewritten.iter().map(|run| (run.first.index, run.next)));
    }

    /// Adds the slot values of `state` to the summary. Returns the keys of the invalid ones.
    pub(super) fn decode_slots(&mut self, state: &LogState, codec: &Codec) -> Vec<u64> {
        let log_id = self.summary.log_id.unwrap_or_default();
        let mut invalid = Vec::new();
        for (&key, slot) in state.slots.iter() {
            match slot.decode(codec, log_id, key) {
                Ok(value) => self.summary.meta.push((key, slot.class, value)),
                Err(_) => invalid.push(key),
            }
        }
        invalid
    }

    /// Converts the analysis into its public summary.
    pub(super) fn into_report(self, number: GroupNumber) -> GroupSummary {
        let Self { key, summary: log, oldest, bytes, corruption, .. } = self;
        let condition = corruption.map_or(Condition::Whole, |_| Condition::Corrupt);
        GroupSummary { key, number, log, bytes, oldest, condition, verified: false }
    }
}

/// Summarizes `state`, without the slot values. The index range is included only if it is `known`.
pub(super) fn summary(state: &LogState, known: bool, log_id: Option<LogId>) -> Summary {
    Summary {
        window: known.then_some((state.first, state.next)),
        prev: state.prev,
        last: state.last_id(),
        hard_state: state.hard_state,
        slots: state.slots.len(),
        meta: Vec::new(),
        mark: state.mark,
        maybe_lost: state.maybe_lost,
        loss: state.data_loss(),
        log_id,
    }
}
