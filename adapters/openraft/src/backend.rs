//! The version-independent storage backend, shared by a node's log store and state machine.
//!
//! `v0_10` and `v0_9` convert openraft's types to entry ids and bytes, and call [`Backend`]. This
//! file orders the writes. The submodules handle appends, reads, syncs, the committed id, deferred
//! purges, snapshots and closing.
//!
//! INVARIANT: all writes go to one log in call order, so a write is never durable without the
//! earlier ones. Votes and appends therefore need no sync between them. Only during a shortage can
//! a write overtake the committed id, or a purge, a snapshot mark or an application's slot overtake
//! queued entries, because it may be the one that frees the disk.
//!
//! INVARIANT: only the `Log` is locked during I/O. The async functions lock it on a worker, and
//! take what they need to know from its reader, which never waits for the disk.

mod admission;
mod append;
mod close;
mod committed;
mod durable;
#[cfg(feature = "v0_10")]
mod offers;
mod purge;
mod queue;
mod read;
mod snapshots;

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering},
};

// The log and the backend stay consistent even if a lock holder panicked.
pub(crate) use hardlog::internal::lock_unpoisoned as lock;
use hardlog::{
    Batch, Class, Entry, EntryId, Error as LogError, Log, LogReader, SnapshotStore, Syncer, Ticket,
    types::FaultyEntry,
};
use hardlog_adapter_core::{
    loss::Loss,
    space::{self, Space},
};

#[cfg(feature = "v0_9-plain")]
pub(crate) use self::purge::MachineHandle;
use self::{
    admission::{Backlogs, UnfinishedWrites},
    close::Closing,
    committed::UnwrittenCommit,
    durable::Waiters,
    purge::DeferredPurge,
};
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

/// The state of a store. It does not keep the log open; an [`OpenLog`] does.
#[derive(Debug)]
pub(crate) struct Backend {
    /// `None` once the log is released. Lock order: this, the log itself, and then any other field.
    log: Mutex<Option<Arc<Mutex<Log>>>>,
    pub(crate) runner: Arc<Runner>,
    space: Space,
    /// A number that increases each time the log is opened.
    #[cfg(feature = "v0_9-plain")]
    pub(crate) incarnation: u64,
    closing: Mutex<Closing>,
    unfinished_writes: UnfinishedWrites,
    backlogs: Backlogs,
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
        Self {
            log: Mutex::default(),
            space: Space::new(log),
            #[cfg(feature = "v0_9-plain")]
            incarnation: log.incarnation(),
            closing: Mutex::default(),
            unfinished_writes: UnfinishedWrites::default(),
            backlogs: Backlogs::default(),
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
    pub(crate) async fn check_len(&self, len: u64) -> Result<(), Error> {
        if !space::is_large(len) {
            return Ok(self.space.check_limit(len)?);
        }
        let space = self.space.clone();
        Ok(self.runner.run_once(Pool::Read, move || space.reserve(len)).await??)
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

    /// Removes all entries after `last`, or all entries for `None`, and waits until that is durable.
    pub(crate) async fn truncate_after(self: &Arc<Self>, last: Option<u64>) -> Result<(), Error> {
        self.wait_for_queue().await?;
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
        self.wait_for_queue().await?;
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
        let _unfinished = self.unfinished_writes.begin();
        let backend = Arc::clone(self);
        self.runner.run(Pool::Write, move || backend.with_log(|log| step(&backend, log))).await
    }

    /// Locks the log, writes the queued entries and the committed id, and runs `step`. Blocks on
    /// the disk.
    pub(crate) fn with_log<T>(
        &self,
        step: impl FnOnce(&mut Log) -> hardlog::Result<T>,
    ) -> Result<T, Error> {
        self.lock_log(|log| {
            self.write_unwritten(log).or_else(ignore_shortage)?;
            step(log)
        })
    }

    fn lock_log<T>(&self, step: impl FnOnce(&mut Log) -> hardlog::Result<T>) -> Result<T, Error> {
        let shared = lock(&self.log);
        let mut log = lock(shared.as_ref().ok_or(Error::Closed)?);
        Ok(step(&mut log)?)
    }
}

fn ignore_shortage(error: LogError) -> hardlog::Result<()> {
    if error.is_shortage() { Ok(()) } else { Err(error) }
}
