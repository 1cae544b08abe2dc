//! An entry as a batch stores it, before it is decrypted or decompressed.
//!
//! Verification, dumps and the view of live entries all read entries through this type.

use std::ops::Range;

use bytes::Bytes;

use super::ledger::Origin;
use crate::{
    batch::{DecodeError, EntryRun, Payloads, Section, groups::GroupNumber},
    entry::{EntryId, Index},
    envelope::{Codec, Mode, PlainChecksum},
    segment::{header::SegmentHeader, scan::FoundBatch, walk::WalkEvent},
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

impl<'a> StoredEntry<'a> {
    /// Returns the entry at position `i` of `run`, a section of `batch`.
    pub(crate) fn in_run(
        batch: &FoundBatch,
        payloads: &'a mut Payloads<'_>,
        run: &EntryRun<'_>,
        i: u32,
    ) -> Self {
        let (body, crc) = run.payload(i);
        let id = run.id(run.first.index + Index::from(i));
        let len = body.len();
        let (payload, is_intact) = checked_payload(batch, payloads, body, crc);
        Self { id, payload, len, crc, checksum: run.checksum(i), is_intact }
    }

    /// Returns the entry in `section` if that is a refill.
    pub(crate) fn in_refill(
        batch: &FoundBatch,
        payloads: &'a mut Payloads<'_>,
        section: Section<'_>,
    ) -> Option<Self> {
        let Section::Refill { id, crc, body, checksum, .. } = section else { return None };
        let len = body.len();
        let (payload, is_intact) = checked_payload(batch, payloads, body, crc);
        Some(Self { id, payload, len, crc, checksum, is_intact })
    }
}

/// Returns a payload of `batch`, and whether it is intact.
fn checked_payload<'a>(
    batch: &FoundBatch,
    payloads: &'a mut Payloads<'_>,
    body: Range<usize>,
    crc: u32,
) -> (&'a [u8], bool) {
    let is_verified = batch.bodies.is_ok() && !payloads.has_blocks();
    let Some(payload) = payloads.get(body) else { return (&[], false) };
    let is_usable = batch.bodies != Err(DecodeError::AllBodies) || payload.is_empty();
    (payload, is_verified || is_usable && crc32fast::hash(payload) == crc)
}

/// An entry whose stored bytes match their CRC, but cannot be decrypted or decompressed.
pub(super) struct InvalidEntry {
    pub(super) number: GroupNumber,
    pub(super) id: EntryId,
    pub(super) batch: FoundBatch,
    pub(super) origin: Origin,
}

/// Decodes all entries in the batch that `event` reports, and returns the invalid ones.
pub(super) fn invalid_entries(
    codec: &Codec,
    header: &SegmentHeader,
    event: &WalkEvent<'_>,
) -> Vec<InvalidEntry> {
    let (at, bytes) = match event {
        WalkEvent::Batch(at, bytes, _) => (*at, *bytes),
        WalkEvent::BadBody(bad) => (bad.at, bad.bytes),
        _ => return Vec::new(),
    };
    let has_envelopes = codec.mode() != Mode::Plain;
    // The walk has already checked the payloads of a batch with a damaged block.
    let has_unchecked_blocks = at.bodies.is_ok() && Payloads::of(bytes).has_blocks();
    if !has_envelopes && !has_unchecked_blocks {
        return Vec::new();
    }
    let copy = Bytes::copy_from_slice(bytes);
    let mut payloads = Payloads::of(&copy);
    let mut decoder = codec.decoder();
    let mut invalid = Vec::new();
    // The walk reports a malformed batch as a gap instead.
    for section in header.format.sections(&at.header, bytes).map_while(Result::ok) {
        let number = section.number;
        let log_id = header.log_id.of_group(section.number);
        let origin = match section.body {
            Section::Rewrite(_) => Origin::Rewrite,
            Section::Refill { .. } => Origin::Refill,
            _ => Origin::Append,
        };
        let mut check = |entry: StoredEntry<'_>| {
            let StoredEntry { id, payload, checksum, is_intact, .. } = entry;
            let mut decode = || decoder.entry(log_id, id, &copy.slice_ref(payload), Some(checksum));
            let is_invalid =
                if has_unchecked_blocks { !is_intact } else { is_intact && decode().is_err() };
            if is_invalid {
                invalid.push(InvalidEntry { number, id, batch: *at, origin });
            }
        };
        if let Section::Entries(run) | Section::Rewrite(run) = &section.body {
            for i in 0..run.count {
                check(StoredEntry::in_run(at, &mut payloads, run, i));
            }
        } else if let Some(refill) = StoredEntry::in_refill(at, &mut payloads, section.body) {
            check(refill);
        }
    }
    invalid
}
