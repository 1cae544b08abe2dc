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

/// The bytes that rewriting one segment writes, and those that deleting it then frees.
#[derive(Clone, Copy, Debug)]
pub(in crate::write) struct RewriteCost {
    pub(in crate::write) written: u64,
    pub(in crate::write) freed: u64,
}

/// The segments as a write would leave them, oldest first.
#[derive(Debug)]
pub(in crate::write) struct AfterWrite {
    pub(in crate::write) segments: Vec<RewriteCost>,
    /// Whether the write adds more live data than it drops.
    pub(in crate::write) adds_data: bool,
}

/// The most space that rewriting the segments in order can need at any point, assuming that
/// everything in them is live, and the space for a rename. `overhead` is that of a new segment.
pub(super) fn target(stream: &Stream, ballast: &Ballast, overhead: u64) -> u64 {
    if !stream.active().header.format.can_rewrite() {
        return ballast.rename_len();
    }
    let segment_len = stream.segment_len();
    let segments = stream.chain().iter().map(|segment| {
        // Count the active segment's data twice, so that the pool grows before the writer needs it.
        let end = stream.offsets().end();
        let active_end = (2 * end).min(segment_len).max(end);
        let end = segment.sealed().map_or(active_end, |sealed| sealed.len);
        let written = end.saturating_sub(segment.header.initial_synced_len.min(overhead));
        RewriteCost { written, freed: segment.disk_len() }
    });
    let peak = peak(segments, segment_len, overhead);
    let step = (peak / STEPS_PER_SEGMENT).next_power_of_two().max(STEP_MIN);
    let step = step.min(segment_len / STEPS_PER_SEGMENT).next_multiple_of(PAGE);
    let len = peak + peak / MARGIN_DIVISOR + margin(ballast, overhead);
    len.next_multiple_of(step) + ballast.rename_len()
}

/// The space that must remain for rewriting `segments` after a write has borrowed from the pool.
///
/// Half of the share for votes can be borrowed, because a pass admits no more votes than the other
/// half. A write that adds data leaves half of that to the writes that free more than they take.
pub(in crate::write) fn floor(
    stream: &Stream,
    ballast: &Ballast,
    overhead: u64,
    after: &AfterWrite,
) -> u64 {
    let peak = peak(after.segments.iter().copied(), stream.segment_len(), overhead);
    let half_share = peak / MARGIN_DIVISOR / 2;
    let kept = if after.adds_data { half_share + half_share / 2 } else { half_share };
    peak + kept + fixed_len(ballast, overhead)
}

/// The most space by which rewriting `segments` in order exceeds what it has freed.
fn peak(segments: impl Iterator<Item = RewriteCost>, segment_len: u64, overhead: u64) -> u64 {
    let capacity = segment_len.saturating_sub(overhead).max(segment_len / CAPACITY_MIN_DIVISOR);
    let mut written = 0_u64;
    let mut freed = 0;
    let mut peak = 0;
    for segment in segments {
        written += segment.written;
        peak = peak.max((written + written.div_ceil(capacity) * overhead).saturating_sub(freed));
        freed += segment.freed;
    }
    peak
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
