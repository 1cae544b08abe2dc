//! Gives the application access to the log while `openraft::Raft` owns the log store, for example
//! to write one batch across several groups.

use std::sync::MutexGuard;

use hardlog::Log;

use crate::{backend::OpenLog, error::Error};

/// A handle to the log of a `LogStore` that remains usable while `Raft` owns the store.
///
/// The application may write up to 13 metadata slots, either directly or atomically with other
/// groups through [`hardlog::Groups::write`]. Entries, snapshot marks and the slots 1, 2 and
/// `u64::MAX` belong to the adapter.
///
/// The log cannot close while a `SharedLog` exists. In state that outlives the node, keep a
/// [`StoreHandle`](crate::StoreHandle) instead, and write through its `with_log`.
#[derive(Clone, Debug)]
pub struct SharedLog {
    backend: OpenLog,
}

impl SharedLog {
    pub(crate) fn new(backend: &OpenLog) -> Self {
        Self { backend: backend.clone() }
    }

    /// Locks the log. openraft's writes block until the guard is dropped, so hold it for one write
    /// only, and never across an `await`. This call and the write block on the disk, so use them in
    /// `spawn_blocking`.
    pub fn lock(&self) -> MutexGuard<'_, Log> {
        self.backend.lock()
    }

    /// Waits until the store, the state machine, all snapshot builders and all other `SharedLog`s
    /// are dropped, then syncs and releases the log. Call it after `Raft::shutdown`; with a `Node`,
    /// use `Node::close` instead. The group can then be removed, or the directory reopened.
    /// [`StoreHandle::close`](crate::StoreHandle::close) does the same through `&self`.
    ///
    /// # Errors
    /// `Log` if the final sync failed. The log is released regardless.
    pub async fn close(self) -> Result<(), Error> {
        let closer = self.backend.closer();
        closer.close_with(Some(self.backend)).await
    }
}
