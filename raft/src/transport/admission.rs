//! What a node knows about its cluster and the other nodes, as input for `decision`.
//!
//! | node | connections | identity |
//! |---|---|---|
//! | known: a member or a configured peer | accepted | recorded, if `decision` allows it |
//! | removed | refused | |
//! | unknown | accepted | not recorded |
//!
//! An unknown node may be a leader that was added while this node was down. It may also be one that
//! is never added, or a member of a copy of the cluster. It must not take an id from a future
//! member, so its log id and counters are recorded only once it is known. A joining node records
//! nothing, because only its addition shows that its configured peers are the right ones.
//!
//! Nodes that were founded with different members can each form a majority, and so can a rescued
//! node and its former peers. They must never exchange entries, so they compare their [`Founding`].

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use crate::{
    core::{ClusterIdentity, Core, LogView},
    membership::{MEMBERS_MAX, Membership},
    message::NodeId,
    origin::Origin,
};

/// A node's knowledge of the other nodes of its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Admission {
    pub(crate) known: BTreeSet<NodeId>,
    pub(crate) removed: BTreeSet<NodeId>,
    /// The members of the node's current configurations.
    pub(crate) members: BTreeSet<NodeId>,
    /// The voters of the newest one, if the node participates in Raft.
    pub(crate) voters: BTreeSet<NodeId>,
    /// The members at the node's first start. Empty if it joined a running cluster.
    pub(crate) founders: BTreeSet<NodeId>,
    /// How many unknown nodes may connect.
    pub(crate) unknown_max: usize,
    /// The members' addresses in the node's log.
    pub(crate) addresses: BTreeMap<NodeId, SocketAddr>,
    pub(crate) history: History,
    /// The node waits to be added, and knows no members yet.
    pub(crate) is_joining: bool,
    /// The node will never participate in Raft again.
    pub(crate) repairs_only: bool,
}

/// What a node knows to be committed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct History {
    pub(crate) has_commit: bool,
    pub(crate) identity: Option<ClusterIdentity>,
}

impl History {
    pub(crate) fn of<L: LogView>(core: &Core<L>) -> Self {
        Self { has_commit: core.commit() > 0, identity: core.cluster_identity() }
    }

    /// Whether there is a commit, and whether there is an identity.
    pub(super) fn stage(self) -> (bool, bool) {
        (self.has_commit, self.identity.is_some())
    }
}

impl Admission {
    /// Admits exactly these nodes.
    pub(crate) fn only(known: impl IntoIterator<Item = NodeId>) -> Self {
        Self { known: known.into_iter().collect(), ..Self::default() }
    }

    /// The admission of a running node. `configured` are the peers that it was started with.
    pub(crate) fn of<L: LogView>(
        core: &Core<L>,
        configured: impl IntoIterator<Item = NodeId>,
        founders: &Membership,
    ) -> Self {
        let memberships = core.configurations().iter().map(|c| &c.membership);
        let members = memberships.flat_map(|membership| membership.members().keys().copied());
        let mut admission = Self::new(members, core.past_members(), configured, founders);
        admission.history = History::of(core);
        let is_voter = |id: &NodeId| core.membership().is_voter(*id);
        admission.voters = admission.members.iter().copied().filter(is_voter).collect();
        for (id, member) in core.membership().members() {
            admission.addresses.extend(member.address.map(|address| (*id, address)));
        }
        for id in Self::departing(core) {
            admission.removed.remove(&id);
            admission.known.insert(id);
        }
        admission
    }

    /// The admission of a node in recovery mode, which exchanges only repair data. It refuses no
    /// removed node, because that may hold the last copy, but treats it as unknown.
    pub(crate) fn for_recovery(
        members: &Membership,
        past_members: &[NodeId],
        configured: impl IntoIterator<Item = NodeId>,
        founders: &Membership,
    ) -> Self {
        let members = members.members().keys().copied();
        Self { removed: BTreeSet::new(), ..Self::new(members, past_members, configured, founders) }
    }

    fn new(
        members: impl Iterator<Item = NodeId>,
        past_members: &[NodeId],
        configured: impl IntoIterator<Item = NodeId>,
        founders: &Membership,
    ) -> Self {
        let members: BTreeSet<_> = members.collect();
        let removed = past_members.iter().copied().filter(|id| !members.contains(id));
        let removed: BTreeSet<_> = removed.collect();
        let configured = configured.into_iter().filter(|id| !removed.contains(id));
        Self {
            known: configured.chain(members.iter().copied()).collect(),
            is_joining: members.is_empty(),
            removed,
            members,
            founders: founders.members().keys().copied().collect(),
            unknown_max: MEMBERS_MAX,
            ..Self::default()
        }
    }

    /// The removed nodes that stay connected for now: those that this leader is informing of their
    /// removal, and a leader that has yet to step down.
    pub(crate) fn departing<L: LogView>(core: &Core<L>) -> BTreeSet<NodeId> {
        let followers = core.followers().into_iter().flatten();
        let leaving = followers.filter(|(_, peer)| peer.leaving.is_some()).map(|(id, _)| *id);
        let is_removed =
            |id: &NodeId| !core.membership().contains(*id) && core.has_been_member(*id);
        leaving.chain(core.leader().filter(is_removed)).collect()
    }

    /// Whether the log id and counters of `peer` are recorded.
    pub(super) fn records(&self, peer: NodeId) -> bool {
        self.known.contains(&peer) && !self.is_joining
    }

    /// What to tell `peer` about this node. `has_met` is whether the peer's identity is recorded.
    pub(super) fn founding_for(&self, peer: NodeId, origin: Origin, has_met: bool) -> Founding {
        Founding {
            origin,
            has_no_members: self.members.is_empty(),
            has_met,
            founded_with_you: self.founders.contains(&peer),
            excludes_you: !self.members.is_empty() && !self.members.contains(&peer),
        }
    }
}

/// What a node tells a peer about the founding of its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Founding {
    pub(super) origin: Origin,
    pub(super) has_no_members: bool,
    /// The sender has accepted the receiver before.
    pub(super) has_met: bool,
    pub(super) founded_with_you: bool,
    /// The sender has members, and the receiver is not one of them.
    pub(super) excludes_you: bool,
}

impl Founding {
    /// Whether two nodes that tell each other this belong to different clusters.
    ///
    /// Nodes that have met conflict only after a rescue. Earlier releases let a node with other
    /// founders be added to a cluster, which must keep working.
    pub(super) fn conflicts_with(self, other: Self) -> bool {
        let origins = [self.origin, other.origin];
        let differ = self.origin != other.origin && origins.iter().all(|origin| origin.is_known());
        let is_left_out = |a: Self, b: Self| a.founded_with_you && b.excludes_you;
        match self.has_met || other.has_met {
            true => differ && origins.iter().any(|origin| origin.is_rescued()),
            false => differ || is_left_out(self, other) || is_left_out(other, self),
        }
    }
}
