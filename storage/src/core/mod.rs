//! The core of an open log: the stream, the groups, the writer and sync locks, and the watermark.
//!
//! ```text
//!   Writer::append ──one pwrite──▶ stream ──▶ ring
//!   Core::sync_active ──one fdatasync──▶ durable watermark
//! ```
//!
//! The core never waits for room, creates a segment or deletes one. The jobs in `maintenance` and
//! `write` do that. They share the core, which knows none of them and only wakes their threads.
//!
//! A single log is a store with one group. [`Format`] describes what differs on disk.
//!
//! INVARIANT (lock order): the sync lock, the writer lock, then a ring or a published log.
//! docs/architecture.md adds the locks of the jobs.

pub(crate) mod append;
pub(crate) mod lock;
pub(crate) mod registry;
pub(crate) mod reserve;
pub(crate) mod sync;
pub(crate) mod tail;
pub(crate) mod throttle;
pub(crate) mod wake;
mod writeback;

use std::sync::{Arc, Mutex, MutexGuard};

use self::{
    append::Activity,
    lock::{SlowWriter, WriterLock},
    registry::{GroupRegistry, Logs},
    reserve::SpaceReserve,
    tail::Tail,
    throttle::Throttle,
    wake::{OnDemandThread, Wake},
};
use crate::{
    batch::{
        Format,
        groups::{corruption::GroupCorruption, state_bytes_of},
    },
    entry::LogId,
    envelope::{Codec, Mode},
    error::{Damage, Error, Evidence, Reason, Result},
    failures::report,
    fs::{Dir, Fs, lock_unpoisoned},
    group::{GroupList, Version, retention::Retention},
    layout::{SegmentId, SnapshotName, segment_name},
    options::Options,
    read::published::{PublishedLog, ReadShared},
    segment::Segment,
    snapshot::SnapshotStore,
    stream::{Stream, file_pool::FilePool, health::Health, watermark::Watermark},
};

#[derive(Debug)]
pub(crate) struct Core {
    pub(crate) fs: Arc<dyn Fs>,
    pub(crate) options: Options,
    pub(crate) log_id: LogId,
    pub(crate) health: Arc<Health>,
    pub(crate) snapshots: SnapshotStore,
    /// Held during each fdatasync of batches and each rotation, so that the segment stays active
    /// until the result of its sync is recorded.
    sync_lock: Mutex<()>,
    pub(crate) writer_lock: WriterLock,
    /// The caches and other read state that all groups share.
    pub(crate) read_shared: Arc<ReadShared>,
    /// The default log, which every directory has.
    pub(crate) group0: Arc<PublishedLog>,
    pub(crate) watermark: Watermark,
    pub(crate) worker_wake: Arc<Wake>,
    /// Runs the steps that `try_write` has queued, and syncs ahead of the application.
    pub(crate) request_thread: Arc<OnDemandThread>,
    pub(crate) scrub_thread: Arc<OnDemandThread>,
}

/// The state that the writer lock protects: what the admission of a batch reads, and what its
/// append changes.
#[derive(Debug)]
pub(crate) struct Writer {
    pub(crate) stream: Stream,
    pub(crate) groups: GroupRegistry,
    pub(crate) tail: Tail,
    pub(crate) retention: Retention,
    pub(crate) space: SpaceReserve,
    pub(crate) throttle: Throttle,
    pub(crate) activity: Activity,
    /// The segment with the application's last batch, or the newest one that the open found.
    pub(crate) last_written: SegmentId,
}

/// Changes whenever reclamation may have freed space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Reclaimed {
    pub(crate) oldest: SegmentId,
    pub(crate) pass_count: u64,
}

/// Whether a write may wait for a sync, a rotation or other I/O.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    Yes,
    /// Like `Yes`, but it fails with `Full` instead of waiting for a pass on a full disk.
    UnlessFull,
    /// Like `Yes`, but it fails with `WouldBlock` instead of waiting for any reclamation.
    UnlessReclaiming,
    /// It requests the step from another thread instead, and fails with `WouldBlock`.
    No,
}

/// The contents of a directory that was created or recovered.
pub(crate) struct WalContents {
    pub(crate) log_id: LogId,
    pub(crate) codec: Codec,
    pub(crate) stream: Stream,
    pub(crate) groups: GroupList,
    pub(crate) tail: Tail,
}

