//! The faults of one run, and the requests that the clients send meanwhile.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use hardlog::fs::sim::{Call, Rng};
use tokio::time::sleep;

use super::{
    clients::{COMMAND_LEN, LARGE_COMMAND_LEN},
    cluster::{Cluster, IDS, Restart},
    spawn,
};

const FAULT_COUNT_MAX: usize = 6;
/// The steps between two faults. The longer pauses are enough for an election.
const PAUSE_STEPS: Range<usize> = 2..25;
const LAST_PAUSE_STEPS: Range<usize> = 2..12;
/// The steps in which a scheduled power cut can meet a write.
const POWER_CUT_STEPS: Range<usize> = 2..3;
/// The steps in which a follower misses a write, but does not campaign.
const LAGGING_STEPS: Range<usize> = 3..6;
/// The steps between the starts of two nodes.
const START_STEPS: Range<usize> = 0..5;
/// Together these commands are larger than two segments.
const LARGE_COMMAND_COUNT: usize = 9;
/// The time in which a membership change adds its learners.
const ADDITIONS_MS_MAX: usize = 100;
/// About the time in which a joint configuration is committed.
const ROUND_TRIP_MS: usize = 14;

impl Cluster {
    pub(super) async fn inject_faults(&mut self) {
        for _ in 0..=self.rng.below(FAULT_COUNT_MAX) {
            self.inject_fault().await;
            self.serve(PAUSE_STEPS).await;
        }
        // A power cut comes last, because later faults would often end a stall.
        self.start_some(IDS.count()).await;
        if self.rng.below(4) > 0 {
            self.network().separated.clear();
            self.wait_for_leader().await;
        }
        self.serve(LAST_PAUSE_STEPS).await;
        let is_retiring = self.rng.below(3) == 0;
        if is_retiring {
            self.stop_retiring_leader().await;
        } else {
            let count = [2, 5, 5, 5][self.rng.below(4)];
            self.cut_power_of(count).await;
        }
        // openraft 0.9 stalls by itself if a node campaigns before a retiring leader is back.
        let start_seed = (!is_retiring).then_some(self.rng.next_u64());
        let running = self.servers().iter().map(|server| server.id).collect();
        let separated = self.network().separated.clone();
        let storages = self.storages.iter().map(|(id, it)| (*id, it.copy())).collect();
        self.last_restart = Restart { storages, running, separated, start_seed };
        self.start_gradually(start_seed).await;
    }

    /// With a seed, starts all nodes in the order and with the pauses that derive from it.
    pub(super) async fn start_gradually(&mut self, seed: Option<u64>) {
        if let Some(seed) = seed {
            self.rng = Rng::new(seed);
            self.start_some(IDS.count()).await;
        }
    }

    async fn inject_fault(&mut self) {
        match self.rng.below(if self.has_large_state { 16 } else { 12 }) {
            0..4 => {
                let count = [1, 2, 3, 5, 5][self.rng.below(5)];
                self.cut_power_of(count).await;
                let count = 3 + self.rng.below(3);
                self.start_some(count).await;
            }
            4 | 5 => {
                let count = self.rng.below(3);
                self.network().separated = self.random_ids(count).into_iter().collect();
            }
            6 => self.network().separated = self.leader().await.into_iter().collect(),
            7 => self.network().is_lossy ^= true,
            8 => self.take_snapshots().await,
            9..12 => self.change_membership(None).await,
            12 => self.grow_state().await,
            _ => self.fill_disks().await,
        }
    }

    async fn grow_state(&mut self) {
        for _ in 0..LARGE_COMMAND_COUNT {
            for client in self.leaders().await {
                drop(spawn(client.write_with_len(LARGE_COMMAND_LEN)));
            }
            self.step().await;
        }
    }

