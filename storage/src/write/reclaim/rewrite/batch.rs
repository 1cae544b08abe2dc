//! Encodes one batch of rewritten entries, and writes those that are still live.

use std::{cmp, collections::VecDeque, ops::Range, sync::Arc};

use crate::{
    batch::{
        BatchHeader, SourceBlock,
        groups::{
            changes::{GroupChanges, decode_changes},
            write::{RewriteOp, encode_rewrite},
        },
        stored::{Lost, StoredEntries},
        vectored::EncodedBatch,
    },
    core::{Core, Writer, reserve::SpaceRequest},
    entry::Index,
    envelope::{BlockCompressor, Encoding},
    error::Result,
    group::{SpaceClass, Version, undo::Undo},
    layout::SegmentId,
    read::{
        faulty::FaultRecord,
        live_batches::{LiveRun, Window},
        published::PublishedLog,
    },
    stream::{NewBatch, WriteLen},
    write::{admission::lock_for_rewrite, rotation::Rotation},
};

/// Entries count as unchanged in length if they grow by their length divided by this number.
const GROWTH_DIVISOR: u64 = 16;

/// One group's part of a rewrite batch.
#[derive(Debug)]
pub(super) struct RewriteItem {
    pub(super) log: Arc<PublishedLog>,
    /// The refills among the entries when they were read. A version would keep its files open.
    refills: Vec<(Index, SegmentId, u32)>,
    content: RewriteContent,
}

#[derive(Debug)]
pub(super) enum RewriteContent {
    /// At least one entry, and the indexes of those that must start a block.
    Entries(StoredEntries, Vec<(Index, SourceBlock)>),
    /// At least one faulty entry, with consecutive indexes.
    Abandoned(Vec<FaultRecord>),
}

impl RewriteItem {
    /// `version` is the one from which the entries were read.
    pub(super) fn new(log: Arc<PublishedLog>, version: &Version, content: RewriteContent) -> Self {
        let item = Self { log, refills: Vec::new(), content };
        Self { refills: refills_in(version, &item.indexes()), ..item }
    }

    fn of_run(LiveRun { log, entries, block_starts }: LiveRun) -> Self {
        Self { log, refills: Vec::new(), content: RewriteContent::Entries(entries, block_starts) }
    }

    fn ops(&self) -> Vec<RewriteOp<'_>> {
        let PublishedLog { number, mode, .. } = *self.log;
        let abandon = |faulty: &FaultRecord| {
            RewriteOp::Lost(number, faulty.id(), Lost { mode, checksum: faulty.checksum })
        };
        match &self.content {
            RewriteContent::Entries(all, starts) => vec![RewriteOp::Entries(number, all, starts)],
            RewriteContent::Abandoned(entries) => entries.iter().map(abandon).collect(),
        }
    }

    fn indexes(&self) -> Range<Index> {
        let (first, count) = match &self.content {
            RewriteContent::Entries(all, _) => (all.entries()[0].id.index, all.entries().len()),
            RewriteContent::Abandoned(all) => (all[0].id().index, all.len()),
        };
        first..first + count as u64
    }

    /// Drops the entries that are no longer live in `segment`. Returns false if the whole item has
    /// to be dropped, because no entry remains or one was refilled meanwhile.
    fn clip(&mut self, segment: SegmentId) -> bool {
        let read = self.indexes();
        let version = self.log.version();
        let start = read.start.max(version.state.first);
        let kept = start..version.index.end_in(segment, start..read.end);
        self.refills.retain(|(index, ..)| kept.contains(index));
        if kept.is_empty() || self.refills != refills_in(&version, &kept) {
            return false;
        }
        let position = |index| usize::try_from(index - read.start).expect("within the item");
        match &mut self.content {
            RewriteContent::Entries(all, _) => all.keep(position(kept.start)..position(kept.end)),
            RewriteContent::Abandoned(all) => all.retain(|it| kept.contains(&it.id().index)),
        }
        true
    }
}

/// Returns the index, segment and batch offset of each refill among `indexes`.
fn refills_in(version: &Version, indexes: &Range<Index>) -> Vec<(Index, SegmentId, u32)> {
    let mut refills = Vec::new();
    let mut index = version.index.next_refill(indexes.start);
    while index < indexes.end {
        let location = version.index.refill_location(index);
        refills.extend(location.map(|(segment, offset)| (index, segment.id(), offset)));
        index = version.index.next_refill(index + 1);
    }
    refills
}

