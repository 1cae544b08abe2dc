//! The handshake that precedes the first message on a connection.
//!
//! The initiator sends a hello. The acceptor replies with its own hello, which includes a verdict.
//! Both sides check the protocol version, the cluster id and the node ids, and that the peer's
//! data directory has not been wiped or rolled back.
//!
//! ```text
//!  0       6     8        16      24      32        48            56     57        58     62
//!  │ magic │ ver │ cluster │ from │ to    │ log id  │ incarnation │ lane │ verdict │ crc32 │
//! ```
//! A hello has 62 bytes and is little-endian. The checksum covers all preceding bytes. The magic
//! and the version have the same offsets in every protocol version.
//!
//! Release 0.1.0 supports only version 3 and closes connections that start with another version.
//! It ignores the verdict field of the initiator's hello, provided that the value is valid. Every
//! node therefore initiates with version 3, and signals support for version 4 by setting that field
//! to [`SUPPORTS_V4`]. An acceptor that also supports version 4 replies with it. The two then
//! exchange rollback counters (`counter_exchange`), and may send notices (`notice`) and repair
//! requests (`repair`). The versions are otherwise identical.
//!
//! A node whose disk was wiped or rolled back has forgotten its votes and acknowledgements. A wipe
//! changes its log id, so peers that knew the node reject it. A rollback is detected with the
//! counters that peers store (see `rollback`). Version 3 nodes have no counters, so for them we
//! compare the incarnation, which grows each time the log is opened. Peers persist all of these.
//! A rejected node stops permanently, because members added later would not know its history and
//! would accept it.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Read, Write},
    sync::{Arc, Mutex, PoisonError},
};

use hardlog::LogId;

use super::{
    Purpose, Wire,
    frame::invalid_data,
    notice::Notice,
    repair::{RequestHandler, ResponseHandler},
};
use crate::{
    member::Member,
    message::NodeId,
    repair::{RepairData, RepairResponse},
    rollback::{CounterExchange, RollbackCounters},
};

/// The protocol version, which covers the handshake, the framing and the codec.
pub const VERSION: u16 = 4;

/// The version of every initiator's hello, and the only one that release 0.1.0 supports.
pub(crate) const VERSION_3: u16 = 3;

/// The value of the verdict field with which an initiator signals support for version 4. It has
/// nothing to do with certificates: the value only has to be one that release 0.1.0 accepts.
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
    /// The sender is not a known peer.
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

    fn text(self) -> &'static str {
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
#[doc(hidden)]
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

    /// Forwards the initiator's rollback counters, which precede its first frame in version 4.
    /// `self` must be the acceptor's reply. Does nothing if that reply selected version 3.
    ///
    /// # Errors
    /// Fails on an I/O error or if the counters are malformed.
    pub fn pass_greeting(&self, from: &mut impl Read, to: &mut impl Write) -> io::Result<()> {
        if u16::from_le_bytes([self.bytes[6], self.bytes[7]]) < VERSION {
            return Ok(());
        }
        to.write_all(&CounterExchange::read(from)?.encode())
    }
}

/// The node's interface to the transport: stored information about peers, callbacks for peer
/// events, and the information that the node announces about itself.
pub(crate) struct PeerContext {
    pub(crate) seen_peers: BTreeMap<NodeId, (LogId, u64)>,
    pub(crate) on_peer_seen: Box<dyn Fn(NodeId, LogId, u64) + Send + Sync>,
    /// Called when a peer reports that this node's directory was wiped or rolled back.
    pub(crate) on_rejected: Box<dyn Fn(NodeId) + Send + Sync>,
    /// Called when a peer sends a notice.
    pub(crate) on_notice: Box<dyn Fn(NodeId, Notice) + Send + Sync>,
    /// Serves a peer's repair request.
    pub(crate) on_repair_request: RequestHandler,
    /// Called with a peer's response to this node's repair request.
    pub(crate) on_repair_response: ResponseHandler,
    /// Whether to reject unknown nodes. They may be members that were added recently, so a node
    /// that processes no Raft messages sets this to `false` and accepts them.
    pub(crate) knows_all_members: bool,
    /// This node's advertised addresses, if known.
    pub(crate) own_member: Option<Member>,
    /// The counters with which nodes detect a rolled-back directory.
    pub(crate) counters: Arc<RollbackCounters>,
}

impl Default for PeerContext {
    fn default() -> Self {
        let (on_peer_seen, on_rejected) = (Box::new(|_, _, _| {}), Box::new(|_| {}));
        let (on_notice, counters) = (Box::new(|_, _| {}), Arc::default());
        let on_repair_request =
            Box::new(|_, _| RepairResponse { commit: 0, data: RepairData::Nothing });
        let on_repair_response = Arc::new(|_, _| {});
        Self {
            seen_peers: BTreeMap::new(),
            on_peer_seen,
            on_rejected,
            on_notice,
            on_repair_request,
            on_repair_response,
            knows_all_members: true,
            own_member: None,
            counters,
        }
    }
}

