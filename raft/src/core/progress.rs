//! The leader's replication state for one follower, which decides what to send next (section 5.3).
//!
//! INVARIANT: `matched < next`. `matched` increases only to an acknowledged index
//! (`prev + entries.len()`), never because of what was sent. It decreases only when the follower
//! reports that it lost entries. `next` is an estimate and may move in either direction.

use std::collections::VecDeque;

use hardlog::{Index, Term};

/// The leader's state for one follower.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Highest index up to which the follower's durable log equals the leader's.
    pub matched: Index,
    /// First index to send next.
    pub next: Index,
    /// The replication mode.
    pub progress: Progress,
    /// Whether the follower has responded since the last quorum check.
    pub active: bool,
    /// The highest round of heartbeats that the follower has answered, which confirms leadership.
    pub round: u64,
    /// Its progress towards being eligible for promotion to voter.
    pub catch_up: CatchUp,
    /// Set if it was removed, and is only being sent entries so that it learns of its removal.
    pub leaving: Option<Leaving>,
    /// The last entry that the latest probe carried.
    probe_end: Index,
}

/// A removed node. It counts toward no quorum, and is tracked only briefly because it may be down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leaving {
    /// The index of the configuration that removed it.
    pub index: Index,
    /// Ticks until the leader stops tracking it.
    ticks: u32,
}

/// The catch-up rounds of a new server (dissertation 4.2.1). Each round replicates the entries that
/// the leader had at its start. A round shorter than an election timeout shows that the server
/// would not delay commits for long as a voter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CatchUp {
    /// The match index that ends the round.
    target: Index,
    /// Ticks since the round began.
    elapsed: u32,
    /// Ticks since its last response.
    quiet: u32,
    /// Whether it has ever responded.
    answered: bool,
    /// Whether the last round was short enough.
    done: bool,
}

impl CatchUp {
    /// Advances by one tick. `last` is the leader's last index.
    fn tick(&mut self, matched: Index, last: Index, ticks_max: u32) {
        self.elapsed = self.elapsed.saturating_add(1);
        self.quiet = self.quiet.saturating_add(1);
        if matched >= self.target && self.target > 0 {
            self.done = self.elapsed <= ticks_max;
            (self.target, self.elapsed) = (last, 0);
        } else if self.target == 0 {
            (self.target, self.elapsed) = (last, 0);
        }
        if self.elapsed > ticks_max || self.quiet > ticks_max {
            self.done = false;
        }
    }
}

/// The replication mode for a follower.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The match index is unknown, so one request is sent at a time.
    Probe {
        /// A request is in flight. Until it is answered, only empty ones follow it.
        waiting: bool,
    },
    /// The match index is known, so requests are pipelined.
    Replicate {
        /// The last index and size of each unacknowledged request.
        inflight: VecDeque<(Index, u64)>,
        /// Bytes in `inflight`.
        bytes: u64,
        /// Heartbeats answered since `matched` last moved.
        stalled: u32,
    },
    /// The entries that it needs were trimmed. Replication is paused while a snapshot is sent.
    Snapshot,
}

/// Limits on the requests in flight to one follower.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) count: usize,
    pub(super) bytes: u64,
}

impl Peer {
    /// A follower about which nothing is known yet. Probing starts at `next`.
    pub(super) fn new(next: Index) -> Self {
        let progress = Progress::Probe { waiting: false };
        Self {
            matched: 0,
            next,
            progress,
            active: false,
            round: 0,
            catch_up: CatchUp::default(),
            leaving: None,
            probe_end: 0,
        }
    }

    /// Marks it as removed by the configuration at `index`, and tracks it for `ticks` more ticks.
    pub(super) fn mark_leaving(&mut self, index: Index, ticks: u32) {
        self.leaving.get_or_insert(Leaving { index, ticks });
    }

