//! Frees the space that a small log has left over from a burst, once it is no longer busy
//! or the burst has filled the disk.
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
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    batch::{Op, stored::StoredEntries},
    directory::lacks_space,
    entry::Index,
    error::Result,
    group::{SpaceClass, Version},
    layout::SegmentId,
    segment::FILL_STEP,
    write::{
        Wal, Writer,
        reclaim::BUSY_FILL_TIME,
        rewrite::read_stored,
        usage::{Usage, small_len_max},
    },
};

/// A small log may keep this multiple of its live data, which includes the rewrite pool's share.
const LIVE_FACTOR: u64 = 3;
/// The overhead of this many segments covers that in the rewrite pool of a store that has shrunk.
const POOL_OVERHEADS: u64 = 3;
/// A log shrinks only after it has not been busy for this long.
const QUIET_TIME: Duration = Duration::from_secs(3);
/// The time between two attempts that free little. It doubles while they fail.
const PAUSE_MIN: Duration = Duration::from_secs(60);
const PAUSE_MAX: Duration = Duration::from_secs(3600);
/// An attempt frees *much* if the log exceeds its limit by this multiple of `Options::shrink_slack`.
const MUCH_FACTOR: u64 = 8;

/// The result of an attempt to shrink the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Shrunk,
    /// The disk has too little room, or the log has become busy.
    Postponed,
    /// An entry cannot be moved until a write refills or trims it.
    Unreadable,
}

/// Decides when to shrink the log. The background worker owns it.
#[derive(Debug, Default)]
pub(super) struct Shrinker {
    /// The start of the current period of [`QUIET_TIME`], and the writer's position then.
    period: Option<(Instant, u64)>,
    /// The number of writes up to which another attempt would be futile.
    settled_after: Option<u64>,
    /// The time of the last attempt, and the writer's position after it.
    last_attempt: Option<(Instant, u64)>,
    /// The attempts in a row that met an error or an unreadable entry.
    failures: u32,
}

impl Shrinker {
    /// Shrinks the log if that is due.
    pub(super) fn run(&mut self, wal: &Wal, now: Instant) -> Result<()> {
        let is_quiet = self.ends_quiet_period(wal, now);
        let mut writer = wal.writer();
        // Otherwise the active segment could fill a small disk again, without ever being sealed.
        let has_resumed = writer.space.take_has_resumed();
        let writes = Some(writer.tasks.writes());
        let is_full = writer.space.is_full();
        let is_blocked = is_full || writer.stream.health.is_halted();
        drop(writer);
        let is_due = has_resumed || is_quiet && writes != self.settled_after;
        if !is_due || is_blocked || wal.deleter.is_deferred(is_full) {
            return Ok(());
        }
        let slack = wal.options.shrink_slack;
        let Some(live) = small_live_len(wal).filter(|live| excess(wal, *live) > slack) else {
            self.settled_after = writes;
            return Ok(());
        };
        if !self.may_repeat(wal, live, now) {
            return Ok(());
        }
        let outcome = shrink(wal, live);
        self.last_attempt = Some((now, wal.writer().stream.position()));
        match outcome {
            Ok(Outcome::Shrunk) => self.failures = 0,
            Ok(Outcome::Postponed) => {}
            Ok(Outcome::Unreadable) | Err(_) => self.failures = self.failures.saturating_add(1),
        }
        if matches!(outcome, Ok(Outcome::Shrunk | Outcome::Unreadable)) {
            self.settled_after = writes;
        }
        outcome.map(drop)
    }

