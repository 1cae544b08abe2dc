//! Deletes the segments, index files and snapshots that `group::retention` has declared obsolete.
//!
//! A deletion that fails, or that a hold or a backup defers, is retried later.

use std::{
    io::ErrorKind,
    sync::{Arc, Mutex},
};

use crate::{
    error::{Error, Result},
    fs::{Dir, Fs},
    group::retention::ObsoleteSnapshots,
    layout::{index_name, segment_name},
    options::Options,
    read::published::ReadShared,
    segment::Segment,
    snapshot::SnapshotStore,
    stream::stall::IoSlot,
    write::{Writer, index_files::IndexWriter, lock},
};

/// Deletes obsolete segments, and decides when deletions must wait.
#[derive(Debug)]
pub(super) struct Deleter {
    fs: Arc<dyn Fs>,
    read_shared: Arc<ReadShared>,
    indexes: Arc<IndexWriter>,
    /// Segments that have left the chain and whose files still exist, oldest first.
    queue: Mutex<Vec<Arc<Segment>>>,
    /// Files are not deleted while a clone of this exists.
    holds: Arc<()>,
}

impl Deleter {
    pub(super) fn new(
        fs: &Arc<dyn Fs>,
        read_shared: &Arc<ReadShared>,
        indexes: &Arc<IndexWriter>,
    ) -> Self {
        let (fs, read_shared, indexes) = (fs.clone(), read_shared.clone(), indexes.clone());
        Self { fs, read_shared, indexes, queue: Mutex::default(), holds: Arc::default() }
    }

    /// Defers all deletions until the result is dropped.
    pub(super) fn hold(&self) -> Arc<()> {
        Arc::clone(&self.holds)
    }

    pub(super) fn is_held(&self) -> bool {
        Arc::strong_count(&self.holds) > 1
    }

    /// Whether obsolete files must stay for now. A full disk overrides a backup, but not a hold.
    fn is_deferred(&self, writer: &Writer) -> bool {
        self.is_held() || !writer.space.is_full() && self.fs.is_pinned()
    }

    /// Adds a segment that is no longer in the chain to the next deletion.
    pub(super) fn enqueue(&self, segment: Arc<Segment>) {
        lock(&self.queue).push(segment);
    }

    /// Removes the obsolete segments from the chain, and deletes or recycles their files.
    pub(super) fn delete_segments(&self, writer: &mut Writer) {
        let oldest = writer.retention.oldest();
        let count = writer.stream.chain().partition_point(|segment| segment.id() < oldest);
        if count == 0 && lock(&self.queue).is_empty() || self.is_deferred(writer) {
            return;
        }
        let _io = self.read_shared.pending_io.begin(IoSlot::Writer);
        // Space is freed only when a file is closed, so drop the versions that refer to the files.
        self.indexes.discard_before(oldest);
        if count > 0 {
            self.read_shared.recent().release_before(oldest);
        }
        if !writer.tasks.has_rotations() {
            drop(self.read_shared.recent().take_versions());
        }
        let mut segments = std::mem::take(&mut *lock(&self.queue));
        let retried = segments.len();
        segments.extend(writer.stream.drop_before(count));
        for (at, segment) in segments.into_iter().enumerate() {
            if let Err(e) = self.delete_segment(writer, &segment) {
                if at >= retried {
                    tracing::warn!(error = %e, "failed to delete an obsolete segment; retrying later");
                }
                self.enqueue(segment);
            }
        }
    }

    fn delete_segment(&self, writer: &mut Writer, segment: &Arc<Segment>) -> Result<()> {
        match segment.mark_unlinked() {
            Err(e) if !e.is_not_found() => return Err(e),
            _ => {}
        }
        let Writer { space, stream, .. } = writer;
        let is_recycled =
            !space.is_full() && space.file_pool().recycle(segment, stream.active().id());
        // DURABILITY: no directory sync: if the name reappears, the next open finds that the chain
        // does not include it and deletes it again.
        if !is_recycled
            && let Err(e) = self.fs.unlink(Dir::Root, &segment_name(segment.id()))
            && e.kind() != ErrorKind::NotFound
        {
            return Err(Error::io("delete", &segment.path, e));
        }
        let _ = self.fs.unlink(Dir::Root, &index_name(segment.id()));
        Ok(())
    }

    /// Takes the snapshots that may be deleted now.
    pub(super) fn take_snapshots(&self, writer: &mut Writer) -> ObsoleteSnapshots {
        if !writer.retention.has_obsolete_snapshots() || self.is_deferred(writer) {
            return ObsoleteSnapshots::new();
        }
        writer.retention.take_snapshots()
    }
}

/// Deletes obsolete snapshots. Returns the deletions to retry.
pub(super) fn unlink_snapshots(
    store: &SnapshotStore,
    options: &Options,
    obsolete: ObsoleteSnapshots,
) -> ObsoleteSnapshots {
    if !obsolete.is_empty()
        && let Err(e) = store.remove_obsolete(&obsolete, options.snapshots_kept)
    {
        tracing::warn!(error = %e, "failed to delete obsolete snapshots; retrying later");
        return obsolete;
    }
    ObsoleteSnapshots::new()
}
