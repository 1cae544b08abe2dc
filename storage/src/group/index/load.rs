//! Reads `.idx` files, which let callers avoid scanning sealed segments.
//!
//! All functions return `None` if the file is missing, too large or corrupt, or has unreadable
//! sectors. They return `Io` for any other error, because the file may be the only complete
//! description of a damaged segment.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    io,
    ops::Range,
    sync::Arc,
};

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
        IndexReader::with(fs, id, |file| {
            let Some(len) = file.prefix_len()? else { return Ok(None) };
            Ok(file.read(0..len, buf)?.then(|| Self::decode(buf, file.len)).flatten())
        })
    }

    /// Returns whether the rows of all groups are intact. An open does not read them.
    pub(crate) fn are_rows_valid(&self, fs: &dyn Fs) -> Result<bool> {
        self.read_all_rows(fs, |_, _| {})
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

/// The pages of one index file from which some groups have loaded their rows, and others have not.
///
/// Opening the file takes far longer than reading one group's rows. Keeping it open instead would
/// take descriptors from the segments. The pages need less memory than the rows that they encode.
#[derive(Default)]
pub(crate) struct RowPages {
    pages: BTreeMap<u64, RowPage>,
    read_count: u32,
}

struct RowPage {
    bytes: Vec<u8>,
    used_len: usize,
}

impl RowPages {
    const PAGE_LEN: u64 = 16 << 10;
    /// The first groups read only their own rows, because no others may follow.
    const EXACT_READS: u32 = 8;

    /// Like [`read_rows`], which decides every failure.
    pub(crate) fn read(
        &mut self,
        fs: &dyn Fs,
        id: SegmentId,
        rows: &RowsInfo,
    ) -> Result<Option<Vec<IndexRow>>> {
        self.read_count = self.read_count.saturating_add(1);
        let range = (self.read_count > Self::EXACT_READS).then(|| rows.byte_range());
        let range = range.filter(|it| it.end - it.start < Self::PAGE_LEN);
        match range.and_then(|range| rows.read(&self.take(fs, id, range)?)) {
            Some(rows) => Ok(Some(rows)),
            None => read_rows(fs, id, rows),
        }
    }

    fn take(&mut self, fs: &dyn Fs, id: SegmentId, mut range: Range<u64>) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        while !range.is_empty() {
            let start = range.start - range.start % Self::PAGE_LEN;
            let end = start + Self::PAGE_LEN;
            let page = match self.pages.entry(start) {
                Entry::Occupied(page) => page.into_mut(),
                Entry::Vacant(place) => place.insert(RowPage::read(fs, id, start..end)?),
            };
            let in_page = |offset: u64| usize::try_from(offset.min(end) - start).ok();
            let part = page.bytes.get(in_page(range.start)?..in_page(range.end)?)?;
            bytes.extend_from_slice(part);
            page.used_len += part.len();
            if page.used_len >= page.bytes.len() {
                self.pages.remove(&start);
            }
            range.start = end;
        }
        Some(bytes)
    }
}

impl RowPage {
    fn read(fs: &dyn Fs, id: SegmentId, range: Range<u64>) -> Option<Self> {
        let mut bytes = Vec::new();
        let read = |file: &IndexReader| {
            let range = range.start.min(file.len)..range.end.min(file.len);
            Ok(file.read(range, &mut bytes)?.then_some(()))
        };
        IndexReader::with(fs, id, read).ok()??;
        Some(Self { bytes, used_len: 0 })
    }
}

/// Returns the point at which a segment was sealed, according to its own index file. `last_seq` is
/// 0 if that file flags the segment as [damaged](SegmentIdentity::damaged).
pub(crate) fn read_sealed_end(fs: &dyn Fs, header: &SegmentHeader) -> Result<Option<Predecessor>> {
    let Some(file) = IndexFile::read(fs, header.id)? else { return Ok(None) };
    let SegmentIdentity { log_id, id, salt, end, last_seq } = file.identity;
    let is_same_segment = (log_id, salt) == (header.log_id, header.salt);
    Ok(is_same_segment.then_some(Predecessor { id, salt, sealed_len: end, last_seq }))
}

/// Returns the index file of segment `id` with its identity replaced by `identity`.
pub(crate) fn read_with_identity(
    fs: &dyn Fs,
    id: SegmentId,
    identity: &SegmentIdentity,
) -> Result<Option<Vec<u8>>> {
    let bytes = IndexReader::with(fs, id, IndexReader::read_all)?;
    Ok(bytes.and_then(|mut bytes| set_identity(&mut bytes, identity).map(|()| bytes)))
}

/// An open index file.
struct IndexReader {
    file: Arc<dyn File>,
    len: u64,
}

impl IndexReader {
    /// Opens the index file of segment `id` and passes it to `read`.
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

    fn read_all(&self) -> io::Result<Option<Vec<u8>>> {
        let mut bytes = Vec::new();
        // The first check bounds the allocation.
        let is_read = self.prefix_len()?.is_some() && self.read(0..self.len, &mut bytes)?;
        Ok(is_read.then_some(bytes))
    }
}
