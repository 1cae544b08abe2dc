//! Creates, lists, selects and deletes the snapshot files of one log.

use std::{
    io,
    path::PathBuf,
    sync::{Arc, Weak},
};

use bytes::Bytes;

use super::{
    Base, LogStart, SnapshotInfo, SnapshotOffer, SnapshotReader, SnapshotReceiver, SnapshotWriter,
    files::{Listing, SnapshotFiles, names_of},
    format,
    space::{Owner, Reserve},
};
use crate::{
    batch::groups::GroupNumber,
    directory::WritePermit,
    entry::{EntryId, Index, LogId},
    envelope::{Codec, Settings},
    error::{Error, Evidence, Reason, Result},
    fs::{
        Dir, Fs, SyncPoint, lock_unpoisoned,
        reread::{FAILURES_MAX, RETRY_PAUSE},
    },
    group::retention::ObsoleteSnapshots,
    layout::SnapshotName,
    options::{OmittedSync, Options},
};

/// The snapshots of one log. The store is cheap to clone and can be used from any thread.
///
/// [`Log::snapshots`](crate::Log::snapshots) returns it. The module [`snapshot`](crate::snapshot)
/// shows how to send a snapshot to a peer.
///
/// After the log is closed or dropped, its store can still read snapshots but cannot modify them.
#[derive(Clone, Debug)]
pub struct SnapshotStore {
    pub(super) files: Arc<SnapshotFiles>,
    pub(super) log_id: LogId,
    pub(super) group: GroupNumber,
    pub(super) chunk_size: u32,
    pub(super) omitted_sync: OmittedSync,
    /// The directory's codec. If it is `None`, each operation finds it with `settings`.
    pub(super) codec: Option<Codec>,
    pub(super) settings: Settings,
}

impl SnapshotStore {
    /// Creates a store for the log `log_id` in `fs`. The log's directories must already exist.
    ///
    /// For an encrypted log, `options` must include its [keys](Options::keys).
    #[must_use]
    #[doc(hidden)]
    pub fn new(fs: Arc<dyn Fs>, log_id: LogId, options: &Options) -> Self {
        Self::with_files(SnapshotFiles::new(fs, false), log_id, options)
    }

    /// Like [`Self::new`], for the holder of the directory lock, which alone changes the files.
    pub(crate) fn for_owner(fs: Arc<dyn Fs>, log_id: LogId, options: &Options) -> Self {
        Self::with_files(SnapshotFiles::new(fs, true), log_id, options)
    }

    fn with_files(files: SnapshotFiles, log_id: LogId, options: &Options) -> Self {
        let chunk_size = options.snapshot_chunk.clamp(format::CHUNK_MIN, format::CHUNK_MAX);
        // Snapshots are never compressed, so that option cannot conflict with the log's mode.
        let settings = Settings { compression: false, ..options.envelope.clone() };
        let files = Arc::new(files);
        let omitted_sync = options.test_switches.omitted_sync;
        Self { files, log_id, group: 0, chunk_size, omitted_sync, codec: None, settings }
    }

    /// Makes the store use the directory's `codec` instead of looking for the data key itself.
    #[must_use]
    pub(crate) fn with_codec(self, codec: Codec) -> Self {
        Self { codec: Some(codec), ..self }
    }

    /// Connects this store, its clones and its group stores to the open log.
    pub(crate) fn set_owner(&self, owner: Weak<dyn Owner>) {
        self.files.owner.get_or_init(|| owner);
    }

    /// The permit that this store shares with its clones, group stores and writers.
    pub(crate) fn permit(&self) -> &WritePermit {
        &self.files.permit
    }

    /// Returns the store for the group with internal number `group`. Call this on the store of
    /// group 0, the log that every directory has.
    #[must_use]
    #[doc(hidden)]
    pub fn of_group(&self, group: u32) -> Self {
        Self { log_id: self.log_id.of_group(group), group, ..self.clone() }
    }

    /// Starts writing a snapshot that covers all entries up to and including `id`. `meta` is stored
    /// with the payload and may be up to [`SNAPSHOT_META_MAX`](super::SNAPSHOT_META_MAX) bytes
    /// long.
    ///
    /// If the disk fills up, the snapshot's calls wait while the open log frees all the space that
    /// it does not need. In the end, it deletes the snapshots before the marked one.
    ///
    /// # Errors
    /// `TooLarge` if `meta` is too long, `Invalid` if the index exceeds `INDEX_MAX`, and `Io` or
    /// `Full` if the file cannot be written.
    pub fn begin(&self, id: EntryId, meta: &[u8]) -> Result<SnapshotWriter> {
        SnapshotWriter::begin(self.clone(), id, meta)
    }

