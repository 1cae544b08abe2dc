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
//! | A full disk, also at an open | `Resume` | None |
//! | A batch that borrows space | `Borrow` | None |
//!
//! The last two are *passes*, which may use the ballast and during which new entries are rejected.
//!
//! The proof is a marker or, if State records the oldest segment, a new segment. `group::retention`
//! tracks which of the two is needed.

mod borrow;
mod execute;
mod pacer;
mod relocate;
mod shrink;

use std::{
    ops::RangeInclusive,
    sync::MutexGuard,
    time::{Duration, Instant},
};

pub(super) use self::pacer::Pacer;
use self::{
    execute::{Budget, Runner, Stop},
    pacer::{WriterPosition, scan_interval},
};
use crate::{
    batch::groups::GroupNumber,
    error::{Error, Result},
    fs::SyncPoint,
    group::SpaceClass,
    layout::SegmentId,
    space::{
        Usage,
        plan::{Action, Free, FullDisk, Goal, Refusal, small_len_max},
    },
    write::{
        Wal, Writer,
        full::SpaceReserve,
        old_snapshots::ALL_GROUPS,
        rewrite::{Rewriter, describe_blocking_entry},
        throttle::{Backlog, COST_FACTOR},
        usage::Trims,
    },
};

/// A full-disk pass that found nothing more to reclaim is repeated after this many scan intervals,
/// because a hold or a failed read may have hidden something from it.
const EXHAUSTED_SCANS: u32 = 25;
/// The worker stops deleting when it is this far ahead of its rate.
const DELETION_BURST: i64 = 16 << 20;

/// One round of the worker deletes snapshots in at most this many steps.
const ROUND_SNAPSHOT_STEPS: u32 = 8;
/// The segments that a throttled write deletes before it starts to rewrite another one.
const CATCH_UP_DELETIONS: u32 = 4;

/// A busy log can leave its garbage for later while the disk has room for this many segments.
const BUSY_FREE_SEGMENTS: u64 = 8;

/// How releases are proven durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Proof {
    /// By a marker, or by a new segment if no marker fits.
    Marker,
    /// By a new segment, whose State also makes the dead segments obsolete.
    Rotation,
}

/// The right to reclaim space, which one thread has at a time. It takes the other locks as needed.
pub(crate) struct Reclaimer<'a> {
    wal: &'a Wal,
    rewriter: MutexGuard<'a, Rewriter>,
}

impl<'a> Reclaimer<'a> {
    pub(super) const fn new(wal: &'a Wal, rewriter: MutexGuard<'a, Rewriter>) -> Self {
        Self { wal, rewriter }
    }

    /// Makes all trims, marks and removals durable and deletes the files that they have released.
    pub(crate) fn reclaim(mut self, now: Instant) -> Result<()> {
        let _span = tracing::debug_span!("reclaim").entered();
        self.wal.health.check_poison()?;
        if !self.wal.options.background {
            self.wal.check_presence()?;
        }
        // If there is a worker, leave rewriting to it. Otherwise rewrite here, but at most as many
        // bytes as the sealed segments now occupy, so that the call ends.
        let len: u64 = self.wal.sealed_segments().iter().map(|segment| segment.disk_len()).sum();
        let mut budget = Budget { runner: Runner::Caller, len: len.cast_signed() };
        let tidy = Goal::Tidy { can_wait: false, postponed: None };
        let rewritten = match self.wal.options.background {
            true => Ok(()),
            false => self.run(&mut budget, now, |it| it.measure().plan(tidy)).map(drop),
        };
        let marks = self.wal.writer().throttle.marks(ALL_GROUPS);
        let may_release = !self.wal.is_full() && self.wal.writer().retention.awaits_rotation();
        let releases = may_release && self.measure().plan(Goal::Release) == Action::Release;
        let proven = self.prove_releases(if releases { Proof::Rotation } else { Proof::Marker });
        self.wal.delete_obsolete();
        self.wal.writer().throttle.release_marks(&marks);
        if self.wal.is_full() {
            self.run_full_disk_pass(now)?;
        }
        match rewritten {
            Err(Error::Full { .. }) => proven,
            rewritten => rewritten.and(proven),
        }
    }

