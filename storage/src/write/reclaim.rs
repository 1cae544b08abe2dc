//! Reclaims disk space, in the same steps for a single log and for groups.
//!
//! ```text
//!   usage: choose a segment ─▶ rewrite its live entries ─▶ prove the release durable ─▶ delete
//! ```
//!
//! The two formats differ only in the proof. A single log needs a marker after its trim. With
//! groups, the State of a new segment names the oldest segment that is still needed. The format of
//! a single log cannot hold rewritten entries, so `usage` never chooses one of its live segments.

use std::time::{Duration, Instant};

use crate::{
    error::{Error, Result},
    fs::SyncPoint,
    group::SpaceClass,
    layout::SegmentId,
    write::{Wal, Writer},
};

/// The worker measures the segments at least this often, plus [`SCAN_PER_GROUP`] for each group.
const SCAN_INTERVAL: Duration = Duration::from_millis(200);
const SCAN_PER_GROUP: Duration = Duration::from_micros(50);
/// Bytes per second that the worker rewrites while the application is idle.
const IDLE_RATE: u64 = 1 << 20;

/// The writer's position, in bytes over all segments, at a point in time.
#[derive(Clone, Copy, Debug)]
struct WriterPosition {
    position: u64,
    at: Instant,
}

/// Paces the background worker's reclamation.
#[derive(Debug, Default)]
pub(super) struct Pacer {
    last_round: Option<WriterPosition>,
    last_scan: Option<WriterPosition>,
    last_snapshot_check: Option<Instant>,
    /// Bytes that may be rewritten. It grows by as much as the application writes.
    budget: i64,
    /// The segment that is being rewritten.
    source: Option<SegmentId>,
}

impl Pacer {
    /// Adds to the budget, and returns whether the segments should be measured again.
    fn advance(&mut self, now: WriterPosition, segment_size: u64, interval: Duration) -> bool {
        let written = |since: WriterPosition| now.position.saturating_sub(since.position);
        if let Some(last) = self.last_round.replace(now) {
            let idle_ms = u64::try_from((now.at - last.at).as_millis()).unwrap_or(u64::MAX);
            let earned = written(last).max(idle_ms.saturating_mul(IDLE_RATE) / 1000);
            self.budget =
                self.budget.saturating_add_unsigned(earned).min(segment_size.cast_signed());
        }
        let is_due = |last: WriterPosition| {
            written(last) >= segment_size / 8 || now.at - last.at >= interval
        };
        let is_due = self.last_scan.is_none_or(is_due);
        if is_due {
            self.last_scan = Some(now);
        }
        is_due
    }
}

impl Wal {
    /// Makes all trims, marks and removals durable and deletes the files that they have released.
    pub(crate) fn reclaim(&self) -> Result<()> {
        let _span = tracing::debug_span!("reclaim").entered();
        let (_reclaiming, now) = (self.reclaiming(), Instant::now());
        self.writer().stream.check_poison()?;
        let rewritten = if self.options.background { Ok(()) } else { self.rewrite_due(now) };
        let proven = self.prove_releases(self.writer_has_room() && self.rotation_frees(1));
        self.delete_snapshots();
        if !self.writer_has_room() {
            self.run_full_disk_pass(now)?;
        }
        match rewritten {
            Err(Error::Full { .. }) => proven,
            rewritten => rewritten.and(proven),
        }
    }

    /// Reclaims on behalf of a write that found the disk full, unless that is known to be futile.
    pub(super) fn reclaim_if_released(&self) {
        let is_exhausted = self.writer().tasks.is_exhausted;
        if !is_exhausted && let Err(e) = self.reclaim() {
            tracing::debug!(error = %e, "failed to reclaim space for a write");
        }
    }

