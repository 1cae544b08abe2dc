//! The scrubber: verifies sealed segments at a limited rate, to find corruption before a read does.
//!
//! It logs the damage and records the affected entries (`read::faulty`), so that they can be
//! fetched from peers. If a read finds a faulty entry, its segment is scrubbed again, because other
//! entries may be damaged too. With [`ReadMode::Mapped`], a segment is mapped only after it passes,
//! so that an existing bad sector causes an error rather than SIGBUS.
//!
//! It reads the device, through a handle of its own so that it never blocks a reader. Once it finds
//! damage, the log's reads of that segment bypass all caches and its mapping too. Otherwise a
//! cached copy would hide the faulty entries until it is evicted, when the peers may have trimmed
//! them. That also holds after a restart, but a rewrite still takes a good cached copy.
//!
//! Segments take turns with the marked snapshots (`snapshots`), within the same rate.

mod schedule;
pub(crate) mod snapshots;
#[cfg(test)]
mod tests;

use std::{
    io::ErrorKind,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use self::{
    schedule::{Schedule, WriteRate},
    snapshots::SnapshotScrubber,
};
use crate::{
    batch::BadPayload,
    core::Core,
    error::{Error, Evidence, Reason, Result},
    fs::{Access, Dir, File, disk::is_unreadable, paced::IO_STEP},
    layout::segment_name,
    metrics,
    options::ReadMode,
    read::{faulty::search::Search, published::PublishedLog},
    segment::{
        Segment,
        header::BATCHES_OFFSET,
        scan::{Scan, ScanStep},
    },
};

/// The interval between checks for work.
const PAUSE: Duration = Duration::from_millis(200);

/// The scrubber's thread.
pub(crate) fn run(core: &Core) {
    let mut schedule = Schedule::default();
    let mut snapshots = SnapshotScrubber::default();
    let mut is_snapshots_turn = true;
    let mut has_warned = false;
    let started = Instant::now();
    let mut paused_until = started;
    let mut write_rate = WriteRate::default();
    while !core.scrub_wake.is_stopped() {
        core.fs.close_idle();
        for log in logs_with_failed_reads(core) {
            log.retry_failed_reads(Instant::now());
            log.faulty.warn_if_due();
            for id in log.faulty.take_suspects() {
                schedule.make_due(id);
            }
        }
        let position = core.writer().stream.position();
        schedule.is_outpaced =
            write_rate.update(position, Instant::now()) > core.options.scrub_rate;
        let due = next_due(core, &mut schedule);
        let oldest = if schedule.is_behind() { Some(started) } else { schedule.oldest_scrub() };
        metrics::oldest_unverified(oldest.map(|at| at.elapsed()).unwrap_or_default());
        let now = Instant::now();
        let wait = if core.options.scrub_rate == 0 { PAUSE } else { paused_until.max(now) - now };
        if !wait.is_zero() {
            drop(due);
            core.scrub_wake.wait(wait.min(PAUSE));
            continue;
        }
        let is_idle = due.is_none();
        // Segments and snapshots alternate, so that neither starves.
        let Some(segment) = due.filter(|_| !is_snapshots_turn) else {
            is_snapshots_turn = false;
            if !snapshots.take_turn(core, now) && is_idle {
                core.scrub_wake.wait(PAUSE);
            }
            continue;
        };
        is_snapshots_turn = true;
        let coverage = Scrubber::new(core).scrub_and_report(&segment);
        // A scrub does not pause after its last step, which is the only one of a small segment.
        let time_for = |bytes| read_time(bytes, core.options.scrub_rate);
        let len = segment.sealed().map_or(0, |sealed| sealed.len);
        paused_until = now + time_for(len).min(now.elapsed() + time_for(IO_STEP));
        if coverage == Coverage::Postponed {
            schedule.postpone(segment.id(), Instant::now());
        } else {
            schedule.record_scrub(segment.id(), Instant::now());
        }
        if coverage == Coverage::PageCache && !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(
                path = %core.fs.root().display(),
                "the scrubber cannot bypass the page cache here, so it misses damage beneath \
                 cached pages"
            );
        }
    }
}

