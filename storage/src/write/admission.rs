//! Decides whether a batch is written now, refused, or has to wait for a step.
//!
//! [`admit`] makes that decision for every batch, and [`lock_when_admitted`] repeats it after each
//! step. A blocking write runs the step itself. `try_write` queues it, and returns `WouldBlock`.
//!
//! INVARIANT: entries are refused for lack of space only after a pass that could not help. The
//! exception is `Wait::UnlessFull`, whose callers have another attempt.

use std::sync::MutexGuard;

use crate::{
    core::{Reclaimed, Shortfall, Wait, Writer, reserve::SpaceRequest, throttle::Backlog},
    error::{Error, Result},
    fs::SyncPoint,
    group::SpaceClass,
    layout::SegmentId,
    stream::Room,
    write::rotation::{Rotation, Rotator},
};

/// The steps that a write takes to make room before it keeps other writers out. On its own, it needs
/// at most a sync, a rotation and an extension.
const SHARED_STEPS_MAX: u32 = 3;

enum Admission {
    /// The batch has its space, and must be written before the lock is released.
    Ready,
    Refused(Error),
    After(Step),
}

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
    /// The write is ahead of the staged rotation.
    Staging,
    /// This segment is full or unwritable. Each class has its own request, because a full disk
    /// allows only some of them.
    Rotation(SegmentId, SpaceClass),
    /// The active segment must be extended for this write.
    Extension(SpaceRequest),
    /// A refill waits for urgent damage to be recorded.
    DamageRecord,
}

/// Reclamation. The batches of reclamation itself never need such a step.
#[derive(Clone, Copy, Debug)]
pub(super) enum ReclaimStep {
    /// The write is throttled.
    Backlog(Backlog),
    /// Writes without entries have used up their allowance during the running pass.
    EndOfPass,
    /// Entries do not fit, and a pass may change that.
    Pass(Shortfall),
}

/// What one write has done so far, so that it does not ask for the same step forever.
#[derive(Default)]
struct History {
    /// It has done the reclamation that the throttle demands of it.
    has_paid: bool,
    /// When it last asked for a pass.
    shortfall: Option<Shortfall>,
    /// Its last step has found the disk full, and had started after this much reclamation.
    failure: Option<(Error, Reclaimed)>,
    step_count: u32,
}

/// One write on its way to admission.
struct PendingWrite<'a> {
    rotation: &'a Rotation,
    wait: Wait,
    history: History,
}

/// Decides on a write. This does no I/O unless the disk is full or State grows.
#[inline(always)]
fn admit(write: &mut PendingWrite<'_>, writer: &mut Writer, request: SpaceRequest) -> Admission {
    let after = |step| Admission::After(Step::Segment(step));
    let after_reclaiming = |step| Admission::After(Step::Reclaim(step));
    let history = &mut write.history;
    if let Some(group) = request.held_mark {
        return after_reclaiming(ReclaimStep::Backlog(Backlog::Snapshots(group)));
    }
    // A write pays once, even if that fails. On a full disk, passes reclaim the space instead.
    if let Some(cost) = writer.throttle.owed(&writer.stream, request)
        && !history.has_paid
        && !writer.space.is_full()
    {
        history.has_paid = true;
        return after_reclaiming(ReclaimStep::Backlog(Backlog::Segments(cost)));
    }
    if write.rotation.is_ahead_of_staging(writer) {
        return after(SegmentStep::Staging);
    }
    // Ask before the allocation, during which a running deletion may end.
    let is_freeing = write.rotation.deleter().is_freeing(writer);
    let room = match history.failure.take() {
        // The answer would be the step that has just failed.
        Some((full, reclaimed)) if reclaimed == writer.reclaimed() => Err(full),
        _ => writer.space.claim(&mut writer.stream, request, write.wait),
    };
    match room {
        Ok(Room::Here) => {
            if !history.has_paid {
                writer.throttle.charge(request.class, request.len);
            }
            if request.class == SpaceClass::Entries {
                // The next shortfall is a new one, and deserves its own pass.
                writer.queued_shortfall = None;
            }
            Admission::Ready
        }
        Ok(Room::AfterSync) => after(SegmentStep::Sync),
        Ok(Room::AfterExtension(_)) => after(SegmentStep::Extension(request)),
        // Another rotation would discard the State that the staged one has written.
        Ok(Room::InSuccessor) if writer.live_tail().is_some() => after(SegmentStep::Staging),
        Ok(Room::InSuccessor) => {
            after(SegmentStep::Rotation(writer.stream.active().id(), request.class))
        }
        Ok(Room::AfterReclaim) => after_reclaiming(ReclaimStep::EndOfPass),
        Err(full @ Error::Full { .. }) if request.class == SpaceClass::Entries => {
            let shortfall = Shortfall {
                len: request.len.batch,
                reclaimed: writer.reclaimed(),
                admitted_len: writer.space.admitted_len,
            };
            writer.space.record_shortfall(&mut writer.stream, shortfall.len);
            if write.awaits_pass(writer, shortfall, is_freeing) {
                after_reclaiming(ReclaimStep::Pass(shortfall))
            } else {
                Admission::Refused(writer.space.with_advice(full))
            }
        }
        Err(error) => Admission::Refused(error),
    }
}

