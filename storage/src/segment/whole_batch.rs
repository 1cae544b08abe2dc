//! Decides what the digest of a damaged batch still proves.
//!
//! A failed CRC does not show that the other bodies are intact: a lost sector can cut one record, and
//! replace whole ones that keep their CRCs. The digest vouches for bytes only if it matches once the
//! damage is undone, by [correcting single bytes](crate::batch::mend) or by putting copies of the
//! damaged payloads in their place. See "Digest" in `docs/format.md`.

use std::{collections::BTreeMap, io, ops::Range};

use bytes::Bytes;

use crate::{
    batch::{
        BATCH_HEADER_LEN, BatchHeader, Payloads, Section, crc,
        groups::GroupNumber,
        mend::{mend_bodies, mend_byte},
        stored::StoredEntry,
    },
    entry::{Entry, EntryId, Index},
    envelope::PlainChecksum,
    fs::sectors::{FailedRead, part_of, read_around},
    fs::{File, disk::is_unreadable, read_full},
    segment::scan::ReadContext,
};

/// The header CRC covers the header and the sections from this offset on.
const HEADER_CRC_END: usize = 8;

/// The bytes of one batch as the file has them. Nothing but its magic has been verified.
pub(crate) struct WholeBatch {
    context: ReadContext,
    offset: u64,
    pub(crate) header: BatchHeader,
    /// Has zeros for whatever is unreadable or beyond the end of the file.
    pub(crate) bytes: Vec<u8>,
    /// The first unreadable range.
    pub(crate) bad_sector: Option<FailedRead>,
}

/// What the sections say about a payload.
struct Payload {
    id: EntryId,
    plain: Range<usize>,
    crc: u32,
    checksum: PlainChecksum,
}

impl WholeBatch {
    /// Reads the batch at `offset`. Returns `None` if no header with a possible length is there.
    ///
    /// # Errors
    /// The header is unreadable, or a read error says nothing about the data.
    pub(crate) fn read(
        file: &dyn File,
        context: ReadContext,
        offset: u64,
    ) -> io::Result<Option<Self>> {
        let header = Self::header_at(file, context, offset)?;
        header.map(|header| Self::with_header(file, context, offset, header)).transpose()
    }

    /// The first step of [`Self::read`].
    pub(super) fn header_at(
        file: &dyn File,
        context: ReadContext,
        offset: u64,
    ) -> io::Result<Option<BatchHeader>> {
        // Two bytes of the sections tell the length limit.
        let mut bytes = [0; BATCH_HEADER_LEN + 2];
        read_full(file, &mut bytes, offset)?;
        let max = context.len_max(&bytes[BATCH_HEADER_LEN..]);
        let max = max.min(context.end.saturating_sub(offset));
        Ok(BatchHeader::peek(&bytes, context.salt, offset).filter(|it| it.len() as u64 <= max))
    }

    /// The second step of [`Self::read`].
    pub(super) fn with_header(
        file: &dyn File,
        context: ReadContext,
        offset: u64,
        header: BatchHeader,
    ) -> io::Result<Self> {
        let mut bytes = vec![0; header.len()];
        let bad_sector = match read_full(file, &mut bytes, offset) {
            Ok(_) => None,
            Err(e) if is_unreadable(&e) => read_readable(file, &mut bytes, offset)?,
            Err(e) => return Err(e),
        };
        Ok(Self { context, offset, header, bytes, bad_sector })
    }

    /// Returns whether the digest confirms the bodies, although the header may have a wrong byte.
    pub(crate) fn has_intact_bodies(mut self) -> bool {
        let Self { context, offset, header, ref mut bytes, .. } = self;
        if let Some((stored, computed)) = header.checksums(bytes, context.salt, offset) {
            mend_byte(&mut bytes[HEADER_CRC_END..header.metadata_len()], stored ^ computed);
        }
        BatchHeader::peek_any(bytes).is_some_and(|header| context.matches_digest(&header, bytes))
    }

    /// Returns the entries of `group` as they were written, if the digest confirms them once `copies`
    /// have taken the place of their payloads. No copy can do that in a compressed block or an
    /// envelope.
    pub(crate) fn original_entries(
        &self,
        group: GroupNumber,
        copies: &BTreeMap<Index, Bytes>,
    ) -> Vec<StoredEntry> {
        let Self { context, header, bytes, .. } = self;
        if !context.has_digests || !header.is_crc_valid(bytes, context.salt, self.offset) {
            return Vec::new();
        }
        let payloads = self.payloads_of(group);
        let mended = |mut batch: Vec<u8>| {
            mend_bodies(context.format, header, &mut batch);
            batch
        };
        let matches = |batch: &[u8]| context.matches_digest(header, batch);
        let mut batch = mended(bytes.clone());
        // The digest of a copied batch covers the single wrong bytes that it had then.
        if !matches(&batch) && !matches(bytes) {
            batch.copy_from_slice(bytes);
            let stored = Payloads::of(bytes);
            for (index, copy) in copies {
                let Some(payload) = payloads.get(index) else { continue };
                let place = batch.get_mut(stored.stored_range(payload.plain.clone()));
                if let Some(place) = place.filter(|place| place.len() == copy.len()) {
                    place.copy_from_slice(copy);
                }
            }
            batch = mended(batch);
            if !matches(&batch) {
                return Vec::new();
            }
        }
        let mut original = Payloads::of(&batch);
        let entry = |Payload { id, plain, crc, checksum }| {
            let payload = original.get(plain).filter(|payload| crc::hash(payload) == crc)?;
            let entry = Entry { id, payload: Bytes::copy_from_slice(payload) };
            Some(StoredEntry { entry, checksum })
        };
        payloads.into_values().filter_map(entry).collect()
    }

    /// Returns the indexes of `group` for which the batch has a payload.
    pub(crate) fn indexes_of(&self, group: GroupNumber) -> impl Iterator<Item = Index> {
        self.payloads_of(group).into_keys()
    }

    /// Returns the last payload that the batch has for each index of `group`.
    fn payloads_of(&self, group: GroupNumber) -> BTreeMap<Index, Payload> {
        let mut all = Vec::new();
        let sections = self.context.format.sections(&self.header, &self.bytes);
        for section in sections.map_while(Result::ok).filter(|it| it.number == group) {
            match section.body {
                Section::Entries(run) | Section::Rewrite(run) => {
                    all.extend((0..run.count).map(|i| {
                        let (plain, crc) = run.payload(i);
                        let id = run.id(run.first.index + Index::from(i));
                        Payload { id, plain, crc, checksum: run.checksum(i) }
                    }));
                }
                Section::Refill { id, crc, body, checksum, .. } => {
                    all.push(Payload { id, plain: body, crc, checksum });
                }
                _ => {}
            }
        }
        all.into_iter().map(|payload| (payload.id.index, payload)).collect()
    }
}

/// Fills `bytes` from `offset`, with zeros for unreadable sectors. Returns the first of those.
pub(crate) fn read_readable(
    file: &dyn File,
    bytes: &mut [u8],
    offset: u64,
) -> io::Result<Option<FailedRead>> {
    let failed = read_around(file, bytes, offset)?;
    failed.iter().for_each(|it| part_of(bytes, offset, &it.range).fill(0));
    Ok(failed.into_iter().next())
}
