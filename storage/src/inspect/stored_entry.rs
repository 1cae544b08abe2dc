//! An entry as a batch stores it, before it is decrypted or decompressed.
//!
//! Verification, dumps and the view of live entries all read entries through this type.

use crate::{
    batch::{EntryRun, Section},
    entry::{EntryId, Index},
    envelope::PlainChecksum,
    segment::scan::FoundBatch,
};

/// The stored payload of an entry, with its checksums.
#[derive(Clone, Copy)]
pub(super) struct StoredEntry<'a> {
    pub(super) id: EntryId,
    pub(super) payload: &'a [u8],
    /// The checksum that the batch records for `payload`.
    pub(super) crc: u32,
    /// The checksum of the plaintext.
    pub(super) checksum: PlainChecksum,
    /// Whether `payload` matches `crc`.
    pub(super) is_intact: bool,
}

impl<'a> StoredEntry<'a> {
    /// Returns the entry at position `i` of `run`, a section of the batch in `bytes`.
    pub(super) fn in_run(batch: &FoundBatch, bytes: &'a [u8], run: &EntryRun<'_>, i: u32) -> Self {
        let (body, crc) = run.payload(i);
        let id = run.id(run.first.index + Index::from(i));
        let payload = bytes.get(body).unwrap_or_default();
        let is_intact = batch.is_payload_valid(payload, crc);
        Self { id, payload, crc, checksum: run.checksum(i), is_intact }
    }

    /// Returns the entry in `section` if that is a refill.
    pub(super) fn in_refill(
        batch: &FoundBatch,
        bytes: &'a [u8],
        section: Section<'_>,
    ) -> Option<Self> {
        let Section::Refill { id, crc, body, checksum, .. } = section else { return None };
        let payload = bytes.get(body)?;
        Some(Self { id, payload, crc, checksum, is_intact: batch.is_payload_valid(payload, crc) })
    }
}
