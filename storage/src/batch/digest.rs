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

/// The header has room for this many bits of the hash.
const BITS: u32 = 56;

/// Returns the digest of the batch that consists of `pieces`, for the segment with `salt`. It covers
/// everything after the header.
///
/// # Panics
/// If the first piece that is not empty is shorter than the header.
pub(crate) fn of(salt: u64, pieces: &[&[u8]]) -> u64 {
    let hash = match pieces {
        [batch] => XxHash3_64::oneshot_with_seed(salt, &batch[BATCH_HEADER_LEN..]),
        _ => hash_pieces(salt, pieces),
    };
    hash & ((1 << BITS) - 1)
}

#[inline(never)]
fn hash_pieces(salt: u64, pieces: &[&[u8]]) -> u64 {
    let mut hasher = XxHash3_64::with_seed(salt);
    let mut skipped_len = BATCH_HEADER_LEN;
    for piece in pieces.iter().filter(|piece| !piece.is_empty()) {
        hasher.write(&piece[std::mem::take(&mut skipped_len)..]);
    }
    hasher.finish()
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
