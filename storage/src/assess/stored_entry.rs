//! An entry as a batch stores it, before it is decrypted or decompressed.
//!
//! Verification, dumps and the view of live entries all read entries through this type.

use bytes::Bytes;

use super::ledger::Origin;
use crate::{
    batch::{EntryRun, Section, groups::GroupNumber},
    entry::{EntryId, Index},
    envelope::{Codec, Mode, PlainChecksum},
    segment::{header::SegmentHeader, scan::FoundBatch, walk::WalkEvent},
};

/// The stored payload of an entry, with its checksums.
#[derive(Clone, Copy)]
pub(crate) struct StoredEntry<'a> {
    pub(crate) id: EntryId,
    pub(crate) payload: &'a [u8],
    /// The checksum that the batch records for `payload`.
    pub(crate) crc: u32,
    /// The checksum of the plaintext.
    pub(crate) checksum: PlainChecksum,
    /// Whether `payload` matches `crc`.
    pub(crate) is_intact: bool,
}

impl<'a> StoredEntry<'a> {
    /// Returns the entry at position `i` of `run`, a section of the batch in `bytes`.
    pub(crate) fn in_run(batch: &FoundBatch, bytes: &'a [u8], run: &EntryRun<'_>, i: u32) -> Self {
        let (body, crc) = run.payload(i);
        let id = run.id(run.first.index + Index::from(i));
        let payload = bytes.get(body).unwrap_or_default();
        let is_intact = batch.is_payload_valid(payload, crc);
        Self { id, payload, crc, checksum: run.checksum(i), is_intact }
    }

    /// Returns the entry in `section` if that is a refill.
    pub(crate) fn in_refill(
        batch: &FoundBatch,
        bytes: &'a [u8],
        section: Section<'_>,
    ) -> Option<Self> {
        let Section::Refill { id, crc, body, checksum, .. } = section else { return None };
        let payload = bytes.get(body)?;
        Some(Self { id, payload, crc, checksum, is_intact: batch.is_payload_valid(payload, crc) })
    }
}

/// An entry whose stored bytes match their CRC, but are not a valid envelope.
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
        _ if codec.mode() == Mode::Plain => return Vec::new(),
        WalkEvent::Batch(at, bytes, _) => (*at, *bytes),
        WalkEvent::BadBody(bad) => (bad.at, bad.bytes),
        _ => return Vec::new(),
    };
    let copy = Bytes::copy_from_slice(bytes);
    let mut decoder = codec.decoder();
    let mut invalid = Vec::new();
    for section in header.format.sections(&at.header, bytes).map_while(Result::ok) {
        let number = section.number;
        let log_id = header.log_id.of_group(section.number);
        let origin = match section.body {
            Section::Rewrite(_) => Origin::Rewrite,
            Section::Refill { .. } => Origin::Refill,
            _ => Origin::Append,
        };
        let mut check = |StoredEntry { id, payload, checksum, is_intact, .. }| {
            let envelope = copy.slice_ref(payload);
            if is_intact && decoder.entry(log_id, id, &envelope, Some(checksum)).is_err() {
                invalid.push(InvalidEntry { number, id, batch: *at, origin });
            }
        };
        if let Section::Entries(run) | Section::Rewrite(run) = &section.body {
            for i in 0..run.count {
                check(StoredEntry::in_run(at, &copy, run, i));
            }
        } else if let Some(refill) = StoredEntry::in_refill(at, &copy, section.body) {
            check(refill);
        }
    }
    invalid
}
