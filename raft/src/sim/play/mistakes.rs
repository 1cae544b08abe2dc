//! Scripted incidents in which an operator makes one mistake with one node. The other nodes must
//! keep running and committing, and the node must work again once the mistake is corrected.

use std::sync::Arc;

use hardlog::fs::sim::SimFs;

use super::{
    Run,
    incidents::{SECOND, expect},
};
use crate::{
    call::{AdminRequest, Call},
    core::Change,
    member::Member,
    message::NodeId,
    sim::{
        cluster::{Setting, SimCluster},
        network::{between, chance},
        null_machine::NullStateMachine,
        process::NodeProcess,
        watch::{Check, End},
    },
    trace::Tracer,
};

/// How often a node with the wrong addresses dials them.
const DIAL_COUNT: usize = 4;

impl Run {
    /// A node of a second cluster with the same ids has this cluster's addresses. It may have an id
    /// that this cluster does not know, or that it expects but has never met.
    pub(super) fn second_cluster(&mut self, leader: NodeId) -> Check {
        let mut other = self.start_second_cluster();
        let members = self.cluster.ids();
        let mut id = self.any_node();
        let mut expected = None;
        if chance(&mut self.cluster.rng, 600) {
            id = other.add_node();
            let other_leader = other.leader().unwrap_or(1);
            add_learner(&mut other, other_leader, id);
            other.run_until(other.now() + SECOND);
            if chance(&mut self.cluster.rng, 500) {
                expected = Some(self.cluster.add_host());
                add_learner(&mut self.cluster, leader, id);
            }
        }
        self.expect_unharmed(&members, |run| {
            for _ in 0..DIAL_COUNT {
                expect(!other.dial_cluster(id, &run.cluster), "two clusters have connected")?;
                other.run_until(other.now() + SECOND / 4);
                run.run_for(SECOND / 4);
            }
            let Some(learner) = expected else { return Ok(()) };
            run.cluster.start(learner);
            run.expect_catch_up(learner)
        })?;
        other.violation.map_or(Ok(()), Err)
    }

    /// A member or a new node is started with the addresses of a second cluster with the same ids,
    /// and then with the right ones.
    pub(super) fn wrong_peers(&mut self, leader: NodeId) -> Check {
        let mut other = self.start_second_cluster();
        let is_new = chance(&mut self.cluster.rng, 500);
        let id = if is_new { self.cluster.add_host() } else { self.others(leader)[0] };
        self.expect_unharmed(&self.others(id), |run| {
            run.cluster.network.disconnected.push(id);
            run.restart(id);
            for _ in 0..DIAL_COUNT {
                let is_accepted = run.cluster.dial_cluster(id, &other);
                expect(is_new || !is_accepted, "two clusters have connected")?;
                other.run_until(other.now() + SECOND / 4);
                run.run_for(SECOND / 4);
            }
            run.cluster.network.disconnected.clear();
            run.restart(id);
            if is_new {
                add_learner(&mut run.cluster, leader, id);
            }
            run.expect_catch_up(id)
        })?;
        other.violation.map_or(Ok(()), Err)
    }

    /// An old copy of a node's directory boots beside the node, and then in its place.
    pub(super) fn old_copy(&mut self) -> Check {
        let id = self.any_node();
        self.idle_for(SECOND / 10);
        let copy = self.cluster.hosts[&id].disk.kill_image();
        // Each start raises the counters with which the peers detect the copy.
        self.restart(id);
        self.run_for(SECOND);
        self.serves_within(5 * SECOND, "after a restart")?;
        self.cluster.hosts.entry(id).and_modify(|host| host.backup = Some(copy.kill_image()));
        self.expect_unharmed(&self.cluster.ids(), |run| {
            run.cluster.start_clone(id);
            Ok(())
        })?;
        self.run_on_wrong_directory(id, Some(copy))
    }

    /// A node starts on an empty directory, for example because its volume was not mounted.
    pub(super) fn wiped_directory(&mut self) -> Check {
        let id = self.any_node();
        self.run_on_wrong_directory(id, None)
    }

    fn run_on_wrong_directory(&mut self, id: NodeId, wrong: Option<SimFs>) -> Check {
        let others = self.others(id);
        // The node may reach its peers only after it has run for a while.
        if chance(&mut self.cluster.rng, 500) {
            self.cluster.network.disconnected.push(id);
        }
        let right = self.cluster.restart_on(id, wrong, true);
        self.run_for(SECOND);
        self.serves_within(5 * SECOND, "after a node lost its directory")?;
        self.expect_unharmed(&others, |run| {
            run.cluster.network.disconnected.clear();
            run.cluster.connect_to_peers(id);
            run.run_for(2 * SECOND);
            let has_left = run.cluster.hosts[&id].retired;
            expect(has_left, format!("node {id} keeps running on the wrong directory"))?;
            run.cluster.restart_on(id, Some(right), false);
            run.expect_catch_up(id)
        })
    }

    // ---- steps

    /// Runs `mistake`, and checks that the `untouched` nodes commit on, without a restart or an
    /// election.
    fn expect_unharmed(
        &mut self,
        untouched: &[NodeId],
        mistake: impl FnOnce(&mut Self) -> Check,
    ) -> Check {
        let observe = |run: &Self| -> Vec<_> {
            let hosts = untouched.iter().map(|id| &run.cluster.hosts[id]);
            let term = |process: &NodeProcess| process.core().term();
            hosts.map(|host| (host.generation, host.process.as_ref().map(term))).collect()
        };
        let before = observe(self);
        mistake(self)?;
        self.run_for(SECOND / 2);
        self.serves_within(SECOND, "after a mistake with one node")?;
        let after = observe(self);
        expect(after == before, format!("processes and terms went from {before:?} to {after:?}"))
    }

    fn expect_catch_up(&mut self, id: NodeId) -> Check {
        let processes = self.cluster.hosts.values().filter_map(|host| host.process.as_ref());
        let newest = processes.map(NodeProcess::applied).max().unwrap_or(0);
        self.run_for(SECOND);
        let is_back = self.cluster.process(id).is_some_and(|process| process.applied() > newest);
        expect(is_back, format!("node {id} did not catch up after the mistake was corrected"))
    }

    /// Returns a cluster with the same cluster id and node ids, which has elected a leader.
    fn start_second_cluster(&mut self) -> SimCluster {
        let tracer = Tracer::off_in_virtual_time();
        let setting = Setting { tracer, text: false, ..self.cluster.setting.clone() };
        let seed = self.cluster.rng.next_u64();
        let mut other = SimCluster::new(setting, seed, Box::new(|_| Box::new(NullStateMachine)));
        other.run_until(3 * SECOND);
        other
    }

    fn any_node(&mut self) -> NodeId {
        between(&mut self.cluster.rng, 1, self.cluster.setting.size)
    }

    fn restart(&mut self, id: NodeId) {
        self.cluster.stop_process(id, End::Kill);
        self.cluster.start(id);
    }
}

fn add_learner(cluster: &mut SimCluster, leader: NodeId, id: NodeId) {
    let change = Change::AddLearner { id, member: Member::default(), promote: false };
    let request = AdminRequest::Change(change, Call::new(&Arc::default(), |_| {}));
    if let Some(process) = cluster.process(leader) {
        process.admin_request(request);
        cluster.after_admin_request(leader);
    }
}