    /// Starts receiving a snapshot from a peer. The resulting file has this log's id.
    ///
    /// # Errors
    /// As for [`SnapshotStore::begin`]. This allocates the offered length, and returns `Full` if
    /// that fails.
    pub fn receive(&self, offer: SnapshotOffer) -> Result<SnapshotReceiver> {
        let mut writer = self.begin(offer.id, &offer.meta)?;
        writer.allocate(offer.len)?;
        Ok(SnapshotReceiver { writer, offer })
    }

    /// Opens the snapshot `id` and verifies its header, metadata and trailer. Each chunk is
    /// verified when it is read.
    ///
    /// # Errors
    /// `Io` of kind `NotFound` if the snapshot does not exist; `Corrupt` if it is damaged, is
    /// truncated or belongs to another log; `NewerFormat` if a newer version wrote it; `Key` if it
    /// is encrypted and the store lacks the key.
    pub fn open(&self, id: EntryId) -> Result<SnapshotReader> {
        let reader = self.open_named(self.name(id))?;
        if reader.id() == id {
            return Ok(reader);
        }
        // The index and term match but the tag does not, so this is a different snapshot.
        let path = self.path(self.name(id));
        Err(Error::Io { op: "open", path, source: io::ErrorKind::NotFound.into() })
    }

    /// Reads the entire snapshot `id` and verifies every checksum. The result is not cached.
    ///
    /// # Errors
    /// As for [`SnapshotStore::open`].
    pub fn verify(&self, id: EntryId) -> Result<SnapshotInfo> {
        self.open(id)?.verified_info()
    }

    /// Lists all snapshot files, oldest first, including unmarked and damaged ones. Verifies their
    /// headers, metadata and trailers, but not their chunks.
    ///
    /// The cost does not depend on the number of groups, because an open log keeps the file names
    /// in memory once its groups have 64 snapshots in total. A file that another program adds may
    /// then stay unlisted until that file or the log is opened.
    ///
    /// # Errors
    /// `Io` if the directory cannot be listed, or in a [shortage](Error::is_shortage). Any other
    /// error in one file is reported in [`SnapshotInfo::damage`]. If that error is `Key`, the store
    /// lacks the master key and the file may be intact.
    pub fn list(&self) -> Result<Vec<SnapshotInfo>> {
        let rows = self.listing()?.into_iter().filter_map(|(name, file_len)| {
            match self.open_named(name) {
                Ok(reader) => Some(Ok(reader.info())),
                // The file was deleted after the directory was listed.
                Err(e) if e.is_not_found() => None,
                Err(e) if e.is_shortage() => Some(Err(e)),
                Err(e) => Some(Ok(SnapshotInfo {
                    id: EntryId::new(name.index, name.term),
                    meta: Bytes::new(),
                    len: 0,
                    file_len,
                    mark: None,
                    damage: Some(Arc::new(e)),
                })),
            }
        });
        rows.collect()
    }

    /// Selects and verifies the snapshot to restore from.
    ///
    /// This is the `marked` snapshot if it is intact. Otherwise it is the newest intact older
    /// snapshot from which the log can continue without an index gap (`log_first` ≤ its index + 1).
    /// A snapshot newer than the marked one is never selected.
    ///
    /// The file is not compared with the mark's size and checksum, because a snapshot of the same
    /// entry may have replaced it just before a crash lost the new mark.
    ///
    /// An older snapshot is selected by its index alone. Prefer [`Self::usable_matching`], which
    /// also compares it with the log.
    ///
    /// # Errors
    /// If no snapshot is usable, returns the error for the marked one: `Corrupt` (also if the file
    /// is missing, or has a sector that three reads have failed on), `NewerFormat` or `Io`.
    pub fn usable(&self, marked: EntryId, log_first: Index) -> Result<SnapshotInfo> {
        self.usable_matching(marked, log_first, |_| None)
    }

