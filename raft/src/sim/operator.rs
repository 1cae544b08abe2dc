//! A simulated operator who adds nodes, removes them and transfers leadership. Each intended change
//! is retried on every node that considers itself leader, until the newest leader accepts it.
//!
//! The operator may make unwise changes, but always leaves a reliable majority in every
//! configuration, because no cluster can recover from the loss of its majority. A node is
//! *reliable* if it is running or will restart, and has kept its votes and its log.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::{Arc, atomic::AtomicUsize},
};

use super::{
    Micros,
    cluster::SimCluster,
    network::chance,
    plan::{Churn, Kind},
};
use crate::{
    call::{AdminRequest, Call},
    core::{Change, Lookup, Membership},
    member::Member,
    message::NodeId,
};

/// The time between two attempts.
const RETRY_INTERVAL: Micros = 15_000;
/// The time after which a pending change is abandoned.
const INTENT_TIMEOUT: Micros = 2_000_000;
/// The maximum number of pending changes.
const INTENTS_MAX: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Intent {
    /// Add a new node, or one whose addition failed.
    Grow,
    /// Add a node that is never started.
    AddAbsentNode,
    /// Promote a learner to voter.
    Promote,
    Remove,
    RemoveLeader,
    /// Replace the set of voters through joint consensus.
    Joint,
    /// Remove one of four voters, or add a fourth.
    AroundFour,
    Transfer,
}

/// The operator's pending changes and statistics.
#[derive(Debug)]
pub(super) struct Operator {
    churn: Churn,
    intents: VecDeque<(Intent, Micros)>,
    pub(super) next_at: Micros,
    pub(super) changes: u64,
    pub(super) transfers: u64,
}

impl Operator {
    pub(super) fn new(churn: Churn) -> Self {
        Self { churn, intents: VecDeque::new(), next_at: Micros::MAX, changes: 0, transfers: 0 }
    }

    /// Queues a membership change or a leadership transfer, depending on `kind`.
    pub(super) fn add_intent(&mut self, kind: Kind, cluster: &mut SimCluster) {
        let intent = match (kind, self.churn) {
            (Kind::Transfer, _) => Intent::Transfer,
            (_, Churn::AroundFour) => Intent::AroundFour,
            (_, Churn::Any) => [
                Intent::Grow,
                Intent::Grow,
                Intent::Grow,
                Intent::AddAbsentNode,
                Intent::Promote,
                Intent::Remove,
                Intent::Remove,
                Intent::RemoveLeader,
                Intent::Joint,
                Intent::Joint,
            ][cluster.rng.below(10)],
        };
        if self.intents.len() < INTENTS_MAX {
            self.intents.push_back((intent, cluster.now() + INTENT_TIMEOUT));
            self.next_at = cluster.now();
        }
    }

    /// Attempts the oldest pending change, if an attempt is due.
    pub(super) fn act(&mut self, cluster: &mut SimCluster) {
        if self.next_at > cluster.now() {
            return;
        }
        self.intents.retain(|(_, until)| *until > cluster.now());
        let Some((intent, _)) = self.intents.front().copied() else {
            self.next_at = Micros::MAX;
            return;
        };
        self.next_at = cluster.now() + RETRY_INTERVAL;
        let newest = cluster.leader();
        for id in cluster.ids() {
            let leads = cluster.process(id).is_some_and(|process| process.is_leader());
            if leads && self.ask(intent, id, cluster) && Some(id) == newest {
                self.intents.pop_front();
            }
        }
    }

    /// Submits a change to `leader`. Returns true if it was accepted or does not apply.
    fn ask(&mut self, intent: Intent, leader: NodeId, cluster: &mut SimCluster) -> bool {
        let Some(process) = cluster.process(leader) else { return false };
        let membership = process.core().membership().clone();
        if intent == Intent::Transfer {
            let voters: Vec<NodeId> = membership.voters().iter().collect();
            let to = voters[cluster.rng.below(voters.len())];
            let named = chance(&mut cluster.rng, 700).then_some(to);
            let taken = transfer(cluster, leader, named);
            self.transfers += u64::from(taken);
            return taken;
        }
        // A pending change would block this one, so avoid starting a new node for it.
        if process.core().configurations().len() > 1 {
            return false;
        }
        let Some(what) = pick(intent, &membership, leader, cluster) else { return true };
        let taken = change(cluster, leader, &membership, what);
        self.changes += u64::from(taken);
        taken
    }

