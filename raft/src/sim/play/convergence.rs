//! The end of a run, which checks liveness once the faults have stopped (rule 19).
//!
//! 1. Without any request, every running member catches up and its voting restriction ends.
//! 2. The operator replaces lost members. The cluster serves requests, and all members agree.
//! 3. The leader fails permanently. If the others are a majority, they serve requests and agree.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use super::Run;
use crate::{
    core::RoleName,
    sessions::Request,
    sim::{
        Micros,
        cluster::Host,
        lock,
        network::NetworkConditions,
        plan::Kind,
        process::NodeProcess,
        register_machine::{self, LAST_VALUE},
        watch::{End, violation},
    },
};

/// The time within which the cluster must complete each phase.
const CONVERGENCE_LIMIT: Micros = 60_000_000;
/// The time between two looks at the cluster.
const STEP: Micros = 100_000;
/// The time after which a probe is repeated, because the leader may have changed.
const PROBE_INTERVAL: Micros = 3_000_000;

impl Run {
    /// Stops the faults, and runs the three phases.
    pub(super) fn converge(&mut self) {
        if self.plan.core_only {
            self.keep_a_majority();
        }
        self.cluster.network.disconnected.clear();
        self.cluster.end_of_faults(NetworkConditions::reliable());
        self.wait_until("catch up while idle", |run| run.members_have_caught_up());
        self.serve("converge", !self.plan.core_only);
        self.check_logs_intact();
        if let Some(leader) = self.cluster.leader()
            && self.cluster.violation.is_none()
            && self.cluster.can_lose(Some(leader), None)
        {
            self.stop(leader);
            self.serve("survive the loss of its leader", false);
        }
        self.clients.finish();
        self.check_acked_writes();
    }

    /// Runs the cluster until `is_done` returns true. `goal` describes that state.
    fn wait_until(&mut self, goal: &str, mut is_done: impl FnMut(&mut Self) -> bool) {
        let end = self.cluster.now() + CONVERGENCE_LIMIT;
        while self.cluster.violation.is_none() {
            self.idle_for(STEP);
            self.cluster.clear_repaired_entries();
            self.handle_absent_nodes();
            self.cluster.retire_rejected();
            if is_done(self) {
                return;
            }
            if self.cluster.now() > end {
                let seen = self.describe(goal);
                self.cluster.record_check(violation(19, seen));
            }
        }
    }

    /// Runs the cluster until it has served a write and a read, and its members agree.
    fn serve(&mut self, goal: &str, replaces_members: bool) {
        let done = Arc::<AtomicU64>::default();
        let mut next_probe = 0;
        self.wait_until(goal, |run| {
            let settled = !replaces_members || run.operator.replace_lost_members(&mut run.cluster);
            if settled && done.load(Ordering::Relaxed) >= 2 && run.agreed() {
                return true;
            }
            if run.cluster.now() >= next_probe && run.submit_probe(&done) {
                next_probe = run.cluster.now() + PROBE_INTERVAL;
            }
            false
        });
    }

    /// Returns whether there is a leader, and each running member has applied what it committed and
    /// votes normally.
    fn members_have_caught_up(&self) -> bool {
        let Some(leader) = self.cluster.leader() else { return false };
        let Some(leading) = &self.cluster.hosts[&leader].process else { return false };
        let members = leading.core().membership().members().keys();
        let hosts = members.filter_map(|id| self.cluster.hosts.get(id));
        hosts.filter(|host| !host.lost_state).all(|host| match &host.process {
            // A repair may need a new commit to decide the fate of an uncommitted entry.
            Some(process) if !process.log().faulty_entries().is_empty() => true,
            Some(process) => {
                let is_current = process.applied() >= leading.core().commit();
                is_current && !self.is_still_restricted(host, process)
            }
            None => host.retired || host.stays_down || host.recovery.is_some(),
        })
    }

    /// Returns whether a member has a voting restriction.
    fn is_still_restricted(&self, host: &Host, process: &NodeProcess) -> bool {
        let tail_lost = host.tail_lost && !self.plan.setting.forgets_losses;
        tail_lost || process.status().voting_restriction.is_some()
    }

    /// Turns off removed nodes, and ends an unlimited grace period if a node may never report.
    /// After torn tails the cluster must recover without that, because it would void the guarantee.
    fn handle_absent_nodes(&mut self) {
        let tears = self.plan.kinds.contains(&Kind::TornTail);
        let flagged = |host: &Host| {
            host.process.as_ref().map_or(!host.retired, |node| node.core().maybe_lost().is_some())
        };
        let members = self.cluster.checks.memberships.members_in_force();
        if !tears || !members.iter().filter_map(|id| self.cluster.hosts.get(id)).any(flagged) {
            self.cluster.retire_non_members();
        }
        let ids = self.cluster.ids();
        let all_report = ids.iter().all(|id| self.cluster.is_reliable(*id));
        let unlimited = self.plan.setting.policy.maybe_lost_grace.is_none();
        if unlimited && !tears && !all_report {
            ids.iter().for_each(|id| self.end_grace(*id));
        }
    }