    /// Counts down for a removed node, and returns whether to keep tracking the peer. Once the node
    /// holds the entry that removes it and `commit` covers that entry, it is tracked for at most
    /// `left` more ticks.
    pub(super) fn tick_leaving(&mut self, commit: Index, left: u32) -> bool {
        let Some(leaving) = &mut self.leaving else { return true };
        if self.matched >= leaving.index && commit >= leaving.index {
            leaving.ticks = leaving.ticks.min(left);
        }
        leaving.ticks = leaving.ticks.saturating_sub(1);
        leaving.ticks > 0 && self.progress != Progress::Snapshot
    }

    /// Records a response.
    pub(super) fn mark_active(&mut self) {
        self.active = true;
        self.catch_up.quiet = 0;
        self.catch_up.answered = true;
    }

    /// Whether it has ever responded to this leader.
    #[must_use]
    pub fn has_answered(&self) -> bool {
        self.catch_up.answered
    }

    /// Ticks since its last response, or since the leader started tracking it.
    #[must_use]
    pub fn quiet_ticks(&self) -> u32 {
        self.catch_up.quiet
    }

    pub(super) fn tick(&mut self, last: Index, ticks_max: u32) {
        self.catch_up.tick(self.matched, last, ticks_max);
    }

    /// Whether it is responsive and completed its last catch-up round in time.
    #[must_use]
    pub fn has_caught_up(&self) -> bool {
        self.catch_up.done
    }

    /// Whether a request may be sent, given the leader's last index.
    pub(super) fn may_send(&self, last: Index, limits: Limits) -> bool {
        match &self.progress {
            Progress::Probe { waiting } => !waiting && self.matched < last,
            Progress::Replicate { inflight, bytes, .. } => {
                // A follower that has not stored its probe would probably drop a whole window too.
                let count_max = if self.matched < self.probe_end { 1 } else { limits.count };
                self.next <= last && inflight.len() < count_max && *bytes < limits.bytes
            }
            Progress::Snapshot => false,
        }
    }

    /// The last entry of the oldest request in flight, unless that request repeats an earlier one.
    pub(super) fn first_attempt_end(&self) -> Option<Index> {
        let Progress::Replicate { inflight, .. } = &self.progress else { return None };
        inflight.front().map(|(last, _)| *last).filter(|_| self.matched >= self.probe_end)
    }

    /// A request with entries up to `last` was sent.
    pub(super) fn sent(&mut self, last: Index, len: u64) {
        match &mut self.progress {
            Progress::Probe { waiting } => {
                *waiting = true;
                self.probe_end = last;
            }
            Progress::Replicate { inflight, bytes, .. } => {
                inflight.push_back((last, len));
                *bytes += len;
                self.next = last + 1;
            }
            Progress::Snapshot => {}
        }
    }

    /// Records that the follower's log matches up to `index`. `first` is the first index of the
    /// leader's log. Returns whether `matched` advanced.
    pub(super) fn accepted(&mut self, index: Index, first: Index) -> bool {
        let advanced = index > self.matched;
        self.matched = self.matched.max(index);
        self.next = self.next.max(self.matched + 1);
        match &mut self.progress {
            Progress::Probe { .. } => self.replicate(),
            Progress::Replicate { inflight, bytes, stalled } => {
                while let Some((last, len)) = inflight.front().copied() {
                    if last > index {
                        break;
                    }
                    inflight.pop_front();
                    *bytes -= len;
                }
                if advanced {
                    *stalled = 0;
                }
            }
            Progress::Snapshot if self.matched + 1 >= first => self.replicate(),
            Progress::Snapshot => {}
        }
        advanced
    }

    fn replicate(&mut self) {
        self.next = self.matched + 1;
        self.progress = Progress::Replicate { inflight: VecDeque::new(), bytes: 0, stalled: 0 };
    }

