//! Writes the index files of sealed segments.

use crate::{
    batch::groups::GroupNumber,
    fs::{Dir, write_full},
    group::index::{
        SegmentIndex,
        file::{SegmentIdentity, encode as encode_index},
        groups,
        load::{read_index, read_with_identity},
    },
    layout::index_name,
    segment::Segment,
    write::{Wal, Writer},
};

impl Wal {
    /// Like [`Self::write_indexes`], without holding the writer lock.
    pub(super) fn write_pending_indexes(&self) {
        let queue = std::mem::take(&mut self.writer().tasks.unindexed);
        for (segment, identity, summaries) in queue {
            self.write_index(segment.id(), &self.index_of(&segment, identity, &summaries));
            // The segment may have been deleted before its index file existed.
            if !self.writer().stream.chain().iter().any(|kept| kept.id() == segment.id()) {
                let _ = self.fs.unlink(Dir::Root, &index_name(segment.id()));
            }
        }
    }

    /// Writes the index files of all segments sealed since the last time.
    pub(crate) fn write_indexes(&self, writer: &mut Writer) {
        for (segment, identity, summaries) in std::mem::take(&mut writer.tasks.unindexed) {
            self.write_index(segment.id(), &self.index_of(&segment, identity, &summaries));
        }
    }

    fn index_of(
        &self,
        segment: &Segment,
        identity: SegmentIdentity,
        summaries: &[(GroupNumber, SegmentIndex)],
    ) -> Vec<u8> {
        let identity = self.with_damage_flag(identity);
        match summaries {
            [(_, own), ..] if !segment.header.groups => encode_index(&identity, own),
            _ => groups::encode(&identity, summaries),
        }
    }

    /// Flags `identity` as damaged if the segment is known to have faulty entries.
    fn with_damage_flag(&self, identity: SegmentIdentity) -> SegmentIdentity {
        if self.group0.faulty.is_marked(identity.id) { identity.damaged() } else { identity }
    }

    /// Re-encodes the index file of a sealed segment with its current damage flag.
    fn reencode_index(&self, segment: &Segment) -> Option<Vec<u8>> {
        // The existing file may already be flagged.
        let identity =
            self.with_damage_flag(SegmentIdentity::of(&segment.header, segment.sealed()?));
        if segment.header.groups {
            return read_with_identity(&*self.fs, segment.id(), &identity);
        }
        let (_, summary) = read_index(&*self.fs, segment.id())?;
        Some(encode_index(&identity, &summary))
    }

    /// Flags the index files of segments with damaged payloads, so that the next open scans those
    /// segments. The flag stays after a refill; that open finds out which entries are still faulty.
    pub(crate) fn mark_damaged(&self) {
        let unwritten = self.group0.faulty.unwritten_marks();
        if unwritten.is_empty() {
            return;
        }
        for segment in self.sealed_segments().iter().filter(|s| unwritten.contains(&s.id())) {
            let (id, is_scanned) = (segment.id(), self.group0.faulty.is_marked(segment.id()));
            if let Some(index) = self.reencode_index(segment) {
                self.write_index(id, &index);
                // DURABILITY: otherwise a power cut could restore the old index file, which
                // describes the segment as intact.
                if let Err(e) = self.fs.sync_dir(Dir::Root) {
                    tracing::warn!(segment = id, error = %e, "failed to sync a damage flag; retrying");
                    continue;
                }
            }
            self.group0.faulty.mark_written(id, is_scanned);
        }
    }

    fn write_index(&self, id: u64, bytes: &[u8]) {
        let name = index_name(id);
        let written = (|| {
            let _ = self.fs.unlink(Dir::Tmp, &name);
            let file = self.fs.create(Dir::Tmp, &name)?;
            write_full(&*file, bytes, 0)?;
            // DURABILITY: not needed for correctness, because a torn or missing index is rebuilt
            // from the segment. The sync saves the next open that scan.
            file.sync()?;
            self.fs.rename((Dir::Tmp, &name), (Dir::Root, &name))
        })();
        if let Err(e) = written {
            let _ = self.fs.unlink(Dir::Tmp, &name);
            tracing::debug!(segment = id, error = %e, "failed to write an index file");
        }
    }
}
