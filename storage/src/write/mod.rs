//! The write path: connects the batch stream to the groups' state and publishes it to readers.
//!
//! ```text
//!   Log ──ops──▶ encode ──▶ append ──one pwrite──▶ stream ──▶ update the Version
//!                             │                      │
//!                             ╰─ no room: successor  ╰─ sync: one fdatasync ──▶ durable watermark
//! ```
//!
//! [`Wal`] holds the locks and implements the two foreground operations, `append` and `sync`. Each
//! other job is a type that owns its state:
//!
//! | Type | Job | Exists |
//! |---|---|---|
//! | [`GroupRegistry`] | The groups, and the contents of markers | Under the writer lock |
//! | [`SpaceReserve`] | The ballast, and admission on a full disk | Under the writer lock |
//! | [`PendingTasks`] | Requests to the background threads | Under the writer lock |
//! | [`Throttle`] | Holding back writes that outrun reclamation | Under the writer lock |
//! | [`Rotator`] | Switching to a new segment | While it holds the sync and writer locks |
//! | [`StagedRotation`] | Writing a large State while writes continue | With its own lock |
//! | [`Reclaimer`] | Carrying out the plans of `space` | While it holds the `rewriter` lock |
//! | [`Rewriter`] | Copying live entries out of old segments | Under the `rewriter` lock |
//! | [`Deleter`] | Deleting obsolete files and freeing unused space | with its own lock |
//! | [`Leftovers`] | Repeating deletions after a shortage | with its own lock |
//! | [`IndexWriter`] | Index files | with its own lock |
//! | [`presence`] | Detecting segments that another program has removed | without a lock |
//! | [`Preallocator`] | Zero-filling, and the file for the next segment | with its own lock |
//! | `Worker`, `Scrubber`, [`requests`] | Background tasks | On their threads |
//!
//! A single log is a store with one group. [`Format`] describes what differs on disk.
//!
//! INVARIANT (lock order): `late_marks`, `preallocator` or `rewriter`, `stager`, `sync_lock` or
//! `finishing`, `slow_io`, `writer`, the deleter, then one of the batch cache, a published log or the index
//! writer. A deletion only tries `late_marks`. Batches are synced outside the writer lock, except by
//! a [`Rotator`]. A sync's coverage is captured before it starts.
//! INVARIANT: a thread that syncs, renames, deletes or preallocates under the writer lock holds it
//! as a [`SlowWriter`], so that `try_write` does not wait for it. The exceptions are admission on a
//! full disk, and growing the standby files for a larger State.
//! INVARIANT: after a failed write or sync, the active segment receives no new batch. The log
//! continues in a successor with a copy of all data not proven durable, or it is poisoned.

pub(crate) mod append;
mod damage;
mod delete;
pub(crate) mod encode;
mod flush;
mod full;
pub(crate) mod index_files;
mod leftovers;
mod old_snapshots;
mod preallocate;
mod presence;
pub(crate) mod quarantine;
pub(crate) mod reclaim;
pub(crate) mod registry;
pub(crate) mod requests;
mod rewrite;
pub(crate) mod scrub;
pub(crate) mod successor;
mod sync;
mod tasks;
#[cfg(test)]
mod tests;
mod throttle;
mod usage;
pub(crate) mod wake;
pub(crate) mod worker;

