//! Reads the live entries of a sealed segment in the order of the file, with the batches and blocks
//! that they form there.
//!
//! It omits the entries that need more than their batch: those that are faulty or refilled, belong
//! to a corrupt group, or follow an unreadable header. The caller reads those in the usual way.
//!
//! INVARIANT: an entry is returned only if a read would find it in the same section, and its
//! payload matches its CRC.

use std::sync::Arc;

use bytes::Bytes;

use crate::{
    batch::{
        EntryRun, GroupSection, GroupSections, PACKED_RUN_LEN, Payloads, Section, crc,
        groups::GroupNumber,
        stored::{StoredEntries, StoredEntry},
    },
    entry::{Entry, EntryId, Index},
    group::Version,
    layout::SegmentId,
    read::published::PublishedLog,
    segment::{
        Segment,
        header::BATCHES_OFFSET,
        scan::{Scan, ScanStep},
    },
};

/// The most groups in a batch of rewritten entries. A later read of any of them reads the sections
/// of all.
pub(crate) const BATCH_GROUPS_MAX: usize = 256;
/// A window takes about this much memory, or a quarter of its segment if that is more. The longer it
/// is, the more entries of each group it can join.
const WINDOW_MEMORY: u64 = 16 << 20;
/// About the memory of an entry beside its payload, and of a run beside its entries.
const ENTRY_MEMORY: u64 = 128;
const RUN_MEMORY: u64 = 384;
/// Batches are sized for at most this compression ratio, because some entries may not shrink at all.
const RATIO_MAX: u64 = 4;
/// The length of an entry in the table of its section.
const TABLE_ROW_LEN: u64 = 8;

/// Consecutive live entries of one group.
pub(crate) struct LiveRun {
    pub(crate) log: Arc<PublishedLog>,
    pub(crate) entries: StoredEntries,
    /// The entries that are in another block than the live entry before them.
    pub(crate) block_starts: Vec<Index>,
}

/// The live entries of one batch, or of some of its blocks. It has at most one run of each group.
pub(crate) type LiveBatch = Vec<LiveRun>;

/// A position in a sealed segment. It keeps no file open.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum LiveBatches {
    #[default]
    Start,
    /// At this offset, after the batch with this sequence number.
    At(u64, u64),
    End,
}

impl LiveBatches {
    /// Reads the next window, and divides each batch whose live entries exceed `max` bytes on disk.
    /// It is empty only at the end, or once `keep_going` returns false. `logs` are in the order of
    /// their numbers.
    pub(crate) fn read(
        &mut self,
        segment: &Segment,
        logs: &[Arc<PublishedLog>],
        max: u64,
        keep_going: impl Fn() -> bool,
    ) -> Window {
        let (offset, seq) = match *self {
            Self::Start => (BATCHES_OFFSET, segment.header.predecessor.map_or(0, |it| it.last_seq)),
            Self::At(offset, seq) => (offset, seq),
            Self::End => return Window::default(),
        };
        let context = segment.read_context(segment.sealed().map_or(0, |sealed| sealed.len));
        let mut scan = Scan::new(&*segment.file, context, offset, seq);
        let mut found = Window { max, ..Window::default() };
        while found.memory < WINDOW_MEMORY.max(context.end / 4) && keep_going() {
            let Ok((ScanStep::Batch(at) | ScanStep::BadBody(at), bytes)) = scan.next() else {
                *self = Self::End;
                break;
            };
            let mut payloads = Payloads::of(bytes);
            for run in runs_of(segment.header.format.sections(&at.header, bytes)) {
                if let Ok(position) = logs.binary_search_by_key(&run.number, |log| log.number) {
                    found.add_run(&logs[position], (segment.id(), at.offset), &run, &mut payloads);
                }
            }
            found.end_batch();
            scan.skip_to(at.end(), at.header.seq);
            *self = Self::At(scan.offset, scan.seq);
        }
        found
    }
}

impl LiveRun {
    fn is_followed_by(&self, index: Index) -> bool {
        self.entries.entries().last().is_some_and(|last| last.id.index + 1 == index)
    }
}

/// An Entries or Rewrite section.
struct SectionRun<'a> {
    number: GroupNumber,
    run: EntryRun<'a>,
    is_rewritten: bool,
    /// A later section of the batch replaces the entries from this index on.
    replaced_from: Index,
}

