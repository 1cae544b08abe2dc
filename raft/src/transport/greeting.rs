//! The greeting that two nodes exchange after their hellos: their rollback counters (see
//! `rollback`) and how their cluster was founded (see `admission`).
//!
//! ```text
//!  0     2     6       14    22       26      27       28              36
//!  │ len │ crc │ heard │ own │ origin │ flags │ status │ identity term │ identity │ …
//! ```
//! All fields are little-endian. `len` and `crc` cover the bytes after `crc`. A newer node may
//! append fields, which this version ignores. Releases before 0.1.7 send a shorter greeting, or
//! one without [`READS_FILE_IDS`], and are refused.

use std::io::{self, Read};

use super::{
    admission::{Founding, History},
    frame::invalid_data,
};
use crate::{core::ClusterIdentity, message::NodeId, origin::Origin, rollback::CounterExchange};

const HEADER_LEN: usize = 6;
const KNOWN_LEN: u16 = 38;
/// The maximum body length, which leaves space for future fields.
const LEN_MAX: u16 = 1024;

const HAS_MET: u8 = 1;
const FOUNDED_WITH_YOU: u8 = 2;
const EXCLUDES_YOU: u8 = 4;
const HAS_NO_MEMBERS: u8 = 8;

const HAS_COMMIT: u8 = 1;
const REPAIRS_ONLY: u8 = 2;
const REJECTS_YOUR_LOG: u8 = 4;
const DIALLED_STORED_ADDRESS: u8 = 8;
/// Always set. Without it, 0.1.7 would send snapshot chunks without the id of their file.
const READS_FILE_IDS: u8 = 16;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Greeting {
    pub(crate) counters: CounterExchange,
    pub(crate) founding: Founding,
    pub(crate) status: SenderStatus,
}

/// What the receiver needs in order to weigh the sender's word.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SenderStatus {
    pub(super) history: History,
    pub(super) repairs_only: bool,
    /// The sender has recorded another log id for the receiver, and closes the connection.
    pub(super) rejects_your_log: bool,
    /// The sender has dialled the address that its log holds for the receiver.
    pub(super) dialled_stored_address: bool,
}

fn flag(is_set: bool, bit: u8) -> u8 {
    if is_set { bit } else { 0 }
}

impl Greeting {
    pub(super) fn encode(self) -> Vec<u8> {
        let Self { counters, founding, status } = self;
        let mut body = Vec::with_capacity(KNOWN_LEN.into());
        body.extend(counters.heard.to_le_bytes());
        body.extend(counters.own.to_le_bytes());
        body.extend(founding.origin.0.to_le_bytes());
        body.push(
            flag(founding.has_met, HAS_MET)
                | flag(founding.founded_with_you, FOUNDED_WITH_YOU)
                | flag(founding.excludes_you, EXCLUDES_YOU)
                | flag(founding.has_no_members, HAS_NO_MEMBERS),
        );
        body.push(
            flag(status.history.has_commit, HAS_COMMIT)
                | flag(status.repairs_only, REPAIRS_ONLY)
                | flag(status.rejects_your_log, REJECTS_YOUR_LOG)
                | flag(status.dialled_stored_address, DIALLED_STORED_ADDRESS)
                | READS_FILE_IDS,
        );
        body.extend(status.history.identity.into_iter().flat_map(ClusterIdentity::encode));
        body.resize(KNOWN_LEN.into(), 0);
        [&KNOWN_LEN.to_le_bytes()[..], &crc32fast::hash(&body).to_le_bytes(), &body].concat()
    }

