//! What two nodes tell each other before the first message.
//!
//! The one that connects sends a hello, the other answers with a hello of its own and a verdict.
//! Both sides check: same protocol, same cluster, the node that was meant, and that it is still the
//! node it was.
//!
//! ```text
//!  0       6     8        16      24      32        48            56     57        58     62
//!  │ magic │ ver │ cluster │ from │ to    │ log id  │ incarnation │ lane │ verdict │ crc32 │
//! ```
//! Little-endian, 62 bytes, the checksum over all before it. Magic and version never move.
//!
//! Version 0.1.0 speaks version 3 and ends a connection that begins with another. It does not look
//! at the verdict of whoever connects, as long as it is one that it knows. So every node connects
//! with version 3, and one that speaks version 4 says [`SPEAKS_4`] in place of a verdict. If the
//! other does too it answers with version 4. Both then exchange greetings (see `counter_exchange`), and may
//! give each other notices (see `notice`) and what the other lacks (see `repair`). After the hellos
//! the two versions are the same otherwise.
//!
//! A node whose disk was wiped or put back to an older copy has forgotten promises that it made.
//! After a wipe its log id differs, and peers that knew it refuse it. An older copy is found by the
//! numbers that peers remember: see `rollback`. Nodes of version 3 know none. Of them the incarnation
//! is compared, which grows each time the log is opened. What peers know outlives their process.
//! The node that is found out gives up for good: else peers that come later and never knew it would
//! let it in.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Read, Write},
    sync::{Arc, Mutex, PoisonError},
};

use hardlog::LogId;

use super::{
    Purpose, Wire,
    frame::bad,
    notice::Notice,
    repair::{RequestHandler, ResponseHandler},
};
use crate::{
    member::Member,
    message::NodeId,
    repair::{RepairData, RepairResponse},
    rollback::{CounterExchange, RollbackCounters},
};

/// Version of hello, frames and codec.
pub const VERSION: u16 = 4;

/// The version with which every connection begins, and all that version 0.1.0 speaks.
pub(crate) const VERSION_3: u16 = 3;

/// What stands in place of a verdict where a node connects that speaks version 4.
pub(super) const SUPPORTS_V4: Verdict = Verdict::Certificate;

const MAGIC: &[u8; 6] = b"hlraft";
const LEN: usize = 62;

/// What a node says of itself.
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

/// Whether the other side is accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Welcome = 0,
    /// Another cluster.
    Cluster = 1,
    /// The hello is meant for another node.
    Node = 2,
    /// Not one of the peers.
    Stranger = 3,
    /// The same node over another log: its disk was replaced.
    Log = 4,
    /// The same log, opened fewer times than before: an older copy of the disk.
    Incarnation = 5,
    /// Its certificate is of another node.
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
            Self::Node => "it is another node than was meant",
            Self::Stranger => "it is not one of the peers",
            Self::Log => {
                "its log is another than before: the disk was wiped or replaced; \
                          a wiped node must join under a new id"
            }
            Self::Incarnation => {
                "its log was opened fewer times than before: \
                                  the disk was replaced by an older copy"
            }
            Self::Certificate => "its certificate does not name it",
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
            return Err(bad("not a node of Raft".to_owned()));
        }
        let version = u16::from_le_bytes([bytes[6], bytes[7]]);
        if !(VERSION_3..=VERSION).contains(&version) {
            return Err(bad(format!("protocol version {version}; this node speaks {VERSION}")));
        }
        let crc = crc32fast::hash(&bytes[..LEN - 4]).to_le_bytes();
        if bytes[LEN - 4..] != crc {
            return Err(bad("a hello whose checksum does not match".to_owned()));
        }
        let number = |at| number(bytes, at);
        let mut log_id = [0; 16];
        log_id.copy_from_slice(&bytes[32..48]);
        let purpose = Purpose::of(bytes[56]).ok_or_else(|| bad("an unknown lane".to_owned()))?;
        let verdict = Verdict::of(bytes[57]).ok_or_else(|| bad("an unknown verdict".to_owned()))?;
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

