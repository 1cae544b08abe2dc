//! Repairs of logs without terms whose lost batches include a reset.

use super::{
    losses::{open, position, repair},
    *,
};
use crate::{DataLoss, Entry, Groups};

fn append(log: &mut Log, indexes: std::ops::Range<Index>, text: &str) {
    log.append(&Vec::from_iter(indexes.map(|index| Entry::new(index, 0, text.to_owned()))))
        .unwrap();
    log.sync().unwrap();
}

fn create(key: Option<u64>) -> (SimFs, Groups, Log) {
    let fs = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
    let log = key.map_or_else(|| groups.default_log(), |key| groups.add(key)).unwrap();
    (fs, groups, log)
}

/// Resets the log and appends five entries in one batch. Returns where that batch is.
fn restart_at(log: &mut Log, first: Index, text: &str) -> (String, u64) {
    let at = position(log);
    let entries = (first..first + 5).map(|index| Entry::new(index, 0, text.to_owned()));
    log.write(crate::Batch::new().reset(first, None).append(entries)).unwrap();
    log.sync().unwrap();
    at
}

/// Returns copies of the log without and with a damaged batch at `at`.
fn copies(fs: &SimFs, log: &mut Log, at: &(String, u64)) -> (SimFs, SimFs) {
    log.marker_now().unwrap();
    log.sync().unwrap();
    let damaged = fs.kill_image();
    damaged.flip_bit(Dir::Root, &at.0, at.1 + 20, 3);
    (fs.kill_image(), damaged)
}

fn repaired(damaged: &SimFs, replica: &SimFs, key: Option<u64>) -> (Plan, Log) {
    let request = RepairOptions { replica: Some(replica), ..RepairOptions::default() };
    (repair(damaged, request.for_group(key)).plan, open(damaged, key))
}

#[test]
fn a_backup_that_includes_a_lost_reset_restores_the_entries_after_it() {
    for key in [None, Some(7)] {
        for (old_first, later_end) in [(11, 25), (11, 28), (6, 25), (6, 28)] {
            let (fs, _groups, mut log) = create(key);
            append(&mut log, 1..11, "old");
            log.trim_prefix(old_first).unwrap();
            let at = restart_at(&mut log, 20, "new");
            if later_end > 25 {
                append(&mut log, 25..later_end, "new");
            }
            let (backup, damaged) = copies(&fs, &mut log, &at);
            let (plan, log) = repaired(&damaged, &backup, key);
            assert_eq!((plan.loss, plan.after), (None, Some((20, later_end))), "{plan:?}");
            assert_eq!(plan.trimmed.is_some(), old_first < 11, "{plan:?}");
            assert!((20..later_end).all(|index| log.at(index).unwrap().payload == "new"));
        }
    }
}

#[test]
fn a_copy_that_another_node_has_continued_does_not_move_the_start() {
    for key in [None, Some(7)] {
        let (fs, _groups, mut log) = create(key);
        append(&mut log, 1..11, "shared");
        let other = fs.kill_image();
        restart_at(&mut open(&other, key), 20, "other");
        let at = position(&log);
        append(&mut log, 11..16, "own");
        let (plan, log) = repaired(&copies(&fs, &mut log, &at).1, &other, key);
        assert!(plan.loss.is_some() && log.next_log_index() <= 11, "{plan:?}");
        assert_eq!(log.data_loss(), Some(DataLoss::SyncedData));
    }
}

#[test]
fn a_backup_from_before_a_reset_to_a_lower_index_does_not_move_the_start() {
    for key in [None, Some(7)] {
        let (fs, _groups, mut log) = create(key);
        restart_at(&mut log, 20, "old");
        let backup = fs.kill_image();
        restart_at(&mut log, 3, "new");
        let at = position(&log);
        append(&mut log, 8..12, "new");
        let (plan, log) = repaired(&copies(&fs, &mut log, &at).1, &backup, key);
        assert!(plan.loss.is_some() && log.next_log_index() <= 8, "{plan:?}");
    }
}

#[test]
fn a_trim_of_a_newer_backup_is_not_taken_for_a_lost_one() {
    for key in [None, Some(7)] {
        let (fs, _groups, mut log) = create(key);
        let at = position(&log);
        append(&mut log, 1..6, "lost");
        append(&mut log, 6..11, "kept");
        let older = copies(&fs, &mut log, &at).1;
        log.trim_prefix(6).unwrap();
        log.sync().unwrap();
        let (plan, log) = repaired(&older, &fs.kill_image(), key);
        assert_eq!(plan.to_accept().map(|loss| loss.first), Some(1), "{plan:?}");
        assert_eq!(log.data_loss(), Some(DataLoss::SyncedData));
    }
}

#[test]
fn a_group_that_would_drop_intact_entries_does_not_report_a_lost_snapshot() {
    let (fs, _groups, mut log) = create(Some(7));
    append(&mut log, 1..11, "old");
    let at = restart_at(&mut log, 20, "new");
    let (backup, damaged) = copies(&fs, &mut log, &at);
    let request = RepairOptions { replica: Some(&backup), ..RepairOptions::default() };
    assert_eq!(
        plan(&damaged, &request).unwrap().groups[0].obstacle,
        Some(Obstacle::EntriesLost(1))
    );
}
