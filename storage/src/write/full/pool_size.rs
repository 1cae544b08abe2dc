//! Computes the size of the rewrite pool. This module does no I/O.

use crate::{
    batch::PAGE,
    stream::{Stream, ballast::Ballast},
};

/// The pool is sized as if a segment held at least its length divided by this number.
const CAPACITY_MIN_DIVISOR: u64 = 4;
/// The pool's margin includes the overhead of this many segments.
const MARGIN_ROTATIONS: u64 = 4;
/// For the votes during a pass, the pool exceeds the peak demand by that divided by this number.
const MARGIN_DIVISOR: u64 = 8;
/// The pool's size is rounded up to steps, of which a segment has this many.
const STEPS_PER_SEGMENT: u64 = 16;
/// A small pool has shorter steps, of at least this length.
const STEP_MIN: u64 = 128 << 10;

/// The most space that rewriting the segments in order can need at any point, assuming that
/// everything in them is live, and the space for a rename. `overhead` is that of a new segment.
pub(super) fn target(stream: &Stream, ballast: &Ballast, overhead: u64) -> u64 {
    if !stream.active().header.format.can_rewrite() {
        return ballast.rename_len();
    }
    let segment_len = stream.segment_len();
    let capacity = segment_len.saturating_sub(overhead).max(segment_len / CAPACITY_MIN_DIVISOR);
    let mut written = 0_u64;
    let mut freed = 0;
    let mut peak = 0;
    for segment in stream.chain() {
        // Count the active segment's data twice, so that the pool grows before the writer needs it.
        let end = stream.offsets().end();
        let active_end = (2 * end).min(segment_len).max(end);
        let end = segment.sealed().map_or(active_end, |sealed| sealed.len);
        written += end.saturating_sub(segment.header.initial_synced_len.min(overhead));
        peak = peak.max((written + written.div_ceil(capacity) * overhead).saturating_sub(freed));
        freed += segment.disk_len();
    }
    let step = (peak / STEPS_PER_SEGMENT).next_power_of_two().max(STEP_MIN);
    let step = step.min(segment_len / STEPS_PER_SEGMENT).next_multiple_of(PAGE);
    let len = peak + peak / MARGIN_DIVISOR + margin(ballast, overhead);
    len.next_multiple_of(step) + ballast.rename_len()
}

/// The size of the pool of a store without data.
pub(super) fn fixed_len(ballast: &Ballast, overhead: u64) -> u64 {
    margin(ballast, overhead) + ballast.rename_len()
}

/// The margin includes one standby file, because a pass first recreates the one that is in use. The
/// rest covers restarts during the pass.
fn margin(ballast: &Ballast, overhead: u64) -> u64 {
    ballast.standby_len() + MARGIN_ROTATIONS * overhead
}
