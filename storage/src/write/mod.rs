//! The write path: connects the batch stream to the groups' state and publishes it to readers.
//!
//! ```text
//!   Log ──ops──▶ append ──one pwrite──▶ stream ──▶ publish a new Version
//!                  │                      │
//!                  ╰─ no room: successor  ╰─ sync: one fdatasync ──▶ durable watermark
//! ```
//!
//! `append`, `sync` and `successor` implement the three main flows. `log` calls them, and so does
//! the background `worker`.
//!
//! INVARIANT (lock order): `reclaiming`, `sync_lock`, `writer`, then the batch cache or a published
//! log. Batches are synced outside the writer lock, except during a rotation. A sync's coverage is
//! captured before it starts.
//! INVARIANT: after a failed write or sync, the active segment is never written again. The log
//! continues in a successor with a copy of all data not proven durable, or it is poisoned.

pub(crate) mod append;
mod delete;
mod full;
mod index_files;
mod preallocate;
pub(crate) mod quarantine;
mod reclaim;
pub(crate) mod registry;
mod rewrite;
pub(crate) mod scrub;
pub(crate) mod successor;
mod sync;
mod tasks;
mod usage;
pub(crate) mod wake;
pub(crate) mod worker;

use std::{
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use self::{
    full::DiskFull,
    registry::GroupRegistry,
    successor::create::{CreatedSegment, SegmentFactory},
    tasks::PendingTasks,
    wake::Wake,
};
use crate::{
    batch::{groups::state_bytes_of, state::LogState},
    entry::LogId,
    error::Result,
    fs::Fs,
    group::{GroupList, Version, retention::Retention},
    options::Options,
    read::{
        batch_cache::{BatchCache, DurablePoint},
        published::{PublishedLog, ReadShared},
    },
    snapshot::SnapshotStore,
    stream::{
        Stream,
        file_pool::{FilePool, TrimmedFile},
        offsets::WriteOffsets,
        watermark::Watermark,
    },
};

/// The state that the writer lock protects.
#[derive(Debug)]
pub(crate) struct Writer {
    pub(crate) stream: Stream,
    pub(crate) groups: GroupRegistry,
    pub(crate) retention: Retention,
    pub(crate) file_pool: FilePool,
    pub(crate) tasks: PendingTasks,
    /// Bytes of the next State and its marker.
    state_len: u64,
    /// Set from a failed allocation until entries can be written again.
    full: Option<DiskFull>,
}

impl Writer {
    /// Takes a trimmed segment's file that may be overwritten now.
    pub(crate) fn take_recyclable(&mut self) -> Option<TrimmedFile> {
        self.file_pool.take_recyclable(self.stream.active().id())
    }
}

/// The engine under [`Log`](crate::Log), shared by its handles and threads.
#[derive(Debug)]
pub(crate) struct Wal {
    pub(crate) fs: Arc<dyn Fs>,
    pub(crate) options: Options,
    pub(crate) log_id: LogId,
    pub(crate) snapshots: SnapshotStore,
    /// Held while a thread rewrites entries or deletes files to reclaim space.
    reclaiming: Mutex<()>,
    sync_lock: Mutex<()>,
    writer: Mutex<Writer>,
    /// The caches and other read state that all groups share.
    pub(crate) read_shared: Arc<ReadShared>,
    /// The default log, which every directory has.
    pub(crate) group0: Arc<PublishedLog>,
    pub(crate) watermark: Watermark,
    pub(crate) wake: Wake,
    pub(crate) scrub_wake: Wake,
    /// Files are not deleted while a clone of this exists; see [`Wal::hold`].
    holds: Arc<()>,
}

/// The sync lock, held during each fdatasync of batches and each rotation.
pub(crate) struct SyncGuard<'a>(#[expect(dead_code, reason = "held")] MutexGuard<'a, ()>);

