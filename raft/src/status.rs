//! The status of a node, which anybody can read without waiting for its thread.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use hardlog::{Index, Term};

use crate::{
    core::{
        Core, LogView, Membership, RoleName,
        progress::{Peer, Progress},
    },
    error::Error,
    member::Member,
    message::NodeId,
    transport::Refusals,
};

/// A node at some recent instant.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// Its id.
    pub id: NodeId,
    /// The part that it plays.
    pub role: RoleName,
    /// Its term.
    pub term: Term,
    /// Who leads that term, if known.
    pub leader: Option<NodeId>,
    /// Who led last, as far as this node heard; stays during an election.
    pub last_leader: Option<NodeId>,
    /// Highest index known to be committed.
    pub commit: Index,
    /// Highest index that its state machine has applied.
    pub applied: Index,
    /// First index of its log.
    pub first: Index,
    /// Last index of its log, written or not.
    pub last: Index,
    /// How often its log was opened or rotated.
    pub incarnation: u64,
    /// Index of its newest marked snapshot, 0 without one.
    pub snapshot: Index,
    /// The newest configuration here is committed and does not name this node: it was removed, and
    /// takes part no longer.
    pub removed: bool,
    /// Why it stopped, if it did so by itself.
    pub error: Option<String>,
    /// The peer that knew this node with another disk or a newer one. The node stopped for that, or
    /// stands as [`Standing::Replace`] if it heals. A new node has to take its place.
    pub disowned_by: Option<NodeId>,
    /// What damage to its disk has left of its part.
    pub standing: Standing,
    /// Entries whose bytes are bad here, and that it asks the others for.
    pub lacks: u64,
    /// The first entry that none of the others gives for now: it has to come from a member that is
    /// down.
    pub waits_for: Option<Index>,
    /// The lowest index that a torn write may have lost. Until the node has caught up with a
    /// leader, it votes only after hearing from all voters or after the grace period.
    pub maybe_lost: Option<Index>,
    /// Set while `maybe_lost`, on this node or a peer, delays an election.
    pub election_wait: Option<ElectionWait>,
    /// Set if this node has voted after the grace period since it started. Committed entries from
    /// this index on may have been lost in that election.
    pub at_risk_from: Option<Index>,
    /// A leader is known, and this node is far behind it: it is receiving a snapshot, has not yet
    /// reached the leader's commit index, or trails it by more than eight election timeouts.
    pub catching_up: bool,
    /// The leader's commit index, as far as this node knows it.
    pub leader_commit: Option<Index>,
    /// Syncs currently take at least the shortest election timeout.
    pub disk_slow: bool,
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

/// What a node with a damaged disk may do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Standing {
    /// Everything: it lacks nothing.
    #[default]
    Whole,
    /// It takes part, and fetches the entries that it lacks.
    Lacks,
    /// Its log lost its end. It does not lead, and has not got everything again.
    Forgetful,
    /// It takes no part before it has fetched what its log lacks, and gives what it has.
    Patient,
    /// It may have forgotten a vote, since its log was damaged or its disk was put back to an older
    /// copy. It never takes part again, and gives what it has: a new node has to take its place.
    Replace,
}

impl Status {
    /// A node of which nothing is known yet.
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
            standing: Standing::Whole,
            lacks: 0,
            waits_for: None,
            maybe_lost: None,
            election_wait: None,
            at_risk_from: None,
            catching_up: false,
            leader_commit: None,
            disk_slow: false,
        }
    }
}

impl Standing {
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

/// Whether a node gets on with its work, whatever part it plays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Health {
    /// Writes are waiting, and no sync has completed within the limit described at
    /// [`Config::disk_ticks_max`](crate::Config::disk_ticks_max).
    pub disk_hangs: bool,
    /// How long ago the node's thread last came round: a tick at most, unless it hangs, or waits
    /// for a disk that does.
    pub silent: Duration,
}

/// The status that the node's threads keep up to date.
#[derive(Debug)]
pub(crate) struct StatusCell {
    status: Mutex<Status>,
    /// Written by the thread that applies, read by all.
    applied: AtomicU64,
    cluster: Mutex<Cluster>,
    refusals: Mutex<Refusals>,
    /// When the node's thread last came round, and whether its disk hung then.
    round: Mutex<(Instant, bool)>,
}

/// The cluster as a node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Cluster {
    /// Who takes part, by the newest configuration in this node's log.
    pub membership: Membership,
    /// Index of that configuration's entry; committed once [`Status::commit`] reaches it.
    pub index: Index,
    /// To whom this node, as the leader, is handing over.
    pub transferring: Option<NodeId>,
    /// Members that are not where `membership` says, as they say themselves and as this node reaches
    /// them. The leader is about to write it down.
    pub moved: BTreeMap<NodeId, Member>,
    /// The others, while this node leads.
    pub followers: Vec<Follower>,
    /// Members that the leader does not hear; on a follower as the leader last said.
    pub silent: BTreeSet<NodeId>,
    /// When that was known; none if no leader said so yet, as those of version 0.1.0 never do.
    pub silent_as_of: Option<Instant>,
    /// Members that lack entries or a snapshot: this node, and those that lately asked it for some.
    /// Any other member may hold the last copy, so none should be removed before this is empty.
    pub lacking: BTreeSet<NodeId>,
}

/// A follower in its leader's eyes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Follower {
    /// Who.
    pub id: NodeId,
    /// Up to where its durable log is known to equal the leader's.
    pub matched: Index,
    /// Whether it was heard within the longest election timeout, or had no time to answer yet.
    pub active: bool,
    /// Whether a snapshot is on its way to it.
    pub snapshot: bool,
    /// Whether it keeps up well enough to vote.
    pub caught_up: bool,
}

impl StatusCell {
    pub(crate) fn new(status: Status) -> Self {
        Self {
            applied: AtomicU64::new(status.applied),
            status: Mutex::new(status),
            cluster: Mutex::default(),
            refusals: Mutex::default(),
            round: Mutex::new((Instant::now(), false)),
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

    /// The node cannot go on.
    pub(crate) fn failed(&self, error: &Error) {
        tracing::error!(%error, "the node stops");
        self.update(|status| {
            status.role = RoleName::Follower;
            status.leader = None;
            (status.election_wait, status.catching_up) = (None, false);
            status.error = Some(error.to_string());
            status.disowned_by = match error {
                Error::Disowned { by } => Some(*by),
                _ => None,
            };
        });
    }

    /// The node never takes part again; a peer may have found that out.
    pub(crate) fn mark_must_replace(&self, refused_by: Option<NodeId>) {
        self.update(|status| {
            status.role = RoleName::Follower;
            status.leader = None;
            (status.election_wait, status.catching_up) = (None, false);
            status.disowned_by = refused_by;
            status.standing = Standing::Replace;
            (status.lacks, status.waits_for) = (0, None);
        });
    }

    pub(crate) fn cluster(&self) -> Cluster {
        self.cluster.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// `silent` are the members that the leader does not hear, and when that was known.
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
        *self.round.lock().unwrap_or_else(PoisonError::into_inner) = (Instant::now(), disk_hangs);
    }

    pub(crate) fn health(&self) -> Health {
        let (last, disk_hangs) = *self.round.lock().unwrap_or_else(PoisonError::into_inner);
        Health { disk_hangs, silent: last.elapsed() }
    }

    pub(crate) fn applied(&self) -> Index {
        self.applied.load(Ordering::Acquire)
    }

    pub(crate) fn set_applied(&self, index: Index) {
        self.applied.store(index, Ordering::Release);
    }
}
