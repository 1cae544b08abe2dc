//! Preserves `Some(None)` and `Some(())` in MessagePack, which has no type for options.
//!
//! rmp-serde writes `Some(value)` as `value`, and both `None` and `()` as nil. A nil inside one or
//! more `Some`s is therefore written as an extension value that counts them:
//!
//! ```text
//!  0xD4 (fixext 1) · 0x53 (the type) · count (u8)        Some(None) = D4 53 01
//! ```
//!
//! INVARIANT: every other value has the same bytes as with rmp-serde alone, except for `byte_lists`.

mod decode;
mod encode;

pub(super) use self::{
    decode::{Input, Restoring, Source},
    encode::{Changes, Marked},
};

const EXTENSION_TYPE: u8 = 0x53;
/// The bytes before the count.
const PREFIX: [u8; 2] = [0xD4, EXTENSION_TYPE];

/// Whether `bytes` may contain the extension value. If not, rmp-serde can decode them alone.
pub(super) fn may_occur_in(bytes: &[u8]) -> bool {
    // The first search is much faster, and usually decides.
    bytes.contains(&PREFIX[0]) && bytes.windows(PREFIX.len()).any(|pair| pair == PREFIX)
}
