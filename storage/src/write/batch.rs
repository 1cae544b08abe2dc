//! Plans a batch of operations on groups, and publishes it to readers once it is appended.
//!
//! `group` validates and encodes the batch. Most batches affect one group.

use std::sync::Arc;

use crate::{
    batch::{
        Op, SnapshotMark,
        groups::{NewGroup, seq_distance, write::GroupOps},
    },
    core::{Core, Writer, reserve::SpaceRequest, tail::TailBatch},
    cpu::prefetch::PREFETCH_DISTANCE,
    envelope::Mode,
    error::Result,
    group::{Effect, PlannedBatch, SpaceClass, Version, retention::Release, undo::Undo},
    maintenance::delete::old_snapshots::marks_in,
    read::published::PublishedLog,
    stream::{NewBatch, WriteLen},
    write::encode::{stored_len_max, to_stored},
};

/// From this many groups, publishing a batch takes long enough to overlap it with the disk's work.
///
/// TUNING: without that, one writer is 8% slower in `benches/performance DIR readys`.
const OVERLAP_GROUPS_MIN: usize = 16;

/// The groups that one batch writes to.
#[derive(Clone, Copy)]
pub(crate) struct BatchWrite<'a> {
    /// At least one log.
    pub(crate) logs: &'a [&'a Arc<PublishedLog>],
    /// The operations on each of the logs, in the same order.
    pub(crate) parts: &'a [GroupOps<'a>],
}