impl Core {
    pub(crate) fn new(fs: Arc<dyn Fs>, options: Options, contents: WalContents) -> Self {
        let WalContents { log_id, codec, mut stream, groups, tail } = contents;
        let snapshots =
            SnapshotStore::for_owner(Arc::clone(&fs), log_id, &options).with_codec(codec.clone());
        let mut read_shared = ReadShared::new(fs.root().to_path_buf(), &options, codec);
        read_shared.pending_io = Arc::clone(&stream.pending_io);
        let read_shared = Arc::new(read_shared);
        let worker_wake = Arc::default();
        let groups = GroupRegistry::new(groups, &read_shared);
        let group0 = Arc::clone(groups.group0());
        let durable = stream.offsets().durable();
        let has_entries = |version: Arc<Version>| version.state.first < version.state.next;
        let has_entries = groups.logs().iter().map(|log| log.version()).any(has_entries);
        let mut space = SpaceReserve::new(&fs, &options, &worker_wake, has_entries);
        let state_lens = groups.logs().iter().map(|log| state_bytes_of(&log.version().state));
        let state_len: u64 = state_lens.sum();
        space.record_state_growth(&mut stream, state_len.cast_signed());
        let health = Arc::clone(&stream.health);
        let writer = Writer {
            retention: Retention::new(stream.chain()[0].id()),
            throttle: Throttle::default(),
            activity: Activity::default(),
            last_written: stream.active().id(),
            stream,
            groups,
            tail,
            space,
        };
        Self {
            watermark: Watermark::new(durable, Arc::clone(&health)),
            fs,
            options,
            log_id,
            health,
            snapshots,
            sync_lock: Mutex::new(()),
            writer_lock: WriterLock::new(writer),
            read_shared,
            group0,
            worker_wake,
            request_thread: Arc::default(),
            scrub_thread: Arc::default(),
        }
    }

    pub(crate) fn sync_lock(&self) -> MutexGuard<'_, ()> {
        lock_unpoisoned(&self.sync_lock)
    }

    /// Whether any thread has the sync lock, for assertions.
    pub(crate) fn is_sync_locked(&self) -> bool {
        self.sync_lock.try_lock().is_err()
    }

    /// Whether a panic has interrupted a write or a sync, and may have left it half recorded.
    pub(crate) fn was_interrupted(&self) -> bool {
        self.writer_lock.is_poisoned() || self.sync_lock.is_poisoned()
    }

    pub(crate) fn writer(&self) -> MutexGuard<'_, Writer> {
        self.writer_lock.lock()
    }

    pub(crate) fn slow_writer(&self) -> SlowWriter<'_> {
        self.writer_lock.lock_for_slow_io()
    }

    /// Runs a call that may allocate or free disk space.
    pub(crate) fn with_space<T>(
        &self,
        call: impl FnOnce(&mut SpaceReserve, &mut Stream) -> T,
    ) -> T {
        let Writer { space, stream, .. } = &mut *self.slow_writer();
        call(space, stream)
    }

    /// Counts and logs the failure of a task that is retried later.
    pub(crate) fn report(&self, task: &'static str, result: Result<()>) {
        match result {
            // The log was closed, or has logged why it is poisoned.
            Ok(()) | Err(Error::Poisoned { .. }) => {}
            Err(e) => report(&*self.fs, task, &e),
        }
    }

    /// Wakes one of the log's threads, and reports it if that cannot be started.
    pub(crate) fn wake(&self, thread: &Arc<OnDemandThread>) {
        if let Err(e) = thread.run() {
            report(&*self.fs, "start a thread", &e);
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.writer().space.is_full()
    }

    /// Whether a pass is running, whose rewrites have only the ballast for their space.
    pub(crate) fn is_in_pass(&self) -> bool {
        self.writer().space.disk().is_reclaiming()
    }

    /// The length at which a segment is full.
    pub(crate) fn segment_len(&self) -> u64 {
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

    /// Describes a group's corruption, if any.
    pub(crate) fn damage_of(&self, log: &PublishedLog) -> Option<Damage> {
        let GroupCorruption { segment, offset, reason } = log.corruption?;
        let (dir, name, evidence) = match (reason, log.version().state.mark) {
            (Reason::MissingSnapshot, Some(mark)) => {
                let name = SnapshotName::new(log.number, mark.id).file_name();
                (Dir::Snapshots, name, Evidence::Marked)
            }
            _ => {
                let is_kept = reason == Reason::MissingSegment
                    || self.writer().stream.chain().iter().any(|kept| kept.id() == segment);
                let dir = if is_kept { Dir::Root } else { Dir::Quarantine };
                (dir, segment_name(segment), Evidence::Noted)
            }
        };
        let file = self.fs.root().join(dir.name()).join(name);
        let group = (log.number != 0).then_some(log.key);
        Some(Damage { group, ..Damage::new(file, offset, reason, evidence) })
    }

    pub(crate) fn codec(&self) -> &Codec {
        &self.read_shared.codec
    }

    pub(crate) fn mode(&self) -> Mode {
        self.group0.mode
    }

    /// The number of batches so far, without rewrites.
    pub(crate) fn write_count(&self) -> u64 {
        self.writer().activity.write_count()
    }
}

impl Writer {
    pub(crate) fn reclaimed(&self) -> Reclaimed {
        Reclaimed { oldest: self.stream.chain()[0].id(), pass_count: self.space.pass_count }
    }

    /// Whether work that can wait may take disk space, such as preallocation.
    pub(crate) fn allows_upkeep(&self) -> bool {
        !self.space.is_full() && !self.stream.health.is_halted()
    }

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
    pub(crate) fn record_garbage(&mut self) {
        let oldest_live = || self.groups.oldest_live(self.stream.active().id());
        self.retention.record_garbage(self.stream.offsets().seq(), self.format(), oldest_live);
    }
}
