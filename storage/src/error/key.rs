//! Errors about master keys, and the ids by which they name a key.

use std::{fmt, io};

/// The public identifier of a master key. It is derived from the key and does not reveal it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct KeyId(pub [u8; 8]);

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KeyId({self})")
    }
}

/// Why an encrypted file cannot be decrypted, or a key file cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// The master key that protects the file was not given.
    #[error(
        "the file is encrypted with master key {needed}, but {}; nothing was changed; retry with \
         that key",
        describe(given)
    )]
    Missing {
        /// The key that the file needs.
        needed: KeyId,
        /// The keys that were given, if any.
        given: Vec<KeyId>,
    },
    /// A master key has the required id, but does not decrypt the file's data key.
    #[error(
        "master key {id} does not decrypt the file's data key, so the key block was modified or \
         comes from another log; nothing was changed; restore the file from a backup"
    )]
    Unwrap {
        /// The key's id.
        id: KeyId,
    },
    /// The key file cannot be read.
    #[error("cannot read the key file: {0}")]
    Unreadable(#[source] io::Error),
    /// The key file does not hold a key in any accepted form.
    #[error(
        "not a key file: it must hold a 256-bit key as 32 raw bytes, 64 hex digits or 44 base64 \
         characters, with or without a trailing newline; create one with `openssl rand -hex 32`"
    )]
    Malformed,
}

fn describe(given: &[KeyId]) -> String {
    let ids: Vec<_> = given.iter().map(KeyId::to_string).collect();
    match &ids[..] {
        [] => "no key was given".to_owned(),
        [id] => format!("the given key is {id}"),
        ids => format!("the given keys are {}", ids.join(", ")),
    }
}
