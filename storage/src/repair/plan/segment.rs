//! Plans the segment that a repair writes, and decides which older segments stay.
//!
//! A single log opens only if its whole chain is intact, so the new segment follows the last intact
//! one and replaces all later ones. In a multi-group store, damage makes unusable only the groups
//! that need the damaged segment. The new segment therefore replaces just the newest one, and holds
//! all entries of the rebuilt groups, which then no longer need any older segment.

use std::collections::BTreeSet;

use super::log::LogPlan;
use crate::{
    assess::{AssessedLog, Assessment, ledger::EntryStatus},
    batch::{
        groups::{GroupNumber, SharedState, rows::StateRow},
        hard_state::GroupHardState,
        state::LogState,
    },
    entry::{EntryId, Index},
    hard_state::data_loss::DataLoss,
    layout::SegmentId,
    repair::{copy::starts_with_final_slots, format::as_single_log},
    segment::header::{Predecessor, SegmentHeader},
};

/// Describes the segment that the repair writes.
#[derive(Clone, Debug)]
pub(crate) struct SegmentSpec {
    /// The header, apart from the salt and the fields that depend on the contents.
    pub(crate) header: SegmentHeader,
    /// The newest older segment that stays in the chain.
    pub(crate) kept: Option<SegmentId>,
    pub(crate) shared: SharedState,
    /// The groups that are not rebuilt. Their batches are copied from the replaced segment.
    pub(crate) copied: Vec<GroupNumber>,
    /// The logs to rebuild. The `state` of each has the index range as of the end of the
    /// predecessor segment, before the entries that the repair writes.
    pub(crate) logs: Vec<LogPlan>,
}

impl SegmentSpec {
    /// Plans a segment that holds only `log`.
    fn single_log(header: SegmentHeader, kept: Option<SegmentId>, log: LogPlan) -> Self {
        Self {
            header: as_single_log(header, log.number),
            kept,
            shared: SharedState::default(),
            copied: Vec::new(),
            logs: vec![LogPlan { new_number: 0, ..log }],
        }
    }

    /// Plans a single-log segment that replaces all others.
    pub(super) fn replacing_all(id: SegmentId, store: &Assessment, mut log: LogPlan) -> Self {
        log.start_after(0, None);
        let newest = store.newest();
        let predecessor = Some(Predecessor {
            id: newest.header.id,
            salt: newest.header.salt,
            sealed_len: newest.end.max(newest.header.initial_synced_len),
            last_seq: store.last_seq,
        });
        Self::single_log(new_header(store, id, predecessor), None, log)
    }

    /// Plans a single-log segment that follows the newest intact segment with live entries and
    /// without dropped ones.
    pub(super) fn after_intact(id: SegmentId, store: &Assessment, mut log: LogPlan) -> Self {
        let LogState { first, next, .. } = log.state;
        // The chain still requires the predecessor of its oldest readable segment, even if those
        // entries have since been refilled elsewhere. If that file is damaged, keep no segment.
        let oldest = store.segments.first().and_then(|segment| segment.header.predecessor);
        let is_lost = |id| store.lost_segments.contains(&id) || store.foreign.contains(&id);
        let is_broken = oldest.is_some_and(|before| is_lost(before.id));
        let intact = store.segments.iter().take_while(|segment| segment.is_intact && !is_broken);
        let sealed = intact.map_while(|segment| Some((segment.sealed()?, segment.last)));
        let live =
            sealed.filter_map(|(kept, last)| Some((kept, last.filter(|l| l.index >= first)?)));
        // Dropped entries would come back if damage destroyed the record of their truncation.
        let keepable = live.filter(|(_, last)| log.loss.is_none() || last.index < next);
        let Some((kept, last)) = keepable.last() else {
            return Self::replacing_all(id, store, log);
        };
        let moved = store.group0().ledger.ranges.iter().find(|range| match range.status {
            EntryStatus::Intact { location, .. } => location.segment > kept.id,
            EntryStatus::BadPayload { .. } | EntryStatus::Missing => true,
        });
        let fetched = log.sources.iter().find(|source| source.theirs).map(|source| source.first);
        // One past the last index that can stay in the older segments.
        let ends = [moved.map(|range| range.first), fetched, Some(last.index + 1)];
        let kept_end = ends.into_iter().flatten().fold(next, Index::min);
        if kept_end <= first {
            return Self::replacing_all(id, store, log);
        }
        log.start_after(last.index + 1, Some(last));
        log.skip_to(kept_end);
        Self::single_log(new_header(store, id, Some(kept)), Some(kept.id), log)
    }

