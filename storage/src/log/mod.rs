//! Log: what Raft sees. Window, append, truncation, hard state, batches, tickets.
//!
//! Above: the embedder. Below: `write` (writes), `read` (reads), `open` (opens).
//! One owner writes (`&mut self`); any number of [`LogReader`]s read meanwhile; any thread may wait
//! for a [`Ticket`] through a [`Syncer`].

mod appender;
mod engine;
mod future;
pub(crate) mod groups;
mod monitor;
mod raft;
mod test_hooks;

use std::{borrow::Cow, ops::Range, path::Path, sync::Arc};

use bytes::Bytes;

use self::engine::{Engine, spawn};
pub use self::{appender::Appender, future::Durable};
use crate::{
    batch::{Batch, Class, Op, SnapshotMark, groups::GroupNumber, split_to_fit},
    entry::{Entry, EntryId, Index, Lack, LogId, Term},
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

/// Names a write. Tickets rise; a ticket at or below [`Log::durable`] survives a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub(crate) u64);

impl Ticket {
    /// Its number: one more for each batch over the life of the log.
    #[must_use]
    pub const fn sequence(self) -> u64 {
        self.0
    }
}

/// The durable log of one Raft server.
///
/// Writes are visible at once and durable after [`Log::sync`] or [`Syncer::wait`]. An error from a
/// write or a sync means *unknown*: what was written may or may not be there after a restart.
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
#[derive(Debug)]
pub struct Log {
    reader: LogReader,
    engine: Arc<Engine>,
    /// There is one handle of a log.
    owner: HandleToken,
}

impl Log {
    /// Makes a new log. The directory may be missing, be empty, or hold what a creation that was cut
    /// off left behind. When this returns, the log itself survives a power cut.
    ///
    /// # Errors
    /// `Exists` where the directory holds a segment, index, snapshot or quarantined file; `Locked`;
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
        let opened = open::create(fs, options)?;
        Ok(Self::start(opened).0)
    }

    /// Locks the directory, recovers what is in it and says what it found. Never creates a log,
    /// unless [`Options::create_if_missing`] allows it.
    ///
    /// # Errors
    /// `NotALog`, `Locked`, `NewerFormat`, `Corrupt` (nothing was changed then), `Io`, `Full`.
    pub fn open(dir: impl AsRef<Path>, options: Options) -> Result<(Self, RecoveryReport)> {
        Self::open_on(Arc::new(DiskFs::new(dir.as_ref())), options)
    }

    /// As [`Log::open`], on any file system.
    ///
    /// # Errors
    /// As [`Log::open`].
    pub fn open_on(fs: Arc<dyn Fs>, options: Options) -> Result<(Self, RecoveryReport)> {
        open_or_create(fs, options, true).map(Self::start)
    }

    fn start(opened: Opened) -> (Self, RecoveryReport) {
        let (engine, report) = Engine::start(opened);
        let log = Self::of(&engine, 0).expect("nobody else has a handle yet");
        (log, report)
    }

    /// The handle of a group that lives. None while somebody has one.
    fn of(engine: &Arc<Engine>, number: GroupNumber) -> Option<Self> {
        let (published, owner) = engine.wal().writer().groups.acquire(number)?;
        Some(Self { reader: LogReader { published }, engine: Arc::clone(engine), owner })
    }

    pub(crate) fn wal(&self) -> &Arc<Wal> {
        self.engine.wal()
    }

    // ---- reading: the same as through a reader

    /// First index of the window. While the window is empty, the index of the next entry.
    #[must_use]
    pub fn first_log_index(&self) -> Index {
        self.reader.first_log_index()
    }

    /// Last index; None while the window is empty.
    #[must_use]
    pub fn last_log_index(&self) -> Option<Index> {
        self.reader.last_log_index()
    }

    /// One past the last index.
    #[must_use]
    pub fn next_log_index(&self) -> Index {
        self.reader.next_log_index()
    }

    /// Id of the last entry; of the one just before the window while that is empty.
    #[must_use]
    pub fn last_id(&self) -> Option<EntryId> {
        self.reader.last_id()
    }

    /// Id of the entry just before the window, if known.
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

    /// Lowest index that an earlier open may have lost, until [`Log::acknowledge_loss`] or a trim
    /// past it.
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

    /// The entries whose bytes are known to be bad; see [`LogReader::lacks`].
    #[must_use]
    pub fn lacks(&self) -> Vec<Lack> {
        self.reader.lacks()
    }

    /// Term of the entry at `index`, also of the one just before the window.
    ///
    /// # Errors
    /// `Trimmed`, `BeyondEnd`.
    pub fn term_at(&self, index: Index) -> Result<Term> {
        self.reader.term_at(index)
    }

    /// Id of the entry at `index`, also of the one just before the window.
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

    /// Logical bytes of the window; see [`LogReader::live_bytes`].
    #[must_use]
    pub fn live_bytes(&self) -> u64 {
        self.reader.live_bytes()
    }

    /// A reader for other threads.
    #[must_use]
    pub fn reader(&self) -> LogReader {
        self.reader.clone()
    }

    /// Names this log for ever.
    #[must_use]
    pub fn log_id(&self) -> LogId {
        self.wal().log_id.of_group(self.reader.published.number)
    }

    /// Identifies the directory. All groups in it return the same value.
    #[must_use]
    pub fn directory_id(&self) -> LogId {
        self.wal().log_id
    }

    /// Largest batch in bytes, head and tables included; an entry must fit one.
    #[must_use]
    pub fn batch_max(&self) -> u64 {
        self.wal().options.batch_max
    }

    /// Number of the active segment: grows at each open, and with each rotation. A peer that has
    /// seen a higher one talks to a directory that was put back to an older copy.
    #[must_use]
    pub fn incarnation(&self) -> u64 {
        self.wal().writer().stream.active().id()
    }

    /// The snapshot files beside the log.
    #[must_use]
    pub fn snapshots(&self) -> SnapshotStore {
        self.wal().snapshots.of_group(self.reader.published.number)
    }

    // ---- writing

    /// Appends entries. A list larger than a batch is split into several, in order.
    ///
    /// # Errors
    /// `TooLarge` for an entry that fits no batch (nothing is written then); `Invalid`; `Full`,
    /// `Io`, `Poisoned`. After an error in the middle of a split list the window tells how much
    /// was written.
    pub fn append(&mut self, entries: &[Entry]) -> Result<Ticket> {
        let mut ticket = None;
        for part in split_to_fit(entries, self.batch_max())? {
            ticket = Some(self.put(&[Op::Entries(Cow::Borrowed(part))])?);
        }
        Ok(ticket.unwrap_or_else(|| self.written()))
    }

    /// Drops all entries and goes on at `first`; `prev` is the id just before it, if there is one.
    ///
    /// # Errors
    /// `Invalid` if `prev` does not lie just before `first`; `Full`, `Io`, `Poisoned`.
    pub fn reset(&mut self, first: Index, prev: Option<EntryId>) -> Result<Ticket> {
        self.put(&[Op::Reset { first, prev }])
    }

    /// Replaces term, vote and commit.
    ///
    /// # Errors
    /// `HardState` where Figure 2 forbids the change; `Full`, `Io`, `Poisoned`.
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

    /// Records a snapshot that is complete under its name. Older ones beyond the number to keep go
    /// once this is provably durable.
    ///
    /// # Errors
    /// `Full`, `Io`, `Poisoned`.
    pub fn mark_snapshot(&mut self, mark: SnapshotMark) -> Result<Ticket> {
        self.put(&[Op::SnapshotMark(mark)])
    }

    /// Takes note of [`Log::maybe_lost`].
    ///
    /// # Errors
    /// `Full`, `Io`, `Poisoned`.
    pub fn acknowledge_loss(&mut self) -> Result<Ticket> {
        self.put(&[Op::AcknowledgeLoss])
    }

    /// Writes a batch: all of it or nothing, in order, visible at once, durable after a sync. Waits
    /// for a sync or a rotation where it must. An empty batch writes nothing. While other threads
    /// sync, a small batch reaches the file only when the next sync begins or the last one has ended.
    ///
    /// # Errors
    /// `Invalid`, `HardState`, `TooLarge`: nothing was written. `Full`: nothing was written, go on
    /// once there is room. `Io`: unknown. `Poisoned`.
    pub fn write(&mut self, batch: &Batch) -> Result<Ticket> {
        self.check_refills(&batch.ops)?;
        self.put(&batch.ops)
    }

    /// As [`Log::write`], for threads that must not miss a heartbeat.
    ///
    /// # Errors
    /// `WouldBlock` where it would have to wait: nothing was written, and the keeper is at it.
    pub fn try_write(&mut self, batch: &Batch) -> Result<Ticket> {
        if batch.is_empty() {
            return Ok(self.written());
        }
        self.check_refills(&batch.ops)?;
        self.wal().write(&self.reader.published, &batch.ops, false).map(Ticket)
    }

    fn put(&mut self, ops: &[Op<'_>]) -> Result<Ticket> {
        if ops.is_empty() {
            return Ok(self.written());
        }
        self.wal().write(&self.reader.published, ops, true).map(Ticket)
    }

    // ---- durability

    /// Makes everything written so far durable, in this thread.
    ///
    /// # Errors
    /// `Io`, `Full`, `Poisoned`: what was written since the last sync is unknown.
    pub fn sync(&self) -> Result<()> {
        self.syncer().sync()
    }

    /// The durable watermark: the last write known to survive a crash.
    #[must_use]
    pub fn durable(&self) -> Ticket {
        Ticket(self.wal().watermark.durable())
    }

    /// The last write.
    #[must_use]
    pub fn written(&self) -> Ticket {
        Ticket(self.reader.published.seq())
    }

    /// A handle with which any thread can wait for durability.
    #[must_use]
    pub fn syncer(&self) -> Syncer {
        Syncer { wal: Arc::clone(self.wal()) }
    }

    /// Why nothing can be written right now, if so: after a failure, until a new segment could be
    /// made (the next write tries) or the log is opened again.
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
        self.wal().reclaim()
    }

    /// Writes the marker that a pause would bring. False where none fits. For the campaigns.
    ///
    /// # Errors
    /// `Io`, `Full`.
    #[doc(hidden)]
    pub fn marker_now(&mut self) -> Result<bool> {
        let mut writer = self.wal().writer();
        self.wal().marker(&mut writer)
    }

    /// Goes on in a new segment, as when this one is full. For the campaigns.
    ///
    /// # Errors
    /// `Io`, `Full`, `Poisoned`.
    #[doc(hidden)]
    pub fn rotate_now(&mut self) -> Result<()> {
        self.wal().rotate(SpaceClass::Entries)
    }

    /// Syncs, writes a last marker so that even the last batch is provable, syncs that, and ends.
    /// The only place where a last sync can fail; dropping a log syncs nothing.
    ///
    /// # Errors
    /// `Io`, `Full`, `Poisoned`.
    pub fn close(self) -> Result<()> {
        let Self { engine, owner, .. } = self;
        // No other thread appends any more.
        drop(owner);
        engine.wal().mark_damaged();
        engine.wal().settle_durably()?;
        if Arc::strong_count(&engine) == 1 {
            engine.wal().delete_snapshots();
        }
        Ok(())
    }
}

