//! The listener: accepts clients, and bounds their number.
//!
//! The layer above is the program (`serve`); below is one connection per client.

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
    connection, members::Members, replica::Replica, resp::Reply, room::Room, shared::Shared,
    store::View,
};

/// How often it is looked who leads.
const LEADER_LOOK: Duration = Duration::from_millis(100);

/// A node's side towards its clients.
#[derive(Debug)]
pub struct Server {
    shared: Arc<Shared>,
}

impl Server {
    /// A server of node `id` that answers for `replica`, whose state machine `view` reads.
    /// At most `clients_max` clients are served at once.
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

    /// Allows this many KiB of writes under way: as much as the replica takes at once. The default is
    /// [`WRITES_KIB_MAX`](crate::limits::WRITES_KIB_MAX). Only before anything is served.
    #[must_use]
    pub fn with_write_room(mut self, kib: u32) -> Self {
        if let Some(shared) = Arc::get_mut(&mut self.shared) {
            shared.gate = Arc::new(Semaphore::new(kib as usize));
            shared.gate_kib = kib;
        }
        self
    }

    /// Sets the limit that is named when the replica refuses a command as too large. Only before
    /// anything is served.
    #[must_use]
    pub fn with_command_limit(mut self, bytes: u64) -> Self {
        if let Some(shared) = Arc::get_mut(&mut self.shared) {
            shared.command_max = bytes;
        }
        self
    }

    /// With other than the usual bounds. Only before anything is served.
    #[must_use]
    pub fn with_bounds(mut self, bounds: Bounds) -> Self {
        if let Some(shared) = Arc::get_mut(&mut self.shared) {
            shared.room = Room::new(bounds.client_memory);
            shared.stall_max = bounds.stall_max;
            shared.data_max = bounds.data_max;
        }
        self
    }

    pub(crate) fn shared(&self) -> Arc<Shared> {
        Arc::clone(&self.shared)
    }

    /// Counts changes of the leader for as long as it is polled.
    pub async fn watch_leader(&self) {
        let mut look = tokio::time::interval(LEADER_LOOK);
        let mut last = None;
        loop {
            look.tick().await;
            let status = self.shared.replica.status();
            let now = status.leader.map(|leader| (status.term, leader));
            if now.is_some() && now != last {
                self.shared.meters.leader_changed();
                last = now;
            }
        }
    }

    /// Accepts clients for as long as it is polled; connections go on in tasks of their own.
    ///
    /// # Errors
    /// Only what makes the listener useless for good.
    pub async fn run(&self, listener: TcpListener) -> io::Result<()> {
        let ids = AtomicI64::new(1);
        loop {
            let socket = match listener.accept().await {
                Ok((socket, _)) => socket,
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => return Err(error),
                // The client went away already, or this process has too many files open: both pass.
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
                    self.shared.meters.turned_away.fetch_add(1, Ordering::Relaxed);
                    refuse(socket);
                }
            }
        }
    }
}

/// An error on one connection concerns nobody else, and there is nobody left to tell.
async fn serve(shared: Arc<Shared>, id: i64, socket: TcpStream, permit: OwnedSemaphorePermit) {
    let _ = connection::serve(shared, id, socket).await;
    drop(permit);
}

fn refuse(mut socket: TcpStream) {
    tokio::spawn(async move {
        let mut text = bytes::BytesMut::new();
        Reply::error("ERR max number of clients reached").encode(Default::default(), &mut text);
        let said = socket.write_all(&text);
        // A client that does not even read this is left alone.
        let _ = tokio::time::timeout(Duration::from_secs(1), said).await;
    });
}

#[cfg(test)]
mod tests;
