//! The rollback counters that two version 4 nodes exchange after their hellos. See `rollback`.
//!
//! ```text
//!  0     2     6       14    22
//!  │ len │ crc │ heard │ own │ …
//! ```
//! All fields are little-endian. `len` and `crc` cover the bytes after `crc`. A newer node may
//! append fields, which this version ignores.

use std::io::{self, Read};

use super::frame::invalid_data;
use crate::rollback::CounterExchange;

const HEADER_LEN: usize = 6;
const KNOWN_LEN: u16 = 16;
const ENCODED_LEN: usize = HEADER_LEN + KNOWN_LEN as usize;
/// The maximum body length, which leaves space for future fields.
const LEN_MAX: u16 = 1024;

impl CounterExchange {
    pub(super) fn encode(self) -> [u8; ENCODED_LEN] {
        let mut bytes = [0; ENCODED_LEN];
        bytes[..2].copy_from_slice(&KNOWN_LEN.to_le_bytes());
        bytes[6..14].copy_from_slice(&self.heard.to_le_bytes());
        bytes[14..].copy_from_slice(&self.own.to_le_bytes());
        let crc = crc32fast::hash(&bytes[HEADER_LEN..]);
        bytes[2..HEADER_LEN].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    pub(super) fn read(from: &mut impl Read) -> io::Result<Self> {
        let mut header = [0; HEADER_LEN];
        from.read_exact(&mut header)?;
        let [l0, l1, crc @ ..] = header;
        let len = u16::from_le_bytes([l0, l1]);
        if !(KNOWN_LEN..=LEN_MAX).contains(&len) {
            return Err(invalid_data(format!("invalid rollback counter length: {len} bytes")));
        }
        let mut body = [0; LEN_MAX as usize];
        let body = &mut body[..usize::from(len)];
        from.read_exact(body)?;
        if crc32fast::hash(body) != u32::from_le_bytes(crc) {
            return Err(invalid_data("checksum mismatch in the rollback counters".to_owned()));
        }
        let (numbers, _newer) = body.as_chunks::<8>();
        let number = |at: usize| u64::from_le_bytes(numbers[at]);
        Ok(Self { heard: number(0), own: number(1) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_round_trip_and_reject_bit_flips_and_truncation() {
        let exchange = CounterExchange { heard: 5, own: u64::MAX };
        let bytes = exchange.encode();
        assert_eq!(CounterExchange::read(&mut &bytes[..]).unwrap(), exchange);
        for bit in 0..bytes.len() * 8 {
            let mut bytes = bytes;
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(CounterExchange::read(&mut &bytes[..]).is_err(), "bit {bit}");
        }
        for len in 0..bytes.len() {
            assert!(CounterExchange::read(&mut &bytes[..len]).is_err(), "{len} bytes");
        }
    }

    #[test]
    fn extra_fields_from_a_newer_node_are_ignored() {
        let mut body = CounterExchange { heard: 5, own: 6 }.encode()[HEADER_LEN..].to_vec();
        body.extend([9; 7]);
        let crc = crc32fast::hash(&body).to_le_bytes();
        let bytes = [&[23, 0][..], &crc, &body, b"next"].concat();
        let mut from = &bytes[..];
        assert_eq!(CounterExchange::read(&mut from).unwrap(), CounterExchange { heard: 5, own: 6 });
        assert_eq!(from, b"next");
    }
}
