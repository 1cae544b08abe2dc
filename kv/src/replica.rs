//! The server's interface to the replicated log.
//!
//! A Raft node implements it, as does a fake in the unit tests. Results are delivered through
//! callbacks. A callback may run on the log's threads, so it must be short and must not call the
//! replica.
//!
//! INVARIANT: a write's callback receives `Ok` only after its entry is durable on a majority and
//! applied locally. A read's callback receives `Ok` only once the local store has every write that
//! any node acknowledged before the read was requested.
//!
//! Some public names need a translation. An [`Order`] is an administrative command, and has nothing
//! to do with ordering. [`Damage`] is the node's recovery state, which a healthy node has too.
//! [`Progress`] lists the conditions that delay the node; it is not a follower's replication
//! progress.

#[cfg(test)]
pub(crate) mod fake;
pub mod raft;

use std::{fmt, net::SocketAddr, time::Duration};

use bytes::Bytes;
use hardlog::{Mode, options::KeyId};
pub use hardlog_raft::status::RecoveryState;
use hardlog_raft::status::WriteBlock;

use crate::{
    members::{Member, Members},
    resp::Reply,
    slot,
};

/// Called once with the encoded [`crate::outcome::Outcome`] of a write.
pub type WriteDone = Box<dyn FnOnce(Result<Bytes, Refusal>) + Send>;
/// Called once when the store may be read.
pub type ReadDone = Box<dyn FnOnce(Result<(), Refusal>) + Send>;

/// A write to append to the log.
pub struct Proposal {
    /// An encoded [`crate::op::Op`].
    pub entry: Bytes,
    /// The callback for the result.
    pub done: WriteDone,
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proposal").field("len", &self.entry.len()).finish_non_exhaustive()
    }
}

/// The local node of a replicated log.
pub trait Replica: Send + Sync + 'static {
    /// Proposes writes in order and after those of earlier calls, as one batch if possible.
    fn propose(&self, proposals: Vec<Proposal>);
    /// Like [`Replica::propose`], but the write must be appended in `term` or not at all. WATCH
    /// relies on that, so the default suits only a replica whose leader never changes.
    fn propose_in_term(&self, term: u64, proposal: Proposal) {
        let _ = term;
        self.propose(vec![proposal]);
    }
    /// Calls `done` once the local store is recent enough for a linearizable read.
    fn read(&self, done: ReadDone);
    /// Returns the node's Raft status.
    fn status(&self) -> Status;
    /// Returns whether the node is making progress. Never blocks on the node.
    fn health(&self) -> Health;
    /// Returns this node's view of the membership. `known` holds the addresses that the node was
    /// started with.
    fn members(&self, known: &Members) -> Members;
    /// Returns all members with their liveness and, on the leader, their replication progress.
    fn peers(&self) -> Vec<Peer>;
    /// Returns the current leader, or the last one that this node knew.
    fn last_leader(&self) -> Option<u64> {
        self.status().leader
    }
    /// Returns the node's recovery state.
    fn damage(&self) -> Damage {
        Damage::default()
    }
    /// Returns the conditions that are delaying the node or its cluster.
    fn progress(&self) -> Progress {
        Progress::default()
    }
    /// Returns the mode of the node's log and, if it is encrypted, the id of its master key. `None`
    /// while the log cannot be opened.
    fn log_mode(&self) -> Option<(Mode, Option<KeyId>)> {
        None
    }
    /// Ends the grace period, so that an election no longer waits for [`Progress::awaited_voters`].
    /// `done` receives 1 if the node was waiting for them, and 0 otherwise.
    fn end_grace_period(&self, done: OrderDone) {
        done(Ok(0));
    }
    /// Executes a membership change or leadership transfer.
    fn order(&self, order: Order, done: OrderDone);
    /// Removes a node, even if that loses data or the quorum.
    fn remove_by_force(&self, id: u64, done: OrderDone) {
        self.order(Order::Remove { id }, done);
    }
    /// Like [`Replica::order`], with options.
    fn order_with(&self, order: Order, options: OrderOptions, done: OrderDone) {
        match order {
            Order::Remove { id } if options.force => self.remove_by_force(id, done),
            order => self.order(order, done),
        }
    }
    /// Requests a snapshot, which is taken asynchronously.
    fn take_snapshot(&self);
}

