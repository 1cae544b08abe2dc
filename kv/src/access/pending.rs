//! Connections that have not yet completed their TLS handshake or authenticated.
//!
//! A pending connection does not count against `max-clients`, so it cannot take a client's place.
//! When there are too many connections, the listener closes a pending one instead of refusing the
//! new one. It chooses the oldest connection of the address that has the most, so a host that opens
//! many connections displaces only its own.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio::{sync::OwnedSemaphorePermit, task::JoinHandle};

use super::source;

/// The pending connections of a server.
#[derive(Default)]
pub(crate) struct PendingSet(Mutex<Tasks>);

#[derive(Default)]
struct Tasks {
    /// The task of each connection, by source and connection id. No inner map is empty.
    by_source: BTreeMap<IpAddr, BTreeMap<i64, Option<JoinHandle<()>>>>,
    count: usize,
}

impl PendingSet {
    /// Spawns the task of a connection, which is pending until the task drops its [`Slot`].
    pub(crate) fn spawn<F>(self: &Arc<Self>, address: IpAddr, id: i64, task: impl FnOnce(Slot) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let source = source(address);
        {
            let mut tasks = self.lock();
            tasks.by_source.entry(source).or_default().insert(id, None);
            tasks.count += 1;
        }
        // Spawn without the lock, because a runtime that is shutting down drops the task here.
        let entry = PendingEntry { set: Arc::clone(self), source, id };
        let handle = tokio::spawn(task(Slot::Pending { _entry: entry }));
        if let Some(place) = self.lock().by_source.get_mut(&source).and_then(|of| of.get_mut(&id)) {
            *place = Some(handle);
        }
    }

    /// Closes one connection if at least `limit` are pending, and returns whether it did. Waits
    /// until its socket is closed, so that a flood cannot use up the log's file descriptors.
    pub(crate) async fn evict(&self, limit: usize) -> bool {
        let Some(task) = self.lock().take_victim(limit) else { return false };
        task.abort();
        // The error only reports the cancellation.
        let _ = task.await;
        true
    }

    fn lock(&self) -> MutexGuard<'_, Tasks> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Tasks {
    /// If at least `limit` connections are pending, removes the oldest connection of the address
    /// that has the most, and returns its task.
    fn take_victim(&mut self, limit: usize) -> Option<JoinHandle<()>> {
        if self.count < limit {
            return None;
        }
        let oldest = self.by_source.iter().filter_map(|(source, tasks)| {
            Some((tasks.len(), Reverse(*tasks.first_key_value()?.0), *source))
        });
        let (_, Reverse(id), source) = oldest.max()?;
        self.remove(source, id)
    }

    fn remove(&mut self, source: IpAddr, id: i64) -> Option<JoinHandle<()>> {
        let tasks = self.by_source.get_mut(&source)?;
        let task = tasks.remove(&id)?;
        self.count -= 1;
        if tasks.is_empty() {
            self.by_source.remove(&source);
        }
        task
    }
}

/// A connection's place within a connection limit, which is released on drop. It is unrelated to
/// hash slots and to the log's metadata slots.
pub(crate) enum Slot {
    /// The connection is in the [`PendingSet`].
    Pending { _entry: PendingEntry },
    /// The connection counts against `max-clients`.
    Client { _permit: OwnedSemaphorePermit },
}

/// Removes a connection from the [`PendingSet`] when dropped.
pub(crate) struct PendingEntry {
    set: Arc<PendingSet>,
    source: IpAddr,
    id: i64,
}

impl Drop for PendingEntry {
    fn drop(&mut self) {
        self.set.lock().remove(self.source, self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_oldest_connection_of_the_busiest_address_is_closed_first() {
        let set = Arc::new(PendingSet::default());
        let mut senders = Vec::new();
        for (id, host) in (0..).zip([1, 2, 2, 2, 3]) {
            let (sender, receiver) = tokio::sync::oneshot::channel::<()>();
            senders.push(sender);
            set.spawn(IpAddr::from([192, 0, 2, host]), id, |slot| async move {
                let _ = receiver.await;
                drop(slot);
            });
        }
        assert!(!set.evict(6).await);
        for victim in [1, 2, 0, 3, 4] {
            assert!(!senders[victim].is_closed());
            assert!(set.evict(1).await && senders[victim].is_closed(), "{victim}");
        }
        assert!(!set.evict(0).await && set.lock().by_source.is_empty());
    }
}
