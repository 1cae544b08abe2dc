//! What all connections of a node share.
//!
//! Above are the listener ([`crate::server`]), the connections, and everybody who says how the node
//! stands; below are the replica, the store, and what is counted.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use crate::{
    limits::{CLIENT_MEMORY, COMMAND_MAX, WRITES_KIB_MAX},
    members::Members,
    meters::{Figures, Meters},
    replica::Replica,
    room::Room,
    store::View,
};

/// Most clients that can be asked for.
const CLIENTS_MAX: usize = 1 << 20;

/// How long a client may be stuck, if nobody says otherwise.
pub const STALL_MAX: Duration = Duration::from_secs(60);

/// What clients may make a node hold.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// Bytes of requests and replies of all clients, beyond a little that each may have.
    pub client_memory: usize,
    /// How long a client may take nothing of what it is sent, or send no more of a long request.
    pub stall_max: Duration,
    /// Bytes of keys and values beyond which writes that may add to them are refused; `u64::MAX`
    /// for no bound.
    pub data_max: u64,
}

impl Default for Bounds {
    fn default() -> Self {
        Self { client_memory: CLIENT_MEMORY, stall_max: STALL_MAX, data_max: u64::MAX }
    }
}

/// How far a node is on its way out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Serving,
    /// Another node is about to lead: requests wait.
    HandingOver,
    /// Another node leads, and who asks is sent there.
    Leaving,
    /// Nothing new is begun.
    Stopping,
}

/// What all connections of a node share.
pub(crate) struct Shared {
    pub(crate) id: u64,
    pub(crate) replica: Arc<dyn Replica>,
    pub(crate) view: View,
    /// The nodes that this one was started with.
    pub(crate) known: Members,
    pub(crate) started: Instant,
    pub(crate) clients_max: usize,
    clients: Arc<Semaphore>,
    /// Room for writes, in KiB.
    pub(crate) gate: Arc<Semaphore>,
    /// All of that room.
    pub(crate) gate_kib: u32,
    /// What clients may hold of the memory.
    pub(crate) room: Arc<Room>,
    /// How long a client may take nothing of what it is sent, or send no more of a long request.
    pub(crate) stall_max: Duration,
    /// Bytes of keys and values beyond which nothing is added.
    pub(crate) data_max: u64,
    /// The longest command that the log takes, in bytes.
    pub(crate) command_max: u64,
    pub(crate) meters: Meters,
    phase: watch::Sender<Phase>,
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared").field("id", &self.id).finish_non_exhaustive()
    }
}

impl Shared {
    /// For node `id`, which answers for `replica` and whose store `view` reads, with the usual bounds.
    pub(crate) fn new(
        id: u64,
        replica: Arc<dyn Replica>,
        view: View,
        known: Members,
        clients_max: usize,
    ) -> Self {
        let clients_max = clients_max.min(CLIENTS_MAX);
        Self {
            id,
            replica,
            view,
            known,
            started: Instant::now(),
            clients_max,
            clients: Arc::new(Semaphore::new(clients_max)),
            gate: Arc::new(Semaphore::new(WRITES_KIB_MAX as usize)),
            gate_kib: WRITES_KIB_MAX,
            room: Room::new(CLIENT_MEMORY),
            stall_max: STALL_MAX,
            data_max: u64::MAX,
            command_max: COMMAND_MAX as u64,
            meters: Meters::new(),
            phase: watch::Sender::new(Phase::Serving),
        }
    }

    /// A place for one more client, until it is dropped; nothing if there is none.
    pub(crate) fn admit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.clients).try_acquire_owned().ok()
    }

    /// How many clients are connected.
    pub(crate) fn connected(&self) -> usize {
        self.clients_max - self.clients.available_permits()
    }

    /// Waits until no client is connected.
    pub(crate) async fn are_gone(&self) {
        let all = u32::try_from(self.clients_max).unwrap_or(u32::MAX);
        // It fails where the semaphore is closed, and nobody closes it.
        let _ = self.clients.acquire_many(all).await;
    }

    /// Who belongs to the cluster now.
    pub(crate) fn members(&self) -> Members {
        self.replica.members(&self.known)
    }

    /// Whether the store is full.
    pub(crate) fn is_full(&self) -> bool {
        self.data_max < u64::MAX && self.view.read().bytes() >= self.data_max
    }

    /// The node goes on to the next phase of its way out.
    pub(crate) fn enter(&self, phase: Phase) {
        self.phase.send_replace(phase);
    }

    /// Whether the node has begun to stop.
    pub(crate) fn is_stopping(&self) -> bool {
        *self.phase.borrow() != Phase::Serving
    }

    /// Tells how far the node is on its way out.
    pub(crate) fn watch_phase(&self) -> watch::Receiver<Phase> {
        self.phase.subscribe()
    }

    /// What a monitoring system is told, as it is now.
    pub(crate) fn figures(&self) -> Figures {
        let (keys, bytes, memory) = {
            let keyspace = self.view.read();
            (keyspace.len(), keyspace.bytes(), keyspace.memory_bytes())
        };
        let (clients, client_memory) = (self.connected(), self.room.used());
        let (status, damage) = (self.replica.status(), self.replica.damage());
        let (progress, disk_hangs) = (self.replica.progress(), self.replica.health().disk_hangs);
        Figures {
            progress,
            disk_hangs,
            status,
            damage,
            clients,
            client_memory,
            keys,
            bytes,
            memory,
        }
    }
}