    /// Whether the rejection of a request after `prev` is current. Requests and replies can be
    /// delayed or duplicated.
    pub(super) fn is_fresh_rejection(&self, prev: Index) -> bool {
        match self.progress {
            Progress::Probe { .. } => prev + 1 == self.next,
            Progress::Replicate { .. } => prev > self.matched,
            Progress::Snapshot => false,
        }
    }

    /// Handles a rejection which shows that the follower has lost entries that it acknowledged, by
    /// resending them from `end`, the first index that it lacks. Returns false for any other
    /// rejection. A stale rejection is harmless: it only lowers `matched` briefly.
    pub(super) fn on_entries_lost(
        &mut self,
        prev: Index,
        conflict_term: Option<Term>,
        end: Index,
    ) -> bool {
        let lost = conflict_term.is_none() && (1..=self.matched).contains(&end);
        if prev < self.matched || !lost {
            return false;
        }
        self.matched = end - 1;
        self.next = end;
        self.progress = Progress::Probe { waiting: false };
        true
    }

    /// Lowers `matched` to `last`, regardless of earlier acknowledgements.
    pub(super) fn cap_matched(&mut self, last: Index) {
        if last < self.matched {
            (self.matched, self.next) = (last, last + 1);
            self.progress = Progress::Probe { waiting: false };
        }
    }

    /// Probe again from `next`.
    pub(super) fn probe_from(&mut self, next: Index) {
        self.next = next.max(self.matched + 1);
        self.progress = Progress::Probe { waiting: false };
    }

    /// Probes again after the next heartbeat reply.
    pub(super) fn snapshot_failed(&mut self) {
        if self.progress == Progress::Snapshot {
            self.next = self.matched + 1;
            self.progress = Progress::Probe { waiting: true };
        }
    }

