//! The rollback counters that two version 4 nodes exchange after their hellos. See `rollback`.
//!
//! ```text
//!  0     2     6       14    22
//!  │ len │ crc │ heard │ own │ …
//! ```
//! All fields are little-endian. `len` and `crc` cover the bytes after `crc`. A newer node may
//! append fields, which this version ignores.

use std::io::{self, Read};

use super::frame::bad;
use crate::rollback::CounterExchange;

const HEAD_LEN: usize = 6;
const KNOWN_LEN: u16 = 16;
const GREETING_LEN: usize = HEAD_LEN + KNOWN_LEN as usize;
/// The maximum body length, which leaves space for future fields.
const LEN_MAX: u16 = 1024;

impl CounterExchange {
    pub(super) fn encode(self) -> [u8; GREETING_LEN] {
        let mut bytes = [0; GREETING_LEN];
        bytes[..2].copy_from_slice(&KNOWN_LEN.to_le_bytes());
        bytes[6..14].copy_from_slice(&self.heard.to_le_bytes());
        bytes[14..].copy_from_slice(&self.own.to_le_bytes());
        let crc = crc32fast::hash(&bytes[HEAD_LEN..]);
        bytes[2..HEAD_LEN].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    pub(super) fn read(from: &mut impl Read) -> io::Result<Self> {
        let mut head = [0; HEAD_LEN];
        from.read_exact(&mut head)?;
        let [l0, l1, crc @ ..] = head;
        let len = u16::from_le_bytes([l0, l1]);
        if !(KNOWN_LEN..=LEN_MAX).contains(&len) {
            return Err(bad(format!("a greeting of {len} bytes")));
        }
        let mut body = [0; LEN_MAX as usize];
        let body = &mut body[..usize::from(len)];
        from.read_exact(body)?;
        if crc32fast::hash(body) != u32::from_le_bytes(crc) {
            return Err(bad("a greeting whose checksum does not match".to_owned()));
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
    fn a_greeting_comes_back_and_each_flipped_bit_and_each_cut_is_an_error() {
        let greeting = CounterExchange { heard: 5, own: u64::MAX };
        let bytes = greeting.encode();
        assert_eq!(CounterExchange::read(&mut &bytes[..]).unwrap(), greeting);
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
    fn what_a_newer_node_says_besides_is_passed_over() {
        let mut body = CounterExchange { heard: 5, own: 6 }.encode()[HEAD_LEN..].to_vec();
        body.extend([9; 7]);
        let crc = crc32fast::hash(&body).to_le_bytes();
        let bytes = [&[23, 0][..], &crc, &body, b"next"].concat();
        let mut from = &bytes[..];
        assert_eq!(CounterExchange::read(&mut from).unwrap(), CounterExchange { heard: 5, own: 6 });
        assert_eq!(from, b"next");
    }
}
