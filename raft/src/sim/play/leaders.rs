//! Scripted incidents with a leader that sends heartbeats but cannot commit: see `core::stall`.

use std::sync::{Arc, mpsc::channel};

use super::{
    Run,
    incidents::{SECOND, expect},
};
use crate::{
    call::{AdminRequest, Call},
    message::NodeId,
    sim::{network::chance, watch::Check},
};

impl Run {
    /// A node that cannot open connections is given the leadership, or already has it.
    pub(super) fn leader_cannot_send(&mut self, leader: NodeId) -> Check {
        let id = if chance(&mut self.cluster.rng, 300) { leader } else { self.others(leader)[0] };
        self.cluster.network.cannot_dial.push(id);
        if id != leader {
            let call = Call::new(&Arc::default(), |_| {});
            self.admin_request(leader, AdminRequest::Transfer(Some(id), call));
        }
        self.run_for(SECOND / 2);
        expect(self.cluster.leader() == Some(id), format!("node {id} did not become the leader"))?;
        self.serves_within(6 * SECOND, "after a node that cannot send entries became the leader")
    }

    /// The leader's heartbeats arrive at once, but each of its entries needs a minute or more.
    pub(super) fn slow_uplink(&mut self, leader: NodeId) -> Check {
        self.cluster.network.slow_uplinks.insert(leader, 1);
        self.run_for(5 * SECOND);
        expect(self.cluster.leader() == Some(leader), "the leader left during a short transfer")?;
        self.serves_within(10 * SECOND, "although only the leader's uplink is slow")
    }

    /// A follower needs an entry that is corrupt on the leader, whose full disk can store neither
    /// a copy of it nor a snapshot.
    pub(super) fn full_leader_with_faulty_entry(&mut self, leader: NodeId) -> Check {
        let lagging = self.others(leader)[0];
        self.fill_disk(lagging);
        self.run_for(SECOND);
        let missed = self.cluster.checks.committed();
        self.run_for(SECOND);
        self.idle_for(SECOND / 10);
        let is_corrupt = self.cluster.corrupt_entries(leader, [missed].into());
        expect(is_corrupt, format!("entry {missed} could not be corrupted"))?;
        self.fill_disk(leader);
        self.run_for(4 * SECOND);
        expect(self.cluster.leader() == Some(leader), "the leader left while a majority was full")?;
        self.cluster.clear_disk_faults(lagging);
        self.serves_within(8 * SECOND, "although both followers are healthy and have space")
    }

    /// Of five nodes, two cannot reach the leader and one is full. The leader still hears a majority,
    /// but only the others can commit.
    pub(super) fn leader_cut_off_beside_full_follower(&mut self, leader: NodeId) -> Check {
        let others = self.others(leader);
        self.fill_disk(others[0]);
        let is_one_way = chance(&mut self.cluster.rng, 500);
        for &id in &others[2..] {
            self.cluster.network.cut(id, leader);
            if !is_one_way {
                self.cluster.network.cut(leader, id);
            }
        }
        self.run_for(SECOND);
        self.serves_within(20 * SECOND, "although three healthy nodes can reach each other")
    }

    /// The disks of a majority are full, with or without the leader's. It keeps serving reads.
    pub(super) fn full_majority(&mut self, leader: NodeId) -> Check {
        let mut ids = self.cluster.ids();
        self.cluster.rng.shuffle(&mut ids);
        let minority = ids.len() / 2;
        let healthy = self.cluster.rng.below(minority + 1);
        self.idle_for(SECOND / 10);
        let terms = self.cluster.checks.terms_led();
        ids[healthy..].iter().for_each(|id| self.fill_disk(*id));
        self.run_for(8 * SECOND);
        let (sender, answers) = channel();
        if let Some(process) = self.cluster.process(leader) {
            process.read(move |result| {
                let _too_late = sender.send(result);
            });
        }
        self.idle_for(SECOND / 2);
        expect(self.cluster.checks.terms_led() == terms, "leadership moved between full disks")?;
        let answer = answers.try_recv();
        expect(answer == Ok(Ok(())), format!("a read on full disks returned {answer:?}"))?;
        ids.iter().for_each(|id| self.cluster.clear_disk_faults(*id));
        self.serves_within(5 * SECOND, "after space was freed")
    }
}
