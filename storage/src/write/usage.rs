//! Measures the live data in each segment, and decides which segment is worth rewriting.
//!
//! Segments can only be deleted oldest first. To free a mostly dead segment, the log must therefore
//! also rewrite the live entries of all older ones.
//!
//! INVARIANT: while the disk has room, no segment is rewritten that is newer than the application's
//! last write. An idle store therefore stops rewriting.

use std::{ops::Range, sync::Arc};

use crate::{
    entry::Index,
    group::{Version, index::Level},
    layout::SegmentId,
    options::Options,
    read::{LogReader, published::PublishedLog},
    write::{Wal, full::pool_size::RewriteCost},
};

/// Segments may occupy this multiple of the live data, plus two segments, before a rewrite.
const SPACE_FACTOR: u64 = 2;
/// A segment is rewritten earlier if its live data is at most its capacity divided by this number,
/// because that is cheap.
const CHEAP_DIVISOR: u64 = 16;

/// A segment's capacity counts as at least its length divided by this number.
const CAPACITY_MIN_DIVISOR: u64 = 8;
/// No rewrite is due in a store with at most the capacity of this many segments.
const SMALL_STORE_SEGMENTS: u64 = 3;
/// A pass is worthwhile only if it rewrites at most this many quarters of the bytes that it frees.
const COST_MAX_QUARTERS: u64 = 3;

/// The groups whose memory a measurement requests together.
const PREFETCHED_GROUPS: usize = 32;

/// The most live bytes of a *small* log, whose files follow its data instead of its past writes.
pub(super) const fn small_len_max(options: &Options) -> u64 {
    options.segment_size / 16
}

/// One segment's use of the disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct SegmentUsage {
    pub(super) id: SegmentId,
    /// The disk space that deleting it frees.
    pub(super) len: u64,
    /// The bytes that were written to it. 0 for the active segment.
    sealed_len: u64,
    /// The estimated bytes needed to rewrite its live entries; 0 only if it has none.
    pub(super) live: u64,
}

/// The segments that are not obsolete yet, oldest first. The last one is the active segment.
#[derive(Clone, Debug)]
pub(super) struct Usage {
    segments: Vec<SegmentUsage>,
    segment_size: u64,
    /// The headers, State and first marker of a new segment.
    overhead: u64,
    /// The segment reserve, which entries leave free.
    reserve: u64,
    standby_len: u64,
    /// Whether the format allows rewrites. If not, only a segment without live entries can be
    /// freed.
    can_rewrite: bool,
    last_written: SegmentId,
}

impl Usage {
    /// Measures all groups. This takes milliseconds with many groups, so it runs without the lock.
    pub(super) fn measure(wal: &Wal) -> Self {
        let mut usage = Self::without_live_data(wal);
        usage.add_entries(&wal.logs(), |_, _| None, |_| 0);
        usage.recorded(wal)
    }

    /// Like [`Self::measure`], but reads the live entries of each partly trimmed batch instead of
    /// estimating their size, and counts the header of each change of term or tag.
    pub(super) fn measure_exactly(wal: &Wal) -> Self {
        Self::measure_after_trims(wal, |_| 0).recorded(wal)
    }

    /// Like [`Self::measure_exactly`], as if each log were trimmed to the index `first_of` it.
    pub(super) fn measure_after_trims(
        wal: &Wal,
        first_of: impl Fn(&PublishedLog) -> Index,
    ) -> Self {
        // In this order, no group with entries in those segments is missed.
        let usage = Self::without_live_data(wal);
        usage.with_exact_entries(&wal.logs(), first_of)
    }

    /// The live bytes that trimming each of `logs` to the index `first_of` it would drop.
    pub(super) fn dropped_by_trims(
        wal: &Wal,
        logs: &[Arc<PublishedLog>],
        first_of: impl Fn(&PublishedLog) -> Index,
    ) -> u64 {
        let usage = Self::without_live_data(wal);
        let before = usage.clone().with_exact_entries(logs, |_| 0).live();
        before.saturating_sub(usage.with_exact_entries(logs, first_of).live())
    }

    /// Derives an upper bound for the current usage from an earlier measurement, without visiting
    /// any group: all bytes written since then count as live, and no trim counts. Returns `None` if
    /// a segment has been added or freed.
    pub(super) fn upper_bound(&self, wal: &Wal) -> Option<Self> {
        let mut usage = Self::without_live_data(wal);
        if !usage.segments.iter().map(|s| s.id).eq(self.segments.iter().map(|s| s.id)) {
            return None;
        }
        for (segment, earlier) in usage.segments.iter_mut().zip(&self.segments) {
            segment.live = earlier.live;
        }
        let active = usage.segments.last_mut()?;
        active.live += active.len.checked_sub(self.segments.last()?.len)?;
        Some(usage)
    }

