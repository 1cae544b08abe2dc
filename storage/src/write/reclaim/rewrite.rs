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
//! INVARIANT: on a full disk, the rewritten entries take no more space than their old segment.
//! Envelopes are copied without decoding them. The payloads of packed batches are compressed again,
//! and can grow many times over if they are separated from similar ones of other groups. A packed
//! segment is therefore rewritten in *windows* of its file, each either group by group or in its old
//! blocks, whichever is shorter. While the disk has room, it accepts a little growth.

mod batch;
pub(super) mod trial;

use std::{
    collections::{BTreeSet, VecDeque},
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use self::{
    batch::{RewriteBatch, RewriteContent, RewriteItem},
    trial::Trials,
};
use super::usage::RowLens;
use crate::{
    batch::{
        groups::GroupNumber,
        stored::{StoredEntries, StoredEntry},
    },
    core::Core,
    entry::Index,
    envelope::Encoding,
    error::{Error, Result},
    group::Version,
    layout::SegmentId,
    maintenance::quarantine,
    options::Options,
    read::{
        Entries,
        cached_copy::LastBatch,
        faulty::{FaultCause, FaultRecord},
        live_batches::{BATCH_GROUPS_MAX, WindowScan},
        published::PublishedLog,
        scanned::ScannedEntries,
    },
    segment::Segment,
    space::{SegmentUsage, Usage},
    write::rotation::Rotation,
};

/// The most bytes that one batch normally rewrites, unless a single entry is larger. The
/// application's next write waits for the batch, and its next sync flushes it.
const BATCH: u64 = 16 << 10;
/// The same with `Options::long_blocks`, so that large entries can share a block too.
const LONG_BATCH: u64 = 128 << 10;
/// While the disk has room, a packed segment is read group by group as long as its live entries seem
/// to take less than its length divided by this number. That saves the scan of a nearly dead one.
const BY_GROUP_DIVISOR: u64 = 16;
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
    /// The worst case of the last measurement for a batch that borrows space.
    pub(super) borrowing_usage: Option<Usage>,
    /// The number of writes at the start of the last pass.
    pub(super) writes_at_pass: u64,
    /// The bytes by which the last scan of the packed segments has found the live data understated.
    pub(super) scanned_excess: u64,
    /// What the last pass has read, so that a refused write does not read it again.
    pub(super) row_lens: RowLens,
    pub(super) trials: Trials,
}

/// The progress of rewriting one segment.
#[derive(Debug, Default)]
struct Progress {
    segment: SegmentId,
    /// The group that was rewritten last.
    group: GroupNumber,
    item_count: u64,
    scanned: Option<ScannedEntries>,
    /// The live bytes that the planner expects, and those that are rewritten so far.
    expected: u64,
    written: u64,
    /// The start of the next window, and the remaining batches of the last one.
    position: WindowScan,
    pending: VecDeque<RewriteBatch>,
    /// The segments in quarantine, if the next batch may abandon faulty entries.
    quarantined: Option<BTreeSet<SegmentId>>,
}

impl Progress {
    fn new(core: &Core, segment: SegmentId) -> Self {
        // The copies get new digests, so an earlier check must not vouch for what is read now.
        file_of(core, segment).inspect(|segment| segment.verified.check_again());
        Self { segment, ..Self::default() }
    }

    /// Returns the next batch of about `max` bytes, or `None` if no readable entry is left.
    fn next_batch(&mut self, core: &Core, max: u64) -> Result<Option<RewriteBatch>> {
        if self.pending.is_empty()
            && let Some(segment) =
                file_of(core, self.segment).filter(|it| it.header.encoding == Encoding::Packed)
            && let Some(sealed) = segment.sealed()
            && (core.is_in_pass()
                || self.expected.max(self.written) >= sealed.len / BY_GROUP_DIVISOR)
        {
            self.scanned = None;
            let keep_going = || !core.worker_wake.is_stopped();
            let window = self.position.next_window(&segment, &core.logs(), max, keep_going)?;
            self.pending = RewriteBatch::shortest(core, window)?;
        }
        if let Some(batch) = self.pending.pop_front() {
            return Ok(Some(batch));
        }
        let items = self.read(core, max);
        if items.is_empty() { Ok(None) } else { RewriteBatch::new(core, items).map(Some) }
    }

