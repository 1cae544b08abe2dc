//! What an application needs from a log store while `openraft::Raft` owns it.

use std::{fmt, marker::PhantomData, time::Duration};

use hardlog::Log;
use serde::Serialize;

use crate::{
    backend::Closer,
    codec::{self, Codec, MessagePack},
    error::Error,
};

/// Checks commands of type `D`, reports the health of a `LogStore` with codec `K`, and closes it.
///
/// Take it from the store's `handle()` before you start the node. No method needs ownership,
/// so the application's shared state can hold it, and only [`with_log`](Self::with_log) blocks. It
/// keeps the log open until any clone is closed, or all are dropped.
pub struct StoreHandle<D, K = MessagePack> {
    closer: Closer,
    _of: PhantomData<fn() -> (D, K)>,
}

impl<D, K> StoreHandle<D, K> {
    pub(crate) fn new(closer: Closer) -> Self {
        Self { closer, _of: PhantomData }
    }

    /// Checks that the log can store `command`, and returns it unchanged. Call it before
    /// `client_write`, because openraft stops the node if an append fails.
    ///
    /// If the encoding has at least 1 MiB, a worker also allocates its disk space in the log.
    ///
    /// # Errors
    /// `Encode`, `Undecodable`, `Changed`; `Log` with `TooLarge` if the encoding comes within 1 KiB
    /// of [`Log::large_batch_max`], and with `Full` or another error of a write if its space cannot
    /// be allocated.
    pub async fn check(&self, command: &D) -> Result<(), Error>
    where
        D: Serialize,
        K: Codec<D>,
    {
        self.closer.backend.check_len(codec::command_len::<D, K>(command)?).await
    }

    /// Checks that the store can take a leader's entries. Call it before you pass a request to
    /// `Raft::append_entries` or `Raft::stream_append`, and fail the RPC on an error. openraft would
    /// otherwise keep every repetition of the request in memory while it waits for the store.
    ///
    /// # Errors
    /// `Busy` if a write waits for a shortage to end, or has waited a second for the disk, and 16 MiB
    /// of entries have arrived since. The error is delayed by 100 ms, which paces the leader. A
    /// request without entries is always admitted.
    pub async fn admit_append<E: Serialize>(&self, entries: &[E]) -> Result<(), Error> {
        self.closer.backend.admit_append(entries).await.map(drop)
    }

    /// As [`Self::admit_append`], for `Raft::install_snapshot` with the length of its chunk, or for
    /// `Raft::install_full_snapshot` with `None`.
    ///
    /// # Errors
    /// `Busy` if the store waits, and 16 MiB of chunks or a whole snapshot have arrived since.
    pub async fn admit_snapshot(&self, chunk_len: Option<usize>) -> Result<(), Error> {
        self.closer.backend.admit_snapshot(chunk_len).await.map(drop)
    }

    /// The cause, while a call of the store waits for disk space, descriptors, memory or a thread.
    #[must_use]
    pub fn shortage(&self) -> Option<String> {
        self.closer.backend.runner.shortages.cause()
    }

    /// The age of the oldest unfinished write or sync in the log's directory.
    #[must_use]
    pub fn oldest_pending_io(&self) -> Option<Duration> {
        self.closer.backend.state().oldest_pending_io()
    }

    /// Locks the log for `write`, under the rules of [`SharedLog`](crate::SharedLog). Unlike a
    /// `SharedLog`, the handle need not be dropped before the log can close. This call blocks on the
    /// disk, so use it in `spawn_blocking`.
    ///
    /// # Errors
    /// `Closed` after [`close`](Self::close); `Log` with the error of `write`, or of an earlier
    /// write of the store.
    pub fn with_log<T>(
        &self,
        write: impl FnOnce(&mut Log) -> hardlog::Result<T>,
    ) -> Result<T, Error> {
        self.closer.backend.with_log(write)
    }

    /// Makes every shortage an error from now on. Call it before `Raft::shutdown`, which cannot
    /// finish while a call of the store waits.
    pub fn stop_waiting(&self) {
        self.closer.backend.runner.shortages.stop();
    }

    /// Calls [`stop_waiting`](Self::stop_waiting), waits until the store, the state machine, all
    /// snapshot builders and all [`SharedLog`](crate::SharedLog)s are dropped, and then syncs and
    /// releases the log. Call it after `Raft::shutdown`. It can be cancelled and repeated.
    ///
    /// # Errors
    /// `Log` if the final sync failed, and `Closed` for later calls. The log is released regardless.
    pub async fn close(&self) -> Result<(), Error> {
        self.closer.close().await
    }
}

impl<D, K> Clone for StoreHandle<D, K> {
    fn clone(&self) -> Self {
        Self::new(self.closer.clone())
    }
}

impl<D, K> fmt::Debug for StoreHandle<D, K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreHandle").field("log", self.closer.backend.state()).finish()
    }
}
