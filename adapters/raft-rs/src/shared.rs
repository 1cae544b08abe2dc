//! The plain store: a handle that replaces `MemStorage` or another log store in an application.
//!
//! INVARIANT: a Ready waits for its sync without the lock, so other threads keep reading and writing.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use hardlog::{Index, Log, Ticket};
use tikv_raft::{
    GetEntriesContext, RaftState, Ready, Storage,
    eraftpb::{ConfState, Entry, Snapshot, SnapshotMetadata},
};

use crate::{
    error::{Error, Result},
    storage::LogStorage,
    write::Update,
};

/// A log store for a `RawNode`, or for use inside the application's own `Storage`. Clones share one
/// log, and any thread may write. The log is released when the last clone is dropped.
///
/// The application keeps its snapshots, and implements `Storage::snapshot`. To store them beside
/// the log instead, convert a [`LogStorage`] with `SharedStorage::from`.
#[derive(Clone, Debug)]
pub struct SharedStorage(Arc<Mutex<LogStorage>>);

impl SharedStorage {
    /// Wraps a new or existing log.
    ///
    /// # Errors
    /// `VoteLost` if the log [may have lost a vote](crate::open_log); `DataLost`; those of
    /// [`LogStorage::new`].
    pub fn new(log: Log) -> Result<Self> {
        let mut storage = LogStorage::new(log)?;
        storage.check_loss()?;
        storage.stores_snapshots = false;
        Ok(storage.into())
    }

    /// Stores the founding members as of index 0, as `MemStorage::new_with_conf_state` does. Does
    /// nothing if a membership is stored, so a founder may call it at every start.
    ///
    /// # Errors
    /// `MembershipLost` if the log has compacted entries; those of [`LogStorage::save_conf_state`].
    pub fn initialize(&self, founders: impl Into<ConfState>) -> Result<()> {
        let mut storage = self.lock();
        if storage.is_initialized() {
            return Ok(());
        }
        if storage.log.first_log_index() > 1 {
            return Err(Error::MembershipLost);
        }
        storage.save_conf_state(0, &founders.into()).map(drop)
    }

    /// Writes a `&Ready` or an [`Update`] as one batch, and waits until it is durable as far as Raft
    /// requires. If it has a snapshot that the application keeps, make that durable first.
    ///
    /// # Errors
    /// As [`LogStorage::save`].
    pub fn save<'a>(&self, update: impl Into<Update<'a>>) -> Result<()> {
        self.save_with_slots(update, &[])
    }

    /// As [`save`](Self::save), and sets metadata slots of the application, given as key and value,
    /// in the same batch. They are durable on return. Read them with `lock().log().meta(key)`.
    ///
    /// If that exceeds `Options::batch_max`, the slots are in the last of several batches. A crash
    /// may then keep the update without them, but never the reverse.
    ///
    /// # Errors
    /// `ReservedSlot`; `Invalid` for more than 14 slots or a value above 4 KiB; those of `save`.
    pub fn save_with_slots<'a>(
        &self,
        update: impl Into<Update<'a>>,
        slots: &[(u64, &[u8])],
    ) -> Result<()> {
        let mut storage = self.lock();
        storage.write_with_slots(update.into(), slots)?;
        let syncer = storage.log.syncer();
        let ticket = storage.sync_ticket;
        drop(storage);
        // DURABILITY: as in `LogStorage::save`.
        Ok(syncer.wait(ticket)?)
    }

    /// As [`LogStorage::save_async`]. `done` must not use this storage; have it notify another
    /// thread. See also [`can_campaign`](crate::can_campaign).
    ///
    /// # Errors
    /// As [`LogStorage::save_async`].
    pub fn save_async(
        &self,
        ready: &Ready,
        done: impl FnOnce(hardlog::Result<u64>) + Send + 'static,
    ) -> Result<()> {
        self.lock().save_async(ready, done)
    }

    /// Raises the commit index to `commit`, if it is lower. Does not sync.
    ///
    /// # Errors
    /// As [`LogStorage::save_commit`].
    pub fn save_commit(&self, commit: Index) -> Result<Ticket> {
        self.lock().save_commit(commit)
    }

    /// Returns the index as of which the membership is valid, and the membership.
    ///
    /// # Errors
    /// As [`LogStorage::conf_state`].
    pub fn conf_state(&self) -> Result<(Index, ConfState)> {
        self.lock().conf_state()
    }

    /// Durably stores the membership that results from the change at `index`.
    ///
    /// # Errors
    /// As [`LogStorage::save_conf_state`].
    pub fn save_conf_state(&self, index: Index, members: &ConfState) -> Result<Ticket> {
        self.lock().save_conf_state(index, members)
    }

    /// Removes the entries before `index`, which the application's durable state must include.
    ///
    /// # Errors
    /// As [`LogStorage::compact`].
    pub fn compact(&self, index: Index) -> Result<Ticket> {
        self.lock().compact(index)
    }

    /// Makes the log continue a durable snapshot that the application keeps. Later entries remain
    /// if the log has the snapshot's last entry. Does nothing if that entry is already compacted.
    ///
    /// Call it at every start with the last snapshot that the node received, because a crash may
    /// have come between storing that snapshot and saving its Ready.
    ///
    /// # Errors
    /// `SnapshotConflict`; `Full`, `Io`, `Poisoned`.
    pub fn compact_to(&self, snapshot: &SnapshotMetadata) -> Result<Ticket> {
        self.lock().compact_to(snapshot)
    }

    /// Locks the storage for its other functions. Drop the guard before calling the `RawNode`.
    pub fn lock(&self) -> MutexGuard<'_, LogStorage> {
        // The log stays consistent even if a lock holder panicked.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl From<LogStorage> for SharedStorage {
    fn from(storage: LogStorage) -> Self {
        Self(Arc::new(Mutex::new(storage)))
    }
}

impl Storage for SharedStorage {
    fn initial_state(&self) -> tikv_raft::Result<RaftState> {
        self.lock().initial_state()
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> tikv_raft::Result<Vec<Entry>> {
        self.lock().entries(low, high, max_size, context)
    }

    fn term(&self, index: u64) -> tikv_raft::Result<u64> {
        self.lock().term(index)
    }

    fn first_index(&self) -> tikv_raft::Result<u64> {
        self.lock().first_index()
    }

    fn last_index(&self) -> tikv_raft::Result<u64> {
        self.lock().last_index()
    }

    fn snapshot(&self, request_index: u64, to: u64) -> tikv_raft::Result<Snapshot> {
        self.lock().snapshot(request_index, to)
    }
}
