//! Holds back the writes that would let disk usage grow without bound. This module does no I/O.
//!
//! The background worker normally keeps up with the application. If it does not, a write runs steps
//! of reclamation itself, and `try_write` returns `WouldBlock` until the worker has run them.
//!
//! | Write | Waits if | Until |
//! |---|---|---|
//! | entries | at the start of a segment, the segments exceed their bound and are growing | two old segments are rewritten |
//! | other writes | entries wait, and many other writes have passed them | then too |
//! | a snapshot mark | its group has two marks since snapshots were last deleted | they are deleted |
//!
//! INVARIANT: every wait ends after a bounded amount of work, even if that work fails.

use std::collections::BTreeMap;

use crate::{
    batch::{PAGE, groups::GroupNumber},
    group::SpaceClass,
    layout::SegmentId,
    options::Options,
    stream::Stream,
};

/// The segments may occupy this multiple of the live data, plus [`SPARE_SEGMENTS`].
const LIVE_FACTOR: u64 = 4;
const SPARE_SEGMENTS: u64 = 8;
/// A large trim leaves the segments far above their bound. While the worker deletes them, they
/// count as growing only once they exceed their lowest size by this many segments.
const GROWTH_SEGMENTS: u64 = 2;
/// While entries wait, other writes may fill a segment divided by this number, so that elections
/// continue. Each counts as a page, which is what a vote takes.
const PASSING_DIVISOR: u64 = 16;
/// The marks that a group may write before its obsolete snapshots have to be deleted.
const MARKS_MAX: u32 = 2;

/// The number of marks of each group whose obsolete snapshots may still exist.
pub(super) type MarkCounts = BTreeMap<GroupNumber, u32>;

/// The reclamation that a write has to wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Backlog {
    Segments,
    Snapshots,
}

/// The writer lock protects this state.
#[derive(Debug)]
pub(super) struct Throttle {
    /// Without a worker, the application decides when to reclaim segments.
    limits_segments: bool,
    segment_size: u64,
    /// The live bytes when they were last measured.
    live: u64,
    /// The size of the segments above which entries wait.
    limit: u64,
    /// The newest segment whose first write was checked against that limit.
    checked: SegmentId,
    holds_entries: bool,
    /// The bytes of other writes since entries began to wait.
    passed: u64,
    marks: MarkCounts,
    /// Whether a group has reached [`MARKS_MAX`].
    has_snapshot_backlog: bool,
}

impl Throttle {
    pub(super) const fn new(options: &Options) -> Self {
        Self {
            limits_segments: options.background,
            segment_size: options.segment_size,
            live: 0,
            limit: 0,
            checked: 0,
            holds_entries: false,
            passed: 0,
            marks: MarkCounts::new(),
            has_snapshot_backlog: false,
        }
    }

    /// Whether a write of this class has to wait for segments to be reclaimed.
    #[inline(always)]
    pub(super) fn holds_write(&mut self, stream: &Stream, class: SpaceClass) -> bool {
        if stream.active().id() > self.checked {
            self.check_segments(stream);
        }
        if !self.holds_entries || class == SpaceClass::Entries {
            return self.holds_entries;
        }
        self.passed += PAGE;
        self.passed > self.segment_size / PASSING_DIVISOR
    }

    #[cold]
    fn check_segments(&mut self, stream: &Stream) {
        self.checked = stream.active().id();
        self.holds_entries |= self.limits_segments && self.is_exceeded(stream);
    }

    /// Updates the limit, and returns whether the sealed segments exceed it.
    fn is_exceeded(&mut self, stream: &Stream) -> bool {
        let len: u64 = stream.chain().iter().rev().skip(1).map(|sealed| sealed.disk_len()).sum();
        let bound = LIVE_FACTOR * self.live + SPARE_SEGMENTS * self.segment_size;
        self.limit = self.limit.min(len + GROWTH_SEGMENTS * self.segment_size).max(bound);
        len > self.limit
    }

    pub(super) const fn record_live(&mut self, live: u64) {
        self.live = live;
    }

    pub(super) const fn holds_entries(&self) -> bool {
        self.holds_entries
    }

    /// Admits entries for the rest of the active segment, or for its successor if a failed rewrite
    /// has made it unwritable. The waiting write would otherwise repeat that rewrite forever.
    pub(super) fn release_entries(&mut self, stream: &Stream) {
        self.checked = stream.active().id() + u64::from(stream.health.is_halted());
        self.holds_entries = false;
        self.passed = 0;
    }

    /// Whether a new mark of the group has to wait.
    pub(super) fn holds_mark(&self, group: GroupNumber) -> bool {
        self.marks.get(&group).is_some_and(|count| *count >= MARKS_MAX)
    }

    pub(super) fn record_mark(&mut self, group: GroupNumber) {
        *self.marks.entry(group).or_default() += 1;
        self.has_snapshot_backlog |= self.holds_mark(group);
    }

    pub(super) const fn has_snapshot_backlog(&self) -> bool {
        self.has_snapshot_backlog
    }

    pub(super) fn marks(&self) -> MarkCounts {
        self.marks.clone()
    }

    /// Records an attempt to delete the snapshots that the `handled` marks have made obsolete.
    pub(super) fn release_marks(&mut self, handled: &MarkCounts) {
        self.marks.retain(|group, count| {
            *count -= handled.get(group).unwrap_or(&0);
            *count > 0
        });
        self.has_snapshot_backlog = self.marks.values().any(|count| *count >= MARKS_MAX);
    }
}

#[cfg(test)]
mod tests;