/// Returns the runs of a batch, or none if it is malformed.
fn runs_of(sections: GroupSections<'_>) -> Vec<SectionRun<'_>> {
    let mut runs = Vec::new();
    for section in sections {
        let Ok(GroupSection { number, body, .. }) = section else { return Vec::new() };
        let is_rewritten = matches!(body, Section::Rewrite(_));
        if let Section::Entries(run) | Section::Rewrite(run) = body {
            runs.push(SectionRun { number, run, is_rewritten, replaced_from: Index::MAX });
        }
    }
    for own in runs.chunk_by_mut(|a, b| a.number == b.number) {
        let mut lowest = Index::MAX;
        for section in own.iter_mut().rev() {
            section.replaced_from = lowest;
            lowest = lowest.min(section.run.first.index);
        }
    }
    runs
}

/// The segment and the offset of a batch.
type BatchPosition = (SegmentId, u64);

impl SectionRun<'_> {
    /// Whether a read of `version` would take the entry `id` from this section.
    fn serves(
        &self,
        log: &PublishedLog,
        version: &Version,
        at: BatchPosition,
        id: EntryId,
    ) -> bool {
        let (segment, offset) = at;
        (version.state.first..version.state.next.min(self.replaced_from)).contains(&id.index)
            && version.index.id(id.index) == Some(id)
            && !log.needs_lookup(version, id.index)
            && log.locate(version, id.index).is_ok_and(|location| {
                location.segment.id() == segment
                    && location.is_rewritten == self.is_rewritten
                    && (location.row.offset.into()..location.bounds().end).contains(&offset)
            })
    }
}

/// The live entries in a part of a segment.
#[derive(Default)]
pub(crate) struct Window {
    max: u64,
    pub(crate) batches: Vec<LiveBatch>,
    current: LiveBatch,
    /// The block of the last payload in `current`.
    block: Option<usize>,
    /// The bytes on disk of all entries, and of those before `current`.
    len: u64,
    finished_len: u64,
    plain_len: u64,
    memory: u64,
}

impl Window {
    /// Returns the same entries in the order of their groups and indexes, without their blocks.
    pub(crate) fn by_group(&self) -> Vec<LiveBatch> {
        let mut runs: Vec<&LiveRun> = self.batches.iter().flatten().collect();
        runs.sort_by_key(|run| (run.log.number, run.entries.entries()[0].id.index));
        let ratio = (self.plain_len / self.len.max(1)).clamp(1, RATIO_MAX);
        let mut sorted = Self { max: self.max, ..Self::default() };
        for run in runs {
            if sorted.current.len() == BATCH_GROUPS_MAX {
                sorted.end_batch();
            }
            for stored in run.entries.iter() {
                let len = stored.entry.payload.len() as u64 / ratio;
                sorted.push(&run.log, stored, len, None);
            }
        }
        sorted.end_batch();
        sorted.batches
    }

    fn add_run(
        &mut self,
        log: &Arc<PublishedLog>,
        at: BatchPosition,
        section: &SectionRun<'_>,
        payloads: &mut Payloads<'_>,
    ) {
        let run = &section.run;
        if log.corruption.is_some() || run.mode != log.mode {
            return;
        }
        let version = log.version();
        for i in 0..run.count {
            let id = run.id(run.first.index + Index::from(i));
            let (range, stored_crc) = run.payload(i);
            if section.serves(log, &version, at, id)
                && let Some(payload) = payloads.get(range.clone())
                && crc::hash(payload) == stored_crc
            {
                let entry = Entry { id, payload: Bytes::copy_from_slice(payload) };
                let block = payloads.block_of(&range).or(self.block);
                let stored = StoredEntry { entry, checksum: run.checksum(i) };
                self.push(log, stored, payloads.share(range), block);
            }
        }
    }

    /// Adds an entry whose payload takes `len` bytes on disk.
    fn push(
        &mut self,
        log: &Arc<PublishedLog>,
        stored: StoredEntry,
        len: u64,
        block: Option<usize>,
    ) {
        let index = stored.entry.id.index;
        let is_own = |run: &LiveRun| run.log.number == log.number;
        let skips_entries =
            self.current.last().is_some_and(|run| is_own(run) && !run.is_followed_by(index));
        let is_inside_block = block.is_some() && block == self.block;
        let is_complete = self.len - self.finished_len >= self.max || len >= self.max;
        if skips_entries || is_complete && !is_inside_block {
            self.end_batch();
        }
        if !self.current.last().is_some_and(is_own) {
            self.len += PACKED_RUN_LEN;
            self.memory += RUN_MEMORY;
            self.current.push(LiveRun {
                log: Arc::clone(log),
                entries: StoredEntries::new(log.mode),
                block_starts: Vec::new(),
            });
        }
        let run = self.current.last_mut().expect("pushed above if it was missing");
        if std::mem::replace(&mut self.block, block) != block {
            run.block_starts.push(index);
        }
        let plain_len = stored.entry.payload.len() as u64;
        self.len += len + TABLE_ROW_LEN;
        self.plain_len += plain_len;
        self.memory += plain_len + ENTRY_MEMORY;
        run.entries.push(stored);
    }

    fn end_batch(&mut self) {
        if !self.current.is_empty() {
            self.batches.push(std::mem::take(&mut self.current));
        }
        self.block = None;
        self.finished_len = self.len;
    }
}

#[cfg(test)]
#[cfg(feature = "compression")]
mod tests;
