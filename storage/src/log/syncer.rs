//! Waits for durability from any thread, by blocking or with a callback.
//!
//! `stream::watermark` queues the waiters and decides which thread syncs.

use std::{fmt, sync::Arc, thread};

use super::{Ticket, monitor};
use crate::{
    core::Wait,
    error::{Error, Result},
    failures::report,
    write::Wal,
};

/// Lets any thread wait for durability. Concurrent waiters share one fdatasync.
#[derive(Clone)]
pub struct Syncer {
    pub(super) wal: Arc<Wal>,
}

impl Syncer {
    /// Blocks until the write is durable.
    ///
    /// # Errors
    /// `Io`, `Full`, `Poisoned`: whether the write survives is unknown. `UnknownTicket` if the
    /// ticket is from another directory or an earlier open.
    pub fn wait(&self, ticket: Ticket) -> Result<()> {
        self.wal.check_process()?;
        self.check(ticket)?;
        if self.wal.watermark.claim_thread_if_contended() && self.wal.options.has_threads() {
            self.start_sync_thread();
        }
        self.wal.watermark.wait(ticket.seq, &|| self.wal.sync())
    }

    /// Makes all earlier writes durable, syncing on the calling thread.
    ///
    /// # Errors
    /// `Io`, `Full`, `Poisoned`: whether the writes survive is unknown.
    pub fn sync(&self) -> Result<()> {
        self.wal.check_process()?;
        let result = self.wal.sync();
        if !self.wal.options.has_threads() {
            self.wal.watermark.run_callbacks();
            // A syncer can outlive the directory lock, so it modifies files only while the permit
            // is valid. A revoked permit is the only error.
            let _ = self.wal.snapshots.permit().run(|| {
                self.wal.rotation.mark_damaged();
                Ok(())
            });
        }
        result
    }

    /// Checks that writes can still become durable. Never waits for I/O.
    ///
    /// # Errors
    /// `Poisoned` if the log was closed or must be reopened. That can happen while it is idle, if
    /// another program deletes its files.
    pub fn check_usable(&self) -> Result<()> {
        self.wal.check_process()?;
        self.wal.health.check_poison()
    }

    /// For adapters: like `Log::try_reserve`, but waits for the disk as a write does.
    ///
    /// # Errors
    /// As [`Log::write`](super::Log::write).
    #[doc(hidden)]
    pub fn reserve(&self, len: u64) -> Result<()> {
        self.wal.reserve(len, Wait::Yes)
    }

    /// For adapters: about how many bytes the log keeps only because of `Options::space_budget` and
    /// `Options::reuse_files`.
    ///
    /// # Errors
    /// `Poisoned` in a forked child.
    #[doc(hidden)]
    pub fn tolerated_len(&self) -> Result<u64> {
        self.wal.check_process()?;
        let writer = self.wal.writer();
        Ok(writer.throttle.tolerated_len(&writer.stream) + writer.space.file_pool.disk_len())
    }

    /// The durable watermark.
    #[must_use]
    pub fn durable(&self) -> Ticket {
        Ticket::new(&self.wal, self.wal.watermark.durable())
    }

    /// Calls `callback` once the write is durable or has failed. Callbacks run once each, in ticket
    /// order, on a background thread (without `Options::background`: in the next [`Syncer::sync`],
    /// or as soon as the log is closed). They must not call into the log.
    ///
    /// A callback also runs if it is registered after the log was closed. A panic in one callback
    /// does not affect the others. For a ticket from another directory or an earlier open, the
    /// callback gets `UnknownTicket` and does not wait for its turn.
    pub fn notify(&self, ticket: Ticket, callback: impl FnOnce(Result<()>) + Send + 'static) {
        if let Err(e) = self.wal.check_process() {
            return callback(Err(e));
        }
        let watermark = &self.wal.watermark;
        let needs_thread = match self.check(ticket) {
            Ok(()) => watermark.notify(ticket.seq, Box::new(callback)),
            // Batch 0 is always durable, so the callback runs at once, but on the usual thread.
            Err(e) => watermark.notify(0, Box::new(move |_| callback(Err(e)))),
        };
        if !self.wal.options.has_threads() {
            if watermark.is_closed() {
                watermark.run_callbacks();
            }
        } else if needs_thread {
            self.start_sync_thread();
        }
    }

    /// Fails unless this open issued the ticket. Otherwise its sequence number may belong to another
    /// batch, or to none that a sync would reach.
    fn check(&self, ticket: Ticket) -> Result<()> {
        let wal = &self.wal;
        if ticket.instance == wal.instance {
            return Ok(());
        }
        Err(Error::UnknownTicket { path: wal.fs.root().to_path_buf(), sequence: ticket.seq })
    }

    /// Starts the sync thread. If that fails, the monitor serves the queued callbacks.
    fn start_sync_thread(&self) {
        let wal = Arc::clone(&self.wal);
        // Not joined: it exits by itself, after the last callback has run.
        let builder = thread::Builder::new().name("hardlog-sync".to_owned());
        if let Err(e) = builder.spawn(move || wal.watermark.run_thread(&|| wal.sync())) {
            report(&*self.wal.fs, "start a thread", &e);
            self.wal.watermark.cancel_thread();
            monitor::serve_callbacks(&self.wal);
        }
    }
}

impl fmt::Debug for Syncer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Syncer")
            .field("path", &self.wal.fs.root())
            .field("durable", &self.durable())
            .finish_non_exhaustive()
    }
}
