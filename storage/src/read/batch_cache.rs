//! Recent batches in memory: what a reader finds without the disk, and what must be written again
//! should the segment they are in fail.
//!
//! Above: `write` and `read`. Below: memory.
//! INVARIANT: a batch stays until a failed writeback can no longer harm it: until it is durable and
//! ends at or before the last block of the file system that is durable whole. The option `recent_max`
//! bounds the rest.

use std::{collections::VecDeque, sync::Arc};

use crate::{
    batch::{groups::GroupNumber, vectored::CachedBytes},
    group::Version,
    layout::SegmentId,
};

/// A place up to which everything is proven durable: where a successor would take over.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DurablePoint {
    pub(crate) end: u64,
    /// Sequence of the last batch before it.
    pub(crate) seq: u64,
}

/// A batch as it stands in a segment.
#[derive(Clone, Debug)]
pub(crate) struct CachedBatch {
    pub(crate) segment: SegmentId,
    pub(crate) offset: u64,
    pub(crate) end: u64,
    pub(crate) seq: u64,
    /// The whole batch, padding included.
    pub(crate) bytes: CachedBytes,
    pub(crate) before: ReplacedVersions,
}

/// The versions that a batch replaced, with the numbers of their groups; nearly all replace one.
///
/// Who wants to know a group's log as of a place looks for the first batch of the group behind that; if there
/// is none, it is the newest version.
#[derive(Clone, Debug)]
pub(crate) enum ReplacedVersions {
    One((GroupNumber, Arc<Version>)),
    Many(Vec<(GroupNumber, Arc<Version>)>),
}

impl Default for ReplacedVersions {
    fn default() -> Self {
        Self::Many(Vec::new())
    }
}

impl ReplacedVersions {
    pub(crate) const fn one(number: GroupNumber, version: Arc<Version>) -> Self {
        Self::One((number, version))
    }

    /// Adds the log of another group before the batch. One that begins with the batch was empty.
    pub(crate) fn and(&mut self, number: GroupNumber, version: Arc<Version>) {
        match self {
            Self::Many(all) if all.is_empty() => *self = Self::one(number, version),
            Self::Many(all) => all.push((number, version)),
            Self::One(first) => *self = Self::Many(vec![first.clone(), (number, version)]),
        }
    }

    pub(crate) fn all(&self) -> &[(GroupNumber, Arc<Version>)] {
        match self {
            Self::One(one) => std::slice::from_ref(one),
            Self::Many(all) => all,
        }
    }

    fn all_mut(&mut self) -> &mut [(GroupNumber, Arc<Version>)] {
        match self {
            Self::One(one) => std::slice::from_mut(one),
            Self::Many(all) => all,
        }
    }
}

/// Batches in the order in which they were written.
#[derive(Debug)]
pub(crate) struct BatchCache {
    kept: VecDeque<CachedBatch>,
    bytes: u64,
    /// The segment that is written.
    active: SegmentId,
    /// Its last batch that is no longer here, or State.
    base: DurablePoint,
    /// It is State: all batches of the segment are here.
    whole: bool,
    /// No batch of the active segment is evicted, because a successor will replace that segment.
    pub(crate) keeps_active: bool,
}

impl BatchCache {
    /// The batches `again` after `base` in the segment `active`; whether they are the whole of it.
    pub(crate) fn new(
        active: SegmentId,
        base: DurablePoint,
        again: Vec<CachedBatch>,
        whole: bool,
    ) -> Self {
        let bytes = again.iter().map(weight).sum();
        Self { kept: again.into(), bytes, active, base, whole, keeps_active: false }
    }

    pub(crate) fn push(&mut self, kept: CachedBatch) {
        self.bytes += weight(&kept);
        self.kept.push_back(kept);
    }

    /// Drops the oldest batches over `max` bytes, as far as they are safe on disk: those of older
    /// segments, and those that end at or before `safe`. Returns them.
    pub(crate) fn evict(&mut self, max: u64, safe: u64) -> Vec<CachedBatch> {
        let mut gone = Vec::new();
        while self.bytes > max
            && let Some(kept) = self.pop(safe)
        {
            gone.push(kept);
        }
        self.begin_behind(gone.last());
        gone
    }

    /// The same of the oldest one.
    pub(crate) fn evict_one(&mut self, max: u64, safe: u64) -> Option<CachedBatch> {
        let gone = if self.is_over(max) { self.pop(safe)? } else { return None };
        self.begin_behind(Some(&gone));
        Some(gone)
    }

    /// Whether there is something to evict.
    pub(crate) const fn is_over(&self, max: u64) -> bool {
        self.bytes > max
    }

