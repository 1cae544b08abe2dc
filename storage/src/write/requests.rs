//! Runs the steps that `try_write` cannot wait for: a sync, an extension, a rotation, the record of
//! damage, and the reclamation that a throttled write owes.
//!
//! They have a thread of their own, so that no task of the background worker can delay them, however
//! long it takes. A request starts that thread, which also syncs ahead. The worker serves the requests
//! before each round too, which covers a thread that could not be started.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem::discriminant,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering},
    },
    time::Instant,
};

use crate::{
    core::{Reclaimed, Writer, reserve::SpaceRequest},
    error::{Error, Result},
    fs::lock_unpoisoned as lock,
    group::SpaceClass,
    layout::SegmentId,
    write::{
        admission::{SegmentStep, Step},
        reclaim::Reclamation,
        rotation::Rotation,
    },
};

/// From this many failed writes in a row, their error is a lasting one.
const LASTING_FAILURES: u32 = 2;

/// Owns the steps that `try_write` has queued, and their errors.
#[derive(Debug)]
pub(crate) struct Requests {
    rotation: Arc<Rotation>,
    reclamation: Arc<Reclamation>,
    /// No other lock is taken while this one is held.
    pending: Mutex<Pending>,
    /// The number of batches in a row whose write has failed. It changes under the writer lock.
    failed_writes: AtomicU32,
}

impl Requests {
    pub(super) fn new(rotation: Arc<Rotation>, reclamation: Arc<Reclamation>) -> Self {
        Self { rotation, reclamation, pending: Mutex::default(), failed_writes: AtomicU32::new(0) }
    }

    /// The task of the request thread.
    pub(crate) fn run(&self) {
        self.serve(Instant::now());
        self.rotation.sync_ahead();
    }

    /// Leaves a step to the background threads, and returns the error for the caller of `try_write`.
    pub(super) fn queue(&self, writer: &Writer, step: Step) -> Error {
        let error = match step {
            Step::Segment(step) => {
                let free_len = || self.free_len();
                lock(&self.pending).request(step, Conditions::of(writer), free_len)
            }
            Step::Reclaim(step) => {
                self.reclamation.request(step);
                Error::WouldBlock
            }
        };
        let core = self.rotation.core();
        core.wake(&core.request_thread);
        core.worker_wake.now();
        error
    }

    fn free_len(&self) -> u64 {
        self.rotation.core().fs.free_space().unwrap_or(0)
    }

    /// The error for a `try_write` that would block. If each rotation succeeds, and the first write
    /// after it fails again, that is the error of those writes.
    #[cold]
    pub(super) fn answer(&self) -> Error {
        let is_lasting = self.failed_writes.load(Ordering::Relaxed) >= LASTING_FAILURES;
        let pending = lock(&self.pending);
        let failure = pending.write_failure.as_ref().filter(|_| is_lasting);
        failure.map_or(Error::WouldBlock, Error::duplicate)
    }

    pub(super) fn record_write(&self) {
        self.failed_writes.store(0, Ordering::Relaxed);
    }

    pub(super) fn record_failed_write(&self, error: &Error) {
        self.failed_writes.fetch_add(1, Ordering::Relaxed);
        lock(&self.pending).write_failure = Some(error.duplicate());
    }

    /// Runs all queued steps, except for a pass on a full disk. That is left to the worker, because
    /// the steps of votes must not wait for it.
    pub(crate) fn serve(&self, now: Instant) {
        let core = self.rotation.core();
        core.report("unblock try_write", self.run_segment_steps());
        core.report("reclaim space", self.reclamation.reduce_requested_backlogs(now));
    }

    /// Runs the failed steps again, so that no error outlives its cause for long.
    pub(super) fn retry_failures(&self) -> Result<()> {
        let now = Conditions::of(&self.rotation.core().writer());
        lock(&self.pending).retry_failures(now);
        self.run_segment_steps()
    }

    pub(super) fn run_segment_steps(&self) -> Result<()> {
        let mut synced = Ok(());
        let steps = std::mem::take(&mut lock(&self.pending).steps);
        for step in steps {
            match step {
                // A failed sync halts the segment, and the next `try_write` asks for a rotation.
                SegmentStep::Sync => synced = synced.and(step.run(&self.rotation)),
                SegmentStep::Rotation(_, class) => self.attempt(step, class),
                SegmentStep::Extension(write) => self.attempt(step, write.class),
                SegmentStep::DamageRecord => {
                    let failure = step.run(&self.rotation).err();
                    lock(&self.pending).damage_failure = failure;
                }
            }
        }
        synced
    }

