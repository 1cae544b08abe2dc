//! Keeps a cluster available when syncs are slow.
//!
//! - Timeouts that span a sync grow with the node's measured sync time, and elections back off. A
//!   follower's timeout for noticing a dead leader does not change, and neither do leases.
//! - A follower answers heartbeats during a slow sync, so that its leader keeps its quorum.
//! - A leader compares its disk with those of a quorum of its followers, as evidence for
//!   `driver::handover`. The test is relative, so leadership stays where it is if all disks are slow.
//!
//! `saves` measures the sync time, in ticks.

use hardlog::Index;

use super::{Core, LogView, Role, saves::SLOW_TICKS};
use crate::message::{Body, NodeId};

/// Syncs that one save may have to wait for: three for a segment rotation, and its own.
const SYNCS_PER_SAVE: u32 = 4;
/// The longest sync that timeouts adapt to, in election timeouts.
const SYNC_TIMEOUTS_MAX: u32 = 8;
/// Elections in a row that use the normal timeout, because a single split vote is common.
const ELECTIONS_WITHOUT_BACKOFF: u32 = 2;
/// How often a timeout is doubled at most.
const DOUBLINGS_MAX: u32 = 4;
/// How many times longer than a quorum of followers a slow leader needs for an entry. Equal disks
/// differ by up to a factor of two, depending on whether a sync was already running.
const SLOW_LEADER_FACTOR: u32 = 4;
/// Consecutive slow samples before they count as evidence.
const SLOW_SAMPLES_MIN: u32 = 3;

/// State that outlives a role.
#[derive(Clone, Debug, Default)]
pub(super) struct SlowDisk {
    /// The election timer was started by a vote, so it has to span other nodes' syncs.
    pub(super) awaits_result: bool,
    /// A vote arrived after its election had been abandoned.
    pub(super) saw_late_vote: bool,
    /// Elections in which this node voted since it last knew a leader.
    elections: u32,
    /// When this node last answered a heartbeat without waiting for its pending saves.
    last_early_reply_tick: u64,
}

/// Compares the leader's disk with its followers', one entry at a time.
#[derive(Clone, Debug, Default)]
pub(super) struct Sampler {
    /// The last index at the previous tick.
    last_index: Index,
    sample: Option<Sample>,
    /// In the last sample, the leader was much slower than a quorum of followers.
    pub(super) last_was_slow: bool,
    slow_samples: u32,
    slow_ticks: u64,
    /// The latest of those samples, once there are enough.
    evidence: Option<SlowLeader>,
}

/// The measurement of how long one entry takes to become durable, here and on the followers.
#[derive(Clone, Copy, Debug)]
struct Sample {
    index: Index,
    ticks: u32,
    /// Ticks until a quorum of followers had the entry.
    quorum_ticks: u32,
    has_quorum: bool,
}

/// Evidence that the leader's disk is much slower than its followers'.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SlowLeader {
    pub(crate) own_ticks: u32,
    pub(crate) quorum_ticks: u32,
}

impl Sampler {
    fn discard_evidence(&mut self) {
        self.slow_samples = 0;
        self.slow_ticks = 0;
        self.evidence = None;
    }
}

impl SlowDisk {
    pub(super) fn reset_backoff(&mut self) {
        (self.elections, self.saw_late_vote) = (0, false);
    }
}

impl<L: LogView> Core<L> {
    /// Ticks to add to a timeout that spans one save. Zero on a fast disk.
    pub(crate) fn sync_allowance(&self) -> u32 {
        self.allowance_for(self.saves.sync_ticks())
    }

    pub(crate) fn allowance_for(&self, sync_ticks: u32) -> u32 {
        sync_ticks.min(self.sync_ticks_max()).saturating_mul(SYNCS_PER_SAVE)
    }

    /// The longest sync time that timeouts allow for.
    pub(super) fn sync_ticks_max(&self) -> u32 {
        self.config.election_ticks_max.saturating_mul(SYNC_TIMEOUTS_MAX)
    }

    /// Ticks without a completed sync after which the disk counts as stalled. Recent sync times are
    /// not enough to tell, because a leader may admit the work of many syncs at once.
    pub(crate) fn stall_ticks_max(&self) -> u32 {
        let sync_ticks = self.saves.sync_ticks().max(self.saves.expected_ticks());
        self.config.disk_ticks_max.max(self.allowance_for(sync_ticks))
    }

    /// The duration of recent syncs or of the running one, whichever is longer.
    pub(crate) fn sync_ticks(&self) -> u32 {
        self.saves.sync_ticks().max(self.saves.stalled_ticks())
    }

    /// Whether syncs may take a tick or longer. Occasionally true on a fast disk too, so this must
    /// not affect timeouts.
    pub(crate) fn disk_lags(&self) -> bool {
        self.saves.spans_tick()
    }