    /// Performs one step of the cleanup after faults have stopped: removes a permanently lost
    /// member, or adds a replacement. Returns true once no work remains.
    pub(super) fn replace_lost_members(&mut self, cluster: &mut SimCluster) -> bool {
        let Some(leader) = cluster.leader() else { return false };
        let Some(process) = cluster.process(leader) else { return false };
        let core = process.core();
        let committed_in_term = core.term_at(core.commit()) == Lookup::Present(core.term());
        let open = core.configurations().len() > 1 || !committed_in_term;
        let membership = core.membership().clone();
        let gone = |id: &&NodeId| cluster.hosts.get(*id).is_none_or(|host| host.retired);
        let gone = membership.members().keys().find(gone).copied();
        let few = membership.members().len() < usize::try_from(cluster.setting.size).unwrap_or(0);
        let next = match gone {
            _ if open || membership.is_joint() => return false,
            Some(id) => Change::Remove { id },
            None if few && cluster.can_add_node() => Change::AddLearner {
                id: cluster.add_node(),
                member: Member::default(),
                promote: true,
            },
            None => return membership.learners().values().all(|promote| !promote),
        };
        self.changes += u64::from(change(cluster, leader, &membership, next));
        false
    }
}

/// Turns an intent into a concrete change, or returns `None` if it does not apply.
fn pick(
    intent: Intent,
    membership: &Membership,
    leader: NodeId,
    cluster: &mut SimCluster,
) -> Option<Change> {
    let members: Vec<NodeId> = membership.members().keys().copied().collect();
    let voters: Vec<NodeId> = membership.voters().iter().collect();
    let any = |ids: &[NodeId], cluster: &mut SimCluster| {
        (!ids.is_empty()).then(|| ids[cluster.rng.below(ids.len())])
    };
    let member = Member::default();
    Some(match intent {
        Intent::Grow => {
            let id = new_node(membership, cluster)?;
            Change::AddLearner { id, member, promote: chance(&mut cluster.rng, 800) }
        }
        Intent::AddAbsentNode => {
            Change::AddLearner { id: cluster.allocate_absent_id(), member, promote: true }
        }
        Intent::Promote => {
            let learners: Vec<NodeId> = membership.learners().keys().copied().collect();
            Change::Promote { id: any(&learners, cluster)? }
        }
        Intent::Remove => Change::Remove { id: any(&members, cluster)? },
        Intent::RemoveLeader => Change::Remove { id: leader },
        Intent::Joint => {
            let mut ids: BTreeSet<NodeId> = members.into_iter().collect();
            ids.retain(|_| chance(&mut cluster.rng, 650));
            Change::Voters { ids }
        }
        Intent::AroundFour if voters.len() >= 4 => Change::Remove { id: any(&voters, cluster)? },
        Intent::AroundFour => {
            let id = new_node(membership, cluster)?;
            Change::AddLearner { id, member, promote: true }
        }
        Intent::Transfer => return None,
    })
}

/// Returns a node to add: a reliable one that has never been a member, or else a newly started
/// node. The id of a removed node is not used again, because peers refuse it.
fn new_node(membership: &Membership, cluster: &mut SimCluster) -> Option<NodeId> {
    let is_new = |id| !membership.contains(id) && !cluster.checks.memberships.was_removed(id);
    let back = cluster.ids().into_iter().find(|id| is_new(*id) && cluster.is_reliable(*id));
    match back {
        Some(id) => Some(id),
        None if cluster.can_add_node() => Some(cluster.add_node()),
        None => None,
    }
}

/// Submits a change, unless it would leave no reliable majority. Returns whether the leader
/// accepted it.
fn change(cluster: &mut SimCluster, leader: NodeId, now: &Membership, change: Change) -> bool {
    let Ok(next) = now.after(&change) else { return false };
    if !cluster.can_lose(None, Some(&next)) {
        return false;
    }
    let digest_input = [22, leader];
    cluster
        .trace
        .note(cluster.now(), &digest_input, || format!("operator asks node {leader}: {change:?}"));
    let Some(process) = cluster.process(leader) else { return false };
    let before = process.core().last_id();
    let call = Call::new(&Arc::new(AtomicUsize::new(0)), |_| {});
    process.admin_request(AdminRequest::ForceChange(change, call));
    let taken = process.core().last_id() != before;
    cluster.after_admin_request(leader);
    taken
}

fn transfer(cluster: &mut SimCluster, leader: NodeId, to: Option<NodeId>) -> bool {
    let digest_input = [23, leader];
    cluster.trace.note(cluster.now(), &digest_input, || {
        format!("operator asks node {leader}: transfer to {to:?}")
    });
    let Some(process) = cluster.process(leader) else { return false };
    let call = Call::new(&Arc::new(AtomicUsize::new(0)), |_| {});
    process.admin_request(AdminRequest::Transfer(to, call));
    let taken = process.core().transferring().is_some();
    cluster.after_admin_request(leader);
    taken
}
