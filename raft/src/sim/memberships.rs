//! Tracks the configurations in each node's log, and checks rule 11.
//!
//! A configuration is *in force* if no newer one is known to be committed, so a leader may use it
//! for quorums now or later. Committed data must survive on a majority of each such configuration.
//! Fault injection and the operator therefore consult this module before they take a node away.

use std::collections::{BTreeMap, BTreeSet};

use hardlog::{EntryId, Index};

use super::check::{Check, violation};
use crate::{
    core::{Change, Configuration, Core, Lookup, Membership, RoleName, quorum::Tally},
    message::NodeId,
    view::View,
};

/// The maximum number of learners whose promotion is considered. No run has more waiting.
const LEARNERS_MAX: usize = 8;

/// The configurations of all nodes.
#[derive(Debug)]
pub(super) struct MembershipTracker {
    /// For each node, its newest committed configuration and all later ones, as last observed.
    configurations: BTreeMap<NodeId, Vec<Configuration>>,
    /// For each node, the indexes of its first and last configuration and its last entry, as last
    /// observed. Logs with the same last entry are equal (rule 2), so this detects every change.
    seen: BTreeMap<NodeId, (Option<Index>, Option<Index>, EntryId)>,
    /// The configurations that any node has been seen to commit.
    committed: BTreeMap<Index, Membership>,
    /// The highest commit index of any node.
    commit: Index,
}

impl MembershipTracker {
    pub(super) fn new(first: Membership) -> Self {
        let committed = BTreeMap::from([(0, first)]);
        Self { configurations: BTreeMap::new(), seen: BTreeMap::new(), committed, commit: 0 }
    }

    /// Checks rule 11: a leader has at most one uncommitted configuration, the majorities of
    /// consecutive configurations overlap, committed ones never change, no removed node leads, and
    /// no other node reports that it was removed.
    pub(super) fn observe(&mut self, id: NodeId, core: &Core<View>) -> Check {
        let all = core.configurations();
        if core.role() == RoleName::Leader {
            if all.len() > 2 {
                return violation(11, format!("leader {id} has two uncommitted changes: {all:?}"));
            }
            if all.len() == 1 && !core.membership().contains(id) {
                return violation(11, format!("node {id} leads after its removal: {all:?}"));
            }
            // A learner may have to lead because others still count it as a voter, but only until
            // it has committed an entry in its term.
            let done = core.term_at(core.commit()) == Lookup::Present(core.term());
            if all.len() == 1 && core.membership().is_learner(id) && done {
                return violation(11, format!("node {id} still leads as a learner: {all:?}"));
            }
        }
        self.commit = self.commit.max(core.commit());
        let index = |configuration: &Configuration| configuration.index;
        let seen = (all.first().map(index), all.last().map(index), core.last_id());
        if self.seen.insert(id, seen) != Some(seen) {
            self.record(id, all)?;
        }
        if core.is_removed() && !self.was_removed(id) {
            return violation(11, format!("node {id} wrongly reports its removal: {all:?}"));
        }
        Ok(())
    }

    /// Returns whether the node is missing from a committed configuration that follows one with it.
    pub(super) fn was_removed(&self, id: NodeId) -> bool {
        let mut since_added = self.committed.values().skip_while(|known| !known.contains(id));
        since_added.any(|later| !later.contains(id))
    }

    fn record(&mut self, id: NodeId, all: &[Configuration]) -> Check {
        self.configurations.insert(id, all.to_vec());
        let apart = all.windows(2).find(|pair| !overlap(&pair[0].membership, &pair[1].membership));
        if let Some(pair) = apart {
            return violation(
                11,
                format!("node {id} has configurations with disjoint quorums: {pair:?}"),
            );
        }
        let Some(base) = all.first().filter(|base| !base.membership.is_empty()) else {
            return Ok(()); // The node has not been added yet.
        };
        let known = self.committed.entry(base.index).or_insert_with(|| base.membership.clone());
        if *known != base.membership {
            return violation(11, format!("node {id} committed {base:?}, but others {known:?}"));
        }
        Ok(())
    }

    /// Returns the newest committed configuration and all that may still follow it. This excludes
    /// any at an index where a different entry has been committed.
    pub(super) fn in_force(&self) -> Vec<&Membership> {
        let Some((newest, committed)) = self.committed.last_key_value() else { return Vec::new() };
        let lowest = *newest.max(&self.commit);
        let later = self.configurations.values().flatten().filter(|c| c.index > lowest);
        let mut all = vec![committed];
        for membership in later.map(|c| &c.membership) {
            if !all.contains(&membership) {
                all.push(membership);
            }
        }
        all
    }

