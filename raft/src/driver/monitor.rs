//! Reports delayed elections, slow disks and replication lag, in the status and in log messages.
//!
//! Lag is measured in time, because no number of entries suits every workload. The node repeatedly
//! notes the leader's commit index and measures how long it takes to apply it. Each such
//! measurement is a round. The node counts as catching up until a round ends within the limit
//! (`LAG_TIMEOUTS_MAX`), and again as soon as a round exceeds it.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use hardlog::{Index, Term};

use super::Driver;
use crate::{
    message::NodeId,
    status::{ElectionWait, RecoveryState, Status, StatusCell, VotingRestriction},
};

/// Election timeouts by which a node may trail the leader's commit index.
const LAG_TIMEOUTS_MAX: u32 = 8;
/// Election timeouts after which a delayed election is logged. Nodes rarely start simultaneously.
const WAIT_TIMEOUTS_MIN: u32 = 2;

pub(super) struct Monitor {
    status_cell: Arc<StatusCell>,
    /// The commit index that ends the current round.
    target_index: Option<Index>,
    round_ticks: u32,
    caught_up: bool,
    /// The term whose leader last reported that this node's replies do not reach it.
    unheard_in: Option<Term>,
    wait_ticks: u32,
    // The following fields record what has been logged.
    awaited: BTreeSet<NodeId>,
    risky_term: Term,
    stalled: bool,
}

impl Monitor {
    pub(super) fn new(status_cell: Arc<StatusCell>) -> Self {
        Self {
            status_cell,
            target_index: None,
            round_ticks: 0,
            caught_up: false,
            unheard_in: None,
            wait_ticks: 0,
            awaited: BTreeSet::new(),
            risky_term: 0,
            stalled: false,
        }
    }

    /// A node that needs the snapshot at `index` is far behind until it has applied it.
    pub(super) fn receives_snapshot(&mut self, index: Index) {
        self.caught_up = false;
        self.target_index = self.target_index.max(Some(index));
    }
}

impl Driver {
    /// Fills in the fields of the status that describe damage, possible loss, lag and disk speed.
    pub(crate) fn publish(&self, status: &mut Status) {
        let repair = self.repair_status();
        status.lacks = repair.faulty_count;
        status.waits_for = repair.waits_for.map(|id| id.index);
        status.voting_restriction = self.core.restriction().map(|known| known.reason);
        status.standing = match status.voting_restriction {
            Some(reason) if reason > VotingRestriction::MaybeLost => RecoveryState::Forgetful,
            _ if repair.faulty_count > 0 => RecoveryState::Lacks,
            _ => RecoveryState::Whole,
        };
        status.maybe_lost = self.core.maybe_lost();
        status.election_wait = self.election_wait();
        status.at_risk_from = self.core.risky_vote().map(|vote| vote.first_index);
        // A leader sends no entries to a node that it does not hear, so its lag cannot be measured.
        let is_unheard = self.monitor.unheard_in == Some(self.core.term());
        status.catching_up =
            self.core.leader().is_some() && (is_unheard || !self.monitor.caught_up);
        status.leader_commit = self.core.leader_commit();
        status.write_block = self.write_block();
        status.disk_slow = self.core.sync_ticks() >= self.core.shortest_timeout();
    }

    /// Records whether this node is among the members that the current leader reports as `silent`.
    pub(crate) fn on_silent_members(&mut self, silent: &[NodeId]) {
        let is_unheard = silent.contains(&self.core.id());
        self.monitor.unheard_in = if is_unheard { Some(self.core.term()) } else { None };
    }

    pub(super) fn tick_monitor(&mut self) {
        self.monitor.round_ticks = self.monitor.round_ticks.saturating_add(1);
        self.log_election_wait();
        if self.core.take_yielded() {
            tracing::warn!(
                "stepped down as leader, so that another node can take over: replication has \
                 stalled after index {}. Check this node's disk, its network bandwidth, and \
                 whether it can open connections to its peers",
                self.core.commit()
            );
        }
        let stalled = self.core.disk_hangs();
        if stalled && !self.monitor.stalled {
            tracing::warn!(
                "no sync of the log has completed for {:?}; this node does not lead or campaign \
                 until one does. Check its disk",
                self.duration(self.core.sync_ticks().into())
            );
        }
        self.monitor.stalled = stalled;
    }

    pub(super) fn measure_lag(&mut self) {
        let monitor = &mut self.monitor;
        let Some(commit) = self.core.leader_commit() else {
            (monitor.target_index, monitor.round_ticks, monitor.caught_up) = (None, 0, false);
            return;
        };
        let ticks_max = self.core.config().election_ticks_max.saturating_mul(LAG_TIMEOUTS_MAX);
        let is_short = monitor.round_ticks <= ticks_max.saturating_add(self.core.sync_allowance());
        monitor.caught_up &= is_short;
        if monitor.status_cell.applied() >= *monitor.target_index.get_or_insert(commit) {
            (monitor.target_index, monitor.round_ticks) = (Some(commit), 0);
            monitor.caught_up = is_short;
        }
    }

    pub(super) fn log_risky_vote(&mut self) {
        let logged = self.monitor.risky_term;
        let Some(vote) = self.core.risky_vote().filter(|vote| vote.term > logged) else { return };
        self.monitor.risky_term = vote.term;
        tracing::warn!(
            "the grace period is over: voted for node {} in term {} without confirmation from {}. \
             Entries from index {} on are at risk: any that were committed and survive only there \
             will be lost",
            vote.candidate,
            vote.term,
            names(&vote.voters),
            vote.first_index
        );
    }

    fn log_election_wait(&mut self) {
        let Some(wait) = self.election_wait() else {
            self.monitor.wait_ticks = 0;
            return self.monitor.awaited.clear();
        };
        self.monitor.wait_ticks = self.monitor.wait_ticks.saturating_add(1);
        let timeouts = self.monitor.wait_ticks / self.core.config().election_ticks_max;
        if timeouts < WAIT_TIMEOUTS_MIN || wait.voters == self.monitor.awaited {
            return;
        }
        let limit = wait.remaining.map(|left| format!(" for up to {left:.0?}")).unwrap_or_default();
        tracing::warn!(
            "delaying the election{limit}: waiting for {}, which may hold the only copy of entries \
             lost in a torn write (maybe_lost). Bring it back, or end the grace period to accept \
             that risk",
            names(&wait.voters)
        );
        (self.monitor.awaited, self.monitor.wait_ticks) = (wait.voters, 0);
    }

    fn election_wait(&self) -> Option<ElectionWait> {
        let wait = self.core.election_wait()?;
        let remaining = wait.ticks_left.map(|ticks| self.duration(ticks));
        Some(ElectionWait { voters: wait.voters, remaining })
    }

    pub(super) fn duration(&self, ticks: u64) -> Duration {
        self.core.config().tick.saturating_mul(u32::try_from(ticks).unwrap_or(u32::MAX))
    }
}

fn names(ids: &BTreeSet<NodeId>) -> String {
    ids.iter().map(|id| format!("node {id}")).collect::<Vec<_>>().join(", ")
}