    /// Whether enough time has passed since the last attempt, or new writes have left much to free.
    fn may_repeat(&self, wal: &Wal, live: u64, now: Instant) -> bool {
        let Some((last, position)) = self.last_attempt else { return true };
        let slack = wal.options.shrink_slack;
        let has_written = wal.writer().stream.position() - position > slack;
        now - last >= PAUSE_MAX.min(PAUSE_MIN * 2_u32.pow(self.failures.min(8)))
            || self.failures == 0 && has_written && excess(wal, live) > MUCH_FACTOR * slack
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
    (live <= small_len_max(&wal.options)).then_some(live)
}

/// The space of the two segments that remain after shrinking, with their `live` bytes.
fn needed_len(writer: &Writer, live: u64) -> u64 {
    let overhead = writer.space.segment_overhead();
    let empty_segment = overhead + writer.stream.reserve() + FILL_STEP;
    let pool = if writer.format().can_rewrite() { POOL_OVERHEADS * overhead } else { 0 };
    2 * empty_segment + pool + LIVE_FACTOR * live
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

fn shrink(wal: &Wal, live: u64) -> Result<Outcome> {
    let _span = tracing::debug_span!("shrink", live).entered();
    wal.with_space(|space, stream| {
        stream.restart_growth();
        space.file_pool().release_all();
    });
    if excess(wal, live) <= wal.options.shrink_slack {
        return Ok(Outcome::Shrunk);
    }
    // A failed rotation would make the disk count as full, although the active segment has room.
    let needed = needed_len(&wal.writer(), live);
    if lacks_space(&*wal.fs, 2 * needed) {
        return Ok(Outcome::Postponed);
    }
    wal.rotate_in_steps(SpaceClass::Entries)?;
    wal.finish_rotations();
    let target = wal.writer().stream.active().id();
    let can_rewrite = wal.writer().format().can_rewrite();
    let outcome = if can_rewrite {
        rewrite_before(wal, target)?
    } else {
        SealedEntries::read(wal).map_or(Ok(Outcome::Unreadable), |old| old.append_again(wal))?
    };
    if outcome == Outcome::Shrunk {
        wal.rotate_in_steps(SpaceClass::Entries)?;
    }
    Ok(outcome)
}

/// Rewrites the live entries of the segments before `target`.
fn rewrite_before(wal: &Wal, target: SegmentId) -> Result<Outcome> {
    for segment in wal.sealed_segments().iter().filter(|segment| segment.id() < target) {
        // The lock is taken for each batch, so that a throttled write can get it.
        while !wal.worker_wake.is_stopped() && wal.reclaimer().rewrite_readable(segment.id())? > 0 {
        }
    }
    let is_moved = wal.writer().groups.oldest_live(target) == target;
    Ok(if is_moved { Outcome::Shrunk } else { Outcome::Unreadable })
}

/// The live entries of a single log that were in sealed segments at one time.
struct SealedEntries {
    /// The active segment at that time.
    active: SegmentId,
    indexes: Range<Index>,
    stored: StoredEntries,
}

impl SealedEntries {
    /// Reads them without the writer lock. Returns `None` if one is unreadable.
    fn read(wal: &Wal) -> Option<Self> {
        let version = wal.group0.version();
        let indexes = version.state.first..sealed_end(&version);
        let stored = read_all(wal, &version, indexes.clone())?;
        let active = version.index.active_header().id;
        wal.group0.faulty_entries().is_empty().then_some(Self { active, indexes, stored })
    }

    /// Moves all of the log's entries to the active segment.
    fn append_again(&self, wal: &Wal) -> Result<Outcome> {
        let is_moved = self.indexes.is_empty()
            || wal.write_relocation(&wal.group0, |version| self.ops_for(wal, version))?;
        Ok(if is_moved { Outcome::Shrunk } else { Outcome::Postponed })
    }

    /// The operations that store all entries of a later `version` again.
    fn ops_for(&self, wal: &Wal, version: &Arc<Version>) -> Option<Vec<Op<'static>>> {
        // Until the next rotation, writes can only drop sealed entries and add others after them.
        let kept = version.state.first..sealed_end(version);
        let is_subset = self.indexes.start <= kept.start && kept.end <= self.indexes.end;
        if version.index.active_header().id != self.active || kept.is_empty() || !is_subset {
            return None;
        }
        let position = |index| usize::try_from(index - self.indexes.start).expect("it was read");
        let mut old = self.stored.clone();
        old.keep(position(kept.start)..position(kept.end));
        // The newer entries are few, and usually in the batch cache.
        let new = read_all(wal, version, kept.end..version.state.next)?;
        let [old, new] = [old, new].map(|entries| Op::Stored(Box::new(entries)));
        Some(vec![Op::TruncateFrom(kept.start), old, new])
    }
}

/// Reads entries of a single log. Returns `None` if one is unreadable, or if the estimate of the
/// live bytes was far too low.
fn read_all(wal: &Wal, version: &Arc<Version>, indexes: Range<Index>) -> Option<StoredEntries> {
    let len_max = 2 * small_len_max(&wal.options);
    let stored = read_stored(&wal.group0, version, indexes.clone(), len_max, None);
    (stored.entries().len() as u64 == indexes.end - indexes.start).then_some(stored)
}

/// The end of the live entries that are in sealed segments. They precede all others.
fn sealed_end(version: &Version) -> Index {
    let end = version.index.sealed_bounds().map_or(0, |(_, end)| end);
    end.clamp(version.state.first, version.state.next)
}

#[cfg(test)]
mod tests;
