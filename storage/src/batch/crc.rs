//! CRC-32 with low overhead for short inputs.
//!
//! `crc32fast` detects CPU features each time a hasher is created, which is a large part of the
//! cost for a short payload. This module creates one hasher and clones it.

use std::sync::LazyLock;

use byteorder::{ByteOrder, LittleEndian as LE};
use crc32fast::Hasher;

static FRESH: LazyLock<Hasher> = LazyLock::new(Hasher::new);

/// Returns a hasher in its initial state.
#[inline]
fn new_hasher() -> Hasher {
    FRESH.clone()
}

/// Returns the CRC-32 of `bytes`.
#[inline]
pub(crate) fn hash(bytes: &[u8]) -> u32 {
    hasher()(bytes)
}

/// Like [`hash`], for a loop over many short inputs.
#[inline(always)]
pub(crate) fn hasher() -> impl Fn(&[u8]) -> u32 {
    let fresh = &*FRESH;
    |bytes| {
        let mut sum = fresh.clone();
        sum.update(bytes);
        sum.finalize()
    }
}

/// Returns the CRC-32 of consecutive `pieces`.
pub(super) fn hash_all<'a>(pieces: impl Iterator<Item = &'a [u8]>) -> u32 {
    let mut sum = new_hasher();
    pieces.for_each(|piece| sum.update(piece));
    sum.finalize()
}

/// Computes the CRC of `salt`, `offset` and `rest`. For a batch, `rest` runs from byte 8 to the end
/// of the sections.
pub(super) fn header_crc(salt: u64, offset: u64, rest: &[u8]) -> u32 {
    const SEED: usize = 16;
    let mut buf = [0; 256];
    LE::write_u64(&mut buf[..8], salt);
    LE::write_u64(&mut buf[8..SEED], offset);
    // Most headers are short, so hash them in one call. A separate call for the 16-byte seed costs
    // as much as hashing 100 bytes.
    if let Some(tail) = buf.get_mut(SEED..SEED + rest.len()) {
        tail.copy_from_slice(rest);
        return hash(&buf[..SEED + rest.len()]);
    }
    let mut hasher = new_hasher();
    hasher.update(&buf[..SEED]);
    hasher.update(rest);
    hasher.finalize()
}