/// What the handshake revealed about a peer.
#[derive(Clone, Copy, Debug)]
pub(super) struct PeerInfo {
    pub(super) incarnation: u64,
    pub(super) supports_v4: bool,
}

/// Performs handshakes. Holds this node's identity and the last known identity of each peer.
pub(crate) struct Handshaker {
    pub(crate) cluster: u64,
    pub(crate) id: NodeId,
    pub(crate) log_id: LogId,
    pub(crate) incarnation: u64,
    /// Whether to reject nodes that are not in `peers`.
    pub(crate) knows_all_members: bool,
    /// The nodes that this node currently communicates with.
    pub(crate) peers: Mutex<BTreeSet<NodeId>>,
    pub(crate) seen_peers: Mutex<BTreeMap<NodeId, (LogId, u64)>>,
    pub(crate) on_peer_seen: Box<dyn Fn(NodeId, LogId, u64) + Send + Sync>,
    pub(crate) on_rejected: Box<dyn Fn(NodeId) + Send + Sync>,
    pub(crate) counters: Arc<RollbackCounters>,
}

impl Handshaker {
    /// Builds this node's hello for node `to`, with the given protocol `version`.
    pub(crate) fn hello(
        &self,
        version: u16,
        to: NodeId,
        purpose: impl Into<Purpose>,
        verdict: Verdict,
    ) -> Hello {
        let Self { cluster, id: from, log_id, incarnation, .. } = *self;
        let purpose = purpose.into();
        Hello { version, cluster, from, to, log_id, incarnation, purpose, verdict }
    }

    /// Decides whether to accept the sender of `hello`, and records its identity if so.
    /// `hello.version` must be the negotiated version.
    pub(crate) fn check_hello(&self, hello: &Hello) -> Verdict {
        if hello.cluster != self.cluster {
            return Verdict::Cluster;
        }
        if hello.to != self.id {
            return Verdict::Node;
        }
        // Poisoning is harmless, because no update can panic halfway.
        let is_peer =
            self.peers.lock().unwrap_or_else(PoisonError::into_inner).contains(&hello.from);
        if !is_peer && self.knows_all_members {
            return Verdict::Stranger;
        }
        let now = (hello.log_id, hello.incarnation);
        // Accidentally starting a copy of a directory raises the incarnation that peers have seen,
        // which would lock out the original. The counters do not have this flaw, so they replace
        // the incarnation check once we have one for the peer.
        let has_counter = hello.version >= VERSION && self.counters.knows(hello.from);
        let mut seen_peers = self.seen_peers.lock().unwrap_or_else(PoisonError::into_inner);
        match seen_peers.get(&hello.from) {
            Some((log_id, _)) if *log_id != hello.log_id => return Verdict::Log,
            Some((_, incarnation)) if *incarnation > hello.incarnation && !has_counter => {
                return Verdict::Incarnation;
            }
            Some(before) if *before == now => return Verdict::Welcome,
            Some(_) | None => {}
        }
        seen_peers.insert(hello.from, now);
        if hello.version >= VERSION {
            // Register a counter before the incarnation is persisted, so that the incarnation is
            // not used to reject this peer from now on.
            self.counters.on_peer_counter(hello.from, 0);
        }
        (self.on_peer_seen)(hello.from, hello.log_id, hello.incarnation);
        Verdict::Welcome
    }

    /// Returns `false` if `peer` is known to have restarted since `incarnation`.
    pub(super) fn is_same_incarnation(&self, peer: NodeId, incarnation: u64) -> bool {
        let seen_peers = self.seen_peers.lock().unwrap_or_else(PoisonError::into_inner);
        seen_peers.get(&peer).is_none_or(|(_, now)| *now <= incarnation)
    }

    /// Returns whether we have seen the sender's node id with a different log id.
    fn has_other_log_id(&self, hello: &Hello) -> bool {
        let seen_peers = self.seen_peers.lock().unwrap_or_else(PoisonError::into_inner);
        seen_peers.get(&hello.from).is_some_and(|(log_id, _)| *log_id != hello.log_id)
    }

