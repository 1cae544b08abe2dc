//! Late snapshots, snapshots that are installed by a trim, and lost snapshots.

use std::sync::Arc;

use hardlog::{
    Batch, EntryId, Error, Groups, Log, Options, SnapshotMark,
    error::InvalidBatch,
    fs::{Dir, Fs, sim::SimFs},
    internal::layout::{segment_name, snapshot_name},
    repair::{self, ApplyOptions, RepairOptions},
};

fn options() -> Options {
    Options::new().segment_size(64 << 10).background(false)
}

/// Creates a log in term 2 with `count` entries of term 1, whose payloads are their indexes.
fn create(count: u64) -> (SimFs, Log) {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    log.save_term(2).unwrap();
    log.append_commands(1, (1..=count).map(|index| index.to_string())).unwrap();
    (fs, log)
}

fn open(fs: &SimFs) -> Log {
    Log::open_on(Arc::new(fs.clone()), options()).unwrap().0
}

fn snapshot(log: &Log, index: u64, term: u64) -> SnapshotMark {
    log.snapshots().begin(EntryId::new(index, term), b"").unwrap().commit().unwrap()
}

/// Deletes the marked snapshot, and returns the recovered log unless that is refused.
fn recover_without_snapshot(fs: &SimFs, log: Log) -> Option<Log> {
    let id = log.snapshot_mark().unwrap().id;
    log.close().unwrap();
    fs.remove_file(Dir::Snapshots, &snapshot_name(id.index, id.term));
    let to: Arc<dyn Fs> = Arc::new(SimFs::new(2));
    let recovered = repair::recover(fs, &to, &RepairOptions::default(), &options());
    let plan = repair::plan(fs, &RepairOptions::default()).unwrap();
    assert_eq!(plan.needs_recover(), recovered.is_ok(), "{recovered:?}");
    recovered.ok()?;
    hardlog::internal::unmark_copy(&*to).unwrap();
    Some(Log::open_on(to, options()).unwrap().0)
}

#[test]
fn a_late_snapshot_does_not_replace_the_one_that_the_log_follows() {
    let (fs, mut log) = create(10);
    let leaders = snapshot(&log, 50, 2);
    log.write(Batch::new().reset(51, Some(leaders.id)).mark_snapshot(leaders)).unwrap();
    let refused = log.mark_snapshot(snapshot(&log, 8, 1)).unwrap_err();
    let expected = InvalidBatch::OutdatedSnapshot { index: 8, current: 50, first: 51 };
    assert!(matches!(refused, Error::Invalid(found) if found == expected), "{refused}");
    log.close().unwrap();
    assert_eq!(open(&fs).snapshot_mark(), Some(leaders));
}

#[test]
fn a_late_snapshot_does_not_interrupt_an_installation() {
    for count in [10, 60] {
        let (_, mut log) = create(count);
        let late = snapshot(&log, 8, 1);
        log.mark_snapshot(snapshot(&log, 50, 2)).unwrap();
        let refused = log.mark_snapshot(late).unwrap_err();
        assert!(matches!(refused, Error::Invalid(InvalidBatch::OutdatedSnapshot { .. })));
        log.reset(9, Some(late.id)).unwrap();
        log.mark_snapshot(late).unwrap();
    }
}

#[test]
fn a_repair_marks_the_newer_snapshot_that_closes_a_gap() {
    for has_prev in [true, false] {
        let (fs, mut log) = create(10);
        let leaders = snapshot(&log, 50, 2);
        log.mark_snapshot(snapshot(&log, 8, 1)).unwrap();
        log.reset(51, has_prev.then_some(leaders.id)).unwrap();
        log.close().unwrap();
        let disk: Arc<dyn Fs> = Arc::new(fs.clone());
        let how = ApplyOptions { options: options(), ..ApplyOptions::default() };
        repair::apply(&disk, &RepairOptions::default(), &how).unwrap();
        let log = open(&fs);
        assert_eq!((log.snapshot_mark(), log.data_loss()), (Some(leaders), None));
    }
}

#[test]
fn no_snapshot_of_lost_entries_outlives_the_record_of_the_loss() {
    for way in ["log", "batch", "groups", "install"] {
        let (fs, mut log) = create(10);
        log.mark_snapshot(snapshot(&log, 10, 1)).unwrap();
        log.append_commands(1, ["cut here"]).unwrap();
        let lost = snapshot(&log, 11, 1);
        log.mark_snapshot(lost).unwrap();
        log.close().unwrap();
        let bytes = fs.read_file(Dir::Root, &segment_name(1)).unwrap();
        let at = bytes.windows(8).position(|found| found == b"cut here").unwrap();
        fs.write_file(Dir::Root, &segment_name(1), &bytes[..at | 1]);

        let (groups, _) = Groups::open_on(Arc::new(fs.clone()), options()).unwrap();
        let mut log = groups.default_log().unwrap();
        let mut batch = Batch::new();
        batch.acknowledge_loss();
        let result = match way {
            "log" => log.acknowledge_loss().map(drop),
            "batch" => groups.write([(&mut log, &batch)]).map(drop),
            "groups" => groups.acknowledge_loss(),
            _ => log.write(batch.reset(12, Some(lost.id)).mark_snapshot(lost)).map(drop),
        };
        result.unwrap();
        let is_in = |dir| fs.names(dir).contains(&snapshot_name(11, 1));
        assert_eq!(is_in(Dir::Snapshots), way == "install", "{way}");
        assert_eq!(is_in(Dir::Quarantine), way != "install", "{way}");
        log.snapshots().verify(log.snapshot_mark().unwrap().id).unwrap();
    }
}

