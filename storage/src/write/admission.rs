//! Takes a batch through the steps that must precede it, until it is admitted or refused.
//!
//! [`lock_when_admitted`] observes the log, lets [`rule`] decide, and repeats that after each step.
//! Callers differ only in who runs the step: a blocking write runs it itself, and `try_write` queues
//! it and returns `WouldBlock`. Its next call continues the same history (`core::reserve::waiters`).

mod rule;

use std::sync::MutexGuard;

use self::rule::{Admission, Change, Obstacle, Prospect, Situation, decide};
use crate::{
    core::{
        Reclaimed, Wait, Writer,
        reserve::{
            SpaceRequest,
            waiters::{History, OWN_STEPS_MAX, Progress, Verdict, WaiterId},
        },
        throttle::Backlog,
    },
    error::{Error, Result},
    fs::SyncPoint,
    group::SpaceClass,
    layout::SegmentId,
    space::plan::is_long,
    stream::{Room, Stream},
    write::rotation::{Rotation, Rotator},
};

/// Work that must precede a write.
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    Segment(SegmentStep),
    Reclaim(ReclaimStep),
}

/// Work on the active segment. Queued steps run in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SegmentStep {
    /// The write window is full.
    Sync,
    /// This segment is full or unwritable. Each class has its own request, because a full disk
    /// allows only some of them.
    Rotation(SegmentId, SpaceClass),
    /// The active segment must be extended for this write.
    Extension(SpaceRequest),
    /// A refill waits for urgent damage to be recorded.
    DamageRecord,
}

/// Reclamation. The batches of reclamation itself never need such a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReclaimStep {
    /// The write is throttled.
    Backlog(Backlog),
    /// The running pass holds the write back.
    EndOfPass,
    /// The write does not fit, and a pass may change that.
    Pass,
}

/// One call on its way to admission.
struct PendingWrite<'a> {
    rotation: &'a Rotation,
    wait: Wait,
    /// Set once a blocking call is listed among the waiters.
    call: Option<WaiterId>,
    /// It has done the reclamation that the throttle demands of it.
    has_paid: bool,
    failure: Option<Box<FailedStep>>,
    /// The steps that it has taken to make room.
    step_count: u32,
}

/// The last step, which has found the disk full.
struct FailedStep {
    error: Error,
    request: SpaceRequest,
    /// How much had been reclaimed when it started.
    reclaimed: Reclaimed,
}

