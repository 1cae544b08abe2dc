//! Scripted incidents with an expected outcome (rule 24).
//!
//! Random faults check safety and eventual recovery. These scripts also check availability while
//! the fault lasts. The seed chooses the cluster size, the timing and the severity.

use std::{
    collections::BTreeSet,
    sync::{Arc, mpsc::channel},
};

use super::Run;
use crate::{
    call::{AdminRequest, Call},
    core::{Change, Refused},
    message::NodeId,
    sim::{
        Micros,
        network::{between, chance},
        plan::Incident,
        watch::{Check, End, violation},
    },
};

pub(super) const SECOND: Micros = 1_000_000;

pub(super) fn expect(holds: bool, otherwise: impl Into<String>) -> Check {
    if holds { Ok(()) } else { violation(24, otherwise) }
}

impl Run {
    pub(super) fn run_incident(&mut self, incident: Incident) -> Check {
        self.serves_within(5 * SECOND, "after the start")?;
        self.run_for(SECOND / 2);
        let Some(leader) = self.cluster.leader() else {
            return violation(24, "the first leader stepped down");
        };
        self.tally.incidents += 1;
        match incident {
            Incident::Blackout => self.blackout(),
            Incident::AbsentVoter => self.absent_voter(leader),
            Incident::SlowLeader => self.slow_leader(leader),
            Incident::SlowDisks => self.slow_disks(leader),
            Incident::StalledLeader => self.stalled_leader(leader),
            Incident::OneWayPartition => self.one_way_partition(leader),
            Incident::WrongRemoval => self.wrong_removal(leader),
            Incident::CatchUp => self.catch_up(leader),
            Incident::LateApplier => self.late_applier(leader),
            Incident::LateFollower => self.late_follower(),
            Incident::StuckFollower => self.stuck_follower(leader),
            Incident::Figure8 => self.figure_8(leader),
            Incident::TwoChanges => self.two_changes(leader),
            Incident::GapBesideDeposedLeader => self.gap_beside_deposed_leader(leader),
            Incident::LossBeforeLeaderFails => self.loss_before_leader_fails(leader),
            Incident::Rescue => self.rescue(leader),
            Incident::Restore => self.restore(leader),
            Incident::EditedPeers => self.edited_peers(leader),
            Incident::SecondCluster => self.second_cluster(leader),
            Incident::WrongPeers => self.wrong_peers(leader),
            Incident::OldCopy => self.old_copy(),
            Incident::WipedDirectory => self.wiped_directory(),
            Incident::LeaderCannotSend => self.leader_cannot_send(leader),
            Incident::SlowUplink => self.slow_uplink(leader),
            Incident::FullLeaderWithFaultyEntry => self.full_leader_with_faulty_entry(leader),
            Incident::CutOffBesideFullFollower => self.leader_cut_off_beside_full_follower(leader),
            Incident::FullMajority => self.full_majority(leader),
            Incident::Overload => self.overload(leader),
            Incident::OnlyFollowerOnSlowLink => self.only_follower_on_slow_link(leader),
            Incident::LargeCommand => self.large_command(leader),
        }
    }

    fn blackout(&mut self) -> Check {
        for _ in 0..3 {
            self.cluster.ids().into_iter().for_each(|id| self.cluster.cut_power_and_flag(id));
            let uptime = between(&mut self.cluster.rng, SECOND / 5, SECOND);
            self.run_for(uptime);
        }
        self.serves_within(5 * SECOND, "although all nodes returned after a power cut")
    }

    fn absent_voter(&mut self, absent: NodeId) -> Check {
        let others = self.others(absent);
        self.stop(absent);
        others.iter().for_each(|id| self.cluster.cut_power_and_flag(*id));
        self.run_for(3 * SECOND);
        expect(self.cluster.leader().is_none(), "a leader was elected during the grace period")?;
        for id in &others {
            let wait = self.cluster.process(*id).and_then(|process| process.status().election_wait);
            let waits_for_absent =
                wait.as_ref().is_some_and(|wait| wait.voters.iter().eq([&absent]));
            expect(
                waits_for_absent,
                format!("node {id} reports {wait:?} while node {absent} is away"),
            )?;
        }
        if self.plan.setting.policy.maybe_lost_grace.is_none() {
            self.end_grace(others[0]);
        }
        self.serves_within(6 * SECOND, "after the grace period")?;
        let mut processes = self.cluster.hosts.values().filter_map(|host| host.process.as_ref());
        expect(processes.any(|node| node.status().at_risk_from.is_some()), "no risk was reported")
    }

