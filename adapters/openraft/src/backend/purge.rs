//! Purges the log, and defers a purge until a snapshot that covers it has been marked.
//!
//! openraft 0.9 requests the installation of a leader's snapshot and then immediately purges the
//! log up to it. A node that crashed between the two would have neither the entries nor the
//! snapshot. So if `v0_9::StateMachine` manages the snapshots, a purge past the newest mark is
//! deferred:
//!
//! ```text
//!  openraft   install 100 ─ purge 100 ───────────────────────▶ append 101
//!  the log    [0 … 50]      [0 … 50]     { mark 100, trim }    [101]
//! ```
//!
//! To openraft the purge appears complete: reads skip the purged entries, and the last purged id is
//! that of the purge. The batch that marks the snapshot also trims the log. If the installation
//! fails or the process crashes first, the log is unchanged and the node restarts from its older
//! snapshot.
//!
//! The application's own state machine marks nothing. But openraft 0.9 makes no further write until
//! the installation has succeeded, so the purge is deferred until the next write. If the node stops
//! before that, openraft repeats the purge at its start. A recovering `Node` does not wait for a write.
//!
//! openraft 0.10 purges only after the installation, so nothing is deferred for it.
//!
//! At its start, openraft repeats a purge only if the snapshot's id is greater than the log's last
//! one, and it compares the leaders first. It overlooks a shorter log that ends with entries of a
//! later leader, and then appends after an index gap. Such a log must not outlast a purge, nor the
//! start of a state machine, nor that append.
//!
//! INVARIANT: a write that is valid only after the purge (entries after an index gap, or a
//! committed id past the end of the log) waits for the purge. Votes never wait.

use std::sync::{Arc, MutexGuard};

use futures_channel::oneshot;
use hardlog::{Batch, EntryId, Error as LogError, Index, Log, LogReader, Ticket};

#[cfg(feature = "v0_9-plain")]
use super::OpenLog;
use super::{Backend, lock};
use crate::error::Error;

/// The purge that is waiting for a snapshot mark, if any. It changes only while the log is locked.
#[derive(Debug, Default)]
pub(super) struct DeferredPurge {
    purge: Option<EntryId>,
    /// The writers that wait for the purge. Dropping a sender tells its writer that no mark will
    /// come.
    waiting: Vec<oneshot::Sender<()>>,
    /// The number of open state machines that mark snapshots. `None` until the first one is opened.
    machines: Option<usize>,
}

impl DeferredPurge {
    /// Returns the deferred purge if a snapshot at `index` covers it.
    pub(super) fn covered_by(&self, index: Index) -> Option<EntryId> {
        self.purge.filter(|purge| purge.index <= index)
    }

    /// Records that the log is purged through `index`, and wakes the writers if that covers the
    /// deferred purge.
    pub(super) fn done(&mut self, index: Index) {
        if self.covered_by(index).is_some() {
            self.purge = None;
            for waiting in self.waiting.drain(..) {
                // The send fails only if the writer was cancelled.
                let _ = waiting.send(());
            }
        }
    }
}

/// A state machine's handle to the backend. While one exists, a snapshot mark may still arrive.
#[cfg(feature = "v0_9-plain")]
#[derive(Debug)]
pub(crate) struct MachineHandle(OpenLog);

#[cfg(feature = "v0_9-plain")]
impl MachineHandle {
    pub(crate) fn new(backend: &OpenLog) -> Self {
        let mut deferred = backend.deferred();
        deferred.machines = Some(deferred.machines.unwrap_or(0) + 1);
        drop(deferred);
        Self(backend.clone())
    }
}

#[cfg(feature = "v0_9-plain")]
impl std::ops::Deref for MachineHandle {
    type Target = OpenLog;

    fn deref(&self) -> &OpenLog {
        &self.0
    }
}

#[cfg(feature = "v0_9-plain")]
impl Drop for MachineHandle {
    fn drop(&mut self) {
        let mut deferred = self.0.deferred();
        deferred.machines = deferred.machines.map(|open| open - 1);
        if deferred.machines == Some(0) {
            deferred.waiting.clear();
        }
    }
}

impl Backend {
    /// Returns the last purged id and the last log id. They are equal if the log is empty.
    pub(crate) fn ids(&self) -> (Option<EntryId>, Option<EntryId>) {
        // Only the mark of a snapshot can be written meanwhile, and its trim is the deferred purge.
        // With the purge read first, the result is the same before and after that write.
        let purge = self.deferred().purge;
        let log = self.state();
        let last = self.reader.last_id();
        match purge {
            None => (log.prev_id(), last),
            deferred => {
                let after_purge = last
                    .filter(|last| deferred.is_some_and(|deferred| deferred.index < last.index));
                (deferred, after_purge.or(deferred))
            }
        }
    }

    /// Removes the applied entries through `id`, and records `id` as the last purged id. If `id` is
    /// past the end, the log continues after it. If the log has a different entry at that index,
    /// that entry and all later ones conflict with the committed history and are removed too.
    ///
    /// DURABILITY: synced only if openraft would not repeat the purge after a crash. It follows the
    /// mark of the snapshot that covers it, so it cannot become durable without that.
    pub(crate) async fn purge(self: &Arc<Self>, id: EntryId) -> Result<(), Error> {
        // A purge of written entries may free the space for which the queued ones wait.
        if !self.state().id_at(id.index).is_ok_and(|found| found == id) {
            if let Some(written) = self.last_written_before_queued(id) {
                self.purge_or_defer(written, false).await?;
            }
            self.wait_for_queue().await?;
        }
        let must_sync = first_of_later_leader(self.state(), id).is_some();
        let ticket = self.purge_or_defer(id, false).await?;
        if must_sync {
            self.wait_durable(ticket).await?;
        }
        Ok(())
    }

