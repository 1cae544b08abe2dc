//! The part of the replicated log that the server needs.
//!
//! The layer above is a connection's exchange; below is a Raft node (or, in the server's own tests,
//! a stand-in without one). Both calls answer through a callback, which may run on the log's
//! threads: it must be short and may not call back.
//!
//! INVARIANT: a write's callback says Ok only after its entry was durable on a majority and
//! applied here; a read's callback says Ok only when the store here holds every write that was
//! acknowledged, by any node, before the read was asked for.

#[cfg(test)]
pub(crate) mod alone;
pub mod raft;

use std::{fmt, net::SocketAddr, time::Duration};

use bytes::Bytes;
pub use hardlog_raft::Standing;

use crate::{
    members::{Member, Members},
    resp::Reply,
    slot,
};

/// Called once with the encoded [`crate::outcome::Outcome`] of a write.
pub type WriteDone = Box<dyn FnOnce(Result<Bytes, Refusal>) + Send>;
/// Called once when the store may be read.
pub type ReadDone = Box<dyn FnOnce(Result<(), Refusal>) + Send>;

/// A write on its way to the log.
pub struct Proposal {
    /// An encoded [`crate::op::Op`].
    pub entry: Bytes,
    /// Told what became of it.
    pub done: WriteDone,
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proposal").field("len", &self.entry.len()).finish_non_exhaustive()
    }
}

/// One node's part in the replication.
pub trait Replica: Send + Sync + 'static {
    /// Asks for writes, in this order and as one batch where the log can take them so.
    fn propose(&self, proposals: Vec<Proposal>);
    /// Asks when the store here is recent enough for a linearizable read.
    fn read(&self, done: ReadDone);
    /// How the node stands.
    fn status(&self) -> Status;
    /// Whether the node gets on with its work; never waits for it.
    fn health(&self) -> Health;
    /// Who belongs to the cluster now, by what this node knows; `known` are the addresses that it
    /// was started with.
    fn members(&self, known: &Members) -> Members;
    /// All members: whether they live, and while this node leads how far they are.
    fn peers(&self) -> Vec<Peer>;
    /// Who leads, or led last as far as this node heard.
    fn last_leader(&self) -> Option<u64> {
        self.status().leader
    }
    /// What the node's disk has damaged.
    fn damage(&self) -> Damage {
        Damage::default()
    }
    /// What delays the node or its cluster.
    fn progress(&self) -> Progress {
        Progress::default()
    }
    /// Stops waiting for [`Progress::awaited_voters`]. The result is 1 if the node was waiting.
    fn end_grace_period(&self, done: OrderDone) {
        done(Ok(0));
    }
    /// Carries out an operator's order.
    fn order(&self, order: Order, done: OrderDone);
    /// Removes a node, even if that loses data or the quorum.
    fn remove_by_force(&self, id: u64, done: OrderDone) {
        self.order(Order::Remove { id }, done);
    }
    /// Carries out the order of a client.
    fn order_with(&self, order: Order, options: OrderOptions, done: OrderDone) {
        match order {
            Order::Remove { id } if options.force => self.remove_by_force(id, done),
            order => self.order(order, done),
        }
    }
    /// Takes a snapshot soon.
    fn take_snapshot(&self);
}

/// What an operator may order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Order {
    /// A node joins: it learns, and votes as soon as it has caught up, unless it is to learn only.
    /// One that is a member already has moved there, and nothing else changes.
    Add {
        /// Its number, never used before by another node.
        id: u64,
        /// Where it is.
        member: Member,
        /// Whether it is to vote.
        votes: bool,
    },
    /// A node leaves; it may be the leader. Refused while another one lacks data: this one may hold the
    /// last copy.
    Remove {
        /// Its number.
        id: u64,
    },
    /// Another node is to lead; the one that has most of the log if none is named.
    Transfer {
        /// Its number.
        to: Option<u64>,
    },
}

/// Who gave an [`Order`], and how.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct OrderOptions {
    /// The client's address, for the node's log messages.
    pub client: Option<SocketAddr>,
    /// Whether to skip the safety checks of a removal.
    pub force: bool,
}

/// Called once: with the index of the entry, or the number of the new leader, or why not.
pub type OrderDone = Box<dyn FnOnce(Result<u64, OrderRefusal>) + Send>;

/// Why an order was not carried out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OrderRefusal {
    /// As for a write.
    Refused(Refusal),
    /// It makes no sense, or not now; nothing was done.
    Senseless(String),
}

/// A member in the leader's eyes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Its number.
    pub id: u64,
    /// Whether it votes.
    pub votes: bool,
    /// Up to where its log equals the leader's; `None` on a node that does not lead.
    pub matched: Option<u64>,
    /// Whether it lives, as far as is known here: false once the leader has not heard it for longer
    /// than an election takes to begin. A follower knows it from the leader.
    pub active: bool,
}

