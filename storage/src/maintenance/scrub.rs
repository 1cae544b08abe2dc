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
//!
//! The scrubber has its own thread, because a read of a bad sector can take very long. The
//! background worker starts that thread when work is due.

mod schedule;
pub(crate) mod snapshots;
#[cfg(test)]
mod tests;

use std::{
    sync::{Arc, Mutex, Weak},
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
    fs::{Access, Dir, File, if_free, lock_unpoisoned as lock, paced::IO_STEP, shows_loss},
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

/// The longest that a running scrubber sleeps before it looks at its work again.
const PAUSE: Duration = Duration::from_millis(200);

/// The progress of scrubbing, which outlives the scrubber's thread.
#[derive(Debug)]
pub(crate) struct Scrubs(Mutex<Progress>);

#[derive(Debug)]
struct Progress {
    schedule: Schedule,
    snapshots: SnapshotScrubber,
    write_rate: WriteRate,
    opened_at: Instant,
    /// The rate allows no read before this time.
    paused_until: Instant,
    has_warned: bool,
}

impl Scrubs {
    pub(crate) fn new(core: &Core) -> Self {
        let now = Instant::now();
        let mut write_rate = WriteRate::default();
        write_rate.update(core.writer().stream.position(), now);
        Self(Mutex::new(Progress {
            schedule: Schedule::default(),
            snapshots: SnapshotScrubber::default(),
            write_rate,
            opened_at: now,
            paused_until: now,
            has_warned: false,
        }))
    }

    /// Wakes the scrubber's thread if it has work. Does no I/O, and never waits for a scrub.
    pub(crate) fn start_if_due(&self, core: &Core) {
        if if_free(self.0.try_lock()).is_some_and(|mut progress| progress.has_work(core)) {
            core.wake(&core.scrub_thread);
        }
    }

    /// The task of the scrubber's thread. Returns when nothing is due.
    pub(crate) fn run(&self, core: &Core) {
        let mut progress = lock(&self.0);
        while !is_stopped(core) && progress.has_work(core) {
            for log in logs_with_failed_reads(core) {
                log.retry_failed_reads(Instant::now());
            }
            let pause = progress.paused_until.saturating_duration_since(Instant::now());
            if !pause.is_zero() {
                core.scrub_thread.wake.wait(pause.min(PAUSE));
            } else if core.options.scrub_rate == 0 || !progress.take_turns(core) {
                // Only the retries of failed reads are left.
                core.scrub_thread.wake.wait(PAUSE);
            }
        }
    }
}

impl Progress {
    /// Whether a failed read has to be retried, or a scrub can start within [`PAUSE`].
    fn has_work(&mut self, core: &Core) -> bool {
        let mut has_retries = false;
        for log in logs_with_failed_reads(core) {
            has_retries |= log.faulty.has_failed_reads();
            log.faulty.warn_if_due();
            for id in log.faulty.take_suspects() {
                self.schedule.make_due(id);
            }
        }
        let has_segment = self.next_segment(core).is_some();
        let now = Instant::now();
        let may_scrub = core.options.scrub_rate > 0 && self.paused_until <= now + PAUSE;
        has_retries || may_scrub && (has_segment || self.snapshots.next_due(core, now).is_some())
    }

    /// Returns the sealed segment to scrub next, if any is due.
    fn next_segment(&mut self, core: &Core) -> Option<Arc<Segment>> {
        let Self { schedule, write_rate, opened_at, .. } = self;
        let writer = core.writer();
        let now = Instant::now();
        let rate = write_rate.update(writer.stream.position(), now);
        schedule.is_outpaced = rate > core.options.scrub_rate;
        let chain = writer.stream.chain();
        let sealed = &chain[..chain.partition_point(|segment| segment.sealed().is_some())];
        let due = schedule.next_due(sealed, |segment| segment.id(), now).cloned();
        drop(writer);
        let oldest = if schedule.is_behind() { Some(*opened_at) } else { schedule.oldest_scrub() };
        metrics::set(metrics::OLDEST_UNVERIFIED, oldest.map(|at| now - at).unwrap_or_default());
        due
    }

    /// Scrubs a part of a snapshot and then a segment, so that neither starves. Returns whether
    /// either was due.
    fn take_turns(&mut self, core: &Core) -> bool {
        let had_snapshot = self.snapshots.take_turn(core, Instant::now());
        let segment = self.next_segment(core).filter(|_| !is_stopped(core));
        let Some(segment) = segment else { return had_snapshot };
        let started = Instant::now();
        let coverage = Scrubber::new(core).scrub_and_report(&segment);
        // A scrub does not pause after its last step, which is the only one of a small segment.
        let time_for = |bytes| read_time(bytes, core.options.scrub_rate);
        let len = segment.sealed().map_or(0, |sealed| sealed.len);
        self.paused_until = started + time_for(len).min(started.elapsed() + time_for(IO_STEP));
        if coverage == Coverage::Postponed {
            self.schedule.postpone(segment.id(), Instant::now());
        } else {
            self.schedule.record_scrub(segment.id(), Instant::now());
        }
        if coverage == Coverage::PageCache && !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(
                path = %core.fs.root().display(),
                "the scrubber cannot bypass the page cache here, so it misses damage beneath \
                 cached pages"
            );
        }
        true
    }
}

