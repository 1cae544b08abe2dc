//! Reads `.idx` files, which let callers avoid scanning sealed segments.
//!
//! All functions return `None` if the file is missing, unreadable, too large or corrupt.

use super::{
    IndexRow, SegmentIndex,
    file::{FIXED_LEN, SegmentIdentity, VerifiedIndexFile, check, is_plausible},
    groups::{self, IndexPrefix, RowsInfo, decode_prefix, prefix_len, set_identity},
};
use crate::{
    fs::{Access, Dir, Fs, read_full},
    layout::{SegmentId, index_name},
};

/// Reads and verifies the single-log index file of segment `id`.
pub(crate) fn read_index(fs: &dyn Fs, id: SegmentId) -> Option<(SegmentIdentity, SegmentIndex)> {
    let mut buf = Vec::new();
    read_index_into(fs, id, &mut buf).map(|checked| checked.segment_index())
}

/// Like [`read_index`], but reuses `buf`. Faulting in a new buffer takes longer than the read.
pub(crate) fn read_index_into<'a>(
    fs: &dyn Fs,
    id: SegmentId,
    buf: &'a mut Vec<u8>,
) -> Option<VerifiedIndexFile<'a>> {
    let file = fs.open(Dir::Root, &index_name(id), Access::Read).ok()?;
    let len = file.len().ok()?;
    let mut prefix = [0; FIXED_LEN];
    let read = read_full(&*file, &mut prefix, 0).ok()?;
    if !is_plausible(&prefix[..read], len) {
        return None;
    }
    buf.resize(usize::try_from(len).ok()?, 0);
    let read = read_full(&*file, buf, 0).ok()?;
    check(&buf[..read])
}

/// Reads and verifies the prefix of the multi-group index file of segment `id`.
pub(crate) fn read_prefix(fs: &dyn Fs, id: SegmentId) -> Option<IndexPrefix> {
    let file = fs.open(Dir::Root, &index_name(id), Access::Read).ok()?;
    let len = file.len().ok()?;
    let mut fixed = [0; groups::FIXED_LEN];
    let read = read_full(&*file, &mut fixed, 0).ok()?;
    let mut bytes = vec![0; prefix_len(&fixed[..read], len)?];
    let read = read_full(&*file, &mut bytes, 0).ok()?;
    decode_prefix(&bytes[..read], len)
}

/// Reads one group's rows from a multi-group index file and verifies them against `rows`.
pub(crate) fn read_rows(fs: &dyn Fs, id: SegmentId, rows: &RowsInfo) -> Option<Vec<IndexRow>> {
    let range = rows.byte_range();
    let file = fs.open(Dir::Root, &index_name(id), Access::Read).ok()?;
    file.len().ok().filter(|&len| range.end <= len)?;
    let mut bytes = vec![0; usize::try_from(range.end - range.start).ok()?];
    let read = read_full(&*file, &mut bytes, range.start).ok()?;
    rows.read(&bytes[..read])
}

/// Returns the multi-group index file of segment `id` with its identity replaced by `identity`.
pub(crate) fn read_with_identity(
    fs: &dyn Fs,
    id: SegmentId,
    identity: &SegmentIdentity,
) -> Option<Vec<u8>> {
    let file = fs.open(Dir::Root, &index_name(id), Access::Read).ok()?;
    let len = file.len().ok()?;
    let mut fixed = [0; groups::FIXED_LEN];
    let read = read_full(&*file, &mut fixed, 0).ok()?;
    prefix_len(&fixed[..read], len)?;
    let mut bytes = vec![0; usize::try_from(len).ok()?];
    let read = read_full(&*file, &mut bytes, 0).ok()?;
    bytes.truncate(read);
    set_identity(&mut bytes, identity).map(|()| bytes)
}