    /// Runs a step, and keeps its error for the next `try_write` of this class.
    fn attempt(&self, step: SegmentStep, class: SpaceClass) {
        let core = self.rotation.core();
        // Space that is freed while the step runs outdates its error too.
        let reclaimed = core.writer().reclaimed();
        let failure = step.run(&self.rotation).err().map(|error| (error, self.free_len()));
        let conditions = Conditions { reclaimed, ..Conditions::of(&core.writer()) };
        let failures = &mut lock(&self.pending).failures;
        match failure {
            Some((error, free_len)) => {
                failures.insert(class, Failure { step, conditions, free_len, error })
            }
            None => failures.remove(&class),
        };
    }
}

/// The conditions under which a requested step ran. Its error is outdated once any of them changes,
/// because another thread has then completed the step or freed space for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Conditions {
    reclaimed: Reclaimed,
    active: SegmentId,
    preallocated_len: u64,
    is_full: bool,
}

impl Conditions {
    fn of(writer: &Writer) -> Self {
        let Writer { stream, space, .. } = writer;
        Self {
            reclaimed: writer.reclaimed(),
            active: stream.active().id(),
            preallocated_len: stream.active().preallocated_len(),
            is_full: space.is_full(),
        }
    }
}

/// A requested rotation or extension that has failed, and has not succeeded since.
#[derive(Debug)]
struct Failure {
    step: SegmentStep,
    conditions: Conditions,
    /// The free space of the disk afterwards. If another program adds to it, `Full` is outdated.
    free_len: u64,
    error: Error,
}

#[derive(Debug, Default)]
struct Pending {
    steps: BTreeSet<SegmentStep>,
    /// Every `try_write` of a class that needs the same step under the same conditions returns its
    /// error, until another attempt succeeds.
    failures: BTreeMap<SpaceClass, Failure>,
    /// The error of the last attempt to record damage for a refill.
    damage_failure: Option<Error>,
    /// The error of the last write that has failed.
    write_failure: Option<Error>,
}

impl Pending {
    /// Requests a step, and returns the error for the caller of `try_write`: that of the last
    /// attempt if it has failed, and otherwise `WouldBlock`.
    fn request(&mut self, step: SegmentStep, now: Conditions, free_len: impl Fn() -> u64) -> Error {
        self.steps.insert(step);
        if let SegmentStep::Extension(new) = step {
            self.keep_longest_extension(new);
        }
        let class = match step {
            SegmentStep::Sync => return Error::WouldBlock,
            SegmentStep::DamageRecord => {
                return self.damage_failure.as_ref().map_or(Error::WouldBlock, Error::duplicate);
            }
            SegmentStep::Rotation(_, class)
            | SegmentStep::Extension(SpaceRequest { class, .. }) => class,
        };
        let failure = self.failures.get(&class).filter(|failure| failure.conditions == now);
        let failure = failure.filter(|failure| discriminant(&failure.step) == discriminant(&step));
        let is_outdated =
            |it: &Failure| matches!(it.error, Error::Full { .. }) && free_len() > it.free_len;
        let failure = failure.filter(|failure| !is_outdated(failure));
        failure.map_or(Error::WouldBlock, |failure| failure.error.duplicate())
    }

    /// Merges the extensions that resemble `new`, which bounds their number on a stalled disk. A much
    /// shorter one stays, because the disk may have room only for that.
    fn keep_longest_extension(&mut self, new: SpaceRequest) {
        let kind = |it: SpaceRequest| (it.class, it.len.with_reserved().checked_ilog2());
        let similar = |step: &SegmentStep| match *step {
            SegmentStep::Extension(it) if kind(it) == kind(new) => Some(it),
            _ => None,
        };
        let longest = self.steps.iter().filter_map(similar).max_by_key(|it| it.len.with_reserved());
        self.steps.retain(|step| similar(step).is_none_or(|it| Some(it) == longest));
    }

    /// For a full disk, the conditions already show whether it still is.
    fn retry_failures(&mut self, now: Conditions) {
        self.failures.retain(|_, failure| failure.conditions == now);
        let retried = self.failures.values().filter(|it| !matches!(it.error, Error::Full { .. }));
        self.steps.extend(retried.map(|failure| failure.step));
        if self.damage_failure.is_some() {
            self.steps.insert(SegmentStep::DamageRecord);
        }
    }
}
