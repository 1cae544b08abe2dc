//! Repairs from a replica that is outdated, damaged, or has replaced entries of the damaged log.

use super::{
    losses::{append_ten, create, open, position, repair},
    *,
};
use crate::Batch;

fn from(replica: &SimFs, key: Option<u64>) -> RepairRequest<'_> {
    RepairOptions { replica: Some(replica), ..RepairOptions::default() }.for_group(key)
}

/// A log with ten entries, of which `commit` are committed and the last five are of `term`.
fn with_suffix(key: Option<u64>, term: u64, commit: Index) -> (SimFs, Log) {
    let fs = SimFs::new(term);
    let (_, mut log) = create(&fs, key);
    log.append_commands(1, ["common"; 5]).unwrap();
    log.save_term(term).unwrap();
    log.append_commands(term, vec![format!("term {term}"); 5]).unwrap();
    log.save_commit(commit).unwrap();
    log.sync().unwrap();
    (fs, log)
}

/// The log of [`with_suffix`] for term 3, whose next segment is lost.
fn with_lost_tail(key: Option<u64>, commit: Index) -> SimFs {
    lose_next_segment(with_suffix(key, 3, commit))
}

fn lose_next_segment((fs, mut log): (SimFs, Log)) -> SimFs {
    log.rotate_now().unwrap();
    let fs = fs.kill_image();
    fs.remove_file(Dir::Root, &position(&log).0);
    fs
}

#[test]
fn a_replica_supplies_the_entries_of_a_term_that_was_lost_with_the_tail() {
    for key in [None, Some(7)] {
        let fs = with_lost_tail(key, 3);
        let plan = repair(&fs, from(&with_suffix(key, 4, 10).0, key)).plan;
        assert!(plan.vows_doubtful && plan.loss.is_none(), "{plan:?}");
        for _ in 0..2 {
            let log = open(&fs, key);
            assert_eq!(log.at(5).unwrap().payload, "common");
            assert_eq!(log.at(6).unwrap().payload, "term 4");
            assert_eq!((log.last_log_index(), log.hard_state().term), (Some(10), 4));
        }
    }
}

