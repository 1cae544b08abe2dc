//! Reads `.idx` files, which let callers avoid scanning sealed segments.
//!
//! Most functions return `None` if the file is missing, too large or corrupt, or has unreadable
//! sectors. They return `Io` for any other error, because the file may be the only complete
//! description of a damaged segment.

use std::{io, ops::Range, sync::Arc};

use super::{
    IndexRow,
    file::{
        GroupListing, IndexFile, RowsInfo, START_LEN, SegmentIdentity, prefix_len, set_identity,
    },
};
use crate::{
    error::{Error, Result, unless_lost},
    fs::{Access, Dir, File, Fs, read_full},
    layout::{SegmentId, index_name},
    segment::{
        header::{Predecessor, SegmentHeader},
        scan::BufferedReader,
    },
};

impl IndexFile {
    /// Reads and verifies the index file of segment `id`, in any version.
    pub(crate) fn read(fs: &dyn Fs, id: SegmentId) -> Result<Option<Self>> {
        Self::read_into(fs, id, &mut Vec::new())
    }

    /// Like [`Self::read`], but reuses `buf`. Faulting in a new buffer takes longer than the read.
    pub(crate) fn read_into(fs: &dyn Fs, id: SegmentId, buf: &mut Vec<u8>) -> Result<Option<Self>> {
        IndexReader::with(fs, id, |file| file.decode(buf))
    }

    /// Passes the rows of each group to `each`. Returns false as soon as some are not intact.
    pub(crate) fn read_all_rows(
        &self,
        fs: &dyn Fs,
        mut each: impl FnMut(&GroupListing, Vec<IndexRow>),
    ) -> Result<bool> {
        let read = IndexReader::with(fs, self.identity.id, |index| {
            let mut reader = BufferedReader::new(&*index.file, index.len);
            for group in &self.groups {
                let Range { start, end } = group.rows.byte_range();
                let bytes =
                    reader.get(start, usize::try_from(end - start).unwrap_or(usize::MAX))?;
                let Some(rows) = group.rows.read(bytes) else { return Ok(None) };
                each(group, rows);
            }
            Ok(Some(()))
        });
        Ok(read?.is_some())
    }
}

/// Reads one group's rows from the index file of segment `id` and verifies them against `rows`.
pub(crate) fn read_rows(
    fs: &dyn Fs,
    id: SegmentId,
    rows: &RowsInfo,
) -> Result<Option<Vec<IndexRow>>> {
    IndexReader::with(fs, id, |file| {
        let mut bytes = Vec::new();
        Ok(file.read(rows.byte_range(), &mut bytes)?.then(|| rows.read(&bytes)).flatten())
    })
}

/// The last bytes of one index file that were read for the rows of a group.
///
/// Opening the file takes far longer than reading one group's rows, and keeping it open would take
/// descriptors from the segments. Groups that are read in turn therefore share their reads.
#[derive(Default)]
pub(crate) struct RowWindow {
    start: u64,
    bytes: Vec<u8>,
}

impl RowWindow {
    const LEN: u64 = 16 << 10;

    /// Like [`read_rows`], which decides every failure.
    pub(crate) fn read(
        &mut self,
        fs: &dyn Fs,
        id: SegmentId,
        rows: &RowsInfo,
    ) -> Result<Option<Vec<IndexRow>>> {
        let Range { start, end } = rows.byte_range();
        let is_next = self.start > 0 && (self.start..self.start + 2 * Self::LEN).contains(&start);
        if self.get(rows).is_none() {
            *self = Self { start, bytes: Vec::new() };
            if is_next && end - start < Self::LEN {
                // After a failure, the rows are read on their own.
                let _ = IndexReader::with(fs, id, |file| {
                    let end = file.len.min(start + Self::LEN).max(start);
                    file.read(start..end, &mut self.bytes).map(Some)
                });
            }
        }
        match self.get(rows).and_then(|bytes| rows.read(bytes)) {
            Some(rows) => Ok(Some(rows)),
            None => read_rows(fs, id, rows),
        }
    }

