//! The modes in which the tests run the engine, and the options and payloads for each.

use std::{fmt, str::FromStr};

use hardlog::{MasterKey, Options, RecoveryReport, fs::sim::Rng};
use hardlog_effort::payloads::Payloads;

/// A directory mode of the engine, combined with whether the test uses compression.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// Neither compression nor encryption.
    #[default]
    Plain,
    /// A directory with packed batches. Some opens turn compression off.
    Compressed,
    /// An encrypted directory in which compression is always off.
    Encrypted,
    /// An encrypted directory with compression. Some opens turn compression off.
    EncryptedCompressed,
}

impl Mode {
    /// All modes.
    pub const ALL: [Self; 4] =
        [Self::Plain, Self::Compressed, Self::Encrypted, Self::EncryptedCompressed];
    /// The modes that compress or encrypt.
    pub const NOT_PLAIN: [Self; 3] = [Self::Compressed, Self::Encrypted, Self::EncryptedCompressed];

    /// Assigns the modes to consecutive seeds in turn.
    #[must_use]
    pub const fn of_seed(seed: u64) -> Self {
        Self::ALL[(seed % 4) as usize]
    }

    /// The mode that the engine must report for the directory.
    #[must_use]
    pub const fn of_directory(self) -> hardlog::Mode {
        match self {
            Self::Plain => hardlog::Mode::Plain,
            Self::Compressed => hardlog::Mode::Compressed,
            Self::Encrypted | Self::EncryptedCompressed => hardlog::Mode::Encrypted,
        }
    }

    /// Whether the directory needs a master key.
    #[must_use]
    pub const fn is_encrypted(self) -> bool {
        matches!(self, Self::Encrypted | Self::EncryptedCompressed)
    }

    /// Whether the test turns compression on.
    #[must_use]
    pub const fn compresses(self) -> bool {
        matches!(self, Self::Compressed | Self::EncryptedCompressed)
    }

    /// Returns a distinct payload for a test that relies on a batch spanning sectors.
    ///
    /// Outside plain mode, one of a sector or more is twice as long, and compression shortens it to
    /// no fewer than `len` bytes. The result is the same in all those modes.
    #[must_use]
    pub fn spanning(self, payloads: &Payloads, id: u64, len: usize) -> Vec<u8> {
        if self == Self::Plain || len < 512 {
            return payloads.distinct(id, len);
        }
        payloads.incompressible(id, len).repeat(2)
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Plain => "plain",
            Self::Compressed => "compressed",
            Self::Encrypted => "encrypted",
            Self::EncryptedCompressed => "encrypted-compressed",
        })
    }
}

impl FromStr for Mode {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|mode| mode.to_string() == name);
        let names = || Self::ALL.map(|mode| mode.to_string()).join(", ");
        found.ok_or_else(|| format!("unknown mode {name}; use one of {}", names()))
    }
}

/// The master keys and the compression setting for the next open of one directory.
///
/// It follows the documented rotation procedure: previous keys are passed only until an open
/// reports the new one. An engine that still needs an old key afterwards fails the test.
#[derive(Clone, Debug, Default)]
pub struct ModeOptions {
    /// The mode, which never changes.
    pub mode: Mode,
    /// The current key, followed by the previous ones that may still be needed.
    keys: Vec<MasterKey>,
    key_number: u64,
    compression: bool,
}

impl ModeOptions {
    /// The settings with which to create a directory. Its first master key is `key(key_number)`.
    #[must_use]
    pub fn new(mode: Mode, key_number: u64) -> Self {
        let keys = mode.is_encrypted().then(|| key(key_number)).into_iter().collect();
        Self { mode, keys, key_number, compression: mode.compresses() }
    }

    /// Adds these settings to `options`.
    #[must_use]
    pub fn apply(&self, options: Options) -> Options {
        options.keys(self.keys.clone()).compression(self.compression)
    }

    /// The current key and the previous ones. Empty unless the mode is encrypted.
    #[must_use]
    pub fn keys(&self) -> &[MasterKey] {
        &self.keys
    }

    /// Makes a new master key current, if the mode is encrypted.
    pub fn rotate(&mut self) {
        if self.mode.is_encrypted() {
            self.key_number += 1;
            self.keys.insert(0, key(self.key_number));
        }
    }

    /// Turns compression on or off, if the mode uses it.
    pub const fn set_compression(&mut self, is_on: bool) {
        self.compression = is_on && self.mode.compresses();
    }

    /// Checks the report of an open, and forgets the previous keys if it names the current one.
    /// Returns whether that completed a rotation.
    ///
    /// # Errors
    /// If the report has the wrong mode, or a writable log does not use the current key.
    pub fn confirm(&mut self, report: &RecoveryReport) -> Result<bool, String> {
        // A directory that was created without compression is plain until an open turns that on.
        let may_be_plain =
            self.mode == Mode::Compressed && (!self.compression || report.read_only.is_some());
        if report.mode != self.mode.of_directory()
            && !(may_be_plain && report.mode == hardlog::Mode::Plain)
        {
            return Err(format!("a {} directory opened as {}", self.mode, report.mode));
        }
        if report.key_id == self.keys.first().map(MasterKey::id) {
            let had_previous = self.keys.len() > 1;
            self.keys.truncate(1);
            return Ok(had_previous);
        }
        match report.read_only {
            Some(_) => Ok(false),
            None => Err(format!("the open did not switch to the current master key: {report}")),
        }
    }
}

/// The master key with this number.
#[must_use]
pub fn key(number: u64) -> MasterKey {
    MasterKey::new(key_bytes(number))
}

/// The bytes of [`key`].
#[must_use]
pub fn key_bytes(number: u64) -> [u8; 32] {
    let mut bytes = [0; 32];
    bytes.copy_from_slice(&noise(number ^ 0x4B45_5953 << 32, 32));
    bytes
}

/// Returns `len` incompressible bytes that depend only on `seed`.
#[must_use]
pub fn noise(seed: u64, len: usize) -> Vec<u8> {
    let (mut rng, mut bytes) = (Rng::new(seed), Vec::with_capacity(len + 8));
    while bytes.len() < len {
        bytes.extend_from_slice(&rng.next_u64().to_le_bytes());
    }
    bytes.truncate(len);
    bytes
}