impl Wal {
    /// Writes the first segment of a new log in an empty, locked directory.
    pub(crate) fn create(fs: Arc<dyn Fs>, options: Options, log_id: LogId) -> Result<Self> {
        let state = LogState::new(options.first_index);
        let factory = SegmentFactory { fs: &*fs, options: &options, log_id };
        let CreatedSegment { segment, state_end, .. } = factory.create_first(&state)?;
        let version = Arc::new(Version::empty(state.first, Arc::clone(&segment)));
        let base = DurablePoint { end: state_end, seq: 0 };
        let cache = BatchCache::new(segment.id(), base, Vec::new(), true);
        let offsets = WriteOffsets::new(fs.block(), 0, segment.header.initial_synced_len);
        let stream = Stream::new(&options, vec![segment], offsets);
        let wal = Self::new((fs, options), log_id, stream, (GroupList::single(version), cache));
        let _ = wal.snapshots.remove_unfinished();
        // The log also works without ballast, and restocks it later.
        let _ = wal.restock(&mut wal.writer());
        Ok(wal)
    }

    /// Assembles the engine from a recovered stream and its groups.
    pub(crate) fn new(
        (fs, options): (Arc<dyn Fs>, Options),
        log_id: LogId,
        stream: Stream,
        (groups, recent): (GroupList, BatchCache),
    ) -> Self {
        let snapshots = SnapshotStore::new(Arc::clone(&fs), log_id, &options);
        let root = fs.root().to_path_buf();
        let mut read_shared = ReadShared::new(root, &options, recent);
        read_shared.pending_io = Arc::clone(&stream.pending_io);
        let read_shared = Arc::new(read_shared);
        let oldest = stream.chain()[0].id();
        let registry = GroupRegistry::new(groups, &read_shared, oldest);
        let published = Arc::clone(registry.group0());
        let durable = stream.offsets().durable();
        let state_len = registry.logs().map(|log| state_bytes_of(&log.version().state)).sum();
        let writer = Writer {
            stream,
            groups: registry,
            retention: Retention::new(oldest),
            file_pool: FilePool::new(&fs, &options),
            tasks: PendingTasks::default(),
            state_len,
            full: None,
        };
        Self {
            snapshots,
            watermark: Watermark::new(durable),
            fs,
            options,
            log_id,
            reclaiming: Mutex::new(()),
            sync_lock: Mutex::new(()),
            writer: Mutex::new(writer),
            read_shared,
            group0: published,
            wake: Wake::default(),
            scrub_wake: Wake::default(),
            holds: Arc::default(),
        }
    }

    fn reclaiming(&self) -> MutexGuard<'_, ()> {
        self.reclaiming.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn sync_lock(&self) -> SyncGuard<'_> {
        SyncGuard(self.sync_lock.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn writer(&self) -> MutexGuard<'_, Writer> {
        self.writer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Defers the deletion of segments and snapshots until the result is dropped.
    pub(crate) fn hold(&self) -> Arc<()> {
        // Segments are deleted under the writer lock, and the newest snapshot is never deleted.
        let _writer = self.writer();
        Arc::clone(&self.holds)
    }

    fn is_held(&self) -> bool {
        Arc::strong_count(&self.holds) > 1
    }

    /// Stops all writes and syncs, and completes the remaining waiters and callbacks.
    pub(crate) fn shut_down(&self) {
        self.wake.stop();
        self.scrub_wake.stop();
        {
            let _reclaiming = self.reclaiming();
            // Wait for a running sync: if it fails, it creates a segment, and that must not happen
            // after the directory lock is released.
            let (_sync_guard, mut writer) = (self.sync_lock(), self.writer());
            if let Err(e) = writer.stream.flush() {
                tracing::warn!(error = %e, "failed to write buffered batches at shutdown");
            }
            writer.stream.poison("the log was closed".to_owned());
        }
        self.watermark.close();
        if !self.options.has_threads() {
            self.watermark.run_callbacks();
        }
    }

    /// The directory's path, for messages.
    pub(crate) fn root(&self) -> PathBuf {
        self.fs.root().to_path_buf()
    }
}
