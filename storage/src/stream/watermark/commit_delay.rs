//! Delays a commit group briefly, so that the threads that the previous one has just woken can join
//! it.
//!
//! Woken threads often write and wait again right away. If the next commit group started without
//! them, the threads would split into two halves that each wait for the other's sync.

use std::time::{Duration, Instant};

use super::has_passed;

/// The shortest delay. The operating system does not sleep for much less anyway.
const DELAY_MIN: Duration = Duration::from_micros(50);
/// Limits the backoff, so that one commit group in 64 is still delayed.
const MISSES_MAX: u32 = 6;
/// A miss outweighs this many hits, because unrelated arrivals often complete a group by chance.
const MISS_WEIGHT: u32 = 2;

/// Delays a commit group until the expected threads have joined: the members of the previous one,
/// and those that were already waiting when it ended.
///
/// A thread that misses a commit group waits for all of it, so any shorter delay that unites the
/// threads is a gain. The delay is at most three quarters of a group's duration, or [`DELAY_MIN`] if
/// that is longer. It backs off exponentially unless the threads usually return in time.
#[derive(Default)]
pub(super) struct CommitDelay {
    expected: usize,
    /// The end of the last delay, if there has been one.
    pub(super) deadline: Option<Instant>,
    /// How many of the expected threads were already waiting.
    already_waiting: usize,
    /// The duration of the previous commit group.
    took: Option<Duration>,
    /// Rises with each delay that too few threads joined, and falls with any other.
    misses: u32,
    groups_since_delay: u32,
}

impl CommitDelay {
    /// Whether a commit group of `size` members need not wait any longer.
    pub(super) fn is_over(&self, size: usize) -> bool {
        size >= self.expected || self.deadline.is_none_or(has_passed)
    }

    /// Records that a commit group of `size` members ended after `took`, with `waiting` threads in
    /// the next one.
    pub(super) fn record_end(&mut self, size: usize, waiting: usize, took: Duration) {
        // One slow sync must not delay the next group too.
        let took = self.took.replace(took).map_or(took, |previous| previous.min(took));
        self.groups_since_delay += 1;
        if self.groups_since_delay >= 1 << self.misses {
            self.groups_since_delay = 0;
            self.expected = size + waiting;
            self.already_waiting = waiting;
            self.deadline = Some(Instant::now() + (took / 4 * 3).max(DELAY_MIN));
        }
    }

    /// Records that the next commit group starts with `size` members, which ends the delay.
    pub(super) fn record_start(&mut self, size: usize) {
        let expected = std::mem::take(&mut self.expected);
        if expected == 0 {
            return;
        }
        if (size - self.already_waiting) * 4 < (expected - self.already_waiting) * 3 {
            self.misses = (self.misses + MISS_WEIGHT).min(MISSES_MAX);
        } else if size > 1 {
            // A thread on its own does not show that a delay would have gained anything.
            self.misses = self.misses.saturating_sub(1);
        }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn the_commit_delay_backs_off_if_threads_do_not_return() {
        let mut delay = CommitDelay::default();
        let mut delayed_groups = |returning: usize| {
            let is_delayed = |_: &u32| {
                delay.record_end(4, 4, Duration::from_millis(8));
                let is_delayed = delay.expected > 0;
                delay.record_start(4 + returning);
                is_delayed
            };
            (0..640).filter(is_delayed).count()
        };
        assert_eq!(delayed_groups(4), 640, "all threads return each time");
        assert!(delayed_groups(1) < 20);
        assert!(delayed_groups(2) < 20);
        assert!(delayed_groups(3) > 510, "three quarters of them are enough");
    }

    #[test]
    fn the_commit_delay_backs_off_if_only_every_second_one_helps() {
        let mut delay = CommitDelay::default();
        let mut delayed = 0;
        for _ in 0..640 {
            delay.record_end(1, 1, Duration::from_millis(8));
            delayed += usize::from(delay.expected > 0);
            delay.record_start(1 + delayed % 2);
        }
        assert!(delayed < 30, "{delayed}");
    }

    #[test]
    fn one_slow_sync_does_not_lengthen_the_delay() {
        let mut delay = CommitDelay::default();
        delay.record_end(4, 0, Duration::from_millis(8));
        delay.record_start(4);
        delay.record_end(4, 0, Duration::from_secs(3600));
        assert!(delay.deadline.unwrap() <= Instant::now() + Duration::from_millis(6));
    }

    #[test]
    fn threads_that_only_sometimes_overlap_are_rarely_delayed() {
        let mut delay = CommitDelay::default();
        let is_delayed = |round: &usize| {
            let waiting = usize::from(round.is_multiple_of(3));
            delay.record_end(1, waiting, Duration::from_secs(3600));
            let is_delayed = !delay.is_over(1);
            delay.record_start(1);
            is_delayed
        };
        assert!((0..3000).filter(is_delayed).count() < 30);
    }

    #[test]
    fn a_single_thread_is_never_delayed() {
        let mut delay = CommitDelay::default();
        for _ in 0..10 {
            assert!(delay.is_over(1));
            delay.record_start(1);
            delay.record_end(1, 0, Duration::from_secs(3600));
        }
        assert!(!delay.is_over(0));
    }
}
