//! Reclaims disk space, in the same steps for a single log and for groups.
//!
//! ```text
//!   usage: choose a segment ─▶ rewrite its live entries ─▶ prove the release durable ─▶ delete
//! ```
//!
//! The proof is a marker or, if State records the oldest segment, a new segment. `group::retention`
//! tracks which of the two is needed.
//!
//! A *dead* segment is a sealed segment before the first live entry. On a full disk, reclamation
//! runs in *passes*, which may use the ballast and during which new entries are rejected.

mod borrow;
mod pacer;

use std::{
    ops::RangeInclusive,
    sync::MutexGuard,
    time::{Duration, Instant},
};

pub(super) use self::pacer::Pacer;
use self::pacer::{WriterPosition, scan_interval};
use crate::{
    batch::groups::GroupNumber,
    error::{Error, Result},
    fs::SyncPoint,
    group::SpaceClass,
    layout::SegmentId,
    write::{
        Wal, Writer,
        full::SpaceReserve,
        old_snapshots::ALL_GROUPS,
        rewrite::{Rewriter, describe_blocking_entry, has_live_entries},
        throttle::{Backlog, COST_FACTOR},
        usage::{SegmentUsage, Usage, small_len_max},
    },
};

/// A full-disk pass that found nothing more to reclaim is repeated after this many scan intervals,
/// because a hold or a failed read may have hidden something from it.
const EXHAUSTED_SCANS: u32 = 25;
/// The worker stops deleting when it is this far ahead of its rate.
const DELETION_BURST: i64 = 16 << 20;

/// One round of the worker rewrites at most this many bytes and one more batch, so that its other
/// tasks do not wait for long.
const ROUND_LEN: u64 = 1 << 20;
/// One round also deletes snapshots in at most this many steps.
const ROUND_SNAPSHOT_STEPS: u32 = 8;
/// The segments that a throttled write deletes before it starts to rewrite another one.
const CATCH_UP_DELETIONS: u32 = 4;

/// The log is *busy* if it is written fast enough to fill a segment in this time.
pub(super) const BUSY_FILL_TIME: Duration = Duration::from_secs(60);
/// The number of dead segments that justifies a rotation of a busy log.
const BUSY_DEAD_COUNT: usize = 4;
/// That number applies only while the disk has room for this many segments.
const BUSY_FREE_SEGMENTS: u64 = 8;

/// A busy log also puts off a rewrite while each scan finds at most this many quarters of the live
/// data that the one before it found.
const SHRINKING_QUARTERS: u64 = 3;