    /// Whether a save has been waiting for the disk for a heartbeat interval.
    pub(super) fn has_late_save(&self) -> bool {
        self.saves.oldest_age() >= self.config.heartbeat_ticks
    }

    pub(super) fn term_is_durable(&self) -> bool {
        self.saves.durable_term() == self.term
    }

    // ---- elections

    /// Restarts the election timer after this node's first vote in a term.
    pub(super) fn await_election_result(&mut self) {
        self.restart_election_timer();
        let state = &mut self.slow_disk;
        state.awaits_result = true;
        // Count the election toward the backoff. Without pre-vote, an isolated node keeps failing
        // elections, and a longer timeout would not help it. In that mode an election therefore
        // counts only if a vote has arrived too late.
        if self.config.pre_vote || std::mem::take(&mut state.saw_late_vote) {
            state.elections = state.elections.saturating_add(1);
        }
    }

    /// Whether the election timer is suspended, because this node's term or vote is being synced.
    pub(super) fn election_waits_for_disk(&self) -> bool {
        self.leader.is_none() && self.saves.stalled_ticks() >= SLOW_TICKS
    }

    /// The randomized election timeout, extended while the result of a vote is outstanding.
    pub(super) fn election_deadline(&self) -> u64 {
        let timeout = u64::from(self.election_timeout);
        if !self.slow_disk.awaits_result {
            return timeout;
        }
        let doublings = self.slow_disk.elections.saturating_sub(ELECTIONS_WITHOUT_BACKOFF);
        // Randomized like the timeout, or slow nodes would split the vote again and again.
        let syncs = u64::from(self.sync_allowance()) * timeout;
        let syncs = syncs / u64::from(self.config.election_ticks_max);
        (timeout << doublings.min(DOUBLINGS_MAX)) + syncs
    }

    // ---- followers

    /// Answers a heartbeat. The reply is normally sent after the pending acknowledgements, because
    /// a leader that gets the reply first assumes that they were lost. The reply itself needs only
    /// the term to be durable, so during a slow sync it is sent early, at most once per tick.
    pub(super) fn answer_heartbeat(&mut self, leader: NodeId, round: u64) {
        let is_late = self.has_late_save();
        if is_late {
            self.note_backpressure();
        }
        let may_reply_early = is_late && self.slow_disk.last_early_reply_tick < self.ticks;
        if may_reply_early && self.term_is_durable() && !self.disk_hangs() {
            self.slow_disk.last_early_reply_tick = self.ticks;
            self.send(leader, Body::HeartbeatReply { round });
        } else {
            self.send_when_durable(leader, Body::HeartbeatReply { round });
        }
    }

    // ---- leaders

    /// Returns the evidence, and starts afresh, if this leader's disk was slow for `ticks_min`.
    pub(crate) fn take_slow_leader(&mut self, ticks_min: u64) -> Option<SlowLeader> {
        let Role::Leader(leader) = &mut self.role else { return None };
        let sampler = &mut leader.sampler;
        let evidence = sampler.evidence.filter(|_| sampler.slow_ticks >= ticks_min)?;
        sampler.discard_evidence();
        Some(evidence)
    }

    pub(super) fn tick_sampler(&mut self) {
        let last = self.log.last_index();
        let Role::Leader(leader) = &mut self.role else { return };
        let sampler = &mut leader.sampler;
        // Followers would have a head start on an entry from before the previous tick.
        let is_new = std::mem::replace(&mut sampler.last_index, last) < last;
        let Some(sample) = &mut sampler.sample else {
            if is_new {
                sampler.sample =
                    Some(Sample { index: last, ticks: 0, quorum_ticks: 0, has_quorum: false });
            }
            return;
        };
        sample.ticks = sample.ticks.saturating_add(1);
        if !sample.has_quorum {
            let matched = |id| leader.peers.get(&id).map_or(0, |peer| peer.matched);
            let agreed = self.configurations.newest().membership.agreed(matched);
            sample.quorum_ticks = sample.ticks;
            // The followers must form a quorum without this node.
            sample.has_quorum = agreed >= sample.index;
        }
        let durable = self.saves.durable_index();
        let Some(sample) = sampler.sample.take_if(|sample| sample.index <= durable) else { return };
        let is_slow = sample.ticks / SLOW_LEADER_FACTOR >= sample.quorum_ticks;
        sampler.last_was_slow = is_slow;
        if !is_slow {
            return sampler.discard_evidence();
        }
        sampler.slow_samples = sampler.slow_samples.saturating_add(1);
        sampler.slow_ticks += u64::from(sample.ticks);
        let evidence = SlowLeader { own_ticks: sample.ticks, quorum_ticks: sample.quorum_ticks };
        sampler.evidence = (sampler.slow_samples >= SLOW_SAMPLES_MIN).then_some(evidence);
    }
}
