//! Replaces `crypto.rs` in a build without the feature `encryption`.
//!
//! The types are uninhabited: no key can be created, so no code that takes one can run.

use std::convert::Infallible;

pub(super) fn erase(bytes: &mut [u8]) {
    bytes.fill(0);
}

pub(super) struct Secret(Infallible);

impl Secret {
    pub(super) fn take(bytes: &mut [u8; 32]) -> Option<Self> {
        erase(bytes);
        None
    }

    pub(super) fn expose(&self) -> &[u8; 32] {
        match self.0 {}
    }

    pub(super) fn derive(&self, _: &str) -> Self {
        match self.0 {}
    }
}

pub(super) struct BlockCipher(Infallible);
pub(super) type Xaes = BlockCipher;

impl BlockCipher {
    pub(super) fn new(key: &Secret) -> Self {
        match key.0 {}
    }

    pub(super) fn encrypt(&self, _: &mut [[u8; 16]]) {
        match self.0 {}
    }

    pub(super) fn decrypt(&self, _: &mut [u8; 16]) {
        match self.0 {}
    }

    pub(super) fn subkey(&self, _: &[u8; 12]) -> Subkey {
        match self.0 {}
    }
}

pub(super) struct Subkey(Infallible);

impl Subkey {
    pub(super) fn encrypt(&self, _: [u8; 12], _: &[u8], _: &mut [u8]) -> [u8; 16] {
        match self.0 {}
    }

    pub(super) fn decrypt(&self, _: [u8; 12], _: &[u8], _: &mut [u8], _: [u8; 16]) -> bool {
        match self.0 {}
    }
}
