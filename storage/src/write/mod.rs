//! The write path: the jobs that make room for a batch, and [`Wal`], which connects them.
//!
//! ```text
//!   Log ─▶ encode ─▶ plan ─▶ admit ──ready──▶ Writer::append ─▶ publish
//!                             ▲ ╰─step─╮
//!                             ╰────────┴─ run by the write, or queued by try_write
//! ```
//!
//! Each job owns its state and its locks. It uses the [`Core`] and only the jobs above it here:
//!
//! | Module | Job |
//! |---|---|
//! | [`rotation`] | Creates the next segment, also after a failed sync |
//! | [`preallocate`] | Zero-fills, and prepares the file for the next segment |
//! | [`admission`] | Decides whether a batch is written, refused or has to wait |
//! | [`reclaim`] | Rewrites and frees old segments, by the plans of `space` |
//! | [`requests`] | Runs the steps that `try_write` has queued |
//!
//! Only [`append`] and [`worker`] see all of them. docs/architecture.md has the order of the locks.

mod admission;
pub(crate) mod append;
pub(crate) mod batch;
pub(crate) mod encode;
mod preallocate;
pub(crate) mod reclaim;
mod requests;
pub(crate) mod rotation;
#[cfg(test)]
mod tests;
pub(crate) mod worker;

