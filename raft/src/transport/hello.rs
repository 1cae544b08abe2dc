//! The hello, with which both sides of a connection identify themselves.
//!
//! The initiator sends a hello. The acceptor replies with its own hello, which includes a verdict.
//!
//! ```text
//!  0       6     8        16      24      32        48            56     57        58     62
//!  │ magic │ ver │ cluster │ from │ to    │ log id  │ incarnation │ lane │ verdict │ crc32 │
//! ```
//! A hello has 62 bytes and is little-endian. The checksum covers all preceding bytes. The magic
//! and the version have the same offsets in every protocol version.
//!
//! The protocol has version 4, but an initiator's hello carries version 3 and the verdict
//! [`SUPPORTS_V4`], because 0.1.7 sends and expects that. The acceptor replies with version 4. The
//! two then exchange a greeting (`greeting`).

use std::io::{self, Read, Write};

use hardlog::LogId;

use super::{Purpose, frame::invalid_data, greeting::Greeting};
use crate::message::NodeId;

/// The protocol version, which covers the handshake, the framing and the codec.
pub const VERSION: u16 = 4;

/// The version of every initiator's hello.
pub(super) const VERSION_3: u16 = 3;

/// The value of the verdict field with which an initiator signals support for version 4. It has
/// nothing to do with certificates.
pub(super) const SUPPORTS_V4: Verdict = Verdict::Certificate;

const MAGIC: &[u8; 6] = b"hlraft";
const LEN: usize = 62;

/// The handshake message in which a node identifies itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Hello {
    pub(super) version: u16,
    pub(super) cluster: u64,
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    pub(super) log_id: LogId,
    pub(super) incarnation: u64,
    pub(super) purpose: Purpose,
    pub(super) verdict: Verdict,
}

/// Whether the handshake accepts a peer and, if not, why. It is unrelated to the verdict on a
/// segment's end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Welcome = 0,
    /// The peer belongs to another cluster.
    Cluster = 1,
    /// The hello is addressed to another node.
    Node = 2,
    /// The sender was removed from the cluster, or is otherwise not admitted.
    Stranger = 3,
    /// The peer's log id has changed, so its disk was wiped or replaced.
    Log = 4,
    /// The peer's incarnation has decreased, so its disk was rolled back.
    Incarnation = 5,
    /// The peer's certificate was issued for another node.
    Certificate = 6,
}

impl Verdict {
    fn of(byte: u8) -> Option<Self> {
        Some(match byte {
            0 => Self::Welcome,
            1 => Self::Cluster,
            2 => Self::Node,
            3 => Self::Stranger,
            4 => Self::Log,
            5 => Self::Incarnation,
            6 => Self::Certificate,
            _ => return None,
        })
    }

    pub(super) fn text(self) -> &'static str {
        match self {
            Self::Welcome => "welcome",
            Self::Cluster => "it belongs to another cluster",
            Self::Node => "the handshake was addressed to a different node",
            Self::Stranger => "it is not one of the peers",
            Self::Log => {
                "its log id has changed, so its disk was wiped or replaced; \
                          a wiped node must join under a new id"
            }
            Self::Incarnation => {
                "its incarnation has decreased, so \
                                  its disk was replaced by an older copy"
            }
            Self::Certificate => "its certificate is for a different node or cluster",
        }
    }
}

