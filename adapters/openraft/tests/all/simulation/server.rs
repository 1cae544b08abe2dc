//! One running node of the simulation, and the storage that outlives it.

use std::{
    error::Error,
    sync::{Arc, RwLock},
    time::Duration,
};

use hardlog::{
    Log, Options, SnapshotStore,
    fs::{
        Fs,
        sim::{Model, Rng, SimFs, is_power_off},
    },
};
use hardlog_openraft::{MessagePack, SharedLog};
use tokio::time::sleep;

use super::{C, Config, Link, LogStore, MemoryLog, Node, Raft, StateMachine, Writes, spawn};

/// Small segments force rotations.
const SEGMENT_LEN: u64 = 32 << 10;
/// Holds a whole run, because a rotation with delayed syncs would use a worker thread.
const LARGE_SEGMENT_LEN: u64 = 512 << 10;
const SYNC_DELAY: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// `Node::start` on a `LogStore`.
    Node,
    /// `Raft::new` on a `LogStore`.
    Bare,
    /// `Raft::new` on a `MemoryLog`. The disk holds only the snapshots, and loses nothing.
    Control,
}

pub(super) struct Storage {
    pub(super) disk: SimFs,
    memory: MemoryLog,
    /// If set, the state machine has this disk, and shares nothing with the log store.
    machine_disk: Option<SimFs>,
    /// Whether an append returns before its sync, so that a leader can lose what it has sent.
    has_delayed_syncs: bool,
}

impl Storage {
    pub(super) fn new(seed: u64, has_delayed_syncs: bool, has_own_machine: bool) -> Self {
        let storage = Self {
            disk: SimFs::new(seed),
            memory: MemoryLog::default(),
            machine_disk: has_own_machine.then(|| SimFs::new(!seed)),
            has_delayed_syncs,
        };
        for disk in storage.machine_disk.iter().chain([&storage.disk]) {
            Log::create_on(Arc::new(disk.clone()), storage.options()).unwrap().close().unwrap();
        }
        storage
    }

    fn options(&self) -> Options {
        let len = if self.has_delayed_syncs { LARGE_SEGMENT_LEN } else { SEGMENT_LEN };
        Options::new().segment_size(len).background(false)
    }

    fn open(&self, disk: SimFs) -> hardlog::Result<Log> {
        Ok(Log::open_on(Arc::new(disk), self.options())?.0)
    }

    pub(super) fn is_without_power(&self) -> bool {
        self.disk.free_space().is_err_and(|error| is_power_off(&error))
    }

    /// Replaces the disk with one of the states that a power cut may leave.
    pub(super) fn cut_power(&mut self, rng: &mut Rng) {
        let images = self.disk.crash_images(Model::Strict, 6, rng);
        let mut images: Vec<_> = images.filter(|image| image.harmed.is_none()).collect();
        // The node's remaining tasks must not acknowledge anything that the image lacks.
        self.disk.cut_at(0);
        if let Some(disk) = &mut self.machine_disk {
            let image = disk.kill_image();
            std::mem::replace(disk, image).cut_at(0);
        }
        rng.shuffle(&mut images);
        // Few states have a torn write, so prefer those.
        let is_torn = |disk: &SimFs| self.open(disk.kill_image()).unwrap().maybe_lost().is_some();
        // An idle disk has at most the two states with and without its last committed id.
        let tried_count = if images.len() > 2 { 3 } else { 0 };
        let torn = images.iter().take(tried_count).position(|image| is_torn(&image.fs));
        self.disk = images.swap_remove(torn.unwrap_or(0)).fs;
    }
}

pub(crate) struct Server {
    pub(crate) id: u64,
    pub(crate) raft: Raft,
    /// Receives the vote requests, if there is one.
    pub(crate) node: Option<Node>,
    pub(super) writes: Arc<RwLock<Writes>>,
    pub(crate) snapshots: SnapshotStore,
}

impl Server {
    pub(super) async fn start(
        id: u64,
        mode: Mode,
        config: Config,
        link: Link,
        storage: &Storage,
    ) -> Result<Arc<Self>, Box<dyn Error>> {
        let log = storage.open(storage.disk.clone())?;
        let machine_log =
            storage.machine_disk.clone().map(|disk| storage.open(disk)).transpose()?;
        let snapshots = machine_log.as_ref().unwrap_or(&log).snapshots();
        let machine_store = machine_log.map(LogStore::inline);
        let has_delayed_syncs = storage.has_delayed_syncs && mode != Mode::Control;
        let store: LogStore<C, MessagePack> =
            if has_delayed_syncs { LogStore::new(log) } else { LogStore::inline(log) };
        if has_delayed_syncs {
            drop(spawn(sync_periodically(store.log(), storage.disk.clone())));
        }
        let machine =
            StateMachine::open(machine_store.as_ref().unwrap_or(&store), Writes::default())?;
        let writes = machine.app();
        let config = Arc::new(config.validate()?);
        let mut node = None;
        let raft = match mode {
            Mode::Node => {
                Raft::clone(node.insert(Node::start(id, config, link, store, machine).await?))
            }
            Mode::Bare => Raft::new(id, config, link, store, machine).await?,
            Mode::Control => Raft::new(id, config, link, storage.memory.clone(), machine).await?,
        };
        Ok(Arc::new(Self { id, raft, node, writes, snapshots }))
    }

    pub(super) fn applied_len(&self) -> usize {
        self.writes.read().unwrap().0.len()
    }

    pub(super) fn is_recovering(&self) -> bool {
        self.node.as_ref().is_some_and(|node| node.recovery().is_some())
    }

    /// The membership that this node knows, or why it has stopped.
    pub(super) async fn members(&self) -> Result<Members, impl Error + use<>> {
        let members = self.raft.with_raft_state(|state| {
            let membership = state.membership_state.effective().membership();
            Members {
                ids: membership.nodes().map(|(id, _)| *id).collect(),
                voter_count: membership.voter_ids().count(),
            }
        });
        members.await
    }

    pub(super) async fn describe(&self) -> String {
        let state = self.raft.with_raft_state(|state| {
            let voters = state.membership_state.effective().membership().get_joint_config();
            format!("{:?}, vote {}, voters {voters:?}", state.server_state, state.vote_ref())
        });
        format!(
            "node {}: {:?}, {} writes, snapshot {:?}, {:?}\n",
            self.id,
            state.await,
            self.applied_len(),
            self.snapshots.list().map(|files| files.iter().map(|file| file.id.index).max()),
            self.node.as_ref().and_then(Node::recovery),
        )
    }
}

pub(super) struct Members {
    /// The voters and learners.
    pub(super) ids: Vec<u64>,
    pub(super) voter_count: usize,
}

/// Does the work of the log's background threads until the power fails.
async fn sync_periodically(log: SharedLog, disk: SimFs) {
    while disk.free_space().is_ok() {
        log.lock().run_worker(Duration::ZERO);
        // A failure reaches openraft through the callbacks of its writes.
        drop(log.lock().sync());
        sleep(SYNC_DELAY).await;
    }
}
