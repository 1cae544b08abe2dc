//! Records how far the scrubber has verified each group's marked snapshot, and what it has found.
//!
//! INVARIANT: a record describes one file. It is forgotten when that file is replaced or deleted,
//! and the result of a scrub that was running meanwhile is discarded.

use std::{collections::BTreeMap, sync::Mutex, time::Instant};

use super::{SnapshotReader, SnapshotStore};
use crate::{
    batch::groups::GroupNumber,
    entry::EntryId,
    error::{Error, Result},
    fs::{Access, Dir, lock_unpoisoned},
    layout::SnapshotName,
};

/// The state of one file's scrub.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ScrubRecord {
    pub(crate) next_chunk: u64,
    /// The attempts in a row that the device has failed.
    pub(crate) failure_count: u32,
    /// When to continue. `None` means at once.
    pub(crate) due_at: Option<Instant>,
    pub(crate) is_damaged: bool,
}

/// At most one record for each group.
#[derive(Debug, Default)]
pub(crate) struct ScrubRecords(Mutex<BTreeMap<GroupNumber, (SnapshotName, ScrubRecord)>>);

impl ScrubRecords {
    /// Returns the record of a file. A new one replaces that of the group's previous snapshot.
    pub(crate) fn begin(&self, name: SnapshotName) -> ScrubRecord {
        let mut records = lock_unpoisoned(&self.0);
        let known = records.get(&name.group).filter(|(known, _)| *known == name);
        let record = known.map(|(_, record)| *record).unwrap_or_default();
        records.insert(name.group, (name, record));
        record
    }

    /// Stores a record, unless the file was replaced or deleted since [`Self::begin`]. Returns
    /// whether it did.
    pub(crate) fn update(&self, name: SnapshotName, record: ScrubRecord) -> bool {
        let mut records = lock_unpoisoned(&self.0);
        let known = records.get_mut(&name.group).filter(|(known, _)| *known == name);
        known.map(|(_, known)| *known = record).is_some()
    }

    pub(crate) fn is_damaged(&self, name: SnapshotName) -> bool {
        let records = lock_unpoisoned(&self.0);
        records.get(&name.group).is_some_and(|(known, record)| *known == name && record.is_damaged)
    }

    pub(crate) fn forget(&self, name: SnapshotName) {
        let mut records = lock_unpoisoned(&self.0);
        if records.get(&name.group).is_some_and(|(known, _)| *known == name) {
            records.remove(&name.group);
        }
    }
}

impl SnapshotStore {
    /// The records of all groups.
    pub(crate) fn scrubs(&self) -> &ScrubRecords {
        &self.files.scrubs
    }

    /// Opens a snapshot so that reads bypass the page cache, if that is possible. The reader
    /// verifies the stored bytes, and does not decrypt them.
    pub(crate) fn open_for_scrub(&self, id: EntryId) -> Result<SnapshotReader> {
        let name = self.name(id);
        let path = self.path(name);
        let file = self.files.fs.open(Dir::Snapshots, &name.file_name(), Access::Read);
        let file = file.map_err(|e| Error::io("open", &path, e))?;
        file.bypass_cache();
        SnapshotReader::from_file(file, path, Some(self.log_id), Some(name))
    }
}
