//! The cluster as Redis clients see it: one master and its replicas.
//!
//! [`crate::cluster`] and [`crate::info`] format this view. The leader is the master. While there
//! is no leader, the last one is still listed, as a Redis master is until failover. Clients can
//! then still connect, and only their commands fail. A node that has never known a leader lists
//! itself.

use crate::{
    members::{Member, Members},
    replica::{Peer, Status},
    shared::Shared,
};

/// A node's health as seen by this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Health {
    /// The node is not known to be down.
    Online,
    /// The node was the last leader, and no leader is known now.
    Doubtful,
    /// The leader cannot reach the node.
    Dead,
}

/// One node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Node {
    pub(crate) id: u64,
    pub(crate) member: Member,
    pub(crate) health: Health,
    /// The replication offset: the applied index for this node, and otherwise the match index,
    /// which is 0 unless this node is the leader.
    pub(crate) matched: u64,
}

/// All nodes of the cluster.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Topology {
    pub(crate) master: Node,
    /// The other nodes in id order, including dead ones.
    pub(crate) replicas: Vec<Node>,
}

/// The inputs from which a topology is built.
pub(crate) struct TopologyInputs<'a> {
    pub(crate) status: &'a Status,
    pub(crate) members: &'a Members,
    pub(crate) peers: &'a [Peer],
    /// The last known leader.
    pub(crate) last_leader: Option<u64>,
}

impl Topology {
    /// Returns the current topology, or `None` if this node does not know its own address.
    pub(crate) fn now(status: &Status, shared: &Shared) -> Option<Self> {
        let (members, peers) = (&shared.members(), &shared.replica.peers());
        let last_leader = shared.replica.last_leader();
        Self::of(&TopologyInputs { status, members, peers, last_leader })
            // This node is not yet or no longer a member, so use the configured nodes.
            .or_else(|| {
                let members = &shared.known;
                Self::of(&TopologyInputs { status, members, peers, last_leader: None })
            })
    }

    fn of(known: &TopologyInputs<'_>) -> Option<Self> {
        let own = known.status.id;
        let is_member = |id: &u64| known.members.get(*id).is_some();
        let master = known.last_leader.filter(is_member).unwrap_or(own);
        let node = |(id, member)| Node {
            id,
            member,
            health: known.health(id),
            matched: known.matched(id),
        };
        let mut replicas: Vec<Node> = known.members.iter().map(node).collect();
        let at = replicas.iter().position(|node| node.id == master)?;
        let master = replicas.remove(at);
        Some(Self { master, replicas })
    }

    /// Iterates over all nodes, starting with the master.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &Node> {
        std::iter::once(&self.master).chain(&self.replicas)
    }

    /// Iterates over the replicas that are not dead.
    pub(crate) fn live_replicas(&self) -> impl Iterator<Item = &Node> {
        self.replicas.iter().filter(|node| node.health != Health::Dead)
    }
}

impl TopologyInputs<'_> {
    fn health(&self, id: u64) -> Health {
        let leads = self.status.leader == Some(id);
        if id == self.status.id || leads {
            return Health::Online;
        }
        let was_last_leader = self.status.leader.is_none() && self.last_leader == Some(id);
        // The leader tracks the liveness of all members and shares it with the followers.
        match self.peers.iter().find(|peer| peer.id == id) {
            Some(Peer { active: false, .. }) => Health::Dead,
            _ if was_last_leader => Health::Doubtful,
            _ => Health::Online,
        }
    }

    fn matched(&self, id: u64) -> u64 {
        if id == self.status.id {
            return self.status.applied;
        }
        let peer = self.peers.iter().find(|peer| peer.id == id);
        peer.and_then(|peer| peer.matched).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::Role;

    const ADDRESSES: &str = "1=127.0.0.1:7001@1,2=127.0.0.1:7002@2,3=[::1]:7003@3";

    fn status(id: u64, leader: Option<u64>) -> Status {
        let role = if leader == Some(id) { Role::Leader } else { Role::Follower };
        let (commit, applied, first, last, incarnation, snapshot) = (9, 9, 1, 9, 1, 0);
        Status { id, role, term: 4, leader, commit, applied, first, last, incarnation, snapshot }
    }

    fn seen(status: &Status, peers: &[Peer], last_leader: Option<u64>) -> Topology {
        let members = &ADDRESSES.parse().unwrap();
        Topology::of(&TopologyInputs { status, members, peers, last_leader }).unwrap()
    }

    fn health(topology: &Topology) -> Vec<(u64, Health)> {
        topology.nodes().map(|node| (node.id, node.health)).collect()
    }

    #[test]
    fn an_unreachable_follower_is_dead_and_not_offered_to_clients() {
        let peer = |id, matched, active| Peer { id, votes: true, matched, active };
        let expected = [(1, Health::Online), (2, Health::Dead), (3, Health::Online)];
        let leads = status(1, Some(1));
        let topology = seen(&leads, &[peer(2, Some(8), false), peer(3, Some(8), true)], Some(1));
        assert_eq!(health(&topology), expected);
        assert_eq!(topology.live_replicas().map(|node| node.id).collect::<Vec<_>>(), [3]);
        assert_eq!(topology.nodes().map(|node| node.matched).collect::<Vec<_>>(), [9, 8, 8]);
        // A follower learns liveness from the leader.
        let follows = status(3, Some(1));
        let topology = seen(&follows, &[peer(2, None, false), peer(3, None, true)], Some(1));
        assert_eq!(health(&topology), expected);
    }

    #[test]
    fn without_a_leader_the_last_one_is_a_doubtful_master() {
        let topology = seen(&status(1, None), &[], Some(3));
        let expected = [(3, Health::Doubtful), (1, Health::Online), (2, Health::Online)];
        assert_eq!(health(&topology), expected);
        // The last leader has been removed, or there never was one.
        for last_leader in [Some(7), None] {
            assert_eq!(seen(&status(2, None), &[], last_leader).master.id, 2);
        }
        assert_eq!(seen(&status(1, None), &[], Some(1)).master.health, Health::Online);
    }
}
