//! Holds back the writes that would let disk usage grow without bound. This module does no I/O.
//!
//! The background worker normally keeps up with the application. If it does not, a write runs steps
//! of reclamation itself, and `try_write` returns `WouldBlock` until another thread has run them.
//!
//! | Write | Waits if | Until |
//! |---|---|---|
//! | entries | at the start of the active segment, the segments exceeded their bound and were growing | twice its length of old segments is rewritten |
//! | other writes | that holds, and they have filled a sixteenth of the segment | then too |
//! | a snapshot mark | its group has two marks since its snapshots were last deleted | they are deleted |
//!
//! Reclamation advances in whole batches. What it does beyond a write's cost is *credit*, which
//! admits later writes. A `try_write` whose credit others keep taking is admitted without it, and the
//! next calls of `try_write` wait until that debt is paid.
//!
//! INVARIANT: every wait ends after work in proportion to the write and the debt, even if that work
//! fails.

use std::{collections::BTreeMap, ops::RangeInclusive};

use crate::{
    batch::{PAGE, groups::GroupNumber},
    core::reserve::SpaceRequest,
    group::SpaceClass,
    layout::SegmentId,
    space::plan::{behind_len, tolerated_len},
    stream::{Stream, WriteLen},
};

/// Writes wait once the planner has been behind by this many segments.
const SPARE_SEGMENTS: u64 = 4;
/// A large trim leaves the segments far above their bound. While the worker deletes them, they
/// count as growing only once they exceed their lowest size by this many segments.
const GROWTH_SEGMENTS: u64 = 2;
/// The bytes of old segments that are rewritten for each byte that a throttled application writes.
pub(crate) const COST_FACTOR: u64 = 2;
/// Writes without entries may fill a segment divided by this number without credit, so that
/// elections continue.
const PASSING_DIVISOR: u64 = 16;
/// The marks that a group may write before its obsolete snapshots have to be deleted.
const MARKS_MAX: u32 = 2;

/// The number of marks of each group whose obsolete snapshots may still exist.
pub(crate) type MarkCounts = BTreeMap<GroupNumber, u32>;

/// The reclamation that a write has to wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Backlog {
    /// This many bytes of old segments.
    Segments(u64),
    /// The obsolete snapshots of this group.
    Snapshots(GroupNumber),
}

/// The writer lock protects this state.
#[derive(Debug, Default)]
pub(crate) struct Throttle {
    /// The live bytes when they were last measured.
    pub(crate) live: u64,
    /// The planner's budget at that time.
    pub(crate) budget: u64,
    /// The size of the segments above which writes wait.
    limit: u64,
    /// The newest segment whose first write was checked against that limit.
    checked: SegmentId,
    is_exceeded: bool,
    /// Negative after a write that has not paid.
    credit: i64,
    /// The sum of all credit so far.
    pub(crate) credited: u64,
    /// What writes without entries may still cost in the checked segment, without credit.
    allowance: u64,
    marks: MarkCounts,
}

impl Throttle {
    /// The credit that a write needs and does not have, or `None` if it need not wait.
    #[inline(always)]
    pub(crate) fn owed(&mut self, stream: &Stream, request: SpaceRequest) -> Option<u64> {
        let SpaceRequest { class, len, .. } = request;
        if stream.active().id() > self.checked {
            self.check_segments(stream);
        }
        if !self.is_exceeded || self.passes(class, cost(len)) {
            return None;
        }
        Some(cost(len)).filter(|cost| self.missing_credit(cost + COST_FACTOR * len.reserved) > 0)
    }

    /// Records the admission of a write that has not done its reclamation itself.
    #[inline(always)]
    pub(crate) fn charge(&mut self, class: SpaceClass, len: WriteLen) {
        if !self.is_exceeded || class == SpaceClass::Rewrite {
            return;
        }
        match self.passes(class, cost(len)) {
            true => self.allowance = self.allowance.saturating_sub(cost(len)),
            false => self.credit = self.credit.saturating_sub_unsigned(cost(len)),
        }
    }

    fn passes(&self, class: SpaceClass, cost: u64) -> bool {
        match class {
            SpaceClass::Entries => false,
            SpaceClass::Rewrite | SpaceClass::Borrowing => true,
            SpaceClass::Vote | SpaceClass::Trim | SpaceClass::Reclaim => cost <= self.allowance,
        }
    }

    /// Updates the limit, and compares the sealed segments with it.
    #[cold]
    fn check_segments(&mut self, stream: &Stream) {
        let size = stream.segment_len();
        let len: u64 = stream.chain().iter().rev().skip(1).map(|sealed| sealed.disk_len()).sum();
        let bound = behind_len(self.live, size, self.budget) + SPARE_SEGMENTS * size;
        self.limit = self.limit.min(len + GROWTH_SEGMENTS * size).max(bound);
        self.checked = stream.active().id();
        // Without a worker, the application decides when to reclaim segments.
        self.is_exceeded = stream.options.background && len > self.limit;
        self.allowance = COST_FACTOR * size / PASSING_DIVISOR;
        if !self.is_exceeded {
            self.credit = 0;
        }
    }

    /// The bytes of segments that the last measurement would not keep without its budget.
    pub(crate) fn tolerated_len(&self, stream: &Stream) -> u64 {
        let len = stream.chain().iter().map(|segment| segment.disk_len()).sum();
        tolerated_len(len, self.live, stream.segment_len(), self.budget)
    }

    /// The bytes that reclamation has to process before a write of this `cost` has its credit.
    pub(crate) const fn missing_credit(&self, cost: u64) -> u64 {
        if self.is_exceeded { cost.saturating_add_signed(self.credit.saturating_neg()) } else { 0 }
    }

    /// Records reclamation that no write has used. Only a throttled log saves it up.
    pub(crate) const fn add_credit(&mut self, len: u64) {
        if self.is_exceeded {
            self.credit = self.credit.saturating_add_unsigned(len);
            self.credited = self.credited.wrapping_add(len);
        }
    }

    /// Whether a new mark of the group has to wait.
    pub(crate) fn holds_mark(&self, group: GroupNumber) -> bool {
        self.marks.get(&group).is_some_and(|count| *count >= MARKS_MAX)
    }

    pub(crate) fn record_mark(&mut self, group: GroupNumber) {
        *self.marks.entry(group).or_default() += 1;
    }

    pub(crate) fn marks(&self, groups: RangeInclusive<GroupNumber>) -> MarkCounts {
        self.marks.range(groups).map(|(group, count)| (*group, *count)).collect()
    }

    /// Records an attempt to delete the snapshots that the `handled` marks have made obsolete.
    pub(crate) fn release_marks(&mut self, handled: &MarkCounts) {
        for (group, handled) in handled {
            if let Some(count) = self.marks.remove(group).filter(|count| count > handled) {
                self.marks.insert(*group, count - handled);
            }
        }
    }
}

/// The credit that a write needs. A marker starts in a new page.
fn cost(len: WriteLen) -> u64 {
    COST_FACTOR * (len.batch as u64 + len.marker.map_or(0, |len| len as u64 + PAGE))
}

#[cfg(test)]
mod tests;
