//! Graceful shutdown of client connections.
//!
//! A leader first transfers leadership, and redirects its clients before it closes their
//! connections. Client libraries that lose the connection to a master otherwise retry its address
//! for seconds before they look for the new one. Requests are paused during the transfer, so that
//! none is rejected if the new leader is known within a second.
//!
//! ```text
//! Serving ─▶ HandingOver ─▶ Leaving ─▶ Stopping
//!            requests pause  -MOVED     pending replies are sent
//! ```

use std::{future::Future, time::Duration};

use tokio::time::timeout;

use super::Server;
use crate::shared::Phase;

/// How long to wait for writes in flight before transferring leadership.
const WRITES_TIMEOUT: Duration = Duration::from_millis(500);
/// How long to wait for the new leader, which must first sync its vote.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for clients to follow the redirect.
const REDIRECT_TIMEOUT: Duration = Duration::from_millis(250);

/// The interval at which to poll for the new leader.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

impl Server {
    /// Pauses requests while `hand_over` transfers leadership, and then redirects clients to the
    /// new leader for up to 250 ms. Call it before [`Server::drain`].
    pub async fn redirect_clients<T>(&self, hand_over: impl Future<Output = T>) -> T {
        let shared = &self.shared;
        shared.enter(Phase::HandingOver);
        // Acquiring all write permits waits for the writes in flight and blocks new ones.
        let writes =
            timeout(WRITES_TIMEOUT, shared.write_permits.acquire_many(shared.write_permits_max))
                .await;
        let transfer_result = hand_over.await;
        let other_node_is_leader = timeout(SUCCESSOR_TIMEOUT, self.other_node_is_leader()).await;
        drop(writes);
        shared.enter(Phase::Leaving);
        if other_node_is_leader == Ok(true) {
            // `drain` closes any connections that remain.
            let _ = timeout(REDIRECT_TIMEOUT, shared.wait_for_no_clients()).await;
        }
        transfer_result
    }

    /// Waits until a leader is known and returns whether it is another node. This node steps down
    /// shortly before it hears from its successor.
    async fn other_node_is_leader(&self) -> bool {
        loop {
            if let Some(leader) = self.shared.replica.status().leader {
                return leader != self.shared.id;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Stops accepting requests and closes each connection once its replies are sent. Returns
    /// whether all closed within `patience`. Drop the [`Server::run`] future first, so that no new
    /// clients connect.
    pub async fn drain(&self, patience: Duration) -> bool {
        self.shared.enter(Phase::Stopping);
        timeout(patience, self.shared.wait_for_no_clients()).await.is_ok()
    }
}
