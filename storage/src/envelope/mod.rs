//! Compression and encryption of entries, metadata slots and snapshots.
//!
//! An unencrypted directory is compressed by packing its batches, for which this module only
//! provides LZ4. In an encrypted directory, and in a compressed one that a release before 0.1.5
//! created, each entry payload is stored in an *envelope* instead. The log's
//! CRCs cover the stored bytes, so detecting torn writes, scrubbing and backups need no key.
//!
//! ```text
//!  unencrypted   format u8 │ content
//!  encrypted     format u8 │ nonce 24 │ encrypted content │ authentication tag 16
//!  content       the payload, or its length as a u32 and an LZ4 block
//! ```
//!
//! Each encrypted directory has one random *data key*. Its files store that key in a *key block*,
//! wrapped by the application's [`MasterKey`]. `docs/encryption.md` in the repository is the
//! manual, and `docs/format.md` specifies the bytes.
//!
//! The engine's switches on the Cargo features `compression` and `encryption` are all in this
//! module. It reads key files and draws random bytes, and does no other I/O.
//!
//! INVARIANT: every attempt to encrypt draws its nonce from the operating system. A counter would
//! repeat after a truncation, a torn write or a restore, and simulations replay `Fs::random`.
//!
//! INVARIANT: no `Debug` output or error message contains key material.
//!
//! # Design
//!
//! XAES-256-GCM was chosen over XChaCha20-Poly1305, which has nonces of the same length, because it
//! is faster on processors with AES instructions. Encryption is not a layer in the file system,
//! because the log's tail and recycled files are overwritten in place, which would reuse a
//! keystream derived from offsets.
//!
//! An encrypted directory compresses each entry on its own, because the length of a shared block
//! would reveal how much one client's data resembles another's. The feature `encryption` includes
//! `compression`, so that any build that can decrypt a directory can read all its entries.
//!
//! A packed batch stores its indexes, terms and commit indexes in a shorter form, which saves space
//! even if the entries do not compress. The log mostly stops trying while they do not. Votes and
//! slots are never in a block, but a short ordered slot may be stored as its difference from an
//! earlier one in the batch, so that damage to that one affects both.
//!
//! A rewrite compresses entries again. If they only resemble those of other groups, it keeps them
//! together, so that they stay about as small. The index then needs about 50 bytes of memory for
//! each group's part of each batch.
//!
//! Encryption computes a second CRC and copies each payload into an envelope. That costs more than
//! the cipher.

mod codec;
mod compress;
#[cfg_attr(not(feature = "encryption"), path = "no_crypto.rs")]
mod crypto;
mod encrypt;
mod key;
mod key_file;
#[cfg(test)]
mod tests;

use std::{fmt, sync::Arc};

#[cfg(feature = "tools")]
pub(crate) use self::codec::Stored;
pub use self::key::MasterKey;
pub(crate) use self::{
    codec::{Codec, Content, Decoder, PlainChecksum},
    compress::{
        BlockCompressor, COMPRESS_LEN_MIN, LONG_BLOCK_LEN_MAX, compress_block, compress_copy,
        compress_part, decompress_block, is_plausible_block, with_joined,
    },
    encrypt::{Context, ENCRYPTED_OVERHEAD, ENCRYPTED_PREFIX_LEN, SnapshotPart, random},
    key::{KEY_BLOCK_LEN, KeyBlock},
};
pub(crate) use crate::error::KeyId;

/// The incompatible feature bit of a segment whose entries are stored in envelopes.
pub(crate) const ENVELOPES: u64 = 1 << 1;
/// The incompatible feature bit of an encrypted segment or snapshot.
pub(crate) const ENCRYPTED: u64 = 1 << 2;
/// The incompatible feature bit of a segment that may have packed batches, or follows such a one.
pub(crate) const PACKED: u64 = 1 << 3;
/// Those of the three bits that this build can read.
pub(crate) const SUPPORTED_FEATURES: u64 =
    if cfg!(feature = "compression") { ENVELOPES | PACKED } else { 0 }
        | if cfg!(feature = "encryption") { ENCRYPTED } else { 0 };

/// How a directory stores entries. A plain directory becomes a compressed one when it is opened
/// with compression. Otherwise the mode never changes.
// Inside the engine, a `Mode` names the form of the payloads. That is `Plain` for packed batches,
// and `Compressed` for unencrypted envelopes. `Encoding::directory_mode` is what callers see.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(rename_all = "lowercase"))]
pub enum Mode {
    /// Payloads are stored as they are.
    #[default]
    Plain,
    /// Entries may be compressed.
    Compressed,
    /// Entries, metadata slots and snapshots are encrypted, and entries may be compressed.
    Encrypted,
}

impl Mode {
    /// The largest [`Mode::entry_overhead`] of all modes.
    pub const ENTRY_OVERHEAD_MAX: u64 = Self::Encrypted.entry_overhead();

