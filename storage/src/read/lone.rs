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
        lone::LoneEntry,
        stored::{StoredEntry, plain_checksum},
    },
    entry::Entry,
    group::{Version, index::RowLocation},
    read::{lookup::Region, published::PublishedLog},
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
        let (segment, offset) = (location.segment, u64::from(location.row.offset));
        let entry = |(payload, crc)| {
            let entry = Entry { id: version.index.id(location.row.first)?, payload };
            Some(StoredEntry { entry, checksum: plain_checksum(crc, &[]) })
        };
        let (cache, key) = (&self.shared.neighbors, (segment.id(), location.row.offset));
        if lone.has_blocks()
            && (!segment.verified.has_damage() || segment.verified.contains(offset))
            && let Some(found) = cache.get(key, lone)
        {
            return entry(found);
        }
        let header = &segment.header;
        // A short batch is read whole if its digest or its start would take a second read.
        let needs_start =
            lone.has_blocks() || header.recycled || !segment.verified.contains(offset);
        let read = |start: usize, len| self.read_region(segment, offset + start as u64, len).ok();
        let whole = match segment.whole_batch_len(0).filter(|_| needs_start) {
            Some(len) => Some(read(0, len)?),
            None => None,
        };
        let passes = |region: &Region| region.verify(segment, offset).unwrap_or(false);
        let whole = whole.map_or(Some(Bytes::new()), |it| passes(&it).then_some(it.bytes))?;
        let get = |range: Range<usize>| match whole.get(range.clone()) {
            Some(bytes) => Some(Cow::Borrowed(bytes)),
            None => Some(Cow::Owned(read(range.start, range.len()).filter(passes)?.bytes.into())),
        };
        let keep = |block, after: &[u8]| cache.insert(key, (block, lone), after);
        entry(lone.read((header.salt, offset, header.recycled), get, keep)?)
    }
}
