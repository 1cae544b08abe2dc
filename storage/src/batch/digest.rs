//! The digest of a batch, which shows that all of its sectors come from one write.
//!
//! CRCs cannot show that. A CRC is linear, so records that end in their own CRC can replace each
//! other without changing any CRC around them, however that is seeded. A torn write over such
//! records in a recycled file, or over zeros if their CRC is unconditioned, would go unnoticed.
//! The digest is not linear, and depends on the segment's salt.
//!
//! A failed CRC confines the damage to its body only if the digest matches once that body is
//! [mended](super::mend). See "Digest" in `docs/format.md`.

use std::hash::Hasher;

use twox_hash::XxHash3_64;

use super::BATCH_HEADER_LEN;

/// The header has room for 56 bits of the hash.
const MASK: u64 = (1 << 56) - 1;

/// Returns the digest of the batch that consists of `pieces`, for the segment with `salt`. It covers
/// everything after the header.
///
/// # Panics
/// If the first piece that is not empty is shorter than the header.
pub(crate) fn of(salt: u64, pieces: &[&[u8]]) -> u64 {
    match pieces {
        [batch] => XxHash3_64::oneshot_with_seed(salt, &batch[BATCH_HEADER_LEN..]) & MASK,
        _ => of_pieces(salt, pieces),
    }
}

#[inline(never)]
fn of_pieces(salt: u64, pieces: &[&[u8]]) -> u64 {
    let mut digest = Digest::new(salt);
    pieces.iter().filter(|piece| !piece.is_empty()).for_each(|piece| digest.add(piece));
    digest.finish()
}

/// Computes [`of`] from one piece at a time.
pub(crate) struct Digest {
    hasher: XxHash3_64,
    skipped_len: usize,
}

impl Digest {
    pub(crate) fn new(salt: u64) -> Self {
        Self { hasher: XxHash3_64::with_seed(salt), skipped_len: BATCH_HEADER_LEN }
    }

    pub(crate) fn add(&mut self, piece: &[u8]) {
        self.hasher.write(&piece[std::mem::take(&mut self.skipped_len)..]);
    }

    pub(crate) fn finish(&self) -> u64 {
        self.hasher.finish() & MASK
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_digest_does_not_depend_on_how_a_batch_is_divided() {
        let bytes: Vec<u8> = (0..=u8::MAX).cycle().step_by(7).take(5000).collect();
        for len in [BATCH_HEADER_LEN, 56, 280, 288, 1064, 1072, 5000] {
            let batch = &bytes[..len];
            for at in (BATCH_HEADER_LEN..=len).step_by(23) {
                let (first, second) = batch.split_at(at);
                assert_eq!(of(9, &[&[], first, &[], second]), of(9, &[batch]), "{at} of {len}");
            }
        }
    }

    #[test]
    fn the_digest_depends_on_the_salt_and_on_every_byte_after_the_header() {
        let batch = vec![0; 2000];
        assert_ne!(of(1, &[&batch]), of(2, &[&batch]));
        for at in 0..batch.len() {
            let mut changed = batch.clone();
            changed[at] = 1;
            assert_eq!(of(1, &[&changed]) == of(1, &[&batch]), at < BATCH_HEADER_LEN, "byte {at}");
        }
    }
}