/// The hello with which a connection begins, for a proxy between two nodes: it passes the bytes on,
/// and leaves it to the node to judge them.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct PassingHello {
    /// As they came.
    pub bytes: [u8; LEN],
    /// Who connects.
    pub from: NodeId,
    /// To whom.
    pub to: NodeId,
}

impl PassingHello {
    /// Takes it from a connection.
    ///
    /// # Errors
    /// What the connection said.
    pub fn read(connection: &mut impl Read) -> io::Result<Self> {
        let mut bytes = [0; LEN];
        connection.read_exact(&mut bytes)?;
        Ok(Self { bytes, from: number(&bytes, 16), to: number(&bytes, 24) })
    }

    /// Passes on what the node that connected says next, if this is the answer to its hello: two nodes
    /// of version 4 greet each other before the first frame.
    ///
    /// # Errors
    /// What the connections said.
    pub fn pass_greeting(&self, from: &mut impl Read, to: &mut impl Write) -> io::Result<()> {
        if u16::from_le_bytes([self.bytes[6], self.bytes[7]]) < VERSION {
            return Ok(());
        }
        to.write_all(&CounterExchange::read(from)?.encode())
    }
}

/// What is remembered of peers from earlier runs, whom to tell of what is new, and what each peer is
/// told of this node.
pub(crate) struct PeerContext {
    pub(crate) seen_peers: BTreeMap<NodeId, (LogId, u64)>,
    pub(crate) on_peer_seen: Box<dyn Fn(NodeId, LogId, u64) + Send + Sync>,
    /// A peer says that this node forgot what it promised.
    pub(crate) on_rejected: Box<dyn Fn(NodeId) + Send + Sync>,
    /// A peer gives notice of something.
    pub(crate) on_notice: Box<dyn Fn(NodeId, Notice) + Send + Sync>,
    /// What this node gives to a peer that lacks something.
    pub(crate) on_repair_request: RequestHandler,
    /// A peer answered to what this node lacks.
    pub(crate) on_repair_response: ResponseHandler,
    /// Nodes that this one does not know may be newer members. Only one that takes no messages lets
    /// them in.
    pub(crate) knows_all_members: bool,
    /// Where this node is to be reached, if it knows.
    pub(crate) own_member: Option<Member>,
    /// By which peers tell whether this disk is the one that they knew.
    pub(crate) counters: Arc<RollbackCounters>,
}

impl Default for PeerContext {
    fn default() -> Self {
        let (met, disowned) = (Box::new(|_, _, _| {}), Box::new(|_| {}));
        let (told, numbers) = (Box::new(|_, _| {}), Arc::default());
        let answer = Box::new(|_, _| RepairResponse { commit: 0, given: RepairData::Nothing });
        let take = Arc::new(|_, _| {});
        Self {
            seen_peers: BTreeMap::new(),
            on_peer_seen: met,
            on_rejected: disowned,
            on_notice: told,
            on_repair_request: answer,
            on_repair_response: take,
            knows_all_members: true,
            own_member: None,
            counters: numbers,
        }
    }
}

/// What the answer to a hello showed of a peer.
#[derive(Clone, Copy, Debug)]
pub(super) struct PeerInfo {
    pub(super) incarnation: u64,
    pub(super) supports_v4: bool,
}

/// Who this node is, and what it remembers of its peers.
pub(crate) struct Handshaker {
    pub(crate) cluster: u64,
    pub(crate) id: NodeId,
    pub(crate) log_id: LogId,
    pub(crate) incarnation: u64,
    /// Whether nobody else is a member.
    pub(crate) knows_all_members: bool,
    /// Those it talks to.
    pub(crate) peers: Mutex<BTreeSet<NodeId>>,
    pub(crate) seen_peers: Mutex<BTreeMap<NodeId, (LogId, u64)>>,
    pub(crate) on_peer_seen: Box<dyn Fn(NodeId, LogId, u64) + Send + Sync>,
    pub(crate) on_rejected: Box<dyn Fn(NodeId) + Send + Sync>,
    pub(crate) counters: Arc<RollbackCounters>,
}

