//! An entry as a batch stores it, before it is decrypted or decompressed.
//!
//! Verification, dumps and the view of live entries all read entries through this type.

use std::ops::Range;

use crate::{
    batch::{DecodeError, EntryRun, Payloads, Section},
    entry::{EntryId, Index},
    envelope::PlainChecksum,
    segment::scan::FoundBatch,
};

/// The stored payload of an entry, with its checksums.
#[derive(Clone, Copy)]
pub(crate) struct StoredEntry<'a> {
    pub(crate) id: EntryId,
    /// Empty if its block is damaged.
    pub(crate) payload: &'a [u8],
    /// The length that the batch records for `payload`.
    pub(crate) len: usize,
    /// The checksum that the batch records for `payload`.
    pub(crate) crc: u32,
    /// The checksum of the plaintext.
    pub(crate) checksum: PlainChecksum,
    /// Whether `payload` matches `crc`, and the digest of its batch does not discredit that.
    pub(crate) is_intact: bool,
}

/// What the header of a batch records about the payload of an entry.
pub(crate) struct PayloadRef {
    id: EntryId,
    /// The position of the payload in its batch.
    pub(super) body: Range<usize>,
    /// The CRC of the stored bytes.
    pub(super) crc: u32,
    pub(super) checksum: PlainChecksum,
}

impl<'a> StoredEntry<'a> {
    /// Takes `entry` from the `payloads` of the batch `at`, and checks it.
    pub(crate) fn read(at: &FoundBatch, payloads: &'a mut Payloads<'_>, entry: PayloadRef) -> Self {
        let PayloadRef { id, body, crc, checksum } = entry;
        let len = body.len();
        let is_verified = at.bodies.is_ok() && !payloads.has_blocks();
        let is_usable = at.bodies != Err(DecodeError::AllBodies);
        let matches = |it: &[u8]| (is_usable || it.is_empty()) && crc32fast::hash(it) == crc;
        let payload = payloads.get(body);
        let is_intact = payload.is_some_and(|payload| is_verified || matches(payload));
        Self { id, payload: payload.unwrap_or_default(), len, crc, checksum, is_intact }
    }
}

impl PayloadRef {
    /// Returns the entry at position `i` of `run`.
    pub(crate) fn in_run(run: &EntryRun<'_>, i: u32) -> Self {
        let (body, crc) = run.payload(i);
        Self { id: run.id(run.first.index + Index::from(i)), body, crc, checksum: run.checksum(i) }
    }

    /// Returns the entry in `section` if that is a refill.
    pub(crate) fn in_refill(section: &Section<'_>) -> Option<Self> {
        let Section::Refill { id, crc, ref body, checksum, .. } = *section else { return None };
        Some(Self { id, body: body.clone(), crc, checksum })
    }
}