    /// Some nodes run out of space, and are restarted both before and after it is freed. A node that
    /// was cut off meanwhile fails to install the leader's snapshot.
    async fn fill_disks(&mut self) {
        let count = [1, 2, 5][self.rng.below(3)];
        let is_for_snapshots = self.rng.below(2) == 0;
        let is_lagging = self.rng.below(2) == 0;
        let mut ids = self.random_ids(count);
        if is_lagging {
            ids = self.follower().await.into_iter().collect();
            self.network().separated = ids.iter().copied().collect();
        }
        for id in ids {
            self.storages.get_mut(&id).unwrap().fill(is_for_snapshots || is_lagging);
        }
        self.grow_state().await;
        self.take_snapshots().await;
        self.step().await;
        self.network().separated.clear();
        self.serve(PAUSE_STEPS).await;
        self.start_some(IDS.count()).await;
        self.storages.values().for_each(|storage| storage.free_space());
        self.step().await;
        self.storages.values_mut().for_each(|storage| storage.is_full = false);
        self.start_some(IDS.count()).await;
    }

    /// A follower must catch up from a leader whose snapshot is corrupt. No node may restart
    /// afterwards, because it could need that snapshot itself.
    pub(super) async fn survive_corrupt_snapshot(&mut self) {
        if !self.has_snapshots || self.replaceable_leader().await.is_none() {
            return;
        }
        self.network().separated = self.follower().await.into_iter().collect();
        self.serve(LAGGING_STEPS).await;
        self.take_snapshots().await;
        self.step().await;
        let Some(leader) = self.leaders().await.pop().map(|client| client.server) else { return };
        let Some(file) = leader.snapshots.list().unwrap().pop() else { return };
        self.storages[&leader.id].corrupt(&file, &mut self.rng);
        leader.raft.trigger().purge_log(file.id.index).await.unwrap();
        self.step().await;
        assert!(self.catches_up().await, "after a corruption:\n{}", self.describe().await);
        let newest = leader.snapshots.list().unwrap().pop().unwrap();
        let is_replaced = leader.snapshots.verify(newest.id).is_ok();
        self.history().counts.replaced_snapshots += u64::from(is_replaced);
    }

    /// The leader gives up its vote, but is cut off at some stage of the change and then stops.
    async fn stop_retiring_leader(&mut self) {
        // If it is the only voter, no other candidate can win without it.
        if self.rng.below(2) == 0 {
            for client in self.leaders().await {
                let voters = BTreeSet::from([client.server.id]);
                drop(spawn(client.change_membership(voters, true)));
            }
            self.serve(POWER_CUT_STEPS).await;
        }
        let leader = self.leader().await;
        self.change_membership(leader).await;
        self.wait_for_joint_configuration().await;
        sleep(Duration::from_millis(self.rng.below(ROUND_TRIP_MS) as u64)).await;
        self.network().separated = leader.into_iter().collect();
        self.step().await;
        let is_total = self.rng.below(2) == 0;
        for id in IDS.filter(|id| is_total || leader == Some(*id)) {
            self.cut_power(id).await;
        }
    }

    /// Sends requests to the leaders for a random number of steps.
    async fn serve(&mut self, steps: Range<usize>) {
        for _ in 0..steps.start + self.rng.below(steps.len()) {
            let is_writing = self.rng.below(3) == 0;
            let is_reading = self.rng.below(2) == 0;
            for client in self.leaders().await {
                if is_reading {
                    drop(spawn(client.clone().read()));
                }
                if is_writing {
                    drop(spawn(client.write()));
                }
            }
            self.step().await;
        }
    }

    fn random_ids(&mut self, count: usize) -> Vec<u64> {
        let mut ids: Vec<_> = IDS.collect();
        self.rng.shuffle(&mut ids);
        ids.truncate(count);
        ids
    }

    async fn leader(&self) -> Option<u64> {
        self.leaders().await.last().map(|client| client.server.id)
    }

