//! Converts stored entries and slot values back to what the application wrote.
//!
//! INVARIANT: an envelope is decoded only after its CRC has been verified. If it is invalid, the
//! entry is faulty: the batch was written completely, so a torn write cannot be the cause.

use bytes::Bytes;

use crate::{
    batch::{Slot, stored::StoredEntry},
    entry::{Entry, Index},
    envelope::{Decoder, Mode},
    error::{Error, Evidence, Reason, Result},
    group::Version,
    read::published::PublishedLog,
};

/// Created for the first envelope. It keeps the key that the entries of a batch share.
pub(super) type LazyDecoder = Option<Box<Decoder>>;

impl PublishedLog {
    /// Decodes an entry that was read from `version`.
    #[inline]
    pub(super) fn decode(
        &self,
        version: &Version,
        stored: StoredEntry,
        decoder: &mut LazyDecoder,
    ) -> Result<Entry> {
        let index = stored.entry.id.index;
        let fault = || self.record_fault(version, index, self.invalid_envelope(version, index));
        self.try_decode(stored, decoder).ok_or_else(fault)
    }

    /// Like [`Self::decode`], but records no fault.
    #[inline]
    pub(super) fn try_decode(
        &self,
        stored: StoredEntry,
        decoder: &mut LazyDecoder,
    ) -> Option<Entry> {
        let StoredEntry { entry: Entry { id, mut payload }, checksum } = stored;
        if self.mode != Mode::Plain {
            let decoder = decoder.get_or_insert_with(|| Box::new(self.shared.codec.decoder()));
            payload = decoder.entry(self.log_id, id, &payload, Some(checksum)).ok()?;
        }
        Some(Entry { id, payload })
    }

    /// Returns the value of the slot `key`, or `None` if its envelope is invalid. An open refuses
    /// a log with such a slot, so the slots of an open log always have a value.
    pub(crate) fn slot_value(&self, key: u64, slot: &Slot) -> Option<Bytes> {
        match self.mode {
            Mode::Plain | Mode::Compressed => Some(slot.value.to_bytes()),
            Mode::Encrypted => slot.decode(&self.shared.codec, self.log_id, key).ok(),
        }
    }

    /// Describes an invalid envelope, with the offset of the batch at which its index row starts.
    fn invalid_envelope(&self, version: &Version, index: Index) -> Error {
        match self.start_of_search(version, index) {
            Ok((segment, offset)) => {
                let (reason, evidence) = (Reason::Envelope, Evidence::ValidChecksum);
                Error::corrupt(&segment.path, offset.into(), reason, evidence)
                    .with_entries(Some((index, index)))
            }
            Err(e) => e,
        }
    }
}