/// Why a request was not carried out here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// Another node leads, or none is known to; nothing was done.
    NotLeader {
        /// Who does, if known.
        leader: Option<u64>,
    },
    /// The write was begun, and leadership ended before its outcome was known.
    Unknown,
    /// The command does not fit a log entry; nothing was done.
    TooLarge,
    /// It was done, and there was no room for its reply.
    NotKept,
    /// Too much is in flight; nothing was done.
    Busy,
    /// The node is stopping, or its log has failed; nothing was done.
    Stopped,
}

/// What a node is to the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// It takes writes.
    Leader,
    /// It follows a leader, or waits for one.
    Follower,
    /// It asks for votes.
    Candidate,
}

/// Whether a node gets on with its work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// Its disk has not answered a sync for so long that it counts as hung.
    pub disk_hangs: bool,
    /// How long ago its thread last came round.
    pub silent: Duration,
}

/// How a node stands, for INFO and CLUSTER.
#[derive(Clone, Debug)]
pub struct Status {
    /// Its number.
    pub id: u64,
    /// What it is to the others.
    pub role: Role,
    /// Its term.
    pub term: u64,
    /// Whom it takes for the leader.
    pub leader: Option<u64>,
    /// Highest index known to be committed.
    pub commit: u64,
    /// Highest index applied to the store.
    pub applied: u64,
    /// First index of its log.
    pub first: u64,
    /// Last index of its log; below `first` while the log is empty.
    pub last: u64,
    /// Number of its log's active segment: grows at each open and rotation.
    pub incarnation: u64,
    /// Index of its newest snapshot, 0 without one.
    pub snapshot: u64,
}

/// What delays a node or its cluster. [`hardlog_raft::Status`] has the details.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// The lowest index that a torn write may have lost, until the node has caught up.
    pub maybe_lost: Option<u64>,
    /// The voters that an election is waiting for.
    pub awaited_voters: Vec<u64>,
    /// The rest of that wait, if it is limited and has started.
    pub grace_remaining: Option<Duration>,
    /// The first index that was at risk in an election after the grace period.
    pub at_risk_from: Option<u64>,
    /// Whether the node is far behind its leader.
    pub catching_up: bool,
    /// The leader's commit index, if known.
    pub leader_commit: Option<u64>,
    /// Whether syncs take at least an election timeout.
    pub disk_slow: bool,
}

impl Progress {
    /// The awaited voters, separated by commas.
    pub(crate) fn awaited_list(&self) -> String {
        self.awaited_voters.iter().map(u64::to_string).collect::<Vec<_>>().join(",")
    }
}

/// What a node lacks, and what that leaves of its part.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Damage {
    /// What it may do.
    pub standing: Standing,
    /// Entries whose bytes are bad in its log.
    pub lacks: u64,
    /// The first of them that no other node gives for now.
    pub waits_for: Option<u64>,
    /// The node that knows a newer state of this one's disk, which was wiped or put back.
    pub refused_by: Option<u64>,
}

impl Damage {
    /// Whether the node is a member that follows or leads, and has a state to show.
    pub(crate) fn takes_part(&self) -> bool {
        !matches!(self.standing, Standing::Patient | Standing::Replace)
    }
}

/// Whether a request could have changed something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// It cannot.
    Read,
    /// It can.
    Write,
}

impl Refusal {
    /// The reply that tells a client what to do: go elsewhere, come again, or find out.
    #[must_use]
    pub fn reply(self, kind: Kind, slot: u16, own_id: u64, members: &Members) -> Reply {
        match (self, kind) {
            (Self::NotLeader { leader }, _) => {
                match leader.filter(|id| *id != own_id).and_then(|id| members.client(id)) {
                    Some(to) => slot::moved(slot, to),
                    None => Reply::error("CLUSTERDOWN no leader is known; nothing was done"),
                }
            }
            (Self::Unknown, Kind::Write) => Reply::error(
                "UNKNOWN outcome: leadership ended while this write was in flight; \
                 it may or may not take effect",
            ),
            (Self::Unknown, Kind::Read) => {
                Reply::error("TRYAGAIN leadership ended during this read; nothing was done")
            }
            (Self::TooLarge, _) => Reply::error("ERR the command does not fit a log entry"),
            (Self::NotKept, _) => {
                Reply::error("NOTKEPT the write was applied, but its reply exceeds client-memory")
            }
            (Self::Busy, _) => {
                Reply::error("TRYAGAIN too many requests in flight; nothing was done")
            }
            (Self::Stopped, _) => {
                Reply::error("CLUSTERDOWN this node is stopping; nothing was done")
            }
        }
    }
}
