//! Collects the scattered live entries of a sealed segment in one pass, for a rewrite.
//!
//! If every batch has an entry or two of many groups, reading the groups in turn takes a system
//! call or two for each. A [scan](super::runs) only speeds that up: an entry that it did not
//! collect, for whatever reason, is read in the usual way.
//!
//! INVARIANT: a collected entry is returned only if a read would find it in the same batch. That
//! batch starts the entry's index row.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;

use crate::{
    batch::{Payloads, groups::GroupNumber, stored::StoredEntry},
    entry::{Entry, EntryId, Index},
    envelope::PlainChecksum,
    group::Version,
    layout::SegmentId,
    read::{
        published::PublishedLog,
        runs::{RunScan, SectionRun},
    },
    segment::Segment,
};

/// A longer run is not collected, because its header is a small part of the cost of reading it.
const RUN_COUNT_MAX: u32 = 16;
const RUN_BYTES_MAX: u64 = 4 << 10;

/// The short runs of a range of groups in one segment.
pub(crate) struct ScannedEntries {
    segment: SegmentId,
    /// In the order of their numbers.
    groups: Vec<ScannedGroup>,
    /// The first group that did not fit in memory.
    first_omitted: Option<GroupNumber>,
    memory_use: usize,
}

struct ScannedGroup {
    number: GroupNumber,
    /// The indexes that were live in the segment before the scan.
    live: Range<Index>,
    /// In the order of the file.
    records: Vec<Record>,
    payloads: Vec<u8>,
}

struct Record {
    batch: u64,
    id: EntryId,
    checksum: PlainChecksum,
    /// The position in [`ScannedGroup::payloads`].
    payload: Range<usize>,
}

impl ScannedEntries {
    /// Scans `segment` for the entries of `logs`, which are in the order of their numbers. The scan
    /// ends at a shortage, or when `keep_going` returns false.
    /// The groups whose entries exceed `memory_max` bytes need another scan.
    pub(crate) fn scan(
        segment: &Segment,
        logs: &[Arc<PublishedLog>],
        memory_max: usize,
        keep_going: impl Fn() -> bool,
    ) -> Self {
        let groups = logs.iter().filter_map(|log| ScannedGroup::of(log, segment.id())).collect();
        let mut found = Self { segment: segment.id(), groups, first_omitted: None, memory_use: 0 };
        let mut scan = RunScan::default();
        while found.memory_use <= memory_max
            && keep_going()
            && let Ok(Some(_)) =
                scan.next_batch(segment, |runs, payloads| found.add(runs, payloads))
        {
            found.shrink_to(memory_max);
        }
        found
    }

    /// Whether this scan has tried to collect the entries of the group `number` in `segment`, or
    /// has passed that group.
    pub(crate) fn reaches(&self, segment: SegmentId, number: GroupNumber) -> bool {
        self.segment == segment && self.first_omitted.is_none_or(|omitted| number < omitted)
    }

    /// Returns the entry `index`, which must be live in `version`, if it was collected.
    pub(crate) fn get(
        &self,
        log: &PublishedLog,
        version: &Version,
        index: Index,
    ) -> Option<StoredEntry> {
        let group = &self.groups[self.position(log.number)?];
        let location = log.locate(version, index).ok()?;
        if location.segment.id() != self.segment
            || location.segment.is_suspect()
            || location.is_rewritten
            || log.needs_lookup(version, index)
        {
            return None;
        }
        let key = (u64::from(location.row.offset), index);
        let at = group.records.binary_search_by_key(&key, |it| (it.batch, it.id.index)).ok()?;
        let Record { id, checksum, payload, .. } = &group.records[at];
        let payload = Bytes::copy_from_slice(&group.payloads[payload.clone()]);
        Some(StoredEntry { entry: Entry { id: *id, payload }, checksum: *checksum })
    }

    fn add(&mut self, runs: &[SectionRun<'_>], payloads: &mut Payloads<'_>) {
        for section in runs.iter().filter(|section| !section.is_rewritten) {
            if let Some(at) = self.position(section.number) {
                self.memory_use += self.groups[at].add(section, payloads);
            }
        }
    }

    fn position(&self, number: GroupNumber) -> Option<usize> {
        self.groups.binary_search_by_key(&number, |group| group.number).ok()
    }

    /// Drops the last groups until the others fit. The first one stays, so that each scan advances.
    fn shrink_to(&mut self, memory_max: usize) {
        while self.memory_use > memory_max
            && self.groups.len() > 1
            && let Some(group) = self.groups.pop()
        {
            self.memory_use -= group.memory_use();
            self.first_omitted = Some(group.number);
        }
    }
}

impl std::fmt::Debug for ScannedEntries {
    /// Omits the payloads, which are the application's data.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ScannedEntries").field("segment", &self.segment).finish_non_exhaustive()
    }
}

impl ScannedGroup {
    /// Returns `None` if the group has appended no live entry to `segment`.
    fn of(log: &PublishedLog, segment: SegmentId) -> Option<Self> {
        let Version { state, index, .. } = &*log.version();
        let (first, next) = index.span(segment, state.first)?;
        Some(Self {
            number: log.number,
            live: first..next,
            records: Vec::new(),
            payloads: Vec::new(),
        })
    }

    /// Collects the live entries of a run. Returns the additional memory.
    fn add(&mut self, section: &SectionRun<'_>, payloads: &mut Payloads<'_>) -> usize {
        let SectionRun { run, indexes, offset, .. } = section;
        if run.count > RUN_COUNT_MAX || u64::from(run.payloads_len()) > RUN_BYTES_MAX {
            return 0;
        }
        let before = self.memory_use();
        let live = indexes.start.max(self.live.start)..indexes.end.min(self.live.end);
        for StoredEntry { entry, checksum } in
            live.filter_map(|index| section.read(index, payloads))
        {
            let start = self.payloads.len();
            self.payloads.extend_from_slice(&entry.payload);
            let payload = start..self.payloads.len();
            self.records.push(Record { batch: *offset, id: entry.id, checksum, payload });
        }
        self.memory_use() - before
    }

    const fn memory_use(&self) -> usize {
        self.payloads.capacity() + self.records.capacity() * size_of::<Record>()
    }
}

#[cfg(test)]
mod tests;