    pub(super) fn read(from: &mut impl Read, peer: NodeId) -> io::Result<Self> {
        let mut header = [0; HEADER_LEN];
        from.read_exact(&mut header)?;
        let [l0, l1, crc @ ..] = header;
        let len = u16::from_le_bytes([l0, l1]);
        if !(1..=LEN_MAX).contains(&len) {
            return Err(invalid_data(format!("invalid rollback counter length: {len} bytes")));
        }
        let mut body = [0; LEN_MAX as usize];
        let body = &mut body[..usize::from(len)];
        from.read_exact(body)?;
        if crc32fast::hash(body) != u32::from_le_bytes(crc) {
            return Err(invalid_data("checksum mismatch in the rollback counters".to_owned()));
        }
        Self::decode(body).ok_or_else(|| too_old(peer))
    }

    fn decode(body: &[u8]) -> Option<Self> {
        let (heard, rest) = body.get(..KNOWN_LEN.into())?.split_first_chunk()?;
        let (own, rest) = rest.split_first_chunk()?;
        let (origin, rest) = rest.split_first_chunk()?;
        let ([flags, status], identity) = rest.split_first_chunk()?;
        let counters =
            CounterExchange { heard: u64::from_le_bytes(*heard), own: u64::from_le_bytes(*own) };
        let founding = Founding {
            origin: Origin(u32::from_le_bytes(*origin)),
            has_no_members: flags & HAS_NO_MEMBERS != 0,
            has_met: flags & HAS_MET != 0,
            founded_with_you: flags & FOUNDED_WITH_YOU != 0,
            excludes_you: flags & EXCLUDES_YOU != 0,
        };
        let identity = ClusterIdentity::decode(identity);
        let sender = SenderStatus {
            history: History { has_commit: status & HAS_COMMIT != 0, identity },
            repairs_only: status & REPAIRS_ONLY != 0,
            rejects_your_log: status & REJECTS_YOUR_LOG != 0,
            dialled_stored_address: status & DIALLED_STORED_ADDRESS != 0,
        };
        (status & READS_FILE_IDS != 0).then_some(Self { counters, founding, status: sender })
    }
}

/// The error for a peer whose hello or greeting is that of a release before 0.1.7.
pub(super) fn too_old(peer: NodeId) -> io::Error {
    invalid_data(format!(
        "rejected node {peer}: it runs release 0.1.6 or earlier, whose protocol this release does \
         not support. Upgrade through 0.1.7: run it on every node before you start a later release"
    ))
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
    const STATUS: SenderStatus = SenderStatus {
        history: History {
            has_commit: true,
            identity: Some(ClusterIdentity { term: 3, number: 9 }),
        },
        repairs_only: false,
        rejects_your_log: true,
        dialled_stored_address: true,
    };

    #[test]
    fn a_greeting_round_trips_and_rejects_bit_flips_and_truncation() {
        let retired = SenderStatus { repairs_only: true, ..SenderStatus::default() };
        for status in [STATUS, retired] {
            let greeting = Greeting { counters: COUNTERS, founding: FOUNDING, status };
            let bytes = greeting.encode();
            assert_eq!(Greeting::read(&mut &bytes[..], 2).unwrap(), greeting);
            for bit in 0..bytes.len() * 8 {
                let mut bytes = bytes.clone();
                bytes[bit / 8] ^= 1 << (bit % 8);
                assert!(Greeting::read(&mut &bytes[..], 2).is_err(), "bit {bit}");
            }
            for len in 0..bytes.len() {
                assert!(Greeting::read(&mut &bytes[..len], 2).is_err(), "{len} bytes");
            }
        }
    }

    #[test]
    fn extra_fields_from_a_newer_node_are_ignored() {
        let greeting = Greeting { counters: COUNTERS, founding: FOUNDING, status: STATUS };
        let mut body = greeting.encode()[HEADER_LEN..].to_vec();
        body.extend([9; 7]);
        let crc = crc32fast::hash(&body).to_le_bytes();
        let bytes = [&(KNOWN_LEN + 7).to_le_bytes()[..], &crc, &body, b"next"].concat();
        let mut from = &bytes[..];
        assert_eq!(Greeting::read(&mut from, 2).unwrap(), greeting);
        assert_eq!(from, b"next");
    }
}
