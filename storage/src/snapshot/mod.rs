//! The SnapshotStore: whole states of the application, each in one file beside the log.
//!
//! ```text
//!  begin ─▶ SnapshotWriter ──▶ ….snap.0.part ── commit: trailer, sync, rename, sync dir ──▶ ….snap
//!  receive ─▶ SnapshotReceiver ──┘                          then: the mark, in a batch of the log
//!  open ─▶ SnapshotReader (Read + Seek), each chunk verified first
//! ```
//!
//! An unfinished file lies in `snapshots/` too, since that may be another disk than the log's. Its
//! name is none of a snapshot, and the next open of the log removes it.
//!
//! Above: `log`, which decides what counts: only the newest snapshot that it has *marked*, and which
//! calls [`SnapshotStore::remove_older`] once the mark can no longer be lost; and the embedder, who
//! streams bytes in and out. Below: the `Fs`.
//!
//! INVARIANT: a file under its final name is complete and was synced before; it is never changed.
//! INVARIANT: names are made from group, index and term, never from anything that a peer or a file says.
//! It does not know what a snapshot means, keeps no list in memory, and takes no lock: every call
//! looks at the directory.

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

/// Names that are tried for an unfinished file before its creation fails.
const NAME_TRIES: u32 = 1000;

/// The snapshots of one log. Cheap to clone; any thread may use it.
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
    /// Numbers the unfinished files.
    begun: AtomicU64,
    permit: WritePermit,
}

/// Group, index and term that the name of a snapshot says, and the length of its file.
type SnapshotName = (GroupNumber, Index, Term, u64);

/// What is known of one snapshot file.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SnapshotInfo {
    /// Last entry that the snapshot covers; with tag 0 where only the file name is to be believed.
    pub id: EntryId,
    /// What stands beside the payload.
    pub meta: Bytes,
    /// Payload bytes; 0 where the file is damaged.
    pub len: u64,
    /// Bytes of the file.
    pub file_len: u64,
    /// The mark that `commit` returned for this file; `None` where the file is damaged.
    pub mark: Option<SnapshotMark>,
    /// Why the file cannot be used, if so.
    pub damage: Option<Arc<Error>>,
}

impl SnapshotStore {
    /// The snapshots of the log `log_id` in `fs`, whose directories exist.
    #[must_use]
    pub fn new(fs: Arc<dyn Fs>, log_id: LogId, options: &Options) -> Self {
        let (chunk_size, omit_sync) = (options.snapshot_chunk, options.omit_sync);
        let chunk_size = chunk_size.clamp(format::CHUNK_MIN, format::CHUNK_MAX);
        let (begun, permit) = (AtomicU64::new(0), WritePermit::default());
        let inner = StoreInner { fs, log_id, group: 0, chunk_size, omit_sync, begun, permit };
        Self { inner: Arc::new(inner) }
    }

    /// The permit that this store shares with its clones, group stores and writers.
    pub(crate) fn permit(&self) -> &WritePermit {
        &self.inner.permit
    }

