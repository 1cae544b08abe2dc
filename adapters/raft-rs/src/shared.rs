//! The plain store: a handle that replaces `MemStorage` or another log store in an application.
//!
//! INVARIANT: the lock is held only to write a batch. Reads take none, and snapshot files, syncs and
//! the pauses during a shortage happen outside it.

use std::{
    panic::{RefUnwindSafe, UnwindSafe},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use hardlog::{Index, Log, Syncer, Ticket};
use hardlog_adapter_core::shortage::Shortages;
use tikv_raft::{
    GetEntriesContext, RaftState, Ready, Storage,
    eraftpb::{ConfState, Entry, Snapshot, SnapshotMetadata},
};

use crate::{
    callbacks::Callbacks,
    error::{Error, Result},
    storage::LogStorage,
    view::View,
    write::Update,
};

/// A log store for a `RawNode`, or for use inside the application's own `Storage`. Clones share one
/// log, and any thread may write. The log is released when the last clone is dropped.
///
/// The application keeps its snapshots, and implements `Storage::snapshot`. To store them beside
/// the log instead, convert a [`LogStorage`] with `SharedStorage::from`.
#[derive(Clone, Debug)]
pub struct SharedStorage(Arc<Shared>);

// The log stays consistent if a caller panics. Only the trait object of its file system keeps the
// compiler from deriving these.
impl UnwindSafe for SharedStorage {}
impl RefUnwindSafe for SharedStorage {}

#[derive(Debug)]
struct Shared {
    storage: Mutex<LogStorage>,
    view: View,
    syncer: Syncer,
    shortages: Arc<Shortages>,
    callbacks: Arc<Callbacks>,
}

impl SharedStorage {
    /// Wraps a new or existing log.
    ///
    /// # Errors
    /// `VoteLost` if the log [may have lost a vote](crate::open_log); `DataLost`; those of
    /// [`LogStorage::new`].
    pub fn new(log: Log) -> Result<Self> {
        let mut storage = LogStorage::new(log)?;
        storage.check_loss()?;
        storage.view.stores_snapshots = false;
        Ok(storage.into())
    }

    /// Sets how long the writes of all clones wait for disk space, descriptors or memory before they
    /// fail: not at all by default, and forever for `None`. The calling thread is blocked
    /// meanwhile. If it also ticks the node, the other members elect a new leader.
    #[must_use]
    pub fn with_shortage_limit(self, limit: Option<Duration>) -> Self {
        self.0.shortages.set_limit(limit);
        self
    }

    /// The cause, while a write waits for a shortage to end.
    #[must_use]
    pub fn shortage(&self) -> Option<String> {
        self.0.shortages.cause()
    }

    /// Makes every shortage an error from now on, so that a waiting thread can shut down.
    pub fn stop_waiting(&self) {
        self.0.shortages.stop();
    }

    /// As [`LogStorage::check_proposal`].
    ///
    /// # Errors
    /// `Log` with `TooLarge` or `Full`.
    pub fn check_proposal(&self, context: &[u8], data: &[u8]) -> Result<()> {
        self.0.view.check_proposal(context, data)
    }

    /// Stores the founding members as of index 0, as `MemStorage::new_with_conf_state` does. Does
    /// nothing if a membership is stored, so a founder may call it at every start.
    ///
    /// # Errors
    /// `MembershipLost` if the log has compacted entries; those of [`LogStorage::save_conf_state`].
    pub fn initialize(&self, founders: impl Into<ConfState>) -> Result<()> {
        let founders = founders.into();
        let ticket = self.retry(|| {
            let mut storage = self.lock();
            if !storage.is_initialized() {
                if storage.log.first_log_index() > 1 {
                    return Err(Error::MembershipLost);
                }
                storage.write_conf_state(0, &founders)?;
            }
            Ok(storage.sync_ticket)
        })?;
        // DURABILITY: a member that lost this write could be initialized with other founders.
        self.wait(ticket)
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
        let ticket = self.write(update.into(), slots)?;
        // DURABILITY: as in `LogStorage::save`.
        self.wait(ticket)
    }

    /// As [`LogStorage::save_async`]. `done` must not use this storage; have it notify another
    /// thread. See also [`can_campaign`](crate::can_campaign).
    ///
    /// If the sync [waits for a shortage to end](Self::with_shortage_limit), it does so on another
    /// thread, and only the callbacks are delayed.
    ///
    /// # Errors
    /// As [`LogStorage::save_async`].
    pub fn save_async(
        &self,
        ready: &Ready,
        done: impl FnOnce(hardlog::Result<u64>) + Send + 'static,
    ) -> Result<()> {
        let ticket = self.write(ready.into(), &[])?;
        let number = ready.number();
        // DURABILITY: as in `LogStorage::save_async`.
        self.0.callbacks.notify(ticket, move |result| done(result.map(|()| number)));
        Ok(())
    }

    /// Raises the commit index to `commit`, if it is lower. Does not sync.
    ///
    /// # Errors
    /// As [`LogStorage::save_commit`].
    pub fn save_commit(&self, commit: Index) -> Result<Ticket> {
        self.retry(|| self.lock().save_commit(commit))
    }

    /// Call it at every start with the state machine's applied index; see
    /// [`LogStorage::save_applied`].
    ///
    /// # Errors
    /// As [`LogStorage::save_applied`].
    pub fn save_applied(&self, applied: Index) -> Result<Ticket> {
        self.retry(|| self.lock().save_applied(applied))
    }

    /// As [`LogStorage::save_applied_if_persisted`].
    ///
    /// # Errors
    /// As [`LogStorage::save_applied_if_persisted`].
    pub fn save_applied_if_persisted(&self, applied: Index) -> Result<Ticket> {
        self.retry(|| self.lock().save_applied_if_persisted(applied))
    }

    /// Returns the index as of which the membership is valid, and the membership.
    ///
    /// # Errors
    /// As [`LogStorage::conf_state`].
    pub fn conf_state(&self) -> Result<(Index, ConfState)> {
        self.0.view.conf_state()
    }

    /// Durably stores the membership that results from the change at `index`.
    ///
    /// # Errors
    /// As [`LogStorage::save_conf_state`].
    pub fn save_conf_state(&self, index: Index, members: &ConfState) -> Result<Ticket> {
        let (ticket, sync_ticket) = self.retry(|| {
            let mut storage = self.lock();
            storage.write_conf_state(index, members)?;
            Ok((storage.log.written(), storage.sync_ticket))
        })?;
        // DURABILITY: as in `LogStorage::save_conf_state`. If this call has written nothing, another
        // thread may still be waiting for the sync of a newer membership.
        self.wait(sync_ticket)?;
        Ok(ticket)
    }

    /// Removes the entries before `index`, which the application's durable state must include.
    ///
    /// # Errors
    /// As [`LogStorage::compact`].
    pub fn compact(&self, index: Index) -> Result<Ticket> {
        self.retry(|| self.lock().compact(index))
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
        self.retry(|| self.lock().compact_to(snapshot))
    }

    /// Locks the storage for its other functions. Drop the guard before calling the `RawNode`.
    pub fn lock(&self) -> MutexGuard<'_, LogStorage> {
        // The log stays consistent even if a lock holder panicked.
        self.0.storage.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes an update, and returns the ticket that must be durable before it counts as persisted.
    fn write(&self, update: Update<'_>, slots: &[(u64, &[u8])]) -> Result<Ticket> {
        let installed = self.retry(|| self.0.view.install_snapshot_of(&update))?;
        self.retry(|| {
            let mut storage = self.lock();
            storage.write_with_slots(update, installed.as_ref(), slots)?;
            Ok(storage.sync_ticket)
        })
    }

    fn wait(&self, ticket: Ticket) -> Result<()> {
        self.retry(|| Ok(self.0.syncer.wait(ticket)?))
    }

    /// Repeats `call` during a shortage, as long as the application allows.
    fn retry<T>(&self, call: impl FnMut() -> Result<T>) -> Result<T> {
        self.0.shortages.wait().repeat(call, Error::is_shortage)
    }
}

impl From<LogStorage> for SharedStorage {
    fn from(storage: LogStorage) -> Self {
        let shortages = Shortages::new(storage.log.log_id(), Some(Duration::ZERO));
        Self(Arc::new(Shared {
            view: storage.view.clone(),
            syncer: storage.log.syncer(),
            callbacks: Callbacks::new(storage.log.syncer(), Arc::clone(&shortages)),
            shortages,
            storage: Mutex::new(storage),
        }))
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
        self.0.view.entries(low..high, max_size.into(), &context)
    }

    fn term(&self, index: u64) -> tikv_raft::Result<u64> {
        Ok(self.0.view.term_at(index)?)
    }

    fn first_index(&self) -> tikv_raft::Result<u64> {
        Ok(self.0.view.log.first_log_index())
    }

    fn last_index(&self) -> tikv_raft::Result<u64> {
        Ok(self.0.view.last_index())
    }

    fn snapshot(&self, request_index: u64, to: u64) -> tikv_raft::Result<Snapshot> {
        self.0.view.snapshot_for(request_index, to)
    }
}