/// Its id would match an entry that it has replaced, and that now stays in the log.
#[test]
fn no_snapshot_of_a_lost_installation_outlives_the_record_in_a_log_without_terms() {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    log.append_commands(0, ["replaced"; 5]).unwrap();
    let kept = snapshot(&log, 1, 0);
    log.mark_snapshot(kept).unwrap();
    log.append_commands(0, ["cut here"]).unwrap();
    let lost = snapshot(&log, 3, 0);
    log.write(Batch::new().reset(4, Some(lost.id)).mark_snapshot(lost)).unwrap();
    log.close().unwrap();
    let bytes = fs.read_file(Dir::Root, &segment_name(1)).unwrap();
    let at = bytes.windows(8).position(|found| found == b"cut here").unwrap();
    fs.write_file(Dir::Root, &segment_name(1), &bytes[..at | 1]);

    let (groups, _) = Groups::open_on(Arc::new(fs.clone()), options()).unwrap();
    groups.acknowledge_loss().unwrap();
    assert_eq!(fs.names(Dir::Snapshots), [snapshot_name(1, 0)]);
    assert!(fs.names(Dir::Quarantine).contains(&snapshot_name(3, 0)));
}

#[test]
fn a_log_that_is_trimmed_past_its_end_has_the_last_id_of_its_snapshot() {
    for order in [[0, 1], [1, 0], [0, 2], [2, 0]] {
        let (fs, mut log) = create(3);
        let mark = snapshot(&log, 10, 2);
        let mut steps = [Batch::new(), Batch::new(), Batch::new()];
        steps[0].mark_snapshot(mark);
        steps[1].trim_prefix(11);
        steps[2].reset(11, None);
        for at in order {
            log.write(&steps[at]).unwrap();
        }
        for _ in 0..3 {
            assert_eq!([log.last_id(), log.prev_id(), log.id_at(10).ok()], [Some(mark.id); 3]);
            log.close().unwrap();
            log = open(&fs);
        }
        log.append_commands(2, ["11", "12"]).unwrap();
        log.mark_snapshot(snapshot(&log, 12, 2)).unwrap();
        assert_eq!(log.prev_id(), Some(mark.id));
        log.rotate_now().unwrap();
        log.close().unwrap();
        assert_eq!(repair::plan(&fs, &RepairOptions::default()).unwrap().outcome.code(), 0);
        assert_eq!(open(&fs).prev_id(), Some(mark.id));
    }
}

#[test]
fn a_trim_does_not_install_a_snapshot_over_conflicting_entries() {
    let (_, mut log) = create(12);
    let mark = snapshot(&log, 10, 2);
    let refused = log.write(Batch::new().mark_snapshot(mark).trim_prefix(11)).unwrap_err();
    assert!(matches!(refused, Error::Invalid(InvalidBatch::ConflictingSnapshot(10))), "{refused}");
    let refused = log.write(Batch::new().trim_prefix(11).mark_snapshot(mark)).unwrap_err();
    assert!(matches!(refused, Error::Invalid(InvalidBatch::ConflictingSnapshot(10))), "{refused}");
    log.write(Batch::new().mark_snapshot(mark).reset(11, Some(mark.id))).unwrap();
}

#[test]
fn recover_replaces_a_lost_snapshot_with_an_older_state_and_the_trimmed_entries() {
    for (indexes, base) in [(&[80][..], None), (&[40, 80], Some(40)), (&[20, 40, 100], Some(40))] {
        let (fs, mut log) = create(100);
        for &index in indexes {
            let mark = snapshot(&log, index, 1);
            log.write(Batch::new().mark_snapshot(mark).trim_prefix(index + 1)).unwrap();
        }
        let log = recover_without_snapshot(&fs, log).unwrap();
        assert_eq!(log.snapshot_mark().map(|mark| mark.id.index), base);
        assert_eq!((Some(&log.hard_state().commit), log.data_loss()), (indexes.last(), None));
        for index in base.unwrap_or(0) + 1..=100 {
            assert_eq!(log.at(index).unwrap().payload, index.to_string());
        }
    }
}

#[test]
fn recover_does_not_revive_entries_that_an_installed_snapshot_has_replaced() {
    let (fs, mut log) = create(10);
    log.trim_prefix(11).unwrap();
    log.reset(11, Some(EntryId::new(10, 2))).unwrap();
    log.append_commands(2, ["11", "12"]).unwrap();
    let mark = snapshot(&log, 11, 2);
    log.write(Batch::new().mark_snapshot(mark).trim_prefix(12)).unwrap();
    assert!(recover_without_snapshot(&fs, log).is_none());
}