    /// Runs a pass before the application can write, if an earlier process has used the margin of
    /// the rewrite pool. The votes of a crash loop would otherwise use up the rest.
    pub(crate) fn resume_pass(mut self, now: Instant) {
        let wal = self.wal;
        let pool_len = wal.writer().space.ballast.pool_len();
        let usage = || Usage::measure(wal).worst_case(wal, &Trims::new(), 0);
        if wal.is_full() && pool_len < usage().pool_len_after(0, false) {
            wal.report("reclaim space", self.run_full_disk_pass(now));
        }
    }

    /// See [`Rewriter::rewrite_readable`]. For tests.
    pub(crate) fn rewrite_readable(&mut self, from: SegmentId) -> Result<u64> {
        self.rewriter.rewrite_readable(self.wal, from)
    }

    /// One round of the background worker's reclamation.
    pub(super) fn reclaim_paced(mut self, pacer: &mut Pacer, now: Instant) -> Result<()> {
        let writer = self.wal.writer();
        let Writer { stream, groups, retention, space, .. } = &*writer;
        let size = stream.segment_len();
        let active = stream.active().id();
        let position = stream.position();
        let interval = scan_interval(groups.count());
        let is_scan_due = pacer.advance(WriterPosition { position, at: now }, size, groups.count());
        // Deleting snapshots lists their directory, which is slow with many groups.
        let checks_snapshots = pacer.last_snapshot_check.is_none_or(|last| now - last >= interval);
        let needs_proof = retention.has_unproven_segments();
        let pause = if space.is_exhausted() { EXHAUSTED_SCANS * interval } else { Duration::ZERO };
        let has_paused = pacer.last_full_disk_pass.is_none_or(|last| now - last >= pause);
        let needs_pass = space.is_full() && is_scan_due && has_paused;
        let state = Some((position, retention.oldest()..=active));
        let may_rewrite = !space.is_full() && stream.chain().len() > 1 && pacer.settled_at != state;
        let is_pool_short = space.is_pool_short(stream);
        drop(writer);

        if is_pool_short {
            // If this fails, the write that needs the space finds the disk full.
            let _ = self.wal.with_space(SpaceReserve::restock);
        }
        let mut result = if needs_proof { self.prove_releases(Proof::Marker) } else { Ok(()) };
        if checks_snapshots {
            pacer.last_snapshot_check = Some(now);
            result = result.and(self.delete_snapshots_paced(pacer));
        }
        self.wal.delete_segments(|len| {
            pacer.deletion_debt = pacer.deletion_debt.saturating_add_unsigned(len);
            // The first call precedes any deletion, and each round may make one.
            (pacer.deletion_debt < DELETION_BURST || self.wal.is_full())
                && (len == 0 || !self.wal.should_yield_reclaimer())
        });
        if needs_pass {
            pacer.last_full_disk_pass = Some(now);
            result = result.and(self.run_full_disk_pass(now));
        } else if may_rewrite
            && !pacer.is_shrinking
            && (is_scan_due || self.rewriter.source.is_some())
        {
            self.rewriter.is_behind = pacer.behind_from.is_some_and(|first| active >= first);
            let stop = self.tidy(pacer, now);
            // Only a busy log leaves work for a later scan.
            let is_settled = matches!(stop, Ok(Stop::Planned(Action::Done))) && !pacer.is_busy;
            pacer.settled_at = state.filter(|_| is_settled);
            result = result.and(stop.map(drop));
        }
        result.and(self.shrink(pacer, now))
    }