    fn may_abandon(&self, faulty: &FaultRecord) -> bool {
        let Some(quarantined) = &self.quarantined else { return false };
        faulty.cause == FaultCause::Checksum
            || quarantined.contains(&faulty.segment().unwrap_or(self.segment))
    }

    /// Reads the next batch, starting at the group that was rewritten last.
    fn read(&mut self, core: &Core, max: u64) -> Vec<RewriteItem> {
        if !self.scanned.as_ref().is_some_and(|it| it.reaches(self.segment, self.group)) {
            // Free the last scan's memory before the next one.
            self.scanned = None;
            self.scanned = self.scan_if_due(core);
        }
        let mut items = read_items(core, self, max);
        if items.is_empty() && self.group > 0 {
            self.group = 0;
            items = read_items(core, self, max);
        }
        if let Some(last) = items.last() {
            let groups = items.iter().filter(|item| item.log.number != self.group);
            self.item_count += groups.count() as u64;
            self.group = last.log.number;
        }
        items
    }

    /// Scans the segment for the remaining groups, if it has many and is not damaged. Windows would
    /// give each group a run per window, so that short entries would stay as scattered as they are.
    fn scan_if_due(&self, core: &Core) -> Option<ScannedEntries> {
        let segment_len = core.segment_len();
        if self.item_count <= 1 + segment_len / SCAN_BYTES_PER_ITEM {
            return None;
        }
        let segment = file_of(core, self.segment).filter(|segment| !segment.is_suspect())?;
        let logs = core.logs();
        let remaining = &logs[logs.partition_point(|log| log.number < self.group)..];
        let memory_max = usize::try_from(segment_len / SCAN_MEMORY_DIVISOR).unwrap_or(usize::MAX);
        let keep_going = || !core.worker_wake.is_stopped();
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

/// A group, its version, and a range of its live entries in one segment.
type LiveRange = (Arc<PublishedLog>, Arc<Version>, Range<Index>);

impl Rewriter {
    /// Rewrites one batch of a sealed segment's live entries, which take about `expected` bytes.
    /// Returns about how many bytes it wrote, and 0 if no readable entry is left.
    ///
    /// # Errors
    /// `Full`, `Io`, `Poisoned`.
    pub(super) fn rewrite_readable(
        &mut self,
        rotation: &Rotation,
        from: SegmentId,
        expected: u64,
    ) -> Result<u64> {
        let progress = self.progress.take().filter(|progress| progress.segment == from);
        let new = || Progress { expected, ..Progress::new(rotation.core(), from) };
        self.advance(rotation, progress.unwrap_or_else(new))
    }

    /// Rewrites one batch, and keeps the `progress` for the next one.
    fn advance(&mut self, rotation: &Rotation, mut progress: Progress) -> Result<u64> {
        let core = rotation.core();
        if !core.writer().format().can_rewrite() {
            // No open could read the batch.
            return Ok(0);
        }
        let Some(batch) = progress.next_batch(core, self.batch_len(core))? else { return Ok(0) };
        let len = batch.write(rotation, progress.segment)?;
        progress.written += len;
        self.progress = Some(Progress { quarantined: None, ..progress });
        Ok(len)
    }

    /// The most bytes that the next batch rewrites. On a full disk, it must fit in the ballast.
    fn batch_len(&self, core: &Core) -> u64 {
        let options = &core.options;
        // A batch can exceed this length, and needs a new segment if it exceeds `batch_max` too.
        let large = (options.batch_max / 4).min(options.segment_size / BATCH_DIVISOR);
        let is_large = self.is_behind && !core.is_in_pass();
        usual_batch_len(options).max(if is_large { large } else { 0 })
    }

    /// Abandons one batch of faulty entries, once reading has failed [`TRIES`] times and the disk is
    /// full or the segments occupy twice their limit.
    pub(super) fn abandon(
        &mut self,
        rotation: &Rotation,
        from: SegmentId,
        now: Instant,
    ) -> Result<u64> {
        let core = rotation.core();
        // A shortage says nothing about the entry, so it does not count as an attempt.
        if let Some((.., error)) = blocking_entry(core, from).filter(|(.., e)| e.is_shortage()) {
            return Err(error);
        }
        self.unreadable.take_if(|attempts| attempts.segment != from);
        let first =
            UnreadableSegment { segment: from, tries: 0, last: now, quarantined: BTreeSet::new() };
        let attempts = self.unreadable.get_or_insert(first);
        let is_in_pass = core.is_in_pass();
        // Without a background worker, every pass and every call to `reclaim` counts as one attempt.
        let is_new_call = !core.options.background && (is_in_pass || now != attempts.last);
        if attempts.tries == 0 || is_new_call || now - attempts.last >= PAUSE {
            attempts.tries = attempts.tries.saturating_add(1);
            attempts.last = now;
            if let Some(entry) = describe_blocking_entry(core, from) {
                tracing::warn!(segment = from, "failed to rewrite a segment: {entry}");
            }
        }
        if attempts.tries < TRIES || !(is_in_pass || Usage::measure(core).is_behind()) {
            return Ok(0);
        }
        // Skip the quarantine on a full disk: the quarantined file would keep occupying the space
        // that this rewrite is meant to free.
        if !is_in_pass {
            let faults =
                live_ranges(core, from, 0).filter_map(|(log, _, live)| log.read_fault(live.start));
            // The live copy of a refilled entry can be in another segment.
            let segments: BTreeSet<_> = faults.map(|it| it.segment().unwrap_or(from)).collect();
            quarantine::quarantine_segments(&*core.fs, &(&segments - &attempts.quarantined))?;
            attempts.quarantined.extend(segments);
        }
        let quarantined = Some(attempts.quarantined.clone());
        let rewritten =
            self.advance(rotation, Progress { quarantined, ..Progress::new(core, from) })?;
        if rewritten > 0 {
            tracing::error!(
                segment = from,
                "abandoned the payloads of faulty entries; refill them"
            );
        }
        Ok(rewritten)
    }
}

/// The usual limit for the bytes of a batch of rewrites.
fn usual_batch_len(options: &Options) -> u64 {
    let len = if options.envelope.has_long_blocks { LONG_BATCH } else { BATCH };
    len.min(options.segment_size / BATCH_DIVISOR)
}

fn file_of(core: &Core, segment: SegmentId) -> Option<Arc<Segment>> {
    core.writer().stream.chain().iter().find(|it| it.id() == segment).cloned()
}

/// Returns the first live entry of a sealed segment and the error, if it is unreadable.
fn blocking_entry(core: &Core, segment: SegmentId) -> Option<(Arc<PublishedLog>, Index, Error)> {
    let (log, version, live) = live_ranges(core, segment, 0).next()?;
    let error = log.read(&version, live.start).err()?;
    Some((log, live.start, error))
}

/// Describes the first live entry of a sealed segment if it is unreadable, and what to do about it.
pub(super) fn describe_blocking_entry(core: &Core, segment: SegmentId) -> Option<String> {
    let (log, index, error) = blocking_entry(core, segment)?;
    let key = log.key;
    let owner = if log.number == 0 { "the default log".to_owned() } else { format!("group {key}") };
    Some(format!(
        "entry {index} of {owner} blocks reclamation, because it cannot be read ({error:#}); \
         trim past it, remove its group or add space"
    ))
}

/// Whether a sealed segment has entries that remain to be rewritten.
pub(super) fn has_live_entries(core: &Core, segment: SegmentId) -> bool {
    live_ranges(core, segment, 0).next().is_some()
}

/// The groups from number `first` on that have live entries in a sealed segment, each with its
/// first live index range there. Empty if the format cannot hold rewritten entries.
fn live_ranges(
    core: &Core,
    from: SegmentId,
    first: GroupNumber,
) -> impl Iterator<Item = LiveRange> {
    let logs = core.logs();
    let start = logs.partition_point(|log| log.number < first);
    let end = if core.writer().format().can_rewrite() { logs.len() } else { 0 };
    (start..end).filter_map(move |at| {
        let version = logs[at].version();
        let (start, end) = version.index.first_live_range(from, version.state.first)?;
        Some((Arc::clone(&logs[at]), version, start..end))
    })
}

/// Reads one batch of a segment's live entries, starting at the progress's group. A faulty entry is
/// passed on without a payload if that was abandoned earlier, or if the progress allows it.
fn read_items(core: &Core, progress: &Progress, max: u64) -> Vec<RewriteItem> {
    let mut items = Vec::new();
    let mut left = max;
    let mut last_batch = LastBatch::default();
    // All reads use one version, so that a concurrent trim cannot make them fail.
    for (log, version, Range { start, end }) in live_ranges(core, progress.segment, progress.group)
    {
        // An unreadable entry retains this segment and all later ones until it is abandoned.
        // The count is limited too, because empty entries do not use up the byte limit.
        let end = end.min(start.saturating_add(BATCH_ENTRIES_MAX.max(max / ENTRY_COST)));
        let mut stored = read_stored(&log, &version, start..end, left, progress.scanned.as_ref());
        let mut cached_copy =
            |index| log.read_cached_copy(&*core.fs, (&version, index), &mut last_batch);
        if stored.entries().is_empty() {
            // After an error, the entry stays where it is, and is not abandoned below.
            let copies = (start..end).map_while(|index| cached_copy(index).ok()?);
            stored = take_within(&log, copies, left, ENTRY_COST);
        }
        let entries = stored.entries();
        let mut cost = entries.iter().map(|entry| entry.payload.len() as u64 + ENTRY_COST).sum();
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
                items.push(RewriteItem::new(log, &version, RewriteContent::Abandoned(faulty)));
            }
        } else {
            items.push(RewriteItem::new(log, &version, RewriteContent::Entries(stored, vec![])));
        }
        left = left.saturating_sub(cost);
        if left == 0 || is_unfinished || items.len() == BATCH_GROUPS_MAX {
            break;
        }
    }
    items
}

