//! CRC-32 with low overhead for short inputs.
//!
//! `crc32fast` detects CPU features each time a hasher is created, which is a large part of the
//! cost for a short payload. This module creates one hasher and clones it.

use std::sync::LazyLock;

use crc32fast::Hasher;

static FRESH: LazyLock<Hasher> = LazyLock::new(Hasher::new);

/// Returns a hasher in its initial state.
#[inline]
pub(crate) fn new_hasher() -> Hasher {
    FRESH.clone()
}

/// Returns the CRC-32 of `bytes`.
#[inline]
pub(crate) fn hash(bytes: &[u8]) -> u32 {
    let mut sum = new_hasher();
    sum.update(bytes);
    sum.finalize()
}
