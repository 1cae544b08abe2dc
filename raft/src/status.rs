//! A node's status and its view of the cluster, which any thread can read without waiting.

mod leaders;
mod stored;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use hardlog::{Index, Mode, RecoveryReport, Term, options::KeyId};

pub(crate) use self::leaders::Leaders;
pub use self::{
    leaders::{LeaderChanges, Leadership},
    stored::StoredStatus,
};
use crate::{
    core::{
        Core, LogView, Membership,
        progress::{Peer, Progress},
    },
    error::Error,
    member::Member,
    message::NodeId,
    transport::Refusals,
};
#[doc(inline)]
pub use crate::{restriction::VotingRestriction, role::RoleName};

/// A recent view of a node's state.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// The node's id.
    pub id: NodeId,
    /// The node's Raft role.
    pub role: RoleName,
    /// The node's term.
    pub term: Term,
    /// The leader of that term, if known.
    pub leader: Option<NodeId>,
    /// The most recent known leader. It stays set during an election.
    pub last_leader: Option<NodeId>,
    /// Highest index known to be committed.
    pub commit: Index,
    /// Highest index that its state machine has applied.
    pub applied: Index,
    /// First index of its log.
    pub first: Index,
    /// Last index of its log, including entries that are not yet written.
    pub last: Index,
    /// The id of the log's active segment, which grows each time the log is opened or rotated.
    pub incarnation: u64,
    /// Index of its newest marked snapshot, 0 without one.
    pub snapshot: Index,
    /// The node was removed and no longer participates: it was a member, and its latest
    /// configuration is committed and does not include it.
    pub removed: bool,
    /// The fatal error that stopped the node, if any.
    pub error: Option<String>,
    /// The peer that rejected this node because its directory was wiped or rolled back. The node
    /// has stopped or, with repair from peers, is in [`RecoveryState::Replace`]. It must be
    /// replaced.
    pub disowned_by: Option<NodeId>,
    /// Its recovery state.
    pub standing: RecoveryState,
    /// The number of faulty entries that it has yet to fetch from peers.
    pub lacks: u64,
    /// The first missing entry that no reachable peer can supply. It must come from a member that
    /// is down.
    pub waits_for: Option<Index>,
    /// Why the node does not vote normally, if it does not.
    pub voting_restriction: Option<VotingRestriction>,
    /// The lowest index that a torn write may have lost. Until the node has caught up with a
    /// leader, it votes only after hearing from all voters or after the grace period.
    pub maybe_lost: Option<Index>,
    /// Set while `maybe_lost`, on this node or a peer, delays an election.
    pub election_wait: Option<ElectionWait>,
    /// Set if this node has voted after the grace period since it started. Committed entries from
    /// this index on may have been lost in that election.
    pub at_risk_from: Option<Index>,
    /// A leader is known, and this node is far behind it: it is receiving a snapshot, has not yet
    /// reached the leader's commit index, or trails it by more than eight election timeouts. It is
    /// also set while the leader reports that it receives no replies from this node.
    pub catching_up: bool,
    /// The leader's commit index, as far as this node knows it.
    pub leader_commit: Option<Index>,
    /// Syncs currently take at least the shortest election timeout.
    pub disk_slow: bool,
    /// Whether the log is plain, compressed or encrypted. `None` while the log is too damaged to be
    /// opened.
    pub mode: Option<Mode>,
    /// The master key that an encrypted log needs. After a rotation, the previous key can be
    /// removed once this is the new one.
    pub key_id: Option<KeyId>,
    /// Why the node accepts no commands: from clients if it leads, and otherwise from its leader.
    pub write_block: Option<WriteBlock>,
}

/// Why a node refuses commands. It resumes by itself once the cause is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum WriteBlock {
    /// Its disk is full.
    DiskFull,
    /// Its log lacks file descriptors or memory.
    Shortage,
    /// It leads, and has committed nothing for four of the longest election timeouts. The followers
    /// that it needs have full or slow disks, or are still catching up.
    NoCommit,
    /// Too many committed entries wait for its state machine, or it leads and its state machine has
    /// made no progress for eight of the longest election timeouts.
    ApplyBacklog,
    /// It leads, and is offered more commands than the cluster can finish in time. It accepts as
    /// many as it can, and refuses the rest.
    Overload,
}

impl WriteBlock {
    /// Its name in lower case, as monitoring shows it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::DiskFull => "disk_full",
            Self::Shortage => "shortage",
            Self::NoCommit => "no_commit",
            Self::ApplyBacklog => "apply_backlog",
            Self::Overload => "overload",
        }
    }
}

