//! Reads a [lone entry](crate::batch::lone) without the sections of its batch.
//!
//! This is only a shortcut. After any failure, the caller reads the entry through its batch header,
//! which also decides whether the entry is faulty.
//!
//! INVARIANT: the payload matches a CRC that was taken from a verified header, and the index file
//! protects that CRC with its own. Nothing else that is read here is trusted.

use std::{borrow::Cow, ops::Range};

use crate::{
    batch::{
        BATCH_HEADER_LEN, BLOCK_LEN_MAX, BatchHeader, crc,
        lone::LoneEntry,
        packed::{BLOCK_ROW_LEN, Blocks, Extent, PACKED_PREFIX_LEN},
        stored::{StoredEntry, plain_checksum},
        vectored::CachedBytes,
    },
    entry::Entry,
    group::{Version, index::RowLocation},
    read::published::PublishedLog,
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
        let segment = location.segment;
        let offset = u64::from(location.row.offset);
        // The file may not contain a batch that is in the batch cache.
        let cached = self
            .shared
            .recent()
            .find(segment.id(), offset..offset + 1, u64::MAX, |it| Some(it.bytes.clone()));
        let batch = BatchBytes { segment, offset, cached };
        let extent = batch.locate(lone)?;
        let payload_crc = lone.crc_at(&extent);
        let Extent { stored, in_block } = extent;
        let stored = batch.get(stored)?;
        let payload = match in_block {
            Some(in_block) => in_block.extract(&stored, payload_crc)?,
            None if crc::hash(&stored) == payload_crc => stored.into_owned().into(),
            None => return None,
        };
        let entry = Entry { id: version.index.id(location.row.first)?, payload };
        let stored = StoredEntry { entry, checksum: plain_checksum(payload_crc, &[]) };
        (stored.entry.payload.len() == lone.plain().len()).then_some(stored)
    }
}

/// The bytes of one batch, from the batch cache, a memory map or the file.
struct BatchBytes<'a> {
    segment: &'a Segment,
    offset: u64,
    cached: Option<CachedBytes>,
}

impl BatchBytes<'_> {
    fn locate(&self, lone: LoneEntry) -> Option<Extent> {
        let plain = lone.plain();
        if !lone.has_blocks() {
            if self.segment.header.recycled {
                self.prefix(BATCH_HEADER_LEN)?;
            }
            return Some(Extent { stored: plain, in_block: None });
        }
        // Any two adjacent blocks together exceed the limit of one.
        let row_count = 2 * (plain.start / BLOCK_LEN_MAX + 1);
        let prefix =
            self.prefix(BATCH_HEADER_LEN + PACKED_PREFIX_LEN + row_count * BLOCK_ROW_LEN)?;
        Some(Blocks::of_prefix(&prefix)?.locate(plain))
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
        let len = Some(range.len()).filter(|&len| len <= BLOCK_LEN_MAX)?;
        if let Some(cached) = &self.cached {
            return Some(cached.payload(range.start, len)?.to_vec().into());
        }
        let start = self.offset + range.start as u64;
        if let Some(map) = self.segment.mapped() {
            return Some(map.get(usize::try_from(start).ok()?..)?.get(..len)?.into());
        }
        let mut bytes = vec![0; len];
        (self.segment.file.read_at(&mut bytes, start).ok()? == len).then(|| bytes.into())
    }
}