use std::{
    ops::{Deref, DerefMut},
    sync::{
        Arc, Condvar, Mutex, MutexGuard, PoisonError, RwLock, RwLockWriteGuard, TryLockError,
        TryLockResult,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use self::{
    delete::Deleter,
    full::SpaceReserve,
    index_files::IndexWriter,
    leftovers::Leftovers,
    old_snapshots::ALL_GROUPS,
    preallocate::Preallocator,
    reclaim::Reclaimer,
    registry::{GroupRegistry, Logs},
    rewrite::Rewriter,
    successor::{
        Rotator,
        create::{CreatedSegment, SegmentFactory},
        staged::{Staging, readers::TailReaders, steps::StagedRotation},
    },
    tasks::PendingTasks,
    throttle::Throttle,
    wake::Wake,
};
use crate::{
    batch::{Format, groups::state_bytes_of, state::LogState},
    entry::LogId,
    envelope::Codec,
    error::{Error, Result},
    failures::report,
    fs::{Fs, Process, lock_unpoisoned as lock},
    group::{GroupList, Version, retention::Retention},
    layout::SegmentId,
    options::Options,
    read::{
        batch_cache::{BatchCache, DurablePoint},
        published::{PublishedLog, ReadShared},
    },
    segment::Segment,
    snapshot::SnapshotStore,
    space::sizing::GrowthForecast,
    stream::{
        Stream,
        file_pool::FilePool,
        health::{CLOSED, Health},
        offsets::WriteOffsets,
        watermark::Watermark,
    },
};

/// The engine under [`Log`](crate::Log), shared by its handles and threads.
#[derive(Debug)]
pub(crate) struct Wal {
    pub(crate) fs: Arc<dyn Fs>,
    pub(crate) options: Options,
    pub(crate) log_id: LogId,
    /// Distinguishes this open from all others in the process.
    pub(crate) instance: u64,
    pub(crate) process: Process,
    pub(crate) health: Arc<Health>,
    pub(crate) snapshots: SnapshotStore,
    /// Locked while a thread rewrites entries or deletes files to reclaim space.
    rewriter: Mutex<Rewriter>,
    /// The threads that wait for `rewriter`. The worker gives it up for them.
    rewriter_waiters: AtomicUsize,
    /// Shared by the writes that mark an older snapshot, and exclusive while snapshots are deleted.
    late_marks: RwLock<()>,
    /// Locked by the thread that runs a step of the staged rotation.
    stager: Mutex<Option<StagedRotation>>,
    /// Wakes the writes that wait for a step of a staged rotation. They wait with `writer`.
    step_ended: Condvar,
    /// Locked before the batch cache, and with no other lock but `stager`.
    tail_readers: Mutex<TailReaders>,
    sync_lock: Mutex<()>,
    /// Held by `finish_rotations`, so that no call returns before the index files are queued.
    finishing: Mutex<()>,
    /// Held exclusively by a [`SlowWriter`], and shared by `try_write` until it has `writer`.
    slow_io: RwLock<()>,
    /// As of the start of the last slow I/O. No other lock is taken while this one is held.
    slow_io_forecast: Mutex<GrowthForecast>,
    writer: Mutex<Writer>,
    /// The caches and other read state that all groups share.
    pub(crate) read_shared: Arc<ReadShared>,
    /// The default log, which every directory has.
    pub(crate) group0: Arc<PublishedLog>,
    pub(crate) watermark: Watermark,
    pub(crate) indexes: IndexWriter,
    deleter: Deleter,
    preallocator: Mutex<Preallocator>,
    pub(crate) leftovers: Arc<Leftovers>,
    /// The sealed segment after which the next `check_presence` continues.
    presence_cursor: AtomicU64,
    worker_wake: Arc<Wake>,
    request_wake: Wake,
    has_request_thread: AtomicBool,
    scrub_wake: Wake,
}

/// The state that the writer lock protects.
#[derive(Debug)]
pub(crate) struct Writer {
    pub(crate) stream: Stream,
    pub(crate) groups: GroupRegistry,
    pub(crate) retention: Retention,
    pub(crate) space: SpaceReserve,
    tasks: PendingTasks,
    throttle: Throttle,
    staging: Staging,
    /// The segment with the application's last batch, or the newest one that the open found.
    last_written: SegmentId,
}

/// Whether a write may wait for a sync, a rotation or other I/O.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    Yes,
    /// It requests the step from another thread instead, and fails with `WouldBlock`.
    No,
}

/// The writer lock, held for I/O that may be slow. `try_write` returns `WouldBlock` meanwhile.
struct SlowWriter<'a> {
    writer: MutexGuard<'a, Writer>,
    _slow_io: RwLockWriteGuard<'a, ()>,
}

/// The contents of a directory that was created or recovered.
pub(crate) struct WalContents {
    pub(crate) log_id: LogId,
    pub(crate) codec: Codec,
    pub(crate) stream: Stream,
    pub(crate) groups: GroupList,
    pub(crate) cache: BatchCache,
}

impl Wal {
    /// Writes the first segment of a new log in an empty, locked directory.
    pub(crate) fn create(fs: Arc<dyn Fs>, options: Options, log_id: LogId) -> Result<Self> {
        let state = LogState::new(options.first_index);
        let codec = Codec::create(&options.envelope, log_id)?;
        let factory = SegmentFactory { fs: &*fs, options: &options, log_id, codec: &codec };
        let CreatedSegment { segment, state_end, .. } = factory.create_first(&state)?;
        let groups = GroupList::single(Arc::new(Version::empty(state.first, Arc::clone(&segment))));
        let base = DurablePoint { end: state_end, seq: 0 };
        let cache = BatchCache::new(segment.id(), base, Vec::new(), true);
        let offsets = WriteOffsets::new(fs.block(), 0, segment.header.initial_synced_len);
        let stream = Stream::new(&options, vec![segment], offsets);
        let wal = Self::new(fs, options, WalContents { log_id, codec, stream, groups, cache });
        // A new log has no report that could list the names.
        let _ = wal.snapshots.remove_unfinished();
        // The log also works without ballast, and tries again later to create it.
        let _ = wal.writer().restock();
        Ok(wal)
    }

