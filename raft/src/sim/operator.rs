//! A simulated operator who adds nodes, removes them and transfers leadership. Each intended change
//! is retried on every node that considers itself leader, until the newest leader accepts it.
//!
//! The operator may make unwise changes, but always leaves a reliable majority in every
//! configuration, because no cluster can recover from the loss of its majority.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::{Arc, atomic::AtomicUsize},
};

use super::{Micros, network::chance, plan::Kind, stage::Stage};
use crate::{
    call::Call,
    core::{Change, Membership, Slot},
    driver::admin::AdminRequest,
    member::Member,
    message::NodeId,
};

/// The time between two attempts.
const RETRY_INTERVAL: Micros = 15_000;
/// The time after which a pending change is abandoned.
const INTENT_TIMEOUT: Micros = 2_000_000;
/// The maximum number of pending changes.
const INTENTS_MAX: usize = 4;

/// The mix of membership changes that the operator makes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Churn {
    /// All kinds of change.
    Any,
    /// Remove one of four voters, or add a fourth.
    AroundFour,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Intent {
    /// Add a new node, or one that was removed earlier.
    Grow,
    /// Add a node that is never started.
    Ghost,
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
    pub(super) fn add_intent(&mut self, kind: Kind, stage: &mut Stage) {
        let intent = match (kind, self.churn) {
            (Kind::Transfer, _) => Intent::Transfer,
            (_, Churn::AroundFour) => Intent::AroundFour,
            (_, Churn::Any) => [
                Intent::Grow,
                Intent::Grow,
                Intent::Grow,
                Intent::Ghost,
                Intent::Promote,
                Intent::Remove,
                Intent::Remove,
                Intent::RemoveLeader,
                Intent::Joint,
                Intent::Joint,
            ][stage.rng.below(10)],
        };
        if self.intents.len() < INTENTS_MAX {
            self.intents.push_back((intent, stage.now() + INTENT_TIMEOUT));
            self.next_at = stage.now();
        }
    }

    /// Attempts the oldest pending change, if an attempt is due.
    pub(super) fn act(&mut self, stage: &mut Stage) {
        if self.next_at > stage.now() {
            return;
        }
        self.intents.retain(|(_, until)| *until > stage.now());
        let Some((intent, _)) = self.intents.front().copied() else {
            self.next_at = Micros::MAX;
            return;
        };
        self.next_at = stage.now() + RETRY_INTERVAL;
        let newest = stage.leader();
        for id in stage.ids() {
            let leads = stage.machine(id).is_some_and(|machine| machine.is_leader());
            if leads && self.ask(intent, id, stage) && Some(id) == newest {
                self.intents.pop_front();
            }
        }
    }

    /// Submits a change to `leader`. Returns true if it was accepted or does not apply.
    fn ask(&mut self, intent: Intent, leader: NodeId, stage: &mut Stage) -> bool {
        let Some(machine) = stage.machine(leader) else { return false };
        let membership = machine.core().membership().clone();
        if intent == Intent::Transfer {
            let voters: Vec<NodeId> = membership.voters().iter().collect();
            let to = voters[stage.rng.below(voters.len())];
            let named = chance(&mut stage.rng, 700).then_some(to);
            let taken = transfer(stage, leader, named);
            self.transfers += u64::from(taken);
            return taken;
        }
        // A pending change would block this one, so avoid starting a new node for it.
        if machine.core().configurations().len() > 1 {
            return false;
        }
        let Some(what) = pick(intent, &membership, leader, stage) else { return true };
        let taken = change(stage, leader, &membership, what);
        self.changes += u64::from(taken);
        taken
    }

    /// Performs one step of the cleanup after faults have stopped: removes a permanently lost
    /// member, or adds a replacement. Returns true once no work remains.
    pub(super) fn replace_lost_members(&mut self, stage: &mut Stage) -> bool {
        let Some(leader) = stage.leader() else { return false };
        let Some(machine) = stage.machine(leader) else { return false };
        let core = machine.core();
        let settled = core.term_at(core.commit()) == Slot::Present(core.term());
        let open = core.configurations().len() > 1 || !settled;
        let membership = core.membership().clone();
        let gone = |id: &&NodeId| stage.hosts.get(*id).is_none_or(|host| host.retired);
        let gone = membership.members().keys().find(gone).copied();
        let few = membership.members().len() < usize::try_from(stage.setting.size).unwrap_or(0);
        let next = match gone {
            _ if open || membership.is_joint() => return false,
            Some(id) => Change::Remove { id },
            None if few && stage.can_add_node() => Change::AddLearner {
                id: stage.add_node(),
                member: Member::default(),
                promote: true,
            },
            None => return membership.learners().values().all(|promote| !promote),
        };
        self.changes += u64::from(change(stage, leader, &membership, next));
        false
    }
}

