//! Reclaims disk space, in the same steps for a single log and for groups.
//!
//! ```text
//!   measure ─▶ plan ─▶ rewrite a segment's live entries ─▶ prove the release durable ─▶ delete
//! ```
//!
//! This module and its parts give each occasion a goal for the planner (`space::plan`) and a budget
//! for the executor (`execute`):
//!
//! | Occasion | Goal | Budget |
//! |---|---|---|
//! | A round of the worker | `Tidy` | As much as the application has written |
//! | A quiet, small log | `Shrink` | None |
//! | A throttled write | `CatchUp` | Twice its length |
//! | `Log::reclaim` | `Tidy` if there is no worker, then `Release` | The sealed segments |
//! | A full disk, for the worker, a write, a snapshot, `Log::reclaim` or an open | `Resume` | None |
//! | A batch that borrows space | `Borrow` | None |
//!
//! The last two are *passes*, which may use the ballast and during which new entries wait.
//!
//! The proof is a marker or, if State records the oldest segment, a new segment. `group::retention`
//! tracks which of the two is needed.

mod borrow;
mod execute;
mod pacer;
mod pass;
mod relocate;
mod rewrite;
mod round;
mod shrink;
mod snapshots;
mod usage;

use std::{
    collections::BTreeSet,
    ops::RangeInclusive,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering},
    },
    time::Instant,
};

pub(super) use self::pacer::Pacer;
use self::{
    execute::{Budget, Runner, Stop},
    rewrite::{Rewriter, trial::Repeat},
};
use crate::{
    batch::groups::GroupNumber,
    core::{
        Core,
        reserve::SpaceReserve,
        throttle::{Backlog, COST_FACTOR},
    },
    error::{Error, Result},
    fs::{SyncPoint, if_free, lock_unpoisoned as lock},
    group::SpaceClass,
    layout::SegmentId,
    maintenance::delete::{Deleter, old_snapshots::ALL_GROUPS},
    space::{
        Usage,
        plan::{Action, Goal},
    },
    write::{admission::ReclaimStep, preallocate::Preallocation, rotation::Rotation},
};

/// The segments that a throttled write deletes before it starts to rewrite another one.
const CATCH_UP_DELETIONS: u32 = 4;

/// How releases are proven durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Proof {
    /// By a marker, or by a new segment if no marker fits.
    Marker,
    /// By a new segment, whose State also makes the dead segments obsolete.
    Rotation,
}

/// Owns the reclamation of disk space.
#[derive(Debug)]
pub(super) struct Reclamation {
    rotation: Arc<Rotation>,
    preallocation: Arc<Preallocation>,
    /// Locked while a thread rewrites entries or deletes files to reclaim space.
    rewriter: Mutex<Rewriter>,
    /// The threads that wait for `rewriter`. The worker gives it up for them.
    waiter_count: AtomicUsize,
    /// What throttled calls of `try_write` wait for. No other lock is taken while this is held.
    requested: Mutex<BTreeSet<Backlog>>,
}

impl Reclamation {
    pub(super) fn new(rotation: Arc<Rotation>, preallocation: Arc<Preallocation>) -> Self {
        Self {
            rotation,
            preallocation,
            rewriter: Mutex::default(),
            waiter_count: AtomicUsize::new(0),
            requested: Mutex::default(),
        }
    }

