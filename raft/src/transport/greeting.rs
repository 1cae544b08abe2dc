//! The greeting that two version 4 nodes exchange after their hellos: their rollback counters (see
//! `rollback`) and how their cluster was founded (see `admission`).
//!
//! ```text
//!  0     2     6       14    22         26      27
//!  │ len │ crc │ heard │ own │  origin  │ flags │ …
//! ```
//! All fields are little-endian. `len` and `crc` cover the bytes after `crc`. Earlier releases end
//! the greeting after `own`. A newer node may append fields, which this version ignores.

use std::io::{self, Read};

use super::{admission::Founding, frame::invalid_data};
use crate::{origin::Origin, rollback::CounterExchange};

const HEADER_LEN: usize = 6;
/// The length of a body with only the counters.
const LEN_MIN: u16 = 16;
const KNOWN_LEN: u16 = 21;
/// The maximum body length, which leaves space for future fields.
const LEN_MAX: u16 = 1024;

const HAS_MET: u8 = 1;
const FOUNDED_WITH_YOU: u8 = 2;
const EXCLUDES_YOU: u8 = 4;
const HAS_NO_MEMBERS: u8 = 8;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Greeting {
    pub(crate) counters: CounterExchange,
    /// `None` from an earlier release.
    pub(crate) founding: Option<Founding>,
}

impl Greeting {
    pub(super) fn encode(self) -> Vec<u8> {
        let mut body = Vec::with_capacity(KNOWN_LEN.into());
        body.extend(self.counters.heard.to_le_bytes());
        body.extend(self.counters.own.to_le_bytes());
        if let Some(founding) = self.founding {
            let flag = |is_set: bool, bit: u8| if is_set { bit } else { 0 };
            body.extend(founding.origin.0.to_le_bytes());
            body.push(
                flag(founding.has_met, HAS_MET)
                    | flag(founding.founded_with_you, FOUNDED_WITH_YOU)
                    | flag(founding.excludes_you, EXCLUDES_YOU)
                    | flag(founding.has_no_members, HAS_NO_MEMBERS),
            );
        }
        let len = if self.founding.is_some() { KNOWN_LEN } else { LEN_MIN };
        [&len.to_le_bytes()[..], &crc32fast::hash(&body).to_le_bytes(), &body].concat()
    }

    pub(super) fn read(from: &mut impl Read) -> io::Result<Self> {
        let mut header = [0; HEADER_LEN];
        from.read_exact(&mut header)?;
        let [l0, l1, crc @ ..] = header;
        let len = u16::from_le_bytes([l0, l1]);
        if !(LEN_MIN..=LEN_MAX).contains(&len) {
            return Err(invalid_data(format!("invalid rollback counter length: {len} bytes")));
        }
        let mut body = [0; LEN_MAX as usize];
        let body = &mut body[..usize::from(len)];
        from.read_exact(body)?;
        if crc32fast::hash(body) != u32::from_le_bytes(crc) {
            return Err(invalid_data("checksum mismatch in the rollback counters".to_owned()));
        }
        let (numbers, rest) = body.split_at(LEN_MIN.into());
        let number = |at: usize| u64::from_le_bytes(numbers.as_chunks().0[at]);
        let founding = rest.first_chunk().map(|[d0, d1, d2, d3, flags]| Founding {
            origin: Origin(u32::from_le_bytes([*d0, *d1, *d2, *d3])),
            has_no_members: flags & HAS_NO_MEMBERS != 0,
            has_met: flags & HAS_MET != 0,
            founded_with_you: flags & FOUNDED_WITH_YOU != 0,
            excludes_you: flags & EXCLUDES_YOU != 0,
        });
        Ok(Self { counters: CounterExchange { heard: number(0), own: number(1) }, founding })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COUNTERS: CounterExchange = CounterExchange { heard: 5, own: u64::MAX };
    const FOUNDING: Founding = Founding {
        origin: Origin(77),
        has_no_members: true,
        has_met: true,
        founded_with_you: false,
        excludes_you: true,
    };

    #[test]
    fn a_greeting_round_trips_and_rejects_bit_flips_and_truncation() {
        for founding in [None, Some(FOUNDING)] {
            let greeting = Greeting { counters: COUNTERS, founding };
            let bytes = greeting.encode();
            assert_eq!(Greeting::read(&mut &bytes[..]).unwrap(), greeting);
            for bit in 0..bytes.len() * 8 {
                let mut bytes = bytes.clone();
                bytes[bit / 8] ^= 1 << (bit % 8);
                assert!(Greeting::read(&mut &bytes[..]).is_err(), "bit {bit}");
            }
            for len in 0..bytes.len() {
                assert!(Greeting::read(&mut &bytes[..len]).is_err(), "{len} bytes");
            }
        }
    }

    #[test]
    fn extra_fields_from_a_newer_node_are_ignored() {
        let greeting = Greeting { counters: COUNTERS, founding: Some(FOUNDING) };
        let mut body = greeting.encode()[HEADER_LEN..].to_vec();
        body.extend([9; 7]);
        let crc = crc32fast::hash(&body).to_le_bytes();
        let bytes = [&[28, 0][..], &crc, &body, b"next"].concat();
        let mut from = &bytes[..];
        assert_eq!(Greeting::read(&mut from).unwrap(), greeting);
        assert_eq!(from, b"next");
    }
}