impl PendingWrite<'_> {
    /// Decides on a write, and records the result. This does no I/O unless the disk is full or State
    /// grows.
    #[inline(always)]
    fn admit(&mut self, writer: &mut Writer, request: &mut SpaceRequest) -> Admission {
        let room = match writer.space.waiters.is_empty() && self.failure.is_none() {
            true => self.find_room(writer, *request, |writer| self.claim(writer, *request)),
            false => self.find_room_among_waiters(writer, request),
        };
        let request = *request;
        let situation = Situation {
            room,
            backlog: self.backlog(writer, request),
            active: writer.stream.active().id(),
        };
        let admission = decide(request, situation);
        match admission {
            Admission::Write => {
                if !request.is_reservation() {
                    writer.space.charge(&writer.stream, request);
                    if !self.has_paid {
                        writer.throttle.charge(request.class, request.len);
                    }
                }
                if let Some(call) = self.call.take() {
                    writer.space.waiters.remove(call);
                }
            }
            Admission::After(step) => self.record_step(writer, request, step),
            Admission::Block => {
                writer.space.waiters.refuse(self.id(request));
                self.wait = Wait::Yes;
            }
            Admission::Refuse(_) => {
                writer.space.waiters.refuse(self.id(request));
                self.call = None;
            }
        }
        admission
    }

    fn id(&self, request: SpaceRequest) -> Option<WaiterId> {
        match self.wait {
            Wait::No => Some(WaiterId::of_attempts(request.group, request.class)),
            Wait::Yes | Wait::UnlessFull | Wait::UnlessReclaiming => self.call,
        }
    }

    fn history(&self, writer: &Writer, request: SpaceRequest) -> History {
        let history = |id| writer.space.waiters.history(id, request.len.batch);
        self.id(request).map(history).unwrap_or_default()
    }

    /// Whether the write may wait for a pass.
    fn may_wait(&self, request: SpaceRequest) -> bool {
        let is_reclamation = matches!(request.class, SpaceClass::Rewrite | SpaceClass::Borrowing);
        self.wait != Wait::UnlessFull && !is_reclamation
    }

    #[inline(always)]
    fn claim(&self, writer: &mut Writer, request: SpaceRequest) -> Result<Room> {
        writer.space.claim(&mut writer.stream, request, self.wait)
    }

    #[inline(always)]
    fn find_room(
        &self,
        writer: &mut Writer,
        request: SpaceRequest,
        claim: impl FnOnce(&mut Writer) -> Result<Room>,
    ) -> Result<Room, Box<Obstacle>> {
        // Ask before the allocation, during which a running deletion may end.
        let is_freeing = self.rotation.deleter().is_freeing(writer);
        claim(writer).map_err(|error| self.obstacle(writer, request, error, is_freeing))
    }

    /// Like [`Self::find_room`], for a write that has a history or must respect that of others. Adds
    /// the room that it has to leave to `request`.
    #[cold]
    fn find_room_among_waiters(
        &mut self,
        writer: &mut Writer,
        request: &mut SpaceRequest,
    ) -> Result<Room, Box<Obstacle>> {
        let history = self.history(writer, *request);
        let is_full = writer.space.is_full();
        let competes = !is_full
            || writer.space.competes_on_full_disk(request.class) && self.may_wait(*request);
        if competes && !history.has_priority() {
            request.len.reserved = writer.space.reserved_len(&writer.stream);
        }
        let request = *request;
        let failure = self.failure.take();
        let failure =
            failure.filter(|it| (it.request, it.reclaimed) == (request, writer.reclaimed()));
        let has_had_sync = writer.stream.offsets().durable() > history.first_durable;
        self.find_room(writer, request, |writer| {
            if let Some(failure) = failure {
                // The answer would be the step that has just failed.
                return Err(failure.error);
            }
            let Writer { space, stream, .. } = &mut *writer;
            let mut claim = |stream: &mut Stream| match history.excess() {
                Some(doublings) => space.claim_in_place(stream, request, doublings),
                None => space.claim(stream, request, self.wait),
            };
            let room = match history.attempt_count > OWN_STEPS_MAX && has_had_sync {
                // No reservation could keep the write window open.
                true => stream.without_window(claim)?,
                false => claim(stream)?,
            };
            // The step would fail again, and other writes could hide that before the next attempt.
            if history.verdict == Verdict::NoRoom && room != Room::Here && !is_full {
                space.check_demand(stream, request)?;
            }
            Ok(room)
        })
    }

    #[cold]
    fn obstacle(
        &self,
        writer: &mut Writer,
        request: SpaceRequest,
        error: Error,
        is_freeing: bool,
    ) -> Box<Obstacle> {
        if !matches!(error, Error::Full { .. }) {
            return Box::new(Obstacle::Failure(error));
        }
        let history = self.history(writer, request);
        let Writer { space, stream, throttle, .. } = writer;
        if !matches!(request.class, SpaceClass::Rewrite | SpaceClass::Borrowing) {
            space.record_shortfall(stream, request);
        }
        let is_held = self.rotation.deleter().is_held();
        let is_attempt = self.wait == Wait::No;
        let is_long = is_long(space.layout(stream), request.len.batch as u64, throttle.live);
        let prospect = if !self.may_wait(request) {
            Prospect::CannotWait
        } else if self.rotation.core().worker_wake.is_stopped() {
            Prospect::Closing
        } else if space.disk().is_reclaiming() {
            Prospect::InPass
        } else if is_attempt && is_long && space.has_any_new_garbage() {
            Prospect::AfterPass(Change::Outdating)
        } else if is_freeing || space.has_new_garbage(stream) || space.was_pass_held && !is_held {
            Prospect::AfterPass(Change::Large)
        // Nothing announces the end of an error, so each write gets one pass of its own.
        } else if space.needs_pass(stream, is_held, history.pass_count == 0) {
            Prospect::AfterPass(Change::Small)
        } else {
            Prospect::AfterPass(Change::None)
        };
        Box::new(Obstacle::NoSpace {
            full: space.with_advice(error),
            prospect,
            is_attempt,
            history,
        })
    }

    /// The reclamation that the throttle demands. A write pays once, even if that fails. On a full
    /// disk, passes reclaim the space instead.
    #[inline(always)]
    fn backlog(&self, writer: &mut Writer, request: SpaceRequest) -> Option<Backlog> {
        if let Some(group) = request.held_mark {
            return Some(Backlog::Snapshots(group));
        }
        let cost = writer.throttle.owed(&writer.stream, request)?;
        let is_exempt = self.has_paid || self.history(writer, request).excess().is_some();
        (!is_exempt && !writer.space.is_full()).then_some(Backlog::Segments(cost))
    }

    /// Adds a step to the write's history.
    #[cold]
    fn record_step(&mut self, writer: &mut Writer, request: SpaceRequest, step: Step) {
        let mut history = self.history(writer, request);
        match step {
            Step::Reclaim(ReclaimStep::Backlog(Backlog::Segments(_))) => self.has_paid = true,
            Step::Reclaim(ReclaimStep::Pass) if history.verdict != Verdict::Pending => {
                history.verdict = Verdict::Pending;
                history.pass_count += 1;
            }
            _ => {}
        }
        let active = writer.stream.active();
        let progress = Progress {
            active: active.id(),
            disk_len: active.disk_len(),
            credited: writer.throttle.credited,
            pass_count: writer.space.pass_count,
        };
        let waiters = &mut writer.space.waiters;
        if self.wait == Wait::No {
            let is_overtaken = history.progress.replace(progress).is_some_and(|it| it != progress);
            history.overtaken_count = history.overtaken_count.saturating_add(is_overtaken.into());
            if history.attempt_count == 0 {
                history.first_durable = writer.stream.offsets().durable();
            }
            history.attempt_count = history.attempt_count.saturating_add(1);
        } else if matches!(step, Step::Reclaim(ReclaimStep::Pass | ReclaimStep::EndOfPass)) {
            self.call.get_or_insert_with(|| waiters.new_call());
        }
        if let Some(id) = self.id(request) {
            waiters.insert(id, request, history);
        }
    }
}

