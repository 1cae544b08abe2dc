//! Starts and stops the nodes of one run, sends them requests, and checks that they catch up.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use hardlog::fs::sim::Rng;
use hardlog_adapter_core::recovery::DEFAULT_GRACE_PERIOD;
use tokio::time::{Instant, sleep};

use super::{
    BasicNode, Config, Counts, Link, MemoryLog, SENDS_BEFORE_SYNC, Server, SnapshotPolicy,
    clients::{Client, History},
    network::Network,
    server::Mode,
    spawn,
    storage::Storage,
    vary_options, vary_timeouts,
};

pub(super) const IDS: RangeInclusive<u64> = 1..=5;
/// The interval between the clients' requests, and between the checks of all nodes.
const STEP: Duration = Duration::from_millis(40);
/// The time after the grace period in which the members must catch up. A recovering node may let
/// each of the other logs stand for election in turn.
pub(super) const CATCH_UP_TIME: Duration = Duration::from_secs(20);
const SHORTAGE_LIMIT: Duration = Duration::from_millis(100);

pub(super) struct Cluster {
    /// Chooses the faults. No draw depends on a node's state, so every mode gets the same ones.
    pub(super) rng: Rng,
    pub(super) mode: Mode,
    config: Config,
    pub(super) has_snapshots: bool,
    /// Whether the faults include large commands and full disks.
    pub(super) has_large_state: bool,
    /// Orders the election timeouts.
    ranks: Vec<u64>,
    /// The node that starts without `enable_elect`.
    pub(super) passive: Option<u64>,
    grace_period: Duration,
    pub(super) storages: BTreeMap<u64, Storage>,
    pub(super) last_restart: Restart,
    network: Arc<Mutex<Network>>,
    history: Arc<Mutex<History>>,
}

/// The state before the last nodes were started, from which the control repeats their start.
#[derive(Default)]
pub(super) struct Restart {
    pub(super) storages: BTreeMap<u64, Storage>,
    pub(super) running: Vec<u64>,
    pub(super) separated: BTreeSet<u64>,
    /// `None` if all nodes start at once.
    pub(super) start_seed: Option<u64>,
}

impl Cluster {
    /// Starts all nodes, and commits a first write.
    pub(super) async fn new(seed: u64, mode: Mode, counts: Counts) -> Self {
        let mut rng = Rng::new(seed);
        // The purges and marks of snapshots would end the delay of most syncs.
        let has_delayed_syncs = SENDS_BEFORE_SYNC && rng.below(3) == 0;
        let has_large_state = !has_delayed_syncs && rng.below(2) == 0;
        let config = random_config(&mut rng, !has_delayed_syncs, has_large_state);
        let has_own_machine = rng.below(2) == 0;
        // Each node is then migrated when it first stops. Snapshots are not part of a migration.
        let starts_in_memory = has_own_machine && rng.below(4) == 0;
        let storage = |id| {
            let mut storage =
                Storage::new(seed.wrapping_mul(8) + id, has_delayed_syncs, has_own_machine);
            storage.memory = (starts_in_memory || mode == Mode::Control).then(MemoryLog::default);
            // Only these seeds keep a disk full until its node stops.
            storage.shortage_limit = has_large_state.then_some(SHORTAGE_LIMIT);
            (id, storage)
        };
        let network = Network { rng: Rng::new(rng.next_u64()), ..Network::default() };
        // Without real data loss, even a node that never waits must be safe.
        let grace_period = match rng.below(8) {
            0 => DEFAULT_GRACE_PERIOD,
            choice => Duration::from_secs(choice as u64 % 2),
        };
        let founders = IDS.take([1, 3, 3, 3, 3, 5][rng.below(6)]);
        let founders: BTreeMap<_, _> = founders.map(|id| (id, BasicNode::default())).collect();
        let mut cluster = Self {
            rng,
            mode,
            config,
            has_snapshots: !has_delayed_syncs,
            has_large_state,
            ranks: IDS.collect(),
            passive: None,
            grace_period,
            storages: IDS.map(storage).collect(),
            last_restart: Restart::default(),
            network: Arc::new(Mutex::new(network)),
            history: Arc::default(),
        };
        cluster.history().counts = counts;
        cluster.rng.shuffle(&mut cluster.ranks);
        for id in IDS {
            cluster.start(id).await;
        }
        cluster.servers()[0].raft.initialize(founders).await.unwrap();
        assert!(cluster.catches_up().await, "no first write:\n{}", cluster.describe().await);
        cluster
    }

