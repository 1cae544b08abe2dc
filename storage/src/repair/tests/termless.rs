//! Repairs of logs whose entries all have term 0, so that only payloads tell two leaders apart.

use super::{
    losses::{open, position, repair},
    *,
};
use crate::{DataLoss, Entry, Groups};

/// How the batch with the entries 11 to 15 is lost.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    InNewest,
    InSealed,
    MissingSegment,
}

const FAULTS: [Fault; 3] = [Fault::InNewest, Fault::InSealed, Fault::MissingSegment];

/// One batch: its first and last index, and its leader.
type Run = (Index, Index, u64);

/// Writes `runs`, with each in its own segment unless `fault` is in the newest. Applies the fault
/// to the run at `lost`.
fn node(key: Option<u64>, runs: &[Run], lost: Option<(usize, Fault)>) -> SimFs {
    let fs = SimFs::new(runs.len() as u64 + 9 * u64::from(lost.is_some()));
    let groups = Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
    let mut log = key.map_or_else(|| groups.default_log(), |key| groups.add(key)).unwrap();
    let mut positions = Vec::new();
    for &(first, last, leader) in runs {
        positions.push(position(&log));
        let entries: Vec<_> =
            (first..=last).map(|index| Entry::new(index, 0, format!("leader {leader}"))).collect();
        let mut batch = crate::Batch::new();
        if first < log.next_log_index() {
            batch.trim_tail(first);
        }
        log.write(batch.append(entries)).unwrap();
        log.sync().unwrap();
        if lost.is_some_and(|(_, fault)| fault != Fault::InNewest) {
            log.rotate_now().unwrap();
        }
    }
    log.marker_now().unwrap();
    log.sync().unwrap();
    let fs = fs.kill_image();
    match lost.map(|(at, fault)| (&positions[at], fault)) {
        Some(((file, _), Fault::MissingSegment)) => fs.remove_file(Dir::Root, file),
        Some(((file, offset), _)) => fs.flip_bit(Dir::Root, file, offset + 20, 3),
        None => {}
    }
    fs
}

fn leader_at(runs: &[Run], index: Index) -> Option<String> {
    let run = runs.iter().rfind(|run| run.0 <= index).filter(|run| index <= run.1);
    run.map(|run| format!("leader {}", run.2))
}

/// Repairs the selected log, and checks that it holds the entries of `runs`, or a prefix of them
/// and reports a loss. Returns whether the repair was complete.
fn is_complete(fs: &SimFs, replica: &SimFs, key: Option<u64>, runs: &[Run]) -> bool {
    let request =
        RepairOptions { replica: Some(replica), ..RepairOptions::default() }.for_group(key);
    if let Err(RepairError::Refused(Refusal::ReplicaConflicts { .. })) = request.plan(fs) {
        return false;
    }
    repair(fs, request);
    let log = open(fs, key);
    let is_right = |&index: &Index| {
        leader_at(runs, index).is_some_and(|leader| log.at(index).unwrap().payload == leader)
    };
    let end = log.next_log_index();
    let right_end = (1..end).find(|index| !is_right(index)).unwrap_or(end);
    assert_eq!(right_end, end, "entry {right_end} is stale");
    if leader_at(runs, end).is_some() {
        assert_eq!(log.data_loss(), Some(DataLoss::SyncedData), "from {right_end} on");
        assert!(log.maybe_lost().is_some_and(|index| index <= right_end));
    }
    log.data_loss().is_none()
}

#[test]
fn equal_terms_of_zero_do_not_confirm_the_entries_of_a_deposed_leader() {
    let histories: [&[Run]; 4] = [
        &[(1, 10, 1), (11, 15, 2), (16, 20, 2)],
        &[(1, 10, 1), (11, 15, 2)],
        // The lost batch replaces entries, and leaves the last index as it was.
        &[(1, 15, 1), (11, 15, 2)],
        &[(1, 15, 1), (11, 15, 2), (16, 20, 2)],
    ];
    let replicas: [&[Run]; 4] =
        [&[(1, 13, 1)], &[(1, 15, 1)], &[(1, 20, 1)], &[(1, 5, 1), (6, 15, 3)]];
    for key in [None, Some(7)] {
        for (runs, fault) in histories.into_iter().flat_map(|runs| FAULTS.map(|it| (runs, it))) {
            for deposed in replicas {
                let fs = node(key, runs, Some((1, fault)));
                let is_complete = is_complete(&fs, &node(key, deposed, None), key, runs);
                assert!(!is_complete, "{key:?} {runs:?} {fault:?} {deposed:?}");
            }
        }
    }
}

