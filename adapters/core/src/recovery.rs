//! The voting rule for a node that may have lost the end of its log.
//!
//! The node probes the other voters for their last log id and derives a *target*: a log position
//! that covers every surviving entry it may have acknowledged. Until its own log reaches the
//! target, it does not campaign, and it votes only for candidates that have reached the target.
//!
//! | source of the target | whether and why it covers those entries |
//! |---|---|
//! | the leader's last id | yes: the leader has all committed entries, and all it has sent |
//! | the newest log of all voters | yes: they include every intact member of a committing quorum |
//! | the newest reachable log, after the grace period | no: an absent voter may have more |
//! | the next older log, if still no leader is elected | no: the newer log's node cannot lead |
//!
//! The last step repeats until the target excludes no log, so a cluster that the plain library
//! would keep available is available after the grace period.
//!
//! A node without a membership cannot probe the voters, so it waits until a leader or a candidate
//! contacts it. It refuses candidates only for the time that an election takes, because it knows of
//! no absent voter to wait for.
//!
//! INVARIANT: a target never becomes invalid, so the lowest one is kept. Otherwise the target would
//! rise with every new write in the cluster, and a node under write load might never reach it.
//!
//! [`Recovery`] performs no I/O and reads no clock. The adapters send the probes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    time::{Duration, Instant},
};

use hardlog::{Batch, Class, Log, internal::Client};

use crate::loss::Loss;
pub use crate::loss::RECOVERY_SLOT;

/// How long a recovering node waits for an absent voter by default.
pub const DEFAULT_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// Whether the log reports `maybe_lost`, or an earlier recovery was interrupted.
#[must_use]
pub fn is_needed(log: &Log) -> bool {
    Loss::of(log) != Loss::None
}

/// The batch that records the start of a recovery. The log must have lost no vote.
#[must_use]
pub fn begin_batch(log: &Log) -> Batch {
    // DURABILITY: needs no sync. A later trim cannot become durable without this batch.
    record_batch(log, true)
}

/// The batch that ends a recovery and clears `maybe_lost`.
#[must_use]
pub fn finish_batch(log: &Log) -> Batch {
    // DURABILITY: needs no sync. It cannot outlive the earlier entries that justify it, and the
    // sync of the node's next vote makes those entries durable before the vote counts.
    let mut batch = record_batch(log, false);
    batch.acknowledge_loss();
    batch
}

/// The batch that sets the flag in [`RECOVERY_SLOT`], and keeps the adapter's mark if there is one.
fn record_batch(log: &Log, is_recovering: bool) -> Batch {
    let value = match Client::of(|key| log.meta(key)) {
        Some(client) => client.mark(is_recovering),
        None => Vec::from_iter(is_recovering.then_some(1)),
    };
    let mut batch = Batch::new();
    batch.save_meta(RECOVERY_SLOT, Class::Ordered, value);
    batch
}

/// The progress of a recovery, for status pages and readiness checks.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoveryStatus<N> {
    /// The voters that delay the recovery: those that do not answer, and those in `not_elected`.
    pub waiting_for: Vec<N>,
    /// The voters whose logs are new enough for this node's vote, but which have not become leader
    /// in the time that an election takes. Such a voter may have been removed, for example.
    pub not_elected: Vec<N>,
}

/// The state of one recovery. `N` is a node id, and `P` a log position ordered as in elections.
#[derive(Debug)]
pub struct Recovery<N, P> {
    id: N,
    target: Option<P>,
    /// The number of completed probe rounds. A round is complete once every other voter has
    /// answered it. The first round sets no target, because its answers arrive at different times:
    /// after voter A has answered, a leader may copy an entry to A, commit it, and lose it before
    /// answering itself. Neither answer would then include the entry.
    round: u64,
    /// The latest report of each peer that has been heard from in the last `silence_max` polls.
    reports: BTreeMap<N, Report<P>>,
    /// The number of calls to `poll`. It is the clock for the fields that end in `_at`.
    poll_count: u64,
    /// The number of polls without a report after which a peer is absent.
    silence_max: u64,
    /// The number of polls in which a candidate can be expected to campaign and win.
    election_polls: u64,
    leader_seen_at: Option<u64>,
    /// When a candidate was last refused.
    refused_at: Option<u64>,
    /// When the current wait for an election began. Each new target begins another.
    election_awaited_at: u64,
    grace_period: Option<Duration>,
    grace_started: Option<Instant>,
    status: RecoveryStatus<N>,
}

