//! The public API: [`Log`], [`Ticket`] and [`Syncer`], on top of `open`, `write` and `read`.
//!
//! One owner writes through `&mut Log`. Any number of [`LogReader`]s read concurrently, and any
//! thread can wait for a [`Ticket`] through a [`Syncer`].

mod appender;
mod engine;
mod future;
pub(crate) mod groups;
mod monitor;
mod raft;
mod syncer;
mod test_hooks;

use std::{borrow::Cow, fmt, ops::Range, path::Path, sync::Arc, time::Instant};

use bytes::Bytes;

use self::engine::Engine;
pub use self::{appender::Appender, future::Durable, syncer::Syncer};
use crate::{
    batch::{Batch, Class, Op, SnapshotMark, groups::GroupNumber, split_to_fit},
    entry::{Entry, EntryId, Index, Lack, LogId, Term},
    envelope::Mode,
    error::{Error, Result},
    fs::{Fs, disk::DiskFs},
    group::SpaceClass,
    hard_state::HardState,
    open::{self, Opened, report::RecoveryReport},
    options::Options,
    read::{Entries, LogReader},
    snapshot::SnapshotStore,
    write::{Wal, registry::HandleToken},
};

/// Identifies a write. Tickets increase, and those up to [`Log::durable`] survive a crash.
///
/// A ticket is valid for all groups of its directory, and is meaningless in any other directory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket {
    seq: u64,
    /// The directory's random id, folded to 64 bits.
    directory: u64,
}

impl Ticket {
    /// Returns the ticket of the batch `seq` in the directory of `wal`.
    fn new(wal: &Wal, seq: u64) -> Self {
        let (halves, _) = wal.log_id.0.as_chunks();
        Self { seq, directory: u64::from_le_bytes(halves[0]) ^ u64::from_le_bytes(halves[1]) }
    }

    /// The batch's sequence number, which increases by one per batch in the directory.
    #[must_use]
    pub const fn sequence(self) -> u64 {
        self.seq
    }
}

impl fmt::Debug for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Ticket").field(&self.seq).finish()
    }
}

/// The durable log of one Raft server.
///
/// Writes are visible immediately and durable after [`Log::sync`] or [`Syncer::wait`]. After an I/O
/// error from a write or sync, the data may or may not survive a restart.
///
/// Dropping the last handle waits for I/O in progress and then releases the directory lock.
///
/// ```
/// # let dir = tempfile::tempdir().unwrap();
/// # let path = dir.path().join("n1");
/// use hardlog::{Batch, Entry, HardState, Log, Options};
///
/// let mut log = Log::create(&path, Options::new())?;
/// let mut batch = Batch::new();
/// batch
///     .hard_state(HardState { term: 1, vote: Some(1), commit: 0 })
///     .append([Entry::new(1, 1, "set x 1"), Entry::new(2, 1, "set y 2")]);
/// log.write(&batch)?; // one write, all or nothing
/// log.sync()?; // now it survives a power cut
/// log.close()?;
///
/// let (log, report) = Log::open(&path, Options::new())?;
/// assert_eq!(log.at(2)?.payload, "set y 2");
/// assert_eq!(report.maybe_lost, None);
/// # Ok::<(), hardlog::Error>(())
/// ```
pub struct Log {
    reader: LogReader,
    engine: Arc<Engine>,
    /// Ensures that a log has only one handle.
    owner: HandleToken,
}

impl Log {
    /// Durably creates a log. The directory may be missing or empty, or may contain the leftovers
    /// of an interrupted creation.
    ///
    /// # Errors
    /// `Exists` if the directory contains a segment, index, snapshot or quarantined file; `Locked`,
    /// `Io`, `Full`, `Options`.
    pub fn create(dir: impl AsRef<Path>, options: Options) -> Result<Self> {
        Self::create_on(Arc::new(DiskFs::new(dir.as_ref())), options)
    }

    /// As [`Log::create`], on any file system.
    ///
    /// # Errors
    /// As [`Log::create`].
    pub fn create_on(fs: Arc<dyn Fs>, options: Options) -> Result<Self> {
        let options = checked(&*fs, options)?;
        Ok(Self::of_new(Engine::start(fs, options, open::create)?).0)
    }

    /// Locks the directory, recovers the log and reports what recovery found. Creates a log only if
    /// [`Options::create_if_missing`] is set.
    ///
    /// # Errors
    /// `NotALog`, `Locked`, `NewerFormat`, `Io`, `Full`. After `Corrupt`, `Key` or `Options`,
    /// nothing was changed.
    pub fn open(dir: impl AsRef<Path>, options: Options) -> Result<(Self, RecoveryReport)> {
        Self::open_on(Arc::new(DiskFs::new(dir.as_ref())), options)
    }

