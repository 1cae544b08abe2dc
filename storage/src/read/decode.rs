//! Converts stored entries and slot values back to what the application wrote.
//!
//! INVARIANT: an envelope is decoded only after its CRC has been verified. If it is invalid, the
//! entry is faulty: the batch was written completely, so a torn write cannot be the cause.

use bytes::Bytes;

use crate::{
    batch::{Slot, stored::StoredEntry},
    entry::{Entry, EntryId},
    envelope::{Decoder, Mode},
    error::{Error, Evidence, Reason, Result},
    group::Version,
    read::published::PublishedLog,
};

impl PublishedLog {
    /// Decodes an entry that was read from `version`.
    pub(super) fn decode(
        &self,
        version: &Version,
        stored: StoredEntry,
        decoder: &mut Decoder,
    ) -> Result<Entry> {
        let StoredEntry { entry: Entry { id, payload }, checksum } = stored;
        match decoder.entry(self.log_id, id, &payload, Some(checksum)) {
            Ok(payload) => Ok(Entry { id, payload }),
            Err(_) => Err(self.record_fault(version, id.index, self.invalid_envelope(version, id))),
        }
    }

    /// Returns the value of the slot `key`, or `None` if its envelope is invalid. An open refuses
    /// a log with such a slot, so the slots of an open log always have a value.
    pub(super) fn slot_value(&self, key: u64, slot: &Slot) -> Option<Bytes> {
        match self.mode {
            Mode::Plain | Mode::Compressed => Some(slot.value.to_bytes()),
            Mode::Encrypted => slot.decode(&self.shared.codec, self.log_id, key).ok(),
        }
    }

    /// Describes an invalid envelope, with the offset of the batch at which its index row starts.
    fn invalid_envelope(&self, version: &Version, EntryId { index, .. }: EntryId) -> Error {
        let row = || self.locate(version, index).map(|found| (found.segment, found.row.offset));
        match version.index.refill_location(index).map_or_else(row, Ok) {
            Ok((segment, offset)) => Error::corrupt(
                &segment.path,
                offset.into(),
                Reason::Envelope,
                Evidence::ValidChecksum,
            )
            .with_entries(Some((index, index))),
            Err(e) => e,
        }
    }
}
