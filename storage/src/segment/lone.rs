//! Reads a [lone entry](crate::batch::lone) whose batch header is damaged.
//!
//! Reads, the assessment and the tools all decide here whether such an entry has survived.
//!
//! INVARIANT: the payload matches a CRC that was taken from a verified header, and the index file
//! protects that CRC with its own. In a segment with digests, the batch matches its digest too.

use std::{io, ops::Range};

use bytes::Bytes;

use crate::{
    batch::{
        BATCH_HEADER_LEN, BatchHeader, LONE_BLOCK_LEN_MAX, crc, lone::LoneEntry, packed::Blocks,
    },
    fs::{File, disk::is_unreadable, read_full},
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
    let mut batch = DamagedBatch { file, header, offset, error: None };
    let payload = batch.payload(lone).filter(|payload| payload.len() == lone.plain().len());
    batch.error.filter(|error| !is_unreadable(error)).map_or(Ok(payload), Err)
}

struct DamagedBatch<'a> {
    file: &'a dyn File,
    header: &'a SegmentHeader,
    offset: u64,
    error: Option<io::Error>,
}

impl DamagedBatch<'_> {
    fn payload(&mut self, lone: LoneEntry) -> Option<Bytes> {
        let plain = lone.plain();
        if plain.is_empty() {
            return Some(Bytes::new());
        }
        self.check_digest()?;
        if !lone.has_blocks() {
            if self.header.recycled {
                self.prefix(BATCH_HEADER_LEN)?;
            }
            return self.verified(plain, lone.crc);
        }
        let prefix = self.prefix(lone.prefix_len())?;
        let extent = Blocks::of_prefix(&prefix)?.containing(plain.start)?.locate(plain);
        let payload_crc = lone.crc_at(&extent);
        match extent.in_block {
            None => self.verified(extent.stored, payload_crc),
            Some(in_block) => Some(in_block.extract(&self.get(extent.stored)?, payload_crc, 0)?.0),
        }
    }

    /// Returns `None` if the batch has a digest, and that does not confirm its bodies.
    fn check_digest(&mut self) -> Option<()> {
        if !self.header.has_digests {
            return Some(());
        }
        let read =
            |len| WholeBatch::read(self.file, ReadContext::of(self.header, len), self.offset);
        match self.file.len().and_then(read) {
            Ok(batch) => batch?.has_intact_bodies().then_some(()),
            Err(error) => {
                self.error = Some(error);
                None
            }
        }
    }

    /// Returns the first bytes of the batch if they have this segment's magic. Otherwise a lost
    /// write may have left an older batch, whose payloads can have the same CRCs.
    fn prefix(&mut self, len: usize) -> Option<Bytes> {
        let bytes = self.get(0..len)?;
        BatchHeader::peek(&bytes, self.header.salt, self.offset).map(|_| bytes)
    }

    fn verified(&mut self, range: Range<usize>, stored_crc: u32) -> Option<Bytes> {
        self.get(range).filter(|bytes| crc::hash(bytes) == stored_crc)
    }

    fn get(&mut self, range: Range<usize>) -> Option<Bytes> {
        let mut bytes = vec![0; Some(range.len()).filter(|&len| len <= LONE_BLOCK_LEN_MAX)?];
        match read_full(self.file, &mut bytes, self.offset + range.start as u64) {
            Ok(len) => (len == bytes.len()).then(|| bytes.into()),
            Err(error) => {
                self.error = Some(error);
                None
            }
        }
    }
}