impl Drop for PendingWrite<'_> {
    #[inline(always)]
    fn drop(&mut self) {
        // The call has failed while it waited, and holds no lock.
        if let Some(call) = self.call {
            self.rotation.core().writer().space.waiters.remove(call);
        }
    }
}

/// The writer lock, alone or with the locks for running steps under it.
enum Locked<'a> {
    Writer(MutexGuard<'a, Writer>),
    Rotator(Rotator<'a>),
}

impl<'a> Locked<'a> {
    fn writer(&mut self) -> &mut Writer {
        match self {
            Self::Writer(writer) => writer,
            Self::Rotator(rotator) => rotator.writer(),
        }
    }

    fn into_writer(self) -> MutexGuard<'a, Writer> {
        match self {
            Self::Writer(writer) => writer,
            Self::Rotator(rotator) => rotator.into_writer(),
        }
    }
}

/// Returns the locked writer once a batch is admitted.
///
/// `make_request` reports the space that the batch needs, or `None` to cancel. It runs under the
/// lock, and again after each step, because other threads may have written meanwhile. `run` runs or
/// queues a step, for a call that waits as given.
///
/// # Errors
/// Those of `make_request` and `run`; `WouldBlock` with `Wait::No`; `Full`, `Io`, `Poisoned`.
#[inline(always)]
pub(super) fn lock_when_admitted<'a>(
    rotation: &'a Rotation,
    wait: Wait,
    mut make_request: impl FnMut(&mut Writer) -> Result<Option<SpaceRequest>>,
    run: impl Fn(MutexGuard<'a, Writer>, Step, Wait) -> Result<()>,
) -> Result<Option<MutexGuard<'a, Writer>>> {
    let core = rotation.core();
    let mut write =
        PendingWrite { rotation, wait, call: None, has_paid: false, failure: None, step_count: 0 };
    let mut rotator = None;
    loop {
        let mut locked = match rotator.take() {
            Some(rotator) => Locked::Rotator(rotator),
            None if write.wait == Wait::No => Locked::Writer(core.writer_lock.unless_slow()?),
            None => Locked::Writer(core.writer()),
        };
        let writer = locked.writer();
        writer.stream.health.check_poison()?;
        let Some(mut request) = make_request(writer)? else { return Ok(None) };
        let step = match write.admit(writer, &mut request) {
            Admission::Write => return Ok(Some(locked.into_writer())),
            Admission::Refuse(error) => return Err(error),
            Admission::After(step) => step,
            Admission::Block => continue,
        };
        let reclaimed = writer.reclaimed();
        match write.take_step(locked, step, &run) {
            Ok(kept) => rotator = kept,
            Err(error @ Error::Full { .. }) => {
                write.failure = Some(Box::new(FailedStep { error, request, reclaimed }));
            }
            Err(error) => return Err(error),
        }
    }
}

