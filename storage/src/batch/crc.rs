//! CRC-32 of short pieces.
//!
//! To make a hasher, `crc32fast` asks each time what the processor can do. For a short payload that is a good
//! part of the work, so it is done once, and the hasher copied.
//!
//! Above: the codec, and readers. Below: `crc32fast`.

use std::sync::LazyLock;

use crc32fast::Hasher;

static FRESH: LazyLock<Hasher> = LazyLock::new(Hasher::new);

/// A hasher that has seen nothing.
#[inline]
pub(crate) fn new_hasher() -> Hasher {
    FRESH.clone()
}

/// The CRC of these bytes.
#[inline]
pub(crate) fn hash(bytes: &[u8]) -> u32 {
    let mut sum = new_hasher();
    sum.update(bytes);
    sum.finalize()
}