impl PendingWrite<'_> {
    /// Whether entries that do not fit wait for a pass. If the log `is_freeing` a segment, that
    /// helps even though the planner has nothing more to do.
    #[cold]
    fn awaits_pass(&mut self, writer: &mut Writer, now: Shortfall, is_freeing: bool) -> bool {
        if self.wait == Wait::UnlessFull {
            return false;
        }
        // During a pass, entries are held back whether or not they would fit.
        if writer.space.disk().is_reclaiming() {
            return true;
        }
        // A pass for each call would make `try_write` block on a lasting error.
        let retries_errors = self.wait != Wait::No;
        let is_held = self.rotation.deleter().is_held();
        let can_help =
            is_freeing || writer.space.needs_pass(&writer.stream, is_held, retries_errors);
        let earlier = match self.wait {
            Wait::No => &mut writer.queued_shortfall,
            Wait::Yes | Wait::UnlessFull => &mut self.history.shortfall,
        };
        // Other writers can take the room that a pass has left, so a write may need several. But
        // their trims must not keep a batch waiting that can never fit. Each pass must therefore
        // free a segment, or leave room that would have sufficed.
        let was_futile = earlier.is_some_and(|it| {
            it.reclaimed.pass_count < now.reclaimed.pass_count
                && it.reclaimed.oldest == now.reclaimed.oldest
                && now.admitted_len - it.admitted_len < now.len as u64
        });
        *earlier = (can_help && !was_futile).then_some(now);
        earlier.is_some()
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
/// queues a step.
///
/// # Errors
/// Those of `make_request` and `run`; `WouldBlock` with `Wait::No`; `Full`, `Io`, `Poisoned`.
#[inline(always)]
pub(super) fn lock_when_admitted<'a>(
    rotation: &'a Rotation,
    wait: Wait,
    mut make_request: impl FnMut(&mut Writer) -> Result<Option<SpaceRequest>>,
    run: impl Fn(MutexGuard<'a, Writer>, Step) -> Result<()>,
) -> Result<Option<MutexGuard<'a, Writer>>> {
    let core = rotation.core();
    let mut write = PendingWrite { rotation, wait, history: History::default() };
    let mut rotator = None;
    loop {
        let mut locked = match rotator.take() {
            Some(rotator) => Locked::Rotator(rotator),
            None if wait == Wait::No => Locked::Writer(core.writer_lock.unless_slow()?),
            None => Locked::Writer(core.writer()),
        };
        let writer = locked.writer();
        writer.stream.health.check_poison()?;
        let Some(request) = make_request(writer)? else { return Ok(None) };
        let step = match admit(&mut write, writer, request) {
            Admission::Ready => return Ok(Some(locked.into_writer())),
            Admission::Refused(error) => return Err(error),
            Admission::After(step) => step,
        };
        let reclaimed = writer.reclaimed();
        // A queued step that finds no space makes the disk full. Without that, the error is a lasting
        // one of the writes themselves, which every `try_write` must report.
        let may_reclaim =
            request.class == SpaceClass::Entries && (wait != Wait::No || writer.space.is_full());
        match write.take_step(locked, step, &run) {
            Ok(kept) => rotator = kept,
            Err(full @ Error::Full { .. }) if may_reclaim => {
                write.history.failure = Some((full, reclaimed));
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
        run: &dyn Fn(MutexGuard<'a, Writer>, Step) -> Result<()>,
    ) -> Result<Option<Rotator<'a>>> {
        use SegmentStep::{Extension, Rotation, Sync};
        // The other steps need locks that precede those of a rotator.
        let makes_room = matches!(step, Step::Segment(Sync | Rotation(..) | Extension(_)));
        self.history.step_count += u32::from(makes_room);
        if !makes_room || self.wait == Wait::No || self.history.step_count <= SHARED_STEPS_MAX {
            return run(locked.into_writer(), step).map(|()| None);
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
    lock_when_admitted(rotation, Wait::Yes, make_request, |writer, step| match step {
        Step::Segment(step) => step.unlock_and_run(rotation, writer),
        Step::Reclaim(step) => unreachable!("a rewrite waits for {step:?}"),
    })
}

impl SegmentStep {
    /// Runs the step for a blocking write.
    pub(super) fn unlock_and_run(
        self,
        rotation: &Rotation,
        writer: MutexGuard<'_, Writer>,
    ) -> Result<()> {
        if self == Self::Staging {
            // Another thread's step may admit the write long before it ends.
            rotation.await_step(writer);
            return Ok(());
        }
        drop(writer);
        self.run(rotation)
    }

    /// Runs the step on this thread, which must not hold the writer lock.
    pub(super) fn run(self, rotation: &Rotation) -> Result<()> {
        match self {
            // DURABILITY: the batches in the write window, which this acknowledges.
            Self::Sync => rotation.sync(),
            Self::Staging => {
                rotation.step_rotation();
                Ok(())
            }
            Self::Rotation(segment, class) => rotation.rotator().rotate_if_active(segment, class),
            Self::Extension(request) => {
                rotation.core().with_space(|space, stream| space.extend_for(stream, request))
            }
            Self::DamageRecord => rotation.record_urgent_damage(),
        }
    }
}