impl<'a> PendingWrite<'a> {
    /// Takes a step. If other writers keep using up the room that this write makes, it returns a
    /// rotator, with which it takes the remaining steps without releasing the lock.
    #[cold]
    fn take_step(
        &mut self,
        locked: Locked<'a>,
        step: Step,
        run: &dyn Fn(MutexGuard<'a, Writer>, Step, Wait) -> Result<()>,
    ) -> Result<Option<Rotator<'a>>> {
        use SegmentStep::{Extension, Rotation, Sync};
        // The other steps need locks that precede those of a rotator.
        let makes_room = matches!(step, Step::Segment(Sync | Rotation(..) | Extension(_)));
        self.step_count += u32::from(makes_room);
        if !makes_room || self.wait == Wait::No || self.step_count <= OWN_STEPS_MAX {
            return run(locked.into_writer(), step, self.wait).map(|()| None);
        }
        let mut rotator = match locked {
            Locked::Rotator(rotator) => rotator,
            // The step may be outdated by the time that all locks are taken, so ask again.
            Locked::Writer(writer) => {
                drop(writer);
                return Ok(Some(self.rotation.rotator()));
            }
        };
        match step {
            Step::Segment(Rotation(_, class)) => rotator.rotate(class)?,
            Step::Segment(Extension(request)) => {
                let Writer { space, stream, .. } = rotator.writer();
                space.extend_for(stream, request)?;
            }
            // DURABILITY: the batches in the write window, which this acknowledges.
            _ => rotator.sync(SyncPoint::Batches)?,
        }
        Ok(Some(rotator))
    }
}

/// Like [`lock_when_admitted`], for a batch that moves live entries.
pub(super) fn lock_for_rewrite(
    rotation: &Rotation,
    make_request: impl FnMut(&mut Writer) -> Result<Option<SpaceRequest>>,
) -> Result<Option<MutexGuard<'_, Writer>>> {
    lock_when_admitted(rotation, Wait::Yes, make_request, |writer, step, _| match step {
        Step::Segment(step) => {
            drop(writer);
            step.run(rotation)
        }
        Step::Reclaim(step) => unreachable!("a rewrite waits for {step:?}"),
    })
}

impl SegmentStep {
    /// Runs the step on this thread, which must not hold the writer lock.
    pub(super) fn run(self, rotation: &Rotation) -> Result<()> {
        match self {
            // DURABILITY: the batches in the write window, which this acknowledges.
            Self::Sync => rotation.sync(),
            Self::Rotation(segment, class) => rotation.rotator().rotate_if_active(segment, class),
            Self::Extension(request) => {
                rotation.core().with_space(|space, stream| space.extend_for(stream, request))
            }
            Self::DamageRecord => rotation.record_urgent_damage(),
        }
    }
}