    /// Performs the initiator's side of the handshake on a new connection to node `to`.
    pub(super) fn initiate(
        &self,
        stream: &mut Box<dyn Wire>,
        to: NodeId,
        purpose: Purpose,
    ) -> io::Result<PeerInfo> {
        self.hello(VERSION_3, to, purpose, SUPPORTS_V4).write(stream)?;
        let reply = Hello::read(stream)?;
        // The address may now belong to a node of another cluster, possibly with the same cluster
        // and node ids. Ignore such a node's claim that our directory was wiped or rolled back.
        let rejects_us = matches!(reply.verdict, Verdict::Log | Verdict::Incarnation);
        if reply.from == to && rejects_us && !self.has_other_log_id(&reply) {
            (self.on_rejected)(to);
        }
        if reply.verdict != Verdict::Welcome {
            return Err(invalid_data(format!(
                "node {to} rejected this node: {}",
                reply.verdict.text()
            )));
        }
        if reply.from != to {
            return Err(invalid_data(format!(
                "expected node {to} at this address, but found node {}",
                reply.from
            )));
        }
        refusal(self.check_hello(&reply), to)?;
        let supports_v4 = reply.version >= VERSION;
        if supports_v4 {
            self.exchange_counters(stream, to)?;
        } else {
            self.counters.mark_answered(to);
        }
        Ok(PeerInfo { incarnation: reply.incarnation, supports_v4 })
    }

    /// Performs the acceptor's side of the handshake. Returns the peer's hello, with `version` set
    /// to the negotiated version.
    pub(super) fn accept(&self, stream: &mut Box<dyn Wire>) -> io::Result<Hello> {
        let received = Hello::read(stream)?;
        let version = if received.verdict == SUPPORTS_V4 { VERSION } else { VERSION_3 };
        let hello = Hello { version, ..received };
        // Authenticate first, so that `check_hello` never records an unproven identity.
        let verdict = match stream.is(hello.from, self.cluster) {
            true => self.check_hello(&hello),
            false => Verdict::Certificate,
        };
        self.hello(version, hello.from, hello.purpose, verdict).write(stream)?;
        refusal(verdict, hello.from)?;
        if version >= VERSION {
            self.exchange_counters(stream, hello.from)?;
        }
        Ok(hello)
    }

    /// Exchanges rollback counters. Fails if they show that this node was rolled back.
    fn exchange_counters(&self, stream: &mut Box<dyn Wire>, peer: NodeId) -> io::Result<()> {
        stream.write_all(&self.counters.exchange_for(peer).encode())?;
        if self.counters.compare(peer, CounterExchange::read(stream)?) {
            return Ok(());
        }
        (self.on_rejected)(peer);
        Err(invalid_data(format!(
            "this node's disk was rolled back: node {peer} has seen a newer state"
        )))
    }
}

fn refusal(verdict: Verdict, peer: NodeId) -> io::Result<()> {
    match verdict {
        Verdict::Welcome => Ok(()),
        other => Err(invalid_data(format!("rejected node {peer}: {}", other.text()))),
    }
}

#[cfg(test)]
mod tests {
    use super::{super::Lane, *};

    fn node(id: NodeId, incarnation: u64) -> Handshaker {
        let peers = (1..=3).filter(|peer| *peer != id).collect();
        let PeerContext { seen_peers, on_peer_seen, on_rejected, counters, .. } =
            PeerContext::default();
        let log_id = LogId([u8::try_from(id).unwrap(); 16]);
        let (peers, seen_peers) = (Mutex::new(peers), Mutex::new(seen_peers));
        let (cluster, knows_all_members) = (7, true);
        Handshaker {
            cluster,
            id,
            log_id,
            incarnation,
            knows_all_members,
            peers,
            seen_peers,
            on_peer_seen,
            on_rejected,
            counters,
        }
    }

    #[test]
    fn a_hello_round_trips_and_rejects_bit_flips() {
        let hello = node(1, 5).hello(VERSION, 2, Lane::Log, Verdict::Welcome);
        let bytes = hello.encode();
        assert_eq!(Hello::decode(&bytes).unwrap(), hello);
        for bit in 0..LEN * 8 {
            let mut bytes = bytes;
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(Hello::decode(&bytes).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn a_hello_from_a_wiped_or_rolled_back_disk_is_rejected() {
        let one = node(1, 1);
        let check = |edit: &dyn Fn(&mut Hello)| {
            let mut hello = node(2, 5).hello(VERSION_3, 1, Lane::Control, Verdict::Welcome);
            edit(&mut hello);
            one.check_hello(&hello)
        };
        assert_eq!(check(&|_| {}), Verdict::Welcome);
        assert_eq!(check(&|hello| hello.incarnation = 6), Verdict::Welcome, "it was restarted");
        assert_eq!(check(&|hello| hello.incarnation = 5), Verdict::Incarnation);
        assert_eq!(check(&|hello| hello.log_id = LogId([9; 16])), Verdict::Log);
        assert_eq!(check(&|hello| hello.cluster = 8), Verdict::Cluster);
        assert_eq!(check(&|hello| hello.to = 3), Verdict::Node);
        assert_eq!(check(&|hello| hello.from = 9), Verdict::Stranger);
        assert_eq!(check(&|hello| hello.from = 1), Verdict::Stranger, "a node is not its own peer");
    }
}