fn is_stopped(core: &Core) -> bool {
    core.scrub_thread.wake.is_stopped()
}

/// What a scrub of one segment has checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Coverage {
    /// The bytes on the device, or the fact that the file is lost.
    Device,
    /// The bytes in the page cache, and those on the device only where none are cached.
    PageCache,
    /// Nothing, or only a part, because of an error that says nothing about the data.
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
        let Some((file, mut coverage)) = self.open(segment) else { return Coverage::Postponed };
        for log in self.logs() {
            log.faulty.defer_warnings();
        }
        if let Err(e) = self.scrub_file(segment, &*file, self.core.options.scrub_rate) {
            let (error, id) = (format_args!("{e:#}"), segment.id());
            if e.shows_loss() {
                tracing::error!(%error, segment = id, "scrub found a damaged or unreadable sealed file");
            } else {
                tracing::warn!(%error, segment = id, "scrub postponed: cannot read file");
                coverage = Coverage::Postponed;
            }
            // The worker records any damage on disk.
            self.core.worker_wake.now();
        }
        for log in self.logs() {
            log.faulty.warn_pending();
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
            Err(e) if shows_loss(&e) => Some((shared, Coverage::Device)),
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
    /// One that shows no loss, after which the scrub is incomplete, or else the first damage.
    fn scrub_file(&self, segment: &Segment, file: &dyn File, rate: u64) -> Result<()> {
        let Some(end) = segment.sealed().map(|sealed| sealed.len) else { return Ok(()) };
        let _span = tracing::debug_span!("scrub", segment = segment.id()).entered();
        let started = Instant::now();
        let pred_seq = segment.header.predecessor.map_or(0, |p| p.last_seq);
        // A sync of batches may wait for a read, so the reads are short and evenly spaced.
        let mut scan =
            Scan::new(file, segment.read_context(end), BATCHES_OFFSET, pred_seq).in_steps(IO_STEP);
        let mut counted = BATCHES_OFFSET;
        let corrupt = |at, reason| Error::corrupt(&segment.path, at, reason, Evidence::Sealed);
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
                    Some(corrupt(at.offset, Reason::Payload))
                }
                Ok((ScanStep::Stop { .. }, _)) => Some(corrupt(offset, Reason::BatchHead)),
                Err(e) if !shows_loss(&e) => return Err(Error::io("scrub", &segment.path, e)),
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
                metrics::count(metrics::SCRUBBED_BYTES, read);
                counted = scan.offset;
                // A deleted segment occupies its space until the scrub ends.
                pause(self.core, started, read_time(scan.offset, rate), || segment.is_unlinked());
                if is_stopped(self.core) {
                    return Ok(());
                }
            }
        }
        metrics::count(metrics::SCRUBBED_BYTES, scan.offset - counted);
        if damage.is_none() && scan.offset >= end {
            segment.verified.trust_all();
            if self.core.options.read_mode == ReadMode::Mapped {
                segment.allow_mapping();
            }
        }
        damage.map_or(Ok(()), Err)
    }

    /// Reads the live entries among a batch's damaged payloads, which records them as faulty.
    fn record_faulty(&self, bad: &[BadPayload]) {
        for log in self.logs() {
            let version = log.version();
            let live = version.state.first..version.state.next;
            for id in bad.iter().filter(|bad| bad.number == log.number).map(|bad| bad.id) {
                if live.contains(&id.index) && version.index.id(id.index) == Some(id) {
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
        let is_cancelled = || is_stopped(self.core) || segment.is_unlinked();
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
    while started.elapsed() < time && !is_stopped(core) && !is_cancelled() {
        core.scrub_thread.wake.wait(time.saturating_sub(started.elapsed()).min(PAUSE));
    }
}
