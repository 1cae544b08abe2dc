//! Splits a byte stream into checksummed frames.
//!
//! ```text
//!   0        4        8              16
//!   │ len    │ crc32  │ number       │ len bytes: one message, see `codec`
//! ```
//! All fields are little-endian. The checksum covers `number` and the body. `number` is the
//! sender's message counter, which lets a trace match each send with its receive.
//!
//! An oversized length or a checksum mismatch closes the connection, because the start of the next
//! frame is then unknown.

use std::io::{self, Read};

/// The length of a frame header.
pub(super) const HEADER_LEN: usize = 16;

/// Appends a frame whose body `fill` writes. If `fill` fails, `to` is left unchanged.
pub(super) fn append<E>(
    to: &mut Vec<u8>,
    number: u64,
    fill: impl FnOnce(&mut Vec<u8>) -> Result<(), E>,
) -> Result<(), E> {
    let start = to.len();
    to.extend_from_slice(&[0; HEADER_LEN]);
    if let Err(error) = fill(to) {
        to.truncate(start);
        return Err(error);
    }
    let len = to.len() - start - HEADER_LEN;
    let len = u32::try_from(len).expect("the codec's limit is below 4 GiB");
    to[start + 8..start + HEADER_LEN].copy_from_slice(&number.to_le_bytes());
    let crc = crc32fast::hash(&to[start + 8..]);
    to[start..start + 4].copy_from_slice(&len.to_le_bytes());
    to[start + 4..start + 8].copy_from_slice(&crc.to_le_bytes());
    Ok(())
}

/// Reads the next frame into `body` and returns its number, or `None` at the end of the stream.
pub(super) fn read(from: &mut impl Read, body: &mut Vec<u8>, max: u32) -> io::Result<Option<u64>> {
    let mut header = [0; HEADER_LEN];
    match from.read(&mut header[..1])? {
        0 => return Ok(None),
        _ => from.read_exact(&mut header[1..])?,
    }
    let [l0, l1, l2, l3, c0, c1, c2, c3, number @ ..] = header;
    let len = u32::from_le_bytes([l0, l1, l2, l3]);
    let crc = u32::from_le_bytes([c0, c1, c2, c3]);
    if len > max {
        return Err(invalid_data(format!("frame of {len} bytes exceeds the limit of {max}")));
    }
    body.clear();
    // The buffer grows with the bytes received, so a false length cannot force an allocation.
    let read = from.take(u64::from(len)).read_to_end(body)?;
    if read as u64 != u64::from(len) {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&number);
    hasher.update(body);
    if hasher.finalize() != crc {
        return Err(invalid_data("frame checksum mismatch".to_owned()));
    }
    Ok(Some(u64::from_le_bytes(number)))
}

pub(super) fn invalid_data(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frames(bodies: &[&[u8]]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (number, body) in (1..).zip(bodies) {
            let fill = |to: &mut Vec<u8>| -> Result<(), ()> {
                to.extend_from_slice(body);
                Ok(())
            };
            append(&mut bytes, number, fill).unwrap();
        }
        bytes
    }

    #[test]
    fn frames_round_trip_in_order() {
        let bytes = frames(&[b"one", b"", b"three"]);
        let mut from = bytes.as_slice();
        let mut body = Vec::new();
        for (number, expected) in (1..).zip([&b"one"[..], b"", b"three"]) {
            assert_eq!(read(&mut from, &mut body, 5).unwrap(), Some(number));
            assert_eq!(body, expected);
        }
        assert_eq!(read(&mut from, &mut body, 5).unwrap(), None);
    }

    #[test]
    fn a_frame_that_fails_to_encode_leaves_nothing() {
        let mut bytes = frames(&[b"one"]);
        let before = bytes.clone();
        let fill = |to: &mut Vec<u8>| {
            to.push(9);
            Err("no")
        };
        assert_eq!(append(&mut bytes, 7, fill), Err("no"));
        assert_eq!(bytes, before);
    }

    #[test]
    fn bit_flips_and_truncation_are_errors() {
        let bytes = frames(&[b"some bytes"]);
        let mut body = Vec::new();
        for bit in 0..bytes.len() * 8 {
            let mut bytes = bytes.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(read(&mut bytes.as_slice(), &mut body, 100).is_err(), "bit {bit}");
        }
        for len in 1..bytes.len() {
            assert!(read(&mut &bytes[..len], &mut body, 100).is_err(), "{len} bytes");
        }
        assert!(read(&mut bytes.as_slice(), &mut body, 9).is_err(), "beyond the limit");
    }
}
