//! Reads the log from any task, on behalf of the `LogReader` of both openraft versions.

use std::{
    ops::{Bound, RangeBounds},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use hardlog::{Entry, Error as LogError, Index, Log, LogReader};

use super::VOTE;
use crate::{
    codec::{self, Codec},
    error::{Error, ValueKind},
};

/// The payload size limit of `limited_get_log_entries`, which still returns at least one entry.
pub(crate) const READ_MAX: u64 = 4 << 20;

#[derive(Clone, Debug)]
pub(crate) struct Reader {
    log: LogReader,
    /// The first index after a deferred purge. The log may still contain earlier entries.
    first: Arc<AtomicU64>,
    is_vote_confirmed: Arc<AtomicBool>,
}

impl Reader {
    pub(super) fn new(log: &Log) -> Self {
        Self { log: log.reader(), first: Arc::default(), is_vote_confirmed: Arc::default() }
    }

    /// Hides the entries through `index` from all readers.
    pub(super) fn hide(&self, index: Index) {
        // Relaxed ordering suffices, because this value publishes no other data.
        self.first.fetch_max(index.saturating_add(1), Ordering::Relaxed);
    }

    /// Returns the first unpurged index, and the index after the last entry.
    pub(super) fn index_range(&self) -> (Index, Index) {
        let first = self.log.first_log_index().max(self.first.load(Ordering::Relaxed));
        (first, self.log.next_log_index())
    }

    pub(crate) fn vote(&self) -> Option<Bytes> {
        self.meta(VOTE)
    }

    /// Whether the vote was saved or checked since the log was opened. Otherwise it may be that of
    /// a leader that must not resume its term, because a power cut has undone its last writes.
    pub(crate) fn is_vote_confirmed(&self) -> bool {
        self.is_vote_confirmed.load(Ordering::Acquire)
    }

    pub(crate) fn confirm_vote(&self) {
        self.is_vote_confirmed.store(true, Ordering::Release);
    }

    /// Checks that codec `K` decodes the vote `V` and the first and last entry `E`.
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

    pub(super) fn meta(&self, key: u64) -> Option<Bytes> {
        self.log.meta(key)
    }

    /// Reads the stored entries in `range` from one consistent version of the log. Returns at most
    /// `max` bytes of payload, but at least one entry if there is any.
    pub(crate) fn read(
        &self,
        range: &impl RangeBounds<u64>,
        max: u64,
    ) -> Result<Vec<Entry>, Error> {
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(before) => before.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(last) => last.saturating_add(1),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        let mut start = start.max(self.first.load(Ordering::Relaxed));
        loop {
            let mut entries = Vec::new();
            match self.log.entries(start..end, max).try_for_each(|entry| {
                entries.push(entry?);
                Ok(())
            }) {
                // The start of the range was purged, possibly during this read.
                Err(LogError::Trimmed { first, .. }) if first > start => start = first,
                Err(e) => return Err(e.into()),
                Ok(()) => return Ok(entries),
            }
        }
    }
}
