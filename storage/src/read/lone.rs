//! Reads a [lone entry](crate::batch::lone) without the sections of its batch.
//!
//! This is only a shortcut. After any failure, the caller reads the entry through its batch header,
//! or else through `segment::lone`. Those decide whether the entry is faulty.
//!
//! INVARIANT: the payload matches a CRC that was taken from a verified header, and the index file
//! protects that CRC with its own. The digest of the batch has passed.

use std::{borrow::Cow, ops::Range};

use bytes::Bytes;

use crate::{
    batch::{
        BATCH_HEADER_LEN, BatchHeader, LONE_BLOCK_LEN_MAX, crc,
        lone::LoneEntry,
        packed::{Block, Blocks},
        stored::{StoredEntry, plain_checksum},
    },
    entry::Entry,
    fs::File,
    group::{Version, index::RowLocation},
    read::{neighbor_cache::Neighbors, published::PublishedLog},
    segment::Segment,
};

impl RowLocation<'_> {
    /// Returns the row's lone entry, if the row has no other entry that needs the header anyway.
    #[inline]
    pub(super) fn lone(&self) -> Option<LoneEntry> {
        self.row.lone.filter(|_| self.next - self.row.first == 1)
    }
}

impl PublishedLog {
    /// Reads the entry at `location` if it is lone. It must be neither refilled nor faulty.
    #[inline(never)]
    pub(super) fn read_lone(
        &self,
        version: &Version,
        location: &RowLocation<'_>,
    ) -> Option<StoredEntry> {
        let lone = location.lone()?;
        let (payload, payload_crc) = if lone.plain().is_empty() {
            location.segment.verify_batch(location.row.offset.into()).ok()?.then_some(())?;
            (Bytes::new(), crc::hash(&[]))
        } else if lone.has_blocks() {
            self.read_from_block(location, lone)?
        } else {
            let batch = BatchBytes::at(location, location.segment.header.recycled)?;
            if location.segment.header.recycled {
                batch.prefix(BATCH_HEADER_LEN)?;
            }
            (batch.verified(lone.plain(), lone.crc)?, lone.crc)
        };
        let entry = Entry { id: version.index.id(location.row.first)?, payload };
        let stored = StoredEntry { entry, checksum: plain_checksum(payload_crc, &[]) };
        (stored.entry.payload.len() == lone.plain().len()).then_some(stored)
    }

    /// Returns the verified payload of an entry in a batch with blocks, and its CRC.
    fn read_from_block(&self, location: &RowLocation<'_>, lone: LoneEntry) -> Option<(Bytes, u32)> {
        let cache = &self.shared.neighbors;
        let key = (location.segment.id(), location.row.offset);
        if location.segment.verified.contains(key.1.into())
            && let Some(found) = cache.get(key, lone)
        {
            return Some(found);
        }
        let batch = BatchBytes::at(location, true)?;
        let plain = lone.plain();
        let block = batch.block_of(lone)?;
        let extent = block.locate(plain.clone());
        let payload_crc = lone.crc_at(&extent);
        let Some(in_block) = extent.in_block else {
            return Some((batch.verified(extent.stored, payload_crc)?, payload_crc));
        };
        let stored = batch.get(extent.stored)?;
        let (payload, bytes) =
            in_block.extract(&stored, payload_crc, cache.wanted_len(plain.len()))?;
        cache.insert(key, Neighbors { block, start: plain.end, bytes });
        Some((payload, payload_crc))
    }
}

/// The bytes of one batch, from a memory map or a read.
struct BatchBytes<'a> {
    segment: &'a Segment,
    offset: u64,
    /// The result of a first read, which may cover the whole batch.
    start: Vec<u8>,
}

impl<'a> BatchBytes<'a> {
    /// Returns the batch of a row, if its digest passes. If that or `needs_prefix` would take a second
    /// read, a short batch is read whole.
    fn at(location: &RowLocation<'a>, needs_prefix: bool) -> Option<Self> {
        let (segment, offset) = (&**location.segment, location.row.offset.into());
        let is_read =
            segment.mapped().is_none() && (needs_prefix || !segment.verified.contains(offset));
        let mut start = vec![0; segment.whole_batch_len(0).filter(|_| is_read).unwrap_or(0)];
        let len = segment.contents().read_at(&mut start, offset).ok()?;
        start.truncate(len);
        let is_verified =
            segment.verify_in_memory(offset, || &start) || segment.verify_batch(offset).ok()?;
        is_verified.then_some(Self { segment, offset, start })
    }

    /// Returns the bytes in `range` if they match their CRC.
    fn verified(&self, range: Range<usize>, stored_crc: u32) -> Option<Bytes> {
        Some(self.get(range).filter(|bytes| crc::hash(bytes) == stored_crc)?.into_owned().into())
    }

    fn block_of(&self, lone: LoneEntry) -> Option<Block> {
        Blocks::of_prefix(&self.prefix(lone.prefix_len())?)?.containing(lone.plain().start)
    }

    /// Returns the first `len` bytes of the batch, if they have this segment's salted magic.
    ///
    /// A lost write leaves an older batch in a recycled file. A payload's CRC may not reveal that,
    /// because records that contain their own CRC can all have the same one.
    fn prefix(&self, len: usize) -> Option<Cow<'_, [u8]>> {
        let salt = self.segment.header.salt;
        self.get(0..len).filter(|bytes| BatchHeader::peek(bytes, salt, self.offset).is_some())
    }

    /// Returns a `range` of the batch that is no longer than a block.
    fn get(&self, range: Range<usize>) -> Option<Cow<'_, [u8]>> {
        let len = Some(range.len()).filter(|&len| len <= LONE_BLOCK_LEN_MAX)?;
        if let Some(bytes) = self.start.get(range.clone()) {
            return Some(bytes.into());
        }
        let start = self.offset + range.start as u64;
        if let Some(map) = self.segment.mapped() {
            return Some(map.get(usize::try_from(start).ok()?..)?.get(..len)?.into());
        }
        let mut bytes = vec![0; len];
        (self.segment.contents().read_at(&mut bytes, start).ok()? == len).then(|| bytes.into())
    }
}