    pub(super) fn network(&self) -> MutexGuard<'_, Network> {
        self.network.lock().unwrap()
    }

    pub(super) fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap()
    }

    pub(super) fn servers(&self) -> Vec<Arc<Server>> {
        self.network().servers.values().cloned().collect()
    }

    pub(super) fn counts(&self) -> Counts {
        let mut counts = self.history().counts;
        counts.snapshot_transfers += self.network().snapshot_transfer_count;
        counts
    }

    /// A client of each node that considers itself the leader.
    pub(super) async fn leaders(&self) -> Vec<Client> {
        let mut clients = Vec::new();
        for server in self.servers() {
            if server.raft.current_leader().await == Some(server.id) {
                clients.push(Client { server, history: Arc::clone(&self.history) });
            }
        }
        clients
    }

    /// Starts a node unless it is running. It may lose power meanwhile.
    pub(super) async fn start(&mut self, id: u64) {
        if self.network().servers.contains_key(&id) {
            return;
        }
        let mut config = Config { enable_elect: self.passive != Some(id), ..self.config.clone() };
        vary_timeouts(&mut config, self.ranks.iter().take_while(|rank| **rank != id).count());
        let link = Link::factory(&self.network, id);
        match Server::start(id, self.mode, config, link, &self.storages[&id]).await {
            Ok(server) => {
                server.node.iter().for_each(|node| node.set_grace_period(Some(self.grace_period)));
                self.history().counts.recoveries += u64::from(server.is_recovering());
                self.network().servers.insert(id, server);
            }
            Err(_) if self.storages[&id].is_without_power() => self.cut_power(id).await,
            Err(error) => {
                self.assert_full(id, &error.to_string());
                self.cut_power(id).await;
            }
        }
    }

    pub(super) async fn cut_power(&mut self, id: u64) {
        let server = self.network().servers.remove(&id);
        let mut rng = Rng::new(self.network().rng.next_u64());
        if let Some(server) = &server {
            self.assert_running(server).await;
        }
        let storage = self.storages.get_mut(&id).unwrap();
        if let Some(server) = server {
            if storage.memory.is_some() {
                server.raft.shutdown().await.unwrap();
                // The state machine outlives the shutdown, and may still be storing a snapshot.
                sleep(Duration::from_millis(1)).await;
            }
            storage.flush_machine(&server.writes.read().unwrap(), &mut rng);
            drop(spawn(async move { server.raft.shutdown().await.is_ok() }));
        }
        storage.cut_power(&mut rng);
        let is_ahead = !storage.flushed.is_empty();
        let is_migrated = self.mode != Mode::Control && storage.migrate(rng.next_u64()).await;
        let counts = &mut self.history().counts;
        counts.machines_past_snapshot += u64::from(is_ahead);
        counts.migrations += u64::from(is_migrated);
    }

    /// Only a power cut or a full disk may stop a node.
    async fn assert_running(&self, server: &Server) {
        if let Err(error) = server.members().await
            && !self.storages[&server.id].is_without_power()
        {
            self.assert_full(server.id, &error.to_string());
        }
    }

    fn assert_full(&self, id: u64, error: &str) {
        assert!(self.storages[&id].is_full, "node {id} does not run: {error}");
        self.history().counts.stops_on_full_disks += 1;
    }

    /// Lets one step pass, stops the nodes that have lost power or failed, and checks the history.
    pub(super) async fn step(&mut self) {
        sleep(STEP).await;
        for server in self.servers() {
            self.history().observe(&server);
            self.history().counts.steps_in_shortages +=
                u64::from(server.handle.shortage().is_some());
            let storage = &self.storages[&server.id];
            if storage.is_without_power() || (storage.is_full && server.members().await.is_err()) {
                self.cut_power(server.id).await;
            }
        }
        if let Some(violation) = &self.history().violation {
            panic!("{:?}: {violation}", self.mode);
        }
    }

    /// Ends all faults, and returns whether every member applies a new write.
    pub(super) async fn catches_up(&mut self) -> bool {
        self.network().separated.clear();
        self.network().is_lossy = false;
        for id in IDS {
            self.start(id).await;
        }
        let goal = self.history().acknowledged_len + 1;
        let deadline = Instant::now() + self.grace_period + CATCH_UP_TIME;
        let mut has_caught_up = false;
        while !has_caught_up && Instant::now() < deadline {
            let is_written = self.history().acknowledged_len >= goal;
            for client in self.leaders().await {
                if is_written {
                    has_caught_up |= self.have_members_caught_up(&client.server).await;
                } else {
                    drop(spawn(client.clone().read()));
                    drop(spawn(client.write()));
                }
            }
            for _ in 0..3 {
                self.step().await;
            }
        }
        for server in self.servers() {
            self.assert_running(&server).await;
        }
        has_caught_up
    }

    /// `History::observe` checks the order, so a state of this length has all acknowledged writes.
    async fn have_members_caught_up(&self, leader: &Server) -> bool {
        let Ok(members) = leader.members().await else { return false };
        let needed = self.history().acknowledged_len;
        let servers = self.servers();
        let mut members = servers.iter().filter(|server| members.ids.contains(&server.id));
        members.all(|server| server.applied_len() >= needed && !server.is_recovering())
    }

    /// Restarts all nodes with `Raft::new`, and returns whether they catch up.
    pub(super) async fn catches_up_without_node(&mut self) -> bool {
        for id in IDS {
            self.cut_power(id).await;
        }
        self.mode = Mode::Plain;
        self.catches_up().await
    }

    /// Returns to the last restart, and returns whether the nodes catch up with those logs in memory.
    /// The current logs would not do, because the elections during a stall can make it permanent.
    pub(super) async fn catches_up_in_memory(&mut self) -> bool {
        for id in IDS {
            self.cut_power(id).await;
        }
        self.mode = Mode::Control;
        self.history = Arc::default();
        let restart = std::mem::take(&mut self.last_restart);
        self.storages = restart.storages;
        self.network().separated = restart.separated;
        for (id, storage) in &mut self.storages {
            storage.move_to_memory(self.passive == Some(*id)).await;
        }
        for id in restart.running {
            self.start(id).await;
        }
        self.start_gradually(restart.start_seed).await;
        self.catches_up().await
    }

    pub(super) async fn describe(&self) -> String {
        let mut description = format!("without enable_elect: {:?}\n", self.passive);
        for server in self.servers() {
            description += &server.describe().await;
        }
        description
    }
}

/// A quarter of the seeds keep openraft's defaults.
fn random_config(rng: &mut Rng, has_snapshots: bool, has_large_state: bool) -> Config {
    let mut config = Config::default();
    if rng.below(4) == 0 {
        return config;
    }
    config.max_payload_entries = [1, 3, config.max_payload_entries][rng.below(3)];
    config.max_in_snapshot_log_to_keep = [0, 0, 3][rng.below(3)];
    config.purge_batch_size = [1, 1, 4][rng.below(3)];
    config.snapshot_policy = match rng.below(3) {
        1.. if has_snapshots => SnapshotPolicy::LogsSinceLast(4 + rng.below(12) as u64),
        _ => SnapshotPolicy::Never,
    };
    vary_options(&mut config, rng, has_large_state);
    config
}
