//! Decides which sealed segment the scrubber verifies next.
//!
//! The scrubber asks at least once a second, with the writer's lock held, so a decision takes
//! amortized logarithmic time in the number of segments. Deleted segments are forgotten when their
//! turn comes. This module does no I/O and reads no clock.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::{Duration, Instant},
};

use crate::layout::SegmentId;

/// Each segment is scrubbed again after this interval.
pub(super) const RESCRUB_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// A segment that could not be opened is tried again after this interval.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// While the log outpaces the scrubber, a new segment is due only at this age. Many are deleted
/// before that, and scrubbing them would slow the writers down without protecting anything.
const BUSY_AGE_MIN: Duration = Duration::from_secs(30);

/// When each segment is due.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    /// The newest sealed segment that has been seen.
    newest: Option<SegmentId>,
    /// The segments that were never due, oldest first, each with the time that it was first seen.
    young: VecDeque<(Instant, SegmentId)>,
    /// Whether the log is written faster than the scrubber reads.
    pub(super) is_outpaced: bool,
    due: BTreeSet<SegmentId>,
    /// The segments that could not be opened, in the order of those attempts.
    postponed: VecDeque<(Instant, SegmentId)>,
    /// The time of each segment's last scrub, unless it is due.
    scrubbed_at: BTreeMap<SegmentId, Instant>,
    /// INVARIANT: holds the same pairs as `scrubbed_at`.
    oldest_first: BTreeSet<(Instant, SegmentId)>,
}

/// Measures how fast the log is written.
#[derive(Debug, Default)]
pub(super) struct WriteRate {
    /// The start of the current period, and the writer's position then.
    start: Option<(Instant, u64)>,
    bytes_per_second: u64,
}

impl WriteRate {
    const PERIOD: Duration = Duration::from_millis(100);

    /// Returns the bytes per second. After a pause in the writes, the rate halves in each period.
    pub(super) fn update(&mut self, position: u64, now: Instant) -> u64 {
        let (since, before) = *self.start.get_or_insert((now, position));
        if now - since >= Self::PERIOD {
            let millis = u64::try_from((now - since).as_millis()).unwrap_or(u64::MAX);
            let rate = position.saturating_sub(before).saturating_mul(1000) / millis;
            self.bytes_per_second = rate.max(self.bytes_per_second / 2);
            self.start = Some((now, position));
        }
        self.bytes_per_second
    }
}

impl Schedule {
    /// Returns the oldest of the `sealed` segments that is due. They are sorted by `id_of`.
    pub(super) fn next_due<'a, S>(
        &mut self,
        sealed: &'a [S],
        id_of: impl Fn(&S) -> SegmentId,
        now: Instant,
    ) -> Option<&'a S> {
        let find = |id| sealed.binary_search_by_key(&id, &id_of).ok().map(|at| &sealed[at]);
        let seen = sealed.partition_point(|segment| Some(id_of(segment)) <= self.newest);
        self.young.extend(sealed[seen..].iter().map(|segment| (now, id_of(segment))));
        let is_old = |at: Instant| !self.is_outpaced || now - at >= BUSY_AGE_MIN;
        while let Some((_, id)) = self.young.pop_front_if(|(at, _)| is_old(*at)) {
            // Damage may have made it due earlier.
            if !self.scrubbed_at.contains_key(&id) {
                self.due.insert(id);
            }
        }
        self.newest = self.newest.max(sealed.last().map(&id_of));
        let is_retried = |at: Instant| now - at >= RETRY_INTERVAL;
        while let Some((_, id)) = self.postponed.pop_front_if(|(at, _)| is_retried(*at)) {
            self.make_due(id);
        }
        while let Some(&(at, id)) = self.oldest_first.first()
            && (now.duration_since(at) >= RESCRUB_INTERVAL || find(id).is_none())
        {
            self.make_due(id);
        }
        loop {
            if let Some(segment) = find(*self.due.first()?) {
                return Some(segment);
            }
            self.due.pop_first();
        }
    }

    /// Schedules a segment without waiting for its interval.
    pub(super) fn make_due(&mut self, id: SegmentId) {
        self.forget(id);
        self.due.insert(id);
    }

    pub(super) fn record_scrub(&mut self, id: SegmentId, now: Instant) {
        self.forget(id);
        self.scrubbed_at.insert(id, now);
        self.oldest_first.insert((now, id));
    }

    /// Records that the segment could not be opened.
    pub(super) fn postpone(&mut self, id: SegmentId, now: Instant) {
        self.forget(id);
        self.postponed.push_back((now, id));
    }

    /// Returns whether any segment is due, postponed or too young.
    pub(super) fn is_behind(&self) -> bool {
        !self.due.is_empty() || !self.young.is_empty() || !self.postponed.is_empty()
    }

    /// Returns when the least recently scrubbed segment was scrubbed.
    pub(super) fn oldest_scrub(&self) -> Option<Instant> {
        self.oldest_first.first().map(|&(at, _)| at)
    }

    fn forget(&mut self, id: SegmentId) {
        self.due.remove(&id);
        if let Some(at) = self.scrubbed_at.remove(&id) {
            self.oldest_first.remove(&(at, id));
        }
        debug_assert_eq!(self.scrubbed_at.len(), self.oldest_first.len(), "after segment {id}");
    }
}