/// What a peer has reported about its log.
#[derive(Debug)]
struct Report<P> {
    last: P,
    /// The round of the probe that the report answers, or `None` if it was unsolicited.
    round: Option<u64>,
    /// The value of `poll_count` when the peer was last heard from.
    seen_at: u64,
}

impl<N: Ord + Clone + Debug, P: Ord + Clone + Debug + Default> Recovery<N, P> {
    /// Starts the recovery of node `id`. A peer is absent after `silence_max` polls without a
    /// report.
    pub fn new(id: N, silence_max: u64) -> Self {
        tracing::warn!(
            node = ?id,
            "the end of the log may be lost; voting is restricted until it has caught up"
        );
        Self {
            id,
            target: None,
            round: 0,
            reports: BTreeMap::new(),
            poll_count: 0,
            silence_max,
            election_polls: silence_max,
            leader_seen_at: None,
            refused_at: None,
            election_awaited_at: 0,
            grace_period: Some(DEFAULT_GRACE_PERIOD),
            grace_started: None,
            status: RecoveryStatus { waiting_for: Vec::new(), not_elected: Vec::new() },
        }
    }

    /// Sets the number of polls in which a candidate can be expected to campaign and win. The
    /// default is `silence_max`.
    pub fn set_election_polls(&mut self, count: u64) {
        self.election_polls = count;
    }

    /// Sets how long to wait for absent voters; `None` waits forever.
    pub fn set_grace_period(&mut self, period: Option<Duration>) {
        self.grace_period = period;
    }

    /// The round that probes sent now belong to.
    pub fn round(&self) -> u64 {
        self.round
    }

    /// Records a peer's last log id. `round` is that of the probe it answers. It is `None` for a
    /// candidate's request, which may predate the restart and so counts only for the grace period.
    pub fn report(&mut self, from: N, last: P, round: Option<u64>) {
        let seen_at = self.poll_count;
        if round.is_none() && !self.accepts(&last) {
            self.refused_at = Some(seen_at);
        }
        match self.reports.get_mut(&from) {
            // Keep an answer to the current round, and only record that the peer is reachable.
            Some(known) if known.round == Some(self.round) && round != known.round => {
                known.seen_at = seen_at;
            }
            _ => drop(self.reports.insert(from, Report { last, round, seen_at })),
        }
    }

    /// Records a leader's answer to a probe. Its term must be at least this node's term at
    /// start-up.
    pub fn report_leader(&mut self, last: P) {
        // A node that has stepped down can still answer as leader. The others then campaign.
        if !self.is_refusing_candidates() {
            self.leader_seen();
        }
        self.lower_target(last);
    }

    /// Records that a leader is alive, which stops the grace period.
    pub fn leader_seen(&mut self) {
        self.leader_seen_at = Some(self.poll_count);
    }

