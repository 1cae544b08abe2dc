//! Writes the index files of sealed segments.

use std::sync::{Arc, Mutex};

use crate::{
    batch::groups::GroupNumber,
    fs::{Dir, Fs, write_full},
    group::{
        Version,
        index::{
            SegmentIndex,
            file::{SegmentIdentity, encode_file},
            load::read_with_identity,
        },
    },
    layout::{SegmentId, index_name},
    read::published::PublishedLog,
    segment::Segment,
    write::lock,
};

/// Queues and writes index files. It needs none of the engine's locks.
#[derive(Debug)]
pub(crate) struct IndexWriter {
    fs: Arc<dyn Fs>,
    /// Its list of faulty entries records which segments are damaged.
    group0: Arc<PublishedLog>,
    queue: Mutex<Vec<PendingIndex>>,
}

/// A sealed segment, and the index of each group that wrote to it, starting with group 0.
#[derive(Debug)]
struct PendingIndex {
    segment: Arc<Segment>,
    groups: Vec<(GroupNumber, SegmentIndex)>,
}

/// The outcome of a rotation, from which the old segment's index can be computed later.
#[derive(Debug)]
pub(super) struct Rotation {
    /// The sealed segment, or `None` if the successor replaced it.
    pub(super) sealed: Option<Arc<Segment>>,
    /// All groups' versions at the sealed length.
    pub(super) versions: Vec<(GroupNumber, Arc<Version>)>,
}

impl IndexWriter {
    pub(super) fn new(fs: &Arc<dyn Fs>, group0: &Arc<PublishedLog>) -> Self {
        Self { fs: Arc::clone(fs), group0: Arc::clone(group0), queue: Mutex::default() }
    }

    /// Queues the index file of a sealed segment.
    pub(crate) fn enqueue(&self, segment: Arc<Segment>, groups: Vec<(GroupNumber, SegmentIndex)>) {
        lock(&self.queue).push(PendingIndex { segment, groups });
    }

    /// Queues the index files of the segments that `rotations` have sealed.
    pub(super) fn enqueue_sealed(&self, rotations: Vec<Rotation>) {
        for Rotation { sealed, versions } in rotations {
            let Some(segment) = sealed else { continue };
            let groups = versions.iter().map(|(number, log)| (*number, log.sealed_index(&segment)));
            let groups =
                groups.filter(|(number, index)| *number == 0 || !index.is_empty()).collect();
            self.enqueue(segment, groups);
        }
    }

    /// Forgets the segments before `oldest`, which are about to be deleted.
    pub(super) fn discard_before(&self, oldest: SegmentId) {
        lock(&self.queue).retain(|pending| pending.segment.id() >= oldest);
    }

    /// Writes all queued index files.
    pub(super) fn write_pending(&self) {
        let queue = std::mem::take(&mut *lock(&self.queue));
        for PendingIndex { segment, groups } in queue {
            let Some(identity) = self.identity(&segment) else { continue };
            self.write(&segment, &encode_file(&segment.header, &identity, &groups));
        }
    }

    /// Flags the index files of segments with damaged payloads, so that the next open scans those
    /// segments. The flag stays after a refill; that open finds out which entries are still faulty.
    pub(super) fn flag_damaged(&self, sealed_segments: impl FnOnce() -> Vec<Arc<Segment>>) {
        let unwritten = self.group0.faulty.unwritten_marks();
        if unwritten.is_empty() {
            return;
        }
        for segment in sealed_segments().iter().filter(|s| unwritten.contains(&s.id())) {
            let (id, is_scanned) = (segment.id(), self.group0.faulty.is_marked(segment.id()));
            if let Some(identity) = self.identity(segment)
                && let Some(bytes) = read_with_identity(&*self.fs, id, &identity)
            {
                self.write(segment, &bytes);
                // DURABILITY: otherwise a power cut could restore the old index file, which
                // describes the segment as intact.
                if let Err(e) = self.fs.sync_dir(Dir::Root) {
                    tracing::warn!(
                        segment = id,
                        error = %e,
                        "failed to sync a damage flag; retrying"
                    );
                    continue;
                }
            }
            self.group0.faulty.mark_written(id, is_scanned);
        }
    }

    /// The identity of a sealed segment, flagged as damaged if it is known to have faulty entries.
    fn identity(&self, segment: &Segment) -> Option<SegmentIdentity> {
        let sealed = segment.sealed()?;
        let identity = SegmentIdentity::new(&segment.header, sealed.len, sealed.last_seq);
        Some(if self.group0.faulty.is_marked(identity.id) { identity.damaged() } else { identity })
    }

    fn write(&self, segment: &Segment, bytes: &[u8]) {
        let name = index_name(segment.id());
        let _ = self.fs.unlink(Dir::Tmp, &name);
        let written = self.fs.create(Dir::Tmp, &name).and_then(|file| {
            write_full(&*file, bytes, 0)?;
            // DURABILITY: not needed for correctness, because a torn or missing index is rebuilt
            // from the segment. The sync saves the next open that scan.
            file.sync()?;
            self.fs.rename((Dir::Tmp, &name), (Dir::Root, &name))
        });
        if let Err(e) = written {
            let _ = self.fs.unlink(Dir::Tmp, &name);
            tracing::debug!(segment = segment.id(), error = %e, "failed to write an index file");
        } else if segment.is_unlinked() {
            // The segment was deleted before its index file existed.
            let _ = self.fs.unlink(Dir::Root, &name);
        }
    }
}
