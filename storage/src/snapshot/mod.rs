//! Stores snapshots of the application's state, one per file, in the log's `snapshots/` directory.
//!
//! ```text
//!  begin ─▶ SnapshotWriter ──▶ ….snap.0.part ── commit: trailer, sync, rename, sync dir ──▶ ….snap
//!  receive ─▶ SnapshotReceiver ──┘                          then: write the mark to the log
//!  open ─▶ SnapshotReader (Read + Seek), which verifies each chunk before returning it
//! ```
//!
//! Unfinished files are also in `snapshots/`, because it may be on a different disk from the log.
//! Their names cannot be mistaken for snapshots, and opening the log removes them.
//!
//! The current snapshot is the newest one that is *marked*, that is, recorded in the log with a
//! [`SnapshotMark`]. The log deletes older ones once a crash can no longer lose that mark. The
//! store treats payloads as opaque, caches no list of files and takes no directory lock.
//!
//! INVARIANT: a file with its final name is complete, was synced before the rename, and is never
//! modified.
//!
//! INVARIANT: file names are formatted from the group, index and term. They never include a string
//! from a peer or a file.

pub(crate) mod format;
mod reader;
mod receiver;
#[cfg(test)]
mod tests;
mod writer;

use std::{
    io,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;

pub use self::{
    format::SNAPSHOT_META_MAX,
    reader::SnapshotReader,
    receiver::{SnapshotOffer, SnapshotReceiver},
    writer::SnapshotWriter,
};
use crate::{
    batch::{SnapshotMark, groups::GroupNumber},
    directory::{self, WritePermit},
    entry::{EntryId, Index, LogId, Term},
    error::{Error, Evidence, Reason, Result},
    fs::{Dir, File, Found, Fs, Kind, SyncPoint},
    group::retention::ObsoleteSnapshots,
    layout::{self, Classified, classify},
    options::Options,
};

/// The number of temporary names to try before creating a file fails.
const NAME_TRIES: u32 = 1000;

/// The snapshots of one log. The store is cheap to clone and can be used from any thread.
///
/// After the log is closed or dropped, its store can still read snapshots but cannot modify them.
#[derive(Clone, Debug)]
pub struct SnapshotStore {
    inner: Arc<StoreInner>,
}

#[derive(Debug)]
pub(crate) struct StoreInner {
    fs: Arc<dyn Fs>,
    log_id: LogId,
    group: GroupNumber,
    chunk_size: u32,
    omit_sync: Option<SyncPoint>,
    /// The number to use in the name of the next unfinished file.
    next_part: AtomicU64,
    permit: WritePermit,
}

/// The group, index and term from a snapshot's file name, and the file's length.
type SnapshotName = (GroupNumber, Index, Term, u64);

/// A description of one snapshot file.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SnapshotInfo {
    /// The last entry that the snapshot covers. If the file is damaged, the index and term come
    /// from its name and the tag is 0.
    pub id: EntryId,
    /// The application's metadata, as passed to [`SnapshotStore::begin`].
    pub meta: Bytes,
    /// The payload length in bytes, or 0 if the file is damaged.
    pub len: u64,
    /// The file length in bytes.
    pub file_len: u64,
    /// The mark that `commit` returned for this file, or `None` if the file is damaged.
    pub mark: Option<SnapshotMark>,
    /// The error that makes the file unusable, if any.
    pub damage: Option<Arc<Error>>,
}

impl SnapshotStore {
    /// Creates a store for the log `log_id` in `fs`. The log's directories must already exist.
    #[must_use]
    pub fn new(fs: Arc<dyn Fs>, log_id: LogId, options: &Options) -> Self {
        let (chunk_size, omit_sync) = (options.snapshot_chunk, options.omit_sync);
        let chunk_size = chunk_size.clamp(format::CHUNK_MIN, format::CHUNK_MAX);
        let (next_part, permit) = (AtomicU64::new(0), WritePermit::default());
        let inner = StoreInner { fs, log_id, group: 0, chunk_size, omit_sync, next_part, permit };
        Self { inner: Arc::new(inner) }
    }