impl Handshaker {
    /// What this node says to `to`; both speak `version`.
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

    /// Whether the other side may talk to this node. Remembers it, if so. The version is the one
    /// that both speak.
    pub(crate) fn check_hello(&self, hello: &Hello) -> Verdict {
        if hello.cluster != self.cluster {
            return Verdict::Cluster;
        }
        if hello.to != self.id {
            return Verdict::Node;
        }
        // What a thread that panicked left there is whole: it is written in one piece.
        let is_peer =
            self.peers.lock().unwrap_or_else(PoisonError::into_inner).contains(&hello.from);
        if !is_peer && self.knows_all_members {
            return Verdict::Stranger;
        }
        let now = (hello.log_id, hello.incarnation);
        // A copy that was started elsewhere by mistake raises the incarnation, and the node itself
        // would be refused. Its numbers do not have that flaw, once it has told any.
        let by_numbers = hello.version >= VERSION && self.counters.knows(hello.from);
        let mut seen = self.seen_peers.lock().unwrap_or_else(PoisonError::into_inner);
        match seen.get(&hello.from) {
            Some((log_id, _)) if *log_id != hello.log_id => return Verdict::Log,
            Some((_, incarnation)) if *incarnation > hello.incarnation && !by_numbers => {
                return Verdict::Incarnation;
            }
            Some(before) if *before == now => return Verdict::Welcome,
            Some(_) | None => {}
        }
        seen.insert(hello.from, now);
        if hello.version >= VERSION {
            // Before its incarnation is written down: from now on that counts no more.
            self.counters.on_peer_counter(hello.from, 0);
        }
        (self.on_peer_seen)(hello.from, hello.log_id, hello.incarnation);
        Verdict::Welcome
    }

    /// Whether a peer is known to run still as it did under `incarnation`, or nothing is known.
    pub(super) fn is_same_incarnation(&self, peer: NodeId, incarnation: u64) -> bool {
        let seen = self.seen_peers.lock().unwrap_or_else(PoisonError::into_inner);
        seen.get(&peer).is_none_or(|(_, now)| *now <= incarnation)
    }

    /// Whether a node of that number was met that has another log.
    fn is_another(&self, hello: &Hello) -> bool {
        let seen = self.seen_peers.lock().unwrap_or_else(PoisonError::into_inner);
        seen.get(&hello.from).is_some_and(|(log_id, _)| *log_id != hello.log_id)
    }

    /// Says hello on a fresh connection to `to`, and hears it out.
    pub(super) fn initiate(
        &self,
        stream: &mut Box<dyn Wire>,
        to: NodeId,
        purpose: Purpose,
    ) -> io::Result<PeerInfo> {
        self.hello(VERSION_3, to, purpose, SUPPORTS_V4).write(stream)?;
        let reply = Hello::read(stream)?;
        // An address may have gone to a node of another cluster, with the same numbers even. What
        // that one says of this node's past means nothing.
        let disowns = matches!(reply.verdict, Verdict::Log | Verdict::Incarnation);
        if reply.from == to && disowns && !self.is_another(&reply) {
            (self.on_rejected)(to);
        }
        if reply.verdict != Verdict::Welcome {
            return Err(bad(format!("node {to} refuses this node: {}", reply.verdict.text())));
        }
        if reply.from != to {
            return Err(bad(format!("node {} answers where node {to} was meant", reply.from)));
        }
        refusal(self.check_hello(&reply), to)?;
        let speaks_4 = reply.version >= VERSION;
        if speaks_4 {
            self.greet(stream, to)?;
        } else {
            self.counters.mark_answered(to);
        }
        Ok(PeerInfo { incarnation: reply.incarnation, supports_v4: speaks_4 })
    }

