//! Scripted incidents in which one thread or disk falls behind at the worst time. Random faults
//! rarely line up like this. The general rules decide most of the outcome.

use std::sync::{Arc, mpsc::channel};

use hardlog::fs::{
    Dir,
    sim::{Call as DiskCall, ENOSPC, Effect, Fault, When},
};

use super::{
    Run,
    incidents::{SECOND, expect},
};
use crate::{
    call::{AdminRequest, Call},
    message::NodeId,
    sim::{
        network::{between, chance},
        process::Worker,
        watch::{Check, violation},
    },
};

/// The number of times that a follower's ticks are late in one incident.
const LATE_ROUNDS: usize = 6;

impl Run {
    /// A node accepts a read as leader while its apply thread is stalled. Before that continues,
    /// the node installs several snapshots, and its log deletes the first ones.
    pub(super) fn late_applier(&mut self, leader: NodeId) -> Check {
        let id = self.others(leader)[0];
        let resumes_at = self.cluster.now() + 8 * SECOND;
        self.cluster.stall_worker(id, Worker::Applier, 8 * SECOND);
        self.run_for(SECOND / 2);
        self.admin_request(
            leader,
            AdminRequest::Transfer(Some(id), Call::new(&Arc::default(), |_| {})),
        );
        self.idle_for(SECOND / 2);
        let committed = self.cluster.checks.committed();
        let Some(process) = self.cluster.process(id).filter(|process| process.is_leader()) else {
            return violation(24, format!("the transfer to node {id} failed"));
        };
        let (sender, answers) = channel();
        let status_cell = process.status_cell();
        process.read(move |result| {
            let _too_late = sender.send(result.map(|()| status_cell.applied()));
        });
        self.cluster.round(id);
        self.idle_for(SECOND / 10);
        for _ in 0..2 + self.cluster.rng.below(2) {
            self.miss_a_snapshot(id);
        }
        let kept = self.cluster.hosts[&id].disk.names(Dir::Snapshots).len();
        let installed = self.cluster.process(id).map_or(0, |process| process.installed());
        expect(
            installed > committed && kept == 1,
            format!("node {id} installed index {installed}, and has {kept} snapshots"),
        )?;
        self.idle_for(resumes_at.saturating_sub(self.cluster.now()) + SECOND / 10);
        match answers.try_recv() {
            Ok(Ok(applied)) if applied < committed => {
                violation(12, format!("a read of index {committed} completed at {applied}"))
            }
            answer => expect(answer.is_ok(), "a read was never answered"),
        }
    }

    /// Isolates a node while the others write and trim their logs, and then lets it catch up.
    fn miss_a_snapshot(&mut self, id: NodeId) {
        self.cluster.network.disconnected.push(id);
        self.idle_for(SECOND);
        self.write_on_leader();
        for other in self.others(id) {
            self.admin_request(other, AdminRequest::Snapshot);
        }
        self.idle_for(SECOND / 5);
        self.cluster.network.disconnected.clear();
        self.idle_for(SECOND / 2);
        self.write_on_leader();
    }

    /// One follower cannot hear the leader and keeps campaigning. Another confirms the leader's
    /// lease with late ticks or on a full disk, and then hears nothing either.
    pub(super) fn late_follower(&mut self) -> Check {
        let Some(leader) = self.cluster.leader() else { return Ok(()) };
        let others = self.others(leader);
        let (candidate, id) = (others[0], others[1]);
        self.cut_both_ways(leader, candidate);
        if others.len() > 2 && chance(&mut self.cluster.rng, 500) {
            self.fill_disk(id);
        }
        for _ in 0..LATE_ROUNDS {
            let stall = between(&mut self.cluster.rng, 60_000, 100_000);
            self.cluster.stall_raft_thread(id, stall);
            self.run_for(stall + 1);
            self.cluster.network.cut(leader, id);
            self.run_for(SECOND / 4);
            self.cluster.network.heal();
            self.cut_both_ways(leader, candidate);
            self.run_for(SECOND / 5);
        }
        self.cluster.network.heal();
        self.cluster.clear_disk_faults(id);
        self.serves_within(15 * SECOND, "after the links were restored")
    }

    /// Clients read at a high rate while a follower's disk is full.
    pub(super) fn stuck_follower(&mut self, leader: NodeId) -> Check {
        self.fill_disk(self.others(leader)[0]);
        expect(self.run_for(SECOND) > 0, "no write completed while a follower's disk was full")
    }

    fn cut_both_ways(&mut self, one: NodeId, other: NodeId) {
        self.cluster.network.cut(one, other);
        self.cluster.network.cut(other, one);
    }

    pub(super) fn fill_disk(&mut self, id: NodeId) {
        let Some(host) = self.cluster.hosts.get_mut(&id) else { return };
        let next = When::Kind(DiskCall::Write, host.disk.count(DiskCall::Write));
        host.disk.set_capacity(Some(0));
        host.disk.inject(Fault::from_then_on(next, Effect::Fail(ENOSPC)));
        host.mark_faulted();
    }

    fn write_on_leader(&mut self) {
        if let Some(leader) = self.cluster.leader() {
            self.write_on(leader);
        }
    }

    pub(super) fn admin_request(&mut self, id: NodeId, request: AdminRequest) {
        if let Some(process) = self.cluster.process(id) {
            process.admin_request(request);
            self.cluster.after_admin_request(id);
        }
    }
}
