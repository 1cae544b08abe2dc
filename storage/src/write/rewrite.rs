//! Rewrites the live entries of an old segment to the active one, so that its file can be deleted.
//!
//! Entries are read without a lock, and clipped under the writer lock to those that are still live.
//! An entry that stays faulty is eventually *abandoned*: it is rewritten without its payload.
//!
//! INVARIANT: a payload is abandoned only if it was read and failed its checksum, or if its segment
//! is in quarantine. Any other unreadable entry blocks reclamation. A copy that is intact only in
//! the page cache is rewritten.
//!
//! INVARIANT: a rewrite changes no group's log. It skips entries that were trimmed, truncated or
//! refilled after they were read.
//!
//! INVARIANT: the rewritten entries take no more space than their old segment. Envelopes are copied
//! without decoding them, but the payloads of packed batches are compressed again with their new
//! neighbors. A segment is rewritten group by group, which joins scattered entries. If that makes
//! them grow too much, as it does when many groups got the same command, the rest is rewritten in
//! the order of the file, which can keep each block together.

mod batch;

use std::{
    collections::BTreeSet,
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use self::batch::{RewriteBatch, RewriteContent, RewriteItem};
use crate::{
    batch::{groups::GroupNumber, stored::StoredEntries},
    entry::Index,
    error::{Error, Result},
    group::Version,
    layout::SegmentId,
    read::{
        LogReader,
        faulty::{FaultCause, FaultRecord},
        live_batches::LiveBatches,
        published::PublishedLog,
        scanned::ScannedEntries,
    },
    space::{SegmentUsage, Usage},
    write::{Wal, quarantine},
};

/// The most bytes that one batch normally rewrites, unless a single entry is larger. The
/// application's next write waits for the batch, and its next sync flushes it.
const BATCH: u64 = 16 << 10;
/// That limit counts compressed payloads with their stored length, so that a rewrite spends no more
/// on batch headers than the ballast allows for. This one bounds their uncompressed length.
const PLAIN_LEN_MAX: u64 = 1 << 20;
/// What an entry counts against [`BATCH`], in addition to its payload.
const ENTRY_COST: u64 = 64;
/// What an abandoned entry counts against that limit. Each read of one parses its whole batch, so
/// this is far more than its size.
const ABANDONED_COST: u64 = 512;

/// A scan of this many bytes takes about as long as reading one group's scattered entries. A segment
/// is scanned once reading the groups in turn has taken as long as the scan will.
const SCAN_BYTES_PER_ITEM: u64 = 256 << 10;
/// The entries of a scan use at most the segment size divided by this number.
const SCAN_MEMORY_DIVISOR: u64 = 4;

/// The number of attempts to read an entry before it is abandoned, and the time between them.
const TRIES: u32 = 10;
const PAUSE: Duration = Duration::from_secs(60);

/// A batch of rewrites is also limited to the segment size divided by this number.
const BATCH_DIVISOR: u64 = 16;
/// The most entries of one group in a batch of the usual length. An empty entry takes 8 bytes.
const BATCH_ENTRIES_MAX: u64 = BATCH / 8;
/// The most groups in a batch. A later read of any of them reads the sections of all.
const BATCH_GROUPS_MAX: usize = 256;

/// The progress of rewriting.
#[derive(Debug, Default)]
pub(super) struct Rewriter {
    progress: Option<Progress>,
    unreadable: Option<UnreadableSegment>,
    /// Whether the segments occupy twice their limit. A writer that never pauses admits about one
    /// batch per write, so the batches must then be large.
    pub(super) is_behind: bool,
    /// The segment that the planner has chosen, until it is empty.
    pub(super) source: Option<SegmentUsage>,
    /// The last exact measurement for a batch that borrows space.
    pub(super) borrowing_usage: Option<Usage>,
}

/// The progress of rewriting one segment.
#[derive(Debug, Default)]
struct Progress {
    segment: SegmentId,
    /// The group that was rewritten last.
    group: GroupNumber,
    item_count: u64,
    scanned: Option<ScannedEntries>,
    /// The bytes that the payloads which were read by group took on disk, and take now.
    old_len: u64,
    new_len: u64,
    /// Set once they have grown too much.
    file_order: Option<LiveBatches>,
    /// The planner's measurement of the segment. Without one, the payloads may not grow at all.
    usage: Option<SegmentUsage>,
    /// The segments in quarantine, if the next batch may abandon faulty entries.
    quarantined: Option<BTreeSet<SegmentId>>,
}

impl Progress {
    fn new(segment: SegmentId) -> Self {
        Self { segment, ..Self::default() }
    }

    /// Returns the batches for about `max` more bytes, or none at the end.
    fn next_batches(&mut self, wal: &Wal, max: u64) -> Result<Vec<RewriteBatch>> {
        if let Some(position) = &mut self.file_order
            && let Some(segment) = wal.sealed_segments().iter().find(|it| it.id() == self.segment)
        {
            // Highly compressed entries would take too much memory in a larger batch.
            let batches = position.read(segment, &wal.logs(), max.min(BATCH));
            if !batches.is_empty() {
                return RewriteBatch::shortest(wal, batches, 2 * max);
            }
        }
        let items = self.read(wal, max);
        if items.is_empty() {
            return Ok(Vec::new());
        }
        let mut batch = RewriteBatch::new(wal, items)?;
        self.new_len += batch.payload_len();
        let growth_max = self.usage.map_or(0, |it| it.growth_max(self.old_len, wal.is_full()));
        if self.new_len <= self.old_len + growth_max || self.file_order.is_some() {
            return Ok(vec![batch]);
        }
        let file_order = Some(LiveBatches::Start);
        *self =
            Self { file_order, quarantined: self.quarantined.take(), ..Self::new(self.segment) };
        self.next_batches(wal, max)
    }

    fn may_abandon(&self, faulty: &FaultRecord) -> bool {
        let Some(quarantined) = &self.quarantined else { return false };
        faulty.cause == FaultCause::Checksum
            || quarantined.contains(&faulty.segment().unwrap_or(self.segment))
    }

    /// Reads the next batch, starting at the group that was rewritten last.
    fn read(&mut self, wal: &Wal, max: u64) -> Vec<RewriteItem> {
        if !self.scanned.as_ref().is_some_and(|it| it.reaches(self.segment, self.group)) {
            // Free the last scan's memory before the next one.
            self.scanned = None;
            self.scanned = self.scan_if_due(wal);
        }
        let mut items = read_items(wal, self, max);
        if items.is_empty() && self.group > 0 {
            self.group = 0;
            items = read_items(wal, self, max);
        }
        if let Some(last) = items.last() {
            let groups = items.iter().filter(|item| item.log.number != self.group);
            self.item_count += groups.count() as u64;
            self.group = last.log.number;
        }
        items
    }

    /// Scans the segment for the remaining groups, if it has many and is not damaged.
    fn scan_if_due(&self, wal: &Wal) -> Option<ScannedEntries> {
        let segment_len = wal.segment_len();
        if self.item_count <= 1 + segment_len / SCAN_BYTES_PER_ITEM {
            return None;
        }
        let mut sealed = wal.sealed_segments().into_iter();
        let segment = sealed.find(|it| it.id() == self.segment && !it.is_suspect())?;
        let logs = wal.logs();
        let remaining = &logs[logs.partition_point(|log| log.number < self.group)..];
        let memory_max = segment_len / SCAN_MEMORY_DIVISOR;
        let memory_max = usize::try_from(memory_max).unwrap_or(usize::MAX);
        let keep_going = |_| !wal.worker_wake.is_stopped();
        Some(ScannedEntries::scan(&segment, remaining, memory_max, keep_going))
    }
}

/// The attempts to rewrite a segment whose remaining live entries are unreadable.
#[derive(Debug)]
struct UnreadableSegment {
    segment: SegmentId,
    tries: u32,
    last: Instant,
    /// The segments that were quarantined for its faulty entries.
    quarantined: BTreeSet<SegmentId>,
}

/// A group, and a range of its live entries in one segment.
type LiveRange = (Arc<PublishedLog>, Range<Index>);

impl Rewriter {
    /// Rewrites one batch of a sealed segment's live entries. Returns about how many bytes it
    /// wrote, and 0 if no readable entry is left.
    ///
    /// # Errors
    /// `Full`, `Io`, `Poisoned`.
    pub(super) fn rewrite_readable(&mut self, wal: &Wal, from: SegmentId) -> Result<u64> {
        let progress = self.progress.take().filter(|progress| progress.segment == from);
        self.advance(wal, progress.unwrap_or_else(|| Progress::new(from)))
    }

    /// Rewrites one batch, and keeps the `progress` for the next one.
    fn advance(&mut self, wal: &Wal, mut progress: Progress) -> Result<u64> {
        let from = progress.segment;
        progress.usage = self.source.filter(|source| source.id == from);
        let batches = progress.next_batches(wal, self.batch_len(wal))?;
        let len = batches.into_iter().map(|batch| batch.write(wal, from)).sum::<Result<u64>>()?;
        self.progress = (len > 0).then_some(Progress { quarantined: None, ..progress });
        Ok(len)
    }

    /// The most bytes that the next batch rewrites. On a full disk, it must fit in the ballast.
    fn batch_len(&self, wal: &Wal) -> u64 {
        let is_large = self.is_behind && !wal.is_full();
        // A batch can exceed this length, and needs a new segment if it exceeds `batch_max` too.
        let len = if is_large { BATCH.max(wal.options.batch_max / 4) } else { BATCH };
        len.min(wal.options.segment_size / BATCH_DIVISOR)
    }

    /// Abandons one batch of faulty entries, once reading has failed [`TRIES`] times and the disk is
    /// full or the segments occupy twice their limit.
    pub(super) fn abandon(&mut self, wal: &Wal, from: SegmentId, now: Instant) -> Result<u64> {
        // A shortage says nothing about the entry, so it does not count as an attempt.
        if let Some((.., error)) = blocking_entry(wal, from).filter(|(.., e)| e.is_shortage()) {
            return Err(error);
        }
        self.unreadable.take_if(|attempts| attempts.segment != from);
        let first =
            UnreadableSegment { segment: from, tries: 0, last: now, quarantined: BTreeSet::new() };
        let attempts = self.unreadable.get_or_insert(first);
        // Without a background worker, every call to `reclaim` counts as an attempt.
        if attempts.tries == 0 || !wal.options.background || now - attempts.last >= PAUSE {
            attempts.tries = attempts.tries.saturating_add(1);
            attempts.last = now;
            if let Some(entry) = describe_blocking_entry(wal, from) {
                tracing::warn!(segment = from, "failed to rewrite a segment: {entry}");
            }
        }
        let is_full = wal.is_full();
        if attempts.tries < TRIES || !(is_full || Usage::measure(wal).is_behind()) {
            return Ok(0);
        }
        // The live copy of a refilled entry can be in another segment.
        let segment_of = |faulty: &FaultRecord| faulty.segment().unwrap_or(from);
        // Skip the quarantine on a full disk: the quarantined file would keep occupying the space
        // that this rewrite is meant to free.
        if !is_full {
            let faults =
                live_ranges(wal, from, 0).filter_map(|(log, live)| log.read_fault(live.start));
            let segments: BTreeSet<SegmentId> = faults.map(|faulty| segment_of(&faulty)).collect();
            quarantine::quarantine_segments(&*wal.fs, &(&segments - &attempts.quarantined))?;
            attempts.quarantined.extend(segments);
        }
        let quarantined = Some(attempts.quarantined.clone());
        let rewritten = self.advance(wal, Progress { quarantined, ..Progress::new(from) })?;
        if rewritten > 0 {
            tracing::error!(
                segment = from,
                "abandoned the payloads of faulty entries; refill them"
            );
        }
        Ok(rewritten)
    }
}

/// Returns the first live entry of a sealed segment and the error, if it is unreadable.
fn blocking_entry(wal: &Wal, segment: SegmentId) -> Option<(Arc<PublishedLog>, Index, Error)> {
    let (log, live) = live_ranges(wal, segment, 0).next()?;
    let error = log.read(&log.version(), live.start).err()?;
    Some((log, live.start, error))
}

/// Describes the first live entry of a sealed segment if it is unreadable, and what to do about it.
pub(super) fn describe_blocking_entry(wal: &Wal, segment: SegmentId) -> Option<String> {
    let (log, index, error) = blocking_entry(wal, segment)?;
    let key = log.key;
    let owner = if log.number == 0 { "the default log".to_owned() } else { format!("group {key}") };
    Some(format!(
        "entry {index} of {owner} blocks reclamation, because it cannot be read ({error:#}); \
         trim past it, remove its group or add space"
    ))
}

/// Whether a sealed segment has entries that remain to be rewritten.
pub(super) fn has_live_entries(wal: &Wal, segment: SegmentId) -> bool {
    live_ranges(wal, segment, 0).next().is_some()
}

fn first_live_range(version: &Version, segment: SegmentId) -> Option<Range<Index>> {
    let Version { state, index, .. } = version;
    index.first_live_range(segment, state.first).map(|(first, next)| first..next)
}

/// The groups from number `first` on that have live entries in a sealed segment, each with its
/// first live index range there. Empty if the format cannot hold rewritten entries.
fn live_ranges(wal: &Wal, from: SegmentId, first: GroupNumber) -> impl Iterator<Item = LiveRange> {
    let logs = wal.logs();
    let start = logs.partition_point(|log| log.number < first);
    let end = if wal.writer().format().can_rewrite() { logs.len() } else { 0 };
    (start..end).filter_map(move |at| {
        let live = first_live_range(&logs[at].version(), from)?;
        Some((Arc::clone(&logs[at]), live))
    })
}

/// Reads one batch of a segment's live entries, starting at the progress's group. A faulty entry is
/// passed on without a payload if that was abandoned earlier, or if the progress allows it.
fn read_items(wal: &Wal, progress: &mut Progress, max: u64) -> Vec<RewriteItem> {
    let mut items = Vec::new();
    let mut left = max;
    let mut plain_left = PLAIN_LEN_MAX.max(max);
    for (log, _) in live_ranges(wal, progress.segment, progress.group) {
        // All reads use one version, so that a concurrent trim cannot make them fail.
        let version = log.version();
        let Some(Range { start, end }) = first_live_range(&version, progress.segment) else {
            continue;
        };
        // An unreadable entry retains this segment and all later ones until it is abandoned.
        // The count is limited too, because empty entries do not use up the byte limit.
        let end = end.min(start.saturating_add(BATCH_ENTRIES_MAX.max(max / ENTRY_COST)));
        let limit = PayloadLens { stored: left, plain: plain_left };
        let (mut stored, mut lens) =
            read_within(&log, &version, start..end, limit, progress.scanned.as_ref());
        let cached_copy = |index| log.read_cached_copy(&*wal.fs, &version, index);
        if stored.entries().is_empty() {
            let mut room = left;
            for copy in (start..end).map_while(|index| cached_copy(index).ok()?) {
                let cost = copy.entry.payload.len() as u64 + ENTRY_COST;
                if cost > room && !stored.entries().is_empty() {
                    break;
                }
                room = room.saturating_sub(cost);
                lens.stored += copy.entry.payload.len() as u64;
                stored.push(copy);
            }
        }
        let entries = stored.entries();
        let mut cost = lens.stored + entries.len() as u64 * ENTRY_COST;
        if cost > left + BATCH.max(max) && !items.is_empty() {
            // A large entry gets a batch of its own.
            break;
        }
        // The search for another group with live entries may visit all groups, so do it only once
        // this one is finished.
        let is_unfinished = (1..end - start).contains(&(entries.len() as u64));
        if entries.is_empty() {
            let end = end.min(start.saturating_add(left.div_ceil(ABANDONED_COST)));
            let faulty: Vec<FaultRecord> = (start..end)
                .map_while(|index| log.read_fault(index))
                .take_while(|faulty| {
                    faulty.cause == FaultCause::Abandoned
                        || progress.may_abandon(faulty)
                            && matches!(cached_copy(faulty.id().index), Ok(None))
                })
                .collect();
            cost = faulty.len() as u64 * ABANDONED_COST;
            if !faulty.is_empty() {
                let content = RewriteContent::Abandoned(faulty);
                items.push(RewriteItem { log, version, content });
            }
        } else {
            progress.old_len += lens.stored;
            let content = RewriteContent::Entries(stored, Vec::new());
            items.push(RewriteItem { log, version, content });
        }
        left = left.saturating_sub(cost);
        plain_left = plain_left.saturating_sub(lens.plain);
        if left == 0 || plain_left == 0 || is_unfinished || items.len() == BATCH_GROUPS_MAX {
            break;
        }
    }
    items
}

/// The length of some payloads on disk, and after their blocks are decompressed.
#[derive(Clone, Copy, Default)]
struct PayloadLens {
    stored: u64,
    plain: u64,
}

/// Reads the leading entries of `indexes`, up to the first error, and returns them with the lengths
/// of their payloads. Those exceed `max` only if there is just one.
fn read_within(
    log: &Arc<PublishedLog>,
    version: &Arc<Version>,
    indexes: Range<Index>,
    max: PayloadLens,
    scanned: Option<&ScannedEntries>,
) -> (StoredEntries, PayloadLens) {
    let live = version.state.first..version.state.next;
    let reader = LogReader { published: Arc::clone(log) };
    let mut unscanned = None;
    let mut all = StoredEntries::new(log.mode);
    let mut lens = PayloadLens::default();
    for index in indexes.clone() {
        let found = match scanned {
            // Once the reader has started, it supplies all remaining entries in order.
            Some(scanned) if unscanned.is_none() && live.contains(&index) => {
                scanned.get(log, version, index)
            }
            _ => None,
        };
        let found = found.or_else(|| {
            let left = max.stored.saturating_sub(lens.stored);
            let read = || {
                reader.entries_of(Arc::clone(version), index..indexes.end, left).stored_with_lens()
            };
            match unscanned.get_or_insert_with(read).next() {
                // The reader's own limit counts uncompressed bytes.
                None if lens.stored < lens.plain => unscanned.insert(read()).next()?.ok(),
                next => next?.ok(),
            }
        });
        let Some((stored, len)) = found else { break };
        let plain = lens.plain + stored.entry.payload.len() as u64;
        let next = PayloadLens { stored: lens.stored + len, plain };
        if (next.stored > max.stored || next.plain > max.plain) && index > indexes.start {
            break;
        }
        lens = next;
        all.push(stored);
    }
    (all, lens)
}

#[cfg(test)]
mod tests;
