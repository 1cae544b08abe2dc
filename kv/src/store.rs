//! The state machine: the in-memory map of keys and values on every node.
//!
//! One [`Store`] applies committed commands in order, and any number of [`View`]s read the same
//! [`Keyspace`]. A GET runs in its connection's task and holds the read lock for one lookup.
//!
//! Applying is deterministic. It does not depend on time, randomness or hash table order, so nodes
//! at the same applied index hold the same data.
//!
//! The store does not ensure linearizability. Readers must first check with [`crate::replica`].

mod apply;
mod keyspace;
mod machine;
mod snapshot;
mod watches;

use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};

use bytes::Bytes;
use hardlog::internal::lock_unpoisoned as lock;

use self::machine::Serials;
pub use self::{keyspace::Keyspace, machine::Machine, snapshot::Frozen};
pub(crate) use self::{machine::DROPPED_REPLY, watches::KeyWatch};
use crate::{op::Op, outcome::Outcome, wire::DecodeError};

/// The write handle of the store, owned by the Raft node.
#[derive(Debug, Default)]
pub struct Store {
    keyspace: Arc<RwLock<Keyspace>>,
    summary: Arc<Mutex<Summary>>,
    serials: Arc<Mutex<Serials>>,
}

/// A read handle of the store.
#[derive(Clone, Debug)]
pub struct View {
    keyspace: Arc<RwLock<Keyspace>>,
    summary: Arc<Mutex<Summary>>,
    serials: Arc<Mutex<Serials>>,
}

/// The totals of the [`Keyspace`] after the latest batch. They have their own lock, so that
/// monitoring does not wait while a batch is applied.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Summary {
    pub(crate) keys: usize,
    pub(crate) bytes: u64,
    pub(crate) memory_bytes: u64,
    pub(crate) is_loading: bool,
}

impl Store {
    /// An empty store.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a read handle that sees each command once it is applied.
    #[must_use]
    pub fn view(&self) -> View {
        View {
            keyspace: Arc::clone(&self.keyspace),
            summary: Arc::clone(&self.summary),
            serials: Arc::clone(&self.serials),
        }
    }

    /// Applies commands in order and returns one outcome each. Readers see all of them or none.
    pub fn apply<'a>(&mut self, commands: impl IntoIterator<Item = &'a Bytes>) -> Vec<Outcome> {
        self.update(|keyspace| {
            commands.into_iter().map(|entry| apply_entry(keyspace, entry)).collect()
        })
    }

    /// Returns a copy-on-write snapshot of the contents. It only clones 1,024 `Arc`s.
    #[must_use]
    pub fn freeze(&self) -> Frozen {
        Frozen::new(read(&self.keyspace).clone())
    }

    /// Replaces the contents with a snapshot. On error, the store is unchanged.
    ///
    /// # Errors
    /// Returns the reader's error, or `InvalidData` if the snapshot is malformed.
    pub fn restore(&mut self, from: &mut dyn std::io::Read) -> std::io::Result<()> {
        let restored = snapshot::read(from)?;
        self.update(|keyspace| *keyspace = restored);
        Ok(())
    }

    /// Like [`Store::restore`], but frees the old contents first, so that the old and new contents
    /// are never in memory together. The store is [loading](Keyspace::is_loading) meanwhile, and
    /// after an error.
    pub(crate) fn install(&mut self, from: &mut dyn std::io::Read) -> std::io::Result<()> {
        let old = self.update(|keyspace| std::mem::replace(keyspace, Keyspace::loading()));
        // Freeing a large map is slow, so the lock is released first.
        drop(old);
        self.restore(from)
    }

    /// Changes the contents under the write lock, and publishes their summary.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut Keyspace) -> T) -> T {
        let mut keyspace = self.keyspace.write().unwrap_or_else(PoisonError::into_inner);
        let result = change(&mut keyspace);
        *lock(&self.summary) = Summary {
            keys: keyspace.len(),
            bytes: keyspace.bytes(),
            memory_bytes: keyspace.memory_bytes(),
            is_loading: keyspace.is_loading(),
        };
        result
    }
}

impl View {
    /// Locks the contents for reading. The guard blocks writes, so drop it promptly.
    pub fn read(&self) -> RwLockReadGuard<'_, Keyspace> {
        read(&self.keyspace)
    }

    /// Returns the totals without waiting for a batch that is being applied.
    pub(crate) fn summary(&self) -> Summary {
        *lock(&self.summary)
    }

    /// Returns whether a session's write is known to be in the applied log. Proposing it again then
    /// cannot change the store.
    pub(crate) fn has_applied(&self, client: u64, serial: u64) -> bool {
        lock(&self.serials).contains(client, serial)
    }
}

/// Ignores poisoning, because no code under the lock can panic in the middle of an update.
fn read(keyspace: &RwLock<Keyspace>) -> RwLockReadGuard<'_, Keyspace> {
    keyspace.read().unwrap_or_else(PoisonError::into_inner)
}

fn apply_entry(keyspace: &mut Keyspace, entry: &Bytes) -> Outcome {
    match Op::decode(entry.clone()) {
        Ok(op) => apply::apply(keyspace, op),
        // A newer version wrote this entry, or there is a bug. All nodes of this version skip it,
        // so they stay consistent with each other.
        Err(DecodeError(_)) => Outcome::Unreadable,
    }
}

#[cfg(test)]
mod tests;
