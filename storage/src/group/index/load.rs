//! Reads `.idx` files, which let callers avoid scanning sealed segments.
//!
//! All functions return `None` if the file is missing, unreadable, too large or corrupt.

use std::{ops::Range, sync::Arc};

use super::{
    IndexRow,
    file::{IndexFile, RowsInfo, START_LEN, SegmentIdentity, prefix_len, set_identity},
};
use crate::{
    fs::{Access, Dir, File, Fs, read_full},
    layout::{SegmentId, index_name},
    segment::header::{Predecessor, SegmentHeader},
};

impl IndexFile {
    /// Reads and verifies the index file of segment `id`, in either version.
    pub(crate) fn read(fs: &dyn Fs, id: SegmentId) -> Option<Self> {
        Self::read_into(fs, id, &mut Vec::new())
    }

    /// Like [`Self::read`], but reuses `buf`. Faulting in a new buffer takes longer than the read.
    pub(crate) fn read_into(fs: &dyn Fs, id: SegmentId, buf: &mut Vec<u8>) -> Option<Self> {
        let file = IndexReader::open(fs, id)?;
        file.read(0..file.prefix_len()?, buf)?;
        Self::decode(buf, file.len)
    }

    /// Returns whether the rows of all groups are intact. An open does not read them.
    pub(crate) fn are_rows_valid(&self, fs: &dyn Fs) -> bool {
        let bytes = IndexReader::open(fs, self.identity.id).and_then(|file| file.read_all());
        let is_valid = |bytes: &[u8], rows: &RowsInfo| rows.read_from_file(bytes).is_some();
        bytes.is_some_and(|bytes| self.groups.iter().all(|group| is_valid(&bytes, &group.rows)))
    }
}

/// Reads one group's rows from the index file of segment `id` and verifies them against `rows`.
pub(crate) fn read_rows(fs: &dyn Fs, id: SegmentId, rows: &RowsInfo) -> Option<Vec<IndexRow>> {
    let mut bytes = Vec::new();
    IndexReader::open(fs, id)?.read(rows.byte_range(), &mut bytes)?;
    rows.read(&bytes)
}

/// Returns the point at which a segment was sealed, according to its own index file. `last_seq` is
/// 0 if that file flags the segment as [damaged](SegmentIdentity::damaged).
pub(crate) fn read_sealed_end(fs: &dyn Fs, header: &SegmentHeader) -> Option<Predecessor> {
    let SegmentIdentity { log_id, id, salt, end, last_seq } =
        IndexFile::read(fs, header.id)?.identity;
    let is_same_segment = (log_id, salt) == (header.log_id, header.salt);
    is_same_segment.then_some(Predecessor { id, salt, sealed_len: end, last_seq })
}

/// Returns the index file of segment `id` with its identity replaced by `identity`.
pub(crate) fn read_with_identity(
    fs: &dyn Fs,
    id: SegmentId,
    identity: &SegmentIdentity,
) -> Option<Vec<u8>> {
    let mut bytes = IndexReader::open(fs, id)?.read_all()?;
    set_identity(&mut bytes, identity).map(|()| bytes)
}

/// An open index file.
struct IndexReader {
    file: Arc<dyn File>,
    len: u64,
}

impl IndexReader {
    fn open(fs: &dyn Fs, id: SegmentId) -> Option<Self> {
        let file = fs.open(Dir::Root, &index_name(id), Access::Read).ok()?;
        Some(Self { len: file.len().ok()?, file })
    }

    /// Returns the length of the prefix, if the start and the length of the file are plausible.
    fn prefix_len(&self) -> Option<u64> {
        let mut start = [0; START_LEN];
        let read = read_full(&*self.file, &mut start, 0).ok()?;
        prefix_len(&start[..read], self.len).map(|len| len as u64)
    }

    /// Replaces the contents of `buf` with a range of the file.
    fn read(&self, range: Range<u64>, buf: &mut Vec<u8>) -> Option<()> {
        let len = usize::try_from(range.end - range.start).ok();
        buf.resize(len.filter(|_| range.end <= self.len)?, 0);
        (read_full(&*self.file, buf, range.start).ok()? == buf.len()).then_some(())
    }

    fn read_all(&self) -> Option<Vec<u8>> {
        // This check bounds the allocation.
        self.prefix_len()?;
        let mut bytes = Vec::new();
        self.read(0..self.len, &mut bytes).map(|()| bytes)
    }
}