    /// Waits for a running reclamation, and takes the lock for another one.
    pub(super) fn reclaimer(&self) -> Reclaimer<'_> {
        self.waiter_count.fetch_add(1, Ordering::Relaxed);
        let rewriter = lock(&self.rewriter);
        self.waiter_count.fetch_sub(1, Ordering::Relaxed);
        Reclaimer::new(self, rewriter)
    }

    /// Runs the step that a blocking write waits for.
    ///
    /// # Errors
    /// `Poisoned`. Other errors are only reported, and admission then decides on the write.
    pub(super) fn run_step(&self, step: ReclaimStep) -> Result<()> {
        let core = self.rotation.core();
        if step == ReclaimStep::Pass {
            self.preallocation.release(core);
        }
        let mut reclaimer = self.reclaimer();
        // An appender can outlive the directory lock.
        core.health.check_poison()?;
        let result = match step {
            ReclaimStep::Backlog(backlog) => reclaimer.reduce_backlog(backlog, Instant::now()),
            // Taking the lock has waited for it.
            ReclaimStep::EndOfPass => Ok(()),
            // Another thread may have run the pass while this one waited for the lock.
            ReclaimStep::Pass => reclaimer.run_requested_pass(Instant::now()).unwrap_or(Ok(())),
        };
        core.report("reclaim space", result);
        Ok(())
    }

    /// Records the step that `try_write` waits for. The worker learns of a pass from the waiters.
    pub(super) fn request(&self, step: ReclaimStep) {
        if let ReclaimStep::Backlog(backlog) = step {
            lock(&self.requested).insert(backlog);
        }
    }

    pub(super) fn reduce_requested_backlogs(&self, now: Instant) -> Result<()> {
        let core = self.rotation.core();
        if lock(&self.requested).is_empty() {
            return Ok(());
        }
        // Other requests must not wait for the lock. If the worker has it, that yields it and then
        // serves these requests itself.
        let Some(rewriter) = if_free(self.rewriter.try_lock()) else { return Ok(()) };
        let mut reclaimer = Reclaimer::new(self, rewriter);
        core.health.check_poison()?;
        let backlogs = std::mem::take(&mut *lock(&self.requested));
        let mut result = Ok(());
        for backlog in backlogs {
            let Backlog::Segments(cost) = backlog else {
                result = result.and(reclaimer.reduce_backlog(backlog, now));
                continue;
            };
            let missing = core.writer().throttle.missing_credit(cost);
            result = result.and(reclaimer.reduce_backlog(Backlog::Segments(missing), now));
            core.writer().throttle.add_credit(missing);
        }
        result
    }

    /// Whether the worker should end its reclamation, because a write waits for the lock or the log
    /// is being closed.
    fn should_yield(&self) -> bool {
        self.waiter_count.load(Ordering::Relaxed) > 0
            || self.rotation.core().worker_wake.is_stopped()
            || !lock(&self.requested).is_empty()
    }
}

/// The right to reclaim space, which one thread has at a time. It takes the other locks as needed.
pub(crate) struct Reclaimer<'a> {
    owner: &'a Reclamation,
    core: &'a Core,
    rotation: &'a Rotation,
    deleter: &'a Deleter,
    rewriter: MutexGuard<'a, Rewriter>,
}

impl<'a> Reclaimer<'a> {
    fn new(owner: &'a Reclamation, rewriter: MutexGuard<'a, Rewriter>) -> Self {
        let rotation = &*owner.rotation;
        Self { owner, core: rotation.core(), rotation, deleter: rotation.deleter(), rewriter }
    }

    /// Makes all trims, marks and removals durable and deletes the files that they have released.
    pub(crate) fn reclaim(mut self, now: Instant) -> Result<()> {
        let _span = tracing::debug_span!("reclaim").entered();
        self.core.health.check_poison()?;
        // If there is a worker, leave rewriting to it. Otherwise rewrite here, but at most as many
        // bytes as the sealed segments now occupy, so that the call ends.
        let len: u64 = self.core.sealed_segments().iter().map(|segment| segment.disk_len()).sum();
        let mut budget = Budget { runner: Runner::Caller, len: len.cast_signed() };
        let tidy = Goal::Tidy { can_wait: false, postponed: None };
        let rewritten = match self.core.options.background {
            true => Ok(()),
            false => self.run(&mut budget, now, |it| it.measure().plan(tidy)).map(drop),
        };
        let may_release = !self.core.is_full() && self.core.writer().retention.awaits_rotation();
        let releases = may_release && self.measure().plan(Goal::Release) == Action::Release;
        let proven = self.delete_released(if releases { Proof::Rotation } else { Proof::Marker });
        if self.core.is_full() {
            self.run_pass(now)?;
            self.core.with_space(SpaceReserve::resume_if_room);
        }
        match rewritten {
            Err(Error::Full { .. }) => proven,
            rewritten => rewritten.and(proven),
        }
    }

    /// Proves all releases durable, and deletes their files. The error is that of the proof.
    fn delete_released(&self, proof: Proof) -> Result<()> {
        let marks = self.core.writer().throttle.marks(ALL_GROUPS);
        let proven = self.prove_releases(proof);
        self.deleter.delete_obsolete();
        self.core.writer().throttle.release_marks(&marks);
        proven
    }