    fn get(&self, rows: &RowsInfo) -> Option<&[u8]> {
        let at = |offset: u64| usize::try_from(offset.checked_sub(self.start)?).ok();
        self.bytes.get(at(rows.byte_range().start)?..at(rows.byte_range().end)?)
    }
}

/// Returns the point at which a segment was sealed, according to its own index file. `last_seq` is
/// 0 if that file flags the segment as [damaged](SegmentIdentity::damaged).
pub(crate) fn read_sealed_end(fs: &dyn Fs, header: &SegmentHeader) -> Result<Option<Predecessor>> {
    Ok(read_identity(fs, header.id)?.and_then(|identity| sealed_end(identity, header)))
}

/// Returns whether an index file with the id of the newest segment shows that it had a successor.
/// The name is the evidence, so a damaged file does too, and only that of another segment does not.
pub(crate) fn shows_successor(fs: &dyn Fs, newest: &SegmentHeader) -> Result<bool> {
    Ok(read_identity(fs, newest.id)?.is_none_or(|identity| sealed_end(identity, newest).is_some()))
}

fn read_identity(fs: &dyn Fs, id: SegmentId) -> Result<Option<SegmentIdentity>> {
    Ok(IndexReader::with(fs, id, |file| file.decode(&mut Vec::new()))?.map(|file| file.identity))
}

fn sealed_end(identity: SegmentIdentity, header: &SegmentHeader) -> Option<Predecessor> {
    let SegmentIdentity { log_id, id, salt, end, last_seq } = identity;
    let is_same_segment = (log_id, salt) == (header.log_id, header.salt);
    is_same_segment.then_some(Predecessor { id, salt, sealed_len: end, last_seq })
}

/// Returns the index file of segment `id` with its identity replaced by `identity`.
pub(crate) fn read_with_identity(
    fs: &dyn Fs,
    id: SegmentId,
    identity: &SegmentIdentity,
) -> Result<Option<Vec<u8>>> {
    IndexReader::with(fs, id, |file| {
        let mut bytes = Vec::new();
        // The first check bounds the allocation.
        let is_read = file.prefix_len()?.is_some() && file.read(0..file.len, &mut bytes)?;
        Ok((is_read && set_identity(&mut bytes, identity).is_some()).then_some(bytes))
    })
}

/// An open index file.
struct IndexReader {
    file: Arc<dyn File>,
    len: u64,
}

impl IndexReader {
    /// Opens the index file of segment `id` and passes it to `read`. Returns `None` if it is lost.
    fn with<T>(
        fs: &dyn Fs,
        id: SegmentId,
        read: impl FnOnce(&Self) -> io::Result<Option<T>>,
    ) -> Result<Option<T>> {
        let name = index_name(id);
        let file = fs.open(Dir::Root, &name, Access::Read);
        let found = file.and_then(|file| read(&Self { len: file.len()?, file }));
        let found = found.map_err(|e| Error::io("read", fs.file_path(Dir::Root, &name), e));
        unless_lost(found).map(Option::flatten)
    }

    fn decode(&self, buf: &mut Vec<u8>) -> io::Result<Option<IndexFile>> {
        let Some(len) = self.prefix_len()? else { return Ok(None) };
        Ok(self.read(0..len, buf)?.then(|| IndexFile::decode(buf, self.len)).flatten())
    }

    /// Returns the length of the prefix, if the start and the length of the file are plausible.
    fn prefix_len(&self) -> io::Result<Option<u64>> {
        let mut start = [0; START_LEN];
        let read = read_full(&*self.file, &mut start, 0)?;
        Ok(prefix_len(&start[..read], self.len).map(|len| len as u64))
    }

    /// Replaces the contents of `buf` with a range of the file. Returns false if it is too short.
    fn read(&self, range: Range<u64>, buf: &mut Vec<u8>) -> io::Result<bool> {
        let len = usize::try_from(range.end - range.start).ok();
        let Some(len) = len.filter(|_| range.end <= self.len) else { return Ok(false) };
        buf.resize(len, 0);
        Ok(read_full(&*self.file, buf, range.start)? == len)
    }
}
