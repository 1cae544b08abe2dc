//! The version-independent storage backend, shared by a node's log store and state machine.
//!
//! `v0_10` and `v0_9` convert openraft's types to entry ids and bytes, and call [`Backend`], which
//! owns the `hardlog::Log`. This file contains the write path. The submodules handle reads,
//! deferred purges, snapshots and closing.
//!
//! INVARIANT: all writes go to one log in call order, so a write is never durable without the
//! earlier ones. Votes and appends therefore need no sync between them.
//!
//! Reads and copies into the page cache run on the async runtime's threads. A write that needs a
//! segment rotation, a sync or several batches runs on the directory's worker pool. A runtime
//! thread can still block on a lock that such a write holds.

mod close;
#[cfg(feature = "v0_10")]
mod offers;
mod purge;
mod read;
mod snapshots;

use std::{
    io,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use futures_channel::oneshot;
use hardlog::{
    Batch, Class, Entry, EntryId, Error as LogError, Log, SnapshotStore, Syncer, Ticket,
    types::FaultyEntry,
};
use hardlog_adapter_core::{loss::Loss, open::prepare_log, recovery};

use self::purge::DeferredPurge;
#[cfg(feature = "v0_9-plain")]
pub(crate) use self::purge::MachineHandle;
pub(crate) use self::{
    read::{READ_MAX, Reader},
    snapshots::must_replace,
};
use crate::{
    codec,
    error::Error,
    pool::{Pool, Pools},
};

/// The metadata slot of the vote. Its class is `Promise`, so it never reverts to an older value.
pub(crate) const VOTE: u64 = 1;
/// The metadata slot of the last committed id. It is ordered with the entries.
pub(crate) const COMMITTED: u64 = 2;
/// The id under which `v0_10::receive` stores a second, unverified transfer of a snapshot that
/// already has a file. The id sorts before every snapshot of a committed entry, so the log deletes
/// this file first.
pub(crate) const STAGED_SNAPSHOT: EntryId = EntryId { index: 0, term: u64::MAX, tag: 0 };

/// Either the blocking `Log::write` or the non-blocking `Log::try_write`.
type Write = fn(&mut Log, &Batch) -> hardlog::Result<Ticket>;

#[derive(Debug)]
pub(crate) struct Backend {
    /// `None` only during `drop`.
    log: Option<Mutex<Log>>,
    pools: Arc<Pools>,
    /// The callers waiting in `close`.
    closers: Mutex<Vec<oneshot::Sender<Result<(), Error>>>>,
    /// Lock order: `log` first, then this.
    deferred: Mutex<DeferredPurge>,
    reader: Reader,
    syncer: Syncer,
    snapshots: SnapshotStore,
    /// The id of the snapshot reported to openraft. Its index never decreases.
    current: Mutex<Option<EntryId>>,
    #[cfg(feature = "v0_10")]
    verification: Arc<Mutex<offers::Verification>>,
    /// Whether the log has no background threads, so that calls must sync by themselves.
    inline: bool,
    has_node: AtomicBool,
    /// Whether entries have been passed to [`Self::append`].
    has_appended: AtomicBool,
}

impl Backend {
    pub(crate) fn new(mut log: Log, inline: bool) -> Arc<Self> {
        prepare_log(&mut log);
        Arc::new(Self {
            pools: Pools::of(&log),
            closers: Mutex::default(),
            deferred: Mutex::default(),
            reader: Reader::new(&log),
            syncer: log.syncer(),
            snapshots: log.snapshots(),
            current: Mutex::default(),
            #[cfg(feature = "v0_10")]
            verification: Arc::default(),
            log: Some(Mutex::new(log)),
            inline,
            has_node: AtomicBool::new(false),
            has_appended: AtomicBool::new(false),
        })
    }

    pub(crate) fn reader(&self) -> Reader {
        self.reader.clone()
    }

    /// Fails if no node may run on the log. `get_log_state` checks this, because every start of
    /// openraft and every migration calls it.
    pub(crate) fn check_loss(&self) -> Result<(), Error> {
        match Loss::of(&self.log()).forbidding_start(self.has_node.load(Ordering::Relaxed)) {
            None => Ok(()),
            Some(Loss::SyncedData) => Err(Error::DataLost),
            Some(_) => Err(Error::VoteLost),
        }
    }

    /// Records that a `Node` restricts the voting after a loss.
    #[cfg(any(feature = "v0_9", feature = "v0_10"))]
    pub(crate) fn attach_node(&self) {
        self.has_node.store(true, Ordering::Relaxed);
    }

    /// A number that increases each time the log is opened.
    #[cfg(feature = "v0_9-plain")]
    pub(crate) fn incarnation(&self) -> u64 {
        self.log().incarnation()
    }

    /// The faulty entries that have not been purged.
    pub(crate) fn faulty_entries(&self) -> Vec<FaultyEntry> {
        let (first, _) = self.reader.index_range();
        self.log().faulty_entries().into_iter().filter(|fault| fault.id.index >= first).collect()
    }

    // ---- writing

    /// Repairs faulty entries with copies from peers, and syncs them.
    pub(crate) fn refill(&self, entries: &[Entry]) -> Result<(), Error> {
        let mut log = self.log();
        entries.iter().try_for_each(|entry| log.refill(entry).map(drop))?;
        // DURABILITY: the node relies on these entries from now on, so they must survive a crash.
        Ok(log.sync()?)
    }

    /// Appends entries, which are readable on return. Calls `done` once they are durable or the
    /// sync has failed. Entries at or before the purged id are already applied and are skipped.
    pub(crate) async fn append(
        self: &Arc<Self>,
        mut entries: Vec<Entry>,
        done: impl FnOnce(io::Result<()>) + Send + 'static,
    ) -> Result<(), Error> {
        if let (Some(purged), _) = self.ids() {
            entries.retain(|entry| entry.index() > purged.index);
        }
        if let Some(first) = entries.first() {
            self.wait_for_purge(first.index()).await?;
        }
        self.set_first_index(&entries).await?;
        if let Some(first) = entries.first()
            && !self.has_appended.swap(true, Ordering::Relaxed)
        {
            self.expose_missed_purge(first.index()).await?;
        }
        let mut batch = Batch::new();
        batch.append(entries.iter().cloned());
        let ticket = match self.try_write(&batch) {
            // The entries need several batches, or the write would block.
            Err(LogError::WouldBlock | LogError::TooLarge { .. }) => {
                self.offload(Pool::Log, move |backend| backend.log().append(&entries)).await??
            }
            written => written?,
        };
        self.syncer.notify(ticket, move |result| done(result.map_err(|e| Error::from(e).into())));
        self.sync_inline()
    }

    /// Makes a log that has never held an entry start at the index of openraft's first entry.
    async fn set_first_index(self: &Arc<Self>, entries: &[Entry]) -> Result<(), Error> {
        let Some(first) = entries.first().map(Entry::index) else { return Ok(()) };
        let begins_elsewhere = {
            let log = self.log();
            log.last_id().is_none()
                && log.last_log_index().is_none()
                && log.next_log_index() != first
        };
        if begins_elsewhere {
            let mut batch = Batch::new();
            batch.reset(first, None);
            self.write(batch).await?;
        }
        Ok(())
    }

    /// Removes all entries after `last`, or all entries for `None`, and waits until that is durable.
    pub(crate) async fn truncate_after(self: &Arc<Self>, last: Option<u64>) -> Result<(), Error> {
        let (first, next) = self.reader.index_range();
        let from = last.map_or(first, |last| last.saturating_add(1)).max(first);
        if from >= next {
            return Ok(());
        }
        let mut batch = Batch::new();
        batch.trim_tail(from);
        let ticket = self.write(batch).await?;
        // DURABILITY: a state machine with its own storage may persist the leader's snapshot or
        // entries before the log's next sync. openraft 0.10 cannot start if the removed entries
        // then return.
        self.wait_durable(ticket).await
    }

    /// Saves the vote and waits until it is durable.
    pub(crate) async fn save_vote(self: &Arc<Self>, vote: Vec<u8>) -> Result<(), Error> {
        let mut batch = Batch::new();
        batch.save_meta(VOTE, Class::Promise, vote);
        let ticket = self.write(batch).await?;
        self.reader.confirm_vote();
        self.wait_durable(ticket).await
    }

    /// Saves the committed id.
    ///
    /// DURABILITY: not synced. An older committed id is harmless unless a leader resumes its term,
    /// which `read_vote` and `Node` prevent.
    pub(crate) async fn save_committed(
        self: &Arc<Self>,
        id: Option<EntryId>,
    ) -> Result<Ticket, Error> {
        if let Some(id) = id {
            self.wait_for_purge(id.index).await?;
        }
        let mut batch = Batch::new();
        batch.save_meta(COMMITTED, Class::Ordered, codec::encode_id(id));
        self.write(batch).await
    }

    /// Returns the saved committed id, unless a repair has dropped or replaced that entry. The node
    /// then learns the committed id again from a leader.
    pub(crate) fn committed(&self) -> Result<Option<EntryId>, Error> {
        let Some(bytes) = self.reader.meta(COMMITTED) else { return Ok(None) };
        let saved = codec::decode_id(&bytes)?;
        let (purged, last) = self.ids();
        let log = self.log();
        if last.is_none() && !recovery::is_needed(&log) {
            // The log has never held an entry, so it has lost none.
            return Ok(saved);
        }
        let is_purged = |id: &EntryId| purged.is_some_and(|purged| id.index <= purged.index);
        Ok(saved.filter(|id| is_purged(id) || log.id_at(id.index).is_ok_and(|found| found == *id)))
    }

    pub(crate) async fn write(self: &Arc<Self>, batch: Batch) -> Result<Ticket, Error> {
        self.write_with(move |_, log, write| write(log, &batch)).await
    }

    /// Runs `step`, which performs one write while the log is locked. If that write would block,
    /// `step` runs again on a worker thread with the blocking write function.
    async fn write_with<T: Send + 'static>(
        self: &Arc<Self>,
        step: impl Fn(&Self, &mut Log, Write) -> hardlog::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let done =
            step(self, &mut self.log(), if self.inline { Log::write } else { Log::try_write });
        if !matches!(done, Err(LogError::WouldBlock)) {
            return Ok(done?);
        }
        Ok(self
            .offload(Pool::Log, move |backend| step(backend, &mut backend.log(), Log::write))
            .await??)
    }

    fn try_write(&self, batch: &Batch) -> hardlog::Result<Ticket> {
        if self.inline { self.log().write(batch) } else { self.log().try_write(batch) }
    }

    /// Waits until the write is durable. Concurrent waiters share one sync.
    pub(crate) async fn wait_durable(&self, ticket: Ticket) -> Result<(), Error> {
        let (sender, durable) = oneshot::channel();
        // The send fails only if the caller was cancelled.
        self.syncer.notify(ticket, move |result| drop(sender.send(result)));
        self.sync_inline()?;
        Ok(durable.await.map_err(|_| Error::Closed)??)
    }

    fn sync_inline(&self) -> Result<(), Error> {
        // DURABILITY: without background threads, nothing else would sync and run the callbacks.
        if self.inline { Ok(self.syncer.sync()?) } else { Ok(()) }
    }

    /// Runs `work` on a worker thread.
    pub(crate) async fn offload<T: Send + 'static>(
        self: &Arc<Self>,
        pool: Pool,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, Error> {
        if self.inline {
            return Ok(work(self));
        }
        let backend = Arc::clone(self);
        let (sender, result) = oneshot::channel();
        let job = move || {
            let result = work(&backend);
            // Release the log before waking the caller, which may close and reopen it.
            drop(backend);
            drop(sender.send(result));
        };
        self.pools.submit(pool, Box::new(job)).map_err(Error::Thread)?;
        result.await.map_err(|_| Error::Closed)
    }

    pub(crate) fn log(&self) -> MutexGuard<'_, Log> {
        let log = self.log.as_ref().expect("taken only during drop");
        // The log stays consistent even if a lock holder panicked.
        log.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
