//! State that the listener, the connections and the monitoring endpoints share: the replica, the
//! store, resource limits and metrics.

use std::{
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use tokio::sync::{Semaphore, watch};

use crate::{
    access::{
        Access,
        pending::{PendingSet, Slot},
        throttle::Throttle,
    },
    budget::MemoryBudget,
    certificates::Certificates,
    limits::{CLIENT_MEMORY, COMMAND_MAX, WRITES_KIB_MAX},
    members::Members,
    meters::{Meters, Stats},
    replica::{Replica, Role},
    resp::Reply,
    store::{Summary, View},
    watch::Proposer,
};

/// The upper bound for `max-clients`.
const CLIENTS_MAX: usize = 1 << 20;

/// The default for [`Bounds::stall_max`].
pub const STALL_MAX: Duration = Duration::from_secs(60);

/// Limits on the resources that clients can use.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// The memory budget in bytes for all clients' requests and replies, beyond a small allowance
    /// per connection.
    pub client_memory: usize,
    /// How long a client may stall while reading its replies or sending a large request.
    pub stall_max: Duration,
    /// The size in bytes of all keys and values at which writes that may add data are rejected, or
    /// `u64::MAX` for no limit.
    pub data_max: u64,
}

impl Default for Bounds {
    fn default() -> Self {
        Self { client_memory: CLIENT_MEMORY, stall_max: STALL_MAX, data_max: u64::MAX }
    }
}

/// The stage of a graceful shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Serving,
    /// Leadership is being transferred, and requests are paused.
    HandingOver,
    /// Requests have resumed, so that clients are redirected to the new leader.
    Leaving,
    /// No new requests are accepted.
    Stopping,
}

/// The state that all connections of a node share.
pub(crate) struct Shared {
    pub(crate) id: u64,
    pub(crate) replica: Arc<dyn Replica>,
    pub(crate) proposer: Proposer,
    pub(crate) view: View,
    /// The configured nodes, which this node was started with. The current membership may differ.
    pub(crate) known: Members,
    pub(crate) started: Instant,
    /// The commit index at the start. Until it is applied, the store lacks data that it once had.
    /// A node that starts in recovery mode knows it only after its repair.
    pub(crate) replay_end: OnceLock<u64>,
    pub(crate) clients_max: usize,
    clients: Arc<Semaphore>,
    pub(crate) access: Access,
    pub(crate) certificates: Certificates,
    /// The connections that are not yet clients.
    pub(crate) pending: Arc<PendingSet>,
    pub(crate) throttle: Throttle,
    /// The write semaphore, with one permit per KiB of writes in flight.
    pub(crate) write_permits: Arc<Semaphore>,
    /// The total number of write permits.
    pub(crate) write_permits_max: u32,
    /// The memory budget for clients.
    pub(crate) budget: Arc<MemoryBudget>,
    /// See [`Bounds::stall_max`].
    pub(crate) stall_max: Duration,
    /// See [`Bounds::data_max`].
    pub(crate) data_max: u64,
    /// The maximum command size in bytes.
    pub(crate) command_max: u64,
    /// Whether the log's file system has too little free space for a new segment.
    pub(crate) disk_full: AtomicBool,
    pub(crate) meters: Meters,
    phase: watch::Sender<Phase>,
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared").field("id", &self.id).finish_non_exhaustive()
    }
}

impl Shared {
    /// Creates the state for node `id` with default limits. `view` must read the store of
    /// `replica`.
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
            replay_end: match replica.damage().participates() {
                true => OnceLock::from(replica.status().commit),
                false => OnceLock::new(),
            },
            replica,
            proposer: Proposer::default(),
            view,
            known,
            started: Instant::now(),
            clients_max,
            clients: Arc::new(Semaphore::new(clients_max)),
            access: Access::default(),
            certificates: Certificates::default(),
            pending: Arc::default(),
            throttle: Throttle::new(),
            write_permits: Arc::new(Semaphore::new(WRITES_KIB_MAX as usize)),
            write_permits_max: WRITES_KIB_MAX,
            budget: MemoryBudget::new(CLIENT_MEMORY),
            stall_max: STALL_MAX,
            data_max: u64::MAX,
            command_max: COMMAND_MAX as u64,
            disk_full: AtomicBool::new(false),
            meters: Meters::new(),
            phase: watch::Sender::new(Phase::Serving),
        }
    }

    /// Acquires the slot for one client. At the client limit, returns the error reply.
    pub(crate) fn admit(&self) -> Result<Slot, Reply> {
        let permit = Arc::clone(&self.clients).try_acquire_owned().map_err(|_| {
            self.meters.rejected.fetch_add(1, Ordering::Relaxed);
            Reply::error("ERR max number of clients reached")
        })?;
        Ok(Slot::Client { _permit: permit })
    }

    /// Returns the number of connected clients.
    pub(crate) fn connected(&self) -> usize {
        self.clients_max - self.clients.available_permits()
    }

    /// Waits until no client is connected.
    pub(crate) async fn wait_for_no_clients(&self) {
        let all = u32::try_from(self.clients_max).unwrap_or(u32::MAX);
        // This fails only if the semaphore is closed, which never happens.
        let _ = self.clients.acquire_many(all).await;
    }

    /// Returns the current membership.
    pub(crate) fn members(&self) -> Members {
        self.replica.members(&self.known)
    }

    /// Returns whether the keys and values have reached `max-data`. Only the leader enforces that
    /// limit, because other nodes may lag and must redirect the client.
    pub(crate) fn is_full(&self) -> bool {
        self.data_max < u64::MAX
            && self.view.summary().bytes >= self.data_max
            && self.replica.status().role == Role::Leader
    }

    /// Advances the shutdown to `phase`.
    pub(crate) fn enter(&self, phase: Phase) {
        self.phase.send_replace(phase);
    }

    /// Whether the node has begun to stop.
    pub(crate) fn is_stopping(&self) -> bool {
        *self.phase.borrow() != Phase::Serving
    }

    /// Subscribes to changes of the shutdown phase.
    pub(crate) fn watch_phase(&self) -> watch::Receiver<Phase> {
        self.phase.subscribe()
    }

    /// Samples the values for monitoring.
    pub(crate) fn stats(&self) -> Stats {
        let Summary { keys, bytes, memory_bytes: memory, .. } = self.view.summary();
        let (clients, client_memory) = (self.connected(), self.budget.used());
        let (status, damage) = (self.replica.status(), self.replica.damage());
        let (progress, disk_hangs) = (self.replica.progress(), self.replica.health().disk_hangs);
        Stats { progress, disk_hangs, status, damage, clients, client_memory, keys, bytes, memory }
    }
}
