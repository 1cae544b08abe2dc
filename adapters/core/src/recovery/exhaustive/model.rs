//! The steps and properties of the search.
//!
//! A step is an event on one node, or an exchange between two. The search covers any order of
//! exchanges. Only acknowledgements and the answers to probes take effect late.

use stateright::{Model, Property};

use super::{
    cluster::{BrokenRule, Cluster, ClusterState},
    library::{IDS, NodeId, Role},
};

pub(super) const SAFETY: &str = "no committed entry is lost";
pub(super) const PROGRESS: &str = "a command commits once the faults end";
pub(super) const AVAILABILITY: &str = "any two voters commit a command after the grace period";

/// How many events of each kind may happen. Exchanges are unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Hash)]
pub(super) struct Bounds {
    pub(super) elections: u8,
    pub(super) commands: u8,
    pub(super) torn_tails: u8,
    pub(super) lost_entries: u8,
    pub(super) full_disks: u8,
    pub(super) removals: u8,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Action {
    Campaign,
    Propose,
    Remove(NodeId),
    TornTail,
    LostEntry,
    FullDisk,
    Commit,
    RequestVote(NodeId),
    Replicate(NodeId),
    Probe(NodeId),
}

impl Bounds {
    /// Returns the bounds that remain after `action`, or `None` if it would exceed them.
    fn after(mut self, action: Action) -> Option<Self> {
        let count = match action {
            Action::Campaign => &mut self.elections,
            Action::Propose => &mut self.commands,
            Action::Remove(_) => &mut self.removals,
            Action::TornTail => &mut self.torn_tails,
            Action::LostEntry => &mut self.lost_entries,
            Action::FullDisk => &mut self.full_disks,
            Action::Commit | Action::RequestVote(_) | Action::Replicate(_) | Action::Probe(_) => {
                return Some(self);
            }
        };
        *count = count.checked_sub(1)?;
        Some(self)
    }
}

#[derive(Clone, Debug, PartialEq, Hash)]
pub(super) struct State {
    cluster: ClusterState,
    left: Bounds,
}

pub(super) struct Search {
    pub(super) bounds: Bounds,
    pub(super) broken: Option<BrokenRule>,
    pub(super) properties: &'static [&'static str],
}

impl Search {
    /// Only a removed node can hold the newest log and never lead, so that the grace period must end.
    fn makes_progress(&self, state: &State) -> bool {
        let has_removal = state.left.removals < self.bounds.removals;
        let mut cluster = Cluster::new(&state.cluster, self.broken, has_removal);
        cluster.commits(&IDS) && cluster.into_state().is_safe()
    }

    /// The absent voter may hold the only copy of an entry, so this does not check safety.
    fn is_available(&self, state: &State) -> bool {
        let pairs = [[0, 1], [0, 2], [1, 2]];
        pairs.iter().all(|pair| Cluster::new(&state.cluster, self.broken, true).commits(pair))
    }
}

impl Model for Search {
    type State = State;
    type Action = (NodeId, Action);

    fn init_states(&self) -> Vec<State> {
        vec![State { cluster: ClusterState::new(), left: self.bounds }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Self::Action>) {
        for node in &state.cluster.nodes {
            let id = node.id;
            let peers = IDS.into_iter().filter(|peer| *peer != id && node.is_voter(*peer));
            let mut actions = vec![Action::TornTail, Action::FullDisk];
            // The guarantee excludes the loss of a membership.
            let may_lose_entry = node.log.last().is_some_and(|entry| entry.removes.is_none());
            actions.extend(may_lose_entry.then_some(Action::LostEntry));
            if state.cluster.rules[id].is_some() {
                actions.extend(peers.map(Action::Probe));
            } else if node.is_leader() {
                actions.extend([Action::Propose, Action::Commit]);
                actions.extend(IDS.map(Action::Remove));
                actions.extend(peers.map(Action::Replicate));
            } else if node.is_voter(id) {
                actions.push(Action::Campaign);
                let is_candidate = matches!(node.role, Role::Candidate(_));
                actions.extend(peers.filter(|_| is_candidate).map(Action::RequestVote));
            }
            steps.extend(actions.into_iter().map(|action| (id, action)));
        }
    }

    fn next_state(&self, state: &State, (id, action): Self::Action) -> Option<State> {
        let left = state.left.after(action)?;
        let mut cluster = Cluster::new(&state.cluster, self.broken, false);
        match action {
            Action::Campaign => cluster.node(id).campaign(),
            Action::Propose => cluster.node(id).propose(None),
            Action::Remove(voter) => cluster.node(id).propose(Some(voter)),
            Action::TornTail => cluster.cut_power(id),
            Action::LostEntry => {
                cluster.node(id).log.pop();
                cluster.cut_power(id);
            }
            Action::FullDisk => cluster.node(id).is_full = true,
            Action::Commit => drop(cluster.commit(id)),
            Action::RequestVote(voter) => cluster.request_vote(id, voter),
            Action::Replicate(follower) => cluster.replicate(id, follower),
            Action::Probe(peer) => {
                cluster.probe(id, peer);
                cluster.poll(id);
            }
        }
        let cluster = cluster.into_state();
        (cluster != state.cluster).then_some(State { cluster, left })
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut all = vec![
            Property::always(SAFETY, |_, state: &State| state.cluster.is_safe()),
            Property::always(PROGRESS, Self::makes_progress),
            Property::always(AVAILABILITY, Self::is_available),
        ];
        all.retain(|property| self.properties.contains(&property.name));
        all
    }
}
