//! Collects the live entries that a [scan](super::runs) finds in a sealed segment, with the batches
//! and blocks that they form there.

use std::sync::Arc;

use crate::{
    batch::{
        PACKED_RUN_LEN, Payloads, SourceBlock,
        packed::Block,
        stored::{StoredEntries, StoredEntry},
    },
    entry::Index,
    error::Result,
    read::{
        published::PublishedLog,
        runs::{RunScan, SectionRun, scanned_len},
    },
    segment::Segment,
};

/// The most groups in a batch of rewritten entries. A later read of any of them reads the sections
/// of all.
pub(crate) const BATCH_GROUPS_MAX: usize = 256;
/// A window takes about this much memory, or a quarter of its segment if that is more. The longer it
/// is, the more entries of each group it can join.
const WINDOW_MEMORY: u64 = 16 << 20;
/// About the memory of an entry beside its payload. That includes the spare capacity of its list, and
/// the copy that [`Window::by_group`] makes.
const ENTRY_MEMORY: u64 = 256;
/// About the memory of a run beside its entries.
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
    pub(crate) block_starts: Vec<(Index, SourceBlock)>,
}

/// The live entries of one batch, or of some of its blocks. It has at most one run of each group.
pub(crate) type LiveBatch = Vec<LiveRun>;

/// The start of the next window of a segment.
#[derive(Debug, Default)]
pub(crate) struct WindowScan {
    scan: RunScan,
    /// Where the last window ended within the next batch: the position of a run, and an index.
    within: (usize, Index),
}

impl WindowScan {
    /// Reads the next window, and divides each batch whose live entries exceed `max` bytes on disk.
    /// It is empty only at the end, or once `keep_going` returns false. `logs` are in the order of
    /// their numbers.
    ///
    /// # Errors
    /// `Io` for a shortage. The caller must then start a new scan.
    pub(crate) fn next_window(
        &mut self,
        segment: &Segment,
        logs: &[Arc<PublishedLog>],
        max: u64,
        keep_going: impl Fn() -> bool,
    ) -> Result<Window> {
        let memory_max = WINDOW_MEMORY.max(scanned_len(segment) / 4);
        let mut found = Window { max, memory_max, ..Window::default() };
        while !found.is_full() && keep_going() {
            let start = std::mem::take(&mut self.within);
            let mut rest = Ok(None);
            let end = self.scan.next_batch(segment, |runs, payloads| {
                rest = found.add_runs(logs, runs, start, payloads);
            })?;
            found.end_batch();
            if let Some(within) = rest? {
                self.scan.step_back();
                self.within = within;
            } else if end.is_none() {
                break;
            }
        }
        Ok(found)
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
    /// The length of that block's payloads in `current`.
    block_live_len: usize,
    /// The bytes on disk of all entries, and of those before `current`.
    pub(crate) len: u64,
    finished_len: u64,
    /// The length of all payloads.
    pub(crate) plain_len: u64,
    memory: u64,
    memory_max: u64,
}

impl Window {
    const fn is_full(&self) -> bool {
        self.memory >= self.memory_max
    }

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

    /// Adds the live entries of a batch from `start` on. Returns the start of the rest, if the window
    /// is full before its end. It stops only between blocks, or at an empty payload.
    fn add_runs(
        &mut self,
        logs: &[Arc<PublishedLog>],
        runs: &[SectionRun<'_>],
        start: (usize, Index),
        payloads: &mut Payloads<'_>,
    ) -> Result<Option<(usize, Index)>> {
        for (position, section) in runs.iter().enumerate().skip(start.0) {
            let Ok(at) = logs.binary_search_by_key(&section.number, |log| log.number) else {
                continue;
            };
            let log = &logs[at];
            let version = log.version();
            let from = if position == start.0 { start.1 } else { 0 };
            let first = section.indexes.start.max(version.state.first).max(from);
            for index in first..section.indexes.end.min(version.state.next) {
                let stored = match log.extent(&version, index) {
                    Ok(extent) if section.is_in(&extent) => section.read(index, payloads),
                    Ok(_) => None,
                    Err(e) if e.is_shortage() => return Err(e),
                    // The entries stay live, and an ordinary read reports the error.
                    Err(_) => break,
                };
                let is_live = |it: &StoredEntry| version.index.id(index) == Some(it.entry.id);
                let Some(stored) = stored.filter(is_live) else { continue };
                let range = section.payload_range(index);
                let block = payloads.block_of(&range);
                let offset = block.as_ref().map(|block| block.stored.start);
                if self.is_full() && !self.is_in_block(offset) {
                    return Ok(Some((position, index)));
                }
                self.push(log, stored, payloads.share(range), offset.or(self.block));
                if let Some(block) = block {
                    self.update_source(&block, payloads);
                }
            }
        }
        Ok(None)
    }

    /// Whether `block` has the last payload in `current`.
    fn is_in_block(&self, block: Option<usize>) -> bool {
        block.is_some() && block == self.block
    }

    /// Records what a copy can reuse of `block`, which has the last payload in `current`.
    fn update_source(&mut self, block: &Block, payloads: &Payloads<'_>) {
        let start = self.current.iter_mut().rev().find_map(|run| run.block_starts.last_mut());
        let (_, source) = start.expect("the first live payload of a block starts it");
        let is_part = block.is_compressed() && self.block_live_len < block.plain.len();
        *source =
            if is_part { SourceBlock::Part(block.stored.len()) } else { payloads.as_source(block) };
        if let SourceBlock::Whole(stored) = source {
            self.memory += stored.len() as u64;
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
        let own_run = self.current.last().filter(|run| is_own(run));
        let previous = own_run.and_then(|run| run.entries.entries().last());
        let skips_entries = previous.is_some_and(|it| it.id.index + 1 != index);
        let is_complete = self.len - self.finished_len >= self.max || len >= self.max;
        if skips_entries || is_complete && !self.is_in_block(block) {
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
            run.block_starts.push((index, SourceBlock::UNKNOWN));
            self.block_live_len = 0;
        }
        self.block_live_len += stored.entry.payload.len();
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