    /// Takes out the versions before all batches of older segments, for the caller to drop where nobody waits
    /// for it: nobody asks for them any more, and they hold files that nothing else needs.
    pub(crate) fn take_versions(&mut self) -> Vec<ReplacedVersions> {
        let mut gone = Vec::new();
        let old = self.kept.iter_mut().take_while(|kept| kept.segment < self.active);
        for kept in old.filter(|kept| !kept.before.all().is_empty()) {
            self.bytes -= weight(kept);
            gone.push(std::mem::take(&mut kept.before));
            self.bytes += weight(kept);
        }
        gone
    }

    /// Lets go of the files before `oldest`, which go: the versions that must stay hold them. Whatever stood there
    /// was trimmed, truncated or carried by a batch that is here or older.
    pub(crate) fn release_before(&mut self, oldest: SegmentId) {
        let here = self.kept.iter_mut().rev().take_while(|kept| kept.segment >= self.active);
        for (_, before) in here.flat_map(|kept| kept.before.all_mut()) {
            if before.index.oldest().is_some_and(|held| held < oldest) {
                Arc::make_mut(before).index.release_before(oldest);
            }
        }
    }

    /// Forgets all batches, so that readers ask the disk.
    #[cfg(test)]
    pub(crate) fn clear(&mut self) {
        self.kept.clear();
        self.bytes = 0;
    }

    /// Takes the oldest batch, if it is safe on disk.
    fn pop(&mut self, safe: u64) -> Option<CachedBatch> {
        let front = self.kept.front()?;
        if front.segment >= self.active && (front.end > safe || self.keeps_active) {
            return None;
        }
        self.bytes -= weight(front);
        self.kept.pop_front()
    }

    /// Notes the last batch that left.
    fn begin_behind(&mut self, last: Option<&CachedBatch>) {
        if let Some(last) = last.filter(|last| last.segment == self.active) {
            self.base = DurablePoint { end: last.end, seq: last.seq };
            self.whole = false;
        }
    }

    /// The batches of the active segment, in order.
    fn of_active(&self) -> impl Iterator<Item = &CachedBatch> {
        self.kept.iter().skip_while(|kept| kept.segment < self.active)
    }

    /// P, the end of the last batch that ends at or before `limit`; never before State. And the batches
    /// after it.
    pub(crate) fn since(&self, limit: u64) -> (DurablePoint, Vec<CachedBatch>) {
        let last = self.of_active().take_while(|kept| kept.end <= limit).last();
        let p = last.map_or(self.base, |last| DurablePoint { end: last.end, seq: last.seq });
        let again = self.of_active().skip_while(|kept| kept.end <= p.end).cloned().collect();
        (p, again)
    }

    /// State of the active segment and all of its batches. None where they are more than `max` bytes, or
    /// not all here.
    pub(crate) fn all(&self, max: u64) -> Option<(DurablePoint, Vec<CachedBatch>)> {
        let len: u64 = self.of_active().map(|kept| kept.bytes.len() as u64).sum();
        (self.whole && len <= max).then(|| (self.base, self.of_active().cloned().collect()))
    }

    /// The log goes on in the segment `next`, whose State is `base`. What stood behind `end` in the
    /// segment before stands there now: `moved`.
    pub(crate) fn switch_segment(
        &mut self,
        end: u64,
        (next, base): (SegmentId, DurablePoint),
        moved: Vec<CachedBatch>,
    ) {
        while self.kept.back().is_some_and(|k| k.segment == self.active && k.offset >= end) {
            self.bytes -= self.kept.pop_back().as_ref().map_or(0, weight);
        }
        (self.active, self.base, self.whole) = (next, base, true);
        moved.into_iter().for_each(|kept| self.push(kept));
    }

    /// The batch at or behind `offset` of `segment`, before `end`, that `holds` accepts first. Nothing
    /// after sequence `seq` is looked at: a reader's version knows nothing of it.
    pub(crate) fn find<T>(
        &self,
        segment: SegmentId,
        (offset, end): (u64, u64),
        seq: u64,
        mut holds: impl FnMut(&CachedBatch) -> Option<T>,
    ) -> Option<T> {
        let at = self.kept.partition_point(|k| (k.segment, k.offset) < (segment, offset));
        self.kept
            .range(at..)
            .take_while(|k| k.segment == segment && k.offset < end && k.seq <= seq)
            .find_map(&mut holds)
    }
}

/// Bytes of memory that a batch takes, the versions included that it replaced.
fn weight(kept: &CachedBatch) -> u64 {
    kept.bytes.len() as u64 + 512 * kept.before.all().len().max(1) as u64
}
