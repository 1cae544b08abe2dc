//! Restores groups whose lost batches held a snapshot mark or entries that the replica has another
//! version of, and repairs stores from which groups were removed.

use std::io::Write;

use hardlog::{
    Batch, Entry, EntryId, Groups, Log,
    fs::{Dir, sim::SimFs},
    inspect::Outcome,
    repair::{Obstacle, RepairOptions},
};
use hardlog_tests::{crash::world::options, evidence, repair::groups::read_groups};

use super::group_replica::{
    KEYS, append, from_replica, lose_batch, node, obstacles, open, payload, run, shared,
};

/// Applies `change` to group 8.
fn edit(fs: &SimFs, change: impl FnOnce(&mut Log)) {
    let groups = open(fs);
    change(&mut groups.get(8).unwrap());
    groups.close().unwrap();
}

/// Returns a store in which group 8 has entries of term 2 up to 14, and of term 3 up to `last`.
fn in_term_3(id: u64, last: u64) -> SimFs {
    let fs = node(id, &KEYS, 14);
    edit(&fs, |log| {
        log.save_vote(3, id).unwrap();
        append(log, 8, 15..last + 1, 3);
    });
    fs
}

#[test]
fn a_replica_supplies_no_entry_of_a_later_term_than_the_next_local_one() {
    let (fs, peer) = (node(1, &KEYS, 20), in_term_3(2, 15));
    lose_batch(&fs, 8, 15);
    let plan = run(&fs, from_replica(&peer).for_group(None)).unwrap().plan;
    assert_eq!(obstacles(&plan), [(8, Obstacle::ReplicaConflicts(15))].into());
}

#[test]
fn a_group_is_not_restored_with_an_entry_that_a_later_leader_may_have_replaced() {
    let (fs, stale, current) = (in_term_3(1, 20), node(2, &KEYS, 15), in_term_3(3, 15));
    let was = read_groups(&fs.kill_image()).unwrap().remove(&Some(8)).flatten().unwrap();
    lose_batch(&fs, 8, 15);
    let plan = from_replica(&stale).for_group(None).plan(&fs).unwrap();
    assert_eq!(obstacles(&plan), [(8, Obstacle::EntriesLost(15))].into());
    run(&fs, from_replica(&current).for_group(None)).unwrap();
    assert_eq!(read_groups(&fs).unwrap().remove(&Some(8)).flatten().unwrap().entries, was.entries);
}

#[test]
fn a_selected_group_ends_before_an_entry_that_a_later_leader_may_have_replaced() {
    let (fs, stale) = (in_term_3(1, 20), node(2, &KEYS, 15));
    lose_batch(&fs, 8, 15);
    let plan = run(&fs, from_replica(&stale).for_group(Some(8))).unwrap().plan;
    assert_eq!(plan.loss.map(|loss| loss.first), Some(15));
    assert_eq!(open(&fs).get(8).unwrap().last_log_index(), Some(14));
}

#[test]
fn the_commit_index_does_not_cover_unconfirmed_copies() {
    let (fs, stale) = (in_term_3(1, 20), node(2, &KEYS, 16));
    edit(&fs, |log| _ = log.save_commit(20).unwrap());
    lose_batch(&fs, 8, 15);
    lose_batch(&fs, 8, 16);
    // An index file would confirm the local entry 14, which then needs no copy.
    for name in fs.names(Dir::Root).iter().filter(|name| name.ends_with(".idx")) {
        fs.remove_file(Dir::Root, name);
    }
    run(&fs, from_replica(&stale).for_group(Some(8))).unwrap();
    let log = open(&fs).get(8).unwrap();
    assert_eq!(log.last_log_index(), Some(14));
    assert!(log.hard_state().commit < 14, "{:?}", log.hard_state());
}

#[test]
fn a_trimmed_group_whose_mark_is_lost_is_restored_only_with_its_snapshot() {
    let id = EntryId::new(18, 2);
    let trimmed = |node_id| {
        let fs = node(node_id, &KEYS, 20);
        edit(&fs, |log| {
            let mut snapshot = log.snapshots().begin(id, b"").unwrap();
            snapshot.write_all(b"newer state").unwrap();
            let (mark, entry) = (snapshot.commit().unwrap(), Entry::new(21, 2, payload(8, 21)));
            log.write(Batch::new().append([entry]).mark_snapshot(mark)).unwrap();
            log.sync().unwrap();
            log.trim_prefix(19).unwrap();
            append(log, 8, 22..24, 2);
        });
        fs
    };
    let (fs, peer) = (trimmed(1), trimmed(2));
    lose_batch(&fs, 8, 21);
    let without = |fs: &SimFs| {
        let copy = fs.kill_image();
        let mut names = copy.names(Dir::Snapshots).into_iter();
        copy.remove_file(Dir::Snapshots, &names.find(|name| name.contains("018-")).unwrap());
        copy
    };
    let plan = from_replica(&without(&peer)).for_group(None).plan(&without(&fs)).unwrap();
    assert_eq!(obstacles(&plan), [(8, Obstacle::SnapshotLost)].into());
    let plan = from_replica(&peer).for_group(None).plan(&without(&fs)).unwrap();
    assert_eq!(obstacles(&plan), [].into());
    let applied = run(&fs, from_replica(&peer).for_group(None)).unwrap();
    assert_eq!(applied.report.outcome(), Outcome::Clean, "{}", applied.report);
    assert_eq!(open(&fs).get(8).unwrap().snapshot_mark().map(|mark| mark.id), Some(id));
}

#[test]
fn a_removed_group_does_not_return_when_the_state_is_lost() {
    let fs = SimFs::new(1);
    let groups = Groups::create_on(shared(&fs), options().segment_size(1 << 20)).unwrap();
    drop(groups.add_all(KEYS).unwrap());
    let mut log = groups.get(8).unwrap();
    append(&mut log, 8, 1..21, 2);
    log.sync().unwrap();
    log.rotate_now().unwrap();
    groups.remove(7).unwrap();
    append(&mut log, 8, 21..60, 2);
    log.save_vote(3, 1).unwrap();
    groups.add(7).unwrap().save_vote(5, 1).unwrap();
    groups.remove(9).unwrap();
    log.sync().unwrap();
    // The damage covers the State, the first marker and the removal of group 7.
    let fs = fs.kill_image();
    fs.zero(Dir::Root, &evidence::segments(&fs).pop().unwrap().name, 8192..28672);
    let plan = run(&fs, RepairOptions::default().for_group(None)).unwrap().plan;
    assert_eq!(plan.groups.iter().map(|group| group.key).collect::<Vec<_>>(), [7, 8]);
    assert_eq!(read_groups(&fs).unwrap().into_keys().collect::<Vec<_>>(), [None, Some(7), Some(8)]);
}
