//! Master keys, and the key block in which one of them wraps a directory's data key.
//!
//! ```text
//!  0               8          32                 64                      80    84
//!  │ master key id │ nonce 24 │ wrapped data key │ authentication tag 16 │ CRC │
//! ```

use std::{
    fmt::{self, Write},
    path::Path,
    sync::Arc,
};

use super::{
    crypto::{self, Secret, Xaes},
    encrypt::{
        Context, Decryptor, ENCRYPTED_OVERHEAD, ENCRYPTED_PREFIX_LEN, Encryptor, FORMAT_XAES,
        random,
    },
    key_file,
};
use crate::{
    entry::LogId,
    error::{Error, KeyError, KeyId, Result},
};

/// The length of a key block, including its CRC.
pub(crate) const KEY_BLOCK_LEN: usize = 84;
const CRC_OFFSET: usize = KEY_BLOCK_LEN - 4;
const ID_LEN: usize = 8;
const WRAPPING_LABEL: &str = "hardlog v1 wrapping key";
/// Replaces the name of a key file in an error.
const HIDDEN_NAME: &str = "(name not shown, in case it is a key and not a file name)";
/// A key in which one byte occurs this often is not random.
const WEAK_REPEATS: usize = 8;
const ID_LABEL: &str = "hardlog v1 key id";

/// A 256-bit key that protects a directory's data key; see [`Options::keys`](crate::Options::keys).
///
/// Store it outside the log's directory. Clones share one copy of the key, which is erased when the
/// last one is dropped. `Debug` shows only the id.
#[derive(Clone)]
pub struct MasterKey {
    id: KeyId,
    secret: Arc<Secret>,
}

impl MasterKey {
    /// Creates a key from 32 uniformly random bytes. A password is not a suitable key.
    #[cfg(feature = "encryption")]
    #[must_use]
    pub fn new(mut bytes: [u8; 32]) -> Self {
        Self::take(&mut bytes).expect("this build supports encryption")
    }

    /// Creates a random key.
    ///
    /// # Errors
    /// `Io` if the operating system provides no random bytes. `Options` in a build without the
    /// feature `encryption`.
    pub fn generate() -> Result<Self> {
        Self::take(&mut random()?)
    }

    /// Reads a key from a file or pipe that holds 32 raw bytes, 64 hexadecimal digits or the base64
    /// encoding of 32 bytes. A byte order mark and a final LF, CR or CRLF are allowed, and the text
    /// forms may be in UTF-16.
    ///
    /// # Errors
    /// `Key` if the file cannot be read or has any other contents. `Options` in a build without the
    /// feature `encryption`. The error omits a `path` that may be the key itself.
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self> {
        let path = path.as_ref();
        let failed = |why| {
            let path = if key_file::may_be_secret(path) { Path::new(HIDDEN_NAME) } else { path };
            Error::Key { path: path.into(), why }
        };
        Self::take(&mut key_file::read(path).map_err(failed)?)
    }

    /// Returns a warning if the key is evidently not random, such as an error message that a script
    /// has saved in place of a key. A random key gets one with a probability below 10⁻⁹.
    ///
    /// The warning is logged when a log is created with the key or rotated to it.
    #[must_use]
    pub fn weakness(&self) -> Option<String> {
        let bytes = self.secret.expose();
        let is_printable = |c: char| !c.is_control() || c.is_ascii_whitespace();
        let count = |byte: &u8| bytes.iter().filter(|other| *other == byte).count();
        let flaw = if str::from_utf8(bytes).is_ok_and(|text| text.chars().all(is_printable)) {
            "printable text"
        } else if bytes.iter().any(|byte| count(byte) >= WEAK_REPEATS) {
            "constant or repetitive"
        } else {
            return None;
        };
        Some(format!(
            "master key {} is weak: its 32 bytes are {flaw}, not random; check the key file, and \
             create a key with `openssl rand -hex 32`",
            self.id
        ))
    }

    /// Returns the key's public identifier, which reports and error messages show.
    #[must_use]
    pub fn id(&self) -> KeyId {
        self.id
    }

