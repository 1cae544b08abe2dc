//! Encodes the State and the first marker of a staged rotation, a few groups at a time. This module
//! does no I/O, and takes none of the writer's locks.
//!
//! The groups keep writing, so a group's version may be newer than the sealed length by the time
//! that it is visited. The undo records of the tail take it back.

use std::{collections::HashMap, sync::Arc};

use crate::{
    batch::{
        groups::{GroupNumber, SharedState, first_marker::FirstMarker, rows},
        slots::Slots,
    },
    core::{
        registry::{GroupVersions, Logs},
        staged_tail::TailWrite,
    },
    group::{index::Level, undo::Undo},
    layout::SegmentId,
    read::published::PublishedLog,
    write::rotation::handover::state_row,
};

pub(super) struct StateEncoder {
    /// The groups that existed at the sealed length.
    logs: Logs,
    /// The last batch before it.
    seq: u64,
    /// The first `encoded` groups at the sealed length, and then those that [`Self::take_versions`] has added.
    groups: GroupVersions,
    encoded: usize,
    /// For each group that is not encoded yet, its first record in the tail, and the first one that
    /// holds a version. [`Undo::revert`] needs no others.
    records: HashMap<GroupNumber, Vec<Undo>>,
    marker: FirstMarker,
    shared: SharedState,
}

impl StateEncoder {
    /// The oldest segment in `shared` is an upper bound, which the groups may lower.
    pub(super) fn new(logs: Logs, seq: u64, shared: SharedState) -> Self {
        Self {
            seq,
            groups: Vec::with_capacity(logs.len()),
            encoded: 0,
            records: HashMap::new(),
            marker: FirstMarker::new(seq, logs.len(), shared.next_group),
            shared,
            logs,
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.encoded == self.logs.len()
    }

    /// Takes the current versions of the next `count` groups. The caller then passes all of the tail
    /// so far to [`Self::record`], which includes every batch that these versions include.
    pub(super) fn take_versions(&mut self, count: usize) {
        /// The groups that are prefetched together.
        const RUN_LEN: usize = 64;
        let rest = &self.logs[self.groups.len()..];
        for run in rest[..count.min(rest.len())].chunks(RUN_LEN) {
            run.iter().for_each(PublishedLog::prefetch);
            run.iter().for_each(|log| log.prefetch_version());
            self.groups.extend(run.iter().map(|log| (Arc::clone(log), log.version())));
        }
    }

    pub(super) fn record(&mut self, write: &TailWrite) {
        let Some(next) = self.logs.get(self.encoded) else { return };
        let all = write.batch.iter().flat_map(|batch| batch.undo.iter());
        for (number, undo) in all.filter(|(number, _)| *number >= next.number) {
            let records = self.records.entry(*number).or_insert_with(|| vec![undo.clone()]);
            if undo.version().is_some() && records.iter().all(|it| it.version().is_none()) {
                records.push(undo.clone());
            }
        }
    }

    /// Returns the State batches for the groups of the last [`Self::take_versions`].
    pub(super) fn encode(&mut self) -> Vec<Vec<u8>> {
        for (_, version) in &self.groups[self.encoded..] {
            version.index.prefetch_spans(Level::Root);
            Slots::prefetch(version.state.slots.shared_address());
        }
        for (log, version) in &mut self.groups[self.encoded..] {
            // A version from before the first record may still be in an older segment, where that
            // record's rows mean nothing.
            if let Some(records) = self.records.remove(&log.number)
                && (version.seq > self.seq || records[0].version().is_some())
            {
                *version = Arc::new(Undo::revert(&records.iter().collect::<Vec<_>>(), version));
            }
            let needed = version.index.oldest().unwrap_or(SegmentId::MAX);
            self.shared.oldest_segment = self.shared.oldest_segment.min(needed);
            self.marker.add(&state_row(log, version));
        }
        let start = std::mem::replace(&mut self.encoded, self.groups.len());
        let rows = self.groups[start..].iter().map(|(log, version)| state_row(log, version));
        rows::encode(rows, self.is_complete().then_some(self.shared))
    }

    /// Returns the groups, the oldest segment that they need, and the first marker.
    pub(super) fn finish(self) -> (GroupVersions, SegmentId, Vec<u8>) {
        let oldest = self.shared.oldest_segment;
        (self.groups, oldest, self.marker.finish(oldest))
    }
}
