//! SharedLog: the log under a store that `openraft::Raft` owns, for the application's own part of it.
//!
//! Above: the service, which writes batches that concern several groups. Below: `shelf`.

use std::sync::{Arc, MutexGuard};

use hardlog::Log;

use crate::{error::Error, shelf::Shelf};

/// The log under a `LogStore`, also while `Raft` has the store.
///
/// Metadata slots from 3 on are yours: in a batch of their own, or in one with the logs of other groups
/// ([`hardlog::Groups::write`]). Entries, snapshot marks and the slots 1, 2 and `u64::MAX` belong to
/// the adapter.
#[derive(Clone, Debug)]
pub struct SharedLog {
    shelf: Arc<Shelf>,
}

impl SharedLog {
    pub(crate) fn new(shelf: &Arc<Shelf>) -> Self {
        Self { shelf: Arc::clone(shelf) }
    }

    /// Takes the log. openraft's own writes wait until the guard is gone, so keep it for one write, and
    /// never across an `await`.
    pub fn lock(&self) -> MutexGuard<'_, Log> {
        self.shelf.log()
    }

    /// Waits until the store, the state machine, all snapshot builders and all other `SharedLog`s are
    /// dropped, then syncs and releases the log. Call it after `Raft::shutdown`; with a `Node`, use
    /// `Node::close` instead. The group can then be removed, or the directory reopened.
    ///
    /// # Errors
    /// `Log` if the final sync failed. The log is released regardless.
    pub async fn close(self) -> Result<(), Error> {
        self.shelf.close().await
    }
}
