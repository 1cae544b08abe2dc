//! The per-group state that `analyze` keeps while it visits segments from newest to oldest.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    batch::{
        groups::{GroupNumber, corruption::GroupCorruption},
        state::LogState,
    },
    entry::{EntryId, Index, LogId},
    inspect::{
        contribution::{Contribution, LiveRange, first_missing_range},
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
    pub(super) dropped_from: Option<Index>,
    pub(super) refilled: BTreeSet<Index>,
    pub(super) rewritten: Vec<(Index, Index)>,
}

/// All groups by number, starting with group 0.
pub(super) type GroupAnalyses = BTreeMap<GroupNumber, GroupAnalysis>;

impl GroupAnalysis {
    /// Records where the live entries are stored. `id` maps a range to its segment.
    pub(super) fn set_live_ranges(
        &mut self,
        ranges: &[LiveRange],
        id: impl Fn(&LiveRange) -> SegmentId,
    ) {
        self.oldest = ranges.iter().map(id).min();
        self.missing = self.summary.window.and_then(|window| first_missing_range(ranges, window));
        self.bytes = ranges.iter().map(|range| range.bytes).sum();
    }

    /// Returns whether damage in `segment` can affect the group's live entries.
    pub(super) fn needs(&self, segment: SegmentId) -> bool {
        let needs = self.missing.is_some() || self.oldest.is_some_and(|oldest| oldest <= segment);
        needs && self.corruption.is_none()
    }

    /// Returns whether an older segment's payload for `id` is no longer needed.
    pub(super) fn is_obsolete(&self, id: &EntryId) -> bool {
        let Self { summary, dropped_from, refilled, rewritten, corruption, .. } = self;
        corruption.is_some()
            || summary.window.is_some_and(|(first, next)| !(first..next).contains(&id.index))
            || dropped_from.is_some_and(|from| id.index >= from)
            || refilled.contains(&id.index)
            || rewritten.iter().any(|(first, next)| (*first..*next).contains(&id.index))
    }

    /// Records a segment's truncations, refills and rewrites before older segments are visited.
    pub(super) fn apply_segment(&mut self, contribution: &Contribution) {
        let Contribution { lowest_truncation: cut, refills, rewritten, .. } = contribution;
        self.dropped_from = self.dropped_from.into_iter().chain(*cut).min();
        self.refilled.extend(refills.iter().map(|(index, _)| *index));
        self.rewritten.extend(rewritten.iter().map(|moved| (moved.first.index, moved.next)));
    }

    /// Converts the analysis into its public summary.
    pub(super) fn into_report(self, number: GroupNumber) -> GroupSummary {
        let Self { key, summary: log, oldest, bytes, corruption, .. } = self;
        let condition = corruption.map_or(Condition::Whole, |_| Condition::Corrupt);
        GroupSummary { key, number, log, bytes, oldest, condition }
    }
}

/// Summarizes `state`. The index range is included only if it is `known`.
pub(super) fn summary(state: &LogState, known: bool, log_id: Option<LogId>) -> Summary {
    Summary {
        window: known.then_some((state.first, state.next)),
        prev: state.prev,
        last: state.last_id(),
        hard_state: state.hard_state,
        slots: state.slots.len(),
        meta: state.slots.iter().map(|(key, s)| (*key, s.class, s.value.clone())).collect(),
        mark: state.mark,
        maybe_lost: state.maybe_lost,
        log_id,
    }
}
