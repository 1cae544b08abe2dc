//! Scripted incidents that need several elections and faults in a fixed order, which random faults
//! produce only once in hundreds or thousands of runs. The general rules decide the outcome.

use std::sync::Arc;

use super::{
    Run,
    incidents::{SECOND, expect},
};
use crate::{
    call::{AdminRequest, Call},
    core::Change,
    message::{Body, Message, NodeId},
    sim::{register_machine, watch::Check},
};

/// The number of entries in which the logs of two leaders differ.
const DIVERGENT_ENTRIES: usize = 40;

impl Run {
    /// Figure 8 of the Raft paper: an entry of an older term reaches a majority, and is then
    /// replaced.
    pub(super) fn figure_8(&mut self, first: NodeId) -> Check {
        let others = self.others(first);
        let (second, third) = (others[0], others[1]);
        self.idle_for(SECOND / 10);
        self.link_only(&[second, third]);
        self.write_on(first);
        self.force_election(second, first)?;
        self.link_only(&[first, third]);
        self.write_on(second);
        self.await_new_term(first)?;
        self.link_only(&[second, third]);
        self.await_new_term(second)
    }

    /// Two consecutive leaders of four nodes try to remove each other. If the second could do so
    /// before it has committed an entry, the two new majorities would not overlap.
    pub(super) fn two_changes(&mut self, first: NodeId) -> Check {
        let others = self.others(first);
        let second = others[0];
        self.idle_for(SECOND / 10);
        self.link_only(&others);
        self.force_removal(first, second);
        self.force_election(second, first)?;
        self.link_only(&[second, others[1]]);
        self.force_removal(second, first);
        self.idle_for(SECOND / 10);
        self.link_only(&[first, others[2]]);
        self.await_new_term(first)
    }

    /// A node has a gap, and at first reaches only a deposed leader, which has other entries there.
    pub(super) fn gap_beside_deposed_leader(&mut self, deposed: NodeId) -> Check {
        let others = self.others(deposed);
        let (leader, id) = (others[0], others[1]);
        self.idle_for(SECOND / 10);
        let first_divergent = self.cluster.checks.committed() + 1;
        self.link_only(&others);
        self.append_entries(deposed, DIVERGENT_ENTRIES);
        self.force_election(leader, deposed)?;
        self.append_entries(leader, DIVERGENT_ENTRIES / 2);
        self.idle_for(SECOND / 10);
        self.link_only(&[deposed, id]);
        self.cluster.tear_at(id, first_divergent);
        self.idle_for(SECOND);
        Ok(())
    }

    /// A follower loses entries that only it and the leader had, and hears just a few heartbeats
    /// before the leader fails. It must not help to elect the third node.
    pub(super) fn loss_before_leader_fails(&mut self, leader: NodeId) -> Check {
        let others = self.others(leader);
        let id = others[0];
        self.idle_for(SECOND / 10);
        self.link_only(&[leader, id]);
        self.append_entries(leader, DIVERGENT_ENTRIES);
        self.idle_for(SECOND / 10);
        self.cluster.network.cut(id, leader);
        expect(self.cluster.tear_tail(id).is_some(), "no entries were lost")?;
        self.cluster.start(id);
        self.idle_for(SECOND / 5);
        self.link_only(&others);
        self.idle_for(2 * SECOND);
        Ok(())
    }

    /// Proposes commands to a leader, slowly enough that each has a batch of its own.
    fn append_entries(&mut self, leader: NodeId, count: usize) {
        for len in 0..count {
            if let Some(process) = self.cluster.process(leader) {
                process.propose(&register_machine::filler(len), |_| {});
            }
            self.cluster.round(leader);
            self.idle_for(SECOND / 250);
        }
    }

    /// Cuts every link except those between `ids`.
    fn link_only(&mut self, ids: &[NodeId]) {
        let all = self.cluster.ids().into_iter();
        self.cluster.network.disconnected = all.filter(|id| !ids.contains(id)).collect();
        ids.iter().for_each(|id| self.cluster.connect_to_peers(*id));
    }

    fn force_removal(&mut self, leader: NodeId, id: NodeId) {
        let call = Call::new(&Arc::default(), |_| {});
        self.admin_request(leader, AdminRequest::ForceChange(Change::Remove { id }, call));
    }

    /// Makes a follower of `from` time out first.
    fn force_election(&mut self, to: NodeId, from: NodeId) -> Check {
        if let Some(process) = self.cluster.process(to) {
            let term = process.core().term();
            process.step(Message { from, to, term, body: Body::TimeoutNow });
        }
        self.cluster.round(to);
        self.idle_for(SECOND / 20);
        expect(self.cluster.leader() == Some(to), format!("node {to} was not elected"))
    }

    /// Waits until a deposed leader leads again, and has replicated its log.
    fn await_new_term(&mut self, id: NodeId) -> Check {
        let is_elected = (0..200).any(|_| {
            self.idle_for(SECOND / 10);
            self.cluster.leader() == Some(id)
        });
        self.idle_for(SECOND / 5);
        expect(is_elected, format!("node {id} was not elected again"))
    }
}