/// How often the segments are measured while one segment is written, if there is only one group.
const SCANS_PER_SEGMENT: u64 = 8;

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
        let budget = if self.wal.options.background { 0 } else { len.cast_signed() };
        let rewritten = self.rewrite(&mut Pacer { budget, ..Pacer::default() }, now);
        let marks = self.wal.writer().throttle.marks(ALL_GROUPS);
        let proven = if !self.wal.is_full() && self.rotation_frees(1, None) {
            self.prove_releases(Proof::Rotation)
        } else {
            self.prove_releases(Proof::Marker)
        };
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

    /// See [`Rewriter::rewrite_readable`]. For tests.
    pub(crate) fn rewrite_readable(&mut self, from: SegmentId) -> Result<u64> {
        self.rewriter.rewrite_readable(self.wal, from)
    }

    /// One round of the background worker's reclamation.
    pub(super) fn reclaim_paced(mut self, pacer: &mut Pacer, now: Instant) -> Result<()> {
        let writer = self.wal.writer();
        let Writer { stream, groups, retention, space, .. } = &*writer;
        let size = stream.segment_len();
        let end = stream.offsets().end();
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
        // A small log can outgrow its rewrite pool several times between two scans.
        let checks_pool = is_scan_due
            || !stream.is_large()
            || position.saturating_sub(pacer.pool_checked_at) >= size / SCANS_PER_SEGMENT;
        if checks_pool {
            pacer.pool_checked_at = position;
        }
        let needs_top_up = checks_pool && space.is_pool_short(stream);
        drop(writer);

        if needs_top_up {
            self.wal.with_space(|space, stream| space.top_up_pool(stream));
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
        } else if may_rewrite && (is_scan_due || pacer.source.is_some()) {
            pacer.scan_count += 1;
            let _span = tracing::trace_span!("scan", number = pacer.scan_count).entered();
            self.rewriter.is_behind = pacer.behind_from.is_some_and(|first| active >= first);
            let mut usage = None;
            result = result.and(self.rewrite(pacer, now).map(|settled| usage = settled));
            pacer.settled_at = None;
            if usage.is_some() && !pacer.is_busy {
                // Nothing is due, and only a busy log leaves work for a later scan.
                pacer.settled_at = state;
            }
            let count = self.dead_count_min(pacer, end);
            if pacer.source.is_none() && self.rotation_frees(count, usage) {
                pacer.settled_at = None;
                if !self.wal.request_staging() {
                    result = result.and(self.prove_releases(Proof::Rotation));
                }
            }
        }
        result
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
            Backlog::Segments(cost) => {
                let mut left = cost;
                while left > 0 {
                    let step = self.catch_up(now);
                    // If there is nothing to do, or it fails, admit a segment's worth of writes.
                    let done = step.as_ref().ok().copied().flatten();
                    let done = done.unwrap_or_else(|| left + COST_FACTOR * self.wal.segment_len());
                    self.wal.writer().throttle.add_credit(done.saturating_sub(left));
                    left = left.saturating_sub(done);
                    step?;
                }
                Ok(())
            }
            Backlog::Snapshots(group) => self.delete_snapshots(group..=group, || true).1,
        }
    }

    /// Rewrites one batch or deletes a few segments. Returns the bytes of old segments that this
    /// counts for, which is not 0, or `None` if there is nothing to do.
    fn catch_up(&mut self, now: Instant) -> Result<Option<u64>> {
        let started = self.rewriter.overdue.take();
        // Passes reclaim the space of a full disk.
        if self.wal.is_full() || self.wal.worker_wake.is_stopped() {
            return Ok(None);
        }
        let source = match started {
            Some(source) => source,
            None => {
                let deleted = self.delete_some_segments();
                let Some(source) = self.overdue_segment() else {
                    if deleted > 0 && self.wal.has_deletable_segment() {
                        // Only the deletions lag, and they have to outpace the writer too.
                        return Ok(Some(deleted.div_ceil(COST_FACTOR)));
                    }
                    return Ok(None);
                };
                source
            }
        };
        Ok(match self.rewriter.rewrite_batch(self.wal, source.id, now)? {
            // The remaining entries are unreadable.
            0 if has_live_entries(self.wal, source.id) => None,
            0 => Some(source.len.saturating_sub(source.live).max(1)),
            len => {
                self.rewriter.overdue = Some(source);
                Some(len)
            }
        })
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

    /// The segment that throttled writes have to rewrite next, if any.
    fn overdue_segment(&mut self) -> Option<SegmentUsage> {
        let usage = Usage::measure(self.wal);
        self.rewriter.is_behind = usage.exceeds_limit(2);
        if !self.rewriter.is_behind {
            // Below twice the limit, the worker can catch up without the writers.
            return None;
        }
        usage.due_usage()
    }

    /// The number of dead segments that justifies a rotation at offset `end` of the active segment.
    ///
    /// An early rotation wastes the rest of that segment. Its file is then shortened, so that writes
    /// need new blocks when it is recycled. A busy log soon rotates anyway, but needs room to do so.
    fn dead_count_min(&self, pacer: &Pacer, end: u64) -> usize {
        let size = self.wal.segment_len();
        if pacer.is_busy && self.has_room_to_wait() {
            BUSY_DEAD_COUNT
        } else if end > size / 2 {
            1
        } else {
            2
        }
    }

    /// Whether the State of a new segment would make at least `count` segments obsolete. `usage` is
    /// a current measurement, if the caller has one.
    fn rotation_frees(&self, count: usize, usage: Option<Usage>) -> bool {
        let is_possible = self.wal.writer().retention.awaits_rotation();
        is_possible && usage.unwrap_or_else(|| Usage::measure(self.wal)).dead_count() >= count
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

    /// Rewrites the segments that [`Usage::due`] selects, as far as the pacer's budget allows.
    /// Returns the last measurement if no segment is due any more.
    fn rewrite(&mut self, pacer: &mut Pacer, now: Instant) -> Result<Option<Usage>> {
        let writes = self.wal.writer().tasks.writes();
        let mut rewritten = 0;
        while pacer.budget > 0 && !self.wal.worker_wake.is_stopped() && !self.wal.is_full() {
            let started = pacer.source.take();
            let source = if let Some(source) = started {
                // Finish a segment before measuring again, which visits every group.
                source
            } else {
                let usage = self.measure(pacer);
                match usage.due() {
                    Some(due) if !self.postpones(&usage, pacer) => due,
                    _ => return Ok(Some(usage)),
                }
            };
            debug_assert!(
                source <= self.wal.writer().last_written,
                "segment {source} is rewritten although it is newer than the last write"
            );
            match self.rewriter.rewrite_batch(self.wal, source, now)? {
                // The remaining entries are unreadable.
                0 if started.is_none() || has_live_entries(self.wal, source) => break,
                0 => {}
                len => {
                    pacer.source = Some(source);
                    pacer.budget = pacer.budget.saturating_sub_unsigned(len);
                    self.wal.writer().throttle.add_credit(len);
                    rewritten += len;
                    if self.ends_round(rewritten, writes) {
                        self.wal.worker_wake.now();
                        break;
                    }
                }
            }
        }
        Ok(None)
    }

    /// Whether to leave the due segment until the next scan. In a busy log, trims often drop its live
    /// entries about as soon as a rewrite would have moved them.
    fn postpones(&self, usage: &Usage, pacer: &mut Pacer) -> bool {
        let before = pacer.postponed.take();
        let Some(due) = usage.due_usage() else { return false };
        let is_shrinking = |before: SegmentUsage| due.live <= before.live / 4 * SHRINKING_QUARTERS;
        if !pacer.is_busy
            || self.rewriter.is_behind
            || !before.filter(|before| before.id == due.id).is_none_or(is_shrinking)
            || !self.has_room_to_wait()
        {
            return false;
        }
        pacer.postponed = Some(due);
        true
    }

    /// Whether the disk has so much room that a busy log can leave its garbage for later.
    fn has_room_to_wait(&self) -> bool {
        let needed = BUSY_FREE_SEGMENTS * self.wal.segment_len();
        self.wal.fs.free_space().is_ok_and(|free| free >= needed)
    }

    /// Measures the segments, and records when rewriting counts as behind the application.
    fn measure(&mut self, pacer: &mut Pacer) -> Usage {
        let usage = Usage::measure(self.wal);
        // A scan then still precedes each rotation of segments that many groups have lengthened.
        let lengthened = self.wal.segment_len() - self.wal.options.segment_size / 2;
        pacer.stride_max = lengthened.max(usage.room(1).unwrap_or(0) / 2);
        pacer.behind_from = usage.first_segment_over_limit(2);
        self.rewriter.is_behind = usage.exceeds_limit(2);
        usage
    }

    /// Whether the worker should run its other tasks before it continues to rewrite. That is the
    /// case after enough `rewritten` bytes, or if the application has woken it since it had written
    /// `writes` batches.
    fn ends_round(&self, rewritten: u64, writes: u64) -> bool {
        let is_needed =
            || self.wal.worker_wake.is_woken() && self.wal.writer().tasks.writes() != writes;
        self.wal.options.background
            && (rewritten >= ROUND_LEN || is_needed() || self.wal.should_yield_reclaimer())
    }

    /// Rewrites the live entries of a sealed segment. Returns false if some of them remain.
    fn rewrite_segment(&mut self, source: SegmentId, now: Instant) -> Result<bool> {
        while !self.wal.worker_wake.is_stopped()
            && self.rewriter.rewrite_batch(self.wal, source, now)? > 0
        {}
        Ok(!has_live_entries(self.wal, source))
    }

    /// Frees segments using the ballast until entries fit again or nothing is left to gain.
    fn run_full_disk_pass(&mut self, now: Instant) -> Result<()> {
        if self.wal.deleter.is_held() {
            return Ok(());
        }
        self.wal.finish_rotations();
        self.wal.with_space(SpaceReserve::begin_pass);
        let is_done = self.free_segments(now);
        let is_small = self.wal.writer().throttle.live() <= small_len_max(&self.wal.options);
        self.wal.with_space(|space, stream| {
            if is_small {
                // The log can resume with a short file, even if the disk never has room for a
                // whole segment.
                stream.restart_growth();
            }
            match is_done {
                Ok(true) => space.end_pass(stream),
                _ => space.end_partial_pass(stream),
            }
        });
        match is_done {
            // Running out of space does not fail the call, because the trims are durable. A later
            // pass may succeed after more trims, or after a reader closes a deleted file.
            Err(Error::Full { .. }) => Ok(()),
            Err(error) => Err(error),
            Ok(_) => Ok(()),
        }
    }

    /// Returns true if nothing more is worth reclaiming, and false if the pass stopped earlier.
    fn free_segments(&mut self, now: Instant) -> Result<bool> {
        let newest = self.wal.writer().stream.active().id();
        self.free_dead_segments()?;
        let mut last = None;
        let mut blocking_entry = None;
        let is_done = loop {
            let mut due = Usage::measure(self.wal).due_on_full_disk();
            let can_rewrite = self.wal.writer().format().can_rewrite();
            if due.is_none() && can_rewrite {
                // An estimate that is too high must not keep the disk full.
                due = Usage::measure_exactly(self.wal).due_on_full_disk();
            }
            let Some(source) = due.filter(|due| due.id <= newest && Some(due.id) > last) else {
                break true;
            };
            if self.wal.deleter.is_held()
                || self.wal.with_space(|space, stream| space.has_free_segments(stream, 2))
            {
                break false;
            }
            // Seal the source if it is the active segment.
            self.wal.rotator().rotate_if_active(source.id, SpaceClass::Reclaim)?;
            match self.rewrite_segment(source.id, now) {
                Ok(true) => last = Some(source.id),
                Ok(false) => {
                    blocking_entry = describe_blocking_entry(self.wal, source.id);
                    break false;
                }
                Err(Error::Full { .. }) if self.free_dead_segments()? => {}
                Err(e) => return Err(e),
            }
        };
        self.wal.writer().space.blocking_entry = blocking_entry;
        self.free_dead_segments()?;
        Ok(is_done)
    }

    /// Deletes the sealed segments before the first live entry. Returns whether there were any.
    fn free_dead_segments(&self) -> Result<bool> {
        let oldest = self.wal.writer().retention.oldest();
        // The segment that the first rotation seals may be dead as well.
        for _ in 0..2 {
            if Usage::measure(self.wal).dead_count() > 0 && !self.wal.deleter.is_held() {
                self.wal.rotator().rotate(SpaceClass::Reclaim)?;
            }
        }
        Ok(self.wal.writer().retention.oldest() > oldest)
    }
}

#[cfg(test)]
mod tests;
