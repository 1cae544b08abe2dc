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

/// The slot is the only record of a commit under openraft, and outlives the entry that it names.
#[test]
fn the_committed_id_in_a_slot_confirms_the_copies_up_to_it() {
    use super::losses::{open, position, repair};
    use crate::{
        Class, Entry, EntryId,
        clients::{Client, openraft::OpenraftSlots},
    };
    let entries = |indexes: std::ops::Range<Index>| {
        let entry = |index| Entry { id: EntryId { index, term: 4, tag: 1 }, payload: "x".into() };
        Vec::from_iter(indexes.map(entry))
    };
    let write = |seed, committed: Index| {
        let fs = SimFs::new(seed);
        let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
        log.save_meta(Client::SLOT, Class::Ordered, &Client::Openraft.mark(false)).unwrap();
        log.save_meta(OpenraftSlots::VOTE, Class::Promise, b"vote").unwrap();
        log.append(&entries(1..4)).unwrap();
        let at = position(&log);
        log.append(&entries(4..9)).unwrap();
        let id = [committed, 4, 1].map(u64::to_le_bytes).concat();
        log.save_meta(OpenraftSlots::COMMITTED, Class::Ordered, &id).unwrap();
        log.close().unwrap();
        (fs, at)
    };
    let (fs, (file, offset)) = write(1, 6);
    fs.flip_bit(Dir::Root, &file, offset + 20, 3);
    let replica = write(2, 2).0;
    let request = RepairOptions { replica: Some(&replica), ..RepairOptions::default() };
    let plan = repair(&fs, request.for_group(None)).plan;
    assert_eq!((plan.loss, plan.unproven), (None, Some(7)), "{plan:?}");
    assert_eq!(open(&fs, None).next_log_index(), 9);
}

/// With terms, this is Figure 8 of the Raft paper: the replica has committed a third leader's entry.
#[test]
fn a_committed_copy_of_an_entry_without_an_id_is_not_followed_by_another_history() {
    use super::losses::{open, position, repair};
    use crate::{DataLoss, Entry};
    for has_terms in [false, true] {
        let write = |seed, leaders: &[u64], term, commit| {
            let fs = SimFs::new(seed);
            let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
            let stored = |term| if has_terms { term } else { 0 };
            let mut positions = Vec::new();
            for (index, leader) in (1..).zip(leaders) {
                positions.push(position(&log));
                log.append(&[Entry::new(index, stored(*leader), format!("T{leader}"))]).unwrap();
                log.sync().unwrap();
                if index == 2 {
                    log.save_commit(2).unwrap();
                }
            }
            log.save_hard_state(crate::HardState { term: stored(term), vote: None, commit })
                .unwrap();
            log.rotate_now().unwrap();
            log.close().unwrap();
            fs.remove_file(Dir::Root, "00000000000000000001.idx");
            (fs, positions)
        };
        let (fs, positions) = write(1, &[2, 2, 2, 4, 4], 4, 2);
        fs.flip_bit(Dir::Root, FILE, positions[2].1 + 20, 3);
        let replica = write(2, &[2, 2, 3], 5, 3).0;
        let request = RepairOptions { replica: Some(&replica), ..RepairOptions::default() };
        let plan = repair(&fs, request.for_group(None)).plan;
        assert_eq!(plan.loss.map(|loss| loss.first), Some(4), "{plan:?}");
        let log = open(&fs, None);
        assert_eq!((log.next_log_index(), log.data_loss()), (4, Some(DataLoss::SyncedData)));
    }
}