    /// The permit that this store shares with its clones, group stores and writers.
    pub(crate) fn permit(&self) -> &WritePermit {
        &self.inner.permit
    }

    /// Returns the store for the group with internal number `group`. Call this on the store of
    /// group 0, the log that every directory has.
    #[must_use]
    pub fn of_group(&self, group: u32) -> Self {
        if group == 0 {
            return self.clone();
        }
        let StoreInner { fs, log_id, chunk_size, omit_sync, .. } = &*self.inner;
        Self {
            inner: Arc::new(StoreInner {
                fs: Arc::clone(fs),
                log_id: log_id.of_group(group),
                group,
                chunk_size: *chunk_size,
                omit_sync: *omit_sync,
                next_part: AtomicU64::new(0),
                permit: self.permit().clone(),
            }),
        }
    }

    /// Starts writing a snapshot that covers all entries up to and including `id`. `meta` is stored
    /// with the payload and may be up to [`SNAPSHOT_META_MAX`] bytes long.
    ///
    /// # Errors
    /// `TooLarge` if `meta` is too long, `Invalid` if the index exceeds `INDEX_MAX`, and `Io` or
    /// `Full` if the file cannot be written.
    pub fn begin(&self, id: EntryId, meta: &[u8]) -> Result<SnapshotWriter> {
        SnapshotWriter::begin(self.inner.clone(), id, meta)
    }

    /// Starts receiving a snapshot from a peer. The resulting file has this log's id.
    ///
    /// # Errors
    /// As for [`SnapshotStore::begin`]. Also returns `Full`, without writing anything, if the
    /// offered length exceeds the free disk space.
    pub fn receive(&self, offer: SnapshotOffer) -> Result<SnapshotReceiver> {
        let fs = &self.inner.fs;
        let path = || fs.root().join(Dir::Snapshots.name());
        let free = match fs.free_space_in(Dir::Snapshots) {
            // The directory was deleted externally. Creating the first file recreates it.
            Err(e) if e.kind() == io::ErrorKind::NotFound => fs.free_space(),
            other => other,
        };
        let free = free.map_err(|e| Error::io("free space of", path(), e))?;
        if offer.len > free {
            let source = io::Error::from(io::ErrorKind::StorageFull);
            return Err(Error::Full { op: "receive a snapshot into", path: path(), source });
        }
        let writer = self.begin(offer.id, &offer.meta)?;
        Ok(SnapshotReceiver::new(writer, offer))
    }

    /// Opens the snapshot `id` and verifies its header, metadata and trailer. Each chunk is
    /// verified when it is read.
    ///
    /// # Errors
    /// `Io` of kind `NotFound` if the snapshot does not exist; `Corrupt` if it is damaged, is
    /// truncated or belongs to another log; `NewerFormat` if a newer version wrote it.
    pub fn open(&self, id: EntryId) -> Result<SnapshotReader> {
        let reader = self.open_named(id.index, id.term)?;
        if reader.id() == id {
            return Ok(reader);
        }
        // The index and term match but the tag does not, so this is a different snapshot.
        let path = self.inner.path(&self.inner.name(id.index, id.term));
        Err(Error::Io { op: "open", path, source: io::ErrorKind::NotFound.into() })
    }

    /// Reads the entire snapshot `id` and verifies every checksum. The result is not cached.
    ///
    /// # Errors
    /// As for [`SnapshotStore::open`].
    pub fn verify(&self, id: EntryId) -> Result<SnapshotInfo> {
        let mut reader = self.open(id)?;
        reader.verify()?;
        Ok(reader.info())
    }

