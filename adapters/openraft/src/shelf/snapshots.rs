//! The snapshots of the state machine: written, marked in the log, and given to openraft.
//!
//! Above: the state machines and their builders. Below: `hardlog::SnapshotStore`, the log's mark.
//!
//! INVARIANT: neither the mark nor the current snapshot goes back. openraft runs a builder as a task
//! and does not wait for it: it may end after a newer snapshot was installed and the log purged.

use std::{
    io,
    sync::{Arc, MutexGuard, PoisonError},
};

use hardlog::{Batch, EntryId, SnapshotMark, SnapshotReader, SnapshotWriter};

use super::{STAGED_SNAPSHOT, Shelf};
use crate::{error::Error, pool::Pool};

impl Shelf {
    #[cfg(feature = "v0_10")]
    pub(crate) fn snapshots(&self) -> &hardlog::SnapshotStore {
        &self.snapshots
    }

    /// Whether a snapshot of a later state is there: then one of `id` is of no use.
    pub(crate) fn is_outdated(&self, id: EntryId) -> bool {
        self.current().is_some_and(|current| id.index < current.index)
    }

    /// Writes a snapshot and marks it in the log; both are durable when this returns. Does nothing
    /// where it is outdated.
    pub(crate) async fn keep_snapshot(
        self: &Arc<Self>,
        id: EntryId,
        meta: Vec<u8>,
        fill: impl FnOnce(&mut SnapshotWriter) -> io::Result<()> + Send + 'static,
    ) -> Result<(), Error> {
        if self.is_outdated(id) {
            return Ok(());
        }
        let mark = self.offload(Pool::Snapshot, move |shelf| {
            let mut writer = shelf.snapshots.begin(id, &meta)?;
            fill(&mut writer).map_err(Error::App)?;
            Ok::<_, Error>(writer.commit()?)
        });
        self.mark_snapshot(mark.await??).await
    }

    /// Marks a snapshot that lies in the store, and purges what waited for that; durable when this
    /// returns. One that is older than the marked one is left alone.
    pub(crate) async fn mark_snapshot(self: &Arc<Self>, mark: SnapshotMark) -> Result<(), Error> {
        let index = mark.id.index;
        let ticket = self.step(move |shelf, log, write| {
            if log.snapshot_mark().is_some_and(|newest| index < newest.id.index) {
                return Ok(log.written());
            }
            let mut held = shelf.held();
            let mut batch = Batch::new();
            batch.snapshot_mark(mark);
            if let Some(purge) = held.until(index) {
                batch.trim_through(purge);
            }
            let ticket = write(log, &batch)?;
            held.done(index);
            Ok(ticket)
        });
        self.durable(ticket.await?).await?;
        let mut current = self.current();
        if current.is_none_or(|current| current.index <= index) {
            *current = Some(mark.id);
        }
        Ok(())
    }

    /// The snapshot that the log marks, or an older one that serves where that one is damaged. Reads
    /// the file whole. It is the current one then.
    pub(crate) fn restore_snapshot(&self) -> Result<Option<SnapshotReader>, Error> {
        let Some(mark) = self.log().snapshot_mark() else { return Ok(None) };
        let mut info = self.snapshots.usable(mark.id, self.log().first_log_index())?;
        if info.id == STAGED_SNAPSHOT {
            // Unverified data is no fallback; report what is wrong with the marked snapshot.
            info = self.snapshots.verify(mark.id)?;
        }
        *self.current() = Some(info.id);
        self.current_snapshot()
    }

    /// Opens the current snapshot.
    pub(crate) fn current_snapshot(&self) -> Result<Option<SnapshotReader>, Error> {
        loop {
            let Some(id) = *self.current() else { return Ok(None) };
            match self.snapshots.open(id) {
                // The log has removed it: a newer one has come in its place.
                Err(_) if *self.current() != Some(id) => {}
                opened => return Ok(Some(opened?)),
            }
        }
    }

    fn current(&self) -> MutexGuard<'_, Option<EntryId>> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
