//! The version-independent storage backend, shared by a node's log store and state machine.
//!
//! `v0_10` and `v0_9` convert openraft's types to entry ids and bytes, and call [`Backend`]. This
//! file contains the write path. The submodules handle reads, syncs, the committed id, deferred
//! purges, snapshots and closing.
//!
//! INVARIANT: all writes go to one log in call order, so a write is never durable without the
//! earlier ones. Votes and appends therefore need no sync between them. `committed` describes the
//! one exception.
//!
//! INVARIANT: only the `Log` is locked during I/O. The async functions lock it on a worker, and
//! take what they need to know from its reader, which never waits for the disk.

mod close;
mod committed;
mod durable;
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

use hardlog::{
    Batch, Class, Entry, EntryId, Error as LogError, Log, LogReader, SnapshotStore, Syncer, Ticket,
    types::FaultyEntry,
};
use hardlog_adapter_core::{
    append_any_size,
    loss::Loss,
    space::{self, Space},
};

#[cfg(feature = "v0_9-plain")]
pub(crate) use self::purge::MachineHandle;
use self::{close::Closing, committed::UnwrittenCommit, durable::Waiters, purge::DeferredPurge};
pub(crate) use self::{
    close::{Closer, OpenLog},
    read::{READ_MAX, Reader, half_open},
    snapshots::must_replace,
};
use crate::{
    error::Error,
    pool::Pool,
    runner::{Mode, Runner, Timer},
};

/// The metadata slot of the vote. Its class is `Promise`, so it never reverts to an older value.
pub(crate) const VOTE: u64 = 1;
/// The metadata slot of the last committed id. It is ordered with the entries.
pub(crate) const COMMITTED: u64 = 2;
/// The id under which `v0_10::receive` stores a second, unverified transfer of a snapshot that
/// already has a file. The id sorts before every snapshot of a committed entry, so the log deletes
/// this file first.
pub(crate) const STAGED_SNAPSHOT: EntryId = EntryId { index: 0, term: u64::MAX, tag: 0 };

/// The state of a store. It does not keep the log open; an [`OpenLog`] does.
#[derive(Debug)]
pub(crate) struct Backend {
    /// `None` once the log is released. Lock order: this, the log itself, and then any other field.
    log: Mutex<Option<Arc<Mutex<Log>>>>,
    pub(crate) runner: Arc<Runner>,
    space: Arc<Space>,
    /// A number that increases each time the log is opened.
    #[cfg(feature = "v0_9-plain")]
    pub(crate) incarnation: u64,
    closing: Mutex<Closing>,
    waiters: Mutex<Waiters>,
    /// Held while waiters are told of a sync, which a worker and the log's thread may do at once.
    reporting: Mutex<()>,
    unwritten_commit: Mutex<UnwrittenCommit>,
    deferred: Mutex<DeferredPurge>,
    reader: Reader,
    syncer: Syncer,
    snapshots: SnapshotStore,
    /// The id of the snapshot reported to openraft. Its index never decreases.
    current: Mutex<Option<EntryId>>,
    #[cfg(feature = "v0_10")]
    verification: Arc<Mutex<offers::Verification>>,
    has_node: AtomicBool,
    /// Whether entries have been passed to [`Self::append`].
    has_appended: AtomicBool,
}

impl Backend {
    fn new(log: &Log, mode: Mode, timer: Timer) -> Self {
        let runner = Runner::new(log, mode, timer);
        let space = Arc::new(Space::new(log));
        space.measure();
        Self {
            log: Mutex::default(),
            space,
            #[cfg(feature = "v0_9-plain")]
            incarnation: log.incarnation(),
            closing: Mutex::default(),
            waiters: Mutex::default(),
            reporting: Mutex::default(),
            unwritten_commit: Mutex::default(),
            deferred: Mutex::default(),
            reader: Reader::new(log, &runner),
            runner,
            syncer: log.syncer(),
            snapshots: log.snapshots(),
            current: Mutex::default(),
            #[cfg(feature = "v0_10")]
            verification: Arc::default(),
            has_node: AtomicBool::new(false),
            has_appended: AtomicBool::new(false),
        }
    }

    pub(crate) fn reader(&self) -> Reader {
        self.reader.clone()
    }

    /// The log's ids, slots and marks. Read entries through [`Self::reader`] instead.
    pub(crate) fn state(&self) -> &LogReader {
        &self.reader.log
    }

    /// Whether the log holds neither an entry nor a vote.
    pub(crate) fn is_new(&self) -> bool {
        self.state().last_id().is_none() && self.reader.vote().is_none()
    }