    /// As [`Log::open`], on any file system.
    ///
    /// # Errors
    /// As [`Log::open`].
    pub fn open_on(fs: Arc<dyn Fs>, options: Options) -> Result<(Self, RecoveryReport)> {
        Engine::start(fs, options, |fs, options| open_or_create(fs, options, true))
            .map(Self::of_new)
    }

    fn of_new((engine, report): (Arc<Engine>, RecoveryReport)) -> (Self, RecoveryReport) {
        let log = Self::of(&engine, 0).expect("a new engine has no other handle");
        (log, report)
    }

    /// Acquires a group's handle. `None` if the group does not exist or its handle is in use.
    fn of(engine: &Arc<Engine>, number: GroupNumber) -> Option<Self> {
        let (published, owner) = engine.wal().writer().groups.acquire(number)?;
        Some(Self { reader: LogReader { published }, engine: Arc::clone(engine), owner })
    }

    pub(crate) fn wal(&self) -> &Arc<Wal> {
        self.engine.wal()
    }

    // ---- reads, which delegate to the reader

    /// The first index. If the log is empty, the index of the next entry.
    #[must_use]
    pub fn first_log_index(&self) -> Index {
        self.reader.first_log_index()
    }

    /// The last index, or `None` if the log is empty.
    #[must_use]
    pub fn last_log_index(&self) -> Option<Index> {
        self.reader.last_log_index()
    }

    /// One past the last index.
    #[must_use]
    pub fn next_log_index(&self) -> Index {
        self.reader.next_log_index()
    }

    /// The id of the last entry. If the log is empty, the same as [`Log::prev_id`].
    #[must_use]
    pub fn last_id(&self) -> Option<EntryId> {
        self.reader.last_id()
    }

    /// The id of the entry just before the first one, if known.
    #[must_use]
    pub fn prev_id(&self) -> Option<EntryId> {
        self.reader.prev_id()
    }

    /// Term, vote and commit as last written.
    #[must_use]
    pub fn hard_state(&self) -> HardState {
        self.reader.hard_state()
    }

    /// A metadata slot.
    #[must_use]
    pub fn meta(&self, key: u64) -> Option<Bytes> {
        self.reader.meta(key)
    }

    /// All metadata slots, in the order of their keys.
    #[must_use]
    pub fn metas(&self) -> Vec<(u64, Class, Bytes)> {
        self.reader.metas()
    }

    /// The newest snapshot mark.
    #[must_use]
    pub fn snapshot_mark(&self) -> Option<SnapshotMark> {
        self.reader.snapshot_mark()
    }

    /// The lowest index that recovery may have dropped although it was acknowledged. It stays set,
    /// also across restarts, until [`Log::acknowledge_loss`] or a trim past it.
    #[must_use]
    pub fn maybe_lost(&self) -> Option<Index> {
        self.reader.maybe_lost()
    }

    /// The entry at `index`; see [`LogReader::at`].
    ///
    /// # Errors
    /// `Trimmed`, `BeyondEnd`, `Faulty`, `Corrupt`, `Io`.
    pub fn at(&self, index: Index) -> Result<Entry> {
        self.reader.at(index)
    }

    /// The entries that are known to be faulty; see [`LogReader::lacks`].
    #[must_use]
    pub fn lacks(&self) -> Vec<Lack> {
        self.reader.lacks()
    }

    /// The term of the entry at `index`, which may also be the index just before the first.
    ///
    /// # Errors
    /// `Trimmed`, `BeyondEnd`.
    pub fn term_at(&self, index: Index) -> Result<Term> {
        self.reader.term_at(index)
    }

    /// The id of the entry at `index`, which may also be the index just before the first.
    ///
    /// # Errors
    /// `Trimmed`, `BeyondEnd`.
    pub fn id_at(&self, index: Index) -> Result<EntryId> {
        self.reader.id_at(index)
    }

    /// The entries of `range`; see [`LogReader::entries`].
    #[must_use]
    pub fn entries(&self, range: Range<Index>, max_bytes: u64) -> Entries {
        self.reader.entries(range, max_bytes)
    }

    /// The logical size of the log's entries; see [`LogReader::live_bytes`].
    #[must_use]
    pub fn live_bytes(&self) -> u64 {
        self.reader.live_bytes()
    }

    /// A reader for other threads.
    #[must_use]
    pub fn reader(&self) -> LogReader {
        self.reader.clone()
    }

