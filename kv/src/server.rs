//! Accepts client connections up to a limit, and spawns a task for each.

mod disk;
mod stop;

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
    sync::Semaphore,
};

pub use crate::shared::{Bounds, STALL_MAX};
use crate::{
    access::{Access, pending::Slot},
    budget::MemoryBudget,
    certificates::Certificates,
    connection,
    limits::PENDING_EXTRA,
    members::Members,
    replica::Replica,
    resp::Reply,
    shared::Shared,
    store::View,
};

/// The interval at which leader changes are detected.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The client-facing side of a node.
#[derive(Debug)]
pub struct Server {
    shared: Arc<Shared>,
}

impl Server {
    /// Creates the server of node `id`. `view` must read the state machine of `replica`. At most
    /// `clients_max` clients are served at once.
    #[must_use]
    pub fn new(
        id: u64,
        replica: Arc<dyn Replica>,
        view: View,
        members: Members,
        clients_max: usize,
    ) -> Self {
        let shared = Shared::new(id, replica, view, members, clients_max);
        Self { shared: Arc::new(shared) }
    }

    /// Limits the writes in flight to `kib` KiB, which should match the replica's capacity. The
    /// default is [`WRITES_KIB_MAX`](crate::limits::WRITES_KIB_MAX). Call it before serving.
    #[must_use]
    pub fn with_write_limit(mut self, kib: u32) -> Self {
        if let Some(shared) = Arc::get_mut(&mut self.shared) {
            shared.write_permits = Arc::new(Semaphore::new(kib as usize));
            shared.write_permits_max = kib;
        }
        self
    }

    /// Sets the limit to report when the replica rejects a command as too large. Call it before
    /// serving.
    #[must_use]
    pub fn with_command_limit(mut self, bytes: u64) -> Self {
        if let Some(shared) = Arc::get_mut(&mut self.shared) {
            shared.command_max = bytes;
        }
        self
    }

    /// Overrides the default resource limits. Call it before serving.
    #[must_use]
    pub fn with_bounds(mut self, bounds: Bounds) -> Self {
        if let Some(shared) = Arc::get_mut(&mut self.shared) {
            shared.budget = MemoryBudget::new(bounds.client_memory);
            shared.stall_max = bounds.stall_max;
            shared.data_max = bounds.data_max;
        }
        self
    }

    /// Requires TLS or passwords. Call it before serving.
    ///
    /// # Panics
    /// Panics if the server has begun to serve, because its clients would stay unauthenticated.
    #[must_use]
    pub fn with_access(mut self, access: Access) -> Self {
        Arc::get_mut(&mut self.shared).expect("access is set before serving").access = access;
        self
    }

    /// Sets the certificates whose expiry monitoring reports. Call it before serving.
    #[must_use]
    pub fn with_certificates(mut self, certificates: Certificates) -> Self {
        if let Some(shared) = Arc::get_mut(&mut self.shared) {
            shared.certificates = certificates;
        }
        self
    }

    pub(crate) fn shared(&self) -> Arc<Shared> {
        Arc::clone(&self.shared)
    }

    /// Updates the leader change metric for as long as it is polled.
    pub async fn watch_leader(&self) {
        let mut poll = tokio::time::interval(LEADER_POLL_INTERVAL);
        let mut last = None;
        loop {
            poll.tick().await;
            let status = self.shared.replica.status();
            let now = status.leader.map(|leader| (status.term, leader));
            if now.is_some() && now != last {
                self.shared.meters.leader_changed();
                last = now;
            }
        }
    }

    /// Accepts clients for as long as it is polled. Each connection runs in a separate task.
    ///
    /// # Errors
    /// Fails only if the listener is permanently unusable.
    pub async fn run(&self, listener: TcpListener) -> io::Result<()> {
        let ids = AtomicI64::new(1);
        loop {
            let (socket, peer) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => return Err(error),
                // Transient errors: the client disconnected, or the process is out of file
                // descriptors.
                Err(_) => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                    continue;
                }
            };
            let id = ids.fetch_add(1, Ordering::Relaxed);
            self.shared.meters.connections.fetch_add(1, Ordering::Relaxed);
            self.accept(id, socket, peer).await;
        }
    }

    /// Starts a task for a new connection, or refuses it.
    async fn accept(&self, id: i64, socket: TcpStream, peer: SocketAddr) {
        let shared = &self.shared;
        if shared.access.is_restricted() {
            // Pending connections may use the places that clients leave free, and `PENDING_EXTRA`
            // more.
            let limit = shared.clients_max - shared.connected() + PENDING_EXTRA;
            if shared.pending.evict(limit).await {
                shared.meters.rejected.fetch_add(1, Ordering::Relaxed);
            }
            shared.pending.spawn(peer.ip(), id, |slot| serve(Arc::clone(shared), id, socket, slot));
            return;
        }
        match shared.admit() {
            Ok(slot) => drop(tokio::spawn(serve(Arc::clone(shared), id, socket, slot))),
            Err(reply) => refuse(socket, reply),
        }
    }
}

/// Serves one connection. Errors are ignored, because they affect only that client.
async fn serve(shared: Arc<Shared>, id: i64, socket: TcpStream, slot: Slot) {
    let _ = connection::serve(shared, id, socket, slot).await;
}

fn refuse(mut socket: TcpStream, reply: Reply) {
    tokio::spawn(async move {
        let mut text = bytes::BytesMut::new();
        reply.encode(Default::default(), &mut text);
        let write = socket.write_all(&text);
        // Give up if the error reply cannot be sent.
        let _ = tokio::time::timeout(Duration::from_secs(1), write).await;
    });
}

#[cfg(test)]
mod tests;
