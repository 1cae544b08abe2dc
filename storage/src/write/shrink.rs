//! Frees the space that a small log has left over from a burst, once it is no longer busy.
//!
//! ```text
//!   delete the files for future segments ─▶ rotate ─▶ move the live entries ─▶ rotate
//! ```
//!
//! The second rotation makes all earlier segments obsolete, and reclamation deletes them. Groups are
//! moved by rewrites. The format of a single log has none, so one atomic batch truncates all of its
//! entries and appends them again.
//!
//! INVARIANT: shrinking changes no group's log, and drops no entry that it has not read intact.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    batch::Op,
    directory::lacks_space,
    error::Result,
    group::SpaceClass,
    layout::SegmentId,
    segment::FILL_STEP,
    write::{Wal, Writer, reclaim::BUSY_FILL_TIME, rewrite::read_stored, usage::Usage},
};

/// A log is *small* if its live data is at most the segment size divided by this number.
const SMALL_DIVISOR: u64 = 16;
/// A small log may keep this multiple of its live data, which includes the rewrite pool's share.
const LIVE_FACTOR: u64 = 3;
/// A log shrinks only after it has not been busy for this long.
const QUIET_TIME: Duration = Duration::from_secs(3);
/// The time between two attempts that free little. It doubles while they leave too much.
const PAUSE_MIN: Duration = Duration::from_secs(60);
const PAUSE_MAX: Duration = Duration::from_secs(3600);
/// An attempt frees *much* if the log exceeds its limit by this multiple of `Options::shrink_slack`.
const MUCH_FACTOR: u64 = 8;

/// Decides when to shrink the log. The background worker owns it.
#[derive(Debug, Default)]
pub(super) struct Shrinker {
    /// The start of the current period of [`QUIET_TIME`], and the writer's position then.
    period: Option<(Instant, u64)>,
    /// The number of writes with which the log last needed no shrinking, or was shrunk.
    settled_after: Option<u64>,
    last_attempt: Option<Instant>,
    /// The attempts in a row that could not move all entries.
    failures: u32,
}

impl Shrinker {
    /// Shrinks the log if that is due.
    pub(super) fn run(&mut self, wal: &Wal, now: Instant) -> Result<()> {
        if !self.ends_quiet_period(wal, now) {
            return Ok(());
        }
        let writer = wal.writer();
        let writes = Some(writer.tasks.writes());
        let is_blocked = writer.space.is_full() || writer.stream.health.is_halted();
        drop(writer);
        if writes == self.settled_after || is_blocked || wal.deleter.is_deferred(false) {
            return Ok(());
        }
        let slack = wal.options.shrink_slack;
        let Some(live) = small_live_len(wal).filter(|live| excess(wal, *live) > slack) else {
            self.settled_after = writes;
            return Ok(());
        };
        let pause = PAUSE_MAX.min(PAUSE_MIN * 2_u32.pow(self.failures.min(8)));
        let has_paused = self.last_attempt.is_none_or(|last| now - last >= pause);
        let frees_much = self.failures == 0 && excess(wal, live) > MUCH_FACTOR * slack;
        if !has_paused && !frees_much {
            return Ok(());
        }
        self.last_attempt = Some(now);
        let is_done = shrink(wal, live);
        self.failures = if matches!(is_done, Ok(true)) { 0 } else { self.failures + 1 };
        // An unreadable entry stays so until a write refills or trims it, but an error may pass.
        if is_done.is_ok() {
            self.settled_after = writes;
        }
        is_done.map(drop)
    }

    /// Whether a period ends now in which the log was not busy.
    fn ends_quiet_period(&mut self, wal: &Wal, now: Instant) -> bool {
        if self.period.is_some_and(|(start, _)| now - start < QUIET_TIME) {
            return false;
        }
        let position = wal.writer().stream.position();
        let Some((start, before)) = self.period.replace((now, position)) else { return false };
        let written = u128::from(position - before) * BUSY_FILL_TIME.as_millis();
        written <= u128::from(wal.options.segment_size) * (now - start).as_millis()
    }
}

/// The live bytes of a small log, or `None` if the log is not small or has no excess anyway.
fn small_live_len(wal: &Wal) -> Option<u64> {
    if excess(wal, 0) <= wal.options.shrink_slack {
        return None;
    }
    let live = Usage::measure(wal).live();
    (live <= wal.options.segment_size / SMALL_DIVISOR).then_some(live)
}

/// The space of the two segments that remain after shrinking, with their `live` bytes.
fn needed_len(writer: &Writer, live: u64) -> u64 {
    let empty_segment = writer.space.segment_overhead() + writer.stream.reserve() + FILL_STEP;
    2 * empty_segment + LIVE_FACTOR * live
}

/// The bytes by which the log's files exceed what it needs for `live` bytes.
fn excess(wal: &Wal, live: u64) -> u64 {
    let writer = &mut *wal.writer();
    let oldest = writer.retention.oldest();
    let segments = writer.stream.chain().iter().filter(|segment| segment.id() >= oldest);
    let segments_len: u64 = segments.map(|segment| segment.disk_len()).sum();
    let len =
        segments_len + writer.space.file_pool().disk_len() + writer.space.rewrite_pool_share();
    len.saturating_sub(needed_len(writer, live))
}

/// Returns false if the old segments have to stay.
fn shrink(wal: &Wal, live: u64) -> Result<bool> {
    let _span = tracing::debug_span!("shrink", live).entered();
    wal.with_space(|space, stream| {
        stream.restart_growth();
        space.file_pool().release_all();
    });
    if excess(wal, live) <= wal.options.shrink_slack {
        return Ok(true);
    }
    // A failed rotation would make the disk count as full, although the active segment has room.
    let needed = needed_len(&wal.writer(), live);
    if lacks_space(&*wal.fs, 2 * needed) {
        return Ok(false);
    }
    wal.rotator().rotate(SpaceClass::Entries)?;
    wal.finish_rotations();
    let target = wal.writer().stream.active().id();
    let can_rewrite = wal.writer().format().can_rewrite();
    let is_moved = if can_rewrite { rewrite_before(wal, target)? } else { append_again(wal)? };
    if is_moved {
        wal.rotator().rotate(SpaceClass::Entries)?;
    }
    Ok(is_moved)
}

/// Rewrites the live entries of the segments before `target`. Returns false if some remain.
fn rewrite_before(wal: &Wal, target: SegmentId) -> Result<bool> {
    for segment in wal.sealed_segments().iter().filter(|segment| segment.id() < target) {
        // The lock is taken for each batch, so that a throttled write can get it.
        while !wal.worker_wake.is_stopped() && wal.reclaimer().rewrite_readable(segment.id())? > 0 {
        }
    }
    Ok(wal.writer().groups.oldest_live(target) == target)
}

/// Moves all entries of a single log to the active segment. Returns false if one is unreadable, or
/// if the application has written meanwhile.
fn append_again(wal: &Wal) -> Result<bool> {
    let log = Arc::clone(&wal.group0);
    let version = log.version();
    let live = version.state.first..version.state.next;
    if live.is_empty() {
        return Ok(true);
    }
    // The estimate of the live bytes may be too low, and the batch must stay small in any case.
    let len_max = 2 * wal.options.segment_size / SMALL_DIVISOR;
    let stored = read_stored(&log, &version, live.clone(), len_max, None);
    if stored.entries().len() as u64 != live.end - live.start || !log.faulty_entries().is_empty() {
        return Ok(false);
    }
    let ops = [Op::TruncateFrom(live.start), Op::Stored(Box::new(stored))];
    wal.write_relocation(&log, &version, &ops)
}

#[cfg(test)]
mod tests;
