//! A repair never joins local entries to those of a replica with another history.

use super::*;

/// Entries 1 to 4 are committed, and 5 and 6 are not. The batch with entry 7 of term 1 is lost.
fn damaged() -> SimFs {
    let (fs, mut log) = committed_up_to_4(1, 1);
    log.append_commands(1, ["ours"; 2]).unwrap();
    let lost = log.wal().writer().stream.offsets().end();
    log.append_commands(1, ["lost"]).unwrap();
    log.save_vote(1, 1).unwrap();
    log.save_vote(2, 1).unwrap();
    log.sync().unwrap();
    log.close().unwrap();
    fs.flip_bit(Dir::Root, FILE, lost + 20, 3);
    fs
}

/// A replica that starts at entry 7, and has committed that entry in `term`. Entry 6 had the same
/// term, which the replica records if it `knows_prev`.
fn replica(term: u64, knows_prev: bool) -> SimFs {
    let fs = SimFs::new(2);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    log.save_vote(2, 1).unwrap();
    log.write(crate::Batch::new().reset(7, knows_prev.then(|| EntryId::new(6, term)))).unwrap();
    log.append_commands(term, ["theirs"]).unwrap();
    log.save_commit(7).unwrap();
    log.close().unwrap();
    fs
}

fn plan_with(replica: &SimFs) -> Result<Plan, RepairError> {
    plan(&damaged(), &RepairOptions { replica: Some(replica), ..RepairOptions::default() })
}

#[test]
fn a_replica_that_starts_at_the_gap_must_have_trimmed_the_local_entry_before_it() {
    assert!(plan_with(&replica(1, true)).unwrap().steps.contains(&Step::Fetch(7, 7)));
    let refused = plan_with(&replica(2, true));
    assert!(
        matches!(refused, Err(RepairError::Refused(Refusal::ReplicaConflicts { index: 6, .. }))),
        "{refused:?}"
    );
}

#[test]
fn a_replica_without_a_record_of_the_entry_before_the_gap_needs_other_proof() {
    assert!(plan_with(&replica(1, false)).unwrap().steps.contains(&Step::Fetch(7, 7)));
    let plan = plan_with(&replica(2, false)).unwrap();
    assert_eq!((plan.after, plan.maybe_lost), (Some((1, 7)), Some(5)), "{plan:?}");
}