    /// Keeps the segments in proportion to the live data, as far as the pacer's budget allows.
    fn tidy(&mut self, pacer: &mut Pacer, now: Instant) -> Result<Stop> {
        pacer.scan_count += 1;
        let _span = tracing::trace_span!("scan", number = pacer.scan_count).entered();
        let mut budget = Budget { runner: Runner::Worker, len: pacer.budget };
        let stop = self.run(&mut budget, now, |it| {
            let usage = it.measure();
            let Wal { fs, options, .. } = it.wal;
            let size = usage.layout.segment_len;
            // A scan then still precedes each rotation of segments that many groups have lengthened.
            pacer.stride_max =
                (size - options.segment_size / 2).max(usage.room(1).unwrap_or(0) / 2);
            pacer.behind_from = Some(usage.behind_from());
            let can_wait = pacer.is_busy
                && fs.free_space().is_ok_and(|free| free >= BUSY_FREE_SEGMENTS * size);
            usage.plan(Goal::Tidy { can_wait, postponed: pacer.postponed.take() })
        });
        pacer.budget = budget.len;
        if let Ok(Stop::Planned(Action::Postpone(due))) = stop {
            pacer.postponed = Some(due);
        }
        stop
    }

    /// Measures the segments, and records whether rewriting is behind the application.
    fn measure(&mut self) -> Usage {
        let usage = Usage::measure(self.wal);
        self.rewriter.is_behind = usage.is_behind();
        usage
    }

    /// Deletes the obsolete snapshots of some groups. The next round continues with the others.
    fn delete_snapshots_paced(&self, pacer: &mut Pacer) -> Result<()> {
        let mut steps = 1..ROUND_SNAPSHOT_STEPS;
        let continues = || steps.next().is_some() && !self.wal.should_yield_reclaimer();
        let groups = pacer.next_snapshot_group..=GroupNumber::MAX;
        let (next, result) = self.delete_snapshots(groups, continues);
        pacer.next_snapshot_group = next.unwrap_or(0);
        if next.is_some() {
            pacer.last_snapshot_check = None;
            self.wal.worker_wake.now();
        }
        result
    }

    /// Proves the marks and removals durable, and deletes the snapshots of `groups` that they have
    /// released. See [`Wal::delete_snapshots`] for `continues` and the group in the result.
    fn delete_snapshots(
        &self,
        groups: RangeInclusive<GroupNumber>,
        continues: impl FnMut() -> bool,
    ) -> (Option<GroupNumber>, Result<()>) {
        let writer = self.wal.writer();
        let mut marks = writer.throttle.marks(groups.clone());
        let needs_proof = writer.retention.has_unproven_snapshots(&groups);
        drop(writer);
        let result = if needs_proof { self.prove_releases(Proof::Marker) } else { Ok(()) };
        let next = self.wal.delete_snapshots(groups, continues);
        if let Some(next) = next {
            marks.retain(|group, _| *group < next);
        }
        self.wal.writer().throttle.release_marks(&marks);
        (next, result)
    }