/// An administrative command: a membership change or a leadership transfer. The name means
/// "instruction", not "sequence". Clients send one with `RAFT ADD`, `RAFT REMOVE` or
/// `RAFT TRANSFER`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Order {
    /// Adds a node as a learner, and promotes it once it has caught up if `votes` is set. If the
    /// node is already a member with a different address, only updates the address, which must be
    /// forced if a joining node has announced it. If it is a learner with the same address and
    /// `votes` is set, promotes it.
    Add {
        /// The node's id, which no other node may ever have used.
        id: u64,
        /// The node's addresses.
        member: Member,
        /// Whether the node becomes a voter.
        votes: bool,
    },
    /// Removes a node, which may be the leader. Unless it is forced, the removal is rejected while
    /// another node is missing data, because the node to remove may hold the last copy.
    Remove {
        /// The node's id.
        id: u64,
    },
    /// Transfers leadership.
    Transfer {
        /// The new leader's id, or `None` for the most up-to-date node.
        to: Option<u64>,
    },
}

/// The origin and options of an [`Order`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct OrderOptions {
    /// The client's address, for the node's log messages.
    pub client: Option<SocketAddr>,
    /// Whether to skip the safety checks of a membership change.
    pub force: bool,
}

/// Called once with the index of the membership entry, the id of the new leader, or an error.
pub type OrderDone = Box<dyn FnOnce(Result<u64, OrderRefusal>) + Send>;

/// The reason why an [`Order`] failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OrderRefusal {
    /// The command failed for a reason that also applies to writes.
    Refused(Refusal),
    /// The command is invalid, or not possible right now, for the reason in the string. Nothing was
    /// changed.
    Senseless(String),
}

/// The state of one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The member's id.
    pub id: u64,
    /// Whether the member is a voter.
    pub votes: bool,
    /// The highest index known to match the leader's log. `None` unless this node is the leader.
    pub matched: Option<u64>,
    /// False if the leader has not heard from the member for more than an election timeout.
    /// Followers learn this from the leader.
    pub active: bool,
}

/// The reason why a request failed on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// This node is not the leader. The request had no effect.
    NotLeader {
        /// The leader, if known.
        leader: Option<u64>,
    },
    /// The write was proposed, but leadership ended or time ran out before its outcome was known.
    Unknown,
    /// The command does not fit in a log entry. It had no effect.
    TooLarge,
    /// The write was applied, but its reply was dropped because of the client memory limit.
    NotKept,
    /// Too many requests are in flight. The request had no effect.
    Busy,
    /// The node is stopping, or its log has failed. The request had no effect.
    Stopped,
}

/// A node's Raft role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The node accepts writes.
    Leader,
    /// The node follows a leader, or waits for one.
    Follower,
    /// The node is requesting votes or pre-votes.
    Candidate,
}

/// Whether a node's disk and Raft thread are making progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// Whether a disk operation has been pending for so long that the disk is considered stalled.
    pub disk_hangs: bool,
    /// The time since the Raft thread last ran its loop.
    pub silent: Duration,
}

/// A node's Raft status, as reported by INFO and CLUSTER.
#[derive(Clone, Debug)]
pub struct Status {
    /// The node's id.
    pub id: u64,
    /// The node's role.
    pub role: Role,
    /// The current term.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<u64>,
    /// Highest index known to be committed.
    pub commit: u64,
    /// Highest index applied to the store.
    pub applied: u64,
    /// First index of its log.
    pub first: u64,
    /// Last index of its log; below `first` while the log is empty.
    pub last: u64,
    /// The number of the log's active segment, which grows with each open and rotation.
    pub incarnation: u64,
    /// Index of its newest snapshot, 0 without one.
    pub snapshot: u64,
}