/// Returns the sealed segment to scrub next, if any is due.
fn next_due(core: &Core, schedule: &mut Schedule) -> Option<Arc<Segment>> {
    let writer = core.writer();
    let chain = writer.stream.chain();
    let sealed = &chain[..chain.partition_point(|segment| segment.sealed().is_some())];
    schedule.next_due(sealed, |segment| segment.id(), Instant::now()).cloned()
}

/// What a scrub of one segment has checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Coverage {
    /// The bytes on the device, or the fact that the file is lost.
    Device,
    /// The bytes in the page cache, and those on the device only where none are cached.
    PageCache,
    /// Nothing, because the file could not be opened, for example for lack of descriptors.
    Postponed,
}

/// The groups that may have reads to retry, warnings to log or segments to scrub again.
pub(crate) fn logs_with_failed_reads(core: &Core) -> Vec<Arc<PublishedLog>> {
    let numbers = core.read_shared.failed_groups().clone();
    numbers.into_iter().filter_map(|number| core.writer().groups.log(number).cloned()).collect()
}

/// Verifies sealed segments for the groups that existed when it was created. It never takes the
/// writer lock.
pub(crate) struct Scrubber<'a> {
    /// Weak, so that the log of a removed group is freed.
    logs: Vec<Weak<PublishedLog>>,
    core: &'a Core,
}

impl<'a> Scrubber<'a> {
    pub(crate) fn new(core: &'a Core) -> Self {
        Self { logs: core.logs().iter().map(Arc::downgrade).collect(), core }
    }

    fn logs(&self) -> impl Iterator<Item = Arc<PublishedLog>> {
        self.logs.iter().filter_map(Weak::upgrade)
    }

    /// Scrubs a sealed segment, and reports the faulty entries to their groups.
    pub(crate) fn scrub_and_report(&self, segment: &Segment) -> Coverage {
        let Some((file, coverage)) = self.open(segment) else { return Coverage::Postponed };
        for log in self.logs() {
            log.faulty.defer_warnings();
        }
        if let Err(e) = self.scrub_file(segment, &*file, self.core.options.scrub_rate) {
            segment.mark_suspect();
            let error = format_args!("{e:#}");
            let segment = segment.id();
            tracing::error!(%error, segment, "scrub found a damaged or unreadable sealed file");
        }
        for log in self.logs() {
            log.faulty.warn_pending();
        }
        for log in self.logs() {
            log.faulty.scrubbed(segment.id());
        }
        coverage
    }

    /// Returns the handle through which to scrub `segment`, or `None` to try again later.
    fn open(&self, segment: &Segment) -> Option<(Arc<dyn File>, Coverage)> {
        let shared = Arc::clone(&segment.file);
        match self.core.fs.open(Dir::Root, &segment_name(segment.id()), Access::Read) {
            Ok(file) if file.bypass_cache() => Some((file, Coverage::Device)),
            Ok(_) => Some((shared, Coverage::PageCache)),
            // The segment was just trimmed, or else the log's own handle shows what is lost.
            Err(e) if e.kind() == ErrorKind::NotFound || is_unreadable(&e) => {
                Some((shared, Coverage::Device))
            }
            Err(error) => {
                tracing::warn!(%error, segment = segment.id(), "scrub postponed: cannot open file");
                None
            }
        }
    }