    /// Does the reclamation that a write waits for. The write may then proceed, even after an error.
    pub(super) fn reduce_backlog(&mut self, backlog: Backlog, now: Instant) -> Result<()> {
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
            if !is_done || deleted == 0 || !self.wal.has_deletable_segment() {
                break stop;
            }
            // Only the deletions lag, and they have to outpace the writer too.
            budget.len -= deleted.div_ceil(COST_FACTOR).cast_signed();
        };
        // If there is nothing to do, or it fails, admit a segment's worth of writes.
        let credit = match budget.len {
            ..=0 => budget.len.unsigned_abs(),
            _ => COST_FACTOR * self.wal.segment_len(),
        };
        self.wal.writer().throttle.add_credit(credit);
        stop.map(drop)
    }

    /// Deletes up to [`CATCH_UP_DELETIONS`] obsolete segments, and returns their length.
    fn delete_some_segments(&self) -> u64 {
        let mut deleted = 0;
        let mut left = 0..CATCH_UP_DELETIONS;
        self.wal.delete_segments(|len| {
            deleted += len;
            left.next().is_some()
        });
        deleted
    }

    /// Proves all releases durable.
    fn prove_releases(&self, proof: Proof) -> Result<()> {
        let omitted = self.wal.options.omitted_sync;
        if !omitted.is(SyncPoint::Trim) {
            // DURABILITY: the trims, marks and removals themselves.
            self.wal.sync()?;
        }
        let mut writer = self.wal.writer();
        if omitted.is(SyncPoint::Trim) || omitted.is(SyncPoint::TrimMarker) {
            writer.retention.prove(u64::MAX);
        }
        let unproven = writer.retention.unproven();
        let needs_marker = unproven.is_some_and(|seq| seq > writer.stream.offsets().marker_seq());
        drop(writer);
        // If no marker fits, the State of a new segment serves as the proof.
        let rotates = proof == Proof::Rotation || needs_marker && !self.wal.write_marker()?;
        match (rotates, unproven) {
            (true, _) => {
                self.wal.rotate_in_steps(SpaceClass::Reclaim)?;
                self.wal.shorten_segments();
                Ok(())
            }
            // DURABILITY: the marker, before the files are deleted.
            (false, Some(_)) => self.wal.sync(),
            (false, None) => Ok(()),
        }
    }

    /// Rejects entries and lets rewrites use the ballast, until `SpaceReserve::end_pass`.
    fn begin_pass(&mut self) {
        self.wal.finish_rotations();
        self.rewriter.source = None;
        self.wal.with_space(SpaceReserve::begin_pass);
    }

    /// Frees segments using the ballast until there is ample room or nothing is left to gain.
    fn run_full_disk_pass(&mut self, now: Instant) -> Result<()> {
        self.begin_pass();
        let stop = self.run(&mut Budget::unlimited(Runner::Pass), now, |it| it.plan_resumption());
        let advice = |text: &str| Some(text.to_owned());
        let (is_complete, refusal) = match stop {
            Ok(Stop::Planned(Action::Refuse(Refusal::Held))) => {
                (false, advice("a hold prevents reclamation, so drop it"))
            }
            Ok(Stop::Planned(Action::Refuse(_))) => {
                (true, advice("too little can be reclaimed, so trim more or add space"))
            }
            Ok(Stop::Planned(_)) => (true, None),
            Ok(Stop::Unreadable(segment)) => (false, describe_blocking_entry(self.wal, segment)),
            Ok(Stop::Paused) | Err(_) => (false, None),
        };
        let is_small = self.wal.writer().throttle.live <= small_len_max(&self.wal.options);
        self.wal.with_space(|space, stream| {
            if is_small {
                // Otherwise the next growth step could take all the space that the pass has freed.
                stream.restart_growth();
            }
            space.refusal = refusal;
            space.end_pass(stream, is_complete);
        });
        match stop {
            // Running out of space does not fail the call, because the trims are durable. A later
            // pass may succeed after more trims, or after a reader closes a deleted file.
            Ok(_) | Err(Error::Full { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn plan_resumption(&self) -> Action {
        let plan = |usage: Usage| {
            let disk = self.full_disk(self.wal.with_space(SpaceReserve::probe));
            (usage.plan(Goal::Resume(disk)), usage.layout.can_rewrite && disk.free != Free::Ample)
        };
        match plan(Usage::measure(self.wal)) {
            (Action::Done | Action::Refuse(Refusal::TooLittleGarbage), true) => {
                // An estimate that is too high must not keep the disk full, or the pool long.
                let usage = Usage::measure_exactly(self.wal);
                // More live entries than this hardly limit the pool, so they are not worth a scan.
                let len = usage.layout.first_release_len();
                let scan_len = if usage.live() <= len { 2 * len } else { 0 };
                let live_max = usage.clone().worst_case(self.wal, &Trims::new(), scan_len).live();
                self.wal.writer().space.limit_entries(live_max);
                plan(usage).0
            }
            (action, _) => action,
        }
    }

    fn full_disk(&self, free: Free) -> FullDisk {
        let writer = self.wal.writer();
        let spare = writer.space.spare_len(&writer.stream).max(0).unsigned_abs();
        FullDisk { free, spare, is_held: self.wal.deleter.is_held() }
    }
}

#[cfg(test)]
mod tests;