    /// Lists all snapshot files, oldest first, including unmarked and damaged ones. Verifies their
    /// headers, metadata and trailers, but not their chunks.
    ///
    /// # Errors
    /// `Io` if the directory cannot be listed. An error in one file is reported in
    /// [`SnapshotInfo::damage`].
    pub fn list(&self) -> Result<Vec<SnapshotInfo>> {
        let rows = self.names()?.into_iter().filter_map(|(index, term, file_len)| {
            match self.open_named(index, term) {
                Ok(reader) => Some(reader.info()),
                // The file was deleted after the directory was listed.
                Err(e) if e.is_not_found() => None,
                Err(e) => Some(SnapshotInfo {
                    id: EntryId::new(index, term),
                    meta: Bytes::new(),
                    len: 0,
                    file_len,
                    mark: None,
                    damage: Some(Arc::new(e)),
                }),
            }
        });
        Ok(rows.collect())
    }

    /// Selects and verifies the snapshot to restore from.
    ///
    /// This is the `marked` snapshot if it is intact. Otherwise it is the newest intact older
    /// snapshot from which the log can continue without a gap (`log_first` ≤ its index + 1). A
    /// snapshot newer than the marked one is never selected.
    ///
    /// The file is not compared with the mark's size and checksum, because a snapshot of the same
    /// entry may have replaced it just before a crash lost the new mark.
    ///
    /// # Errors
    /// If no snapshot is usable, returns the error for the marked one: `Corrupt` (also if the file
    /// is missing), `NewerFormat` or `Io`.
    pub fn usable(&self, marked: EntryId, log_first: Index) -> Result<SnapshotInfo> {
        let marked_error = match self.verify(marked) {
            Ok(info) => return Ok(info),
            Err(e) if e.is_not_found() => {
                let path = self.inner.path(&self.inner.name(marked.index, marked.term));
                Error::corrupt(path, 0, Reason::MissingSnapshot, Evidence::Marked)
            }
            Err(e) => e,
        };
        for (index, term, _) in self.names()?.into_iter().rev() {
            // INVARIANT: indexes are at most u64::MAX - 1.
            let older = index < marked.index && log_first <= index.saturating_add(1);
            let verified = older.then(|| {
                let mut reader = self.open_named(index, term)?;
                reader.verify().map(|()| reader.info())
            });
            if let Some(Ok(info)) = verified {
                return Ok(info);
            }
        }
        Err(marked_error)
    }

    /// Deletes snapshots older than `newest_marked`, oldest first, and returns how many it deleted.
    ///
    /// `kept` is the number of snapshots to keep, including the marked one, so 1 deletes all older
    /// files. Newer files are never deleted, because they may be part of an install in progress.
    ///
    /// This is meant for the log itself. It is safe only after a synced marker records the batch
    /// that holds the mark as durable.
    ///
    /// # Errors
    /// `Io`. Some files may already have been deleted.
    pub fn remove_older(&self, newest_marked: EntryId, kept: usize) -> Result<usize> {
        self.remove_obsolete(&[(self.inner.group, Some(newest_marked))].into(), kept)
    }

    /// [`SnapshotStore::remove_older`] for several groups, with one directory listing.
    ///
    /// # Errors
    /// `Io`. A failure in one group does not stop the deletions in the others.
    pub(crate) fn remove_obsolete(
        &self,
        obsolete: &ObsoleteSnapshots,
        kept: usize,
    ) -> Result<usize> {
        let mut removed = Ok(0);
        for of_group in self.inner.names()?.chunk_by(|(a, ..), (b, ..)| a == b) {
            let count = match obsolete.get(&of_group[0].0) {
                Some(Some(newest)) => {
                    let is_older =
                        |(_, i, term, _): &&SnapshotName| (*i, *term) < (newest.index, newest.term);
                    let older = of_group.iter().take_while(is_older).count();
                    older.saturating_sub(kept.saturating_sub(1))
                }
                Some(None) => of_group.len(),
                None => 0,
            };
            let mut names = of_group[..count]
                .iter()
                .map(|(group, index, term, _)| layout::group_snapshot_name(*group, *index, *term));
            let result = names.try_for_each(|name| self.inner.remove(&name));
            removed = result.and(removed).map(|sum| sum + count);
        }
        removed
    }

