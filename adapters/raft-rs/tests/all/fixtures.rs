//! Test fixtures: logs on simulated disks, entries, snapshots and a silent logger.

use std::{collections::BTreeMap, io, sync::Arc};

use hardlog::{
    Log, Options,
    backup::backup,
    fs::{DiskFs, Fs, sim::SimFs},
};
use hardlog_raft_rs::{
    Error, LogStorage, SharedStorage, Source, Update, migrate,
    raft::{
        self, GetEntriesContext, Storage, StorageError,
        eraftpb::{ConfState, Entry, HardState, Snapshot},
        storage::MemStorage,
    },
};

/// Small segments force rotations. Without threads, the seed determines the whole run.
pub(crate) fn options() -> Options {
    Options::new().segment_size(32 << 10).background(false).create_if_missing(true)
}

pub(crate) fn try_open(disk: &SimFs) -> Result<LogStorage, Error> {
    let fs: Arc<dyn Fs> = Arc::new(disk.clone());
    let (log, _) = Log::open_on(fs, options())?;
    LogStorage::new(log)
}

pub(crate) fn open(disk: &SimFs) -> LogStorage {
    try_open(disk).unwrap()
}

pub(crate) fn open_shared(disk: &SimFs) -> Result<SharedStorage, Error> {
    SharedStorage::new(Log::open_on(Arc::new(disk.clone()), options())?.0)
}

/// Gives each founder the migrated log of a store that has two entries, and the founders in neither.
pub(crate) fn migrate_founders(founders: &[u64], disks: &BTreeMap<u64, SimFs>) {
    let old = MemStorage::new_with_conf_state(voters(founders));
    old.wl().append(&[entry(1, 1), with_data(2, 1, "old")]).unwrap();
    old.wl().set_hardstate(hard_state(1, founders[0], 2));
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("log");
    migrate(&Source::new(&old, 0), &dir, options()).unwrap();
    for id in founders {
        backup(&DiskFs::new(&dir), &disks[id], &mut |_| {}).unwrap();
        // The log has moved, and lacks nothing.
        hardlog::internal::unmark_copy(&disks[id]).unwrap();
    }
}

/// Whether an error of the adapter, the engine, a snapshot file or raft-rs reports a full disk.
pub(crate) fn is_full(error: &(dyn std::error::Error + 'static)) -> bool {
    if let Some(raft::Error::Store(StorageError::Other(source))) = error.downcast_ref() {
        return is_full(&**source);
    }
    error.downcast_ref().is_some_and(Error::is_full)
        || matches!(error.downcast_ref(), Some(hardlog::Error::Full { .. }))
        || error.downcast_ref().map(io::Error::kind) == Some(io::ErrorKind::StorageFull)
}

/// As [`is_full`], and also for a lack of descriptors.
pub(crate) fn is_shortage(error: &(dyn std::error::Error + 'static)) -> bool {
    if let Some(raft::Error::Store(StorageError::Other(source))) = error.downcast_ref() {
        return is_shortage(&**source);
    }
    is_full(error)
        || error.downcast_ref().is_some_and(Error::is_shortage)
        || hardlog::Error::find_in(error).is_some_and(hardlog::Error::is_shortage)
}

pub(crate) fn new_storage() -> LogStorage {
    open(&SimFs::new(1))
}

pub(crate) fn entry(index: u64, term: u64) -> Entry {
    let mut entry = Entry::default();
    (entry.index, entry.term) = (index, term);
    entry
}

pub(crate) fn with_data(index: u64, term: u64, data: &(impl AsRef<[u8]> + ?Sized)) -> Entry {
    let mut entry = entry(index, term);
    entry.data = data.as_ref().to_vec().into();
    entry
}

pub(crate) fn hard_state(term: u64, vote: u64, commit: u64) -> HardState {
    let mut hs = HardState::default();
    (hs.term, hs.vote, hs.commit) = (term, vote, commit);
    hs
}

pub(crate) fn voters(voters: &[u64]) -> ConfState {
    ConfState::from((voters.to_vec(), vec![]))
}

pub(crate) fn snapshot(
    index: u64,
    term: u64,
    members: &[u64],
    data: &(impl AsRef<[u8]> + ?Sized),
) -> Snapshot {
    let mut snapshot = Snapshot::default();
    let meta = snapshot.mut_metadata();
    (meta.index, meta.term) = (index, term);
    meta.set_conf_state(voters(members));
    snapshot.data = data.as_ref().to_vec().into();
    snapshot
}

/// A log compacted through index 2 (term 2), with entries 3, 4 and 5, whose terms equal their
/// indexes.
pub(crate) fn three_entries() -> LogStorage {
    let mut storage = new_storage();
    let before = snapshot(2, 2, &[1, 2, 3], "");
    storage.write(Update { snapshot: Some(&before), ..Update::default() }).unwrap();
    append(&mut storage, &[entry(3, 3), entry(4, 4), entry(5, 5)]).unwrap();
    storage
}

pub(crate) fn append(storage: &mut LogStorage, entries: &[Entry]) -> hardlog_raft_rs::Result<()> {
    storage.write(Update { entries, ..Update::default() }).map(drop)
}

pub(crate) fn all_entries(storage: &LogStorage) -> Vec<Entry> {
    let (first, last) = (storage.first_index().unwrap(), storage.last_index().unwrap());
    storage.entries(first, last + 1, None, GetEntriesContext::empty(false)).unwrap()
}

/// Index and term of all entries.
pub(crate) fn ids(storage: &LogStorage) -> Vec<(u64, u64)> {
    all_entries(storage).iter().map(|entry| (entry.index, entry.term)).collect()
}

/// Works with both codecs, unlike `parse_from_bytes`.
pub(crate) fn decode<M: protobuf::Message>(bytes: &[u8]) -> M {
    let mut message = M::new();
    message.merge_from_bytes(bytes).unwrap();
    message
}

pub(crate) fn logger() -> slog::Logger {
    slog::Logger::root(slog::Discard, slog::o!())
}
