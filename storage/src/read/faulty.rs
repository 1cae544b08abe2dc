//! Tracks faulty entries: those whose ID is known but whose payload is corrupt or unreadable.
//!
//! ```text
//!   read fails ─▶ checksum mismatch ─────────────▶ faulty entry ─▶ LogReader::faulty_entries
//!              ╰▶ three I/O errors, 1 s apart ─╯                         │
//!                                       Log::refill ◀── copy from a peer ╯
//! ```
//!
//! Recovery, reads and the scrubber all find faulty entries. An error that says nothing about the
//! data, such as a lack of descriptors, memory or permission, never counts, and a successful read
//! clears the record. `segments` lets the next open find the entries again.
//!
//! INVARIANT: a record describes one stored copy of an entry. A refill, a truncation or a rewrite
//! changes the entry's location, and a new read then decides whether it is still faulty.

mod confirm;
mod detect;
pub(crate) mod search;
pub(crate) mod segments;

use std::{
    collections::BTreeMap,
    sync::{
        Mutex, MutexGuard, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use crate::{
    entry::{EntryId, FaultyEntry, Index},
    envelope::PlainChecksum,
    error::Error,
    fs::lock_unpoisoned,
    fs::reread::{self, FAILURES_MAX},
    layout::SegmentId,
};

/// After logging corruption, further faulty entries are collected for this long and logged
/// together.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Minimum interval between two read failures for both to count.
const RETRY_INTERVAL: Duration =
    if cfg!(test) { Duration::from_millis(10) } else { reread::RETRY_PAUSE };

/// The location of an entry's live copy: an index row, or the batch that refilled the entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PayloadSource {
    segment: SegmentId,
    offset: u32,
    refill: bool,
}

/// Why an entry is faulty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FaultCause {
    /// An earlier rewrite has abandoned the payload.
    Abandoned,
    /// The payload was read and failed its checksum.
    Checksum,
    /// The payload could not be located, read or decoded. It may be intact.
    Unverified,
}

/// A faulty entry. `source` is `None` if the index rows of its segment could not be loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FaultRecord {
    entry: FaultyEntry,
    /// The stored form of the checksum in `lack`.
    pub(crate) checksum: Option<PlainChecksum>,
    source: Option<PayloadSource>,
    pub(crate) cause: FaultCause,
}

impl FaultRecord {
    pub(crate) const fn id(&self) -> EntryId {
        self.entry.id
    }

    /// Returns the segment that holds the faulty copy, if it is known.
    pub(crate) fn segment(&self) -> Option<SegmentId> {
        self.source.map(|source| source.segment)
    }
}

/// The I/O errors seen while reading one entry.
#[derive(Clone, Copy, Debug)]
struct ReadFailures {
    count: u32,
    /// Time of the last counted failure. `None` if the retry interval is known to have passed.
    last: Option<Instant>,
}

impl ReadFailures {
    /// Returns whether `RETRY_INTERVAL` has passed since the last counted failure.
    fn is_due(&self, now: Instant) -> bool {
        self.last.is_none_or(|last| now.duration_since(last) >= RETRY_INTERVAL)
    }
}

/// The known corruption in one log.
#[derive(Debug, Default)]
pub(crate) struct FaultyEntries {
    /// Set during a search for corruption, which logs the faulty entries that it found at the end.
    is_deferred: AtomicBool,
    /// Allocated on first use, because most groups never need it. Their reads then take no lock.
    state: OnceLock<Box<Mutex<FaultyState>>>,
}

#[derive(Debug, Default)]
struct FaultyState {
    entries: BTreeMap<Index, FaultRecord>,
    failures: BTreeMap<Index, ReadFailures>,
    /// Segments to scrub right away, because one corrupt entry suggests that there are more.
    suspects: Vec<SegmentId>,
    /// Corruption that has not been logged yet.
    pending: Option<PendingWarning>,
    /// When corruption was last logged without being deferred.
    last_warned: Option<Instant>,
}

/// Faulty entries to be reported in one log message.
#[derive(Debug)]
struct PendingWarning {
    count: u64,
    first: Index,
    last: Index,
    /// The error for the first entry found.
    error: String,
}

