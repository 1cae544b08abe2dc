//! Shelf: the one log of a node, shared by what openraft wants as log, readers and state machine.
//!
//! Above: `v0_10` and `v0_9`, which turn openraft's words into ids and bytes. Below: `hardlog::Log`.
//! This file writes; `purge` knows which purge has to wait, `snapshots` keeps and marks the snapshots
//! of the state machine, `read` reads.
//!
//! INVARIANT: everything goes through one log in the order of the calls, so a later write is never
//! durable without the earlier ones: votes and appends are in order without a sync between them.
//! INVARIANT: no call blocks the thread of an async runtime on the disk, but for the copy of a write
//! into the page cache and for reads: what would have to wait (a rotation, a full write window, a
//! list that needs several batches) goes to the directory's worker pool.

mod close;
mod purge;
mod read;
mod snapshots;

use std::{
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use futures_channel::oneshot;
use hardlog::{
    Batch, Class, Entry, EntryId, Error as LogError, Lack, Log, SnapshotStore, Syncer, Ticket,
};

use self::purge::Held;
#[cfg(feature = "v0_9")]
pub(crate) use self::purge::Marking;
pub(crate) use self::read::{READ_MAX, Reader};
use crate::{
    codec,
    error::Error,
    pool::{Pool, Pools},
};

/// Metadata slot of the vote, a promise: never forgotten in favour of an older one.
pub(crate) const VOTE: u64 = 1;
/// Metadata slot of the last committed id: ordered like entries.
pub(crate) const COMMITTED: u64 = 2;
/// The id under which `v0_10::receive` stages an unverified repeat. It sorts before every snapshot of a
/// committed entry, so the log deletes it first.
pub(crate) const STAGED_SNAPSHOT: EntryId = EntryId { index: 0, term: u64::MAX, tag: 0 };

/// Writes a batch, and waits where it must, or refuses to.
type Write = fn(&mut Log, &Batch) -> hardlog::Result<Ticket>;

#[derive(Debug)]
pub(crate) struct Shelf {
    /// `None` only during `drop`.
    log: Option<Mutex<Log>>,
    pools: Arc<Pools>,
    /// The callers waiting in `close`.
    closers: Mutex<Vec<oneshot::Sender<Result<(), Error>>>>,
    /// Locked after `log` where both are.
    held: Mutex<Held>,
    reader: Reader,
    syncer: Syncer,
    snapshots: SnapshotStore,
    /// The snapshot that openraft is given: never one older than before.
    current: Mutex<Option<EntryId>>,
    /// The log has no threads: sync in each call that promises durability.
    inline: bool,
}

impl Shelf {
    pub(crate) fn new(log: Log, inline: bool) -> Arc<Self> {
        Arc::new(Self {
            pools: Pools::of(&log),
            closers: Mutex::default(),
            held: Mutex::default(),
            reader: Reader::new(&log),
            syncer: log.syncer(),
            snapshots: log.snapshots(),
            current: Mutex::default(),
            log: Some(Mutex::new(log)),
            inline,
        })
    }

    pub(crate) fn reader(&self) -> Reader {
        self.reader.clone()
    }

    /// Grows at each open of the log.
    #[cfg(feature = "v0_9")]
    pub(crate) fn incarnation(&self) -> u64 {
        self.log().incarnation()
    }

    /// Entries whose bytes are damaged, of those that are not purged.
    pub(crate) fn lacks(&self) -> Vec<Lack> {
        let (first, _) = self.reader.window();
        self.log().lacks().into_iter().filter(|lack| lack.id.index >= first).collect()
    }

    // ---- writing

    /// Takes entries that other nodes have sent; durable when this returns.
    pub(crate) fn refill(&self, entries: &[Entry]) -> Result<(), Error> {
        let mut log = self.log();
        entries.iter().try_for_each(|entry| log.refill(entry).map(drop))?;
        // DURABILITY: a node that counts on an entry must not lose it again.
        Ok(log.sync()?)
    }

    /// Appends entries: readable when this returns. `done` is called once they are durable, or will
    /// never be. Of entries that were purged, which are applied, nothing is kept.
    pub(crate) async fn append(
        self: &Arc<Self>,
        mut entries: Vec<Entry>,
        done: impl FnOnce(io::Result<()>) + Send + 'static,
    ) -> Result<(), Error> {
        if let (Some(purged), _) = self.ids() {
            entries.retain(|entry| entry.index() > purged.index);
        }
        if let Some(first) = entries.first() {
            self.reach(first.index()).await?;
        }
        self.begin_anywhere(&entries).await?;
        let mut batch = Batch::new();
        batch.append(entries.iter().cloned());
        let ticket = match self.try_write(&batch) {
            // Larger than a batch, or there is none free now: in several, and on another thread.
            Err(LogError::WouldBlock | LogError::TooLarge { .. }) => {
                self.offload(Pool::Log, move |shelf| shelf.log().append(&entries)).await??
            }
            written => written?,
        };
        self.syncer.notify(ticket, move |result| done(result.map_err(|e| Error::from(e).into())));
        self.sync_inline()
    }

    /// A log that has never held an entry begins where openraft's first one lies.
    async fn begin_anywhere(self: &Arc<Self>, entries: &[Entry]) -> Result<(), Error> {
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

    /// Drops everything behind `last`, or everything.
    ///
    /// DURABILITY: not synced. What is appended next is behind it in the log, and cannot be durable
    /// without it.
    pub(crate) async fn truncate_after(self: &Arc<Self>, last: Option<u64>) -> Result<(), Error> {
        let (first, next) = self.reader.window();
        let from = last.map_or(first, |last| last.saturating_add(1)).max(first);
        if from >= next {
            return Ok(());
        }
        let mut batch = Batch::new();
        batch.truncate_from(from);
        self.write(batch).await.map(drop)
    }

    /// Sets the vote; durable when this returns.
    pub(crate) async fn save_vote(self: &Arc<Self>, vote: Vec<u8>) -> Result<(), Error> {
        let mut batch = Batch::new();
        batch.meta(VOTE, Class::Promise, vote);
        let ticket = self.write(batch).await?;
        self.durable(ticket).await
    }

    /// Sets the committed id.
    ///
    /// DURABILITY: not synced, as openraft allows: an older one is applied again from there.
    pub(crate) async fn save_committed(self: &Arc<Self>, id: Option<EntryId>) -> Result<(), Error> {
        if let Some(id) = id {
            self.reach(id.index).await?;
        }
        let mut batch = Batch::new();
        batch.meta(COMMITTED, Class::Ordered, codec::encode_id(id));
        self.write(batch).await.map(drop)
    }

    pub(crate) fn committed(&self) -> Option<bytes::Bytes> {
        self.reader.meta(COMMITTED)
    }

    pub(crate) async fn write(self: &Arc<Self>, batch: Batch) -> Result<Ticket, Error> {
        self.step(move |_, log, write| write(log, &batch)).await
    }

    /// Runs `step`, which has the log to itself and writes once. Where the write would have to wait, it
    /// is run again on another thread, and waits there.
    async fn step<T: Send + 'static>(
        self: &Arc<Self>,
        step: impl Fn(&Self, &mut Log, Write) -> hardlog::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let done =
            step(self, &mut self.log(), if self.inline { Log::write } else { Log::try_write });
        if !matches!(done, Err(LogError::WouldBlock)) {
            return Ok(done?);
        }
        Ok(self
            .offload(Pool::Log, move |shelf| step(shelf, &mut shelf.log(), Log::write))
            .await??)
    }

    fn try_write(&self, batch: &Batch) -> hardlog::Result<Ticket> {
        if self.inline { self.log().write(batch) } else { self.log().try_write(batch) }
    }

    /// Waits until the write is durable, for one sync with all others who wait.
    async fn durable(&self, ticket: Ticket) -> Result<(), Error> {
        let (told, durable) = oneshot::channel();
        // Nobody hears it where the caller has gone: fine.
        self.syncer.notify(ticket, move |result| drop(told.send(result)));
        self.sync_inline()?;
        Ok(durable.await.map_err(|_| Error::Closed)??)
    }

    fn sync_inline(&self) -> Result<(), Error> {
        // DURABILITY: without threads of the log nobody else would sync and call back.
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
        let shelf = Arc::clone(self);
        let (told, result) = oneshot::channel();
        let job = move || {
            let result = work(&shelf);
            // Before the caller goes on: it may close the log, and open it again.
            drop(shelf);
            drop(told.send(result));
        };
        self.pools.submit(pool, Box::new(job)).map_err(Error::Thread)?;
        result.await.map_err(|_| Error::Closed)
    }

    pub(crate) fn log(&self) -> MutexGuard<'_, Log> {
        let log = self.log.as_ref().expect("taken only during drop");
        // A log is consistent after each call, also after one that panicked.
        log.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
