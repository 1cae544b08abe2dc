//! Measures the live data in each segment, for the planner (`space::plan`).

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    ops::Range,
    sync::Arc,
};

use crate::{
    batch::groups::GroupNumber,
    core::{Core, Writer},
    cpu::yielding::yield_if_due,
    entry::Index,
    envelope::Encoding,
    error::{Error, Result},
    group::Version,
    layout::SegmentId,
    read::{LogReader, block_shares::excess_len_max, published::PublishedLog},
    space::{SegmentUsage, Usage, disk::DiskState, plan::usable_budget},
};

/// The first index that each of some groups would keep.
pub(super) type Trims = BTreeMap<GroupNumber, Index>;

/// The live bytes of the partly trimmed batches that the last measurement has read, by group,
/// segment and offset of their row, and index range.
pub(super) type RowLens = BTreeMap<(GroupNumber, SegmentId, u32, Index, Index), u64>;

impl Usage {
    /// Measures all groups. This takes milliseconds with many groups, so it runs without the lock.
    pub(crate) fn measure(core: &Core) -> Self {
        let mut usage = Self::without_live_data(core);
        for log in core.logs().iter() {
            yield_if_due();
            let Version { state, index, .. } = &*log.version();
            index.live_bytes(state.first..state.next, &|_| None, |id, len| usage.add(id, len));
        }
        usage.recorded(core)
    }

    /// Like [`Self::measure`], but reads the live entries of each partly trimmed batch instead of
    /// estimating their size. It reads only the batches that `known` lacks, and updates it.
    pub(super) fn measure_exactly(core: &Core, known: &mut RowLens) -> Self {
        // In this order, no group with entries in those segments is missed.
        let usage = Self::without_live_data(core);
        usage.with_entries(&core.logs(), &Trims::new(), known).recorded(core)
    }

    /// Derives an upper bound for the current usage from an earlier measurement, without visiting
    /// any group: all bytes written since then count as live, and no trim counts. Returns `None` if
    /// a segment has been added or freed.
    pub(super) fn upper_bound(&self, core: &Core) -> Option<Self> {
        let mut usage = Self::without_live_data(core);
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

    /// Raises the live bytes after `trims` to what a rewrite can take at most, for a decision that
    /// gives up space of the rewrite pool. The [shares of blocks](crate::read::block_shares) may be
    /// too low, so this scans the oldest packed segments with live entries, for about `scan_len`
    /// bytes. The others count in full.
    pub(super) fn worst_case(mut self, core: &Core, trims: &Trims, mut scan_len: u64) -> Self {
        let first_of = |log: &PublishedLog| trims.get(&log.number).copied().unwrap_or(0);
        let chain = core.writer().stream.chain().to_vec();
        for segment in chain.iter().filter(|it| it.header.encoding == Encoding::Packed) {
            if let Ok(at) = self.segments.binary_search_by_key(&segment.id(), |it| it.id)
                && let SegmentUsage { end, live: live @ 1.., .. } = self.segments[at]
            {
                let overhead = segment.header.initial_synced_len.min(self.layout.overhead());
                let mut excess = end.saturating_sub(overhead + live);
                // The scan can only tighten this bound, so it may fail.
                if scan_len > 0 {
                    match excess_len_max(segment, end, &core.logs(), first_of) {
                        Ok(len) => excess = excess.min(len),
                        Err(error) => self.has_failed_read |= matches!(error, Error::Io { .. }),
                    }
                }
                scan_len = scan_len.saturating_sub(end);
                self.segments[at].live += excess;
            }
        }
        self
    }

    /// Adds the exact length of the entries that `logs` would have after the `trims`.
    pub(super) fn with_entries(
        mut self,
        logs: &[Arc<PublishedLog>],
        trims: &Trims,
        known: &mut RowLens,
    ) -> Self {
        let current = RefCell::new(RowLens::new());
        let has_failed_read = Cell::new(false);
        let record =
            |error: &Error| has_failed_read.update(|had| had || matches!(error, Error::Io { .. }));
        for log in logs {
            yield_if_due();
            let Version { state, index, .. } = &*log.version();
            let first = trims.get(&log.number).map_or(state.first, |first| state.first.max(*first));
            let reader = LogReader { published: Arc::clone(log) };
            // After an error, the row counts with its estimate.
            let read_row = |indexes: Range<Index>| {
                let (start, end) = (indexes.start, indexes.end);
                let at = index.row_locations(start, end).inspect_err(record).ok()?.pop()?;
                let key = (log.number, at.segment.id(), at.row.offset, start, end);
                let read = || reader.stored_lens(indexes).sum::<Result<u64>>();
                let len = known.get(&key).copied().or_else(|| read().inspect_err(record).ok())?;
                current.borrow_mut().insert(key, len);
                Some(len)
            };
            let live = first.min(state.next)..state.next;
            index.live_bytes(live, &read_row, |id, len| self.add(id, len));
        }
        self.has_failed_read |= has_failed_read.get();
        *known = current.into_inner();
        self
    }

    /// Adds live bytes to a segment, unless that is obsolete or newer than the measurement.
    fn add(&mut self, id: SegmentId, bytes: u64) {
        if let Ok(at) = self.segments.binary_search_by_key(&id, |segment| segment.id) {
            let segment = &mut self.segments[at];
            segment.live = segment.live.saturating_add(bytes).min(segment.len);
        }
    }

    /// Adds the budget, and tells the throttle about that and the live data.
    fn recorded(mut self, core: &Core) -> Self {
        self.budget = current_budget(core);
        let throttle = &mut core.writer().throttle;
        throttle.live = self.live();
        throttle.budget = self.budget;
        self
    }

    /// The current segments, as if no entry were live.
    pub(super) fn without_live_data(core: &Core) -> Self {
        let writer = core.writer();
        let Writer { stream, retention, space, last_written, .. } = &*writer;
        let layout = space.layout(stream);
        let end = stream.offsets().end();
        let chain = stream.chain().iter().filter(|segment| segment.id() >= retention.oldest());
        let segments = chain.map(|segment| {
            let (len, end) = segment.sealed().map_or((end, end), |it| (segment.disk_len(), it.len));
            SegmentUsage { id: segment.id(), len, end, live: 0 }
        });
        let is_copied =
            space.is_using_standby() || end <= layout.overhead() + layout.copied_len_max();
        let reserved_len = if space.is_full() { 0 } else { space.reserved_len(stream) };
        let usage = Self {
            layout,
            segments: segments.collect(),
            last_written: *last_written,
            budget: 0,
            // A successor would be extended for the waiting writes again.
            unused: stream.unused_len().saturating_sub(reserved_len),
            can_seal: !space.is_full() || !is_copied,
            has_new_garbage: retention.awaits_rotation(),
            has_failed_read: false,
            uncertain: None,
        };
        drop(writer);
        debug_assert!(usage.segments.is_sorted_by(|a, b| a.id < b.id), "unsorted chain: {usage:?}");
        usage
    }
}

/// The part of `Options::space_budget` that applies now.
pub(super) fn current_budget(core: &Core) -> u64 {
    let wanted = core.options.space_budget;
    // The reported free space omits quotas, which only a failed allocation reveals.
    if wanted == 0 || core.writer().space.disk() != DiskState::Available {
        return 0;
    }
    usable_budget(wanted, core.fs.free_space().unwrap_or(0), core.segment_len())
}

#[cfg(test)]
mod tests;