    /// Permanently stops random nodes, keeping a majority of each configuration in force.
    fn keep_a_majority(&mut self) {
        let mut ids = self.cluster.ids();
        self.cluster.rng.shuffle(&mut ids);
        for id in ids {
            if self.cluster.can_lose(Some(id), None) || !self.cluster.is_reliable(id) {
                if let Some(host) = self.cluster.hosts.get_mut(&id) {
                    host.stays_down = true;
                }
                self.cluster.stop_process(id, End::Kill);
            }
        }
    }

    /// Submits a write and then a read. `done` reaches 2 once both have succeeded. Returns
    /// false if there is no leader to ask.
    fn submit_probe(&mut self, done: &Arc<AtomicU64>) -> bool {
        let sessions = self.plan.sessions.is_some();
        let Some(leader) = self.cluster.leader() else { return false };
        let Some(process) = self.cluster.process(leader) else { return false };
        let (wrote, read) = (Arc::clone(done), Arc::clone(done));
        let last = register_machine::encode(0, LAST_VALUE, 0);
        let last = if sessions { Request::Plain(last).encode() } else { last };
        process.propose(&last, move |result| {
            if result.is_ok() {
                wrote.fetch_max(1, Ordering::Relaxed);
            }
        });
        process.read(move |result| {
            if result.is_ok() && read.load(Ordering::Relaxed) >= 1 {
                read.fetch_max(2, Ordering::Relaxed);
            }
        });
        self.cluster.round_soon(leader);
        true
    }

    /// Returns whether there is one leader, no membership change is in progress, and all remaining
    /// members have identical logs and state machines.
    fn agreed(&self) -> bool {
        let Some(leader) = self.cluster.leader() else { return false };
        let hosts = &self.cluster.hosts;
        let Some(leading) = hosts.get(&leader).and_then(|host| host.process.as_ref()) else {
            return false;
        };
        let (core, applied) = (leading.core(), leading.applied());
        if core.configurations().len() > 1 || core.membership().is_joint() {
            return false;
        }
        let state = (core.last_id(), core.commit(), applied);
        if state.1 != state.0.index || state.2 != state.0.index {
            return false;
        }
        let leader_state = leading.serialized_state();
        for (id, host) in hosts.iter().filter(|(id, _)| core.membership().contains(**id)) {
            match &host.process {
                Some(_) if host.lost_state => return false, // Not rejected yet.
                Some(process) => {
                    let core = process.core();
                    let same = (core.last_id(), core.commit(), process.applied()) == state;
                    let leads = core.role() == RoleName::Leader;
                    let is_behind =
                        process.status().catching_up || !process.log().faulty_entries().is_empty();
                    if is_behind || self.is_still_restricted(host, process) {
                        return false;
                    }
                    if !same
                        || leads != (*id == leader)
                        || process.serialized_state() != leader_state
                    {
                        return false;
                    }
                }
                None if host.retired || host.stays_down => {}
                None => return false,
            }
        }
        true
    }

    fn describe(&self, goal: &str) -> String {
        let mut text =
            format!("the cluster did not {goal} within {} s:", CONVERGENCE_LIMIT / 1_000_000);
        for (id, host) in &self.cluster.hosts {
            text += &match &host.process {
                Some(process) => {
                    let core = process.core();
                    let first = process.log().first_log_index();
                    format!(
                        "\n  node {id}{}: {:?} term {} log {first}..={:?} commit {} applied {} \
                         {:?} {:?} {:?}",
                        if host.lost_state { " (wiped or rolled back)" } else { "" },
                        core.role(),
                        core.term(),
                        core.last_id(),
                        core.commit(),
                        process.applied(),
                        core.configurations(),
                        core.followers(),
                        (core.restriction(), core.election_wait(), process.status().catching_up),
                    )
                }
                None if host.recovery.is_some() => format!("\n  node {id}: in recovery mode"),
                None => format!("\n  node {id}: down, retired {}", host.retired),
            };
        }
        text
    }

    /// Checks that every acknowledged write was applied at its index (rule 5).
    fn check_acked_writes(&mut self) {
        let applied_history = Arc::clone(&self.applied_history);
        let applied_history = lock(&applied_history);
        for (index, value) in &self.clients.acked {
            let applied = applied_history.applied.get(index).map(|(value, _)| *value);
            if applied != Some(*value) {
                let what =
                    format!("write {value} was acknowledged at {index}, which has {applied:?}");
                self.cluster.record_check(violation(5, what));
            }
        }
    }

    /// Checks that no member has faulty entries and that every log is unchanged on disk (rule 23).
    pub(super) fn check_logs_intact(&mut self) {
        if !self.plan.setting.heals || self.cluster.violation.is_some() {
            return;
        }
        let leader = self.cluster.leader().and_then(|id| self.cluster.process(id));
        let members = leader.map(|leader| leader.core().membership().clone()).unwrap_or_default();
        for id in self.cluster.ids() {
            let host = self.cluster.hosts.get(&id).filter(|host| !host.lost_state);
            if let Some(process) = host.and_then(|host| host.process.as_ref()) {
                let check = self.cluster.checks.check_intact(id, process, members.contains(id));
                self.cluster.record_check(check);
            }
        }
    }
}