/// At least one item, each of another group, and their encoding.
#[derive(Debug)]
pub(super) struct RewriteBatch {
    items: Vec<RewriteItem>,
    bytes: EncodedBatch,
}

impl RewriteBatch {
    pub(super) fn new(core: &Core, items: Vec<RewriteItem>) -> Result<Self> {
        Ok(Self { bytes: encode(core, &items)?, items })
    }

    /// Encodes a window group by group, or in its old batches and blocks if that is shorter. While
    /// the disk has room, it tries the second form only if the first has grown.
    pub(super) fn shortest(core: &Core, window: Window) -> Result<VecDeque<Self>> {
        let one =
            |runs: Vec<_>| Self::new(core, runs.into_iter().map(RewriteItem::of_run).collect());
        let all = |batches: Vec<_>| batches.into_iter().map(one).collect::<Result<VecDeque<_>>>();
        let len_max = window.len + window.len / GROWTH_DIVISOR;
        let by_group = all(window.by_group())?;
        // While the disk has room, a small gain does not repay compressing everything twice.
        if !core.is_in_pass() && Self::total_len(&by_group) <= len_max {
            return Ok(by_group);
        }
        Ok(cmp::min_by_key(by_group, all(window.batches)?, Self::total_len))
    }

    pub(super) fn total_len(batches: &VecDeque<Self>) -> u64 {
        batches.iter().map(|batch| batch.bytes.len() as u64).sum()
    }

    /// Writes the entries that are still live in the sealed segment `from`. Returns about how many
    /// bytes that took, and never 0.
    pub(super) fn write(self, rotation: &Rotation, from: SegmentId) -> Result<u64> {
        let core = rotation.core();
        let Self { mut items, mut bytes } = self;
        let count =
            |items: &[RewriteItem]| items.iter().map(|it| it.indexes().count()).sum::<usize>();
        let writer = lock_for_rewrite(rotation, |_| {
            let before = count(&items);
            items.retain_mut(|item| item.clip(from));
            if items.is_empty() {
                return Ok(None);
            }
            if count(&items) < before {
                // Without the lock, a group that keeps trimming would outdate every attempt.
                bytes = encode(core, &items)?;
            }
            let len = WriteLen::new(bytes.len(), None);
            Ok(Some(SpaceRequest::new(SpaceClass::Rewrite, len)))
        })?;
        // The application has dropped or refilled these entries, which is progress too.
        let Some(mut writer) = writer else { return Ok(bytes.len() as u64) };
        let header = BatchHeader::peek_any(bytes.prefix_mut()).expect("a batch has a header");
        let Ok(GroupChanges::Rewritten(records)) = decode_changes(&header, bytes.prefix_mut())
        else {
            let why = "a batch of rewritten entries is malformed".to_owned();
            return Err(writer.stream.poison(why));
        };
        let len = bytes.len() as u64;
        let batch = NewBatch { bytes: &mut bytes, marker: None, needs_tag: false, is_wide: false };
        let appended = writer.append(batch)?;
        let Writer { stream, tail, .. } = &mut *writer;
        for (item, records) in items.iter().zip(records.chunk_by(|a, b| a.number() == b.number())) {
            debug_assert_eq!(item.log.number, records[0].number(), "each item is another group");
            item.log.update(stream.active(), |version| {
                let before = Arc::clone(version);
                for run in records.iter().map(|record| record.run()) {
                    Arc::make_mut(version).record_rewrite(&run, appended.offset);
                    debug_assert_eq!(
                        version.index.id(run.first.index),
                        before.index.id(run.first.index),
                        "a rewrite changes an entry of group {}",
                        item.log.number
                    );
                }
                tail.push_undo(appended.seq, item.log.number, Undo::Version(before));
            });
        }
        writer.record_garbage();
        core.announce_writeback(&writer);
        drop(writer);
        Ok(len)
    }
}

fn encode(core: &Core, items: &[RewriteItem]) -> Result<EncodedBatch> {
    let ops: Vec<_> = items.iter().flat_map(RewriteItem::ops).collect();
    let is_packed = core.codec().encoding() == Encoding::Packed;
    let compressor = is_packed.then(|| BlockCompressor::new(&core.options.envelope));
    // If the batch exceeds the active segment's limit, admission starts a suitable segment.
    encode_rewrite(&ops, u64::MAX, compressor.as_ref())
}
