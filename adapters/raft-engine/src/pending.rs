//! Keeps readers from seeing a synced batch before its sync, because a power cut could undo it.
//!
//! A write changes the log and the views at once, so that the next write to a region can share its
//! sync. It leaves its ticket in those views. A reader takes its result first, and then holds it back
//! until that ticket is durable.
//!
//! Readers wait for the writer, and not in the log's commit queue. There they would count as members
//! of the next commit group, which its leader would then wait for.

use std::{
    sync::{Condvar, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use hardlog::{Syncer, Ticket};

use crate::{Error, Result};

/// After this time a reader asks the log itself, because the writer's sync may have failed.
const WRITER_WAIT_MAX: Duration = Duration::from_millis(100);

/// The synced batches of a region that may not be durable yet.
#[derive(Clone, Copy)]
pub(crate) struct Pending {
    /// That of the latest one.
    pub(crate) ticket: Ticket,
    /// They have written no entry before this index.
    pub(crate) first_index: u64,
}

/// Lets readers wait for the syncs of writers.
pub(crate) struct Syncs {
    syncer: Syncer,
    reader_count: Mutex<usize>,
    ended: Condvar,
}

impl Syncs {
    pub(crate) fn new(syncer: Syncer) -> Self {
        Self { syncer, reader_count: Mutex::new(0), ended: Condvar::new() }
    }

    /// Returns `pending` unless it is durable.
    pub(crate) fn unfinished(&self, pending: Option<Pending>) -> Option<Pending> {
        pending.filter(|pending| pending.ticket > self.syncer.durable())
    }

    /// Makes a writer's batch durable, and wakes the readers.
    pub(crate) fn sync(&self, ticket: Ticket) -> Result<()> {
        // DURABILITY: the caller of the write asks for it. Threads that wait here share one sync.
        let synced = self.syncer.wait(ticket).map_err(Error::from_log);
        if *self.reader_count() > 0 {
            self.ended.notify_all();
        }
        synced
    }

    /// Blocks a reader, which must hold no lock, until `pending` is durable.
    ///
    /// # Errors
    /// `Io` if its sync has failed.
    pub(crate) fn wait(&self, pending: Option<Pending>) -> Result<()> {
        let Some(Pending { ticket, .. }) = self.unfinished(pending) else { return Ok(()) };
        let mut reader_count = self.reader_count();
        *reader_count += 1;
        let is_running = |_: &mut usize| self.unfinished(pending).is_some();
        let woken = self.ended.wait_timeout_while(reader_count, WRITER_WAIT_MAX, is_running);
        *woken.unwrap_or_else(PoisonError::into_inner).0 -= 1;
        // DURABILITY: the reader may act on the batch once this returns.
        self.syncer.wait(ticket).map_err(Error::from_log)
    }

    fn reader_count(&self) -> MutexGuard<'_, usize> {
        self.reader_count.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The result of a read whose signature in raft-engine has no error.
///
/// # Panics
/// If the read depends on a batch whose sync has failed. raft-engine panics in that sync.
pub(crate) fn infallible<T>(read: Result<T>) -> T {
    read.unwrap_or_else(|error| {
        panic!(
            "cannot read a region whose last synced write has failed; reopen the engine: {error}"
        )
    })
}