    /// The snapshots of the group with this number, in a directory of many. This store is that of the log which
    /// every directory has.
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
                begun: AtomicU64::new(0),
                permit: self.permit().clone(),
            }),
        }
    }

    /// Begins a snapshot of everything up to the entry `id`, with `meta` (at most
    /// [`SNAPSHOT_META_MAX`] bytes) beside it.
    ///
    /// # Errors
    /// `TooLarge` for the metadata; `Invalid` for an index beyond `INDEX_MAX`; `Io` and `Full`.
    pub fn begin(&self, id: EntryId, meta: &[u8]) -> Result<SnapshotWriter> {
        SnapshotWriter::begin(self.inner.clone(), id, meta)
    }

    /// Begins to receive a snapshot from a peer. The file that results is this log's own.
    ///
    /// # Errors
    /// As [`SnapshotStore::begin`], and `Full` where the announced bytes exceed the free space:
    /// nothing was written then.
    pub fn receive(&self, offer: SnapshotOffer) -> Result<SnapshotReceiver> {
        let fs = &self.inner.fs;
        let path = || fs.root().join(Dir::Snapshots.name());
        let free = match fs.free_space_in(Dir::Snapshots) {
            // Removed by somebody: it is made again with the first file.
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

    /// Opens the snapshot `id`. Head, metadata and trailer are verified now, each chunk when it is
    /// read.
    ///
    /// # Errors
    /// `Io` of kind `NotFound` where there is none; `Corrupt` where it is damaged, cut short, or of
    /// another log; `NewerFormat`.
    pub fn open(&self, id: EntryId) -> Result<SnapshotReader> {
        let reader = self.open_named(id.index, id.term)?;
        if reader.id() == id {
            return Ok(reader);
        }
        // Same index and term, another tag: not the snapshot that was asked for.
        let path = self.inner.path(&self.inner.name(id.index, id.term));
        Err(Error::Io { op: "open", path, source: io::ErrorKind::NotFound.into() })
    }

    /// Reads the snapshot `id` whole and verifies every checksum.
    ///
    /// # Errors
    /// As [`SnapshotStore::open`]; nothing is kept about it.
    pub fn verify(&self, id: EntryId) -> Result<SnapshotInfo> {
        let mut reader = self.open(id)?;
        reader.verify()?;
        Ok(reader.info())
    }

    /// All snapshot files, oldest first: marked, unmarked and damaged ones. Heads and trailers are
    /// verified, chunks are not.
    ///
    /// # Errors
    /// `Io` where the directory cannot be listed. What is wrong with one file stands in its row.
    pub fn list(&self) -> Result<Vec<SnapshotInfo>> {
        let rows = self.names()?.into_iter().filter_map(|(index, term, file_len)| {
            match self.open_named(index, term) {
                Ok(reader) => Some(reader.info()),
                // Removed since the directory was listed.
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

    /// The snapshot to restore from: the marked one if it verifies, else the newest older one that
    /// does *and* that the log reaches back to (`log_first` ≤ its index + 1). An unmarked newer
    /// file never counts.
    ///
    /// The file is not compared with the mark's size and checksum: a snapshot of the same entry may
    /// have been taken again, and its new mark been lost.
    ///
    /// # Errors
    /// What is wrong with the marked one, where no other serves: `Corrupt` (also where it is
    /// missing), `NewerFormat`, `Io`.
    pub fn usable(&self, marked: EntryId, log_first: Index) -> Result<SnapshotInfo> {
        let wrong = match self.verify(marked) {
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
        Err(wrong)
    }

    /// Removes the files older than the newest marked snapshot, oldest first, but keeps as many as
    /// make `kept` together with it (1 keeps none). Newer files stay: they may be an install under
    /// way. Returns how many went.
    ///
    /// Only for the log, once a synced marker states the batch with the mark durable.
    ///
    /// # Errors
    /// `Io`; some may be gone then.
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

    /// Removes what writers left that were cut off, and returns what went. What cannot be removed stays,
    /// with a warning.
    ///
    /// Only for the log, while it is being opened: it would remove what another writer is at.
    #[must_use]
    pub fn remove_unfinished(&self) -> Vec<String> {
        let found = directory::list(&*self.inner.fs, Dir::Snapshots).unwrap_or_else(|e| {
            tracing::warn!(error = %e, "unfinished snapshots are not looked for");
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
                    tracing::warn!(name, error = %e, "an unfinished snapshot could not be removed");
                }
            }
        }
        removed
    }

    /// Index, term and file length of all snapshot files, oldest first.
    fn names(&self) -> Result<Vec<(Index, Term, u64)>> {
        let names =
            self.inner.names()?.into_iter().filter(|(group, ..)| *group == self.inner.group);
        Ok(names.map(|(_, index, term, len)| (index, term, len)).collect())
    }

    /// Opens by name; a head that names another entry than the file does is damage.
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

    /// The snapshot files of all groups, in order.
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

    /// Removes a snapshot that counts for nothing.
    fn remove(&self, name: &str) -> Result<()> {
        // DURABILITY: no directory sync. Where the name comes back after a power cut, it still counts for
        // nothing, and goes with the next removal.
        match self.permit.run(|| self.fs.unlink(Dir::Snapshots, name)) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                Err(Error::io("unlink", self.path(name), e))
            }
            _ => Ok(()),
        }
    }

    /// Where a snapshot file is, for messages.
    fn path(&self, name: &str) -> PathBuf {
        self.fs.root().join(Dir::Snapshots.name()).join(name)
    }

    /// A new file beside the snapshots, on the disk where it will stay, under a name that nobody has
    /// and that is none of a snapshot.
    fn create(&self, id: EntryId) -> Result<(Arc<dyn File>, String)> {
        let snapshot = self.name(id.index, id.term);
        let mut tries = 0;
        loop {
            let number = self.begun.fetch_add(1, Ordering::Relaxed);
            let name = layout::unfinished_name(&snapshot, number);
            tries += 1;
            match self.permit.run(|| self.fs.create(Dir::Snapshots, &name)) {
                Ok(file) => return Ok((file, name)),
                // A leftover whose unlink failed, or another store's: the next number is free.
                Err(e) if e.kind() == io::ErrorKind::AlreadyExists && tries < NAME_TRIES => {}
                Err(e) => return Err(Error::io("create", self.path(&name), e)),
            }
        }
    }
}
