//! Compression and encryption of entries, metadata slots and snapshots.
//!
//! In a compressed or encrypted directory, each entry payload is stored in an *envelope*. The log's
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
    compress::COMPRESS_LEN_MIN,
    encrypt::{Context, ENCRYPTED_OVERHEAD, ENCRYPTED_PREFIX_LEN, SnapshotPart, random},
    key::{KEY_BLOCK_LEN, KeyBlock},
};
pub use crate::error::KeyId;

/// The incompatible feature bit of a segment whose entries are stored in envelopes.
pub(crate) const ENVELOPES: u64 = 1 << 1;
/// The incompatible feature bit of an encrypted segment or snapshot.
pub(crate) const ENCRYPTED: u64 = 1 << 2;
/// Those of the two bits that this build can read.
pub(crate) const SUPPORTED_FEATURES: u64 =
    if cfg!(feature = "compression") { ENVELOPES } else { 0 }
        | if cfg!(feature = "encryption") { ENCRYPTED } else { 0 };

/// How a directory stores entries. The mode is chosen at creation and never changes.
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

    /// Returns how many more bytes an uncompressed entry takes than in a plain directory.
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
        match self {
            Self::Plain | Self::Compressed => 0,
            Self::Encrypted => ENCRYPTED_OVERHEAD,
        }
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
    Compressed,
    Encrypted(KeyBlock),
}

impl Encoding {
    /// Decodes a segment header's incompatible feature bits and the bytes at the offset of its key
    /// block. Returns `None` if the bits contradict each other or a required key block is damaged.
    pub(crate) fn decode(features: u64, key_block: &[u8]) -> Option<Self> {
        match (features & ENVELOPES != 0, features & ENCRYPTED != 0) {
            (false, false) => Some(Self::Plain),
            (true, false) => Some(Self::Compressed),
            (true, true) => KeyBlock::decode(key_block).map(Self::Encrypted),
            (false, true) => None,
        }
    }

    pub(crate) const fn mode(&self) -> Mode {
        match self {
            Self::Plain => Mode::Plain,
            Self::Compressed => Mode::Compressed,
            Self::Encrypted(_) => Mode::Encrypted,
        }
    }

    /// Returns the incompatible feature bits for a segment header.
    pub(crate) const fn features(&self) -> u64 {
        self.mode().features()
    }

    pub(crate) const fn key_block(&self) -> Option<KeyBlock> {
        match self {
            Self::Plain | Self::Compressed => None,
            Self::Encrypted(block) => Some(*block),
        }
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
