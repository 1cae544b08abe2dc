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
    batch::{groups::GroupNumber, replaced::exclude_replaced},
    entry::{EntryId, Index},
    group::index::RowLocation,
    layout::SegmentId,
    read::lookup::{Region, RunLocation},
};

/// The most headers to keep. Each reader that pages through a batch needs one.
const HEADERS_MAX: usize = 16;

/// The layout of a run within its batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct RunPosition {
    pub(super) first: EntryId,
    /// The number of entries, including any that are no longer live.
    pub(super) count: u32,
    /// Offset of the run's entry table in the region that holds the batch header.
    pub(super) table: usize,
    /// File offset of the run's payloads, as if they were in no block.
    pub(super) body: u64,
    /// File offset of the batch.
    pub(super) batch: u64,
    pub(super) has_blocks: bool,
    /// One past the last live index of the run.
    pub(super) next: Index,
    /// File offset at which to search for the entry that follows the run.
    pub(super) after: u64,
}

impl RunPosition {
    /// Describes `run`, whose batch header is in a region that starts at the file offset `base`.
    pub(super) fn of(run: &RunLocation<'_>, base: u64) -> Self {
        let batch_start =
            usize::try_from(run.batch - base).expect("the batch starts in the region");
        Self {
            first: run.run.first,
            count: run.run.count,
            table: batch_start + run.table,
            body: run.batch + run.run.body as u64,
            batch: run.batch,
            has_blocks: !run.blocks.is_empty(),
            next: run.next,
            after: run.after,
        }
    }

    /// Returns the end offset in the file and the CRC of the payload of `index`. `tables` is the
    /// region that holds the batch header.
    #[inline]
    pub(super) fn table_entry(&self, tables: &Region, index: Index) -> Option<(u64, u32)> {
        let i = usize::try_from(index.checked_sub(self.first.index)?).ok()?;
        let fields = tables.bytes.get(self.table + i * 8..)?.first_chunk::<8>()?;
        let [a, b, c, d, crc @ ..] = *fields;
        Some((self.body + u64::from(u32::from_le_bytes([a, b, c, d])), u32::from_le_bytes(crc)))
    }
}

/// The verified header and sections of a batch, and one group's runs in it.
#[derive(Debug)]
pub(super) struct ParsedHeader {
    /// Starts at the batch.
    pub(super) region: Region,
    /// In index order, without the entries that the batch itself has replaced.
    runs: Vec<RunPosition>,
}

impl ParsedHeader {
    /// Parses the batch in which a search of `region` has found the run `found`.
    fn new(region: &Region, found: &RunLocation<'_>) -> Self {
        let runs = region.runs_beside(found).map(|run| RunPosition::of(&run, found.batch));
        let mut runs: Vec<_> = runs.collect();
        exclude_replaced(runs.iter_mut().map(|run| (run.first.index, &mut run.next)));
        runs.retain(|run| run.first.index < run.next);
        // The copy does not keep the payloads around it alive.
        let range = found.batch..found.batch + found.header_len as u64;
        let bytes = Bytes::copy_from_slice(region.get(&range).unwrap_or_default());
        let region = Region { bytes, base: found.batch, ..region.clone() };
        Self { region, runs }
    }

    /// Returns the runs from the one that contains `index`, or `None` if none does.
    pub(super) fn runs_from(&self, index: Index) -> Option<&[RunPosition]> {
        let at = self.runs.partition_point(|run| run.first.index <= index).checked_sub(1)?;
        (index < self.runs[at].next).then(|| &self.runs[at..])
    }

    fn memory_use(&self) -> u64 {
        (self.region.bytes.len() + self.runs.capacity() * size_of::<RunPosition>()) as u64
    }
}

/// The index row through which a batch was found.
///
/// A row has at most one large batch of its group, because the next batch starts a new row. The
/// batch's own offset would not do: a version cannot tell from it whether a batch is a later one
/// that replaces the version's entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RowKey {
    group: GroupNumber,
    segment: SegmentId,
    offset: u32,
}

impl RowKey {
    pub(super) fn new(group: GroupNumber, location: &RowLocation<'_>) -> Self {
        Self { group, segment: location.segment.id(), offset: location.row.offset }
    }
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

    /// Returns the header of the large batch in the row `key`, if that batch contains `index`.
    pub(super) fn get(&self, key: RowKey, index: Index) -> Option<Arc<ParsedHeader>> {
        if !self.is_used() {
            return None;
        }
        let headers = self.headers.read().unwrap_or_else(PoisonError::into_inner);
        let (_, header) = headers.iter().find(|(cached, _)| *cached == key)?;
        header.runs_from(index).map(|_| Arc::clone(header))
    }

    /// Parses the header of the batch in which a search of `region` has found `run`, and caches it
    /// if it is large.
    pub(super) fn parse(
        &self,
        location: &RowLocation<'_>,
        region: &Region,
        run: &RunLocation<'_>,
    ) -> Arc<ParsedHeader> {
        let header = Arc::new(ParsedHeader::new(region, run));
        if run.has_large_header() {
            self.insert(RowKey::new(region.group, location), Arc::clone(&header));
        }
        header
    }

    /// Caches the header of the batch of `run`, if it is large and not cached yet.
    pub(super) fn remember(
        &self,
        location: &RowLocation<'_>,
        region: &Region,
        run: &RunLocation<'_>,
    ) {
        let key = || RowKey::new(region.group, location);
        if run.has_large_header() && self.get(key(), run.run.first.index).is_none() {
            self.parse(location, region, run);
        }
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