    fn with_exact_entries(
        mut self,
        logs: &[Arc<PublishedLog>],
        first_of: impl Fn(&PublishedLog) -> Index,
    ) -> Self {
        let read_row = |log: &Arc<PublishedLog>, indexes| {
            let reader = LogReader { published: Arc::clone(log) };
            reader.stored_lens(indexes).map(Result::ok).sum()
        };
        self.add_entries(logs, read_row, &first_of);
        for log in logs {
            let Version { state, index, .. } = &*log.version();
            index.run_header_bytes(first_of(log).max(state.first), |id, len| self.add(id, len));
        }
        self
    }

    /// Adds live bytes to a segment, unless that is obsolete or newer than the measurement.
    fn add(&mut self, id: SegmentId, bytes: u64) {
        if let Ok(at) = self.segments.binary_search_by_key(&id, |segment| segment.id) {
            let segment = &mut self.segments[at];
            segment.live = segment.live.saturating_add(bytes).min(segment.len);
        }
    }

    /// Tells the throttle how much data is live.
    fn recorded(self, wal: &Wal) -> Self {
        wal.writer().throttle.record_live(self.live());
        self
    }

    /// The current segments, as if no entry were live.
    fn without_live_data(wal: &Wal) -> Self {
        let mut writer = wal.writer();
        let chain = writer.stream.chain().iter().filter(|s| s.id() >= writer.retention.oldest());
        let segments = chain.map(|s| SegmentUsage {
            id: s.id(),
            len: s.disk_len(),
            sealed_len: s.sealed().map_or(0, |sealed| sealed.len),
            live: 0,
        });
        let mut usage = Self {
            segments: segments.collect(),
            segment_size: writer.stream.segment_len(),
            overhead: writer.space.segment_overhead(),
            reserve: writer.stream.reserve(),
            standby_len: writer.space.ballast().standby_len(),
            can_rewrite: writer.format().can_rewrite(),
            last_written: writer.last_written,
        };
        if let Some(active) = usage.segments.last_mut() {
            // Its preallocated space is not garbage.
            active.len = writer.stream.offsets().end();
        }
        drop(writer);
        debug_assert!(usage.segments.is_sorted_by(|a, b| a.id < b.id), "unsorted chain: {usage:?}");
        usage
    }

    fn add_entries(
        &mut self,
        logs: &[Arc<PublishedLog>],
        partial_row: impl Fn(&Arc<PublishedLog>, Range<Index>) -> Option<u64>,
        first_of: impl Fn(&PublishedLog) -> Index,
    ) {
        for (log, version) in logs.chunks(PREFETCHED_GROUPS).flat_map(prefetched) {
            let Version { state, index, .. } = &*version;
            index.live_bytes(
                first_of(log).min(state.next).max(state.first)..state.next,
                &|indexes| partial_row(log, indexes),
                |id, bytes| self.add(id, bytes),
            );
        }
    }

    fn sealed(&self) -> &[SegmentUsage] {
        self.segments.split_last().map_or(&[], |(_, sealed)| sealed)
    }

    /// The number of sealed segments before the first live entry.
    pub(super) fn dead_count(&self) -> usize {
        self.sealed().iter().take_while(|segment| segment.live == 0).count()
    }

    /// The part of a segment of `len` bytes that entries can use. A rewrite cannot free the rest,
    /// so counting it as garbage would rewrite a store with a large State after every write.
    fn capacity_of(&self, len: u64) -> u64 {
        len.saturating_sub(self.overhead).max(len / CAPACITY_MIN_DIVISOR)
    }

    /// The capacity of the segments from the first live entry on, and the live bytes in the sealed
    /// ones among them.
    fn totals(&self) -> (u64, u64) {
        let needed = &self.segments[self.dead_count()..];
        let capacity = needed.iter().map(|s| self.capacity_of(s.len.max(self.segment_size))).sum();
        (capacity, self.sealed().iter().map(|segment| segment.live).sum())
    }

    pub(super) fn live(&self) -> u64 {
        self.segments.iter().map(|segment| segment.live).sum()
    }

    /// The measurement of the segment that [`Self::due`] selects.
    pub(super) fn due_usage(&self) -> Option<SegmentUsage> {
        let id = self.due()?;
        self.segments.iter().find(|segment| segment.id == id).copied()
    }

    /// Whether the segments occupy more than `times` their usual limit.
    pub(super) fn exceeds_limit(&self, times: u64) -> bool {
        self.room(times).is_none()
    }