/// What delays a node or its cluster. [`hardlog_raft::Status`] has the details.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// Why the node does not vote normally, if it does not.
    pub voting_restriction: Option<hardlog_raft::status::VotingRestriction>,
    /// The lowest index that a torn write may have lost, until the node has caught up.
    pub maybe_lost: Option<u64>,
    /// The absent voters that an election is waiting for, because they may hold the only copy of
    /// entries that a torn write has lost. This wait is the *grace period*.
    pub awaited_voters: Vec<u64>,
    /// The time left in the grace period, if that period is limited and has started.
    pub grace_remaining: Option<Duration>,
    /// Set if this node has voted without the awaited voters, after the grace period had ended.
    /// Committed entries from this index on may have been lost in that election.
    pub at_risk_from: Option<u64>,
    /// Whether the node is far behind its leader.
    pub catching_up: bool,
    /// The leader's commit index, if known.
    pub leader_commit: Option<u64>,
    /// Whether syncs take at least an election timeout.
    pub disk_slow: bool,
    /// Whether the node knows that it was removed from its cluster.
    pub removed: bool,
    /// Whether the node is new, and has not heard from the cluster that it is to join.
    pub joining: bool,
    /// Why the node accepts no writes, from clients or from its leader.
    pub write_block: Option<WriteBlock>,
}

impl Progress {
    /// The cause of [`Self::write_block`], and the next step.
    pub(crate) fn why_writes_are_blocked(&self) -> Option<&'static str> {
        Some(match self.write_block? {
            WriteBlock::DiskFull => "this node's disk is full: free space on its file system",
            WriteBlock::Shortage => "this node lacks file descriptors or memory: raise its limits",
            WriteBlock::ApplyBacklog => "this node is still applying earlier writes: wait for it",
            WriteBlock::Overload => {
                "writes arrive faster than the cluster completes them: send fewer"
            }
            _ => {
                "no majority is storing writes: check the followers for full or slow disks, or \
                 wait until they have caught up"
            }
        })
    }

    /// The awaited voters, separated by commas.
    pub(crate) fn awaited_list(&self) -> String {
        self.awaited_voters.iter().map(u64::to_string).collect::<Vec<_>>().join(",")
    }
}

/// A node's recovery state and the data that it is missing because its log was corrupted. The
/// default value describes a healthy node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Damage {
    /// The recovery state: healthy, has faulty entries, has a lost tail, is recovering or must be
    /// replaced. It determines whether the node participates in Raft.
    pub standing: RecoveryState,
    /// The number of faulty entries in the log, that is, entries whose payload is corrupt or
    /// unreadable.
    pub lacks: u64,
    /// The index of the first missing entry that no reachable peer can supply.
    pub waits_for: Option<u64>,
    /// The id of the peer that rejected this node because this node's disk was wiped or rolled
    /// back.
    pub refused_by: Option<u64>,
}

impl Damage {
    /// Returns whether the node participates in Raft and has state that it can serve.
    pub(crate) fn participates(&self) -> bool {
        !matches!(self.standing, RecoveryState::Patient | RecoveryState::Replace)
    }
}

/// Whether a request can modify the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A request without side effects.
    Read,
    /// A request that may modify the store.
    Write,
}

impl Refusal {
    /// Returns the error reply, which tells the client to redirect, retry or check the outcome.
    /// `slot` is the Redis Cluster hash slot to name in a redirect.
    ///
    /// A refusal speaks only of this attempt, because a session may be retrying an applied write.
    #[must_use]
    pub fn reply(self, kind: Kind, slot: u16, own_id: u64, members: &Members) -> Reply {
        match (self, kind) {
            (Self::NotLeader { leader }, _) => {
                match leader.filter(|id| *id != own_id).and_then(|id| members.client(id)) {
                    Some(to) => slot::moved(slot, to),
                    None => {
                        Reply::error("CLUSTERDOWN no leader is known; this attempt was not applied")
                    }
                }
            }
            (Self::Unknown, Kind::Write) => Reply::error(
                "UNKNOWN outcome: leadership ended while this write was in flight, or it could \
                 not be committed in time; it may or may not take effect",
            ),
            (Self::Unknown, Kind::Read) => {
                Reply::error("TRYAGAIN leadership ended during this read; nothing was done")
            }
            (Self::TooLarge, _) => Reply::error("ERR the command does not fit a log entry"),
            (Self::NotKept, _) => not_kept(),
            (Self::Busy, _) => Reply::error(
                "TRYAGAIN too many requests in flight, or they take too long, or the disks lack room \
                 for so large a write; this attempt was not applied",
            ),
            (Self::Stopped, _) => {
                Reply::error("CLUSTERDOWN this node is stopping; this attempt was not applied")
            }
        }
    }
}

/// The reply to a write whose own reply was dropped because of the client memory limit.
pub(crate) fn not_kept() -> Reply {
    Reply::error("NOTKEPT the command was executed, but its reply exceeds client-memory")
}
