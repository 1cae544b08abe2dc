//! One log while the segments are judged, from the newest to the oldest.
//!
//! Above: `judge`. Below: `brought`. Pure.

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

/// A log that lives.
#[derive(Default)]
pub(super) struct GroupAnalysis {
    /// None for the log that every directory has.
    pub(super) key: Option<u64>,
    pub(super) summary: Summary,
    /// An open has stopped it for this damage: nothing else that is wrong with it matters any more.
    pub(super) corruption: Option<GroupCorruption>,
    /// The oldest segment that it needs.
    pub(super) oldest: Option<SegmentId>,
    /// Entries that stand nowhere.
    pub(super) missing: Option<(Index, Index)>,
    pub(super) bytes: u64,
    /// Newer segments dropped, refilled or carried what an older one brought: from an index on, these, and the
    /// stretches from one to another.
    pub(super) dropped_from: Option<Index>,
    pub(super) refilled: BTreeSet<Index>,
    pub(super) rewritten: Vec<(Index, Index)>,
}

/// All of them, by number: group 0 first.
pub(super) type GroupAnalyses = BTreeMap<GroupNumber, GroupAnalysis>;

impl GroupAnalysis {
    /// Takes where its entries stand. `id` says which segment a place is in.
    pub(super) fn set_live_ranges(
        &mut self,
        places: &[LiveRange],
        id: impl Fn(&LiveRange) -> SegmentId,
    ) {
        self.oldest = places.iter().map(id).min();
        self.missing = self.summary.window.and_then(|window| first_missing_range(places, window));
        self.bytes = places.iter().map(|place| place.bytes).sum();
    }

    /// Whether damage in a segment matters to it: newer ones say all else.
    pub(super) fn needs(&self, segment: SegmentId) -> bool {
        let needs = self.missing.is_some() || self.oldest.is_some_and(|oldest| oldest <= segment);
        needs && self.corruption.is_none()
    }

    /// Whether the bytes of an entry in an older segment count no longer.
    pub(super) fn is_obsolete(&self, id: &EntryId) -> bool {
        let Self { summary, dropped_from, refilled, rewritten: carried, corruption: harm, .. } =
            self;
        harm.is_some()
            || summary.window.is_some_and(|(first, next)| !(first..next).contains(&id.index))
            || dropped_from.is_some_and(|from| id.index >= from)
            || refilled.contains(&id.index)
            || carried.iter().any(|(first, next)| (*first..*next).contains(&id.index))
    }

    /// Takes what a segment brought, before an older one is judged.
    pub(super) fn apply_segment(&mut self, brought: &Contribution) {
        let Contribution { lowest_truncation: cut, refills, rewritten: carried, .. } = brought;
        self.dropped_from = self.dropped_from.into_iter().chain(*cut).min();
        self.refilled.extend(refills.iter().map(|(index, _)| *index));
        self.rewritten.extend(carried.iter().map(|moved| (moved.first.index, moved.next)));
    }

    /// What is reported of it.
    pub(super) fn into_report(self, number: GroupNumber) -> GroupSummary {
        let Self { key, summary: log, oldest, bytes, corruption: harm, .. } = self;
        let condition = harm.map_or(Condition::Whole, |_| Condition::Corrupt);
        GroupSummary { key, number, log, bytes, oldest, condition }
    }
}

/// What a log says of itself; its window only where that is `known`.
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
