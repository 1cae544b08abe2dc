//! Caches the verified headers of large batches, with their entry tables.
//!
//! One checksum covers a batch's header and all of its sections, so a read of any entry needs all
//! of them. Without this cache, paging through a batch would take quadratic time.
//!
//! Iterators and `LogReader::at` use the cache. The reads that decide whether an entry is faulty
//! only add to it, because they must see what the file holds, unless the batch is rejected anyway.
//!
//! INVARIANT: a cached header never goes stale, because a batch is never overwritten while it can
//! be read, and segment IDs are never reused. Payloads are still verified on every read.

use std::{
    collections::VecDeque,
    sync::{
        Arc, PoisonError, RwLock,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;

use crate::{
    batch::groups::GroupNumber,
    entry::Index,
    group::index::RowLocation,
    layout::SegmentId,
    read::lookup::{Region, RunLocation},
};

/// The most headers to keep. Each reader that pages through a batch needs one.
const HEADERS_MAX: usize = 16;

/// The verified header and sections of a batch, and one group's runs in it.
#[derive(Debug)]
pub(super) struct ParsedHeader {
    /// Starts at the batch.
    pub(super) region: Region,
    /// In index order, without the entries that the batch itself has replaced.
    runs: Vec<RunLocation>,
}

impl ParsedHeader {
    /// Returns the runs from the one that contains `index`, or `None` if none does.
    pub(super) fn runs_from(&self, index: Index) -> Option<&[RunLocation]> {
        let at = self.runs.partition_point(|run| run.first.index <= index).checked_sub(1)?;
        (index < self.runs[at].next).then(|| &self.runs[at..])
    }

    fn memory_use(&self) -> u64 {
        (self.region.bytes.len() + self.runs.capacity() * size_of::<RunLocation>()) as u64
    }
}

/// The index row through which a batch was found.
///
/// A row has at most one large batch of its group, because the next batch starts a new row. The
/// batch's own offset would not do: a version cannot tell from it whether a batch is a later one
/// that replaces the version's entries.
type RowKey = (GroupNumber, SegmentId, u32);

fn key_of(group: GroupNumber, location: &RowLocation<'_>) -> RowKey {
    (group, location.segment.id(), location.row.offset)
}

/// The large headers that were parsed last, oldest first.
#[derive(Debug)]
pub(crate) struct HeaderCache {
    headers: RwLock<VecDeque<(RowKey, Arc<ParsedHeader>)>>,
    /// Lets the readers of a directory without large batches skip the lock.
    is_used: AtomicBool,
    max: u64,
}

impl HeaderCache {
    /// Creates a cache of at most `max` bytes. It keeps its newest header even if that is larger.
    pub(super) fn new(max: u64) -> Self {
        Self { headers: RwLock::default(), is_used: AtomicBool::new(false), max }
    }

    pub(super) fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Relaxed)
    }

    /// Returns the header of the large batch in a row of `group`, if that batch contains `index`.
    pub(super) fn get(
        &self,
        group: GroupNumber,
        location: &RowLocation<'_>,
        index: Index,
    ) -> Option<Arc<ParsedHeader>> {
        let headers = self.is_used().then(|| self.headers.read().ok())??;
        let (_, header) = headers.iter().find(|(key, _)| *key == key_of(group, location))?;
        header.runs_from(index).map(|_| Arc::clone(header))
    }

    /// Parses the header of the batch in which a search of `region` has found `run`, and caches it
    /// if it is large.
    pub(super) fn parse(
        &self,
        location: &RowLocation<'_>,
        region: &Region,
        run: &RunLocation,
    ) -> Arc<ParsedHeader> {
        let runs = region.live_runs(run.batch).unwrap_or_default();
        // The copy does not keep the payloads around it alive.
        let bytes = region.get(&(run.batch..run.header_end)).unwrap_or_default();
        let copy = Region { bytes: Bytes::copy_from_slice(bytes), base: run.batch, ..*region };
        let header = Arc::new(ParsedHeader { region: copy, runs });
        if run.has_large_header() {
            self.insert(key_of(region.group, location), Arc::clone(&header));
        }
        header
    }

    pub(super) fn clear(&self) {
        self.headers.write().unwrap_or_else(PoisonError::into_inner).clear();
    }

    fn insert(&self, key: RowKey, header: Arc<ParsedHeader>) {
        let mut headers = self.headers.write().unwrap_or_else(PoisonError::into_inner);
        headers.retain(|(cached, _)| *cached != key);
        headers.push_back((key, header));
        let mut bytes: u64 = headers.iter().map(|(_, header)| header.memory_use()).sum();
        while headers.len() > HEADERS_MAX || headers.len() > 1 && bytes > self.max {
            bytes -= headers.pop_front().map_or(0, |(_, header)| header.memory_use());
        }
        self.is_used.store(true, Ordering::Relaxed);
    }
}
