//! Encoding primitives for [`crate::op::Op`], [`crate::query::Query`] and the server's outcomes:
//! lengths, strings and lists.
//!
//! The encoding is little-endian and written by hand, because log entries are persistent.
//!
//! INVARIANT: every length is checked against [`crate::limits`] and against the remaining input
//! before it is used; no input causes a panic.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::limits::{KEY_MAX, VALUE_MAX};

/// The input is not a valid op or outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot be decoded: {0}")]
pub struct DecodeError(pub &'static str);

/// The input is truncated.
pub const CUT_SHORT: DecodeError = DecodeError("unexpected end of input");

/// Appends a length.
///
/// # Panics
/// Panics if `len` exceeds `u32::MAX`, which the request limit rules out.
pub fn put_len(out: &mut BytesMut, len: usize) {
    out.put_u32_le(u32::try_from(len).expect("requests are limited to 16 MiB"));
}

/// Appends a length-prefixed string.
///
/// # Panics
/// As [`put_len`].
pub fn put_string(out: &mut BytesMut, bytes: &[u8]) {
    put_len(out, bytes.len());
    out.put_slice(bytes);
}

/// Reads a byte.
///
/// # Errors
/// Returns [`CUT_SHORT`] if the input is empty.
pub fn take_u8(from: &mut Bytes) -> Result<u8, DecodeError> {
    from.try_get_u8().map_err(|_| CUT_SHORT)
}

/// Reads a signed 64-bit integer.
///
/// # Errors
/// Returns [`CUT_SHORT`] if the input is truncated.
pub fn take_i64(from: &mut Bytes) -> Result<i64, DecodeError> {
    from.try_get_i64_le().map_err(|_| CUT_SHORT)
}

/// Reads a string of at most [`KEY_MAX`] bytes.
///
/// # Errors
/// Fails if the string is too long or truncated.
pub fn take_key(from: &mut Bytes) -> Result<Bytes, DecodeError> {
    take_string(from, KEY_MAX)
}

/// Reads a string of at most [`VALUE_MAX`] bytes.
///
/// # Errors
/// Fails if the string is too long or truncated.
pub fn take_value(from: &mut Bytes) -> Result<Bytes, DecodeError> {
    take_string(from, VALUE_MAX)
}

fn take_string(from: &mut Bytes, max: usize) -> Result<Bytes, DecodeError> {
    let len = from.try_get_u32_le().map_err(|_| CUT_SHORT)? as usize;
    if len > max {
        return Err(DecodeError("key or value too long"));
    }
    if len > from.len() { Err(CUT_SHORT) } else { Ok(from.split_to(len)) }
}

/// Reads a list of at most `max` elements, calling `take` for each.
///
/// # Errors
/// Fails if the list is too long or truncated, or if `take` fails.
pub fn take_list<T>(
    from: &mut Bytes,
    max: usize,
    mut take: impl FnMut(&mut Bytes) -> Result<T, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    let count = from.try_get_u32_le().map_err(|_| CUT_SHORT)? as usize;
    if count > max {
        return Err(DecodeError("too many elements"));
    }
    // Bound the allocation by the input size. The vector grows if elements are under 4 bytes.
    let mut items = Vec::with_capacity(count.min(from.len() / 4));
    for _ in 0..count {
        items.push(take(from)?);
    }
    Ok(items)
}

/// Returns `value` if all input was consumed.
///
/// # Errors
/// Fails if there are trailing bytes.
pub fn ended<T>(from: &Bytes, value: T) -> Result<T, DecodeError> {
    if from.has_remaining() { Err(DecodeError("trailing bytes")) } else { Ok(value) }
}
