//! One running node of the simulation.

use std::{
    error::Error,
    sync::{
        Arc, RwLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use hardlog::{
    SnapshotStore,
    fs::{Fs, sim::SimFs},
};
use hardlog_openraft::{SharedLog, StoreHandle};
use tokio::time::sleep;

use super::{
    Config, Link, Node, Raft, RaftStateMachine, StateMachine, Writes, apply, spawn,
    storage::{Storage, Store},
};

const SYNC_DELAY: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// `Node::start` on a `LogStore`.
    Node,
    /// `Raft::new` on a `LogStore`.
    Plain,
    /// `Raft::new` on a `MemoryLog`.
    Control,
}

pub(crate) struct Server {
    pub(crate) id: u64,
    pub(crate) raft: Raft,
    /// Receives the vote requests, if there is one.
    pub(crate) node: Option<Node>,
    pub(super) writes: Arc<RwLock<Writes>>,
    pub(crate) snapshots: SnapshotStore,
    pub(super) handle: StoreHandle<String>,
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
        let machine_store =
            machine_log.map(|log| Store::inline(log).with_shortage_limit(storage.shortage_limit));
        let has_delayed_syncs = storage.has_delayed_syncs && storage.memory.is_none();
        let store = if has_delayed_syncs { Store::new(log) } else { Store::inline(log) };
        let store = store.with_shortage_limit(storage.shortage_limit);
        let handle = store.handle();
        if has_delayed_syncs {
            let is_frozen = Arc::clone(&storage.is_frozen);
            drop(spawn(sync_periodically(store.log(), storage.disk.clone(), is_frozen)));
        }
        let mut machine =
            StateMachine::open(machine_store.as_ref().unwrap_or(&store), Writes::default())?;
        let restored_index = machine.applied_state().await?.0.map(|id| id.index);
        let flushed = storage.flushed.iter().filter(|it| Some(it.log_id.index) > restored_index);
        apply(&mut machine, flushed.cloned().collect()).await;
        let writes = machine.app();
        let config = Arc::new(config.validate()?);
        let mut node = None;
        let raft = match &storage.memory {
            Some(memory) => Raft::new(id, config, link, memory.clone(), machine).await?,
            None if mode == Mode::Node => {
                Raft::clone(node.insert(Node::start(id, config, link, store, machine).await?))
            }
            None => Raft::new(id, config, link, store, machine).await?,
        };
        Ok(Arc::new(Self { id, raft, node, writes, snapshots, handle }))
    }

    pub(super) fn applied_len(&self) -> usize {
        self.writes.read().unwrap().numbers.len()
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
                is_joint: membership.get_joint_config().len() > 1,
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
    pub(super) is_joint: bool,
}

/// Does the work of the log's background threads until the power fails.
async fn sync_periodically(log: SharedLog, disk: SimFs, is_frozen: Arc<AtomicBool>) {
    while disk.free_space().is_ok() {
        if !is_frozen.load(Ordering::Relaxed) {
            log.lock().run_worker(Duration::ZERO);
            // A failure reaches openraft through the callbacks of its writes.
            drop(log.lock().sync());
        }
        sleep(SYNC_DELAY).await;
    }
}
