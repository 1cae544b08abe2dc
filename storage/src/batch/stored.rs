//! Entries and slot values in the form in which a batch stores them.
//!
//! In a compressed or encrypted directory, the stored form of a payload is an envelope, and its
//! section holds a checksum of the plaintext next to the CRC of the envelope. In a plain directory
//! it is the payload itself, and the CRC serves as both. Rewrites and repairs copy the stored form
//! without decoding it. `envelope` does the compression and encryption.

use std::ops::Range;

use bytes::Bytes;

use super::{Class, Op, Slot};
use crate::{
    entry::{Entry, EntryId, LogId},
    envelope::{Codec, Content, Context, InvalidEnvelope, Mode, PlainChecksum},
    error::Result,
};

/// An entry whose payload is the stored bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoredEntry {
    pub(crate) entry: Entry,
    pub(crate) checksum: PlainChecksum,
}

impl StoredEntry {
    /// Returns `entry` as it is stored without an envelope.
    pub(crate) fn plain(entry: Entry) -> Self {
        Self { checksum: plain_checksum(crc32fast::hash(&entry.payload), &[]), entry }
    }
}

/// Entries of one group in their stored form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoredEntries {
    pub(super) mode: Mode,
    pub(super) entries: Vec<Entry>,
    /// [`Mode::checksum_len`] bytes for each entry.
    pub(super) checksums: Vec<u8>,
}

impl StoredEntries {
    pub(crate) const fn new(mode: Mode) -> Self {
        Self { mode, entries: Vec::new(), checksums: Vec::new() }
    }

    /// Compresses and encrypts entries of the group `log_id`, as far as `codec` does either.
    ///
    /// # Errors
    /// `Io` if the operating system provides no random bytes.
    pub(crate) fn encode(codec: &Codec, log_id: LogId, entries: &[Entry]) -> Result<Self> {
        let contents = entries.iter().map(|entry| codec.compress(entry.payload.clone()));
        Self::encode_contents(codec, log_id, entries.iter().map(|entry| entry.id), contents)
    }

    /// Like [`Self::encode`], for payloads that have been through [`Codec::compress`].
    pub(crate) fn encode_contents(
        codec: &Codec,
        log_id: LogId,
        ids: impl Iterator<Item = EntryId> + Clone,
        contents: impl Iterator<Item = Content>,
    ) -> Result<Self> {
        let mode = codec.mode();
        let encoded = codec.encode_entries(log_id, ids.clone().zip(contents))?;
        let mut all = Self {
            mode,
            entries: Vec::with_capacity(encoded.len()),
            checksums: Vec::with_capacity(encoded.len() * mode.checksum_len()),
        };
        for (id, stored) in ids.zip(encoded) {
            let entry = Entry { id, payload: stored.envelope };
            all.push(StoredEntry { entry, checksum: stored.checksum });
        }
        Ok(all)
    }

    /// Adds an entry that was encoded for the same directory and group.
    pub(crate) fn push(&mut self, stored: StoredEntry) {
        self.checksums.extend_from_slice(&stored.checksum.0[..self.mode.checksum_len()]);
        self.entries.push(stored.entry);
    }

    /// Returns the entries in the form that [`Self::push`] takes.
    pub(crate) fn iter(&self) -> impl Iterator<Item = StoredEntry> {
        let len = self.mode.checksum_len();
        self.entries.iter().enumerate().map(move |(at, entry)| StoredEntry {
            entry: entry.clone(),
            checksum: PlainChecksum::from_slice(&self.checksums[at * len..][..len]),
        })
    }

    /// Keeps only the entries at these positions.
    pub(crate) fn keep(&mut self, positions: Range<usize>) {
        let len = self.mode.checksum_len();
        self.entries.truncate(positions.end);
        self.entries.drain(..positions.start);
        self.checksums.truncate(positions.end * len);
        self.checksums.drain(..positions.start * len);
    }

    /// Returns the entries, whose payloads are the stored bytes.
    pub(crate) fn entries(&self) -> &[Entry] {
        &self.entries
    }
}

/// What a RewriteLost section records about a payload that was unreadable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Lost {
    pub(crate) mode: Mode,
    /// The plaintext checksum, if it was still known.
    pub(crate) checksum: Option<PlainChecksum>,
}

impl Lost {
    /// Returns the CRC of the stored bytes, which is recorded only in a plain directory.
    pub(crate) fn crc(self) -> Option<u32> {
        let PlainChecksum([a, b, c, d, ..]) = self.checksum.filter(|_| self.mode == Mode::Plain)?;
        Some(u32::from_le_bytes([a, b, c, d]))
    }
}

/// Returns a payload's plaintext checksum from its section: `field`, or the `crc` of the stored
/// bytes if the section has no such field.
pub(crate) fn plain_checksum(crc: u32, field: &[u8]) -> PlainChecksum {
    if field.is_empty() {
        return PlainChecksum::from_slice(&crc.to_le_bytes());
    }
    PlainChecksum::from_slice(field)
}

impl Slot {
    /// Returns the stored form of the slot `key` of the group `log_id`.
    ///
    /// # Errors
    /// As [`StoredEntries::encode`].
    pub(crate) fn encode(
        codec: &Codec,
        log_id: LogId,
        key: u64,
        class: Class,
        value: &Bytes,
    ) -> Result<Self> {
        let context = Context::slot(log_id, key, class == Class::Promise);
        Ok(Self { class, value: codec.encrypt(context, value.clone())?.into() })
    }

    /// Returns the value that the application stored in the slot `key` of the group `log_id`.
    pub(crate) fn decode(
        &self,
        codec: &Codec,
        log_id: LogId,
        key: u64,
    ) -> Result<Bytes, InvalidEnvelope> {
        let context = Context::slot(log_id, key, self.class == Class::Promise);
        codec.decrypt(context, &self.value.to_bytes())
    }
}

impl Op<'_> {
    /// Converts a caller's operation on the group `log_id` to its stored form, and appends that to
    /// `out`. The usual operations are built in place, because copying them costs more than the
    /// rest of the conversion.
    ///
    /// # Errors
    /// As [`StoredEntries::encode`].
    #[inline(always)]
    pub(crate) fn push_stored<'a>(
        &'a self,
        codec: &Codec,
        log_id: LogId,
        out: &mut Vec<Op<'a>>,
    ) -> Result<()> {
        let encode = |entries| StoredEntries::encode(codec, log_id, entries).map(Box::new);
        match *self {
            Self::Entries(ref entries) => out.push(Op::Stored(encode(entries)?)),
            Self::Refill(ref entry) => {
                out.push(Op::StoredRefill(encode(std::slice::from_ref(entry))?));
            }
            Self::Meta { key, class, ref value } if codec.mode() == Mode::Encrypted => {
                let Slot { value, .. } =
                    Slot::encode(codec, log_id, key, class, &value.to_bytes())?;
                out.push(Op::Meta { key, class, value });
            }
            Self::HardState(hard_state) => out.push(Op::HardState(hard_state)),
            _ => out.push(self.clone()),
        }
        Ok(())
    }

    /// Returns the most bytes that [`Self::push_stored`] adds to a batch in the given mode.
    pub(crate) fn overhead(&self, mode: Mode) -> u64 {
        match self {
            Self::Entries(entries) => entries.len() as u64 * mode.entry_overhead(),
            Self::Refill(_) => mode.entry_overhead(),
            Self::Meta { .. } => mode.slot_overhead() as u64,
            _ => 0,
        }
    }
}
