//! Writes the state machine's snapshots, marks them in the log, and tracks the current one.
//!
//! INVARIANT: neither the mark nor the current snapshot reverts to an older one. openraft runs a
//! builder as a detached task, which may finish after a newer snapshot was installed and the log
//! was purged.

use std::{
    io,
    sync::{Arc, MutexGuard, PoisonError},
};

use hardlog::{Batch, EntryId, SnapshotMark, SnapshotReader, SnapshotWriter};

use super::{Backend, STAGED_SNAPSHOT};
use crate::{error::Error, pool::Pool};

impl Backend {
    #[cfg(feature = "v0_10")]
    pub(crate) fn snapshots(&self) -> &hardlog::SnapshotStore {
        &self.snapshots
    }

    /// Whether the current snapshot is newer than `id`.
    pub(crate) fn is_outdated(&self, id: EntryId) -> bool {
        self.current().is_some_and(|current| id.index < current.index)
    }

    /// Writes a snapshot and marks it in the log; both are durable on return. Does nothing if the
    /// snapshot is outdated.
    pub(crate) async fn store_snapshot(
        self: &Arc<Self>,
        id: EntryId,
        meta: Vec<u8>,
        fill: impl FnOnce(&mut SnapshotWriter) -> io::Result<()> + Send + 'static,
    ) -> Result<(), Error> {
        if self.is_outdated(id) {
            return Ok(());
        }
        let mark = self.offload(Pool::Snapshot, move |backend| {
            let mut writer = backend.snapshots.begin(id, &meta)?;
            fill(&mut writer).map_err(Error::App)?;
            Ok::<_, Error>(writer.commit()?)
        });
        self.mark_snapshot(mark.await??).await
    }

    /// Marks a stored snapshot, performs the deferred purge that it covers, and waits until both
    /// are durable. Does not replace the mark of a newer snapshot.
    pub(crate) async fn mark_snapshot(self: &Arc<Self>, mark: SnapshotMark) -> Result<(), Error> {
        let index = mark.id.index;
        let ticket = self.write_with(move |backend, log, write| {
            if log.snapshot_mark().is_some_and(|newest| index < newest.id.index) {
                return Ok(log.written());
            }
            let mut deferred = backend.deferred();
            let mut batch = Batch::new();
            batch.mark_snapshot(mark);
            if let Some(purge) = deferred.covered_by(index) {
                batch.trim_through(purge);
            }
            let ticket = write(log, &batch)?;
            deferred.done(index);
            Ok(ticket)
        });
        self.wait_durable(ticket.await?).await?;
        self.make_current(mark.id);
        Ok(())
    }

    /// Verifies the marked snapshot by reading it completely, makes it current and opens it. If it
    /// is corrupt, falls back to an older snapshot that the log's entries continue.
    pub(crate) fn restore_snapshot(&self) -> Result<Option<SnapshotReader>, Error> {
        let Some(mark) = self.log().snapshot_mark() else { return Ok(None) };
        let first = self.log().first_log_index();
        let id_at = |index| self.log().id_at(index).ok();
        let mut info = self.snapshots.usable_matching(mark.id, first, id_at)?;
        if info.id == STAGED_SNAPSHOT {
            // Unverified data is no fallback; report what is wrong with the marked snapshot.
            info = self.snapshots.verify(mark.id)?;
        }
        self.repeat_purge(info.id)?;
        *self.current() = Some(info.id);
        self.current_snapshot()
    }

    /// Opens the current snapshot.
    pub(crate) fn current_snapshot(&self) -> Result<Option<SnapshotReader>, Error> {
        loop {
            let Some(id) = *self.current() else { return Ok(None) };
            match self.snapshots.open(id) {
                // A newer snapshot became current, and the log deleted this file.
                Err(_) if *self.current() != Some(id) => {}
                // The log can also delete it before `mark_snapshot` has made the newer one current.
                Err(hardlog::Error::Io { source, .. })
                    if source.kind() == io::ErrorKind::NotFound && self.follow_mark(id) => {}
                opened => return Ok(Some(opened?)),
            }
        }
    }

    /// Makes the marked snapshot current if it is newer than `deleted`, and returns whether it is.
    fn follow_mark(&self, deleted: EntryId) -> bool {
        let newer = self.log().snapshot_mark().filter(|mark| mark.id.index > deleted.index);
        newer.inspect(|mark| self.make_current(mark.id)).is_some()
    }

    fn make_current(&self, id: EntryId) {
        let mut current = self.current();
        if current.is_none_or(|current| current.index <= id.index) {
            *current = Some(id);
        }
    }

    fn current(&self) -> MutexGuard<'_, Option<EntryId>> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether reading the current snapshot has failed in a way that a new file can remedy. Logs that.
pub(crate) fn must_replace<T>(read: &Result<T, Error>) -> bool {
    let Err(Error::Log(error)) = read else { return false };
    if !error.is_shortage() {
        tracing::warn!(%error, "cannot send the snapshot; replacing it with a new one");
    }
    !error.is_shortage()
}

#[cfg(test)]
mod tests {
    use hardlog::{Log, Options};

    use super::*;

    #[test]
    fn a_marked_snapshot_replaces_the_current_one_once_that_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options::new().segment_size(1 << 20).background(false).snapshots_kept(1);
        let backend = Backend::new(Log::create(dir.path().join("log"), options).unwrap(), true);
        let mark = |index| {
            let mark = backend.snapshots.begin(EntryId::new(index, 1), b"").unwrap().commit();
            backend.log().mark_snapshot(mark.unwrap()).unwrap();
            backend.log().reclaim().unwrap();
        };
        mark(1);
        assert_eq!(backend.restore_snapshot().unwrap().unwrap().id().index, 1);
        mark(2);
        assert_eq!(backend.current_snapshot().unwrap().unwrap().id().index, 2);
    }
}
