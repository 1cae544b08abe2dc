//! Reads the voters from a membership, in a way that compiles with every supported openraft 0.10.
//!
//! In 0.10.0-alpha.37 the membership is always a [`Membership`]. In the stable releases it is a
//! type that the application chooses, and its trait does not expose a joint configuration. No trait
//! bound can name that type in both, so it is recognized at run time.

use std::{any::Any, collections::BTreeSet};

use openraft::{Membership, RaftTypeConfig, type_config::alias::StoredMembershipOf};

/// The sets of voters that each need a majority: two in a joint configuration, otherwise one.
///
/// All voters of a custom membership type form one set. A recovering node waits for each of them
/// regardless of the sets, which decide only whether its grace period runs.
pub(super) fn voter_sets<C: RaftTypeConfig>(
    stored: &StoredMembershipOf<C>,
) -> Vec<BTreeSet<C::NodeId>> {
    let membership: &dyn Any = stored.membership();
    match membership.downcast_ref::<Membership<C::NodeId, C::Node>>() {
        Some(standard) => standard.get_joint_config().clone(),
        None => vec![stored.voter_ids().collect()],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    openraft::declare_raft_types!(Types);

    #[test]
    fn a_joint_configuration_has_two_sets() {
        let sets = vec![BTreeSet::from([1, 2, 3]), BTreeSet::from([3, 4, 5])];
        let membership = Membership::new_with_defaults(sets.clone(), [6]);
        let stored = StoredMembershipOf::<Types>::new(None, membership);
        assert_eq!(voter_sets::<Types>(&stored), sets);
    }
}