    /// Like [`Self::usable`], but skips an older snapshot if the log has another entry at its
    /// index. Such a file holds the state of entries that were dropped.
    ///
    /// `id_at` returns the log's id at an index, if it is known: `|index| log.id_at(index).ok()`.
    ///
    /// # Errors
    /// As for [`Self::usable`].
    pub fn usable_matching(
        &self,
        marked: EntryId,
        log_first: Index,
        id_at: impl Fn(Index) -> Option<EntryId>,
    ) -> Result<SnapshotInfo> {
        let log = LogStart { first: log_first, marked: Some(marked), id_at };
        let marked_error = match self.verify_with_retries(marked) {
            Ok(info) => return Ok(info),
            Err(e) if e.is_not_found() => {
                let path = self.path(self.name(marked));
                Error::corrupt(path, 0, Reason::MissingSnapshot, Evidence::Marked)
            }
            // A missing key is not damage, so it must not select an older snapshot.
            Err(e @ Error::Key { .. }) => return Err(e),
            Err(e) => e,
        };
        // An operator may have restored an older snapshot.
        self.files.invalidate();
        // A name lacks the tag, so it can only exclude a file by its index.
        let by_index = LogStart { first: log.first, marked: log.marked, id_at: |_| None };
        let names = self.listing()?.into_keys().filter(|name| name.index != marked.index);
        let files: Vec<_> = names.map(|name| EntryId::new(name.index, name.term)).collect();
        for id in by_index.bases(&files).into_iter().filter_map(Base::id) {
            match self.open_named(self.name(id)).and_then(SnapshotReader::verified_info) {
                Ok(info) if log.follows(info.id) => return Ok(info),
                // This file may be usable, so the caller must not conclude that all are lost.
                Err(e @ Error::Io { .. }) if !e.shows_loss() => return Err(e),
                Ok(_) | Err(_) => {}
            }
        }
        Err(marked_error)
    }

    /// Like [`Self::usable_matching`], but also accepts the empty state. Returns `None` if the log
    /// has been trimmed without a mark. This is meant for `hardlog-raft`.
    ///
    /// # Errors
    /// As for [`Self::usable`].
    #[doc(hidden)]
    pub fn choose_base(
        &self,
        log: &LogStart<impl Fn(Index) -> Option<EntryId>>,
    ) -> Result<Option<Base>> {
        let Some(marked) = log.marked else { return Ok(log.bases(&[]).pop()) };
        match self.usable_matching(marked, log.first, &log.id_at) {
            Err(error @ Error::Corrupt(_)) if log.bases(&[]) == [Base::Empty] => {
                tracing::warn!(%error, "the snapshot is corrupt; replaying the whole log instead");
                Ok(Some(Base::Empty))
            }
            usable => Ok(Some(Base::Snapshot(usable?.id))),
        }
    }

    /// Makes the name of a file durable, if the `commit` that renamed it has failed or is running.
    pub(crate) fn complete_commit(&self, id: EntryId) -> Result<()> {
        let is_unsynced = lock_unpoisoned(&self.files.unsynced).contains(&self.name(id));
        if is_unsynced { self.sync_name(self.name(id)) } else { Ok(()) }
    }

    pub(super) fn sync_name(&self, name: SnapshotName) -> Result<()> {
        if !self.omitted_sync.is(SyncPoint::SnapshotName) {
            // DURABILITY: the name must be durable before a batch marks the snapshot.
            let synced = self.files.permit.run(|| self.files.fs.sync_dir(Dir::Snapshots));
            synced.map_err(|e| Error::io("sync directory of", self.path(name), e))?;
        }
        lock_unpoisoned(&self.files.unsynced).remove(&name);
        Ok(())
    }

