//! Reads a [lone entry](crate::batch::lone) whose batch header is damaged.
//!
//! Reads, the assessment and the tools all decide here whether such an entry has survived.
//!
//! INVARIANT: the payload matches a CRC that was taken from a verified header, and the index file
//! protects that CRC with its own. In a segment with digests, the batch matches its digest too.

use std::{io, ops::Range};

use bytes::Bytes;

use crate::{
    batch::lone::LoneEntry,
    fs::{File, disk::is_unreadable},
    segment::read_up_to,
    segment::{header::SegmentHeader, scan::ReadContext, whole_batch::WholeBatch},
};

/// Returns the payload of `lone`, which is in the batch at `offset`, unless it is damaged.
///
/// # Errors
/// A read error that says nothing about the data.
pub(crate) fn read_payload(
    file: &dyn File,
    header: &SegmentHeader,
    offset: u64,
    lone: LoneEntry,
) -> io::Result<Option<Bytes>> {
    let mut error = None;
    if header.has_digests && !lone.plain().is_empty() {
        let read = |len| WholeBatch::read(file, ReadContext::of(header, len), offset);
        let batch = file.len().and_then(read);
        match batch.map(|batch| batch.is_some_and(WholeBatch::has_intact_bodies)) {
            Ok(true) => {}
            Err(e) if !is_unreadable(&e) => return Err(e),
            _ => return Ok(None),
        }
    }
    let get = |range: Range<usize>| {
        let read = read_up_to(file, offset + range.start as u64, range.len());
        read.map_err(|e| error = Some(e)).ok().map(Into::into)
    };
    let found = lone.read((header.salt, offset, header.recycled), get, |_, _| ());
    error.filter(|e| !is_unreadable(e)).map_or(Ok(found.map(|(payload, _)| payload)), Err)
}