impl Hello {
    fn encode(&self) -> [u8; LEN] {
        let mut bytes = [0; LEN];
        let mut rest = &mut bytes[..];
        let mut put = |part: &[u8]| {
            let (head, tail) = std::mem::take(&mut rest).split_at_mut(part.len());
            head.copy_from_slice(part);
            rest = tail;
        };
        put(MAGIC);
        put(&self.version.to_le_bytes());
        put(&self.cluster.to_le_bytes());
        put(&self.from.to_le_bytes());
        put(&self.to.to_le_bytes());
        put(&self.log_id.0);
        put(&self.incarnation.to_le_bytes());
        put(&[self.purpose.byte(), self.verdict as u8]);
        let crc = crc32fast::hash(&bytes[..LEN - 4]);
        bytes[LEN - 4..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8; LEN]) -> io::Result<Self> {
        if &bytes[..6] != MAGIC {
            return Err(invalid_data("not a hardlog Raft node".to_owned()));
        }
        let version = u16::from_le_bytes([bytes[6], bytes[7]]);
        if !(VERSION_3..=VERSION).contains(&version) {
            return Err(invalid_data(format!(
                "unsupported protocol version {version}; this node uses {VERSION}"
            )));
        }
        let crc = crc32fast::hash(&bytes[..LEN - 4]).to_le_bytes();
        if bytes[LEN - 4..] != crc {
            return Err(invalid_data("handshake checksum mismatch".to_owned()));
        }
        let number = |at| number(bytes, at);
        let mut log_id = [0; 16];
        log_id.copy_from_slice(&bytes[32..48]);
        let purpose = Purpose::of(bytes[56])
            .ok_or_else(|| invalid_data("unknown channel in handshake".to_owned()))?;
        let verdict = Verdict::of(bytes[57])
            .ok_or_else(|| invalid_data("unknown verdict in handshake".to_owned()))?;
        Ok(Self {
            version,
            cluster: number(8),
            from: number(16),
            to: number(24),
            log_id: LogId(log_id),
            incarnation: number(48),
            purpose,
            verdict,
        })
    }

    pub(super) fn write(&self, to: &mut impl Write) -> io::Result<()> {
        to.write_all(&self.encode())
    }

    pub(super) fn read(from: &mut impl Read) -> io::Result<Self> {
        let mut bytes = [0; LEN];
        from.read_exact(&mut bytes)?;
        Self::decode(&bytes)
    }
}

fn number(hello: &[u8; LEN], at: usize) -> u64 {
    let mut number = [0; 8];
    number.copy_from_slice(&hello[at..at + 8]);
    u64::from_le_bytes(number)
}

/// An unvalidated hello, for use by a proxy between two nodes. The proxy forwards the bytes
/// unchanged, and the receiving node validates them.
#[derive(Clone, Copy, Debug)]
pub struct PassingHello {
    /// The hello as received.
    pub bytes: [u8; LEN],
    /// The sender.
    pub from: NodeId,
    /// The intended receiver.
    pub to: NodeId,
}

impl PassingHello {
    /// Reads a hello from `connection`.
    ///
    /// # Errors
    /// Returns any error from reading the connection.
    pub fn read(connection: &mut impl Read) -> io::Result<Self> {
        let mut bytes = [0; LEN];
        connection.read_exact(&mut bytes)?;
        Ok(Self { bytes, from: number(&bytes, 16), to: number(&bytes, 24) })
    }

    /// Forwards the initiator's greeting, which precedes its first frame. `self` must be the
    /// acceptor's reply.
    ///
    /// # Errors
    /// Fails on an I/O error or if the greeting is malformed.
    pub fn pass_greeting(&self, from: &mut impl Read, to: &mut impl Write) -> io::Result<()> {
        to.write_all(&Greeting::read(from, self.to)?.encode())
    }
}

#[cfg(test)]
mod tests {
    use super::{super::Channel, *};

    #[test]
    fn a_hello_round_trips_and_rejects_bit_flips() {
        let hello = Hello {
            version: VERSION,
            cluster: 7,
            from: 1,
            to: 2,
            log_id: LogId([1; 16]),
            incarnation: 5,
            purpose: Channel::Log.into(),
            verdict: Verdict::Welcome,
        };
        let bytes = hello.encode();
        assert_eq!(Hello::decode(&bytes).unwrap(), hello);
        for bit in 0..LEN * 8 {
            let mut bytes = bytes;
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(Hello::decode(&bytes).is_err(), "bit {bit}");
        }
    }
}
