//! Paces the worker's scans, rewrites and deletions. This module does no I/O.

use std::{
    ops::RangeInclusive,
    time::{Duration, Instant},
};

use crate::{batch::groups::GroupNumber, layout::SegmentId, space::SegmentUsage};

/// The log is *busy* if it is written fast enough to fill a segment in this time.
const BUSY_FILL_TIME: Duration = Duration::from_secs(60);
/// The write rate of a small log is measured in periods of this length.
const PERIOD: Duration = Duration::from_secs(3);
/// How often the segments are measured while one segment is written, if there is only one group.
const SCANS_PER_SEGMENT: u64 = 8;
/// The worker measures the segments at least this often, plus [`SCAN_PER_GROUP`] for each group.
const SCAN_INTERVAL: Duration = Duration::from_millis(200);
const SCAN_PER_GROUP: Duration = Duration::from_micros(50);
/// It also measures them whenever the application has written an eighth of a segment plus this many
/// bytes for each group, or else [`Pacer::stride_max`]. Measuring thus takes a small share of the time.
const SCAN_BYTES_PER_GROUP: u64 = 16 << 10;
/// In a busy log, the written bytes normally decide, so its scan interval is this many times as long.
const BUSY_SCAN_FACTOR: u32 = 3;
/// Bytes per second that the worker rewrites while the application is idle.
const IDLE_RATE: u64 = 1 << 20;
/// Bytes per second that the worker deletes, in addition to twice what the application writes. The
/// rate is limited because a sync waits for the file system to free the blocks of all files that
/// were unlinked before it.
const DELETION_RATE: u64 = 128 << 20;
const MILLIS_PER_SECOND: u64 = 1000;

/// The writer's position, in bytes over all segments, at a point in time.
#[derive(Clone, Copy, Debug)]
pub(in crate::write) struct WriterPosition {
    pub(super) position: u64,
    pub(super) at: Instant,
}

/// Paces the background worker's reclamation.
#[derive(Debug, Default)]
pub(in crate::write) struct Pacer {
    pub(super) last_round: Option<WriterPosition>,
    pub(super) last_scan: Option<WriterPosition>,
    /// The usual time between two scans, for the groups of the last round.
    pub(super) scan_interval: Duration,
    pub(super) last_snapshot_check: Option<Instant>,
    /// The group at which the deletion of snapshots continues.
    pub(super) next_snapshot_group: GroupNumber,
    pub(super) last_pass: Option<Instant>,
    /// Whether the log was busy between the last two scans.
    pub(super) is_busy: bool,
    /// Bytes that may be rewritten. It grows by as much as the application writes.
    pub(super) budget: i64,
    /// The most bytes that may be written before the next scan, if that exceeds half a segment.
    pub(super) stride_max: u64,
    /// The start of the current [`PERIOD`].
    pub(in crate::write) period: Option<WriterPosition>,
    /// Whether a small log is in the middle of shrinking.
    pub(super) is_shrinking: bool,
    /// The number of writes after which an idle log had nothing left to shrink.
    pub(super) shrunk_after: Option<u64>,
    /// The segment whose rewrite the last scan has put off.
    pub(super) postponed: Option<SegmentUsage>,
    /// Whether the last scan has asked for the trial of a segment.
    pub(super) is_in_trial: bool,
    /// Whether the last scan has left work for the next one.
    pub(super) is_paused: bool,
    /// Whether a scan, a rewrite or a deletion will be due even if the application does nothing.
    pub(in crate::write) has_work: bool,
    /// The active segment with which the segments will occupy twice their last measured limit.
    pub(super) behind_from: Option<SegmentId>,
    /// The writer's position, the needed segments and the space budget in segments when a scan last
    /// found nothing to reclaim. A scan visits every group, and would find the same until one changes.
    pub(super) settled_at: Option<(u64, RangeInclusive<SegmentId>, u64)>,
    /// The rounds that have looked for segments to rewrite.
    pub(super) scan_count: u64,
    /// Bytes by which deletion is ahead of its rate. Negative if the last round's writes allow more.
    pub(super) deletion_debt: i64,
}

impl Pacer {
    /// Adds to the budget, and returns whether the segments should be measured again.
    pub(super) fn advance(&mut self, now: WriterPosition, segment_size: u64, groups: u32) -> bool {
        let written = |since: WriterPosition| now.position.saturating_sub(since.position);
        let is_writing = self.last_round.is_some_and(|last| written(last) > 0);
        if let Some(last) = self.last_round.replace(now) {
            let elapsed_ms = u64::try_from((now.at - last.at).as_millis()).unwrap_or(u64::MAX);
            let len_at = |rate| elapsed_ms.saturating_mul(rate) / MILLIS_PER_SECOND;
            // Idle time saves up no credit. The writes do, for one round, because the application
            // can write far more than a burst while a round is busy rewriting.
            let debt = self.deletion_debt.saturating_sub_unsigned(len_at(DELETION_RATE)).max(0);
            self.deletion_debt = debt.saturating_sub_unsigned(written(last).saturating_mul(2));
            let earned = written(last).max(len_at(IDLE_RATE));
            self.budget =
                self.budget.saturating_add_unsigned(earned).min(segment_size.cast_signed());
        }
        self.scan_interval = SCAN_INTERVAL + SCAN_PER_GROUP * groups;
        let stride =
            segment_size / SCANS_PER_SEGMENT + SCAN_BYTES_PER_GROUP * u64::from(groups - 1);
        let is_due = |last: WriterPosition| {
            let factor = if self.is_busy && is_writing { BUSY_SCAN_FACTOR } else { 1 };
            written(last) >= stride.min(self.stride_max.max(segment_size / 2))
                || now.at - last.at >= factor * self.scan_interval
        };
        let is_due = self.last_scan.is_none_or(is_due);
        if is_due && let Some(last) = self.last_scan.replace(now) {
            self.is_busy = rate(last, now) > segment_size;
        }
        is_due
    }

    /// Returns the write rate of the period that ends now, if one does; see [`rate`].
    pub(super) fn end_period(&mut self, now: WriterPosition) -> Option<u64> {
        if self.period.is_some_and(|start| now.at - start.at < PERIOD) {
            return None;
        }
        self.period.replace(now).map(|start| rate(start, now))
    }
}

/// The bytes that would be written in [`BUSY_FILL_TIME`] at the rate between two positions.
fn rate(from: WriterPosition, to: WriterPosition) -> u64 {
    let written = u128::from(to.position.saturating_sub(from.position));
    let len = written * BUSY_FILL_TIME.as_micros() / (to.at - from.at).as_micros().max(1);
    u64::try_from(len).unwrap_or(u64::MAX)
}
