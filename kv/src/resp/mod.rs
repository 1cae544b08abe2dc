//! RESP, the Redis protocol, in versions 2 and 3.
//!
//! The server and [`crate::client`] share this module. It works only on bytes.
//!
//! ```text
//! request   *2\r\n $3\r\nGET\r\n $1\r\nk\r\n          an array of bulk strings, or an inline line
//! reply     +OK\r\n  -ERR why\r\n  :1\r\n  $1\r\nv\r\n  *2\r\n…  and in version 3 also _ % ~ , # = ( > !
//! ```
//!
//! It is written by hand instead of using a crate, in order to bound resource use. Every length is
//! checked against [`crate::limits`] before allocating, a fragmented request is scanned only once,
//! and arguments are slices of the receive buffer.
//!
//! The decoder never resynchronizes: malformed input ends the connection.

mod inline;
pub mod reply;
pub mod request;

pub use reply::{Protocol, Reply};
pub use request::Decoder;

/// The input is not valid RESP or exceeds a limit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("Protocol error: {0}")]
pub struct ProtocolError(pub &'static str);

impl ProtocolError {
    pub(crate) const VALUE_TOO_LONG: Self =
        Self("invalid bulk length: a value is limited to 8 MiB (8388608 bytes)");
    pub(crate) const REQUEST_TOO_LONG: Self = Self("request longer than 16 MiB");
    pub(crate) const UNAUTHENTICATED_TOO_LONG: Self =
        Self("unauthenticated request longer than 4 KiB: send AUTH first");
}

/// Parses a RESP integer: an optional minus sign followed by decimal digits.
pub(crate) fn integer(digits: &[u8]) -> Option<i64> {
    let (negative, digits) = match digits {
        [b'-', rest @ ..] => (true, rest),
        rest => (false, rest),
    };
    if digits.is_empty() || digits.len() > 19 {
        return None;
    }
    let mut value = 0_i64;
    for digit in digits {
        if !digit.is_ascii_digit() {
            return None;
        }
        // Accumulate as a negative number, because `i64::MIN` has no positive counterpart.
        value = value.checked_mul(10)?.checked_sub(i64::from(digit - b'0'))?;
    }
    if negative { Some(value) } else { value.checked_neg() }
}

/// Parses an integer by Redis's strict rules, which reject leading zeros and `-0`.
pub(crate) fn exact_integer(bytes: &[u8]) -> Option<i64> {
    let digits = bytes.strip_prefix(b"-").unwrap_or(bytes);
    let exact = digits.first() != Some(&b'0') || bytes == b"0";
    integer(bytes).filter(|_| exact)
}

#[cfg(test)]
mod tests;