/// Returns the index at which the replica is refused.
fn conflict(fs: &SimFs, replica: &SimFs, key: Option<u64>) -> Index {
    match from(replica, key).plan(fs) {
        Err(RepairError::Refused(Refusal::ReplicaConflicts { index, .. })) => index,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_lost_tail_explains_no_conflict_with_a_committed_entry_or_a_snapshot() {
    for key in [None, Some(7)] {
        let (replica, _) = with_suffix(key, 4, 10);
        assert_eq!(conflict(&with_lost_tail(key, 6), &replica, key), 6);

        let (fs, mut log) = with_suffix(key, 3, 3);
        let snapshot = log.snapshots().begin(log.id_at(8).unwrap(), b"").unwrap();
        log.mark_snapshot(snapshot.commit().unwrap()).unwrap();
        assert_eq!(conflict(&lose_next_segment((fs, log)), &replica, key), 8);
    }
}

#[test]
fn a_lost_tail_explains_no_other_payload_under_the_same_id() {
    for key in [None, Some(7)] {
        let replica = SimFs::new(9);
        let (_groups, mut log) = create(&replica, key);
        log.append_commands(1, ["foreign"; 5]).unwrap();
        log.save_term(4).unwrap();
        log.append_commands(4, ["foreign"; 5]).unwrap();
        log.save_commit(10).unwrap();
        assert_eq!(conflict(&with_lost_tail(key, 0), &replica, key), 1);
    }
}

#[test]
fn the_uncommitted_entries_of_a_replica_replace_no_local_entry() {
    for term in [2, 4] {
        let (replica, _) = with_suffix(Some(7), term, 5);
        assert_eq!(conflict(&with_lost_tail(Some(7), 3), &replica, Some(7)), 6);

        // A single log does not keep the entries that its lost tail may have replaced.
        let (replica, _) = with_suffix(None, term, 5);
        let plan = from(&replica, None).plan(&with_lost_tail(None, 3)).unwrap();
        assert_eq!((plan.after, plan.to_accept().unwrap().first), (Some((1, 6)), 6));
    }
}

#[test]
fn a_replica_that_has_trimmed_the_lost_end_makes_up_for_it_only_with_its_snapshot() {
    for key in [None, Some(7)] {
        let (replica, _) = with_installed_snapshot(key, 3, 5);
        let plan = from(&replica, key).plan(&with_lost_tail(key, 10)).unwrap();
        assert_eq!((plan.to_accept().unwrap().range().as_str(), plan.loss), ("1..100", None));
        let plan = from(&without_snapshots(replica), key).plan(&with_lost_tail(key, 10)).unwrap();
        assert_eq!(plan.to_accept().unwrap().range(), "11..");
    }
}

fn without_snapshots(fs: SimFs) -> SimFs {
    for name in fs.names(Dir::Snapshots) {
        fs.remove_file(Dir::Snapshots, &name);
    }
    fs
}

/// A log with ten entries that installs a snapshot of entry 100 of `term`, and then appends `count`
/// entries of term 3. Also returns the position of the batch that installed the snapshot.
fn with_installed_snapshot(key: Option<u64>, term: u64, count: usize) -> (SimFs, (String, u64)) {
    let fs = SimFs::new(term);
    let (_groups, mut log) = create(&fs, key);
    append_ten(&mut log);
    log.save_commit(10).unwrap();
    log.save_term(3).unwrap();
    let id = EntryId::new(100, term);
    let mark = log.snapshots().begin(id, b"").unwrap().commit().unwrap();
    let install = position(&log);
    log.write(Batch::new().reset(101, Some(id)).mark_snapshot(mark)).unwrap();
    for _ in 0..count {
        log.append_commands(3, ["later"]).unwrap();
    }
    log.sync().unwrap();
    log.marker_now().unwrap();
    (fs.kill_image(), install)
}

fn with_lost_install(key: Option<u64>, count: usize) -> SimFs {
    let (fs, (file, offset)) = with_installed_snapshot(key, 2, count);
    fs.flip_bit(Dir::Root, &file, offset + 20, 3);
    fs
}

#[test]
fn a_lost_installation_of_a_snapshot_is_repeated_if_the_replica_confirms_it() {
    for (key, count) in [(None, 5), (None, 0), (Some(7), 5), (Some(7), 0)] {
        let fs = with_lost_install(key, count);
        let (replica, _) = with_installed_snapshot(key, 2, 5);
        let Applied { plan, report, .. } = repair(&fs, from(&replica, key));
        assert_eq!((plan.loss, plan.after), (None, Some((101, 106))), "{key:?} {count}");
        assert_ne!(report.outcome(), Outcome::Damaged, "{report}");
        for _ in 0..2 {
            let log = open(&fs, key);
            let id = log.snapshot_mark().unwrap().id;
            assert_eq!((id, log.prev_id()), (EntryId::new(100, 2), Some(id)));
            assert_eq!(log.hard_state().commit, 100);
            log.snapshots().verify(id).unwrap();
            assert_eq!(log.at(105).unwrap().payload, "later");
        }
    }
}

/// Like [`with_lost_install`], but the lost batch appended the entries up to 100, so the log has
/// not committed the snapshot's last entry.
fn with_lost_entries_and_unmarked_snapshot() -> SimFs {
    let fs = SimFs::new(2);
    let (_groups, mut log) = create(&fs, None);
    append_ten(&mut log);
    log.save_commit(10).unwrap();
    log.save_term(3).unwrap();
    let (file, offset) = position(&log);
    log.append_commands(3, ["lost"; 90]).unwrap();
    log.append_commands(3, ["later"; 5]).unwrap();
    log.snapshots().begin(EntryId::new(100, 2), b"").unwrap().commit().unwrap();
    log.sync().unwrap();
    log.marker_now().unwrap();
    let fs = fs.kill_image();
    fs.flip_bit(Dir::Root, &file, offset + 20, 3);
    fs
}

#[test]
fn a_replica_that_contradicts_a_committed_snapshot_is_refused() {
    let (replica, _) = with_installed_snapshot(None, 1, 5);
    assert_eq!(conflict(&with_lost_install(None, 5), &replica, None), 100);
}

#[test]
fn an_unmarked_snapshot_is_not_joined_to_entries_that_may_have_another_history() {
    for (replica_term, replica_count) in [(1, 5), (2, 0)] {
        let (replica, _) = with_installed_snapshot(None, replica_term, replica_count);
        let fs = with_lost_entries_and_unmarked_snapshot();
        // The replica's snapshot is used, but only with the entries that the replica confirms.
        let plan = from(&replica, None).plan(&fs).unwrap();
        assert_eq!(plan.after, Some((101, 101 + replica_count as u64)), "{replica_term}");
        assert_eq!(plan.loss.is_some(), replica_count == 0);
        let plan = from(&without_snapshots(replica), None).plan(&fs).unwrap();
        assert_eq!((plan.after, plan.loss.unwrap().first), (Some((1, 11)), 11));
    }
}

#[test]
fn no_replica_makes_a_repair_drop_a_possibly_committed_entry_without_consent() {
    let mut rng = crate::fs::sim::Rng::new(1);
    let mut below = |end: u64| rng.below(end.try_into().unwrap()) as u64;
    let mut repairs = 0;
    for round in 0..400 {
        let key = (round % 2 == 0).then_some(7);
        let term = 2 + below(3);
        let commit = below(11);
        let (replica, mut log) = with_suffix(key, term, commit);
        log.trim_tail(commit + 1 + below(11 - commit)).unwrap();
        log.trim_prefix(1 + below(commit + 1)).unwrap();
        let fs = with_lost_tail(key, below(11));
        let how = ApplyOptions { options: options(), ..ApplyOptions::default() };
        match from(&replica, key).apply(&(Arc::new(fs.clone()) as Arc<dyn Fs>), &how) {
            Err(RepairError::Refused(_)) => continue,
            result => result.unwrap(),
        };
        repairs += 1;
        let log = open(&fs, key);
        let kept_term = if commit > 5 { term } else { 3 };
        assert_eq!(log.at(5).unwrap().payload, "common", "round {round}");
        for index in 6..=10 {
            assert_eq!(
                log.at(index).unwrap().payload,
                format!("term {kept_term}"),
                "round {round}"
            );
        }
    }
    assert!(repairs > 20, "{repairs}");
}

/// The selected group and the damaged one: a single log, and a group with and without `--group`.
const SELECTIONS: [(Option<u64>, Option<u64>); 3] =
    [(None, None), (Some(7), Some(7)), (None, Some(7))];

/// What follows the damaged batch of [`with_lost_batch`].
#[derive(Clone, Copy, Debug, PartialEq)]
enum Successor {
    Vote,
    Entry,
    Segment,
}

/// The log of [`with_suffix`] for term 3, whose batch with the last five entries is lost.
fn with_lost_batch(key: Option<u64>, commit: Index, successor: Successor) -> SimFs {
    let fs = SimFs::new(11);
    let (_groups, mut log) = create(&fs, key);
    log.append_commands(1, ["common"; 5]).unwrap();
    log.save_commit(5).unwrap();
    log.save_term(3).unwrap();
    let (file, offset) = position(&log);
    log.append_commands(3, ["term 3"; 5]).unwrap();
    log.save_commit(commit).unwrap();
    log.save_vote(3, 1).unwrap();
    match successor {
        Successor::Vote => {}
        Successor::Entry => drop(log.append_commands(3, ["term 3"]).unwrap()),
        Successor::Segment => log.rotate_now().unwrap(),
    }
    log.sync().unwrap();
    log.marker_now().unwrap();
    let fs = fs.kill_image();
    fs.flip_bit(Dir::Root, &file, offset + 20, 3);
    fs
}

/// Asserts that the repair reports the loss of all entries from 6 on and keeps no copy of them, or
/// leaves a group that was not selected as it is.
fn assert_suffix_is_lost(fs: &SimFs, replica: &SimFs, selected: Option<u64>, key: Option<u64>) {
    let plan = repair(fs, from(replica, selected)).plan;
    if selected == key {
        assert_eq!(plan.to_accept().map(|loss| loss.first), Some(6), "{plan:?}");
        assert_eq!(open(fs, key).last_log_index(), Some(5));
    } else {
        assert!(plan.groups.iter().any(|group| group.obstacle.is_some()), "{plan:?}");
    }
}

#[test]
fn the_entries_of_a_deposed_leader_do_not_stand_for_lost_ones() {
    for (selected, key) in SELECTIONS {
        for successor in [Successor::Vote, Successor::Entry, Successor::Segment] {
            // Only the commit index tells the histories apart if no later record has an entry's id.
            let commit_min = if successor == Successor::Vote { 6 } else { 5 };
            for commit in commit_min..=10 {
                let fs = with_lost_batch(key, commit, successor);
                assert_suffix_is_lost(&fs, &with_suffix(key, 2, 5).0, selected, key);

                let fs = with_lost_batch(key, commit, successor);
                let plan = repair(&fs, from(&with_suffix(key, 3, 5).0, selected)).plan;
                assert_eq!(plan.to_accept(), None, "{successor:?} {commit}");
                let log = open(&fs, key);
                assert_eq!(log.at(10).unwrap().payload, "term 3");
                let confirmed = if successor == Successor::Vote { 5 } else { commit };
                assert_eq!(log.hard_state().commit, confirmed, "{successor:?}");
            }
        }
    }
}

#[test]
fn a_replica_that_has_committed_another_last_entry_is_refused() {
    for key in [None, Some(7)] {
        let fs = with_lost_batch(key, 10, Successor::Segment);
        assert_eq!(conflict(&fs, &with_suffix(key, 2, 10).0, key), 10);
    }
}

#[test]
fn a_replica_that_supplies_nothing_does_not_hide_a_lost_end() {
    for (selected, key) in SELECTIONS {
        let empty = SimFs::new(1);
        create(&empty, key).1.sync().unwrap();
        let (unjoined, mut log) = with_suffix(key, 3, 0);
        log.write(Batch::new().reset(6, None)).unwrap();
        log.append_commands(3, ["term 3"; 5]).unwrap();
        log.sync().unwrap();
        let [without_end, with_gap] =
            [Successor::Vote, Successor::Entry].map(|successor| with_lost_batch(key, 5, successor));
        for replica in [empty, unjoined, without_end, with_gap] {
            assert_suffix_is_lost(
                &with_lost_batch(key, 5, Successor::Vote),
                &replica,
                selected,
                key,
            );
        }
    }
}

/// A log with four committed batches. The bits of `damaged` select those with a corrupt header or
/// last payload.
fn with_damaged_batches(key: Option<u64>, damaged: u32, in_header: bool) -> SimFs {
    let fs = SimFs::new(damaged.into());
    let (_groups, mut log) = create(&fs, key);
    let batches = [(); 4].map(|()| append_ten(&mut log));
    log.save_commit(40).unwrap();
    log.sync().unwrap();
    log.marker_now().unwrap();
    let fs = fs.kill_image();
    for (bit, (file, header, payload)) in batches.into_iter().enumerate() {
        if damaged >> bit & 1 == 1 {
            fs.flip_bit(Dir::Root, &file, if in_header { header } else { payload }, 3);
        }
    }
    fs
}

#[test]
#[ignore = "slow"]
fn only_an_entry_that_is_damaged_in_both_logs_is_lost() {
    for (key, in_header) in [(None, false), (None, true), (Some(7), false), (Some(7), true)] {
        let intact = open(&with_damaged_batches(key, 0, false), key);
        for (ours, theirs) in (1..8).flat_map(|ours| (0..8).map(move |theirs| (ours, theirs))) {
            let fs = with_damaged_batches(key, ours, in_header);
            let plan = repair(&fs, from(&with_damaged_batches(key, theirs, in_header), key)).plan;
            let in_batch = if in_header { 1 } else { 10 };
            let lost =
                (0..3).find(|bit| (ours & theirs) >> bit & 1 == 1).map(|bit| 10 * bit + in_batch);
            assert_eq!(plan.loss.map(|loss| loss.first), lost, "{key:?} {ours:b} {theirs:b}");
            let log = open(&fs, key);
            for index in 1..lost.unwrap_or(41) {
                assert_eq!(log.at(index).unwrap(), intact.at(index).unwrap());
            }
        }
    }
}
