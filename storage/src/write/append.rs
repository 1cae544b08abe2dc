//! The application's writes: each is planned, admitted, appended and published.
//!
//! A batch is planned outside the writer lock. Its effect, bytes and payload checksums do not
//! depend on its position in the file, so a large payload need not delay other writers or syncs. If
//! another thread has written to the group in the meantime, the batch is planned again under the
//! lock.

use std::sync::{Arc, MutexGuard, Weak};

use crate::{
    batch::Op,
    core::{
        Wait, Writer,
        reserve::{SpaceRequest, waiters::WaiterId},
    },
    entry::{EntryId, Index, Term},
    error::{Error, InvalidBatch, Result},
    group::{PlannedBatch, SpaceClass},
    maintenance::delete::old_snapshots::marks_in,
    read::published::PublishedLog,
    segment::header::BATCH_LEN_MAX,
    stream::{WriteLen, health::CLOSED},
    write::{
        Wal,
        admission::{SegmentStep, Step, lock_when_admitted},
        batch::{BatchWrite, group_ops},
        encode::{Unindexed, stored_len_max},
    },
};

/// What a batch may hold beside its payloads: headers, the hard state, slots and a marker.
const RESERVATION_MARGIN: u64 = 128 << 10;

/// The log and the term of an appender.
pub(crate) struct AppendTarget {
    pub(crate) log: Arc<PublishedLog>,
    /// Refers to the token in the log's handle. Writes fail once that handle is closed or dropped.
    pub(crate) owner: Weak<()>,
    pub(crate) term: Term,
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
        let _kept_snapshots =
            if has_marks { self.deleter.check_marks(write.marks(), wait)? } else { None };
        write.with_stored_ops(self, max, |write| {
            self.write_planned(write, wait, None, |batch| write.plan(self, max, batch))
        })
    }

    /// Like [`Self::write_groups`], for a batch that only creates groups. A marker takes a page, so
    /// they may share a later one, normally that of the next sync.
    pub(crate) fn create_unmarked(&self, write: BatchWrite<'_>) -> Result<u64> {
        debug_assert!(write.parts.iter().all(|part| part.created.is_some() && part.ops.is_empty()));
        self.write_planned(write, Wait::Yes, None, |batch| {
            write.plan(self, self.options.batch_max, batch).map(|()| batch.marker = None)
        })
    }

    /// Like [`Self::write_groups`], but on a full disk the batch may borrow from the rewrite pool.
    pub(crate) fn write_to_reclaim(&self, write: BatchWrite<'_>) -> Result<u64> {
        // Each of many groups may write such a batch, and a pass before each would visit them all.
        match self.write_groups(write, Wait::UnlessFull) {
            Err(Error::Full { .. }) => {}
            written => return written,
        }
        self.write_borrowing(write)?.map_or_else(|| self.write_groups(write, Wait::Yes), Ok)
    }

    /// Returns `None` if the pool cannot spare the space.
    #[cold]
    fn write_borrowing(&self, write: BatchWrite<'_>) -> Result<Option<u64>> {
        // A mark takes locks that precede the reclaimer's, and a hold prevents every pass.
        if write.marks().next().is_some() || self.deleter.is_held() {
            return Ok(None);
        }
        let max = self.options.batch_max;
        write.with_stored_ops(self, max, |write| {
            let plan_as = |class| {
                move |batch: &mut PlannedBatch| {
                    write.plan(self, max, batch).map(|()| batch.space_class = class)
                }
            };
            if write.parts.iter().all(|part| part.created.is_some()) {
                // The trims that the new groups prepare for would count in the batch's favour, but
                // are not known yet. A standby file usually has room, and costs the pool nothing.
                match self.write_planned(write, Wait::UnlessFull, None, plan_as(SpaceClass::Trim)) {
                    Err(Error::Full { .. }) => {}
                    written => return written.map(Some),
                }
            }
            let (plan, mut batch) = (plan_as(SpaceClass::Borrowing), PlannedBatch::new());
            plan(&mut batch)?;
            self.reclaimer().lend(write, batch, || self.write_planned(write, Wait::Yes, None, plan))
        })
    }

    /// Records urgent damage before a refill, or requests that with `Wait::No`.
    ///
    /// # Errors
    /// `WouldBlock` with `Wait::No`; `Full`, `Io`, `Poisoned`.
    #[cold]
    pub(crate) fn prepare_refill(&self, wait: Wait) -> Result<()> {
        self.check_process()?;
        if self.read_shared.damaged_segments.urgent().is_empty() {
            return Ok(());
        }
        if wait != Wait::No || !self.options.background {
            return self.rotation.record_urgent_damage();
        }
        let writer = self.writer_lock.unless_slow()?;
        writer.stream.health.check_poison()?;
        Err(self.requests.queue(&writer, Step::Segment(SegmentStep::DamageRecord)))
    }

    /// Writes `entries` at the next indexes of `target`. Returns the sequence number and the first
    /// entry's index. Fails if the log is in a later term or its handle was dropped. Any thread may
    /// call this concurrently with the log's owner.
    pub(crate) fn write_next(
        &self,
        target: &AppendTarget,
        mut entries: Unindexed,
        wait: Wait,
    ) -> Result<(u64, Index)> {
        let AppendTarget { ref log, ref owner, term } = *target;
        let write = BatchWrite { logs: &[log], parts: &[group_ops(log, &[])] };
        let mut first = 0;
        let seq = self.write_planned(write, wait, Some(owner), |batch| {
            let version = log.version();
            let state = &version.state;
            let before = state.hard_state.term.max(state.last_term());
            if term < before {
                return Err(Error::Invalid(InvalidBatch::TermWentBack { before, found: term }));
            }
            first = state.next;
            let ops = [entries.op(self.codec(), log.log_id, EntryId::new(first, term))?];
            let max = stored_len_max(self, self.options.batch_max);
            batch.plan(&[group_ops(log, &ops)], [&version], (max, self.codec().compressor()))
        })?;
        Ok((seq, first))
    }

    /// Writes the batch that `plan` builds from the groups' current versions. Fails if the handle
    /// `owner` has been dropped.
    fn write_planned(
        &self,
        write: BatchWrite<'_>,
        wait: Wait,
        owner: Option<&Weak<()>>,
        mut plan: impl FnMut(&mut PlannedBatch) -> Result<()>,
    ) -> Result<u64> {
        // Without a background worker, no other thread would make room.
        let wait = if wait == Wait::No && !self.options.background { Wait::Yes } else { wait };
        // Encode and checksum outside the writer lock. If planning fails, or another thread writes
        // to one of the groups meanwhile, the batch is planned again under the lock.
        let mut batch = PlannedBatch::new();
        let mut planned = plan(&mut batch);
        let make_request = |writer: &mut Writer| {
            if owner.is_some_and(|owner| owner.strong_count() == 0) {
                return Err(Error::Poisoned { why: CLOSED.to_owned() });
            }
            if planned.is_err() || !write.is_unchanged_since(&batch) {
                planned = plan(&mut batch);
            }
            Ok(planned.is_ok().then(|| writer.prepare(write, &mut batch)))
        };
        let run = |writer, step, wait| self.run_or_queue(writer, step, wait);
        let writer = match lock_when_admitted(&self.rotation, wait, make_request, run) {
            Err(Error::WouldBlock) if wait == Wait::No => return Err(self.requests.answer()),
            admitted => admitted?,
        };
        planned?;
        let mut writer = writer.expect("a valid plan has been given room");
        if !writer.space.waiters.is_empty() {
            writer.space.waiters.supersede(write.parts, batch.space_class);
        }
        match write.commit(self, &mut writer, &mut batch) {
            Ok(seq) => {
                writer.last_written = writer.stream.active().id();
                self.requests.record_write();
                Ok(seq)
            }
            Err(e) => {
                let failed = writer.stream.active().id();
                self.requests.record_failed_write(&e);
                drop(writer);
                // Try to continue in a new segment. The batch may or may not survive a crash.
                if wait != Wait::No
                    && let Err(next) = self.rotator().rotate_if_active(failed, SpaceClass::Vote)
                {
                    tracing::warn!(error = %next, "failed to rotate after a write error");
                }
                Err(e)
            }
        }
    }

    /// Takes a batch with `len` bytes of payloads through admission, and then writes nothing.
    ///
    /// The space is in the active segment and the rewrite pool, so it serves whichever batch is
    /// written next. A reservation that is repeated takes no more.
    ///
    /// # Errors
    /// Those of a write of that batch.
    pub(crate) fn reserve(&self, len: u64, wait: Wait) -> Result<()> {
        self.check_process()?;
        // Without a background worker, no other thread would make room.
        let wait = if self.options.background { wait } else { Wait::Yes };
        let len = len.saturating_add(RESERVATION_MARGIN).min(BATCH_LEN_MAX);
        let len = WriteLen::new(usize::try_from(len).expect("a batch fits in memory"), None);
        let request = SpaceRequest::reservation(len);
        let run = |writer, step, wait| self.run_or_queue(writer, step, wait);
        match lock_when_admitted(&self.rotation, wait, |_| Ok(Some(request)), run) {
            Ok(writer) => {
                writer.expect("it was not cancelled").space.waiters.remove(WaiterId::RESERVATION);
                Ok(())
            }
            Err(full @ Error::Full { .. }) => {
                self.leave_trimmed_segment(wait);
                Err(full)
            }
            Err(error) => Err(error),
        }
    }

    /// Starts a new segment if most of the active one is trimmed and the log cannot move its entries.
    /// Shorter batches would otherwise keep that segment in use, so that no trim could free it.
    fn leave_trimmed_segment(&self, wait: Wait) {
        let Ok(writer) = self.writer_lock.unless_slow() else { return };
        let Writer { stream, space, throttle, .. } = &*writer;
        let layout = space.layout(stream);
        let garbage_min = throttle.live.max(2 * layout.resume_len());
        if !layout.can_rewrite && stream.offsets().end() >= throttle.live + garbage_min {
            let step = SegmentStep::Rotation(stream.active().id(), SpaceClass::Entries);
            // If there is no space for that segment, the shorter batches soon fill the disk too.
            let _ = self.run_or_queue(writer, Step::Segment(step), wait);
        }
    }

    /// Hands a step to the job that owns it.
    #[cold]
    fn run_or_queue(&self, writer: MutexGuard<'_, Writer>, step: Step, wait: Wait) -> Result<()> {
        match step {
            _ if wait == Wait::No => Err(self.requests.queue(&writer, step)),
            Step::Segment(step) => {
                drop(writer);
                step.run(&self.rotation)
            }
            Step::Reclaim(_) if wait == Wait::UnlessReclaiming => Err(Error::WouldBlock),
            Step::Reclaim(step) => {
                drop(writer);
                self.reclamation.run_step(step)
            }
        }
    }
}
