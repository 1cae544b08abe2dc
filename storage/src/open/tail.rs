//! Whether a sealed segment is the file that was sealed, found out without reading it.
//!
//! Where somebody put back an older copy of a segment (a backup tool, a file manager), its header fits
//! and so may its length, since space is prepared ahead. What it lacks are its last batches: zeros stand
//! where the successor says that one was durable.
//!
//! Above: `open::chain`, where an index file would spare the open a look at the segment; `inspect`.
//! Below: `scan`. Only heads are read, from the last row of the index on: a few KiB.

use std::io;

use crate::{
    batch::{BATCH_HEADER_LEN, BatchHeader, is_zero, marker_offset},
    segment::{file::SegmentFile, header::Predecessor, scan::BufferedReader},
};

/// Whether the batches in `segment` end before the place where `sealed`, the record of the successor, says
/// that they do. `from` is the offset of one of them. Damage of any other kind is none of this.
///
/// # Errors
/// Whatever the disk says.
pub(crate) fn ends_early(
    segment: &SegmentFile,
    from: u64,
    sealed: &Predecessor,
) -> io::Result<bool> {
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

/// End of the batch at `offset`, if a valid head stands there.
fn end_of(source: &mut BufferedReader<'_>, salt: u64, offset: u64) -> io::Result<Option<u64>> {
    let Some(head) = BatchHeader::peek(source.get(offset, BATCH_HEADER_LEN)?, salt, offset) else {
        return Ok(None);
    };
    let valid = head.is_crc_valid(source.get(offset, head.metadata_len())?, salt, offset);
    Ok(valid.then_some(offset + head.len() as u64))
}