    /// Returns the secret key as 64 hexadecimal digits, for writing a key file.
    #[must_use]
    pub fn to_hex(&self) -> String {
        let mut hex = String::with_capacity(64);
        for byte in self.secret.expose() {
            write!(hex, "{byte:02x}").expect("writing to a string cannot fail");
        }
        hex
    }

    fn take(bytes: &mut [u8; 32]) -> Result<Self> {
        let secret = take_secret(bytes)?;
        let id = *secret.derive(ID_LABEL).expose().first_chunk().expect("a key has 32 bytes");
        Ok(Self { id: KeyId(id), secret: Arc::new(secret) })
    }

    fn wrapping_key(&self) -> Xaes {
        Xaes::new(&self.secret.derive(WRAPPING_LABEL))
    }
}

impl fmt::Debug for MasterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MasterKey").field("id", &self.id).finish_non_exhaustive()
    }
}

/// Moves `bytes` into a [`Secret`], if this build supports encryption.
pub(super) fn take_secret(bytes: &mut [u8; 32]) -> Result<Secret> {
    let what = "cannot use a key: this build lacks hardlog's Cargo feature `encryption`";
    Secret::take(bytes).ok_or(Error::Options { what })
}

/// A directory's data key, wrapped by a master key. Its CRC is valid.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeyBlock([u8; KEY_BLOCK_LEN]);

impl KeyBlock {
    /// Wraps the data key of the directory `log_id`.
    pub(super) fn wrap(data_key: &Secret, master: &MasterKey, log_id: LogId) -> Result<Self> {
        let mut encryptor = Encryptor::new(&master.wrapping_key())?;
        let mut envelope = [0; ENCRYPTED_OVERHEAD + 32];
        envelope[ENCRYPTED_PREFIX_LEN..][..32].copy_from_slice(data_key.expose());
        encryptor.encrypt(Context::data_key(log_id, master.id), false, &mut envelope);
        let mut block = [0; KEY_BLOCK_LEN];
        block[..ID_LEN].copy_from_slice(&master.id.0);
        // The format byte is constant and is not stored.
        block[ID_LEN..CRC_OFFSET].copy_from_slice(&envelope[1..]);
        let crc = crc32fast::hash(&block[..CRC_OFFSET]);
        block[CRC_OFFSET..].copy_from_slice(&crc.to_le_bytes());
        Ok(Self(block))
    }

    /// Recovers the data key with the matching one of `keys`.
    pub(super) fn data_key(&self, keys: &[MasterKey], log_id: LogId) -> Result<Secret, KeyError> {
        let id = self.key_id();
        let Some(master) = keys.iter().find(|key| key.id == id) else {
            let given = keys.iter().map(MasterKey::id).collect();
            return Err(KeyError::Missing { needed: id, given });
        };
        let mut envelope = [FORMAT_XAES; ENCRYPTED_OVERHEAD + 32];
        envelope[1..].copy_from_slice(&self.0[ID_LEN..CRC_OFFSET]);
        let context = Context::data_key(log_id, id);
        let opened = Decryptor::default().decrypt(&master.wrapping_key(), context, &mut envelope);
        let secret = opened.ok().and_then(|(content, _)| Secret::take(content.try_into().ok()?));
        crypto::erase(&mut envelope);
        secret.ok_or(KeyError::Unwrap { id })
    }

    /// Decodes the block at the start of `bytes`, unless it is truncated or fails its CRC.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let block: &[u8; KEY_BLOCK_LEN] = bytes.first_chunk()?;
        let (covered, crc) = block.split_at(CRC_OFFSET);
        (crc == crc32fast::hash(covered).to_le_bytes()).then_some(Self(*block))
    }

    pub(crate) const fn as_bytes(&self) -> &[u8; KEY_BLOCK_LEN] {
        &self.0
    }

    /// Returns the id of the master key that wraps the data key.
    pub(crate) fn key_id(&self) -> KeyId {
        KeyId(*self.0.first_chunk().expect("a block starts with the id"))
    }
}

impl fmt::Debug for KeyBlock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyBlock").field("key_id", &self.key_id()).finish_non_exhaustive()
    }
}