    pub(crate) fn new(fs: Arc<dyn Fs>, options: Options, contents: WalContents) -> Self {
        static INSTANCES: AtomicU64 = AtomicU64::new(0);
        let WalContents { log_id, codec, mut stream, groups, cache } = contents;
        let leftovers = Arc::new(Leftovers::new(fs));
        let fs: Arc<dyn Fs> = leftovers.clone();
        let snapshots =
            SnapshotStore::for_owner(Arc::clone(&fs), log_id, &options).with_codec(codec.clone());
        let mut read_shared = ReadShared::new(fs.root().to_path_buf(), &options, cache, codec);
        read_shared.pending_io = Arc::clone(&stream.pending_io);
        let read_shared = Arc::new(read_shared);
        let worker_wake = Arc::default();
        let groups = GroupRegistry::new(groups, &read_shared);
        let group0 = Arc::clone(groups.group0());
        let durable = stream.offsets().durable();
        let has_entries = |version: Arc<Version>| version.state.first < version.state.next;
        let has_entries = groups.logs().iter().map(|log| log.version()).any(has_entries);
        let mut space = SpaceReserve::new(&fs, &options, &read_shared, &worker_wake, has_entries);
        let state_lens = groups.logs().iter().map(|log| state_bytes_of(&log.version().state));
        let state_len: u64 = state_lens.sum();
        space.record_state_growth(&mut stream, state_len.cast_signed());
        let retention = Retention::new(stream.chain()[0].id());
        let tasks = PendingTasks::default();
        let throttle = Throttle::default();
        let staging = Staging::default();
        let last_written = stream.active().id();
        let writer =
            Writer { stream, groups, retention, space, tasks, throttle, staging, last_written };
        Self {
            deleter: Deleter::default(),
            preallocator: Mutex::default(),
            leftovers,
            presence_cursor: AtomicU64::new(0),
            snapshots,
            process: Process::default(),
            health: Arc::clone(&writer.stream.health),
            watermark: Watermark::new(durable, Arc::clone(&writer.stream.health)),
            fs,
            options,
            log_id,
            instance: INSTANCES.fetch_add(1, Ordering::Relaxed),
            rewriter: Mutex::default(),
            rewriter_waiters: AtomicUsize::new(0),
            late_marks: RwLock::new(()),
            stager: Mutex::default(),
            step_ended: Condvar::new(),
            tail_readers: Mutex::default(),
            sync_lock: Mutex::new(()),
            finishing: Mutex::new(()),
            slow_io: RwLock::new(()),
            slow_io_forecast: Mutex::new(writer.stream.growth_forecast()),
            writer: Mutex::new(writer),
            read_shared,
            group0,
            indexes: IndexWriter::default(),
            worker_wake,
            request_wake: Wake::default(),
            has_request_thread: AtomicBool::new(false),
            scrub_wake: Wake::default(),
        }
    }

    /// Refuses a forked child. A call that can modify the directory checks this before it takes a
    /// lock, which a thread of the parent may have held.
    #[inline(always)]
    pub(crate) fn check_process(&self) -> Result<()> {
        self.process.check().map_err(|why| Error::Poisoned { why: why.to_owned() })
    }

    /// Counts and logs the failure of a task that is retried later.
    fn report(&self, task: &'static str, result: Result<()>) {
        match result {
            // The log was closed, or has logged why it is poisoned.
            Ok(()) | Err(Error::Poisoned { .. }) => {}
            Err(e) => report(&*self.fs, task, &e),
        }
    }