/// Reads the leading live entries of `indexes`, up to the first error or `max` bytes of payloads.
pub(super) fn read_stored(
    log: &Arc<PublishedLog>,
    version: &Arc<Version>,
    indexes: Range<Index>,
    max: u64,
    scanned: Option<&ScannedEntries>,
) -> StoredEntries {
    let mut unscanned = None;
    let entries = indexes.clone().map_while(|index| {
        // Once the reader has started, it supplies all remaining entries in order.
        let scanned = scanned.filter(|_| unscanned.is_none());
        let read =
            || Entries::new(Arc::clone(log), Arc::clone(version), index..indexes.end, max).stored();
        let found = scanned.and_then(|scanned| scanned.get(log, version, index));
        found.or_else(|| unscanned.get_or_insert_with(read).next()?.ok())
    });
    take_within(log, entries, max, 0)
}

/// Takes the first of `entries`, and more while their payloads, each with `overhead`, fit in `max`.
fn take_within(
    log: &PublishedLog,
    entries: impl Iterator<Item = StoredEntry>,
    max: u64,
    overhead: u64,
) -> StoredEntries {
    let mut all = StoredEntries::new(log.mode);
    let mut len = 0;
    for stored in entries {
        len += stored.entry.payload.len() as u64 + overhead;
        if len > max && !all.entries().is_empty() {
            break;
        }
        all.push(stored);
    }
    all
}

#[cfg(test)]
mod tests;