    /// Plans a multi-group segment that replaces the newest one.
    pub(super) fn replacing_newest(
        id: SegmentId,
        store: &Assessment,
        mut logs: Vec<LogPlan>,
    ) -> Self {
        for log in &mut logs {
            let initial = &store.logs[&log.number].initial;
            log.start_after(initial.next, initial.last);
        }
        let predecessor = store.newest().header.predecessor;
        let kept = predecessor.map(|before| before.id);
        // Without a predecessor, no older segment is needed.
        let oldest_segment = store.shared.oldest_segment.min(kept.unwrap_or(id));
        let shared = SharedState { oldest_segment, ..store.shared };
        let rebuilt: BTreeSet<GroupNumber> = logs.iter().map(|log| log.number).collect();
        let copied = store.logs.keys().copied().filter(|n| !rebuilt.contains(n)).collect();
        let header = new_header(store, id, predecessor);
        Self { header, kept, shared, copied, logs }
    }

    /// Returns the segment's State rows, sorted by group number. Each has the group's index range
    /// as of the end of the predecessor segment, and the hard state that it has after the repair.
    pub(crate) fn state_rows(&self, store: &Assessment) -> Vec<StateRow<LogState>> {
        let rebuilt = self.logs.iter().map(|log| StateRow {
            number: log.new_number,
            key: log.key.unwrap_or(0),
            last_write_seq: store.logs[&log.number].initial_write_seq,
            corruption: None,
            state: log.state.clone(),
        });
        let copied = self.copied.iter().map(|number| unchanged_row(store, &store.logs[number]));
        let mut rows: Vec<_> = rebuilt.chain(copied).collect();
        rows.sort_unstable_by_key(|row| row.number);
        rows
    }
}

/// Returns the header of a new segment with the format, mode and keys of `store`.
fn new_header(store: &Assessment, id: SegmentId, before: Option<Predecessor>) -> SegmentHeader {
    let encoding = store.codec.encoding();
    SegmentHeader { id, predecessor: before, encoding, has_digests: true, ..store.newest().header }
}

/// Returns the State row of a group whose batches are copied: its state at the end of the
/// predecessor segment, with the latest hard state and record of losses.
fn unchanged_row(store: &Assessment, log: &AssessedLog) -> StateRow<LogState> {
    let mut state = log.initial.clone();
    let latest = &log.ledger.state;
    if starts_with_final_slots(store, log) {
        state.slots = latest.slots.clone();
    }
    GroupHardState::of(latest).copy_to(&mut state);
    state.copy_losses_from(latest);
    if log.hidden.any {
        state.record_loss(DataLoss::Vote);
    }
    let AssessedLog { number, key, initial_write_seq: last_write_seq, .. } = *log;
    StateRow { number, key: key.unwrap_or(0), last_write_seq, corruption: log.corruption(), state }
}

impl LogPlan {
    /// Sets `state` to the log as of the end of the older segments, whose entries end before `next`
    /// with the entry `last`. The entries that the repair writes start at the log's first index.
    fn start_after(&mut self, next: Index, last: Option<EntryId>) {
        let first = self.state.first;
        self.state.next = next.max(first);
        self.state.last = last.filter(|_| next > first);
        self.write_from = first;
    }

    /// Returns the index from which the older segments' entries must be dropped, if they have any.
    pub(crate) fn truncation(&self) -> Option<Index> {
        (self.write_from < self.state.next).then_some(self.write_from)
    }

    /// Omits the entries before `index` from those that remain to be written.
    pub(crate) fn skip_to(&mut self, index: Index) {
        self.write_from = index;
        self.sources.retain(|source| source.last >= index);
        if let Some(source) = self.sources.first_mut() {
            source.first = source.first.max(index);
        }
    }
}