    /// Returns the voters and learners of all configurations in force.
    pub(super) fn members_in_force(&self) -> BTreeSet<NodeId> {
        self.in_force().into_iter().flat_map(|m| m.members().keys().copied()).collect()
    }

    /// Returns whether the nodes for which `is_available` is true form a quorum of every
    /// configuration in force, of `next`, and of every configuration that these may turn into
    /// automatically.
    pub(super) fn can_decide(
        &self,
        next: Option<&Membership>,
        is_available: &dyn Fn(NodeId) -> bool,
        may_catch_up: &dyn Fn(NodeId) -> bool,
    ) -> bool {
        let decides = |m: &Membership| m.tally(|id| Some(is_available(id))) == Tally::Won;
        let mut all = self.in_force().into_iter().chain(next);
        all.all(|membership| {
            after_promotions(membership, may_catch_up).all(|membership| decides(&membership))
        })
    }
}

/// Returns `membership` and all memberships that can follow without an operator: by leaving a joint
/// configuration, and by promoting any subset of the eligible learners.
fn after_promotions(
    membership: &Membership,
    may_catch_up: &dyn Fn(NodeId) -> bool,
) -> impl Iterator<Item = Membership> {
    let next = membership.leave_joint();
    let learners = next.learners().iter().filter(|(id, promote)| **promote && may_catch_up(**id));
    let learners: Vec<NodeId> = learners.map(|(id, _)| *id).take(LEARNERS_MAX).collect();
    let some = (0..1_u32 << learners.len()).map(move |set| {
        let chosen = learners.iter().enumerate().filter(|(at, _)| set >> at & 1 == 1);
        chosen.fold(next.clone(), |membership, (_, id)| {
            membership.after(&Change::Promote { id: *id }).unwrap_or(membership)
        })
    });
    std::iter::once(membership.clone()).chain(some)
}

/// Returns whether every quorum of `a` intersects every quorum of `b`, by exhaustive search.
fn overlap(a: &Membership, b: &Membership) -> bool {
    let voters = |m: &Membership| m.voters().iter().chain(m.outgoing().iter()).collect::<Vec<_>>();
    let ids: BTreeSet<NodeId> = voters(a).into_iter().chain(voters(b)).collect();
    let ids: Vec<NodeId> = ids.into_iter().collect();
    let decides = |membership: &Membership, set: u64| {
        let chosen = |id| ids.binary_search(&id).is_ok_and(|at| set >> at & 1 == 1);
        membership.tally(|id| Some(chosen(id))) == Tally::Won
    };
    (0..1_u64 << ids.len()).all(|set| !(decides(a, set) && decides(b, !set)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(ids: &[NodeId]) -> Membership {
        Membership::of_voters(ids.iter().copied().collect())
    }

    #[test]
    fn quorums_overlap_after_one_change_but_not_always_after_two() {
        assert!(overlap(&of(&[1, 2, 3]), &of(&[1, 2, 3, 4])));
        assert!(overlap(&of(&[1, 2, 3, 4]), &of(&[1, 3, 4])));
        assert!(!overlap(&of(&[1, 3, 4]), &of(&[2, 3, 4, 1, 5])));
        assert!(!overlap(&of(&[1, 2]), &of(&[3, 4])));
    }

    #[test]
    fn can_decide_requires_a_quorum_of_every_configuration_in_force() {
        let mut memberships = MembershipTracker::new(of(&[1, 2, 3]));
        let configuration = |index, ids: &[NodeId]| Configuration { index, membership: of(ids) };
        memberships
            .configurations
            .insert(1, vec![configuration(0, &[1, 2, 3]), configuration(7, &[1, 2])]);
        assert!(memberships.can_decide(None, &|id| id < 3, &|_| true));
        assert!(
            !memberships.can_decide(None, &|id| id > 1, &|_| true),
            "two of three, but not two of two"
        );
        assert!(!memberships.can_decide(Some(&of(&[4])), &|id| id < 3, &|_| true));
        memberships.commit = 7;
        assert!(
            memberships.can_decide(None, &|id| id > 1, &|_| true),
            "another entry was committed there"
        );
        memberships.commit = 0;
        memberships.committed.insert(9, of(&[2, 3]));
        assert!(
            memberships.can_decide(None, &|id| id > 1, &|_| true),
            "older configurations are superseded"
        );
    }
}