impl Wal {
    fn settle_durably(&self) -> Result<()> {
        self.sync()?;
        let stated = {
            let mut writer = self.writer();
            writer.stream.check_poison()?;
            writer.stream.offsets().synced_marker_seq() >= writer.stream.offsets().seq()
                || !self.marker(&mut writer)?
        };
        // DURABILITY: the marker itself, so that the last batch stays provable.
        if !stated {
            self.sync()?;
        }
        Ok(())
    }
}

/// Opens what is there, or makes it where the options allow that.
fn open_or_create(fs: Arc<dyn Fs>, options: Options, needs_own: bool) -> Result<Opened> {
    let options = checked(&*fs, options)?;
    match open::open(Arc::clone(&fs), options.clone(), needs_own) {
        Err(Error::NotALog { .. }) if options.create_if_missing => open::create(fs, options),
        opened => opened,
    }
}

/// The options, if they and the file system will do.
fn checked(fs: &dyn Fs, options: Options) -> Result<Options> {
    let options = options.checked()?;
    fs.check_sync(options.weak_sync).map_err(|e| Error::io("sync", fs.root(), e))?;
    Ok(options)
}

/// Waits for durability on behalf of any thread: one fdatasync serves all who wait.
#[derive(Clone, Debug)]
pub struct Syncer {
    wal: Arc<Wal>,
}

