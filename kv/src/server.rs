//! Accepts client connections up to a limit, and spawns a task for each.

mod stop;

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore},
};

pub use crate::shared::{Bounds, STALL_MAX};
use crate::{
    budget::MemoryBudget, connection, members::Members, replica::Replica, resp::Reply,
    shared::Shared, store::View,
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
    pub fn with_write_room(mut self, kib: u32) -> Self {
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
            let socket = match listener.accept().await {
                Ok((socket, _)) => socket,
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
            match self.shared.admit() {
                Some(permit) => {
                    tokio::spawn(serve(Arc::clone(&self.shared), id, socket, permit));
                }
                None => {
                    self.shared.meters.rejected.fetch_add(1, Ordering::Relaxed);
                    refuse(socket);
                }
            }
        }
    }
}

/// Serves one connection. Errors are ignored, because they affect only that client.
async fn serve(shared: Arc<Shared>, id: i64, socket: TcpStream, permit: OwnedSemaphorePermit) {
    let _ = connection::serve(shared, id, socket).await;
    drop(permit);
}

fn refuse(mut socket: TcpStream) {
    tokio::spawn(async move {
        let mut text = bytes::BytesMut::new();
        Reply::error("ERR max number of clients reached").encode(Default::default(), &mut text);
        let write = socket.write_all(&text);
        // Give up if the error reply cannot be sent.
        let _ = tokio::time::timeout(Duration::from_secs(1), write).await;
    });
}

#[cfg(test)]
mod tests;
