//! Encrypts and decrypts single envelopes, and defines their nonces and associated data.
//!
//! The associated data binds an envelope to its group and to the entry, slot or snapshot part that
//! it holds. It excludes file positions, so rewrites and repairs can copy envelopes unchanged.

use super::{
    InvalidEnvelope,
    crypto::{Subkey, Xaes},
};
use crate::{
    entry::{EntryId, LogId},
    error::{Error, KeyId, Result},
};

/// The bit of the format byte that marks the content as compressed with LZ4.
pub(super) const FORMAT_LZ4: u8 = 0x01;
/// The bit of the format byte that marks the content as encrypted with XAES-256-GCM.
pub(super) const FORMAT_XAES: u8 = 0x10;
const NONCE_LEN: usize = 24;
/// The random bytes at the start of a nonce. The envelope's position in its batch follows.
const NONCE_RANDOM_LEN: usize = 20;
pub(super) const TAG_LEN: usize = 16;
/// The bytes of an encrypted envelope before its content: the format and the nonce.
pub(crate) const ENCRYPTED_PREFIX_LEN: usize = 1 + NONCE_LEN;
/// The bytes that an encrypted envelope adds to its content.
pub(crate) const ENCRYPTED_OVERHEAD: usize = ENCRYPTED_PREFIX_LEN + TAG_LEN;

/// Returns random bytes from the operating system.
pub(crate) fn random<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes)
        .map_err(|e| Error::io("draw random bytes from", "the operating system", e.into()))?;
    Ok(bytes)
}

/// One of the envelopes in a snapshot file.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SnapshotPart {
    Meta,
    Chunk(u64),
    /// The payload's length and CRC.
    Closing,
}

/// The associated data of an envelope: a purpose byte, the format, a log id and up to five `u64`s.
#[derive(Clone, Copy)]
pub(crate) struct Context {
    bytes: [u8; 58],
    len: usize,
}

impl Context {
    fn new<const N: usize>(purpose: u8, log_id: LogId, words: [u64; N]) -> Self {
        let mut bytes = [0; 58];
        let len = 18 + 8 * N;
        bytes[0] = purpose;
        bytes[2..18].copy_from_slice(&log_id.0);
        bytes[18..len].copy_from_slice(words.map(u64::to_le_bytes).as_flattened());
        Self { bytes, len }
    }

    /// Omits the four bytes in which the ids of a directory's groups differ. A key block thus stays
    /// valid when one group is recovered into a directory of its own.
    pub(super) fn data_key(mut log_id: LogId, master: KeyId) -> Self {
        log_id.0[..4].fill(0);
        Self::new(0, log_id, [u64::from_le_bytes(master.0)])
    }

    pub(super) fn entry(log_id: LogId, id: EntryId) -> Self {
        Self::new(1, log_id, [id.index, id.term, id.tag])
    }

    pub(crate) fn slot(log_id: LogId, key: u64, is_promise: bool) -> Self {
        Self::new(2, log_id, [key, is_promise.into()])
    }

    pub(crate) fn snapshot(log_id: LogId, id: EntryId, salt: u64, part: SnapshotPart) -> Self {
        let (purpose, number) = match part {
            SnapshotPart::Meta => (3, 0),
            SnapshotPart::Chunk(number) => (4, number),
            SnapshotPart::Closing => (5, 0),
        };
        Self::new(purpose, log_id, [id.index, id.term, id.tag, salt, number])
    }

    fn with_format(&mut self, format: u8) -> &[u8] {
        self.bytes[1] = format;
        &self.bytes[..self.len]
    }
}

/// Encrypts the envelopes of one batch with one random draw and one subkey.
pub(super) struct Encryptor {
    subkey: Subkey,
    random: [u8; NONCE_RANDOM_LEN],
    position: u32,
}

impl Encryptor {
    pub(super) fn new(key: &Xaes) -> Result<Self> {
        let random: [u8; NONCE_RANDOM_LEN] = random()?;
        debug_assert_ne!(random, [0; NONCE_RANDOM_LEN], "the nonce was not drawn");
        let first_half = random.first_chunk().expect("the first half of a nonce is random");
        Ok(Self { subkey: key.subkey(first_half), random, position: 0 })
    }

    /// Encrypts the content of `envelope` in place, and fills in the bytes before and after it.
    /// Returns the second half of the nonce.
    pub(super) fn encrypt(
        &mut self,
        mut context: Context,
        is_lz4: bool,
        envelope: &mut [u8],
    ) -> [u8; 12] {
        let (prefix, rest) = envelope.split_at_mut(ENCRYPTED_PREFIX_LEN);
        let (content, tag) = rest.split_at_mut(rest.len() - TAG_LEN);
        prefix[0] = if is_lz4 { FORMAT_XAES | FORMAT_LZ4 } else { FORMAT_XAES };
        prefix[1..=NONCE_RANDOM_LEN].copy_from_slice(&self.random);
        prefix[1 + NONCE_RANDOM_LEN..].copy_from_slice(&self.position.to_le_bytes());
        self.position = self.position.checked_add(1).expect("a batch has fewer than 2^32 entries");
        let nonce = *prefix.last_chunk().expect("the prefix ends with the nonce");
        tag.copy_from_slice(&self.subkey.encrypt(nonce, context.with_format(prefix[0]), content));
        nonce
    }
}

/// Decrypts envelopes. It keeps the last subkey, which the envelopes of one batch share.
#[derive(Default)]
pub(super) struct Decryptor {
    last: Option<([u8; 12], Subkey)>,
}

impl Decryptor {
    /// Decrypts an envelope in place. Returns its content, and whether that is compressed.
    pub(super) fn decrypt<'a>(
        &mut self,
        key: &Xaes,
        mut context: Context,
        envelope: &'a mut [u8],
    ) -> Result<(&'a mut [u8], bool), InvalidEnvelope> {
        let (prefix, rest) =
            envelope.split_first_chunk_mut::<ENCRYPTED_PREFIX_LEN>().ok_or(InvalidEnvelope)?;
        let (content, tag) = rest.split_last_chunk_mut().ok_or(InvalidEnvelope)?;
        let [format, nonce @ ..] = *prefix;
        if format & !FORMAT_LZ4 != FORMAT_XAES {
            return Err(InvalidEnvelope);
        }
        let halves = nonce.as_chunks::<12>().0;
        self.last.take_if(|(first_half, _)| *first_half != halves[0]);
        let (_, subkey) = self.last.get_or_insert_with(|| (halves[0], key.subkey(&halves[0])));
        let is_authentic = subkey.decrypt(halves[1], context.with_format(format), content, *tag);
        if is_authentic { Ok((content, format & FORMAT_LZ4 != 0)) } else { Err(InvalidEnvelope) }
    }
}
