//! The way to one peer: the places where it may be, and where it answered last.
//!
//! Above: the transport, which says what the places are. Beside: the three lanes, which try them
//! and share what they find. Who answers must be the node that was meant, over the log that it had
//! (see `handshake`), so a stranger at an old address is passed over.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use super::{endpoint::Endpoint, outbox::Outbox};
use crate::message::NodeId;

/// The ways to all peers.
#[derive(Debug, Default)]
pub(super) struct Routes(Mutex<BTreeMap<NodeId, Arc<Route>>>);

impl Routes {
    pub(super) fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Arc<Route>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// There is news of the peer.
    pub(super) fn wake(&self, peer: NodeId) {
        let route = self.lock().get(&peer).cloned();
        route.into_iter().for_each(|route| route.wake());
    }
}

#[derive(Debug)]
pub(super) struct Route {
    ways: Mutex<Ways>,
    /// Those of its lanes.
    outboxes: Vec<Arc<Outbox>>,
}

#[derive(Debug)]
struct Ways {
    /// The most likely one first.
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
        // Each change of it is one step.
        self.ways.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// From now on it may be there and nowhere else.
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

    /// The places to try, in this order.
    pub(super) fn endpoints(&self) -> Vec<Endpoint> {
        let ways = self.lock();
        let last = ways.answered.as_ref().map(|(place, _)| place);
        let others = ways.endpoints.iter().filter(|place| Some(*place) != last);
        last.into_iter().chain(others).cloned().collect()
    }

    /// Whether it may still be there.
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

    /// It answered there.
    pub(super) fn record_success(&self, place: Endpoint, address: SocketAddr) {
        self.lock().answered = Some((place, address));
    }

    /// Where it answered last.
    pub(super) fn last_address(&self) -> Option<SocketAddr> {
        self.lock().answered.as_ref().map(|(_, address)| *address)
    }

    /// There is news of the peer: whoever waits to try again need not wait any longer.
    pub(super) fn wake(&self) {
        self.outboxes.iter().for_each(|outbox| outbox.wake());
    }

    pub(super) fn close(&self) {
        self.outboxes.iter().for_each(|outbox| outbox.close());
    }
}