    /// Verifies a sealed segment by reading `file` at `rate` bytes per second. Damaged entries are
    /// read individually, which records them as faulty. Reads of an intact segment then check no
    /// digests, and with [`ReadMode::Mapped`] they may map it.
    ///
    /// # Errors
    /// The first corruption that was found, or `Io`.
    fn scrub_file(&self, segment: &Segment, file: &dyn File, rate: u64) -> Result<()> {
        let Some(end) = segment.sealed().map(|sealed| sealed.len) else { return Ok(()) };
        let _span = tracing::debug_span!("scrub", segment = segment.id()).entered();
        let started = Instant::now();
        let pred_seq = segment.header.predecessor.map_or(0, |p| p.last_seq);
        // A sync of batches may wait for a read, so the reads are short and evenly spaced.
        let mut scan =
            Scan::new(file, segment.read_context(end), BATCHES_OFFSET, pred_seq).in_steps(IO_STEP);
        let mut counted = BATCHES_OFFSET;
        let mut damage = None;
        while scan.offset < end && !segment.is_unlinked() {
            let offset = scan.offset;
            let found = match scan.next() {
                Ok((ScanStep::Batch(_), _)) => None,
                Ok((ScanStep::BadBody(at), bytes)) => {
                    let bad = segment.read_context(end).bad_bodies(&at.header, bytes);
                    self.distrust_caches(segment);
                    self.record_faulty(&bad.map(|bad| bad.payloads).unwrap_or_default());
                    scan.skip_to(at.end(), at.header.seq);
                    Some(scrub_damage(segment, at.offset, Reason::Payload))
                }
                Ok((ScanStep::Stop(stop), _)) if stop.at_end => break,
                Ok((ScanStep::Stop(_), _)) => {
                    Some(scrub_damage(segment, offset, Reason::BatchHead))
                }
                Err(e) => Some(Error::io("scrub", &segment.path, e)),
            };
            if let Some(found) = found {
                damage.get_or_insert(found);
                if scan.offset == offset {
                    self.distrust_caches(segment);
                    self.read_live_entries(segment, offset, rate);
                    break;
                }
            }
            debug_assert!(scan.offset > offset, "the scrub went from {offset} to {}", scan.offset);
            let read = scan.offset - counted;
            if read >= IO_STEP {
                metrics::scrubbed(read);
                counted = scan.offset;
                // A deleted segment occupies its space until the scrub ends.
                pause(self.core, started, read_time(scan.offset, rate), || segment.is_unlinked());
                if self.core.scrub_wake.is_stopped() {
                    return Ok(());
                }
            }
        }
        metrics::scrubbed(scan.offset - counted);
        if let Some(damage) = damage {
            return Err(damage);
        }
        if scan.offset >= end {
            segment.verified.trust_all();
            if self.core.options.read_mode == ReadMode::Mapped {
                segment.allow_mapping();
            }
        }
        Ok(())
    }

    /// Reads the live entries among a batch's damaged payloads, which records them as faulty.
    fn record_faulty(&self, bad: &[BadPayload]) {
        for log in self.logs() {
            let version = log.version();
            let live = version.state.first..version.state.next;
            let ids = bad.iter().filter(|bad| bad.number == log.number).map(|bad| bad.id);
            for id in ids.filter(|id| live.contains(&id.index)) {
                if version.index.id(id.index) == Some(id) {
                    // The read is expected to fail, and only its record of the fault matters.
                    let _ = log.read(&version, id.index);
                }
            }
        }
    }

    /// Reads the live entries from the invalid header at `from` on, which records the faulty ones.
    fn read_live_entries(&self, segment: &Segment, from: u64, rate: u64) {
        // Even if no entry is faulty, only the index file still describes the segment.
        self.core.read_shared.damaged_segments.insert(segment.id());
        let logs: Vec<_> = self.logs().collect();
        let started = Instant::now();
        let is_cancelled = || self.core.scrub_wake.is_stopped() || segment.is_unlinked();
        let search = Search::scan(&logs, segment, from, |offset| {
            let len = offset.saturating_sub(from);
            pause(self.core, started, read_time(len - len % IO_STEP, rate), is_cancelled);
            !is_cancelled()
        });
        search.read_others().take_while(|_| !is_cancelled()).for_each(drop);
    }

    /// Makes the log's reads of a damaged segment see what the scrubber has seen.
    fn distrust_caches(&self, segment: &Segment) {
        segment.mark_suspect();
        self.core.read_shared.bypass_caches(segment);
    }
}

/// The time in which `rate` allows reading `len` bytes.
#[expect(clippy::cast_precision_loss, reason = "a pause need not be exact")]
fn read_time(len: u64, rate: u64) -> Duration {
    Duration::from_secs_f64(len as f64 / rate.max(1) as f64)
}

/// Waits until `time` has passed since `started`, the log is closed or the scrub `is_cancelled`.
fn pause(core: &Core, started: Instant, time: Duration, is_cancelled: impl Fn() -> bool) {
    while started.elapsed() < time && !core.scrub_wake.is_stopped() && !is_cancelled() {
        core.scrub_wake.wait(time.saturating_sub(started.elapsed()).min(PAUSE));
    }
}

fn scrub_damage(segment: &Segment, offset: u64, reason: Reason) -> Error {
    Error::corrupt(&segment.path, offset, reason, Evidence::Sealed)
}
