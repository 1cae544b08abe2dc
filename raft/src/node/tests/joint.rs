//! The start of a node that is the only new voter of a joint membership, and so no sole voter yet.

use std::path::Path;

use hardlog::{Batch, Entry, EntryId, Index, Log};

use super::on_disk::{Counter, load, log_with_old_commit_index};
use crate::{
    Error, boot,
    membership::{Change, Configuration, Membership},
    payload::Payload,
    restriction,
};

/// The change from three voters to node 1 alone.
fn joint() -> Membership {
    let three = Membership::of_voters((1..=3).collect());
    three.after(&Change::Voters { ids: [1].into() }).unwrap()
}

/// A log that ends with `logged` at index 4, and whose slots hold `stored` as committed at `index`.
fn log_with(dir: &Path, logged: &Membership, index: Index, stored: Membership) -> Log {
    let mut log = log_with_old_commit_index(dir);
    let mut batch = Batch::new();
    batch.append([Entry::new(4, 1, Payload::membership(logged))]);
    boot::put_configurations(&mut batch, &[Configuration { index, membership: stored }]);
    log.write(&batch).unwrap();
    log
}

#[test]
fn a_machine_may_be_ahead_of_the_log_while_an_old_voter_can_lead() {
    for membership in [joint(), joint().leave_joint()] {
        let dir = tempfile::tempdir().unwrap();
        let mut log = log_with(dir.path(), &membership, 4, membership.clone());
        match (load(&Counter::at(EntryId::new(9, 1)), &mut log), membership.is_joint()) {
            (Ok(_), true) | (Err(Error::StateMachineAhead { .. }), false) => {}
            (other, _) => panic!("{membership:?}: {other:?}"),
        }
    }
}

#[test]
fn a_node_does_not_lead_alone_after_losing_the_entries_that_added_other_voters() {
    let alone = joint().leave_joint();
    let three = Membership::of_voters((1..=3).collect());
    for (logged, lost, term) in
        [(&alone, joint(), Some(2)), (&joint(), three, Some(2)), (&joint(), alone.clone(), None)]
    {
        let dir = tempfile::tempdir().unwrap();
        let mut log = log_with(dir.path(), logged, 9, lost);
        load(&Counter::default(), &mut log).unwrap();
        assert_eq!(restriction::tail_lost_term(&log), term, "{logged:?}");
    }
}
