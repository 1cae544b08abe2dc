//! Writes the state machine's snapshots, marks them in the log, and tracks the current one.
//!
//! INVARIANT: neither the mark nor the current snapshot reverts to an older one. openraft runs a
//! builder as a detached task, which may finish after a newer snapshot was installed and the log
//! was purged.

use std::{
    io::{self, Write},
    sync::{Arc, MutexGuard},
};

use hardlog::{
    Batch, EntryId, SnapshotMark, SnapshotReader, internal::OpenraftSlots, snapshot::SnapshotWriter,
};

use super::{Backend, OpenLog, lock};
use crate::{error::Error, pool::Pool};

impl OpenLog {
    /// Writes a snapshot and marks it in the log; both are durable on return. Does nothing if the
    /// snapshot is outdated. After a shortage, `fill` is called again for a new file.
    pub(crate) async fn store_snapshot(
        &self,
        id: EntryId,
        meta: Vec<u8>,
        mut fill: impl FnMut(&mut dyn Write) -> io::Result<()> + Send + 'static,
    ) -> Result<(), Error> {
        // A close waits for this job, even if its caller is cancelled.
        let backend = self.clone();
        let stored = self.runner.run(Pool::Snapshot, move || {
            if backend.is_outdated(id) {
                return Ok(None);
            }
            let mut output = Output { file: backend.snapshots.begin(id, &meta)?, shortage: None };
            let filled = fill(&mut output);
            if let Some(shortage) = output.shortage {
                return Err(shortage.into());
            }
            filled.map_err(Error::App)?;
            Ok(Some(output.file.commit()?))
        });
        let Some(mark) = stored.await? else { return Ok(()) };
        self.mark_snapshot(mark).await
    }
}

/// Remembers a shortage, which the application's serializer may turn into any other error.
struct Output {
    file: SnapshotWriter,
    shortage: Option<hardlog::Error>,
}

impl Output {
    fn record(&mut self, error: io::Error) -> io::Error {
        let error = hardlog::Error::from(error);
        if !error.is_shortage() {
            return error.into();
        }
        let copy = io::Error::other(error.to_string());
        self.shortage = Some(error);
        copy
    }
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes).map_err(|error| self.record(error))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush().map_err(|error| self.record(error))
    }
}

impl Backend {
    #[cfg(feature = "v0_10")]
    pub(crate) fn snapshots(&self) -> &hardlog::SnapshotStore {
        &self.snapshots
    }

    /// Whether the current snapshot is newer than `id`.
    pub(crate) fn is_outdated(&self, id: EntryId) -> bool {
        self.current().is_some_and(|current| id.index < current.index)
    }

    /// Runs `read`, which does not change the log, on a worker. It runs again after a shortage.
    pub(crate) async fn read_with<T: Send + 'static>(
        self: &Arc<Self>,
        pool: Pool,
        read: impl Fn(&Self) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let backend = Arc::clone(self);
        self.runner.run(pool, move || read(&backend)).await
    }

    /// Marks a stored snapshot, performs the deferred purge that it covers, and waits until both
    /// are durable. Does not replace the mark of a newer snapshot.
    pub(crate) async fn mark_snapshot(self: &Arc<Self>, mark: SnapshotMark) -> Result<(), Error> {
        let index = mark.id.index;
        let ticket = self.write_with(move |backend, log| {
            if log.snapshot_mark().is_some_and(|newest| index < newest.id.index) {
                return Ok(log.written());
            }
            let mut batch = Batch::new();
            batch.mark_snapshot(mark);
            if let Some(purge) = backend.deferred().covered_by(index) {
                batch.trim_through(purge);
            }
            let ticket = log.write(&batch)?;
            backend.deferred().done(index);
            Ok(ticket)
        });
        self.wait_durable(ticket.await?).await?;
        self.make_current(mark.id);
        Ok(())
    }

    /// Verifies the marked snapshot by reading it completely, makes it current and opens it. If it
    /// is corrupt, falls back to an older snapshot that the log's entries continue.
    pub(crate) fn restore_snapshot(&self) -> Result<Option<SnapshotReader>, Error> {
        let Some(mark) = self.state().snapshot_mark() else { return Ok(None) };
        let first = self.state().first_log_index();
        let id_at = |index| self.state().id_at(index).ok();
        let mut info = self.snapshots.usable_matching(mark.id, first, id_at)?;
        if info.id == OpenraftSlots::STAGED_SNAPSHOT {
            // Unverified data is no fallback; report what is wrong with the marked snapshot.
            info = self.snapshots.verify(mark.id)?;
        }
        self.repeat_purge(info.id)?;
        *self.current() = Some(info.id);
        self.current_snapshot()
    }

    /// Opens the current snapshot. Blocks on the disk.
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
        let newer = self.state().snapshot_mark().filter(|mark| mark.id.index > deleted.index);
        newer.inspect(|mark| self.make_current(mark.id)).is_some()
    }

    fn make_current(&self, id: EntryId) {
        let mut current = self.current();
        if current.is_none_or(|current| current.index <= id.index) {
            *current = Some(id);
        }
    }

    fn current(&self) -> MutexGuard<'_, Option<EntryId>> {
        lock(&self.current)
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
    use crate::runner::Mode;

    #[test]
    fn a_marked_snapshot_replaces_the_current_one_once_that_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options::new().segment_size(1 << 20).background(false).snapshots_kept(1);
        let log = Log::create(dir.path().join("log"), options).unwrap();
        let backend = OpenLog::new(log, Mode::Inline, |_| unreachable!("nothing waits"));
        let mark = |index| {
            let mark = backend.snapshots.begin(EntryId::new(index, 1), b"").unwrap().commit();
            backend.lock().mark_snapshot(mark.unwrap()).unwrap();
            backend.lock().reclaim().unwrap();
        };
        mark(1);
        assert_eq!(backend.restore_snapshot().unwrap().unwrap().id().index, 1);
        mark(2);
        assert_eq!(backend.current_snapshot().unwrap().unwrap().id().index, 2);
    }
}