/// Turns an intent into a concrete change, or returns `None` if it does not apply.
fn pick(
    intent: Intent,
    membership: &Membership,
    leader: NodeId,
    stage: &mut Stage,
) -> Option<Change> {
    let members: Vec<NodeId> = membership.members().keys().copied().collect();
    let voters: Vec<NodeId> = membership.voters().iter().collect();
    let any = |ids: &[NodeId], stage: &mut Stage| {
        (!ids.is_empty()).then(|| ids[stage.rng.below(ids.len())])
    };
    let member = Member::default();
    Some(match intent {
        Intent::Grow => {
            let id = newcomer(membership, stage)?;
            Change::AddLearner { id, member, promote: chance(&mut stage.rng, 800) }
        }
        Intent::Ghost => Change::AddLearner { id: stage.ghost(), member, promote: true },
        Intent::Promote => {
            let learners: Vec<NodeId> = membership.learners().keys().copied().collect();
            Change::Promote { id: any(&learners, stage)? }
        }
        Intent::Remove => Change::Remove { id: any(&members, stage)? },
        Intent::RemoveLeader => Change::Remove { id: leader },
        Intent::Joint => {
            let mut ids: BTreeSet<NodeId> = members.into_iter().collect();
            ids.retain(|_| chance(&mut stage.rng, 650));
            Change::Voters { ids }
        }
        Intent::AroundFour if voters.len() >= 4 => Change::Remove { id: any(&voters, stage)? },
        Intent::AroundFour => {
            let id = newcomer(membership, stage)?;
            Change::AddLearner { id, member, promote: true }
        }
        Intent::Transfer => return None,
    })
}

/// Returns a node to add: a reliable non-member, or else a newly started node.
fn newcomer(membership: &Membership, stage: &mut Stage) -> Option<NodeId> {
    let back =
        stage.ids().into_iter().find(|id| !membership.contains(*id) && stage.is_reliable(*id));
    match back {
        Some(id) => Some(id),
        None if stage.can_add_node() => Some(stage.add_node()),
        None => None,
    }
}

/// Submits a change, unless it would leave no reliable majority. Returns whether the leader
/// accepted it.
fn change(stage: &mut Stage, leader: NodeId, now: &Membership, change: Change) -> bool {
    let Ok(next) = now.after(&change) else { return false };
    if !stage.can_spare(None, Some(&next)) {
        return false;
    }
    let words = [22, leader];
    stage.trace.note(stage.now(), &words, || format!("operator asks node {leader}: {change:?}"));
    let Some(machine) = stage.machine(leader) else { return false };
    let before = machine.core().last_id();
    let call = Call::new(&Arc::new(AtomicUsize::new(0)), |_| {});
    let sent = machine.admin_request(AdminRequest::ForceChange(change, call));
    let taken = machine.core().last_id() != before;
    stage.after_admin_request(leader, sent);
    taken
}

fn transfer(stage: &mut Stage, leader: NodeId, to: Option<NodeId>) -> bool {
    let words = [23, leader];
    stage
        .trace
        .note(stage.now(), &words, || format!("operator asks node {leader}: transfer to {to:?}"));
    let Some(machine) = stage.machine(leader) else { return false };
    let call = Call::new(&Arc::new(AtomicUsize::new(0)), |_| {});
    let sent = machine.admin_request(AdminRequest::Transfer(to, call));
    let taken = machine.core().transferring().is_some();
    stage.after_admin_request(leader, sent);
    taken
}