impl Syncer {
    /// Blocks until the write is durable.
    ///
    /// # Errors
    /// `Io`, `Full`, `Poisoned`: whether the write survives is unknown.
    pub fn wait(&self, ticket: Ticket) -> Result<()> {
        if self.wal.watermark.needs_flusher() && self.wal.options.has_threads() {
            self.wal.flusher.call_once(|| {
                let wal = Arc::clone(&self.wal);
                // Not joined: it ends once the log is closed.
                drop(spawn("hardlog-crowd", move || wal.watermark.run_flusher(&|| wal.sync())));
            });
        }
        self.wal.watermark.wait(ticket.0, &|| self.wal.sync())
    }

    /// Makes everything written so far durable, in this thread.
    ///
    /// # Errors
    /// As [`Syncer::wait`].
    pub fn sync(&self) -> Result<()> {
        let result = self.wal.sync();
        if !self.wal.options.has_threads() {
            self.wal.watermark.run_callbacks();
            // A syncer can outlive the directory lock.
            let _ = self.wal.snapshots.permit().run(|| {
                self.wal.mark_damaged();
                Ok(())
            });
        }
        result
    }

    /// The durable watermark.
    #[must_use]
    pub fn durable(&self) -> Ticket {
        Ticket(self.wal.watermark.durable())
    }

    /// Calls `callback` once the write is durable, or will never be. Callbacks run in the order of
    /// their tickets, once each, on a thread of the log (without `Options::background`: in the next
    /// [`Syncer::sync`], or as soon as the log is closed). They may not call into the log.
    ///
    /// A callback also runs if it is registered after the log was closed. A panic in one callback
    /// does not affect the others.
    pub fn notify(&self, ticket: Ticket, callback: impl FnOnce(Result<()>) + Send + 'static) {
        let watermark = &self.wal.watermark;
        let needs_thread = watermark.notify(ticket.0, Box::new(callback));
        if !self.wal.options.has_threads() {
            if watermark.is_closed() {
                watermark.run_callbacks();
            }
        } else if needs_thread {
            let wal = Arc::clone(&self.wal);
            // Not joined: it exits once the log is closed and the last callback has run.
            if spawn("hardlog-sync", move || wal.watermark.run_callback_thread(&|| wal.sync()))
                .is_none()
            {
                watermark.cancel_callback_thread();
                // A sync error that stops the log reaches the callbacks through the watermark.
                let _ = self.wal.sync();
                watermark.run_callbacks();
            }
        }
    }
}

#[cfg(test)]
mod tests;
