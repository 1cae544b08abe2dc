//! Writes one batch: plans it, appends it to the stream and publishes it to readers.
//!
//! `group` validates and encodes the batch, and `stream` writes it. Most batches affect one group.
//!
//! A batch is planned outside the writer lock. Its effect, bytes and payload checksums do not
//! depend on its position in the file, so a large payload need not delay other writers or syncs. If
//! another thread has written to the group in the meantime, the batch is planned again under the
//! lock.

use std::{
    sync::{Arc, MutexGuard, Weak},
    time::Instant,
};

use crate::{
    batch::{
        Op, SnapshotMark,
        groups::{
            NewGroup, seq_distance,
            write::{GroupOps, relink},
        },
    },
    entry::{EntryId, Index, Term},
    envelope::Mode,
    error::{Error, InvalidBatch, Result},
    fs::prefetch::{PREFETCH_DISTANCE, collect_prefetched},
    group::{
        Effect, PlannedBatch, SpaceClass, Version, plan_batch, retention::Release, undo::Undo,
    },
    metrics,
    read::{
        batch_cache::{CachedBatch, UndoRecords},
        published::PublishedLog,
    },
    segment::Segment,
    stream::{Room, WriteLen, WrittenBatch},
    write::{
        CLOSED, Wait, Wal, Writer, encode::Unindexed, full::SpaceRequest, old_snapshots::marks_in,
        tasks::Step, throttle::Backlog,
    },
};

/// From this many groups, publishing a batch takes long enough to overlap it with the disk's work.
const OVERLAP_GROUPS_MIN: usize = 16;
/// The steps that a write takes to make room before it keeps other writers out. On its own, it needs
/// at most a sync, a rotation and an extension.
const SHARED_STEPS_MAX: u32 = 3;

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