    /// Fails if no node may run on the log. `get_log_state` checks this, because every start of
    /// openraft and every migration calls it.
    pub(crate) fn check_loss(&self) -> Result<(), Error> {
        let has_node = self.has_node.load(Ordering::Relaxed);
        match Loss::of_reader(self.state()).forbidding_start(has_node) {
            None => Ok(()),
            Some(Loss::SyncedData) => Err(Error::DataLost),
            Some(_) => Err(Error::VoteLost),
        }
    }

    /// Whether the log may have lost anything.
    pub(crate) fn needs_recovery(&self) -> bool {
        Loss::of_reader(self.state()) != Loss::None
    }

    /// Records that a `Node` restricts the voting after a loss.
    #[cfg(any(feature = "v0_9", feature = "v0_10"))]
    pub(crate) fn attach_node(&self) {
        self.has_node.store(true, Ordering::Relaxed);
    }

    /// The faulty entries that have not been purged.
    pub(crate) fn faulty_entries(&self) -> Vec<FaultyEntry> {
        let (first, _) = self.reader.index_range();
        self.state().faulty_entries().into_iter().filter(|fault| fault.id.index >= first).collect()
    }

    /// Checks that a command with an encoding of `len` bytes fits the log and its disk.
    pub(crate) fn check_len(&self, len: u64) -> Result<(), Error> {
        if space::is_large(len) {
            // An idle node has no append that would notice freed space before the client retries.
            let space = Arc::clone(&self.space);
            let _ = self.runner.spawn(Pool::Read, move || space.measure());
        }
        Ok(self.space.check(len)?)
    }

    // ---- writing

    /// Repairs faulty entries with copies from peers, and syncs them.
    pub(crate) fn refill(&self, entries: &[Entry]) -> Result<(), Error> {
        self.with_log(|log| {
            entries.iter().try_for_each(|entry| log.refill(entry).map(drop))?;
            // DURABILITY: the node relies on these entries from now on, so they must survive a crash.
            log.sync()
        })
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
        if let Some(first) = entries.first().map(Entry::index) {
            self.wait_for_purge(first).await?;
            self.set_first_index(first).await?;
            if !self.has_appended.swap(true, Ordering::Relaxed) {
                self.expose_missed_purge(first).await?;
            }
        }
        let mut done = Some(done);
        let append = move |backend: &Arc<Self>, log: &mut Log| {
            backend.write_committed(log)?;
            let next = log.next_log_index();
            let len = entries.iter().map(|entry| entry.payload.len() as u64).sum();
            let appended = append_any_size(log, &entries);
            backend.space.measure_after_write(len);
            // The next attempt continues after the batches that this one has written.
            let written = next..log.next_log_index();
            entries.retain(|entry| !written.contains(&entry.index()));
            let ticket = appended.map_err(|error| backend.space.with_needed_space(error, len))?;
            if let Some(done) = done.take() {
                backend.when_durable(ticket, move |result| done(result.map_err(Into::into)));
            }
            Ok(())
        };
        self.write_with(append).await?;
        self.sync_inline().await
    }

    /// Makes a log that has never held an entry start at the index of openraft's first entry.
    async fn set_first_index(self: &Arc<Self>, first: u64) -> Result<(), Error> {
        let log = self.state();
        if log.last_id().is_none() && log.next_log_index() != first {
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

    pub(crate) async fn write(self: &Arc<Self>, batch: Batch) -> Result<Ticket, Error> {
        self.write_with(move |_, log| log.write(&batch)).await
    }

    /// Runs `step` on a worker while the log is locked. It runs again after a shortage.
    pub(crate) async fn write_with<T: Send + 'static>(
        self: &Arc<Self>,
        mut step: impl FnMut(&Arc<Self>, &mut Log) -> hardlog::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let backend = Arc::clone(self);
        self.runner.run(Pool::Write, move || backend.with_log(|log| step(&backend, log))).await
    }

    /// Locks the log, writes the committed id, and runs `step`. Blocks on the disk.
    pub(crate) fn with_log<T>(
        &self,
        step: impl FnOnce(&mut Log) -> hardlog::Result<T>,
    ) -> Result<T, Error> {
        let shared = lock(&self.log);
        let mut log = lock(shared.as_ref().ok_or(Error::Closed)?);
        self.write_committed(&mut log).or_else(ignore_shortage)?;
        Ok(step(&mut log)?)
    }
}

fn ignore_shortage(error: LogError) -> hardlog::Result<()> {
    if error.is_shortage() { Ok(()) } else { Err(error) }
}

/// The log and the backend stay consistent even if a lock holder panicked.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