    fn slow_leader(&mut self, leader: NodeId) -> Check {
        let healthy = self.run_for(2 * SECOND);
        // A delay of a few ticks is too short for a transfer, but must not cost throughput either.
        let is_mild = chance(&mut self.cluster.rng, 400);
        let (min, max) = if is_mild { (SECOND / 40, SECOND / 20) } else { (SECOND / 5, SECOND) };
        let delay = between(&mut self.cluster.rng, min, max);
        self.delay_syncs(&[leader], delay);
        let at_once = self.run_for(2 * SECOND);
        self.run_for(7 * SECOND);
        expect(is_mild || self.cluster.leader() != Some(leader), "the slow leader still leads")?;
        let later = self.run_for(2 * SECOND);
        let slowest = match self.plan.machine_sync_every {
            None => at_once.min(later),
            // A machine on disk waits for its own node's sync, so only a transfer helps it.
            Some(_) if is_mild => return expect(at_once.min(later) > 0, "no write completed"),
            Some(_) => later,
        };
        let recovered = slowest * 10 >= healthy * 8;
        expect(recovered, format!("{at_once}, then {later} writes, against {healthy} before"))
    }

    fn slow_disks(&mut self, leader: NodeId) -> Check {
        let terms = self.cluster.checks.terms_led();
        let delay = between(&mut self.cluster.rng, SECOND / 4, SECOND);
        self.delay_syncs(&self.cluster.ids(), delay);
        expect(self.run_for(10 * SECOND) > 0, "no write completed on slow disks")?;
        expect(self.cluster.checks.terms_led() == terms, "leadership moved between equal disks")?;
        self.stop(leader);
        let others = self.others(leader);
        if chance(&mut self.cluster.rng, 500) {
            // A fast candidate cannot measure its voters' syncs, so it has to back off.
            self.delay_syncs(&others[..1], 0);
        } else {
            self.delay_syncs(&others, 2 * delay);
        }
        self.run_for(SECOND / 5);
        self.serves_within(20 * SECOND + 60 * delay, "on slow disks after the leader failed")
    }

    fn stalled_leader(&mut self, leader: NodeId) -> Check {
        let until = self.cluster.now() + 10 * SECOND;
        self.cluster.hosts.entry(leader).and_modify(|host| host.hangs_until = until);
        self.run_for(2 * SECOND);
        let leads = self.cluster.process(leader).is_some_and(|process| process.is_leader());
        expect(!leads, "a leader with a stalled disk did not step down")?;
        self.serves_within(5 * SECOND, "while the old leader's disk is stalled")
    }

    fn one_way_partition(&mut self, leader: NodeId) -> Check {
        let id = if chance(&mut self.cluster.rng, 500) { leader } else { self.others(leader)[0] };
        let inbound = chance(&mut self.cluster.rng, 500);
        for other in self.others(id) {
            let (from, to) = if inbound { (other, id) } else { (id, other) };
            self.cluster.network.cut(from, to);
        }
        self.run_for(2 * SECOND);
        self.serves_within(5 * SECOND, "during a one-way partition")?;
        let committed = self.cluster.checks.committed();
        self.cluster.network.heal();
        self.run_for(SECOND);
        let is_back = self.cluster.process(id).is_some_and(|node| node.applied() >= committed);
        expect(is_back, format!("node {id} did not catch up after the partition"))
    }