impl FaultyEntries {
    fn state(&self) -> MutexGuard<'_, FaultyState> {
        lock_unpoisoned(self.state.get_or_init(Box::default))
    }

    #[inline]
    fn state_if_used(&self) -> Option<MutexGuard<'_, FaultyState>> {
        self.state.get().map(|_| self.state())
    }

    #[inline]
    fn is_empty(&self) -> bool {
        self.state.get().is_none()
    }

    /// Takes the segments that should be scrubbed ahead of schedule.
    pub(crate) fn take_suspects(&self) -> Vec<SegmentId> {
        self.state_if_used().map_or_default(|mut state| std::mem::take(&mut state.suspects))
    }

    /// Whether a read has failed, and has neither succeeded since nor made its entry faulty.
    pub(crate) fn has_failed_reads(&self) -> bool {
        !self.is_empty() && !self.state().failures.is_empty()
    }

    /// Records that the scrubber has read `segment`.
    pub(crate) fn scrubbed(&self, segment: SegmentId) {
        if let Some(mut state) = self.state_if_used() {
            state.suspects.retain(|&id| id != segment);
        }
    }

    /// Records a faulty entry. Returns false if it was already known.
    fn record(&self, faulty: FaultRecord) -> bool {
        let mut state = self.state();
        state.failures.remove(&faulty.entry.id.index);
        let known = state.entries.insert(faulty.entry.id.index, faulty);
        let is_new = known.is_none_or(|it| it.id() != faulty.id() || it.source != faulty.source);
        if let Some(segment) = faulty.segment()
            && is_new
            && faulty.cause != FaultCause::Abandoned
            && !state.suspects.contains(&segment)
        {
            state.suspects.push(segment);
        }

        is_new
    }

    /// Returns the first index from `index` on that has a record, or `Index::MAX` if there is none.
    #[inline]
    pub(super) fn next_from(&self, index: Index) -> Index {
        if self.is_empty() { Index::MAX } else { self.next_recorded(index) }
    }

    #[cold]
    fn next_recorded(&self, index: Index) -> Index {
        self.state().entries.range(index..).next().map_or(Index::MAX, |(&index, _)| index)
    }

    /// Logs a faulty entry, or queues it if corruption was logged recently.
    fn queue_warning(&self, index: Index, error: &Error) {
        let mut state = self.state();
        let new =
            || PendingWarning { count: 0, first: index, last: index, error: format!("{error:#}") };
        let pending = state.pending.get_or_insert_with(new);
        pending.count += 1;
        pending.first = pending.first.min(index);
        pending.last = pending.last.max(index);
        drop(state);
        self.warn_if_due();
    }

    /// Logs the queued faulty entries, unless warnings are deferred or one was logged recently.
    pub(crate) fn warn_if_due(&self) {
        let Some(mut state) = self.state_if_used() else { return };
        let is_due =
            state.last_warned.is_none_or(|last_warned| last_warned.elapsed() >= WARNING_INTERVAL);
        if state.pending.is_some() && !self.is_deferred.load(Ordering::SeqCst) && is_due {
            state.last_warned = Some(Instant::now());
            drop(state);
            self.warn_pending();
        }
    }

    /// Suppresses log messages until the next call of [`Self::warn_pending`].
    pub(crate) fn defer_warnings(&self) {
        self.is_deferred.store(true, Ordering::SeqCst);
    }

    /// Logs all queued faulty entries in one message.
    pub(crate) fn warn_pending(&self) {
        self.is_deferred.store(false, Ordering::SeqCst);
        let pending = self.state_if_used().and_then(|mut state| state.pending.take());
        if let Some(PendingWarning { count, first, last, error }) = pending {
            tracing::error!(count, first, last, %error, "found damaged entries on disk");
        }
    }

    /// Removes a record, unless a different one has replaced it.
    fn remove(&self, faulty: &FaultRecord) {
        let mut state = self.state();
        let index = faulty.entry.id.index;
        if state.entries.get(&index) == Some(faulty) {
            state.entries.remove(&index);
        }
    }

    /// Returns whether the entry was faulty when it was last read.
    pub(crate) fn contains(&self, id: EntryId) -> bool {
        self.get(id.index).is_some_and(|faulty| faulty.id() == id)
    }

    fn get(&self, index: Index) -> Option<FaultRecord> {
        self.state_if_used()?.entries.get(&index).copied()
    }

    /// Counts an I/O error at `now`. Returns true once the entry must be treated as faulty.
    fn record_failure(&self, index: Index, now: Instant) -> bool {
        let mut state = self.state();
        let failures = state.failures.entry(index).or_insert(ReadFailures { count: 0, last: None });
        if failures.is_due(now) {
            *failures = ReadFailures { count: failures.count + 1, last: Some(now) };
        }
        failures.count >= FAILURES_MAX
    }

    /// Returns the entries whose last failed read was at least `RETRY_INTERVAL` ago.
    fn due_for_retry(&self, now: Instant) -> Vec<Index> {
        let Some(state) = self.state_if_used() else { return Vec::new() };
        state.failures.iter().filter(|(_, f)| f.is_due(now)).map(|(&index, _)| index).collect()
    }
}

#[cfg(test)]
mod tests;
