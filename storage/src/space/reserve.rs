//! Sizes the ballast, and divides a standby file among the writes on a full disk.
//!
//! Freeing space needs a write, because a trim is a batch. If votes could fill a standby file, no
//! trim would fit, and the disk would stay full. So the less a write frees, the sooner it is refused.
//!
//! The rewrite pool holds the space for a *pass*, which rewrites the segments in order. [`Pass`]
//! computes both what a pass needs and what it gains, so the pool and the planner cannot disagree.

use super::{Layout, SpaceClass};
use crate::{batch::PAGE, options::Options};

/// The smallest standby file, in bytes and in file system blocks.
pub(crate) const STANDBY_LEN_MIN: u64 = 64 << 10;
const STANDBY_BLOCKS_MIN: u64 = 10;
/// Blocks that a new segment needs for one trim and the marker that proves it durable.
pub(crate) const TRIM_BLOCKS: u64 = 3;
/// The least room for votes that an open leaves after the rewritten entries that it has copied.
const RESTART_BLOCKS: u64 = 8;
/// Up to this length of State, a standby file has room to spare, because that costs little.
const SMALL_STATE_LEN: u64 = 256 << 10;
/// Up to this length of State, each group can also write its term before each vote.
const SEPARATE_TERMS_STATE_LEN: u64 = 3 << 20;
/// The pool grows in steps of this length, unless the segments are short.
const POOL_STEP: u64 = 128 << 10;
/// The pool exceeds the demand of a pass by that divided by this number. This share is for the
/// writes during the pass, for the headers of rewrites and for borrowing.
const POOL_MARGIN_DIVISOR: u64 = 8;

/// The length of a standby file if State is small.
pub(crate) fn base_len(options: &Options, block: u64) -> u64 {
    options.reserve().max(STANDBY_LEN_MIN).max(STANDBY_BLOCKS_MIN * block).next_multiple_of(PAGE)
}

/// The space for replacing both standby files of a small State, once a reflink copy shares them.
pub(crate) const fn reflink_len(base_len: u64) -> u64 {
    2 * (base_len + base_len / 8)
}

impl Layout {
    /// The least bytes of future entries that the rewrite pool covers.
    pub(crate) fn pool_step(&self) -> u64 {
        POOL_STEP.min(self.segment_len / 4)
    }

    /// The room for four votes of each group, and for separate writes of their terms as far as that
    /// costs little. Either write takes 88 bytes, and a group 280 in State.
    fn vote_room(&self) -> u64 {
        (self.state_len + self.state_len.min(SEPARATE_TERMS_STATE_LEN)) / 3 * 4
    }

    /// The room for one trim or removal of each group.
    fn trim_room(&self) -> u64 {
        self.state_len.min((self.state_len + SMALL_STATE_LEN) / 2)
    }

    /// The least length of a standby file: State, the votes and the trims.
    pub(crate) fn standby_len_min(&self) -> u64 {
        let spare = self.state_len.min(SMALL_STATE_LEN) / 3 * 4;
        let len = self.state_len + self.vote_room() + self.trim_room() + spare;
        (self.base_len / 8 * 7 + len).max(self.base_len).next_multiple_of(PAGE)
    }

    /// This layout after the standby files have been resized, if they are too short or far too long.
    pub(crate) fn with_resized_standby(self) -> Self {
        let least = self.standby_len_min();
        if (least..=least + least / 2).contains(&self.standby_len) {
            return self;
        }
        // The margin avoids a resize for each new group.
        Self { standby_len: (least + self.state_len / 16).next_multiple_of(PAGE), ..self }
    }

    /// The most bytes of batches that can be copied to a standby file, leaving room for the
    /// headers, State and one trim.
    pub(crate) const fn standby_capacity(&self) -> u64 {
        self.standby_len.saturating_sub(self.overhead() + TRIM_BLOCKS * self.block)
    }

    /// The most bytes that are copied from a regular segment to a standby file. They count against
    /// the share of votes.
    pub(crate) fn copied_len_max(&self) -> u64 {
        self.standby_capacity().min(self.base_len) / 8
    }

    /// The bytes of batches up to which a write of this class may fill a standby file.
    pub(crate) fn standby_share(&self, class: SpaceClass) -> u64 {
        let all = self.standby_capacity();
        // Slots can have lengthened State since the files were sized, which must not cost the trims.
        let votes_max = all.saturating_sub(self.trim_room());
        let votes = (self.vote_room() + self.copied_len_max()).min(votes_max).max(all / 2);
        match class {
            SpaceClass::Vote => votes,
            SpaceClass::Trim => votes.midpoint(all),
            _ => all,
        }
    }

    /// Whether a write may lengthen State by `growth` bytes, to this layout's, although the standby
    /// files cannot grow. `used` is the bytes of batches in the active one.
    pub(crate) fn admits_growth(&self, class: SpaceClass, growth: u64, used: u64) -> bool {
        /// A vote in a metadata slot lengthens State by at most this many bytes.
        const VOTE_GROWTH_MAX: u64 = 128;
        // Large slots leave room for votes. Those leave room for batches that trim, which may have
        // to lengthen a slot too, or to create a group.
        let trims = self.trim_room();
        let for_votes = if growth > VOTE_GROWTH_MAX { 2 * trims } else { trims };
        let needed = match class {
            SpaceClass::Vote | SpaceClass::Entries => trims + used.max(for_votes),
            _ => trims.max(used + trims / 2),
        };
        self.standby_capacity() >= needed
    }