    /// Handles a heartbeat reply. Returns whether the requests in flight may be lost, in which
    /// case the caller should send an empty request after `next - 1`. Only the answer to that causes
    /// entries to be sent again, because on a slow link they may still be in transit.
    pub(super) fn on_heartbeat_reply(&mut self) -> bool {
        match &mut self.progress {
            Progress::Probe { waiting } => *waiting,
            Progress::Replicate { inflight, stalled, .. } if !inflight.is_empty() => {
                *stalled += 1;
                let lost = *stalled > 1;
                if lost {
                    *stalled = 0;
                }
                lost
            }
            Progress::Replicate { stalled, .. } => {
                *stalled = 0;
                false
            }
            Progress::Snapshot => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits { count: 2, bytes: 100 };

    fn replicating() -> Peer {
        let mut peer = Peer::new(5);
        peer.accepted(4, 1);
        peer
    }

    #[test]
    fn a_probe_sends_one_request_and_waits_for_an_answer() {
        let mut peer = Peer::new(5);
        assert!(peer.may_send(4, LIMITS), "an empty request probes for the last matching entry");
        peer.sent(4, 0);
        assert!(!peer.may_send(4, LIMITS));
        assert_eq!(peer.next, 5, "a probe does not advance the next index");
        assert!(peer.on_heartbeat_reply(), "an empty request asks whether the probe was lost");
        assert!(!peer.may_send(4, LIMITS));
    }

    #[test]
    fn a_follower_that_dropped_its_probe_gets_one_request_at_a_time() {
        let mut peer = Peer::new(5);
        peer.sent(6, 10);
        peer.accepted(4, 1);
        assert!(peer.may_send(9, LIMITS));
        peer.sent(6, 10);
        assert!(!peer.may_send(9, LIMITS));
        assert_eq!(peer.first_attempt_end(), None);
        peer.accepted(6, 1);
        peer.sent(7, 10);
        assert!(peer.may_send(9, LIMITS));
        assert_eq!(peer.first_attempt_end(), Some(7));
    }

    #[test]
    fn pipelining_stops_at_the_request_limit_and_the_byte_limit() {
        let mut peer = replicating();
        assert!(!peer.may_send(4, LIMITS), "there are no new entries to send");
        peer.sent(5, 10);
        assert!(peer.may_send(6, LIMITS));
        peer.sent(6, 10);
        assert!(!peer.may_send(7, LIMITS), "two requests are in flight");
        peer.accepted(5, 1);
        assert!(peer.may_send(7, LIMITS));
        peer.sent(7, 90);
        peer.accepted(6, 1);
        assert!(peer.may_send(8, LIMITS), "90 bytes are in flight");
        let mut peer = replicating();
        peer.sent(5, 100);
        assert!(!peer.may_send(6, LIMITS), "100 bytes are in flight");
    }

    #[test]
    fn the_match_index_advances_only_on_an_acknowledgement() {
        let mut peer = replicating();
        peer.sent(9, 10);
        assert_eq!((peer.matched, peer.next), (4, 10));
        assert!(!peer.accepted(3, 1), "a stale reply does not advance the match index");
        assert_eq!((peer.matched, peer.next), (4, 10));
        assert!(peer.accepted(7, 1));
        assert_eq!((peer.matched, peer.next), (7, 10));
    }

    #[test]
    fn a_stale_rejection_is_ignored() {
        let mut peer = Peer::new(9);
        assert!(peer.is_fresh_rejection(8));
        assert!(!peer.is_fresh_rejection(6), "the rejection is not for the latest request");
        peer.accepted(8, 1);
        assert!(!peer.is_fresh_rejection(8), "the rejected index has already matched");
        assert!(peer.is_fresh_rejection(9));
        peer.probe_from(3);
        assert_eq!(peer.next, 9, "the next index stays above the match index");
    }

    #[test]
    fn two_heartbeats_without_progress_mean_that_requests_were_lost() {
        let mut peer = replicating();
        assert!(!peer.on_heartbeat_reply() && !peer.on_heartbeat_reply(), "nothing is in flight");
        peer.sent(5, 10);
        assert!(!peer.on_heartbeat_reply());
        assert!(peer.on_heartbeat_reply());
        assert!(!peer.on_heartbeat_reply());
        peer.accepted(5, 1);
        assert!(!peer.on_heartbeat_reply());
    }

    #[test]
    fn replication_pauses_until_the_snapshot_reaches_the_first_index() {
        let mut peer = Peer::new(5);
        peer.progress = Progress::Snapshot;
        assert!(!peer.may_send(9, LIMITS));
        peer.accepted(3, 7);
        assert_eq!(peer.progress, Progress::Snapshot, "entry 4 is still trimmed");
        peer.accepted(6, 7);
        assert_eq!((peer.matched, peer.next), (6, 7));
        assert!(peer.may_send(9, LIMITS));
        peer.progress = Progress::Snapshot;
        peer.snapshot_failed();
        assert_eq!((&peer.progress, peer.next), (&Progress::Probe { waiting: true }, 7));
    }

    #[test]
    fn dissertation_4_2_1_a_new_server_has_caught_up_after_a_short_round() {
        let mut peer = Peer::new(1);
        let mut tick = |matched, last, heard| {
            peer.matched = matched;
            if heard {
                peer.mark_active();
            }
            peer.tick(last, 3);
            peer.has_caught_up()
        };
        assert!(!tick(0, 100, false), "the first round begins");
        for _ in 0..5 {
            assert!(!tick(50, 110, true));
        }
        assert!(!tick(100, 120, true), "the first round was too long");
        assert!(!tick(110, 130, true));
        assert!(tick(120, 140, true), "the second one took two ticks");
        assert!(tick(140, 140, true));
        assert!(tick(140, 140, false) && tick(140, 140, false));
        assert!(!tick(140, 140, false), "the new server does not respond");
        assert!(tick(140, 140, true));
        let lags: Vec<_> = (0..6).map(|_| tick(140, 200, true)).collect();
        assert_eq!(
            lags,
            [true, true, true, true, false, false],
            "the new server falls further behind"
        );
    }
}