/// Operations that neither create nor remove the group.
pub(crate) fn group_ops<'a>(log: &PublishedLog, ops: &'a [Op<'a>]) -> GroupOps<'a> {
    GroupOps { number: log.number, created: None, ops, is_destroyed: false }
}

impl<'a> BatchWrite<'a> {
    /// Plans a batch whose operations are in their stored form, from the groups' current versions.
    #[inline(always)]
    pub(super) fn plan(self, core: &Core, max: u64, batch: &mut PlannedBatch) -> Result<()> {
        let versions = self.logs.iter().enumerate().map(|(at, log)| {
            if let Some(later) = self.logs.get(at + PREFETCH_DISTANCE) {
                later.prefetch_version();
            }
            log.newest()
        });
        batch.plan(self.parts, versions, (stored_len_max(core, max), core.codec().compressor()))
    }

    /// Calls `then` with the stored form of this write.
    #[inline(always)]
    pub(super) fn with_stored_ops<T>(
        self,
        core: &Core,
        max: u64,
        then: impl FnOnce(BatchWrite<'_>) -> Result<T>,
    ) -> Result<T> {
        let (stored, parts): (Vec<_>, Vec<_>);
        let mut write: BatchWrite<'_> = self;
        if core.mode() != Mode::Plain {
            // Encode only once. Envelopes do not depend on the version that a plan starts from.
            stored = to_stored(core, write.parts, max)?;
            let mut rest = &stored[..];
            let with_stored_ops = |part: &GroupOps<'_>| {
                let ops = rest.split_off(..part.ops.len()).expect("each operation is converted");
                GroupOps { ops, ..*part }
            };
            parts = write.parts.iter().map(with_stored_ops).collect();
            write.parts = &parts;
        }
        then(write)
    }

    /// Appends and publishes a batch that has been admitted. Returns its sequence number.
    pub(super) fn commit(
        self,
        core: &Core,
        writer: &mut Writer,
        batch: &mut PlannedBatch,
    ) -> Result<u64> {
        let PlannedBatch { bytes, marker, effects, growth, .. } = batch;
        let is_marked = marker.is_some();
        if writer.format().records_writers() {
            let seq = writer.stream.offsets().seq() + 1;
            // The link of a group's first batch is 0.
            bytes.places.link(&mut bytes.copied, |at| match effects[at].before {
                0 => 0,
                previous => seq_distance(seq, previous),
            });
        }
        let needs_tag = is_marked
            && !self.parts.iter().zip(&*effects).any(|(part, effect)| effect.needs_marker(part));
        let is_wide = self.logs.len() >= OVERLAP_GROUPS_MIN;
        let TailBatch { seq, offset, .. } =
            writer.append(NewBatch { bytes, marker: marker.take(), needs_tag, is_wide })?;
        writer.space.record_state_growth(&mut writer.stream, *growth);
        self.logs[1..].iter().for_each(|log| writer.groups.prefetch_writer(log));
        for (at, effect) in effects.iter_mut().enumerate() {
            writer.publish(self, at, effect, offset);
        }
        let Writer { stream, groups, retention, space, activity, .. } = writer;
        if is_marked {
            // Every batch that removes groups has a marker.
            let removed = self.parts.iter().filter(|part| part.is_destroyed);
            groups.remove(removed.map(|part| part.number));
            groups.record_marker(seq);
        }
        let frees_segment = retention.unproven() == Some(seq) && retention.has_unproven_segments();
        let needs_zeros = !space.file_pool.is_ready() && !stream.has_large_syncs()
            || !stream.is_preallocated() && stream.fills_active(0);
        let size = stream.segment_len();
        if activity.record_write(stream.offsets().end(), size, needs_zeros) || frees_segment {
            core.worker_wake.now();
            core.announce_writeback(writer);
        }
        Ok(seq)
    }

    /// The snapshot marks in the batch, each with its log.
    pub(super) fn marks(self) -> impl Iterator<Item = (&'a PublishedLog, SnapshotMark)> {
        let groups = self.logs.iter().zip(self.parts);
        groups.flat_map(|(log, part)| marks_in(part.ops).map(move |mark| (&***log, mark)))
    }

    /// Whether no other thread has written to one of the groups since `batch` was planned.
    pub(super) fn is_unchanged_since(self, batch: &PlannedBatch) -> bool {
        self.logs.iter().zip(&batch.effects).all(|(log, effect)| log.seq() == effect.before)
    }
}

impl Writer {
    /// Does the part of planning that needs the writer lock, and returns the space that the batch
    /// needs.
    #[inline(always)]
    pub(super) fn prepare(
        &mut self,
        write: BatchWrite<'_>,
        batch: &mut PlannedBatch,
    ) -> SpaceRequest {
        let format = self.format();
        debug_assert!(format.is_decodable(write.logs[0].mode, batch.bytes.prefix_mut()));
        let mut held_mark = None;
        let mut state_growth = 0;
        let mut adds_groups = false;
        if !batch.is_plain_append() {
            let is_held = |part: &&GroupOps<'_>| {
                marks_in(part.ops).next().is_some() && self.throttle.holds_mark(part.number)
            };
            held_mark = write.parts.iter().find(is_held).map(|part| part.number);
            // The groups that `reclaim::borrow` creates in another class may grow State as slots do.
            adds_groups = batch.space_class == SpaceClass::Vote
                && write.parts.iter().any(|part| part.created.is_some());
            state_growth = batch.growth.max(0).unsigned_abs();
        }
        let offsets = self.stream.offsets();
        let needs_marker = if batch.marker.is_some() {
            true
        } else if write.parts[0].created.is_some() {
            // On a full disk, the space for the marker must be granted now.
            self.space.is_full() || !self.groups.can_defer_marker(write.parts.len())
        } else {
            format.records_writers() && self.groups.is_marker_due(batch.effects.iter(), offsets)
        };
        if needs_marker {
            let changes: Vec<_> = write.parts.iter().zip(&batch.effects).collect();
            let seq = offsets.seq() + 1;
            let oldest = self.retention.oldest();
            batch.marker = Some(self.groups.encode_marker(format, seq, oldest, &changes));
        }
        let len = WriteLen::new(batch.bytes.len(), batch.marker.as_ref().map(Vec::len));
        let group = write.parts[0].number;
        let class = batch.space_class;
        SpaceRequest { class, len, group, held_mark, state_growth, adds_groups }
    }

    /// Publishes the version of group `at` after the last batch, which was written at `offset`.
    // Inlined because it is on the hot path of every append.
    #[inline(always)]
    fn publish(&mut self, write: BatchWrite<'_>, at: usize, effect: &mut Effect, offset: u64) {
        let log = write.logs[at];
        let part = &write.parts[at];
        let seq = self.stream.offsets().seq();
        if let Some(NewGroup { first, .. }) = part.created {
            // The new group's log was constructed with a detached segment.
            log.publish(Arc::new(Version::empty(first, Arc::clone(self.stream.active()))));
        }
        let mut drops_entries = part.is_destroyed;
        let mut live_before = None;
        if drops_entries || !effect.is_plain_append() {
            drops_entries |= effect.drops_entries();
            if drops_entries && self.space.measures_releases(&self.stream) {
                live_before = Some(live_len(log));
            }
            let is_new = |mark: &_| Some(*mark) != log.newest().state.mark;
            if let Some(mark) = effect.after.mark.filter(is_new) {
                self.retention.record(seq, Release::Mark(log.number, mark.id));
                self.throttle.record_mark(log.number);
                // The older snapshots are about as long.
                let len = log.newest().state.mark.map_or(0, |old| old.size).max(mark.size);
                self.space.record_release(&mut self.stream, len);
            }
        }
        self.groups.record_write(log, seq);
        let active = self.stream.active();
        log.update(active, |version| {
            if let Some(undo) = Undo::of(version, effect, self.tail.has_record(log.number, effect))
            {
                self.tail.push_undo(seq, log.number, undo);
            }
            Arc::make_mut(version).apply(effect, seq, offset);
        });
        if let Some(created) = part.created {
            self.groups.add(log, created);
        }
        if part.is_destroyed {
            // A reader of the group must not keep its segments open.
            log.update(active, |version| Arc::make_mut(version).clear(active));
            self.retention.record(seq, Release::Removal(log.number));
        }
        if drops_entries {
            self.record_garbage();
            // A segment or a group's snapshots can be far longer than the dropped entries.
            let frees_files = part.is_destroyed || self.retention.has_unproven_segments();
            let live_before = live_before.filter(|_| !frees_files);
            let len = live_before.map_or(u64::MAX, |before| before.saturating_sub(live_len(log)));
            self.space.record_release(&mut self.stream, len);
        }
    }
}

/// About how many bytes the entries of a log take. This may read index files.
#[cold]
pub(crate) fn live_len(log: &PublishedLog) -> u64 {
    let Version { state, index, .. } = &*log.version();
    let mut total = 0_u64;
    index
        .live_bytes(state.first..state.next, &|_| None, |_, len| total = total.saturating_add(len));
    total
}