    /// The lengths to try for a standby file into which an open copies `len` bytes of batches. It
    /// keeps its length if they fit, so that restarts give votes no space from the pool.
    pub(crate) fn replacement_lens(&self, len: u64) -> [u64; 2] {
        let with = |room: u64| match len <= self.standby_capacity() {
            true => self.standby_len,
            false => (self.overhead() + len + room).next_multiple_of(PAGE).max(self.standby_len),
        };
        let least = RESTART_BLOCKS * self.block;
        [with(self.reserve().max(least)), with(least)]
    }

    /// The bytes that other writes may use during a pass: about half of the pool's margin.
    pub(crate) fn pass_allowance(&self, pool_len: u64) -> u64 {
        let len = if self.can_rewrite { pool_len.min(self.segment_len) } else { self.segment_len };
        len.max(self.base_len) / POOL_MARGIN_DIVISOR / 2
    }

    /// Dead segments of this length repay a rotation many times over.
    pub(super) fn release_len(&self) -> u64 {
        (self.segment_len / 2).max(8 * self.overhead())
    }

    /// A pass frees its first segments within about this many bytes, so those decide what it needs.
    pub(crate) fn first_release_len(&self) -> u64 {
        self.release_len() + self.segment_len
    }

    /// Whether a pass releases `dead_len` bytes of dead segments before it rewrites a segment that
    /// takes the active one to the offset `end`. Rotating only between two rewritten segments lets
    /// each new State replace an old one.
    pub(super) fn releases_before(&self, dead_len: u64, end: u64) -> bool {
        dead_len > 0 && (dead_len >= self.release_len() || end > self.long_segment_len())
    }
}

/// The effect on the disk of rewriting some segments in order.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pass {
    layout: Layout,
    /// The bytes of rewritten entries.
    pub(super) live: u64,
    /// The overhead of the new segments, except the first.
    overhead: u64,
    /// The length of the old segments, and of those among them that are deleted.
    pub(super) emptied: u64,
    deleted: u64,
    /// The rewritten bytes in the newest segment, and the most in any.
    newest: u64,
    pub(super) longest: u64,
    /// The most space by which the pass exceeds what it has freed.
    pub(super) peak: u64,
}

impl Pass {
    pub(crate) fn new(layout: Layout) -> Self {
        Self { layout, ..Self::default() }
    }

    /// Rewrites the `live` bytes of a segment whose file has `len` bytes.
    pub(crate) fn add(&mut self, live: u64, len: u64) {
        let layout = self.layout;
        let end = layout.overhead() + self.newest + live;
        if layout.releases_before(self.emptied - self.deleted, end) {
            self.overhead += layout.rotation_cost();
            self.deleted = self.emptied;
            self.newest = 0;
        }
        // The segment of a large batch can need several new ones.
        let room = layout.long_segment_len().saturating_sub(layout.overhead());
        self.overhead += live / room.max(layout.segment_len / 4) * layout.rotation_cost();
        self.live += live;
        self.emptied += len;
        self.newest += live;
        self.longest = self.longest.max(self.newest);
        self.peak = self.peak.max((self.live + self.overhead).saturating_sub(self.deleted));
    }

    /// Accounts for the fact that all segments together have at most `live` bytes.
    pub(crate) fn limit(&mut self, live: u64) {
        self.live = self.live.min(live);
        self.longest = self.longest.min(live);
        self.peak = self.peak.min(live);
    }

    /// The space that is free once a last rotation has released all of the old segments.
    pub(super) const fn gain(&self) -> u64 {
        self.emptied.saturating_sub(self.live + self.overhead + self.layout.rotation_cost())
    }

    /// The length of a rewrite pool that can always complete this pass.
    pub(crate) fn pool_len(&self) -> u64 {
        let step = (self.peak / 16).next_power_of_two().max(POOL_STEP);
        let step = step.min(self.layout.segment_len / 16).next_multiple_of(PAGE);
        self.pool_len_with(self.peak / POOL_MARGIN_DIVISOR).next_multiple_of(step)
    }

    /// The part of that which a borrowing batch must leave. It may take half of the margin. One that
    /// `adds_data` leaves half of that half to the batches that free more than they take.
    pub(super) fn pool_len_min(&self, adds_data: bool) -> u64 {
        let half = self.peak / POOL_MARGIN_DIVISOR / 2;
        self.pool_len_with(if adds_data { half + half / 2 } else { half })
    }

    fn pool_len_with(&self, margin: u64) -> u64 {
        if !self.layout.can_rewrite || self.live == 0 {
            return 0;
        }
        // A pass first replaces the standby file that votes have used, and may have to seal it.
        let start = self.layout.standby_len + self.layout.rotation_cost();
        start + self.peak + self.restart_margin() + margin
    }

    /// The space that any number of restarts can cost the pass.
    ///
    /// Each open writes a new State. If it sealed the segment with the rewritten entries, a crash
    /// loop would spend the pool on copies of State. It therefore replaces that segment, for which
    /// it briefly needs room for a copy. It seals only a segment whose copy does not fit, which
    /// happens at most once per copy's length. The sum of both is least at their geometric mean.
    fn restart_margin(&self) -> u64 {
        let mean = (self.live.isqrt() + 1) * (self.layout.rotation_cost().isqrt() + 1);
        self.longest.min(2 * mean) + RESTART_BLOCKS * self.layout.block
    }
}