    /// One round of the background worker's reclamation.
    pub(super) fn reclaim_in_background(&self, pacer: &mut Pacer, now: Instant) -> Result<()> {
        let _reclaiming = self.reclaiming();
        let size = self.options.segment_size;
        let mut writer = self.writer();
        self.delete_segments(&mut writer);
        let Writer { stream, groups, retention, tasks, full, .. } = &*writer;
        let end = stream.offsets().end();
        let position = stream.active().id().wrapping_mul(size).wrapping_add(end);
        let interval = SCAN_INTERVAL + SCAN_PER_GROUP * groups.count();
        let is_scan_due = pacer.advance(WriterPosition { position, at: now }, size, interval);
        // Deleting snapshots lists their directory, which is slow with many groups.
        let checks_snapshots = pacer.last_snapshot_check.is_none_or(|last| now - last >= interval);
        let needs_proof = retention.trim_frees_segment(stream.chain())
            || checks_snapshots && retention.has_unproven_snapshots();
        let needs_pass = full.is_some() && is_scan_due && !tasks.is_exhausted;
        let may_rewrite = full.is_none() && groups.is_multi_group() && stream.chain().len() > 1;
        if is_scan_due {
            self.top_up_pool(&mut writer);
        }
        drop(writer);

        let mut result = if needs_proof { self.prove_releases(false) } else { Ok(()) };
        if checks_snapshots {
            pacer.last_snapshot_check = Some(now);
            self.delete_snapshots();
        }
        if needs_pass {
            result = result.and(self.run_full_disk_pass(now));
        } else if may_rewrite && (is_scan_due || pacer.source.is_some()) {
            // A rotation must free two segments, or one if the active segment is half full.
            let dead_min = if end > size / 2 { 1 } else { 2 };
            result = result.and(self.rewrite_paced(pacer, dead_min, now));
        }
        result
    }

    fn writer_has_room(&self) -> bool {
        self.writer().full.is_none()
    }

    /// Whether the State of a new segment would make at least `count` segments obsolete.
    fn rotation_frees(&self, count: usize) -> bool {
        let is_possible = {
            let writer = self.writer();
            writer.groups.is_multi_group() && writer.tasks.has_released
        };
        is_possible && self.usage().dead_count() >= count
    }

    /// Proves all releases durable, with a new segment if `rotates` and else with a marker.
    fn prove_releases(&self, rotates: bool) -> Result<()> {
        let omitted = self.options.omit_sync;
        if omitted != Some(SyncPoint::Trim) {
            // DURABILITY: the trims, marks and removals themselves.
            self.sync()?;
        }
        let mut writer = self.writer();
        if matches!(omitted, Some(SyncPoint::Trim | SyncPoint::TrimMarker)) {
            let Writer { retention, stream, .. } = &mut *writer;
            retention.prove(stream.offsets().seq(), stream.chain());
        }
        self.delete_segments(&mut writer);
        let unproven = writer.retention.unproven();
        let needs_marker = unproven.is_some_and(|seq| seq > writer.stream.offsets().marker_seq());
        // If no marker fits, the State of a new segment serves as the proof.
        let rotates = rotates || needs_marker && !self.marker(&mut writer)?;
        drop(writer);
        match (rotates, unproven) {
            (true, _) => self.rotate(SpaceClass::Reclaim),
            // DURABILITY: the marker, before the files are deleted.
            (false, Some(_)) => self.sync(),
            (false, None) => Ok(()),
        }
    }

    /// Rewrites as much as the budget allows, and rotates once `dead_min` segments are dead.
    fn rewrite_paced(&self, pacer: &mut Pacer, dead_min: usize, now: Instant) -> Result<()> {
        let mut rewritten = Ok(());
        while rewritten.is_ok() && !self.wake.is_stopped() {
            let source = if let Some(source) = pacer.source {
                source
            } else {
                let usage = self.usage();
                match usage.due() {
                    Some(source) => source,
                    None if usage.dead_count() < dead_min => return Ok(()),
                    None => break,
                }
            };
            let was_started = pacer.source.replace(source).is_some();
            if pacer.budget <= 0 {
                return Ok(());
            }
            match self.rewrite_batch(source, now) {
                Ok(0) | Err(Error::Full { .. }) if !was_started => {
                    // The remaining entries are unreadable, or they do not fit.
                    pacer.source = None;
                    break;
                }
                Ok(0) => pacer.source = None,
                Ok(len) => pacer.budget = pacer.budget.saturating_sub_unsigned(len),
                Err(e) => (pacer.source, rewritten) = (None, Err(e)),
            }
        }
        if self.rotation_frees(dead_min) {
            self.prove_releases(true)?;
        }
        rewritten
    }

