//! Ordinary events that must stop no node: shortages, frozen disks and oversized commands. Each
//! starts in a healthy cluster, which must catch up afterwards without a restart.

use std::sync::atomic::Ordering;

use hardlog::fs::sim::{Call, EMFILE, Effect, Fault, SimFs, When};
use tokio::time::Instant;

use super::{
    clients::LARGE_COMMAND_LEN,
    cluster::{CATCH_UP_TIME, Cluster},
    spawn,
    storage::{SEGMENT_LEN, Storage},
};

/// Too short to enlarge the snapshots, which some seeds send in tiny chunks.
const COMMAND_LEN: usize = LARGE_COMMAND_LEN - 100;
/// Together these commands are larger than a segment.
const COMMITTED_COUNT_MIN: usize = 6;

impl Cluster {
    pub(super) async fn survive_outages(&mut self) {
        // openraft itself can stall if the node with the newest log does not campaign.
        if self.passive.is_some() {
            return;
        }
        self.write(2 * SEGMENT_LEN).await;
        self.require_progress("an oversized command").await;
        if self.storages[&1].has_delayed_syncs {
            self.freeze_disks().await;
            self.require_progress("frozen disks").await;
        }
        if self.storages[&1].shortage_limit.is_none() {
            let begin = [fill, exhaust_descriptors][self.rng.below(2)];
            self.outlast_shortage(begin).await;
            self.require_progress("a shortage").await;
        }
    }

    /// `catches_up` also fails if a node has stopped.
    async fn require_progress(&mut self, cause: &str) {
        assert!(self.catches_up().await, "after {cause}:\n{}", self.describe().await);
    }

    async fn write(&mut self, len: usize) {
        for client in self.leaders().await {
            drop(spawn(client.write_with_len(len)));
        }
        self.step().await;
    }

    /// Whether a membership change is unfinished. One of its two majorities may need the leader.
    async fn is_joint(&self) -> bool {
        let Some(leader) = self.leaders().await.pop() else { return false };
        leader.server.members().await.is_ok_and(|members| members.is_joint)
    }

    /// Leaves out the nodes that wait for a shortage, because they would not answer.
    async fn describe_running(&self) -> String {
        let mut description = String::new();
        for server in self.servers().iter().filter(|server| server.handle.shortage().is_none()) {
            description += &server.describe().await;
        }
        description
    }

    async fn keep_writing(&mut self) {
        for _ in 0..2 * COMMITTED_COUNT_MIN {
            self.write(COMMAND_LEN).await;
        }
    }

    async fn freeze_disks(&mut self) {
        for storage in self.storages.values() {
            storage.is_frozen.store(self.rng.below(3) > 0, Ordering::Relaxed);
        }
        self.keep_writing().await;
        for storage in self.storages.values() {
            storage.is_frozen.store(false, Ordering::Relaxed);
        }
    }

    /// The shortage first hits the leader, which the others must replace, and then all nodes.
    async fn outlast_shortage(&mut self, begin: fn(&SimFs)) {
        if let Some(leader) = self.replaceable_leader().await
            && !self.is_joint().await
        {
            begin(&self.storages[&leader].disk);
            let goal = self.history().acknowledged_len + COMMITTED_COUNT_MIN;
            let deadline = Instant::now() + CATCH_UP_TIME;
            while self.history().acknowledged_len < goal {
                assert!(
                    Instant::now() < deadline,
                    "node {leader} stays in office:\n{}",
                    self.describe_running().await
                );
                self.write(COMMAND_LEN).await;
            }
        }
        self.storages.values().flat_map(Storage::disks).for_each(begin);
        self.take_snapshots().await;
        self.keep_writing().await;
        self.storages.values().for_each(Storage::free_space);
        self.storages.values().flat_map(Storage::disks).for_each(SimFs::clear_faults);
    }
}

fn fill(disk: &SimFs) {
    disk.set_capacity(Some(disk.used()));
}

fn exhaust_descriptors(disk: &SimFs) {
    for call in [Call::Create, Call::Open] {
        disk.inject(Fault::from_then_on(When::Kind(call, 0), Effect::Fail(EMFILE)));
    }
}
