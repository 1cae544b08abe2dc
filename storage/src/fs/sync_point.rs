//! Names the syncs that durability depends on, so that a crash test can omit each of them.

/// Identifies each sync on which a durability guarantee depends.
///
/// The crash tests omit one at a time (with the test-only `Options::omit_sync`) and must then find
/// a crash that loses data. This shows that every sync is necessary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SyncPoint {
    /// The group commit's fdatasync of the active segment.
    Batches,
    /// The old segment, before its successor is renamed into place.
    Seal,
    /// The new segment in `tmp/`, before its rename.
    Successor,
    /// The root directory after that rename.
    SuccessorName,
    /// The root directory on open, because its entries may exist only in the page cache.
    FoundNames,
    /// The snapshot file, before its rename.
    Snapshot,
    /// The snapshots directory after that rename.
    SnapshotName,
    /// The active segment containing a trim, before the trimmed files are deleted.
    Trim,
    /// The marker that records the trim as durable, before the trimmed files are deleted.
    TrimMarker,
    /// The root directory after a trimmed segment has left it, before the file is emptied or recycled
    /// (`Options::reuse_files`). For the latter, the next rotation's sync usually covers it.
    LostName,
}

impl SyncPoint {
    /// All sync points.
    pub const ALL: [Self; 10] = [
        Self::Batches,
        Self::Seal,
        Self::Successor,
        Self::SuccessorName,
        Self::FoundNames,
        Self::Snapshot,
        Self::SnapshotName,
        Self::Trim,
        Self::TrimMarker,
        Self::LostName,
    ];
}