    /// Takes the sync lock, which is held during each fdatasync of batches and each rotation.
    fn sync_lock(&self) -> MutexGuard<'_, ()> {
        lock(&self.sync_lock)
    }

    pub(crate) fn writer(&self) -> MutexGuard<'_, Writer> {
        lock(&self.writer)
    }

    /// Takes the writer lock only if it is free.
    pub(crate) fn idle_writer(&self) -> Option<MutexGuard<'_, Writer>> {
        self.writer.try_lock().ok()
    }

    /// Spins for a short time while another thread has the writer lock. A batch for many groups
    /// holds it for about as long as a sleeping thread takes to wake up.
    fn spin_for_writer(&self) {
        const SPIN_MAX: Duration = Duration::from_micros(80);
        /// Each attempt takes the lock's cache line away from its holder.
        const PAUSES_PER_ATTEMPT: u32 = 32;
        if self.idle_writer().is_some() {
            return;
        }
        let started = Instant::now();
        while self.idle_writer().is_none() && started.elapsed() < SPIN_MAX {
            (0..PAUSES_PER_ATTEMPT).for_each(|_| std::hint::spin_loop());
        }
    }

    fn slow_writer(&self) -> SlowWriter<'_> {
        let slow_io = self.slow_io.write().unwrap_or_else(PoisonError::into_inner);
        let writer = self.writer();
        *lock(&self.slow_io_forecast) = writer.stream.growth_forecast();
        SlowWriter { writer, _slow_io: slow_io }
    }

    /// Takes the writer lock, or fails with `WouldBlock` if a [`SlowWriter`] has or awaits it.
    fn try_writer(&self) -> Result<MutexGuard<'_, Writer>> {
        let _no_slow_io = if_free(self.slow_io.try_read()).ok_or(Error::WouldBlock)?;
        Ok(self.writer())
    }

    /// Does not wait for the disk.
    pub(crate) fn growth_forecast(&self) -> GrowthForecast {
        match self.try_writer() {
            Ok(writer) => writer.stream.growth_forecast(),
            Err(_) => *lock(&self.slow_io_forecast),
        }
    }

    /// Runs a call that may allocate or free disk space.
    fn with_space<T>(&self, call: impl FnOnce(&mut SpaceReserve, &mut Stream) -> T) -> T {
        let Writer { space, stream, .. } = &mut *self.slow_writer();
        call(space, stream)
    }

    /// Waits for a running sync or rotation, and takes the locks for a rotation.
    pub(crate) fn rotator(&self) -> Rotator<'_> {
        Rotator::new(self, self.sync_lock())
    }

    /// Waits for a running reclamation, and takes the lock for another one.
    pub(crate) fn reclaimer(&self) -> Reclaimer<'_> {
        self.rewriter_waiters.fetch_add(1, Ordering::Relaxed);
        let rewriter = lock(&self.rewriter);
        self.rewriter_waiters.fetch_sub(1, Ordering::Relaxed);
        Reclaimer::new(self, rewriter)
    }

    /// Whether the worker should end its reclamation, because a write waits for the lock or the log
    /// is being closed.
    fn should_yield_reclaimer(&self) -> bool {
        self.rewriter_waiters.load(Ordering::Relaxed) > 0
            || self.worker_wake.is_stopped()
            || !self.writer().tasks.backlogs.is_empty()
    }

    /// The length at which a segment is full.
    fn segment_len(&self) -> u64 {
        self.writer().stream.segment_len()
    }

    /// The logs of all groups, in the order of their numbers.
    pub(crate) fn logs(&self) -> Logs {
        Arc::clone(self.writer().groups.logs())
    }

    /// All sealed segments, oldest first.
    pub(crate) fn sealed_segments(&self) -> Vec<Arc<Segment>> {
        let writer = self.writer();
        writer.stream.chain().iter().filter(|segment| segment.sealed().is_some()).cloned().collect()
    }

    /// Defers the deletion of segments and snapshots until the result is dropped.
    pub(crate) fn hold(&self) -> Arc<()> {
        // Wait for a running rotation, which may replace and delete a segment. A running deletion
        // of snapshots need not be awaited, because it never deletes the newest one.
        let _writer = self.slow_writer();
        self.deleter.hold()
    }

    /// Has the background worker delete the files that have become obsolete, or deletes them if
    /// there is no worker.
    fn schedule_deletion(&self, writer: &mut Writer) {
        if self.options.background {
            return self.worker_wake.now();
        }
        self.deleter.delete_all(self, writer);
        self.delete_snapshots_locked(writer);
    }

    fn has_deletable_segment(&self) -> bool {
        let has_obsolete = delete::has_obsolete(&self.writer());
        has_obsolete && !self.deleter.is_deferred(self, self.is_full())
    }

    /// Deletes obsolete segments without holding the writer lock. `continues` is called with 0, and
    /// then with the length of each deleted segment, until it returns false.
    fn delete_segments(&self, mut continues: impl FnMut(u64) -> bool) {
        // The versions of an unfinished rotation would keep the deleted files open.
        self.finish_rotations();
        self.deleter.retry_failed(self, self.is_full());
        if !self.leftovers.is_empty() {
            // DURABILITY: an open may delete segments only once its own segment is durable.
            let is_committed = self.writer().stream.active().created_by_process;
            self.leftovers.delete(is_committed && !self.deleter.is_deferred(self, self.is_full()));
        }
        if self.has_deletable_segment() {
            self.deleter.check_ahead(self);
        }
        let mut len = 0;
        while continues(len)
            && self.has_deletable_segment()
            && let Some(deleted) = self.deleter.delete_next(self, self.slow_writer())
        {
            len = deleted;
        }
    }

    fn is_full(&self) -> bool {
        self.writer().space.is_full()
    }

    /// Deletes all obsolete segments and snapshots now, and frees the unused space of the others.
    pub(crate) fn delete_obsolete(&self) {
        self.delete_segments(|_| true);
        self.delete_snapshots(ALL_GROUPS, || true);
        self.shorten_segments();
    }

    /// Frees the unused space of sealed segments without holding the writer lock.
    fn shorten_segments(&self) {
        let oversized = Deleter::oversized(self, &self.writer(), usize::MAX);
        self.deleter.shorten(self, oversized);
    }

    /// After rotations, advances each group to the new active segment and queues the index files.
    /// With many groups this is too slow to do during the rotation, or under the writer lock.
    fn finish_rotations(&self) {
        let _finishing = lock(&self.finishing);
        let mut writer = self.writer();
        let rotations = std::mem::take(&mut writer.tasks.rotations);
        if rotations.is_empty() {
            return;
        }
        let active = Arc::clone(writer.stream.active());
        drop(writer);
        // Dropping the versions may close a deleted file, which is slow, so do it after the batch
        // cache's lock is released.
        let versions = self.read_shared.recent().take_versions();
        drop(versions);
        for rotation in rotations {
            rotation.finish(&active, &self.indexes);
        }
    }

    /// Stops all writes and syncs, and completes the remaining waiters and callbacks.
    pub(crate) fn shut_down(&self) {
        self.worker_wake.stop();
        self.request_wake.stop();
        self.scrub_wake.stop();
        {
            let _reclaimer = self.reclaimer();
            let mut stager = lock(&self.stager);
            // Wait for a running sync: if it fails, it creates a segment, and that must not happen
            // after the directory lock is released.
            let _sync_guard = self.sync_lock();
            let mut writer = self.writer();
            // No step may write to the staged file after the directory is unlocked.
            writer.cancel_staging(self);
            *stager = None;
            if let Err(e) = writer.stream.flush() {
                tracing::warn!(error = %e, "failed to write buffered batches at shutdown");
            }
            writer.stream.health.poison(CLOSED.to_owned());
        }
        self.watermark.close();
        if !self.options.has_threads() {
            self.watermark.run_callbacks();
        }
    }
}

