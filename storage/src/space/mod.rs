//! Makes the decisions about disk space. This module uses no files, locks or clocks.
//!
//! | Module | Decides |
//! |---|---|
//! | [`disk`] | Whether the disk is full, and when reclamation can help |
//! | [`live`] | How many bytes the live entries count |
//! | [`plan`] | The next step of reclamation, or why there is none |
//! | [`reserve`] | The sizes of the ballast files, and which write may use how much of them |
//! | [`sizing`] | The length of a segment, and how its file grows |
//! | [`formula`] | The space that a store needs, which follows from the others |
//!
//! `write::reclaim` measures a store for the planner, and carries out its actions.
//!
//! Segments are deleted oldest first. To free the garbage in one, the log must therefore rewrite
//! the live entries of that segment and of all older ones, and then rotate, because only the State
//! of a new segment releases them. A *dead* segment is a sealed one before the first live entry.
//!
//! INVARIANT: if the volume holds what the formula asks for, the planner's actions lead from a full
//! disk to a writable log, even with a restart after each step. `tests` enumerates this.

pub(crate) mod disk;
pub(crate) mod formula;
pub(crate) mod live;
pub(crate) mod plan;
pub(crate) mod reserve;
pub(crate) mod sizing;
#[cfg(test)]
mod tests;

use crate::{batch::PAGE, layout::SegmentId, options::reserve_of, segment::header::BATCHES_OFFSET};

/// The index stores offsets in 32 bits.
pub(crate) const SEGMENT_LEN_LIMIT: u64 = 4000 << 20;

/// The purpose of a write, which decides how much of the ballast it may use on a full disk. A batch
/// has the highest class of its parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SpaceClass {
    /// Hard state, metadata, a new group or an open.
    Vote,
    /// A snapshot mark, a small trim or truncation, or the default log's acknowledgement of a loss.
    Trim,
    /// A group removal, a large trim, or a step that the log needs to delete files or stay durable.
    Reclaim,
    /// Live entries of an old segment.
    Rewrite,
    /// A batch that the application needs in order to free space; see `write::reclaim::borrow`.
    Borrowing,
    /// New entries, which use no ballast.
    Entries,
}

/// The sizes that follow from a store's options and its State.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Layout {
    /// The length at which a segment is full.
    pub(crate) segment_len: u64,
    /// The length of the next segment's State and its marker.
    pub(crate) state_len: u64,
    /// The file system's block size.
    pub(crate) block: u64,
    /// The length of a standby file if State is small; see [`reserve::base_len`].
    pub(crate) base_len: u64,
    /// The length that the standby files have.
    pub(crate) standby_len: u64,
    /// Whether the format allows rewrites.
    pub(crate) can_rewrite: bool,
}

impl Layout {
    /// An upper bound for the headers, State and first marker of a segment.
    pub(crate) const fn overhead(&self) -> u64 {
        BATCHES_OFFSET + self.state_len + self.state_len / 64 + PAGE + self.block
    }

    /// The end of a segment that entries leave free.
    pub(crate) fn reserve(&self) -> u64 {
        reserve_of(self.segment_len)
    }

    /// The space that one more segment takes beside its batches, once its file is shortened.
    pub(crate) const fn rotation_cost(&self) -> u64 {
        self.overhead() + PAGE + self.block
    }

    /// The most preallocated space that is not worth a rotation.
    fn unused_len_max(&self) -> u64 {
        self.standby_len + self.overhead() + self.reserve()
    }

    /// The free space with which entries resume: a new segment, and one step of its growth.
    pub(crate) fn resume_len(&self) -> u64 {
        let step = (self.reserve() + sizing::GROWTH_MIN).min(self.segment_len);
        (self.overhead() + step).next_multiple_of(PAGE)
    }

    /// The length to which a segment may grow while space is reclaimed on a full disk. State takes
    /// up to an eighth, so such a segment holds all entries of any regular one.
    pub(crate) fn long_segment_len(&self) -> u64 {
        (self.segment_len + self.segment_len / 8).min(SEGMENT_LEN_LIMIT).max(self.segment_len)
    }
}

/// One segment's use of the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentUsage {
    pub(crate) id: SegmentId,
    /// The disk space that deleting it frees. For the active segment, this is its write offset,
    /// because preallocated space is not garbage.
    pub(crate) len: u64,
    /// The bytes that were written to it.
    pub(crate) end: u64,
    /// The bytes needed to rewrite its live entries; 0 only if it has none.
    pub(crate) live: u64,
}

/// A measurement of a store.
#[derive(Clone, Debug)]
pub(crate) struct Usage {
    pub(crate) layout: Layout,
    /// The segments that are not obsolete yet, oldest first. The last one is the active segment.
    pub(crate) segments: Vec<SegmentUsage>,
    /// The segment with the application's last batch, or the newest one that the open found.
    pub(crate) last_written: SegmentId,
    /// The space that the segments may take without a rewrite; see [`plan::usable_budget`].
    pub(crate) budget: u64,
    /// The preallocated bytes after the write offset.
    pub(crate) unused: u64,
    /// Whether a rotation would seal the active segment. On a full disk, it may replace it instead.
    pub(crate) can_seal: bool,
    /// Whether entries were dropped or rewritten since the last rotation.
    pub(crate) has_new_garbage: bool,
    /// Whether an I/O error has left an estimate in place of an exact size.
    pub(crate) has_failed_read: bool,
    /// The oldest sealed segment whose rewrite may take far less than its `live` bytes.
    pub(crate) uncertain: Option<SegmentUsage>,
}

impl Usage {
    pub(crate) fn active(&self) -> &SegmentUsage {
        self.segments.last().expect("a store has an active segment")
    }

    fn sealed(&self) -> &[SegmentUsage] {
        &self.segments[..self.segments.len() - 1]
    }

    /// The dead segments, and all others.
    fn split(&self) -> (&[SegmentUsage], &[SegmentUsage]) {
        self.segments.split_at(self.sealed().iter().take_while(|it| it.live == 0).count())
    }

    pub(crate) fn live(&self) -> u64 {
        self.segments.iter().map(|segment| segment.live).sum()
    }
}