    /// Hears the hello of a fresh connection and answers it. Returns it with the version that both
    /// speak.
    pub(super) fn accept(&self, stream: &mut Box<dyn Wire>) -> io::Result<Hello> {
        let said = Hello::read(stream)?;
        let version = if said.verdict == SUPPORTS_V4 { VERSION } else { VERSION_3 };
        let hello = Hello { version, ..said };
        // First, so that nobody is remembered under a name that is not shown to be its own.
        let verdict = match stream.is(hello.from, self.cluster) {
            true => self.check_hello(&hello),
            false => Verdict::Certificate,
        };
        self.hello(version, hello.from, hello.purpose, verdict).write(stream)?;
        refusal(verdict, hello.from)?;
        if version >= VERSION {
            self.greet(stream, hello.from)?;
        }
        Ok(hello)
    }

    /// Both sides tell what they heard from each other. An error if this node forgot what it told.
    fn greet(&self, stream: &mut Box<dyn Wire>, peer: NodeId) -> io::Result<()> {
        stream.write_all(&self.counters.exchange_for(peer).encode())?;
        if self.counters.compare(peer, CounterExchange::read(stream)?) {
            return Ok(());
        }
        (self.on_rejected)(peer);
        Err(bad(format!("node {peer} knows a newer state of this node's disk")))
    }
}

fn refusal(verdict: Verdict, peer: NodeId) -> io::Result<()> {
    match verdict {
        Verdict::Welcome => Ok(()),
        other => Err(bad(format!("node {peer} is refused: {}", other.text()))),
    }
}

#[cfg(test)]
mod tests {
    use super::{super::Lane, *};

    fn node(id: NodeId, incarnation: u64) -> Handshaker {
        let peers = (1..=3).filter(|peer| *peer != id).collect();
        let PeerContext {
            seen_peers: seen,
            on_peer_seen: met,
            on_rejected: disowned,
            counters: numbers,
            ..
        } = PeerContext::default();
        let log_id = LogId([u8::try_from(id).unwrap(); 16]);
        let (peers, seen) = (Mutex::new(peers), Mutex::new(seen));
        let (cluster, knows_all) = (7, true);
        Handshaker {
            cluster,
            id,
            log_id,
            incarnation,
            knows_all_members: knows_all,
            peers,
            seen_peers: seen,
            on_peer_seen: met,
            on_rejected: disowned,
            counters: numbers,
        }
    }

    #[test]
    fn a_hello_comes_back_and_each_flipped_bit_is_an_error() {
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
    fn a_wiped_or_rolled_back_disk_is_another_node() {
        let one = node(1, 1);
        let judge = |edit: &dyn Fn(&mut Hello)| {
            let mut hello = node(2, 5).hello(VERSION_3, 1, Lane::Control, Verdict::Welcome);
            edit(&mut hello);
            one.check_hello(&hello)
        };
        assert_eq!(judge(&|_| {}), Verdict::Welcome);
        assert_eq!(judge(&|hello| hello.incarnation = 6), Verdict::Welcome, "it was restarted");
        assert_eq!(judge(&|hello| hello.incarnation = 5), Verdict::Incarnation);
        assert_eq!(judge(&|hello| hello.log_id = LogId([9; 16])), Verdict::Log);
        assert_eq!(judge(&|hello| hello.cluster = 8), Verdict::Cluster);
        assert_eq!(judge(&|hello| hello.to = 3), Verdict::Node);
        assert_eq!(judge(&|hello| hello.from = 9), Verdict::Stranger);
        assert_eq!(judge(&|hello| hello.from = 1), Verdict::Stranger, "nobody talks to itself");
    }
}
