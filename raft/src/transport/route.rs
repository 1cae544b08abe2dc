//! The candidate endpoints of one peer, and the one that last worked.
//!
//! The transport sets the endpoints. The peer's channels try them, and share the result. The
//! handshake checks the node id and the log id, so an unrelated node at an old address is skipped.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use super::{Channel, endpoint::Endpoint, notice::Notice, outbox::Outbox};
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

    /// Queues a notice for `peer`, if there is a route to it.
    pub(super) fn send_notice(&self, peer: NodeId, notice: Notice) {
        let Some(route) = self.lock().get(&peer).cloned() else { return };
        if let Some(outbox) = route.outboxes.get(Channel::Control as usize) {
            outbox.notice(notice);
        }
    }
}

#[derive(Debug)]
pub(super) struct Route {
    state: Mutex<RouteState>,
    /// The outboxes of the peer's channels, in the order of [`Channel::ALL`].
    outboxes: Vec<Arc<Outbox>>,
}

#[derive(Debug)]
struct RouteState {
    /// Ordered from most to least likely.
    endpoints: Vec<Endpoint>,
    last_success: Option<(Endpoint, SocketAddr)>,
    /// Connections of an earlier generation are presumed dead.
    generation: u64,
}

impl Route {
    pub(super) fn new(endpoints: Vec<Endpoint>, outboxes: Vec<Arc<Outbox>>) -> Self {
        Self {
            state: Mutex::new(RouteState { endpoints, last_success: None, generation: 0 }),
            outboxes,
        }
    }

    fn lock(&self) -> MutexGuard<'_, RouteState> {
        // Poisoning is harmless, because no update can panic halfway.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the endpoints, and wakes the sending threads if they changed.
    pub(super) fn set(&self, endpoints: &[Endpoint]) {
        let mut state = self.lock();
        if state.endpoints == endpoints {
            return;
        }
        state.endpoints = endpoints.to_vec();
        state.last_success.take_if(|(endpoint, _)| !endpoints.contains(endpoint));
        drop(state);
        self.wake();
    }

    /// Returns the endpoints to try, starting with the one that last worked.
    pub(super) fn endpoints(&self) -> Vec<Endpoint> {
        let state = self.lock();
        let last = state.last_success.as_ref().map(|(endpoint, _)| endpoint);
        let others = state.endpoints.iter().filter(|endpoint| Some(*endpoint) != last);
        last.into_iter().chain(others).cloned().collect()
    }

    /// Returns whether the endpoint is still one of the peer's.
    pub(super) fn has(&self, endpoint: &Endpoint) -> bool {
        self.lock().endpoints.contains(endpoint)
    }

    pub(super) fn generation(&self) -> u64 {
        self.lock().generation
    }

    /// Makes every channel to the peer reconnect before its next write.
    pub(super) fn invalidate_connections(&self) {
        self.lock().generation += 1;
    }

    /// Records the endpoint and address of a successful connection.
    pub(super) fn record_success(&self, endpoint: Endpoint, address: SocketAddr) {
        self.lock().last_success = Some((endpoint, address));
    }

    /// Returns the address of the last successful connection.
    pub(super) fn last_address(&self) -> Option<SocketAddr> {
        self.lock().last_success.as_ref().map(|(_, address)| *address)
    }

    /// Wakes the sending threads, which ends any reconnect backoff.
    pub(super) fn wake(&self) {
        self.outboxes.iter().for_each(|outbox| outbox.wake());
    }

    pub(super) fn close(&self) {
        self.outboxes.iter().for_each(|outbox| outbox.close());
    }
}
