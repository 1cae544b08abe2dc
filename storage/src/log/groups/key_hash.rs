//! Hashes the keys of groups.
//!
//! The standard hasher takes so many instructions that the processor cannot overlap the cache misses
//! of consecutive lookups.

use std::hash::{BuildHasher, Hasher, RandomState};

/// An odd constant without a pattern in its bits: the fractional part of the golden ratio.
const MULTIPLIER: u64 = 0x9E37_79B9_7F4A_7C15;

/// Builds hashers with one random seed, so that no set of keys collides in every process.
#[derive(Clone, Copy)]
pub(super) struct KeyHash(u64);

impl Default for KeyHash {
    fn default() -> Self {
        Self(RandomState::new().hash_one(0_u8))
    }
}

impl BuildHasher for KeyHash {
    type Hasher = Self;

    fn build_hasher(&self) -> Self {
        *self
    }
}

impl Hasher for KeyHash {
    fn write(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            self.write_u64(byte.into());
        }
    }

    fn write_u64(&mut self, key: u64) {
        self.0 = mix(self.0 ^ key);
    }

    fn finish(&self) -> u64 {
        mix(self.0)
    }
}

/// Combines both halves of a wide product, so that every bit of `value` affects the low bits too.
#[expect(clippy::cast_possible_truncation, reason = "the casts select the halves")]
const fn mix(value: u64) -> u64 {
    let product = value as u128 * MULTIPLIER as u128;
    product as u64 ^ (product >> 64) as u64
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn keys_that_differ_in_any_few_bits_spread_over_the_buckets() {
        for shift in 0..=54_u32 {
            let hash = KeyHash(u64::from(shift) * 977);
            let buckets: BTreeSet<_> =
                (0..1024_u64).map(|key| hash.hash_one(key << shift) % 1024).collect();
            // Random values fill about 647 buckets.
            assert!(buckets.len() > 550, "{} buckets with shift {shift}", buckets.len());
        }
    }
}
