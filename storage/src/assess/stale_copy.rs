//! Detects a stale copy of a sealed segment without scanning it.
//!
//! If a backup tool or an operator restores an older copy of a segment, its header still matches.
//! Its length may match too, because segments are preallocated. Only the last batches are missing:
//! the file has zeros in a range that the successor records as durable.
//!
//! `open::sealed` and `discover` run this check when an index file lets them skip the scan. It reads
//! only the batch headers from the last index row on, which is a few KiB.

use std::io;

use crate::{
    batch::{BATCH_HEADER_LEN, BatchHeader, is_zero, marker_offset},
    error::{Result, unless_lost},
    segment::{
        file::SegmentFile,
        header::{BATCHES_OFFSET, Predecessor},
        scan::BufferedReader,
    },
};

/// Returns whether an index file whose last row is at `last_row` (0 if it has none) can replace a
/// scan of `segment`. Unreadable sectors are ignored, because a later read reports them.
///
/// # Errors
/// `Io` for any other read error.
pub(crate) fn reaches_sealed_end(
    segment: &SegmentFile,
    last_row: u64,
    sealed: &Predecessor,
) -> Result<bool> {
    let ends_early = ends_early(segment, last_row.max(BATCHES_OFFSET), sealed);
    Ok(unless_lost(ends_early.map_err(|e| segment.io(e)))? != Some(true))
}

/// Returns whether the batches of `segment` are followed by zeros before the length recorded in
/// `sealed`. `from` must be the offset of a batch. Other kinds of corruption return false.
///
/// # Errors
/// Any read error.
fn ends_early(segment: &SegmentFile, from: u64, sealed: &Predecessor) -> io::Result<bool> {
    let mut source = BufferedReader::new(&*segment.file, sealed.sealed_len);
    let mut offset = from;
    while offset < sealed.sealed_len {
        let marker = marker_offset(offset);
        let end = match end_of(&mut source, segment.header.salt, offset)? {
            None => end_of(&mut source, segment.header.salt, marker)?,
            end => end,
        };
        match end {
            Some(end) => offset = end,
            None => return Ok(is_zero(source.get(offset, BATCH_HEADER_LEN)?)),
        }
    }
    Ok(false)
}

/// Returns the end of the batch at `offset`, or `None` if there is no valid header.
fn end_of(source: &mut BufferedReader<'_>, salt: u64, offset: u64) -> io::Result<Option<u64>> {
    let Some(header) = BatchHeader::peek(source.get(offset, BATCH_HEADER_LEN)?, salt, offset)
    else {
        return Ok(None);
    };
    let valid = header.is_crc_valid(source.get(offset, header.metadata_len())?, salt, offset);
    Ok(valid.then_some(offset + header.len() as u64))
}
