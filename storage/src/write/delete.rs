//! Deletes the segments, index files and snapshots that `group::retention` has declared obsolete.
//!
//! A deletion that fails, or that a hold or a backup defers, is retried later.

use std::{io::ErrorKind, sync::Arc};

use crate::{
    error::{Error, Result},
    fs::Dir,
    group::retention::ObsoleteSnapshots,
    layout::{index_name, segment_name},
    segment::Segment,
    stream::stall::IoSlot,
    write::{Wal, Writer},
};

impl Wal {
    /// Whether obsolete files must stay for now. A full disk overrides a backup, but not a hold.
    pub(super) fn is_deletion_deferred(&self, writer: &Writer) -> bool {
        self.is_held() || writer.full.is_none() && self.fs.is_pinned()
    }

    /// Deletes obsolete segments, and obsolete snapshots unless the background worker does that.
    pub(super) fn delete_obsolete(&self, writer: &mut Writer) {
        self.delete_segments(writer);
        if !self.options.background {
            let failed = self.unlink_snapshots(self.take_snapshots(writer));
            writer.retention.snapshots.extend(failed);
        }
    }

    pub(super) fn delete_segments(&self, writer: &mut Writer) {
        let oldest = writer.retention.oldest;
        let count = writer.stream.chain().partition_point(|segment| segment.id() < oldest);
        if count == 0 && writer.tasks.undeleted.is_empty() || self.is_deletion_deferred(writer) {
            return;
        }
        let _io = self.read_shared.pending_io.begin(IoSlot::Writer);
        // Space is freed only when a file is closed, so drop the versions that refer to the files.
        writer.tasks.unindexed.retain(|(segment, ..)| segment.id() >= oldest);
        if count > 0 {
            self.read_shared.recent().release_before(oldest);
        }
        if writer.tasks.rotations.is_empty() {
            drop(self.read_shared.recent().take_versions());
        }
        let mut segments = std::mem::take(&mut writer.tasks.undeleted);
        let retried = segments.len();
        segments.extend(writer.stream.drop_before(count));
        for (at, segment) in segments.into_iter().enumerate() {
            if let Err(e) = self.delete_segment(writer, &segment) {
                if at >= retried {
                    tracing::warn!(error = %e, "failed to delete an obsolete segment; retrying later");
                }
                writer.tasks.undeleted.push(segment);
            }
        }
    }

    fn delete_segment(&self, writer: &mut Writer, segment: &Arc<Segment>) -> Result<()> {
        match segment.mark_unlinked() {
            Err(e) if !e.is_not_found() => return Err(e),
            _ => {}
        }
        let active = writer.stream.active().id();
        let is_recycled = writer.full.is_none() && writer.file_pool.recycle(segment, active);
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

    /// Deletes obsolete snapshots without holding the writer lock.
    pub(crate) fn delete_snapshots(&self) {
        let obsolete = self.take_snapshots(&mut self.writer());
        for (number, mark) in self.unlink_snapshots(obsolete) {
            self.writer().retention.snapshots.entry(number).or_insert(mark);
        }
    }

    fn take_snapshots(&self, writer: &mut Writer) -> ObsoleteSnapshots {
        if writer.retention.snapshots.is_empty() || self.is_deletion_deferred(writer) {
            return ObsoleteSnapshots::new();
        }
        writer.retention.take_snapshots()
    }

    /// Returns the deletions to retry.
    fn unlink_snapshots(&self, obsolete: ObsoleteSnapshots) -> ObsoleteSnapshots {
        if !obsolete.is_empty()
            && let Err(e) = self.snapshots.remove_obsolete(&obsolete, self.options.snapshots_kept)
        {
            tracing::warn!(error = %e, "failed to delete obsolete snapshots; retrying later");
            return obsolete;
        }
        ObsoleteSnapshots::new()
    }
}