    /// Like [`Self::verify`], but a sector that stays unreadable counts as corruption.
    fn verify_with_retries(&self, id: EntryId) -> Result<SnapshotInfo> {
        for attempt in 0..FAILURES_MAX {
            if attempt > 0 {
                self.files.fs.wait(RETRY_PAUSE);
            }
            match self.verify(id) {
                Err(e) if e.is_unreadable() => {}
                verified => return verified,
            }
        }
        Err(Error::corrupt(self.path(self.name(id)), 0, Reason::Snapshot, Evidence::Marked))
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
    #[doc(hidden)]
    pub fn remove_older(&self, newest_marked: EntryId, kept: usize) -> Result<usize> {
        self.remove_obsolete(&[(self.group, Some(newest_marked))].into(), kept)
    }

    /// Deletes the snapshots before the marked one, if that is at `index_min` or later, is durably
    /// marked and verifies. Waits for the disk. A hold defers this, as a backup does unless the disk
    /// is full.
    ///
    /// # Errors
    /// `Io`, or those of [`Self::verify`] for the marked snapshot.
    #[doc(hidden)]
    pub fn remove_superseded(&self, index_min: Index) -> Result<()> {
        let owner = self.files.owner.get().and_then(Weak::upgrade);
        owner.map_or(Ok(()), |owner| owner.remove_superseded(self.group, index_min, &mut || ()))
    }

    /// For `hardlog-raft`: keeps `len` bytes from the log, so that the next snapshot has `total_len`
    /// with the space of the older ones. Waits for the disk, as a snapshot does.
    ///
    /// # Errors
    /// `Full` or `Io`. The earlier reserve then stays.
    #[doc(hidden)]
    pub fn reserve(&self, len: u64, total_len: u64) -> Result<()> {
        let mut claim = self.files.claim(self.group, false);
        let mut file = lock_unpoisoned(&self.files.reserve).file.clone().filter(|_| len > 0);
        if file.is_none() && len > 0 {
            let (created, name) = self.files.create(self.name(EntryId::new(0, 0)), &mut claim)?;
            file = self.files.unlink(&name).map(|()| Some(created))?;
        }
        if let Some(file) = file.as_deref() {
            let resize = || file.allocate(len).and_then(|()| file.truncate(len));
            let resized = claim.run(len, resize, || Some((file, len)));
            resized.map_err(|e| Error::io("reserve space in", self.files.path(""), e))?;
        }
        *lock_unpoisoned(&self.files.reserve) = Reserve { file, total_len };
        Ok(())
    }

    /// For `hardlog-raft`: the free bytes of the log's file system, or 0 if that is unknown.
    #[doc(hidden)]
    #[must_use]
    pub fn free_space(&self) -> u64 {
        self.files.fs.free_space().unwrap_or(0)
    }

    /// The file length of the newest snapshot, or 0 if there is none or that is unknown.
    pub(super) fn newest_len(&self) -> u64 {
        self.listing().ok().and_then(|all| all.into_values().next_back()).unwrap_or(0)
    }

    /// [`SnapshotStore::remove_older`] for several groups, with one directory listing.
    ///
    /// # Errors
    /// `Io`. A file that cannot be deleted does not stop the deletion of the others.
    pub(crate) fn remove_obsolete(
        &self,
        obsolete: &ObsoleteSnapshots,
        kept: usize,
    ) -> Result<usize> {
        // A file that another program has deleted must not count as one of those kept.
        for &group in obsolete.keys() {
            self.files.check_group(group);
        }
        let select = |all: &Listing, group, marked: Option<EntryId>| {
            let mut names = names_of(all, group);
            // `marked` is `None` if the group was removed. None of its snapshots is kept then.
            if let Some(marked) = marked {
                let older = names.partition_point(|name| *name < SnapshotName::new(group, marked));
                names.truncate(older.saturating_sub(kept.saturating_sub(1)));
                assert!(
                    names.iter().all(|name| name.group == group && name.index <= marked.index),
                    "{names:?} are not all obsolete once group {group} has marked {marked:?}"
                );
            }
            names
        };
        let names: Vec<_> = self.files.with_listing(|all| {
            obsolete.iter().flat_map(|(&group, &marked)| select(all, group, marked)).collect()
        })?;
        let mut removed = Ok(names.len());
        for name in names {
            removed = self.files.remove(name).and(removed);
        }
        removed
    }

    /// Deletes a snapshot that the log has never marked. This is meant for the adapters.
    ///
    /// # Errors
    /// `Io`.
    #[doc(hidden)]
    pub fn remove_unmarked(&self, id: EntryId) -> Result<()> {
        // DURABILITY: no directory sync. If the file reappears, it is still unmarked.
        self.remove(self.name(id))
    }

    /// Deletes a snapshot file of any group, without a sync.
    pub(crate) fn remove(&self, name: SnapshotName) -> Result<()> {
        self.files.remove(name)
    }

    /// Returns this group's snapshot files.
    pub(crate) fn listing(&self) -> Result<Listing> {
        self.files.with_listing(|all| {
            all.range(SnapshotName::all_of(self.group)).map(|(name, len)| (*name, *len)).collect()
        })
    }

    /// Opens a snapshot by name.
    pub(super) fn open_named(&self, name: SnapshotName) -> Result<SnapshotReader> {
        let mut reader = SnapshotReader::open(&*self.files.fs, self.log_id, &name.file_name())?;
        self.files.record_found(name);
        let codec = self.codec_for_reading(&reader, &self.path(name))?;
        reader.unlock(&codec)?;
        Ok(reader)
    }

    pub(super) const fn name(&self, id: EntryId) -> SnapshotName {
        SnapshotName::new(self.group, id)
    }

    /// Returns the path of a snapshot file, for error messages.
    pub(super) fn path(&self, name: SnapshotName) -> PathBuf {
        self.files.path(&name.file_name())
    }
}
