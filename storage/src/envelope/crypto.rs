//! The cryptographic operations, on top of `ring` (AES-GCM and HKDF) and `aes` (single blocks).
//!
//! [`Xaes`] composes them into XAES-256-GCM, as specified by C2SP at
//! <https://c2sp.org/XAES-256-GCM>: AES-256-GCM under a subkey that is derived from the first half
//! of a 24-byte nonce. The nonce is long enough to be random.
//!
//! Keys are erased when they are dropped, except for the state inside `ring`, which has no way to
//! erase it. `no_crypto.rs` replaces this file in a build without the feature `encryption`.

use aes::{
    Aes256, Aes256Enc, Block,
    cipher::{BlockCipherDecrypt, BlockCipherEncrypt, KeyInit},
};
use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, Tag, UnboundKey},
    hkdf::{HKDF_SHA256, Salt},
};
use zeroize::{Zeroize, Zeroizing};

/// Overwrites a buffer that held key material.
pub(super) fn erase(bytes: &mut [u8]) {
    bytes.zeroize();
}

/// A 256-bit key.
pub(super) struct Secret(Zeroizing<[u8; 32]>);

impl Secret {
    /// Copies and erases `bytes`. Returns `None` in a build without encryption.
    pub(super) fn take(bytes: &mut [u8; 32]) -> Option<Self> {
        let secret = Self(Zeroizing::new(*bytes));
        erase(bytes);
        Some(secret)
    }

    pub(super) fn expose(&self) -> &[u8; 32] {
        &self.0
    }

    /// Derives a key with HKDF-SHA256, using an empty salt and `label` as the info.
    pub(super) fn derive(&self, label: &str) -> Self {
        let mut derived = Self(Zeroizing::default());
        Salt::new(HKDF_SHA256, &[])
            .extract(self.expose())
            .expand(&[label.as_bytes()], HKDF_SHA256)
            .and_then(|output| output.fill(&mut *derived.0))
            .expect("HKDF-SHA256 can produce 32 bytes");
        derived
    }
}

/// AES-256 for single blocks.
pub(super) struct BlockCipher(Aes256);

impl BlockCipher {
    pub(super) fn new(key: &Secret) -> Self {
        Self(Aes256::new(key.expose().into()))
    }

    /// Encrypts each block on its own.
    pub(super) fn encrypt(&self, blocks: &mut [[u8; 16]]) {
        self.0.encrypt_blocks(Block::cast_slice_from_core_mut(blocks));
    }

    pub(super) fn decrypt(&self, block: &mut [u8; 16]) {
        self.0.decrypt_block(block.into());
    }
}

/// An XAES-256-GCM key.
pub(super) struct Xaes {
    aes: Aes256Enc,
    /// The specification's *K1*, the first CMAC subkey.
    k1: Zeroizing<u128>,
}

#[expect(clippy::big_endian_bytes, reason = "the specification defines blocks as big-endian")]
impl Xaes {
    pub(super) fn new(key: &Secret) -> Self {
        let aes = Aes256Enc::new(key.expose().into());
        let mut block = Zeroizing::new([0; 16]);
        aes.encrypt_block((&mut *block).into());
        let l = u128::from_be_bytes(*block);
        // Multiply instead of branching on a secret bit.
        Self { aes, k1: Zeroizing::new((l << 1) ^ ((l >> 127) * 0x87)) }
    }

    /// Derives the AES-256-GCM key for all nonces that start with `first_half`.
    pub(super) fn subkey(&self, first_half: &[u8; 12]) -> Subkey {
        let mut key = Zeroizing::new([0; 32]);
        let (blocks, _) = key.as_chunks_mut::<16>();
        for (block, counter) in blocks.iter_mut().zip([1, 2]) {
            block[..4].copy_from_slice(&[0, counter, b'X', 0]);
            block[4..].copy_from_slice(first_half);
            *block = (u128::from_be_bytes(*block) ^ *self.k1).to_be_bytes();
        }
        self.aes.encrypt_blocks(Block::cast_slice_from_core_mut(blocks));
        let key = UnboundKey::new(&AES_256_GCM, &*key).expect("the key has 32 bytes");
        Subkey(LessSafeKey::new(key))
    }
}

/// An AES-256-GCM key. Its methods take the second half of the 24-byte nonce.
pub(super) struct Subkey(LessSafeKey);

impl Subkey {
    /// Encrypts `data` in place and returns the authentication tag.
    pub(super) fn encrypt(&self, nonce: [u8; 12], associated: &[u8], data: &mut [u8]) -> [u8; 16] {
        let nonce = Nonce::assume_unique_for_key(nonce);
        let tag = self.0.seal_in_place_separate_tag(nonce, Aad::from(associated), data);
        let tag = tag.expect("a message is shorter than GCM's limit of 64 GiB");
        tag.as_ref().try_into().expect("a GCM tag has 16 bytes")
    }

    /// Decrypts `data` in place. Returns false, and leaves `data` unspecified, if `tag` is wrong.
    #[must_use]
    pub(super) fn decrypt(
        &self,
        nonce: [u8; 12],
        associated: &[u8],
        data: &mut [u8],
        tag: [u8; 16],
    ) -> bool {
        let nonce = Nonce::assume_unique_for_key(nonce);
        let associated = Aad::from(associated);
        self.0.open_in_place_separate_tag(nonce, associated, Tag::from(tag), data, 0..).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The two vectors of the C2SP specification, one for each value of the top bit of *L*.
    #[test]
    fn xaes_matches_the_specification() {
        let vectors = [
            (1, "", "ce546ef63c9cc60765923609b33a9a1974e96e52daf2fcf7075e2271"),
            (
                3,
                "c2sp.org/XAES-256-GCM",
                "986ec1832593df5443a179437fd083bf3fdb41abd740a21f71eb769d",
            ),
        ];
        for (byte, associated, expected) in vectors {
            let key = Xaes::new(&Secret::take(&mut [byte; 32]).unwrap()).subkey(b"ABCDEFGHIJKL");
            let (nonce, mut data) = (*b"MNOPQRSTUVWX", *b"XAES-256-GCM");
            let tag = key.encrypt(nonce, associated.as_bytes(), &mut data);
            assert_eq!(hex::encode(data) + &hex::encode(tag), expected);
            assert!(!key.decrypt(nonce, b"other", &mut data.clone(), tag));
            assert!(key.decrypt(nonce, associated.as_bytes(), &mut data, tag));
            assert_eq!(&data, b"XAES-256-GCM");
        }
    }
}