    /// The leader, if the other voters are a majority without it.
    pub(super) async fn replaceable_leader(&self) -> Option<u64> {
        let leader = self.leaders().await.pop()?.server;
        (leader.members().await.ok()?.voter_count >= 3).then_some(leader.id)
    }

    /// A member that does not lead.
    async fn follower(&self) -> Option<u64> {
        let leader = self.leaders().await.pop()?.server;
        leader.members().await.ok()?.ids.into_iter().find(|id| *id != leader.id)
    }

    async fn wait_for_joint_configuration(&self) {
        let Some(leader) = self.leaders().await.pop() else { return };
        for _ in 0..ADDITIONS_MS_MAX {
            if leader.server.members().await.is_ok_and(|members| members.is_joint) {
                return;
            }
            sleep(Duration::from_millis(1)).await;
        }
    }

    async fn wait_for_leader(&mut self) {
        for _ in PAUSE_STEPS {
            if self.leader().await.is_none() {
                self.step().await;
            }
        }
    }

    /// Cuts the power of `count` nodes, mostly during a write.
    async fn cut_power_of(&mut self, count: usize) {
        let ids = self.random_ids(count);
        let leader = self.leader().await;
        // The newest log is often the leader's, so it matters most if that node cannot lead again.
        let is_drained = count == IDS.count() && self.rng.below(2) == 0;
        if count == IDS.count() {
            self.passive = self.replaceable_leader().await.filter(|_| is_drained);
        }
        if is_drained || self.rng.below(3) > 0 {
            // A leader that fails during its own append may send nothing for the others to tear.
            let spared = if is_drained || self.rng.below(3) == 0 { leader } else { None };
            for id in &ids {
                let ops = (self.rng.below(4) == 0).then(|| self.rng.below(8) as u64);
                if spared != Some(*id) {
                    self.schedule_power_cut(*id, ops);
                }
            }
            for client in self.leaders().await {
                drop(spawn(client.write()));
            }
            self.serve(POWER_CUT_STEPS).await;
        }
        for id in ids {
            self.cut_power(id).await;
        }
    }

    /// Cuts the power after `ops` disk operations, or between the next append and its sync.
    fn schedule_power_cut(&self, id: u64, ops: Option<u64>) {
        let disk = &self.storages[&id].disk;
        match ops {
            _ if self.storages[&id].memory.is_some() => {}
            Some(ops) => disk.cut_at(disk.ops() + ops),
            None => disk.on_step(|disk, step| {
                if step.call == Call::Write && step.len >= COMMAND_LEN as u64 {
                    disk.cut_at(0);
                }
            }),
        }
    }

    /// Starts `count` nodes in a random order. Some lose power during a first attempt.
    async fn start_some(&mut self, count: usize) {
        for id in self.random_ids(count) {
            if self.rng.below(12) == 0 {
                let ops = self.rng.below(12) as u64;
                self.schedule_power_cut(id, Some(ops));
                self.start(id).await;
                self.cut_power(id).await;
            }
            self.start(id).await;
            self.serve(START_STEPS).await;
        }
    }

    pub(super) async fn take_snapshots(&self) {
        for server in self.servers().iter().filter(|_| self.has_snapshots) {
            // `Cluster::assert_running` reports a node that has stopped.
            drop(server.raft.trigger().snapshot().await);
        }
    }

    async fn change_membership(&mut self, retiring: Option<u64>) {
        let count = [1, 2, 3, 3, 3, 4, 5][self.rng.below(7)];
        let candidates = self.random_ids(IDS.count()).into_iter();
        let voters: BTreeSet<_> =
            candidates.filter(|id| Some(*id) != retiring).take(count).collect();
        // openraft 0.9 does not resume a leader that is no member at all, so it would stall itself.
        let retain = self.rng.below(2) == 0 || retiring.is_some();
        for client in self.leaders().await {
            drop(spawn(client.change_membership(voters.clone(), retain)));
        }
    }
}