impl Wal {
    /// Writes a batch to one group and returns its sequence number. With `Wait::No`, this
    /// returns `WouldBlock` instead of waiting for a sync, a rotation or preallocation.
    pub(crate) fn write(&self, log: &Arc<PublishedLog>, ops: &[Op<'_>], wait: Wait) -> Result<u64> {
        let write = BatchWrite { logs: &[log], parts: &[group_ops(log, ops)] };
        self.write_groups(write, wait)
    }

    /// Like [`Self::write`], for one atomic batch to any number of groups.
    pub(crate) fn write_groups(&self, write: BatchWrite<'_>, wait: Wait) -> Result<u64> {
        self.write_within(write, self.options.batch_max, wait)
    }

    /// Like [`Self::write_groups`], with `max` in place of `Options::batch_max`.
    pub(crate) fn write_within(&self, write: BatchWrite<'_>, max: u64, wait: Wait) -> Result<u64> {
        self.check_process()?;
        let has_marks = write.parts.iter().any(|part| marks_in(part.ops).next().is_some());
        let _kept_snapshots = if has_marks { self.check_marks(write.marks(), wait)? } else { None };
        self.with_stored_ops(write, max, |write| {
            self.write_planned(write, wait, None, || self.plan(write, max))
        })
    }

    /// Like [`Self::write_groups`], for a batch that only creates groups. A marker takes a page, so
    /// they may share a later one, normally that of the next sync.
    pub(crate) fn create_unmarked(&self, write: BatchWrite<'_>) -> Result<u64> {
        debug_assert!(write.parts.iter().all(|part| part.created.is_some() && part.ops.is_empty()));
        self.write_planned(write, Wait::Yes, None, || {
            Ok(PlannedBatch { marker: None, ..self.plan(write, self.options.batch_max)? })
        })
    }

    /// Plans a batch whose operations are in their stored form, from the groups' current versions.
    #[inline(always)]
    pub(super) fn plan(&self, write: BatchWrite<'_>, max: u64) -> Result<PlannedBatch> {
        let versions = write.logs.iter().enumerate().map(|(at, log)| {
            if let Some(later) = write.logs.get(at + PREFETCH_DISTANCE) {
                later.prefetch_version();
            }
            log.newest()
        });
        plan_batch(write.parts, versions, self.stored_len_max(max), self.codec().compressor())
    }

    /// Calls `then` with the stored form of `write`.
    #[inline(always)]
    pub(super) fn with_stored_ops(
        &self,
        write: BatchWrite<'_>,
        max: u64,
        then: impl FnOnce(BatchWrite<'_>) -> Result<u64>,
    ) -> Result<u64> {
        let (stored, parts): (Vec<_>, Vec<_>);
        let mut write = write;
        if self.mode() != Mode::Plain {
            // Encode only once. Envelopes do not depend on the version that a plan starts from.
            stored = self.to_stored(write.parts, max)?;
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

    /// Writes `entries` at the next indexes, in `term`. Returns the sequence number and the first
    /// entry's index. Fails if the log is in a later term or its handle was dropped. Any thread may
    /// call this concurrently with the log's owner.
    pub(crate) fn write_next(
        &self,
        log: &Arc<PublishedLog>,
        owner: &Weak<()>,
        term: Term,
        mut entries: Unindexed,
    ) -> Result<(u64, Index)> {
        let write = BatchWrite { logs: &[log], parts: &[group_ops(log, &[])] };
        let mut first = 0;
        let seq = self.write_planned(write, Wait::Yes, Some(owner), || {
            let version = log.version();
            let state = &version.state;
            let before = state.hard_state.term.max(state.last_term());
            if term < before {
                return Err(Error::Invalid(InvalidBatch::TermWentBack { before, found: term }));
            }
            first = state.next;
            let ops = [entries.op(self.codec(), log.log_id, EntryId::new(first, term))?];
            let max = self.stored_len_max(self.options.batch_max);
            plan_batch(&[group_ops(log, &ops)], [&version], max, self.codec().compressor())
        })?;
        Ok((seq, first))
    }

    /// Writes the batch that `plan` builds from the groups' current versions. Fails if the handle
    /// `owner` has been dropped.
    pub(super) fn write_planned(
        &self,
        write: BatchWrite<'_>,
        wait: Wait,
        owner: Option<&Weak<()>>,
        mut plan: impl FnMut() -> Result<PlannedBatch>,
    ) -> Result<u64> {
        // Without a background worker, no other thread would make room.
        let wait = if self.options.background { wait } else { Wait::Yes };
        // Encode and checksum outside the writer lock. If planning fails, or another thread writes
        // to one of the groups meanwhile, the batch is planned again under the lock.
        let mut planned = plan();
        if wait == Wait::Yes && write.logs.len() >= OVERLAP_GROUPS_MIN {
            self.spin_for_writer();
        }
        let writer = self.with_room(wait, |writer| {
            if owner.is_some_and(|owner| owner.strong_count() == 0) {
                return Err(Error::Poisoned { why: CLOSED.to_owned() });
            }
            if !planned.as_ref().is_ok_and(|batch| write.is_unchanged_since(batch)) {
                planned = plan();
            }
            planned.as_mut().ok().map(|batch| writer.prepare(write, batch)).transpose()
        })?;
        let batch = planned?;
        let mut writer = writer.expect("a valid plan has been given room");
        match self.append(&mut writer, write, batch) {
            Ok((seq, evicted)) => {
                drop(writer);
                drop(evicted);
                Ok(seq)
            }
            Err(e) => {
                let failed = writer.stream.active().id();
                writer.tasks.record_failed_write(&e);
                drop(writer);
                // Try to continue in a new segment. The batch may or may not survive a crash.
                if wait == Wait::Yes
                    && let Err(next) = self.rotator().rotate_if_active(failed, SpaceClass::Vote)
                {
                    tracing::warn!(error = %next, "failed to rotate after a write error");
                }
                Err(e)
            }
        }
    }

    /// Returns the locked writer once there is room for a batch. `make_request` reports the space
    /// that the batch needs, or `None` to cancel. It runs under the lock, and again after each wait,
    /// because other threads may have written meanwhile. If they keep using up the room that this
    /// call makes, it takes the remaining steps without releasing the lock.
    ///
    /// # Errors
    /// Those of `make_request`; `WouldBlock` with `Wait::No`; `Full`, `Io`, `Poisoned`.
    #[inline(always)]
    pub(super) fn with_room(
        &self,
        wait: Wait,
        mut make_request: impl FnMut(&mut Writer) -> Result<Option<SpaceRequest>>,
    ) -> Result<Option<MutexGuard<'_, Writer>>> {
        let mut may_reclaim = true;
        let mut steps = 0;
        // Whether this call has done the reclamation that the throttle demands of it.
        let mut has_paid = false;
        let (mut writer, request) = loop {
            let mut writer = if wait == Wait::Yes { self.writer() } else { self.try_writer()? };
            writer.stream.health.check_poison()?;
            let Some(request) = make_request(&mut writer)? else { return Ok(None) };
            if let Some(backlog) = writer.backlog(request, has_paid) {
                self.reduce_backlog(writer, backlog, wait)?;
                has_paid |= matches!(backlog, Backlog::Segments(_));
                continue;
            }
            let has_entries = request.class == SpaceClass::Entries;
            // Ask before the admission, during which a running deletion may end.
            let is_freeing = wait == Wait::No && has_entries && self.deleter.is_freeing(&writer);
            if writer.is_ahead_of_staging() {
                self.await_step(writer, wait)?;
                continue;
            }
            let Writer { space, stream, .. } = &mut *writer;
            let made = match space.admit(stream, request, wait) {
                Ok(Room::Here) => {
                    // `segment::length` relies on this.
                    debug_assert!(
                        !has_entries
                            || stream.offsets().end()
                                + request.len.batch as u64
                                + self.options.reserve()
                                <= stream.active().preallocated_len(),
                        "{request:?} at {:?} uses the segment reserve",
                        stream.offsets()
                    );
                    break (writer, request);
                }
                Ok(Room::InSuccessor) if writer.live_tail().is_some() => {
                    self.await_step(writer, wait)?;
                    continue;
                }
                Ok(Room::AfterSync | Room::AfterExtension(_) | Room::InSuccessor)
                    if steps >= SHARED_STEPS_MAX =>
                {
                    drop(writer);
                    match self.rotator().into_room(&mut make_request) {
                        Ok(Some(writer)) => break (writer, request),
                        result => result.map(drop),
                    }
                }
                room => self.make_room(writer, room, request, wait),
            };
            steps = steps.saturating_add(1);
            match made {
                Err(Error::Full { .. }) if is_freeing => return Err(Error::WouldBlock),
                Err(full @ Error::Full { .. }) if has_entries && wait == Wait::Yes => {
                    if !may_reclaim {
                        return Err(self.writer().space.with_refusal(full));
                    }
                    may_reclaim = false;
                    self.reclaim_for_write();
                }
                result => result?,
            }
        };
        if !has_paid {
            writer.throttle.charge(request.class, request.len);
        }
        Ok(Some(writer))
    }

    /// Runs the reclamation that a write waits for, or requests it if the caller cannot wait.
    #[cold]
    fn reduce_backlog(
        &self,
        mut writer: MutexGuard<'_, Writer>,
        backlog: Backlog,
        wait: Wait,
    ) -> Result<()> {
        if wait == Wait::No {
            writer.tasks.backlogs.insert(backlog);
            self.announce_request();
            return Err(Error::WouldBlock);
        }
        drop(writer);
        let mut reclaimer = self.reclaimer();
        // An appender can outlive the directory lock.
        self.health.check_poison()?;
        self.report("reclaim space", reclaimer.reduce_backlog(backlog, Instant::now()));
        Ok(())
    }

    /// Runs the step that must precede the write according to `room`, or requests it if the caller
    /// cannot wait.
    #[cold]
    fn make_room(
        &self,
        mut writer: MutexGuard<'_, Writer>,
        room: Result<Room>,
        request: SpaceRequest,
        wait: Wait,
    ) -> Result<()> {
        let step = match room? {
            Room::Here => return Ok(()),
            Room::AfterSync => Step::Sync,
            // The pass is already running, so there is nothing to request.
            Room::AfterReclaim if wait == Wait::No => return Err(Error::WouldBlock),
            Room::AfterReclaim => {
                drop(writer);
                // Taking the lock waits for the running reclamation.
                drop(self.reclaimer());
                return Ok(());
            }
            Room::AfterExtension(_) => Step::Extension(request),
            Room::InSuccessor => Step::Rotation(writer.stream.active().id(), request.class),
        };
        if wait == Wait::No {
            return Err(self.request(&mut writer, step));
        }
        drop(writer);
        self.run_step(step)
    }

    /// Frees space before a write that failed with `Full` is retried.
    #[cold]
    fn reclaim_for_write(&self) {
        if self.options.background {
            // The worker deletes at a limited rate, so delete the obsolete segments here, and a
            // partial file that it has just allocated. This also waits for a running deletion.
            let mut preallocator = super::lock(&self.preallocator);
            // An appender can outlive the directory lock, and its retry then fails too.
            let _ = self.snapshots.permit().run(move || {
                preallocator.release(self);
                drop(preallocator);
                self.delete_segments(|_| true);
                Ok(())
            });
            return;
        }
        let is_exhausted = self.writer().space.is_exhausted();
        if !is_exhausted {
            self.report("reclaim space", self.reclaimer().reclaim(Instant::now()));
        }
    }

    /// Appends and publishes a batch. Returns its sequence number and any batch evicted from the
    /// cache, which the caller drops after releasing the lock.
    pub(super) fn append(
        &self,
        writer: &mut Writer,
        write: BatchWrite<'_>,
        batch: PlannedBatch,
    ) -> Result<(u64, Option<CachedBatch>)> {
        let PlannedBatch { mut bytes, marker, mut effect, mut others, growth, .. } = batch;
        let len = bytes.len();
        let is_marked = marker.is_some();
        let effect_at = |at: usize| at.checked_sub(1).map_or(&effect, |other| &others[other]);
        if writer.format().records_writers() {
            let seq = writer.stream.offsets().seq() + 1;
            write.link(bytes.prefix_mut(), seq, |at| effect_at(at).before);
        }
        // An early writeback includes a partly filled page. If another batch dirties that again, the
        // sync has to wait for the writeback before it can start its own, which takes twice as long.
        let overlaps = write.logs.len() >= OVERLAP_GROUPS_MIN && writer.stream.expects_sole_batch();
        // A staged rotation copies the markers too.
        let marker_copy = if writer.staging.tail.is_some() { marker.clone() } else { None };
        let WrittenBatch { segment, offset, end, seq, bytes } =
            writer.stream.append(bytes, marker)?;
        if overlaps {
            writer.stream.write_back_all();
        }
        writer.space.record_state_growth(&mut writer.stream, growth);
        let active = writer.stream.active();
        let undo = |at: usize| (write.parts[at].number, write.undo(at, active, effect_at(at)));
        let undo = if others.is_empty() {
            UndoRecords::One(undo(0))
        } else {
            UndoRecords::Many(collect_prefetched((0..write.logs.len()).map(undo)))
        };
        let cached = CachedBatch { segment, offset, end, seq, bytes, undo, counted: 0 };
        if let Some(tail) = &mut writer.staging.tail {
            tail.record(Some(&cached), marker_copy);
        }
        let evicted = self.read_shared.cache_batch(cached, &mut writer.stream);
        write.logs[1..].iter().for_each(|log| writer.groups.prefetch_writer(log));
        writer.publish(write, 0, &mut effect, offset);
        for (at, effect) in (1..).zip(&mut *others) {
            writer.publish(write, at, effect, offset);
        }
        let Writer { stream, groups, retention, space, tasks, last_written, .. } = writer;
        *last_written = segment;
        if is_marked {
            // Every batch that removes groups has a marker.
            let removed = write.parts.iter().filter(|part| part.is_destroyed);
            groups.remove(removed.map(|part| part.number));
            groups.record_marker(seq);
        }
        let frees_segment = retention.unproven() == Some(seq) && retention.has_unproven_segments();
        let needs_zeros = !space.file_pool.is_ready() && !stream.has_large_syncs()
            || !stream.is_preallocated() && stream.fills_active(0);
        let size = stream.segment_len();
        if tasks.record_write(stream.offsets().end(), size, needs_zeros) || frees_segment {
            self.worker_wake.now();
            self.announce_flush(writer);
        }
        metrics::batch_written(len);
        Ok((seq, evicted))
    }
}

impl<'a> BatchWrite<'a> {
    /// Advances a group to the `active` segment, and returns the record that reverts `effect`.
    #[inline(always)]
    fn undo(self, at: usize, active: &Arc<Segment>, effect: &Effect) -> Undo {
        let log = self.logs[at];
        let part = &self.parts[at];
        if let Some(NewGroup { first, .. }) = part.created {
            // A rotation may have happened since the new group's log was constructed.
            log.publish(Arc::new(Version::empty(first, Arc::clone(active))));
        }
        let before = log.newest_in(active);
        if part.is_destroyed {
            // A rotation finds a removed group's version only here, and needs it to keep the copied
            // batches for the reads that are in progress.
            return Undo::Version(Arc::clone(&before));
        }
        Undo::of(&before, effect)
    }

    /// The snapshot marks in the batch, each with its log.
    pub(super) fn marks(self) -> impl Iterator<Item = (&'a PublishedLog, SnapshotMark)> {
        let groups = self.logs.iter().zip(self.parts);
        groups.flat_map(|(log, part)| marks_in(part.ops).map(move |mark| (&***log, mark)))
    }

    /// Whether no other thread has written to one of the groups since `batch` was planned.
    pub(super) fn is_unchanged_since(self, batch: &PlannedBatch) -> bool {
        self.logs.iter().zip(batch.effects()).all(|(log, effect)| log.seq() == effect.before)
    }

    /// Links each section of the encoded batch `seq` to its group's previous batch. `previous`
    /// returns the sequence number of that batch for the group at a position.
    fn link(self, bytes: &mut [u8], seq: u64, previous: impl Fn(usize) -> u64) {
        // The batch's sections are in the same order as the groups.
        let mut at = 0;
        relink(bytes, |number| {
            let skipped = self.parts[at..].iter().position(|part| part.number == number);
            at += skipped.expect("every section belongs to a written group");
            match previous(at) {
                // This is the group's first batch.
                0 => 0,
                previous => seq_distance(seq, previous),
            }
        });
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
    ) -> Result<SpaceRequest> {
        let format = self.format();
        let mut held_mark = None;
        if !batch.is_plain_append() {
            let is_held = |part: &&GroupOps<'_>| {
                marks_in(part.ops).next().is_some() && self.throttle.holds_mark(part.number)
            };
            held_mark = write.parts.iter().find(is_held).map(|part| part.number);
            batch.validate(format, write.logs[0].mode)?;
            // The groups that `reclaim::borrow` creates in another class may grow State as slots do.
            let adds_groups = batch.space_class == SpaceClass::Vote
                && write.parts.iter().any(|part| part.created.is_some());
            self.space.reserve_state(&mut self.stream, batch, adds_groups)?;
        }
        let offsets = self.stream.offsets();
        let needs_marker = if batch.marker.is_some() {
            true
        } else if write.parts[0].created.is_some() {
            // On a full disk, the space for the marker must be granted now.
            self.space.is_full() || !self.groups.can_defer_marker(write.parts.len())
        } else {
            format.records_writers() && self.groups.is_marker_due(batch.effects(), offsets)
        };
        if needs_marker {
            let changes: Vec<_> = write.parts.iter().zip(batch.effects()).collect();
            let seq = offsets.seq() + 1;
            let oldest = self.retention.oldest();
            batch.marker = Some(self.groups.encode_marker(format, seq, oldest, &changes));
        }
        let len =
            WriteLen { batch: batch.bytes.len(), marker: batch.marker.as_ref().map(Vec::len) };
        Ok(SpaceRequest { len, class: batch.space_class, held_mark })
    }

    /// The reclamation that a write has to wait for. See [`Wal::with_room`] for `has_paid`.
    #[inline(always)]
    fn backlog(&mut self, request: SpaceRequest, has_paid: bool) -> Option<Backlog> {
        if let Some(group) = request.held_mark {
            return Some(Backlog::Snapshots(group));
        }
        let cost = self.throttle.owed(&self.stream, request)?;
        // Passes reclaim the space of a full disk.
        if has_paid || self.space.is_full() { None } else { Some(Backlog::Segments(cost)) }
    }

    /// Publishes the version of group `at` after the last batch, which was written at `offset`.
    // Inlined because it is on the hot path of every append.
    #[inline(always)]
    fn publish(&mut self, write: BatchWrite<'_>, at: usize, effect: &mut Effect, offset: u64) {
        let log = write.logs[at];
        let part = &write.parts[at];
        let seq = self.stream.offsets().seq();
        let mut drops_entries = part.is_destroyed;
        if !effect.is_plain_append() {
            drops_entries |= effect.drops_entries();
            let is_new = |mark: &_| Some(*mark) != log.newest().state.mark;
            if let Some(mark) = effect.after.mark.filter(is_new) {
                self.retention.record(seq, Release::Mark(log.number, mark.id));
                self.throttle.record_mark(log.number);
            }
        }
        self.groups.record_write(log, seq);
        log.update(|version| version.apply(effect, seq, offset));
        if let Some(created) = part.created {
            self.groups.add(log, created);
        }
        if part.is_destroyed {
            // A reader of the group must not keep its segments open.
            log.update(|version| version.clear(self.stream.active()));
            self.retention.record(seq, Release::Removal(log.number));
        }
        if drops_entries {
            self.record_garbage();
            self.space.record_garbage();
        }
    }
}