    fn wrong_removal(&mut self, leader: NodeId) -> Check {
        let others = self.others(leader);
        let (dead, live) = others.split_at(others.len() / 2);
        dead.iter().for_each(|id| self.stop(*id));
        // Often too short for the leader to have noticed.
        let downtime = between(&mut self.cluster.rng, 5_000, SECOND);
        self.run_for(downtime);
        let ids = BTreeSet::from([leader, dead[0]]);
        let unsafe_changes =
            [Change::Remove { id: live[0] }, Change::Remove { id: leader }, Change::Voters { ids }];
        let unsafe_change = unsafe_changes[self.cluster.rng.below(unsafe_changes.len())].clone();
        let answer = self.request(leader, unsafe_change);
        let refused = answer == Some(Err(Refused::NotCaughtUp(dead[0])));
        expect(refused, format!("a change without a live majority returned {answer:?}"))?;
        let answer = self.request(leader, Change::Remove { id: dead[0] });
        expect(answer == Some(Ok(())), format!("removing a dead node returned {answer:?}"))
    }

    fn catch_up(&mut self, leader: NodeId) -> Check {
        let id = self.others(leader)[0];
        self.cluster.stop_for(id, End::Kill, 2 * SECOND);
        self.run_for(3 * SECOND / 2);
        let missed = self.cluster.checks.committed();
        let mut installed = BTreeSet::new();
        for _ in 0..500 {
            self.run_for(SECOND / 100);
            let Some(node) = self.cluster.process(id) else { continue };
            installed.extend(Some(node.installed()).filter(|index| *index > 0));
            let is_ready = node.core().leader().is_some() && !node.status().catching_up;
            expect(!is_ready || node.applied() >= missed, "a node is ready while far behind")?;
        }
        expect(installed.len() == 1, format!("node {id} installed snapshots {installed:?}"))
    }

    // ---- steps

    /// Runs the clients for a while, and returns the number of acknowledged writes.
    pub(super) fn run_for(&mut self, length: Micros) -> usize {
        let (end, before) = (self.cluster.now() + length, self.clients.acked.len());
        while self.cluster.now() < end && self.cluster.violation.is_none() {
            self.cluster.run_until(self.clients.next_at().min(end));
            self.compare();
            self.clients.act(&mut self.cluster, &self.node_registers);
        }
        self.clients.acked.len() - before
    }

    /// Runs the cluster for a while, without clients.
    pub(super) fn idle_for(&mut self, length: Micros) {
        self.cluster.run_until(self.cluster.now() + length);
        self.compare();
    }

    pub(super) fn serves_within(&mut self, limit: Micros, when: &str) -> Check {
        let step = SECOND / 10;
        let serves = (0..limit / step).any(|_| self.run_for(step) > 0);
        expect(serves, format!("no write completed within {} s {when}", limit / SECOND))
    }

    pub(super) fn others(&self, id: NodeId) -> Vec<NodeId> {
        self.cluster.ids().into_iter().filter(|other| *other != id).collect()
    }

    /// Kills a node for the rest of the run.
    pub(super) fn stop(&mut self, id: NodeId) {
        self.cluster.hosts.entry(id).and_modify(|host| host.stays_down = true);
        self.cluster.stop_process(id, End::Kill);
    }

    fn delay_syncs(&mut self, ids: &[NodeId], delay: Micros) {
        for id in ids {
            self.cluster.hosts.entry(*id).and_modify(|host| host.sync_delay = delay);
        }
    }

    pub(super) fn request(
        &mut self,
        leader: NodeId,
        change: Change,
    ) -> Option<Result<(), Refused>> {
        let (sender, answers) = channel();
        let call = Call::new(&Arc::default(), move |answer| {
            let _too_late = sender.send(answer);
        });
        self.cluster.process(leader)?.admin_request(AdminRequest::Change(change, call));
        self.cluster.after_admin_request(leader);
        self.run_for(3 * SECOND / 2);
        Some(answers.try_recv().ok()?.ok()?.map(|_index| ()))
    }

    pub(super) fn end_grace(&mut self, id: NodeId) {
        self.admin_request(id, AdminRequest::EndGrace(Call::new(&Arc::default(), |_| {})));
    }
}