/// An election that is delayed to protect entries which only an absent voter may still hold.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ElectionWait {
    /// The voters that have not reported their logs or, if all have, those with a newer log.
    pub voters: BTreeSet<NodeId>,
    /// The rest of the grace period. `None` if it is unlimited, or if no majority is reachable.
    pub remaining: Option<Duration>,
}

/// A node's recovery state: whether its data is damaged, and whether it participates in Raft.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum RecoveryState {
    /// Healthy.
    #[default]
    Whole,
    /// The node participates in Raft while it fetches faulty entries from peers.
    Lacks,
    /// The node is known to have lost entries. It does not campaign until it has caught up.
    Forgetful,
    /// The node is recovering. It serves repairs to peers, but does not participate until it has
    /// fetched its missing data.
    Patient,
    /// The node may have lost a vote, because its log was corrupted or rolled back. It serves
    /// repairs to peers but never participates again, and must be replaced by a new node.
    Replace,
}

impl Status {
    /// The status of a node before its log is loaded.
    pub(crate) fn new(id: NodeId) -> Self {
        Self {
            id,
            role: RoleName::Follower,
            term: 0,
            leader: None,
            last_leader: None,
            commit: 0,
            applied: 0,
            first: 1,
            last: 0,
            incarnation: 0,
            snapshot: 0,
            removed: false,
            error: None,
            disowned_by: None,
            standing: RecoveryState::Whole,
            lacks: 0,
            waits_for: None,
            voting_restriction: None,
            maybe_lost: None,
            election_wait: None,
            at_risk_from: None,
            catching_up: false,
            leader_commit: None,
            disk_slow: false,
            mode: None,
            key_id: None,
            write_block: None,
        }
    }

    /// Clears what holds only while the node participates in Raft.
    pub(crate) fn leave_raft(&mut self) {
        self.role = RoleName::Follower;
        self.leader = None;
        self.election_wait = None;
        self.catching_up = false;
        self.leader_commit = None;
        self.disk_slow = false;
        self.write_block = None;
    }
}

impl RecoveryState {
    /// Its name in lower case, as monitoring shows it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Whole => "whole",
            Self::Lacks => "lacks",
            Self::Forgetful => "forgetful",
            Self::Patient => "patient",
            Self::Replace => "replace",
        }
    }
}

/// Whether a node is making progress, regardless of its role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Health {
    /// Writes are waiting, and no sync has completed within the limit described at
    /// [`Config::disk_ticks_max`](crate::Config::disk_ticks_max).
    pub disk_hangs: bool,
    /// The time since the Raft thread last completed an iteration. It is at most a tick unless the
    /// thread is blocked, for example on a stalled disk.
    pub silent: Duration,
}

/// The status that the node's threads keep up to date.
#[derive(Debug)]
pub(crate) struct StatusCell {
    status: Mutex<Status>,
    /// Written by the apply thread.
    applied: AtomicU64,
    cluster: Mutex<Cluster>,
    refusals: Mutex<Refusals>,
    /// When the Raft thread last completed an iteration, and whether the disk was stalled then.
    last_iteration: Mutex<(Instant, bool)>,
}

/// The cluster as a node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Cluster {
    /// The membership of the latest configuration in this node's log.
    pub membership: Membership,
    /// Index of that configuration's entry; committed once [`Status::commit`] reaches it.
    pub index: Index,
    /// The target of a leader transfer that this node has in progress.
    pub transferring: Option<NodeId>,
    /// Members whose current record differs from `membership`, because they announced a new address
    /// at which this node reaches them. The leader will record the change.
    pub moved: BTreeMap<NodeId, Member>,
    /// The other members, if this node is the leader.
    pub followers: Vec<Follower>,
    /// Members that are not responding to the leader. A follower reports the leader's last notice.
    pub silent: BTreeSet<NodeId>,
    /// When `silent` was last updated. `None` if no leader has sent it.
    pub silent_as_of: Option<Instant>,
    /// Members that are missing entries or a snapshot: this node, and peers that recently requested
    /// repairs from it. Any other member may hold the last copy, so do not remove one until this is
    /// empty.
    pub lacking: BTreeSet<NodeId>,
}