impl Writer {
    /// The format of the active segment.
    pub(crate) fn format(&self) -> Format {
        self.stream.active().header.format
    }

    /// The pool of files for future segments, set up for the files that the log can use now.
    pub(crate) fn file_pool(&mut self) -> &mut FilePool {
        let len_max = if self.stream.is_large() { self.stream.segment_len() } else { 0 };
        self.space.file_pool.file_len_max = len_max;
        &mut self.space.file_pool
    }

    /// Creates or grows the ballast files; see [`SpaceReserve::restock`].
    pub(crate) fn restock(&mut self) -> Result<()> {
        self.space.restock(&mut self.stream)
    }

    /// Records that the last batch dropped or rewrote entries.
    fn record_garbage(&mut self) {
        let oldest_live = || self.groups.oldest_live(self.stream.active().id());
        self.retention.record_garbage(self.stream.offsets().seq(), self.format(), oldest_live);
    }
}

impl Deref for SlowWriter<'_> {
    type Target = Writer;

    fn deref(&self) -> &Writer {
        &self.writer
    }
}

impl DerefMut for SlowWriter<'_> {
    fn deref_mut(&mut self) -> &mut Writer {
        &mut self.writer
    }
}

/// The guard of a lock that was free, even if a thread has panicked while holding it.
fn if_free<G>(attempt: TryLockResult<G>) -> Option<G> {
    match attempt {
        Ok(guard) => Some(guard),
        Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
        Err(TryLockError::WouldBlock) => None,
    }
}
