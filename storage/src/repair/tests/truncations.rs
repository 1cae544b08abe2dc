//! Truncations that a power cut interrupts.

use super::*;
use crate::fs::sim::{EIO, Effect, Fault, Model, Rng, When};

fn snapshot_indexes(log: &Log) -> Vec<Index> {
    let mut indexes: Vec<_> =
        log.snapshots().list().unwrap().iter().map(|it| it.id.index).collect();
    indexes.sort_unstable();
    indexes
}

/// Returns the crash states of a truncation to entry 5, in a log with snapshots of entries 3 and 8.
fn interrupted_truncations(key: Option<u64>) -> Vec<SimFs> {
    let fs = SimFs::new(1);
    let (groups, mut log) = losses::create(&fs, key);
    log.append_commands(1, ["old"; 10]).unwrap();
    for index in [3, 8] {
        let mark = log.snapshots().begin(EntryId::new(index, 1), b"").unwrap().commit().unwrap();
        log.mark_snapshot(mark).unwrap();
    }
    drop(log);
    groups.close().unwrap();
    let truncate = |fs: &SimFs| {
        let request = RepairOptions { keep_to: Some(5), ..RepairOptions::default() };
        let how = ApplyOptions { accept: Some(6..=10), options: options(), ..Default::default() };
        request.for_group(key).apply(&(Arc::new(fs.clone()) as Arc<dyn Fs>), &how).map(drop)
    };
    let whole = fs.kill_image();
    truncate(&whole).unwrap();
    let mut states = Vec::new();
    for call in 0..whole.ops() {
        let cut = fs.kill_image();
        cut.cut_at(call);
        let _ = truncate(&cut);
        let images = cut.crash_images(Model::Journal, 3, &mut Rng::new(call));
        states.extend(images.into_iter().map(|image| image.fs));
    }
    states
}

fn open(fs: &SimFs) -> crate::Result<Log> {
    Log::open_on(Arc::new(fs.clone()), options()).map(|(log, _)| log)
}

/// Returns a state in which the log is truncated, but still has the snapshot of entry 8.
fn unfinished_truncation() -> SimFs {
    let is_unfinished = |fs: &SimFs| {
        let is_truncated = open(&fs.kill_image()).unwrap().last_log_index() == Some(5);
        is_truncated && fs.names(Dir::Snapshots).len() == 2
    };
    interrupted_truncations(None).into_iter().find(is_unfinished).unwrap()
}

#[test]
fn no_snapshot_of_truncated_entries_survives_the_next_open() {
    for key in [None, Some(7)] {
        let mut leftovers = 0;
        for (number, fs) in interrupted_truncations(key).iter().enumerate() {
            let found = fs.names(Dir::Snapshots).len();
            let log = losses::open(fs, key);
            if log.last_log_index() == Some(5) {
                leftovers += found - 1;
                assert_eq!(snapshot_indexes(&log), [3], "state {number}");
            } else {
                assert_eq!(snapshot_indexes(&log), [3, 8], "state {number}");
            }
        }
        assert!(leftovers > 0, "no cut fell between the rename and the removal");
    }
}

#[test]
fn an_open_finishes_a_truncation_on_a_full_disk() {
    let fs = unfinished_truncation();
    fs.set_capacity(Some(fs.used()));
    for _ in 0..2 {
        assert_eq!(snapshot_indexes(&open(&fs).unwrap()), [3]);
    }
}

#[test]
fn the_log_does_not_grow_past_a_snapshot_that_the_open_failed_to_remove() {
    let unfinished = unfinished_truncation();
    let healthy = unfinished.kill_image();
    open(&healthy).unwrap();
    for call in 0..healthy.calls() {
        let fs = unfinished.kill_image();
        fs.inject(Fault::once(When::Any(call), Effect::Fail(EIO)));
        if let Ok(mut log) = open(&fs) {
            fs.clear_faults();
            let _may_be_poisoned = log.append_commands(1, ["new"; 5]).and_then(|_| log.close());
        }
        fs.clear_faults();
        for image in fs.crash_images(Model::Strict, 3, &mut Rng::new(call)) {
            assert_eq!(snapshot_indexes(&open(&image.fs).unwrap()), [3], "failed call {call}");
        }
    }
}

#[test]
fn a_backup_omits_the_snapshot_that_an_interrupted_truncation_left() {
    let copy = SimFs::new(2);
    crate::backup::backup(&unfinished_truncation(), &copy, &mut |_| {}).unwrap();
    assert_eq!(snapshot_indexes(&open(&copy).unwrap()), [3]);
}