    /// Deletes the files of interrupted writers and returns their paths relative to the log
    /// directory. Logs a warning for each file that cannot be deleted.
    ///
    /// This is meant for the log itself, while it opens. At any other time it could delete the file
    /// of an active writer.
    #[must_use]
    pub fn remove_unfinished(&self) -> Vec<String> {
        let found = directory::list(&*self.inner.fs, Dir::Snapshots).unwrap_or_else(|e| {
            tracing::warn!(error = %e, "cannot list snapshots; skipping cleanup of partial files");
            Vec::new()
        });
        let mut removed = Vec::new();
        for Found { name, kind, .. } in found {
            let unfinished = classify(Dir::Snapshots, &name) == Classified::Temporary;
            if !unfinished || kind == Kind::Directory {
                continue;
            }
            match self.inner.remove(&name) {
                Ok(()) => removed.push(format!("{}/{name}", Dir::Snapshots.name())),
                Err(e) => {
                    tracing::warn!(name, error = %e, "cannot delete partial snapshot; skipping");
                }
            }
        }
        removed
    }

    /// Returns the index, term and file length of this group's snapshots, oldest first.
    fn names(&self) -> Result<Vec<(Index, Term, u64)>> {
        let names =
            self.inner.names()?.into_iter().filter(|(group, ..)| *group == self.inner.group);
        Ok(names.map(|(_, index, term, len)| (index, term, len)).collect())
    }

    /// Opens a snapshot by name. It is corrupt if its header has a different index or term.
    fn open_named(&self, index: Index, term: Term) -> Result<SnapshotReader> {
        let name = self.inner.name(index, term);
        let reader = SnapshotReader::open(&*self.inner.fs, self.inner.log_id, &name)?;
        let id = reader.id();
        if (id.index, id.term) != (index, term) {
            return Err(reader::damage(self.inner.path(&name), 56, Reason::Snapshot));
        }
        Ok(reader)
    }
}

impl StoreInner {
    fn name(&self, index: Index, term: Term) -> String {
        layout::group_snapshot_name(self.group, index, term)
    }

    /// Lists the snapshot files of all groups, sorted by group, index and term.
    fn names(&self) -> Result<Vec<SnapshotName>> {
        let files = directory::list(&*self.fs, Dir::Snapshots)?.into_iter();
        let files = files.filter(|found| found.kind != Kind::Directory);
        let named = |Found { name, len, .. }: Found| {
            layout::snapshot_of(&name).map(|(group, index, term)| (group, index, term, len))
        };
        let mut names: Vec<SnapshotName> = files.filter_map(named).collect();
        names.sort_unstable();
        Ok(names)
    }

    /// Deletes an obsolete or unfinished snapshot file. A missing file is not an error.
    fn remove(&self, name: &str) -> Result<()> {
        // DURABILITY: no directory sync. If the file reappears after a power loss, it is still
        // obsolete and the next cleanup deletes it.
        match self.permit.run(|| self.fs.unlink(Dir::Snapshots, name)) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                Err(Error::io("unlink", self.path(name), e))
            }
            _ => Ok(()),
        }
    }

    /// Returns the path of a snapshot file, for error messages.
    fn path(&self, name: &str) -> PathBuf {
        self.fs.root().join(Dir::Snapshots.name()).join(name)
    }

    /// Creates a file with an unused temporary name. It is in `snapshots/` so that the final rename
    /// does not cross file systems.
    fn create(&self, id: EntryId) -> Result<(Arc<dyn File>, String)> {
        let snapshot = self.name(id.index, id.term);
        let mut tries = 0;
        loop {
            let number = self.next_part.fetch_add(1, Ordering::Relaxed);
            let name = layout::unfinished_name(&snapshot, number);
            tries += 1;
            match self.permit.run(|| self.fs.create(Dir::Snapshots, &name)) {
                Ok(file) => return Ok((file, name)),
                // The name belongs to a leftover file or another store's writer. Try the next one.
                Err(e) if e.kind() == io::ErrorKind::AlreadyExists && tries < NAME_TRIES => {}
                Err(e) => return Err(Error::io("create", self.path(&name), e)),
            }
        }
    }
}