    /// Returns how many more bytes an entry can take than in a plain directory.
    #[must_use]
    pub const fn entry_overhead(self) -> u64 {
        (self.envelope_overhead() + self.checksum_len()) as u64
    }

    /// Returns the stored length of a [`PlainChecksum`].
    pub(crate) const fn checksum_len(self) -> usize {
        match self {
            Self::Plain => 0,
            Self::Compressed => 4,
            Self::Encrypted => 16,
        }
    }

    /// Returns the bytes that an entry's envelope adds to its content.
    pub(crate) const fn envelope_overhead(self) -> usize {
        match self {
            Self::Plain => 0,
            Self::Compressed => 1,
            Self::Encrypted => ENCRYPTED_OVERHEAD,
        }
    }

    /// Returns the bytes added to a slot value or a snapshot chunk. These are never compressed, so
    /// they have an envelope only if they are encrypted.
    pub(crate) const fn slot_overhead(self) -> usize {
        if matches!(self, Self::Encrypted) { ENCRYPTED_OVERHEAD } else { 0 }
    }

    const fn features(self) -> u64 {
        match self {
            Self::Plain => 0,
            Self::Compressed => ENVELOPES,
            Self::Encrypted => ENVELOPES | ENCRYPTED,
        }
    }

    const fn is_supported(self) -> bool {
        self.features() | SUPPORTED_FEATURES == SUPPORTED_FEATURES
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Plain => "plain",
            Self::Compressed => "compressed",
            Self::Encrypted => "encrypted",
        })
    }
}

/// A file's record of its directory's mode, with the key block if it is encrypted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Encoding {
    #[default]
    Plain,
    /// Payloads have no envelopes, and batches may be packed.
    Packed,
    /// Payloads have unencrypted envelopes. No new directory uses this.
    Compressed,
    Encrypted(KeyBlock),
}

impl Encoding {
    /// Decodes a segment header's incompatible feature bits and the bytes at the offset of its key
    /// block. Returns `None` if the bits contradict each other or a required key block is damaged.
    pub(crate) fn decode(features: u64, key_block: &[u8]) -> Option<Self> {
        match features & (ENVELOPES | ENCRYPTED | PACKED) {
            0 => Some(Self::Plain),
            PACKED => Some(Self::Packed),
            ENVELOPES => Some(Self::Compressed),
            bits if bits == ENVELOPES | ENCRYPTED => {
                KeyBlock::decode(key_block).map(Self::Encrypted)
            }
            _ => None,
        }
    }

    /// Returns the mode to report to the application.
    pub(crate) const fn directory_mode(&self) -> Mode {
        if matches!(self, Self::Packed) { Mode::Compressed } else { self.mode() }
    }

    /// Returns the compressor for a batch of entries that are already stored. It ignores the option
    /// and the data of other writes, because the entries would otherwise grow when they are moved.
    pub(crate) fn compressor_for_copies(&self) -> Option<BlockCompressor> {
        matches!(self, Self::Packed).then(BlockCompressor::default)
    }

    /// Returns the form of the payloads.
    #[inline]
    pub(crate) const fn mode(&self) -> Mode {
        match self {
            Self::Plain | Self::Packed => Mode::Plain,
            Self::Compressed => Mode::Compressed,
            Self::Encrypted(_) => Mode::Encrypted,
        }
    }

    /// Returns the incompatible feature bits for a segment header.
    pub(crate) const fn features(&self) -> u64 {
        if matches!(self, Self::Packed) { PACKED } else { self.mode().features() }
    }

    pub(crate) const fn key_block(&self) -> Option<KeyBlock> {
        if let Self::Encrypted(block) = self { Some(*block) } else { None }
    }

    /// Returns the id of the master key that wraps the data key.
    pub(crate) fn key_id(&self) -> Option<KeyId> {
        self.key_block().map(|block| block.key_id())
    }
}

/// The options for compression and encryption.
#[derive(Clone, Debug, Default)]
pub(crate) struct Settings {
    /// The current master key, followed by any previous ones.
    pub(crate) keys: Arc<[MasterKey]>,
    /// Whether new entries are compressed.
    pub(crate) compression: bool,
    /// See `Options::long_blocks`.
    pub(crate) has_long_blocks: bool,
    /// Whether a new compressed directory gets envelopes, as it did before batches could be packed.
    /// Only tests set this.
    pub(crate) creates_envelopes: bool,
}

impl Settings {
    /// Returns the mode of a directory that is created with these settings.
    pub(crate) fn mode(&self) -> Mode {
        match (self.keys.is_empty(), self.compression) {
            (false, _) => Mode::Encrypted,
            (true, true) => Mode::Compressed,
            (true, false) => Mode::Plain,
        }
    }
}

/// An envelope is malformed, fails authentication or belongs to something else.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct InvalidEnvelope;