    /// The unique id of this log.
    #[must_use]
    pub fn log_id(&self) -> LogId {
        self.wal().log_id.of_group(self.reader.published.number)
    }

    /// Identifies the directory. All groups in it return the same value.
    #[must_use]
    pub fn directory_id(&self) -> LogId {
        self.wal().log_id
    }

    /// How the directory stores payloads. [`Mode::entry_overhead`] is the space that this adds to
    /// each entry.
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.reader.mode()
    }

    /// The size limit of a batch in bytes, including its metadata. An entry must fit in one batch.
    ///
    /// The limit applies before compression and encryption, so it admits the same batches in every
    /// [`Mode`]. In addition, a batch and its entries' overhead must fit in 512 MiB, which matters
    /// only if the limit is above 63 MiB.
    #[must_use]
    pub fn batch_max(&self) -> u64 {
        self.wal().options.batch_max
    }

    /// The number of the active segment, which increases with every open and rotation. If a peer
    /// has seen a higher number, the directory was rolled back. A rollback can still go unnoticed,
    /// because later opens and rotations can raise a restored copy's number to the one that the
    /// peer has seen.
    #[must_use]
    pub fn incarnation(&self) -> u64 {
        self.wal().writer().stream.active().id()
    }

    /// The store of this log's snapshot files.
    #[must_use]
    pub fn snapshots(&self) -> SnapshotStore {
        self.wal().snapshots.of_group(self.reader.published.number)
    }

    // ---- writing

    /// Appends entries. If they exceed the batch limit, they are split into several batches.
    ///
    /// # Errors
    /// `TooLarge` if one entry exceeds the limit (nothing was written); `Invalid`, `Full`, `Io`,
    /// `Poisoned`. If a later batch fails, [`Log::next_log_index`] shows how much was written.
    pub fn append(&mut self, entries: &[Entry]) -> Result<Ticket> {
        let mut ticket = None;
        for part in split_to_fit(entries, self.batch_max())? {
            ticket = Some(self.put(&[Op::Entries(Cow::Borrowed(part))])?);
        }
        Ok(ticket.unwrap_or_else(|| self.written()))
    }

    /// Drops all entries and continues at index `first`. `prev` is the preceding entry's id.
    ///
    /// # Errors
    /// `Invalid` if `prev` does not directly precede `first`; `Full`, `Io`, `Poisoned`.
    pub fn reset(&mut self, first: Index, prev: Option<EntryId>) -> Result<Ticket> {
        self.put(&[Op::Reset { first, prev }])
    }

    /// Replaces term, vote and commit.
    ///
    /// # Errors
    /// `HardState` if Raft's rules forbid the change; `Full`, `Io`, `Poisoned`.
    pub fn save_hard_state(&mut self, hard_state: HardState) -> Result<Ticket> {
        self.put(&[Op::HardState(hard_state)])
    }

    /// Sets a metadata slot.
    ///
    /// # Errors
    /// `Invalid` beyond 16 slots or 4096 bytes, or if the slot's class would change; `Full`, `Io`.
    pub fn save_meta(&mut self, key: u64, class: Class, value: &[u8]) -> Result<Ticket> {
        self.put(&[Op::Meta { key, class, value: Bytes::copy_from_slice(value) }])
    }

    /// Records a committed snapshot file as the current snapshot. Older ones beyond
    /// [`Options::snapshots_kept`] are deleted once a marker proves this record durable.
    ///
    /// # Errors
    /// `Full`, `Io`, `Poisoned`.
    pub fn mark_snapshot(&mut self, mark: SnapshotMark) -> Result<Ticket> {
        self.put(&[Op::SnapshotMark(mark)])
    }

    /// Clears [`Log::maybe_lost`].
    ///
    /// # Errors
    /// `Full`, `Io`, `Poisoned`.
    pub fn acknowledge_loss(&mut self) -> Result<Ticket> {
        self.put(&[Op::AcknowledgeLoss])
    }

    /// Writes a batch atomically. It is visible immediately and durable after a sync. The call may
    /// block on a sync or a rotation. An empty batch writes nothing. While another thread is
    /// syncing, a small batch is buffered in memory until that sync ends or the next one starts.
    ///
    /// # Errors
    /// After `Invalid`, `HardState`, `TooLarge` or `Full`, the batch is not in the log. After `Io`
    /// it is not visible, but may appear after a crash. `Poisoned`.
    pub fn write(&mut self, batch: &Batch) -> Result<Ticket> {
        self.prepare_refills(&batch.ops, true)?;
        self.put(&batch.ops)
    }

    /// Like [`Log::write`], but does not wait while any thread syncs, renames, deletes or
    /// preallocates a file, unless [`Options::background`] is off.
    ///
    /// It can still block in the `write` call of its own batch or another thread's. It also waits
    /// for attempts to allocate space if the disk is full, or if the groups' metadata has outgrown
    /// the space that is reserved for a full disk.
    ///
    /// # Errors
    /// As [`Log::write`]. After `WouldBlock`, nothing was written; another thread is making room or
    /// maintaining the files, so retry later.
    pub fn try_write(&mut self, batch: &Batch) -> Result<Ticket> {
        if batch.is_empty() {
            return Ok(self.written());
        }
        self.prepare_refills(&batch.ops, false)?;
        let seq = self.wal().write(&self.reader.published, &batch.ops, false)?;
        Ok(Ticket::new(self.wal(), seq))
    }

    fn put(&mut self, ops: &[Op<'_>]) -> Result<Ticket> {
        if ops.is_empty() {
            return Ok(self.written());
        }
        let seq = self.wal().write(&self.reader.published, ops, true)?;
        Ok(Ticket::new(self.wal(), seq))
    }

    // ---- durability

    /// Makes all earlier writes durable, syncing on the calling thread.
    ///
    /// # Errors
    /// `Io`, `Full`, `Poisoned`: the writes since the last sync may or may not survive.
    pub fn sync(&self) -> Result<()> {
        self.syncer().sync()
    }

    /// The durable watermark: the last write known to survive a crash.
    #[must_use]
    pub fn durable(&self) -> Ticket {
        Ticket::new(self.wal(), self.wal().watermark.durable())
    }

    /// The last write.
    #[must_use]
    pub fn written(&self) -> Ticket {
        Ticket::new(self.wal(), self.reader.published.seq())
    }

    /// A handle with which any thread can wait for durability.
    #[must_use]
    pub fn syncer(&self) -> Syncer {
        Syncer { wal: Arc::clone(self.wal()) }
    }

    /// The failure that currently prevents writes, if any. If only the active segment is
    /// unwritable, the failure clears as soon as a write succeeds in creating a new segment. If the
    /// log is poisoned, the failure remains until the log is reopened.
    #[must_use]
    pub fn halted(&self) -> Option<String> {
        self.wal().writer().stream.halted().map(str::to_owned)
    }

    /// Makes all trims, snapshot marks and group removals in the directory durable, and deletes the
    /// files that they have made obsolete. On a full disk it also rewrites the live entries of
    /// groups until there is room for new entries or nothing more can be freed.
    ///
    /// # Errors
    /// `Io`, `Full`, `Poisoned`.
    pub fn reclaim(&mut self) -> Result<()> {
        self.wal().reclaimer().reclaim(Instant::now())
    }

    /// Writes an idle marker now. Returns false if it does not fit. For tests.
    ///
    /// # Errors
    /// `Io`, `Full`.
    #[doc(hidden)]
    pub fn marker_now(&mut self) -> Result<bool> {
        self.wal().write_marker()
    }

    /// Rotates to a new segment now. For tests.
    ///
    /// # Errors
    /// `Io`, `Full`, `Poisoned`.
    #[doc(hidden)]
    pub fn rotate_now(&mut self) -> Result<()> {
        self.wal().rotator().rotate(SpaceClass::Entries)
    }

    /// Syncs, then writes and syncs a marker that proves the last batch durable, and closes the
    /// handle. Dropping a log does not sync.
    ///
    /// # Errors
    /// `Io`, `Full`, `Poisoned`.
    pub fn close(self) -> Result<()> {
        let Self { engine, owner, .. } = self;
        // Appenders fail once the handle's token is dropped.
        drop(owner);
        engine.wal().mark_damaged();
        engine.wal().sync_with_marker()?;
        if Arc::strong_count(&engine) == 1 {
            engine.wal().delete_obsolete();
        }
        Ok(())
    }
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Log").field(&self.reader.published).finish()
    }
}

/// Opens the directory, or creates a log if there is none and the options allow it.
fn open_or_create(fs: Arc<dyn Fs>, options: Options, needs_group0: bool) -> Result<Opened> {
    let options = checked(&*fs, options)?;
    match open::open(Arc::clone(&fs), options.clone(), needs_group0) {
        Err(Error::NotALog { .. }) if options.create_if_missing => open::create(fs, options),
        opened => opened,
    }
}

/// Validates the options, and checks that the file system can sync.
fn checked(fs: &dyn Fs, options: Options) -> Result<Options> {
    let options = options.checked()?;
    fs.check_sync(options.weak_sync).map_err(|e| Error::io("sync", fs.root(), e))?;
    Ok(options)
}

#[cfg(test)]
mod tests;