    /// Rewrites every segment that is due, without pacing.
    fn rewrite_due(&self, now: Instant) -> Result<()> {
        let newest = self.writer().stream.active().id();
        while self.writer_has_room()
            && let Some(source) = self.usage().due().filter(|source| *source < newest)
            && self.rewrite_segment(source, now)?
        {}
        Ok(())
    }

    /// Rewrites the live entries of a sealed segment. Returns false if some of them remain.
    fn rewrite_segment(&self, source: SegmentId, now: Instant) -> Result<bool> {
        while !self.wake.is_stopped() && self.rewrite_batch(source, now)? > 0 {}
        Ok(!self.has_live_entries(source))
    }

    /// Frees segments using the ballast until entries fit again or nothing is left to gain.
    fn run_full_disk_pass(&self, now: Instant) -> Result<()> {
        if self.is_held() {
            return Ok(());
        }
        self.finish_rotations();
        {
            let mut writer = self.writer();
            writer.tasks.is_exhausted = true;
            self.set_full(&mut writer).pass_allowance = Some(self.options.segment_size / 16);
        }
        let is_done = self.free_segments(now);
        let mut writer = self.writer();
        self.set_full(&mut writer).pass_allowance = None;
        writer.tasks.is_exhausted &= matches!(is_done, Ok(true));
        self.resume_if_room(&mut writer);
        match is_done {
            // The trims are durable. Later trims, or a reader that closes a file, may still help.
            Err(Error::Full { .. }) => Ok(()),
            is_done => is_done.map(drop),
        }
    }

    /// Returns true if nothing more is worth reclaiming, and false if the pass stopped earlier.
    fn free_segments(&self, now: Instant) -> Result<bool> {
        let newest = self.writer().stream.active().id();
        self.free_dead_segments()?;
        let mut last = None;
        let is_done = loop {
            let due = self.usage().due_on_full_disk();
            let Some(source) = due.filter(|due| due.id <= newest && Some(due.id) > last) else {
                break true;
            };
            if self.is_held() || self.has_free_segments(&mut self.writer(), 2) {
                break false;
            }
            // Seal the source if it is the active segment.
            self.rotate_if_active(source.id, SpaceClass::Reclaim)?;
            match self.rewrite_segment(source.id, now) {
                Ok(true) => last = Some(source.id),
                Ok(false) => break false,
                Err(Error::Full { .. }) if self.free_dead_segments()? => {}
                Err(e) => return Err(e),
            }
        };
        self.free_dead_segments()?;
        Ok(is_done)
    }

    /// Deletes the sealed segments before the first live entry. Returns whether there were any.
    fn free_dead_segments(&self) -> Result<bool> {
        let oldest = self.writer().retention.oldest;
        // The segment that the first rotation seals may be dead as well.
        for _ in 0..2 {
            if self.usage().dead_count() > 0 && !self.is_held() {
                self.rotate(SpaceClass::Reclaim)?;
            }
        }
        Ok(self.writer().retention.oldest > oldest)
    }

    /// Whether the ballast is complete and the disk has room for `count` more segments.
    fn has_free_segments(&self, writer: &mut Writer, count: u64) -> bool {
        self.restock(writer).is_ok()
            && writer.file_pool.ballast.can_allocate(count * self.options.segment_size)
    }

    /// Leaves the full-disk state if space has become available.
    pub(super) fn resume_if_room(&self, writer: &mut Writer) {
        let is_waiting = writer.full.is_some_and(|full| full.pass_allowance.is_none());
        if is_waiting && self.has_free_segments(writer, 1) {
            self.clear_full(writer);
        }
    }
}

#[cfg(test)]
mod tests;
