//! Reads the log from any task, on behalf of the `LogReader` of both openraft versions.
//!
//! Entries that are queued or still in memory are read on the calling task, and the others on a
//! worker. A long range arrives in chunks, each of which is decoded and freed before the next.

use std::{
    ops::{Bound, Range, RangeBounds},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use hardlog::{Entry, EntryId, Error as LogError, Index, Log, LogReader, types::Entries};

use super::{VOTE, lock, queue::AppendQueue};
use crate::{
    codec::{self, Codec},
    error::{Error, ValueKind},
    pool::Pool,
    runner::Runner,
};

/// The payload size limit of `limited_get_log_entries`, which still returns at least one entry.
pub(crate) const READ_MAX: u64 = 4 << 20;
/// The payload bytes after which a worker passes its entries to the caller.
const CHUNK_LEN: usize = 4 << 20;

#[derive(Clone, Debug)]
pub(crate) struct Reader {
    pub(super) log: LogReader,
    runner: Arc<Runner>,
    queue: Arc<Mutex<AppendQueue>>,
    /// The first index after a deferred purge. The log may still contain earlier entries.
    first: Arc<AtomicU64>,
    is_vote_confirmed: Arc<AtomicBool>,
}

impl Reader {
    pub(super) fn new(log: &Log, runner: &Arc<Runner>) -> Self {
        Self {
            log: log.reader(),
            runner: Arc::clone(runner),
            queue: Arc::default(),
            first: Arc::default(),
            is_vote_confirmed: Arc::default(),
        }
    }

    pub(super) fn queue(&self) -> MutexGuard<'_, AppendQueue> {
        lock(&self.queue)
    }

    /// The id of the last entry that is queued or written.
    pub(super) fn last_id(&self) -> Option<EntryId> {
        let queued = self.queue().last_id();
        queued.or_else(|| self.log.last_id())
    }

    /// Whether this entry is queued or written.
    pub(super) fn contains(&self, id: EntryId) -> bool {
        let queued = self.queue().entries(id.index..Index::MAX).first().map(|entry| entry.id);
        queued == Some(id) || self.log.id_at(id.index).is_ok_and(|found| found == id)
    }

    /// Hides the entries through `index` from all readers.
    pub(super) fn hide(&self, index: Index) {
        // Relaxed ordering suffices, because this value publishes no other data.
        self.first.fetch_max(index.saturating_add(1), Ordering::Relaxed);
    }

    /// Returns the first unpurged index, and the index after the last written entry.
    pub(super) fn index_range(&self) -> (Index, Index) {
        let first = self.log.first_log_index().max(self.first.load(Ordering::Relaxed));
        (first, self.log.next_log_index())
    }

    pub(crate) fn vote(&self) -> Option<Bytes> {
        self.log.meta(VOTE)
    }

    /// Whether the vote was saved or checked since the log was opened. Otherwise it may be that of
    /// a leader that must not resume its term, because a power cut has undone its last writes.
    pub(crate) fn is_vote_confirmed(&self) -> bool {
        self.is_vote_confirmed.load(Ordering::Acquire)
    }

    pub(crate) fn confirm_vote(&self) {
        self.is_vote_confirmed.store(true, Ordering::Release);
    }

    /// Checks that codec `K` decodes the vote `V` and the first and last entry `E`. Blocks on the
    /// disk.
    pub(crate) fn check_codec<V, E, K: Codec<V> + Codec<E>>(&self) -> Result<(), Error> {
        if let Some(vote) = self.vote() {
            codec::check_stored::<V, K>(&vote, ValueKind::Vote)?;
        }
        let (first, next) = self.index_range();
        // Unreadable entries are skipped, because `refill` needs an open store to repair them.
        let ends = [first, next.saturating_sub(1)].map(|index| self.log.at(index));
        ends.into_iter().flatten().try_for_each(|entry| {
            codec::check_stored::<E, K>(&entry.payload, ValueKind::Entry(entry.index()))
        })
    }

    /// Reads the entries in `range` from one consistent version of the log, and decodes them.
    /// Returns at most `max` bytes of payload, but at least one entry if there is any.
    pub(crate) async fn read<T>(
        &self,
        range: Range<Index>,
        max: u64,
        decode: fn(&Entry) -> Result<T, Error>,
    ) -> Result<Vec<T>, Error> {
        let mut start = range.start.max(self.first.load(Ordering::Relaxed));
        let mut wait = self.runner.shortages.wait();
        loop {
            match self.read_once(start..range.end, max, decode).await {
                Ok(entries) => {
                    wait.succeed();
                    return Ok(entries);
                }
                // The start of the range was purged, possibly during this read.
                Err(Error::Log(LogError::Trimmed { first, .. })) if first > start => start = first,
                // The runner has already waited for a thread, up to the limit.
                Err(error @ Error::Thread(_)) => return Err(error),
                Err(error) => self.runner.pause(&mut wait, error, Duration::ZERO).await?,
            }
        }
    }

    async fn read_once<T>(
        &self,
        range: Range<Index>,
        max: u64,
        decode: fn(&Entry) -> Result<T, Error>,
    ) -> Result<Vec<T>, Error> {
        let mut entries = Vec::new();
        let mut next = range.start;
        let mut len = 0;
        let Sources { mut chunk, mut rest, queued } = self.sources(range, max);
        loop {
            for entry in chunk {
                next = entry.index() + 1;
                len += entry.payload.len() as u64;
                entries.push(decode(&entry)?);
            }
            let Some(iterator) = rest else { break };
            (chunk, rest) =
                self.runner.run_once(Pool::Read, move || read_chunk(iterator)).await??;
        }
        for (entry, index) in queued.iter().zip(next..Index::MAX) {
            len += entry.payload.len() as u64;
            // The written entries may have ended early, at `max`.
            if entry.index() != index || (len > max && !entries.is_empty()) {
                break;
            }
            entries.push(decode(entry)?);
        }
        Ok(entries)
    }

    fn sources(&self, range: Range<Index>, max: u64) -> Sources {
        let queue = self.queue();
        let queued = queue.entries(range.clone()).to_vec();
        let written = range.start..range.end.min(queue.first_index().unwrap_or(Index::MAX));
        // Only a read of both needs the lock to find them at the same moment.
        let _locked = (!queued.is_empty()).then_some(queue);
        match self.log.recent_entries(written.clone(), max) {
            Some(chunk) => Sources { chunk, rest: None, queued },
            None => {
                Sources { chunk: Vec::new(), rest: Some(self.log.entries(written, max)), queued }
            }
        }
    }
}

/// The consecutive parts of a range.
struct Sources {
    /// Written entries that are in memory.
    chunk: Vec<Entry>,
    /// Written entries that a worker must read.
    rest: Option<Entries>,
    queued: Vec<Entry>,
}

/// Returns the next entries, and the iterator unless it has ended. Dropping an iterator can close a
/// deleted segment, which also waits for the disk.
fn read_chunk(mut iterator: Entries) -> hardlog::Result<(Vec<Entry>, Option<Entries>)> {
    let mut chunk = Vec::new();
    let mut len = 0;
    while len < CHUNK_LEN {
        let Some(entry) = iterator.next().transpose()? else { return Ok((chunk, None)) };
        len += entry.payload.len();
        chunk.push(entry);
    }
    Ok((chunk, Some(iterator)))
}

/// Converts the range that openraft asks for.
pub(crate) fn half_open(range: &impl RangeBounds<Index>) -> Range<Index> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => Index::MAX,
    };
    start..end
}
