//! The candidate endpoints of one peer, and the one that last worked.
//!
//! The transport sets the endpoints. The peer's channels try them, and share the result. The
//! handshake checks the node id and the log id, so an unrelated node at an old address is skipped.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use super::{endpoint::Endpoint, outbox::Outbox};
use crate::message::NodeId;

/// The routes to all peers.
#[derive(Debug, Default)]
pub(super) struct Routes(Mutex<BTreeMap<NodeId, Arc<Route>>>);

impl Routes {
    pub(super) fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Arc<Route>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Wakes the sending threads of `peer`. See [`Route::wake`].
    pub(super) fn wake(&self, peer: NodeId) {
        let route = self.lock().get(&peer).cloned();
        route.into_iter().for_each(|route| route.wake());
    }
}

#[derive(Debug)]
pub(super) struct Route {
    ways: Mutex<Ways>,
    /// The outboxes of the peer's channels.
    outboxes: Vec<Arc<Outbox>>,
}

#[derive(Debug)]
struct Ways {
    /// Ordered from most to least likely.
    endpoints: Vec<Endpoint>,
    answered: Option<(Endpoint, SocketAddr)>,
    /// Connections of an earlier generation are presumed dead.
    generation: u64,
}

impl Route {
    pub(super) fn new(places: Vec<Endpoint>, outboxes: Vec<Arc<Outbox>>) -> Self {
        Self {
            ways: Mutex::new(Ways { endpoints: places, answered: None, generation: 0 }),
            outboxes,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Ways> {
        // Poisoning is harmless, because no update can panic halfway.
        self.ways.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the endpoints, and wakes the sending threads if they changed.
    pub(super) fn set(&self, places: &[Endpoint]) {
        let mut ways = self.lock();
        if ways.endpoints == places {
            return;
        }
        ways.endpoints = places.to_vec();
        ways.answered.take_if(|(place, _)| !places.contains(place));
        drop(ways);
        self.wake();
    }

    /// Returns the endpoints to try, starting with the one that last worked.
    pub(super) fn endpoints(&self) -> Vec<Endpoint> {
        let ways = self.lock();
        let last = ways.answered.as_ref().map(|(place, _)| place);
        let others = ways.endpoints.iter().filter(|place| Some(*place) != last);
        last.into_iter().chain(others).cloned().collect()
    }

    /// Returns whether the endpoint is still one of the peer's.
    pub(super) fn has(&self, place: &Endpoint) -> bool {
        self.lock().endpoints.contains(place)
    }

    pub(super) fn generation(&self) -> u64 {
        self.lock().generation
    }

    /// Makes every channel to the peer reconnect before its next write.
    pub(super) fn invalidate_connections(&self) {
        self.lock().generation += 1;
    }

    /// Records the endpoint and address of a successful connection.
    pub(super) fn record_success(&self, place: Endpoint, address: SocketAddr) {
        self.lock().answered = Some((place, address));
    }

    /// Returns the address of the last successful connection.
    pub(super) fn last_address(&self) -> Option<SocketAddr> {
        self.lock().answered.as_ref().map(|(_, address)| *address)
    }

    /// Wakes the sending threads, which ends any reconnect backoff.
    pub(super) fn wake(&self) {
        self.outboxes.iter().for_each(|outbox| outbox.wake());
    }

    pub(super) fn close(&self) {
        self.outboxes.iter().for_each(|outbox| outbox.close());
    }
}
