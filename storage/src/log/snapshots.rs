//! The methods of [`Log`] for snapshots, and for the disk space that they allow it to free.

use std::time::Instant;

use super::{Log, Ticket, groups::Hold};
use crate::{
    batch::{Op, SnapshotMark},
    entry::EntryId,
    error::Result,
    fs::lock_unpoisoned,
    layout::SnapshotName,
    snapshot::SnapshotStore,
};

/// # Snapshots and disk space
impl Log {
    /// The store of this log's snapshot files.
    #[must_use]
    pub fn snapshots(&self) -> SnapshotStore {
        self.wal().snapshots.of_group(self.reader.published.number)
    }

    /// Records a committed snapshot file as the current snapshot. Older ones beyond
    /// [`Options::snapshots_kept`](crate::Options::snapshots_kept) are deleted once a marker proves
    /// this record durable.
    ///
    /// # Errors
    /// `Full`, `Io`, `Poisoned`; `Invalid` if it contradicts [`Log::prev_id`]. For a snapshot that is
    /// older than the current one: `Invalid` if the log lacks the entries between them, and the
    /// errors of [`SnapshotStore::open`], because the log may have deleted it.
    pub fn mark_snapshot(&mut self, mark: SnapshotMark) -> Result<Ticket> {
        self.put(&[Op::SnapshotMark(mark)])
    }

    /// The newest snapshot mark.
    #[must_use]
    pub fn snapshot_mark(&self) -> Option<SnapshotMark> {
        self.reader.snapshot_mark()
    }

    /// The marked snapshot, if the scrubber has found its file corrupt, unreadable or missing.
    ///
    /// Take a new snapshot then, and trim no entries until it is marked. It may cover the same entry.
    #[must_use]
    pub fn damaged_snapshot(&self) -> Option<EntryId> {
        let id = self.snapshot_mark()?.id;
        let name = SnapshotName::new(self.reader.published.number, id);
        self.wal().snapshots.scrubs().is_damaged(name).then_some(id)
    }

    /// The logical size of the log's entries; see
    /// [`LogReader::live_bytes`](crate::LogReader::live_bytes).
    #[must_use]
    pub fn live_bytes(&self) -> u64 {
        self.reader.live_bytes()
    }

    /// Makes all trims, snapshot marks and group removals in the directory durable, and deletes the
    /// files that they have made obsolete. On a full disk it also rewrites the live entries of
    /// groups until there is room for new entries or nothing more can be freed.
    ///
    /// Without [`Options::background`](crate::Options::background), it also checks the log's files
    /// and frees what an idle log does not need. Each call counts as one idle second: the second call
    /// after the log was last used releases its cache and spare descriptors, and the third shrinks a
    /// small log.
    ///
    /// # Errors
    /// `Io`, `Full`, `Poisoned`.
    pub fn reclaim(&mut self) -> Result<()> {
        self.wal().check_process()?;
        if self.wal().options.background {
            return self.wal().reclaimer().reclaim(Instant::now());
        }
        lock_unpoisoned(&self.engine.worker).reclaim(self.wal())
    }

    /// Defers the deletion of segments and snapshots until the result is dropped. It covers the
    /// whole directory, and has the effects of [`Groups::hold`](crate::Groups::hold).
    ///
    /// Writes continue, so a plain copy of the files can still be incomplete. To get a verified
    /// one, call `hardlog::backup::backup`, which needs no hold.
    pub fn hold(&self) -> Hold {
        Hold { _token: self.wal().hold() }
    }
}