    /// See [`Rewriter::rewrite_readable`]. For tests.
    pub(crate) fn rewrite_readable(&mut self, from: SegmentId) -> Result<u64> {
        self.rewriter.rewrite_readable(self.rotation, from, 0)
    }

    /// Measures the segments, and records whether rewriting is behind the application.
    fn measure(&mut self) -> Usage {
        let mut usage = Usage::measure(self.core);
        // While the disk has room, each segment is read at most once.
        self.rewriter.trials.apply(self.core, &mut usage, Repeat::Never);
        self.rewriter.is_behind = usage.is_behind();
        usage
    }

    /// Proves the marks and removals durable, and deletes the snapshots of `groups` that they have
    /// released. See [`Deleter::delete_snapshots`] for `continues` and the group in the result.
    fn delete_snapshots(
        &self,
        groups: RangeInclusive<GroupNumber>,
        continues: impl FnMut() -> bool,
    ) -> (Option<GroupNumber>, Result<()>) {
        let writer = self.core.writer();
        let mut marks = writer.throttle.marks(groups.clone());
        let needs_proof = writer.retention.has_unproven_snapshots(&groups);
        drop(writer);
        let result = if needs_proof { self.prove_releases(Proof::Marker) } else { Ok(()) };
        let next = self.deleter.delete_snapshots(groups, continues);
        marks.retain(|group, _| next.is_none_or(|next| *group < next));
        self.core.writer().throttle.release_marks(&marks);
        (next, result)
    }

    /// Does the reclamation that a write waits for. The write may then proceed, even after an error.
    fn reduce_backlog(&mut self, backlog: Backlog, now: Instant) -> Result<()> {
        match backlog {
            Backlog::Segments(cost) => self.catch_up(cost, now),
            Backlog::Snapshots(group) => self.delete_snapshots(group..=group, || true).1,
        }
    }

    /// Rewrites or deletes `cost` bytes of old segments, and credits the throttle with the excess.
    fn catch_up(&mut self, cost: u64, now: Instant) -> Result<()> {
        let mut budget = Budget { runner: Runner::Write, len: cost.cast_signed() };
        let stop = loop {
            let mut deleted = 0;
            let stop = self.run(&mut budget, now, |it| {
                deleted = it.delete_some_segments();
                it.measure().plan(Goal::CatchUp)
            });
            let is_done = matches!(stop, Ok(Stop::Planned(_)));
            if !is_done || deleted == 0 || !self.deleter.has_deletable_segment() {
                break stop;
            }
            // Only the deletions lag, and they have to outpace the writer too.
            budget.len -= deleted.div_ceil(COST_FACTOR).cast_signed();
        };
        // If there is nothing to do, or it fails, admit a segment's worth of writes.
        let credit = match budget.len {
            ..=0 => budget.len.unsigned_abs(),
            _ => COST_FACTOR * self.core.segment_len(),
        };
        self.core.writer().throttle.add_credit(credit);
        stop.map(drop)
    }

    /// Deletes up to [`CATCH_UP_DELETIONS`] obsolete segments, and returns their length.
    fn delete_some_segments(&self) -> u64 {
        let mut deleted = 0;
        let mut left = 0..CATCH_UP_DELETIONS;
        self.deleter.delete_segments(|len| {
            deleted += len;
            left.next().is_some()
        });
        deleted
    }

    /// Proves all releases durable.
    fn prove_releases(&self, proof: Proof) -> Result<()> {
        let omitted = self.core.options.test_switches.omitted_sync;
        if !omitted.is(SyncPoint::Trim) {
            // DURABILITY: the trims, marks and removals themselves.
            self.rotation.sync()?;
        }
        let mut writer = self.core.writer();
        if omitted.is(SyncPoint::Trim) || omitted.is(SyncPoint::TrimMarker) {
            writer.retention.prove(u64::MAX);
        }
        let active = writer.stream.active().id();
        let unproven = writer.retention.unproven();
        let needs_marker = unproven.is_some_and(|seq| seq > writer.stream.offsets().marker_seq());
        drop(writer);
        // If no marker fits, the State of a new segment serves as the proof.
        if proof == Proof::Rotation || needs_marker && !self.core.write_marker()? {
            self.rotation.rotator().rotate_if_active(active, SpaceClass::Reclaim)?;
            self.deleter.shorten_segments();
        } else if unproven.is_some() {
            // DURABILITY: the marker, before the files are deleted.
            self.rotation.sync()?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