/// A leader's view of one follower.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Follower {
    /// The follower's id.
    pub id: NodeId,
    /// The highest index up to which its durable log is known to match the leader's.
    pub matched: Index,
    /// Whether it has responded within the longest election timeout, or has not yet had time to.
    pub active: bool,
    /// Whether a snapshot is being sent to it.
    pub snapshot: bool,
    /// Whether it has caught up enough to be a voter.
    pub caught_up: bool,
}

impl StatusCell {
    pub(crate) fn new(status: Status) -> Self {
        Self {
            applied: AtomicU64::new(status.applied),
            status: Mutex::new(status),
            cluster: Mutex::default(),
            refusals: Mutex::default(),
            last_iteration: Mutex::new((Instant::now(), false)),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Status> {
        self.status.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn read(&self) -> Status {
        Status { applied: self.applied(), ..self.lock().clone() }
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut Status)) {
        change(&mut self.lock());
    }

    /// Records the mode and the master key of a log that was just opened.
    pub(crate) fn opened(&self, report: &RecoveryReport) {
        self.update(|status| (status.mode, status.key_id) = (Some(report.mode), report.key_id));
    }

    /// Records a fatal error.
    pub(crate) fn failed(&self, error: &Error) {
        tracing::error!(%error, "stopping the node after a fatal error");
        self.update(|status| {
            status.leave_raft();
            status.error = Some(error.to_string());
            status.disowned_by = match error {
                Error::Disowned { by } => Some(*by),
                _ => None,
            };
        });
    }

    /// Records that the node must be replaced, and which peer rejected it, if any.
    pub(crate) fn mark_must_replace(&self, refused_by: Option<NodeId>) {
        self.update(|status| {
            status.leave_raft();
            status.disowned_by = refused_by;
            status.standing = RecoveryState::Replace;
            status.voting_restriction = Some(VotingRestriction::LostVote);
            (status.lacks, status.waits_for) = (0, None);
        });
        // The node no longer leads or hears from a leader.
        let mut cluster = self.cluster.lock().unwrap_or_else(PoisonError::into_inner);
        cluster.transferring = None;
        cluster.followers.clear();
        cluster.silent.clear();
        cluster.silent_as_of = None;
    }

    pub(crate) fn cluster(&self) -> Cluster {
        self.cluster.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// `silent` holds the members that are not responding to the leader, and when that was last
    /// updated.
    pub(crate) fn set_cluster<L: LogView>(
        &self,
        core: &Core<L>,
        silent: Option<&(BTreeSet<NodeId>, Instant)>,
        moved: BTreeMap<NodeId, Member>,
        mut lacking: BTreeSet<NodeId>,
    ) {
        let newest = core.configurations().last().cloned().unwrap_or_default();
        let (silent, silent_as_of) = silent.cloned().unzip();
        let silent: BTreeSet<NodeId> = silent.unwrap_or_default();
        let follower = |(id, peer): (&NodeId, &Peer)| Follower {
            id: *id,
            matched: peer.matched,
            active: !silent.contains(id),
            snapshot: peer.progress == Progress::Snapshot,
            caught_up: peer.has_caught_up(),
        };
        lacking.retain(|id| newest.membership.contains(*id));
        let members = |(_, peer): &(&NodeId, &Peer)| peer.leaving.is_none();
        let followers = core.followers().map(|p| p.iter().filter(members).map(follower).collect());
        *self.cluster.lock().unwrap_or_else(PoisonError::into_inner) = Cluster {
            membership: newest.membership,
            index: newest.index,
            transferring: core.transferring(),
            moved,
            followers: followers.unwrap_or_default(),
            silent,
            silent_as_of,
            lacking,
        };
    }

    pub(crate) fn refusals(&self) -> Refusals {
        self.refusals.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn set_refusals(&self, refusals: Refusals) {
        *self.refusals.lock().unwrap_or_else(PoisonError::into_inner) = refusals;
    }

    pub(crate) fn record_iteration(&self, disk_hangs: bool) {
        *self.last_iteration.lock().unwrap_or_else(PoisonError::into_inner) =
            (Instant::now(), disk_hangs);
    }

    pub(crate) fn health(&self) -> Health {
        let (last, disk_hangs) =
            *self.last_iteration.lock().unwrap_or_else(PoisonError::into_inner);
        Health { disk_hangs, silent: last.elapsed() }
    }

    pub(crate) fn applied(&self) -> Index {
        self.applied.load(Ordering::Acquire)
    }

    pub(crate) fn set_applied(&self, index: Index) {
        self.applied.store(index, Ordering::Release);
    }
}