use std::{
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use self::{
    preallocate::Preallocation,
    reclaim::{Reclaimer, Reclamation},
    requests::Requests,
    rotation::{
        Rotation, Rotator,
        create::{CreatedSegment, SegmentFactory},
    },
};
use crate::{
    batch::state::LogState,
    core::{Core, WalContents, Writer, tail::Tail},
    entry::LogId,
    envelope::Codec,
    error::{Error, Result},
    fs::{Fs, Process},
    group::{GroupList, Version},
    maintenance::{delete::Deleter, index_files::IndexWriter, leftovers::Leftovers, scrub::Scrubs},
    options::Options,
    stream::{
        Occasion, Stream,
        health::CLOSED,
        offsets::{DurablePoint, WriteOffsets},
    },
};

/// The engine under [`Log`](crate::Log), shared by its handles and threads: the core and its jobs.
#[derive(Debug)]
pub(crate) struct Wal {
    core: Arc<Core>,
    /// Distinguishes this open from all others in the process.
    pub(crate) instance: u64,
    pub(crate) process: Process,
    pub(crate) leftovers: Arc<Leftovers>,
    pub(crate) indexes: Arc<IndexWriter>,
    pub(crate) deleter: Arc<Deleter>,
    pub(crate) rotation: Arc<Rotation>,
    preallocation: Arc<Preallocation>,
    reclamation: Arc<Reclamation>,
    pub(crate) requests: Requests,
    pub(crate) scrubs: Scrubs,
}

impl Deref for Wal {
    type Target = Core;

    fn deref(&self) -> &Core {
        &self.core
    }
}

impl Wal {
    /// Writes the first segment of a new log in an empty, locked directory.
    pub(crate) fn create(fs: Arc<dyn Fs>, options: Options, log_id: LogId) -> Result<Self> {
        let state = LogState::new(options.first_index);
        let codec = Codec::create(&options.envelope, log_id)?;
        let factory = SegmentFactory { fs: &*fs, options: &options, log_id, codec: &codec };
        let CreatedSegment { segment, state_end, .. } = factory.create_first(&state)?;
        let groups = GroupList::single(Arc::new(Version::empty(state.first, Arc::clone(&segment))));
        let tail = Tail::new(DurablePoint { end: state_end, seq: 0 }, true);
        let offsets = WriteOffsets::new(fs.block(), 0, segment.header.initial_synced_len);
        let stream = Stream::new(&options, vec![segment], offsets);
        let wal = Self::new(fs, options, WalContents { log_id, codec, stream, groups, tail });

        // The log also works without ballast, and tries again later to create it.
        let _ = wal.writer().restock();
        Ok(wal)
    }

    pub(crate) fn new(fs: Arc<dyn Fs>, options: Options, contents: WalContents) -> Self {
        static INSTANCES: AtomicU64 = AtomicU64::new(0);
        let leftovers = Arc::new(Leftovers::new(fs));
        let core = Arc::new(Core::new(leftovers.clone(), options, contents));
        let indexes = Arc::new(IndexWriter::new(core.clone()));
        let deleter = Arc::new(Deleter::new(core.clone(), indexes.clone(), leftovers.clone()));
        let rotation = Arc::new(Rotation::new(core.clone(), deleter.clone(), indexes.clone()));
        let preallocation = Arc::new(Preallocation::default());
        let reclamation = Arc::new(Reclamation::new(rotation.clone(), preallocation.clone()));
        core.snapshots.set_owner(Arc::<Reclamation>::downgrade(&reclamation));
        Self {
            requests: Requests::new(rotation.clone(), reclamation.clone()),
            scrubs: Scrubs::new(&core),
            instance: INSTANCES.fetch_add(1, Ordering::Relaxed),
            process: Process::default(),
            core,
            leftovers,
            indexes,
            deleter,
            rotation,
            preallocation,
            reclamation,
        }
    }

    /// Refuses a forked child. A call that can modify the directory checks this before it takes a
    /// lock, which a thread of the parent may have held.
    #[inline(always)]
    pub(crate) fn check_process(&self) -> Result<()> {
        self.process.check().map_err(|why| Error::Poisoned { why: why.to_owned() })
    }

    /// See [`Rotation::sync`].
    pub(crate) fn sync(&self) -> Result<()> {
        // DURABILITY: every acknowledgment relies on this call.
        self.rotation.sync()
    }

    /// See [`Rotation::rotator`].
    pub(crate) fn rotator(&self) -> Rotator<'_> {
        self.rotation.rotator()
    }

    /// See [`Reclamation::reclaimer`].
    pub(crate) fn reclaimer(&self) -> Reclaimer<'_> {
        self.reclamation.reclaimer()
    }

    /// Defers the deletion of segments and snapshots until the result is dropped.
    pub(crate) fn hold(&self) -> Arc<()> {
        // Wait for a running rotation, which may replace and delete a segment. A running deletion
        // of snapshots need not be awaited, because it never deletes the newest one.
        let _writer = self.slow_writer();
        self.deleter.hold()
    }

    /// Closes the directory, after [`Rotation::sync_with_marker`]. Whatever the worker or another
    /// handle has written since then is proven durable too, and nothing is written afterwards.
    pub(crate) fn close(&self) -> Result<()> {
        self.worker_wake.stop();
        let reclaimer = self.reclaimer();
        let closed = self.rotator().close();
        drop(reclaimer);
        self.shut_down();
        self.deleter.delete_obsolete();
        closed
    }

    /// Stops all writes and syncs, and completes the remaining waiters and callbacks. Every way to
    /// end a log passes here, so this also records which batches are durable.
    pub(crate) fn shut_down(&self) {
        self.worker_wake.stop();
        self.request_thread.wake.stop();
        self.scrub_thread.wake.stop();
        let reclaimer = self.reclaimer();
        let needs_marker = |writer: &Writer| !self.was_interrupted() && writer.needs_idle_marker();
        let is_unwritable = self.health.is_halted() && self.health.check_poison().is_ok();
        if is_unwritable && needs_marker(&self.writer()) {
            // After a failed write, only a successor can take the marker.
            self.report("replace the active segment", self.rotator().resume());
        }
        // Wait for a running sync: if it fails, it creates a segment, and that must not happen
        // after the directory lock is released.
        let sync_guard = self.sync_lock();
        let mut writer = self.writer();
        if needs_marker(&writer) {
            // DURABILITY: no sync. The marker only adds evidence, as that of an idle log does.
            self.report("write an idle marker", writer.write_marker(Occasion::Drop).map(drop));
        }
        if let Err(e) = writer.stream.flush() {
            tracing::warn!(error = %e, "failed to write buffered batches at shutdown");
        }
        writer.stream.health.poison(CLOSED.to_owned());
        drop((writer, sync_guard, reclaimer));
        self.watermark.close();
        if !self.options.has_threads() {
            self.watermark.run_callbacks();
        }
    }
}