    /// The first active segment with which [`Self::exceeds_limit`] holds, if nothing is freed.
    pub(super) fn first_segment_over_limit(&self, times: u64) -> Option<SegmentId> {
        let count = self.room(times).map_or(0, |room| room / self.segment_size + 1);
        Some(self.segments.last()?.id.saturating_add(count))
    }

    /// The bytes by which the segments can grow within `times` their usual limit.
    pub(super) fn room(&self, times: u64) -> Option<u64> {
        let (_, live) = self.totals();
        let size = self.segment_size;
        let needed = &self.segments[self.dead_count()..];
        let on_disk: u64 = needed.iter().map(|segment| segment.len.max(size)).sum();
        (times * (SPACE_FACTOR * live + 2 * size)).checked_sub(on_disk)
    }

    /// Whether a rewrite of all sealed segments would free at least half as much as it copies.
    /// Otherwise the new segments could exceed the limit too, and be rewritten after every write.
    fn has_enough_garbage(&self) -> bool {
        let (_, live) = self.totals();
        let written: u64 = self.sealed()[self.dead_count()..].iter().map(|s| s.sealed_len).sum();
        // Large entries may leave half of each new segment empty.
        let count = 2 * live / self.capacity_of(self.segment_size - self.reserve) + 1;
        written > live + live / 2 + count * self.overhead
    }

    /// The segment to rewrite next while the disk has room, or `None` if no rewrite is worthwhile.
    pub(super) fn due(&self) -> Option<SegmentId> {
        let oldest = self.sealed().get(self.dead_count())?;
        let (capacity, live) = self.totals();
        let size = self.capacity_of(self.segment_size);
        let is_cheap = oldest.live <= size / CHEAP_DIVISOR && capacity > live + 2 * size;
        let is_small = capacity + self.dead_count() as u64 * size <= SMALL_STORE_SEGMENTS * size;
        let is_allowed = self.can_rewrite && oldest.id <= self.last_written;
        let is_needed = self.exceeds_limit(1) && self.has_enough_garbage();
        (is_allowed && !is_small && (is_cheap || is_needed)).then_some(oldest.id)
    }

    /// The segment to empty next on a full disk. It is the oldest one after the dead segments, if
    /// it starts a run of segments of which at least a quarter is garbage.
    pub(super) fn due_on_full_disk(&self) -> Option<SegmentUsage> {
        self.start_of_run(|cost, freed| cost <= freed / 4 * COST_MAX_QUARTERS)
    }

    /// Like [`Self::due_on_full_disk`], for a run with `len` bytes of garbage, however long it is.
    pub(super) fn due_to_free(&self, len: u64) -> Option<SegmentUsage> {
        self.start_of_run(|cost, freed| cost + len <= freed)
    }

    /// The oldest segment after the dead ones, if `accepts` a run that starts there. That is given
    /// the bytes that emptying the run would write, and those that it would free.
    fn start_of_run(&self, accepts: impl Fn(u64, u64) -> bool) -> Option<SegmentUsage> {
        let needed = &self.segments[self.dead_count()..];
        let mut freed = 0;
        let mut cost = 0;
        let mut movable = needed.iter().take_while(|segment| self.can_rewrite || segment.live == 0);
        let is_worthwhile = movable.any(|segment| {
            freed += segment.len.saturating_sub(self.overhead);
            cost += segment.live;
            // The last rotation of a pass may leave a standby file partly unused.
            accepts(cost, freed)
                && freed.saturating_sub(cost) > self.standby_len.min(self.segment_size / 2)
        });
        if is_worthwhile { needed.first().copied() } else { None }
    }

    /// The cost of rewriting each segment, after `added` live bytes are written to the active one.
    pub(super) fn rewrite_costs(&self, added: u64) -> Vec<RewriteCost> {
        let sealed = self.sealed().iter().map(|segment| RewriteCost {
            written: segment.live.min(segment.sealed_len.saturating_sub(self.overhead)),
            freed: segment.len,
        });
        let active = self
            .segments
            .last()
            .map(|active| RewriteCost { written: active.live + added, freed: active.len + added });
        sealed.chain(active).collect()
    }
}

/// Returns the logs with their versions, after it has started to load what a measurement reads.
fn prefetched(logs: &[Arc<PublishedLog>]) -> Vec<(&Arc<PublishedLog>, Arc<Version>)> {
    logs.iter().for_each(PublishedLog::prefetch);
    logs.iter().for_each(|log| log.prefetch_version());
    let all: Vec<_> = logs.iter().map(|log| (log, log.version())).collect();
    for level in [Level::Root, Level::Items] {
        all.iter().for_each(|(_, version)| version.index.prefetch_spans(level));
    }
    all
}

#[cfg(test)]
mod tests;