    /// Evaluates the reports. `configs` holds the voters: two sets in a joint configuration.
    /// Returns true if the grace period ended and lowered the target.
    pub fn poll(&mut self, configs: &[BTreeSet<N>], now: Instant) -> bool {
        let oldest_recent_poll = self.poll_count.saturating_sub(self.silence_max);
        self.poll_count += 1;
        self.reports.retain(|_, report| report.seen_at >= oldest_recent_poll);
        let peers: BTreeSet<&N> = configs.iter().flatten().filter(|id| **id != self.id).collect();
        let has_voters = configs.iter().any(|voters| !voters.is_empty());
        if has_voters {
            self.complete_round(&peers);
        }
        let is_present = |id: &&N| **id == self.id || self.reports.contains_key(id);
        let mut nonempty = configs.iter().filter(|voters| !voters.is_empty());
        let has_majority = has_voters
            && nonempty.all(|voters| voters.iter().filter(is_present).count() > voters.len() / 2);
        let has_leader = self.leader_seen_at.is_some_and(|at| at >= oldest_recent_poll);
        // A candidate may know a newer membership, in which a majority is reachable.
        let is_election_due = !has_leader && (has_majority || self.is_refusing_candidates());
        if !is_election_due {
            self.grace_started = None;
            self.election_awaited_at = self.poll_count;
        }
        self.update_status(&peers);
        if !is_election_due {
            return false;
        }
        let waited = now.saturating_duration_since(*self.grace_started.get_or_insert(now));
        let is_wait_over = self.grace_period.is_some_and(|period| waited >= period)
            || (!has_voters && self.is_election_overdue());
        is_wait_over && self.relax_target()
    }

    /// Starts the next round if every peer has answered the current one.
    fn complete_round(&mut self, peers: &BTreeSet<&N>) {
        let answer = |id: &&N| {
            let report = self.reports.get(id).filter(|report| report.round == Some(self.round))?;
            Some(report.last.clone())
        };
        let Some(answers) = peers.iter().map(answer).collect::<Option<Vec<P>>>() else { return };
        if self.round > 0 || peers.is_empty() {
            self.lower_target(answers.into_iter().max().unwrap_or_default());
        }
        self.round += 1;
    }

    fn update_status(&mut self, peers: &BTreeSet<&N>) {
        let is_absent = |id: &N| !self.reports.contains_key(id);
        let is_not_elected = |id: &N| {
            let is_eligible = self.reports.get(id).is_some_and(|report| self.accepts(&report.last));
            is_eligible && self.is_election_overdue()
        };
        let peers = peers.iter().copied();
        let waiting_for = peers.clone().filter(|id| is_absent(id) || is_not_elected(id));
        self.status = RecoveryStatus {
            waiting_for: waiting_for.cloned().collect(),
            not_elected: peers.filter(|id| is_not_elected(id)).cloned().collect(),
        };
    }

    /// Lowers the target to the newest reachable log that it excludes, once the logs that it admits
    /// have had their chance. Returns whether it did.
    fn relax_target(&mut self) -> bool {
        let reachable = || self.reports.values().map(|report| &report.last);
        let is_any_admitted = reachable().any(|last| self.accepts(last));
        if is_any_admitted && !self.is_election_overdue() {
            return false;
        }
        let excluded = reachable().filter(|last| !self.accepts(last));
        let target = excluded.max().cloned().unwrap_or_default();
        if self.accepts(&target) {
            return false;
        }
        tracing::warn!(
            node = ?self.id, waiting_for = ?self.status.waiting_for, at_risk_after = ?target,
            "no leader was elected in the grace period; accepting candidates with older logs, \
             which discards the entries that they lack"
        );
        self.lower_target(target);
        true
    }

    fn is_election_overdue(&self) -> bool {
        self.poll_count - self.election_awaited_at > self.election_polls
    }

    fn is_refusing_candidates(&self) -> bool {
        self.refused_at.is_some_and(|at| self.poll_count - at <= self.election_polls)
    }

    /// Whether a log that ends at `last` has reached the target. Such a candidate may get this
    /// node's vote; if the log is the node's own, the recovery is complete.
    pub fn accepts(&self, last: &P) -> bool {
        self.target.as_ref().is_some_and(|target| last >= target)
    }

    /// The progress as of the last poll.
    pub fn status(&self) -> RecoveryStatus<N> {
        self.status.clone()
    }

    fn lower_target(&mut self, target: P) {
        if !self.accepts(&target) {
            self.target = Some(target);
            self.election_awaited_at = self.poll_count;
        }
    }
}

#[cfg(test)]
mod exhaustive;
#[cfg(test)]
mod tests;
