//! A network that delays, reorders and loses messages, and that can be partitioned.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    sync::{Arc, Mutex},
    time::Duration,
};

use hardlog::fs::sim::Rng;
use tokio::time::sleep;

use super::{BasicNode, C, RaftNetworkFactory, Server, spawn};

const DELAY_MS_MAX: usize = 8;
/// Longer than the timeout of an append, so that the sender's next message overtakes this one.
const LONG_DELAY_MS_MAX: usize = 300;
/// A lossy network loses one message in this many, and delays another for long.
const LOSS_INTERVAL: usize = 30;

#[derive(Default)]
pub(super) struct Network {
    pub(super) rng: Rng,
    pub(super) servers: BTreeMap<u64, Arc<Server>>,
    /// The nodes on one side of a partition.
    pub(super) separated: BTreeSet<u64>,
    pub(super) is_lossy: bool,
    pub(super) snapshot_transfer_count: u64,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Undelivered {
    /// openraft retries at once.
    #[error("the message was lost")]
    Lost,
    /// openraft retries after a backoff.
    #[error("the peer is unreachable or has failed")]
    Unreachable,
}

#[derive(Clone)]
pub(crate) struct Link {
    network: Arc<Mutex<Network>>,
    from: u64,
    to: u64,
}

impl Link {
    pub(super) fn factory(network: &Arc<Mutex<Network>>, from: u64) -> Self {
        Self { network: Arc::clone(network), from, to: from }
    }

    /// Runs `handle` on the peer. The request may arrive even if the caller has stopped waiting.
    pub(crate) async fn call<T, E, F>(
        &self,
        handle: impl FnOnce(Arc<Server>) -> F + Send + 'static,
    ) -> Result<T, Undelivered>
    where
        T: Send + 'static,
        E: Error,
        F: Future<Output = Result<T, E>> + Send,
    {
        let link = self.clone();
        let exchange = spawn(async move {
            link.travel().await?;
            let peer = link.network.lock().unwrap().servers.get(&link.to).cloned();
            let peer = peer.ok_or(Undelivered::Unreachable)?;
            let response = handle(peer).await.map_err(|_| Undelivered::Unreachable)?;
            link.travel().await?;
            Ok(response)
        });
        exchange.await.unwrap()
    }

    pub(crate) fn count_snapshot_transfer(&self) {
        self.network.lock().unwrap().snapshot_transfer_count += 1;
    }

    /// Carries one message in either direction.
    async fn travel(&self) -> Result<(), Undelivered> {
        let (delay, result) = {
            let Network { rng, separated, is_lossy, .. } = &mut *self.network.lock().unwrap();
            let is_cut_off = separated.contains(&self.from) != separated.contains(&self.to);
            match is_lossy.then(|| rng.below(LOSS_INTERVAL)) {
                _ if is_cut_off => (DELAY_MS_MAX, Err(Undelivered::Unreachable)),
                Some(0) => (DELAY_MS_MAX, Err(Undelivered::Lost)),
                Some(1) => (rng.below(LONG_DELAY_MS_MAX), Ok(())),
                _ => (1 + rng.below(DELAY_MS_MAX), Ok(())),
            }
        };
        sleep(Duration::from_millis(delay as u64)).await;
        result
    }
}

impl RaftNetworkFactory<C> for Link {
    type Network = Self;

    async fn new_client(&mut self, to: u64, _: &BasicNode) -> Self {
        Self { to, ..self.clone() }
    }
}