    /// Returns the last written id if the entry `id` is queued, which shows that both are committed.
    fn last_written_before_queued(&self, id: EntryId) -> Option<EntryId> {
        let indexes = id.index..id.index.saturating_add(1);
        let is_queued = self.reader.queue().entries(indexes).iter().any(|entry| entry.id == id);
        self.state().last_id().filter(|last| is_queued && last.index < id.index)
    }

    /// At the start of a state machine, repeats the purge for its snapshot `id` if openraft would not.
    pub(super) fn repeat_purge(&self, id: EntryId) -> Result<(), Error> {
        let log = self.state();
        if log.next_log_index() <= id.index && first_of_later_leader(log, id).is_some() {
            // DURABILITY: needs no sync. If a crash loses it, the next start repeats it.
            self.with_log(|log| log.write(Batch::new().trim_through(id)))?;
        }
        Ok(())
    }

    /// Drops the uncommitted entries if openraft's first append, at `index`, would leave a gap. The
    /// application's own snapshot then covers them, but its id is unknown here. The append fails,
    /// and the next start finds a log that ends before the snapshot.
    pub(super) async fn expose_missed_purge(self: &Arc<Self>, index: Index) -> Result<(), Error> {
        if index <= self.state().next_log_index() {
            return Ok(());
        }
        tracing::warn!(index, "a crash has interrupted the purge for a snapshot; restart the node");
        self.truncate_after(self.committed()?.map(|id| id.index)).await
    }

    /// As [`purge`](Self::purge), for a snapshot whose installation may still fail.
    #[cfg(feature = "v0_9-plain")]
    pub(crate) async fn purge_after_install(self: &Arc<Self>, id: EntryId) -> Result<(), Error> {
        self.wait_for_queue().await?;
        self.finish_purge().await?;
        // The purge itself must wait, but these entries are useless even if the installation fails.
        let conflict = first_of_later_leader(self.state(), id);
        if let Some(index) = conflict {
            self.truncate_after(index.checked_sub(1)).await?;
        }
        self.purge_or_defer(id, true).await.map(drop)
    }

    /// Performs a purge that was deferred until the next write.
    async fn finish_purge(self: &Arc<Self>) -> Result<(), Error> {
        self.finish_purge_through(Index::MAX).await
    }

    /// As `finish_purge`, if a snapshot that was installed through `index` covers the purge.
    pub(crate) async fn finish_purge_through(self: &Arc<Self>, index: Index) -> Result<(), Error> {
        let due = {
            let deferred = self.deferred();
            if deferred.machines.is_some() {
                // The batch that marks the snapshot performs the purge.
                return Ok(());
            }
            deferred.covered_by(index)
        };
        let Some(id) = due else { return Ok(()) };
        self.purge(id).await
    }

    async fn purge_or_defer(
        self: &Arc<Self>,
        id: EntryId,
        is_installing: bool,
    ) -> Result<Ticket, Error> {
        let purge = move |backend: &Arc<Self>, log: &mut Log| {
            let mut batch = Batch::new();
            match log.id_at(id.index) {
                Err(LogError::Trimmed { first, .. }) if first.checked_sub(1) != Some(id.index) => {
                    return Ok(log.written());
                }
                Ok(found) if found != id => {
                    batch.trim_tail(id.index);
                }
                _ => {}
            }
            let has_own_machine = backend.deferred().machines.is_none();
            let marked = log.snapshot_mark().is_some_and(|mark| mark.id.index >= id.index);
            if marked || (has_own_machine && !is_installing) {
                log.write(batch.trim_through(id))?;
                backend.deferred().done(id.index);
            } else {
                log.write(&batch)?;
                let mut deferred = backend.deferred();
                deferred.purge =
                    deferred.purge.filter(|deferred| deferred.index > id.index).or(Some(id));
                backend.reader.hide(id.index);
            }
            Ok(log.written())
        };
        self.write_with(purge).await
    }

    /// Waits for the deferred purge if the log ends before both the purge and `index`, because a
    /// write at `index` is invalid until then.
    pub(super) async fn wait_for_purge(self: &Arc<Self>, index: Index) -> Result<(), Error> {
        self.finish_purge().await?;
        let purged = {
            let mut deferred = self.deferred();
            let Some(purge) = deferred.purge else { return Ok(()) };
            let last = self.state().last_id();
            if last.is_some_and(|last| last.index >= purge.index.min(index)) {
                return Ok(());
            }
            if deferred.machines == Some(0) {
                return Err(Error::Closed);
            }
            let (sender, purged) = oneshot::channel();
            deferred.waiting.push(sender);
            purged
        };
        purged.await.map_err(|_| Error::Closed)
    }

    pub(super) fn deferred(&self) -> MutexGuard<'_, DeferredPurge> {
        lock(&self.deferred)
    }
}

/// The first entry before the committed entry `id` that a later leader has written. It conflicts with
/// the committed history.
fn first_of_later_leader(log: &LogReader, id: EntryId) -> Option<Index> {
    let is_later = |index: &Index| {
        log.id_at(*index).is_ok_and(|found| (found.term, found.tag) > (id.term, id.tag))
    };
    (log.first_log_index()..log.next_log_index().min(id.index)).rev().take_while(is_later).last()
}
