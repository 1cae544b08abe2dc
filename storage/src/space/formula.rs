//! The space that a store needs: an upper bound for every state in which the planner gives up.
//!
//! | Part | Size | Reason |
//! |---|---|---|
//! | Live data, garbage and index files | 1.8 to 2.4 times the live data | Rewriting a log to gain less than a quarter would wear the disk |
//! | Two standby files | Each 1 MiB plus three to five times State | Votes and trims on a full disk |
//! | With groups, the rewrite pool | One to two times the live data of a segment, a standby file and State | Live entries are copied before their segment is deleted |
//! | The newest segments | A standby file, 3 MiB and four times State | Each segment starts with State |
//! | Without groups, one more segment | `segment_size` | Such a log frees only whole segments |

use super::{
    Layout,
    plan::GAIN_DIVISOR,
    reserve::{Pass, base_len, reflink_len},
    sizing::Sizing,
};
use crate::{
    batch::{Format, PAGE, RUN_OVERHEAD_MAX, groups::state_bytes_of, state::LogState},
    options::{Options, SEGMENT_SIZE_MAX, SEGMENT_SIZE_MIN},
};

/// Larger sizes count as this, so that no sum overflows.
const LEN_MAX: u64 = 1 << 56;
/// Index files take at most the live data divided by this number. They come close to that only if
/// short entries each start a section, and have long tags.
const INDEX_DIVISOR: u64 = 2;

/// The contents of a directory, for [`Options::space_needed`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreSize {
    /// The size on disk of all live entries: the sum of [`Log::live_bytes`](crate::Log::live_bytes),
    /// plus [`Mode::entry_overhead`](crate::Mode::entry_overhead) for each entry and 48 bytes for
    /// each change of term or tag.
    ///
    /// With compression, an entry can need up to its uncompressed length once the other entries of
    /// its block are dropped or rewritten elsewhere. If many groups write single entries in turn,
    /// also count the 48 bytes for each entry.
    ///
    /// A directory without groups does not move its entries. Count everything that it has written
    /// since its first live entry, including about 120 bytes for each batch, and 4 KiB for each vote
    /// and for each pause that is longer than [`Options::idle_marker`].
    pub live_bytes: u64,
    /// The number of groups beside the default log; 0 for a directory that has never had any.
    pub group_count: u64,
    /// The values of all metadata slots, plus 32 bytes for each. Promise slots count twice.
    pub slot_bytes: u64,
}

impl Options {
    /// The disk space with which no write to a directory of this size fails with `Full`, however
    /// often the process restarts. A write may have to wait for reclamation.
    ///
    /// This is an upper bound that includes the reserve, and assumes blocks of 4 KiB. Snapshots and
    /// batches of more than 128 KiB need more; see `docs/disk-space.md` in the repository.
    ///
    /// ```
    /// use hardlog::{Options, StoreSize};
    ///
    /// let size = StoreSize { live_bytes: 1 << 30, group_count: 1000, slot_bytes: 0 };
    /// assert!(Options::new().space_needed(size) < 2 << 30);
    /// ```
    #[must_use]
    pub fn space_needed(&self, size: StoreSize) -> u64 {
        let layout = self.layout_for(size);
        let live = size.live_bytes.min(LEN_MAX);
        // The measurement adds a header for each group in each segment.
        let headers = size.group_count.min(layout.state_len).saturating_mul(RUN_OVERHEAD_MAX);
        let headers = headers.saturating_mul(live.div_ceil(layout.segment_len)).min(live * 8);
        layout.space_needed(live + headers)
    }

    pub(super) fn layout_for(&self, size: StoreSize) -> Layout {
        let format = if size.group_count > 0 { Format::Groups } else { Format::SingleLog };
        let rows =
            size.group_count.saturating_add(1).saturating_mul(state_bytes_of(&LogState::new(1)));
        let state_len = rows.saturating_add(size.slot_bytes).min(Format::Groups.state_len_max());
        let segment_size = self.segment_size.clamp(SEGMENT_SIZE_MIN, SEGMENT_SIZE_MAX);
        let large_segment_size = self.large_segment_size.min(SEGMENT_SIZE_MAX);
        let mut sizing = Sizing::new(segment_size.next_multiple_of(PAGE), 0);
        sizing.set_len_min(format.segment_len_min(state_len, large_segment_size));
        let layout = Layout {
            segment_len: sizing.segment_len,
            state_len,
            block: PAGE,
            base_len: base_len(self, PAGE),
            standby_len: 0,
            can_rewrite: format.can_rewrite(),
        };
        layout.with_resized_standby()
    }
}

impl Layout {
    /// The space for a store in which a measurement finds `live` bytes.
    pub(super) fn space_needed(&self, live: u64) -> u64 {
        // Only XFS needs this much, for the directory and for reflink copies.
        let pool_floor = self.base_len + reflink_len(self.base_len);
        let ballast = 2 * self.standby_len + self.pool_len_max(live) + pool_floor;
        // The active segment may be a standby file, or may have as much unused space.
        let active = self.unused_len_max() + self.resume_len();
        ballast + self.segments_len_max(live) + live / INDEX_DIVISOR + active
    }

    /// The most space that the segments take if the planner finds too little garbage in them.
    fn segments_len_max(&self, live: u64) -> u64 {
        let cost = self.rotation_cost();
        if !self.can_rewrite {
            // A sealed file may stay a quarter unused, and the oldest one may be mostly trimmed.
            return live + live / 3 + self.segment_len + 2 * cost;
        }
        // A pass rotates when the next segment does not fit, so any two new ones exceed this.
        let room = self.long_segment_len().saturating_sub(self.overhead()).max(PAGE);
        let len = live + live / GAIN_DIVISOR + (2 * live / room + 2) * cost;
        // It also rotates for each `release_len` that it frees.
        len + len / (self.release_len() / cost - 1)
    }

    /// The longest rewrite pool for `live` bytes and the next entries.
    pub(super) fn pool_len_max(&self, live: u64) -> u64 {
        let live = live + self.pool_step();
        let mut pass = Pass::new(*self);
        pass.live = live;
        pass.longest = live.min(self.long_segment_len());
        // Each new segment may be a little longer than the one that it replaces.
        let growth = self.state_len / 32 + PAGE + self.block;
        pass.peak = pass.longest + live / (self.segment_len / 2) * growth;
        pass.pool_len()
    }
}