#[test]
fn equal_checksums_after_the_damage_confirm_the_copies() {
    let runs = &[(1, 10, 1), (11, 15, 2), (16, 20, 2)];
    for (key, fault) in [None, Some(7)].into_iter().flat_map(|key| FAULTS.map(|it| (key, it))) {
        // The replica may have trimmed entries that the lost batch makes suspect.
        for first in [1, 6] {
            let replica = node(key, runs, None);
            let mut log = open(&replica, key);
            log.trim_prefix(first).unwrap();
            log.sync().unwrap();
            drop(log);
            let fs = node(key, runs, Some((1, fault)));
            let request = RepairOptions { replica: Some(&replica), ..RepairOptions::default() };
            let plan = request.for_group(key).plan(&fs).unwrap();
            assert_eq!((plan.loss, plan.after), (None, Some((1, 21))), "{key:?} {fault:?} {first}");
            // A lost batch in the newest segment may also have changed a slot.
            assert_eq!(is_complete(&fs, &replica, key, runs), fault != Fault::InNewest);
        }
    }
}

#[test]
fn peers_are_not_asked_for_entries_that_only_a_term_of_zero_identifies() {
    let fs = node(None, &[(1, 10, 1), (11, 15, 2), (16, 20, 2)], Some((1, Fault::MissingSegment)));
    let error = Log::examine_on(Arc::new(fs), Arc::new(SimFs::new(5)), options()).unwrap_err();
    assert!(error.to_string().contains("cannot be repaired from peers"), "{error}");
}

/// Returns a log with a batch of five entries and one of `count` more, and where the second is.
fn two_batches(seed: u64, payload: &str, count: u64) -> (SimFs, Log, (String, u64)) {
    let fs = SimFs::new(seed);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    log.append_commands(0, vec![payload.to_owned(); 5]).unwrap();
    let second = position(&log);
    log.append_commands(0, (0..count).map(|_| payload.repeat(100))).unwrap();
    log.sync().unwrap();
    (fs, log, second)
}

#[test]
fn a_replica_that_shares_no_committed_payload_is_refused() {
    let [(fs, (file, offset)), (foreign, _)] =
        [(1, "ours"), (2, "theirs")].map(|(seed, payload)| {
            let (fs, mut log, second) = two_batches(seed, payload, 3);
            let state = crate::HardState { commit: 8, ..log.hard_state() };
            log.write(crate::Batch::new().save_hard_state(state)).unwrap();
            log.close().unwrap();
            (fs, second)
        });
    fs.zero(Dir::Root, &file, offset..offset + 40);
    let plan = RepairOptions { replica: Some(&foreign), ..RepairOptions::default() };
    let refused = plan.for_group(None).plan(&fs);
    assert!(matches!(refused, Err(RepairError::Refused(Refusal::ReplicaConflicts { .. }))));
}

#[test]
fn a_backup_is_accepted_if_the_lost_batch_replaced_the_only_entry_that_both_have() {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    log.append_commands(0, ["trimmed", "deposed"]).unwrap();
    log.sync().unwrap();
    let (file, offset) = position(&log);
    let entries = [Entry::new(2, 0, "leader"), Entry::new(3, 0, "leader")];
    log.write(crate::Batch::new().trim_tail(2).append(entries)).unwrap();
    log.sync().unwrap();
    let state = crate::HardState { commit: 3, ..log.hard_state() };
    log.write(crate::Batch::new().save_hard_state(state)).unwrap();
    log.trim_prefix(2).unwrap();
    log.close().unwrap();
    let backup = fs.kill_image();
    fs.zero(Dir::Root, &file, offset..offset + 40);
    let request = RepairOptions { replica: Some(&backup), ..RepairOptions::default() };
    repair(&fs, request.for_group(None));
    let log = open(&fs, None);
    assert_eq!(log.last_log_index(), Some(3));
    assert_eq!(log.at(2).unwrap().payload, "leader");
}

#[test]
fn a_backup_restores_a_lost_segment_that_held_all_entries() {
    let (fs, mut log, (file, _)) = two_batches(1, "ours", 30);
    log.rotate_now().unwrap();
    log.close().unwrap();
    let backup = fs.kill_image();
    fs.remove_file(Dir::Root, &file);
    let request = RepairOptions { replica: Some(&backup), ..RepairOptions::default() };
    repair(&fs, request.for_group(None));
    assert_eq!(open(&fs, None).at(35).unwrap().payload, "ours".repeat(100));
}

#[test]
fn a_backup_restores_a_lost_batch_that_the_index_file_describes() {
    let (fs, mut log, (file, offset)) = two_batches(1, "ours", 30);
    log.rotate_now().unwrap();
    log.close().unwrap();
    let backup = fs.kill_image();
    fs.zero(Dir::Root, &file, offset..offset + 40);
    let request = RepairOptions { replica: Some(&backup), ..RepairOptions::default() };
    repair(&fs, request.for_group(None));
    let log = open(&fs, None);
    assert_eq!(log.last_log_index(), Some(35));
    assert_eq!(log.at(35).unwrap().payload, "ours".repeat(100));
}
