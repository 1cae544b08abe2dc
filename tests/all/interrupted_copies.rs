//! Interrupts backups, recoveries and repairs at each call (`hardlog_tests::interrupted_copies`).
//! Negative controls omit one sync at a time, and must then find a failure.

mod races;

use std::sync::{Arc, Mutex};

use hardlog::{
    Entry, EntryId, HardState, Log,
    fs::{Dir, Fs, sim::SimFs},
};
use hardlog_effort::{budget, is_full};
use hardlog_tests::{
    crash::world::options,
    damage::{Damage, SampleLog},
    intercept::{Intercepted, Skip},
    interrupted_copies::{
        CopyStats, backed_up, interrupt_backup, interrupt_recovery, interrupt_truncation_backup,
    },
    repair::interrupt,
};

/// The first sync of a copy's directory is that of its mark.
const AFTER_MARK: u64 = 1;

/// A closed log with several segments and a marked snapshot.
fn several_segments() -> SimFs {
    let fs = SimFs::new(21);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    log.save_hard_state(HardState { term: 2, vote: Some(1), commit: 0 }).unwrap();
    for index in 1..=60 {
        log.append(&[Entry::new(index, 2, vec![7; 1500])]).unwrap();
        log.sync().unwrap();
    }
    let mut snapshot = log.snapshots().begin(EntryId::new(3, 2), b"about").unwrap();
    std::io::Write::write_all(&mut snapshot, &[5; 9000]).unwrap();
    let mark = snapshot.commit().unwrap();
    log.mark_snapshot(mark).unwrap();
    log.trim_prefix(4).unwrap();
    log.close().unwrap();
    fs
}

/// Adds a corrupt snapshot file, which a recovery quarantines.
fn with_corrupt_snapshot() -> SimFs {
    let fs = several_segments();
    fs.write_file(Dir::Snapshots, &hardlog::internal::layout::snapshot_name(2, 2), &[1; 300]);
    fs
}

fn wrap_fs(skip: Skip) -> impl Fn(&SimFs) -> Intercepted {
    move |disk| Intercepted::skipping(disk.clone(), skip)
}

/// Returns the syncs to omit. A quick run omits none, because it samples too few crash states to
/// detect that.
fn controls<const N: usize>(skips: [Skip; N]) -> impl Iterator<Item = Skip> {
    skips.into_iter().filter(|_| is_full())
}

fn assert_coverage(what: &str, seen: CopyStats) {
    let CopyStats { cuts, states, complete, refused } = seen;
    println!(
        "{what}: {cuts} interruptions, {states} states: {complete} complete, {refused} rejected"
    );
    assert!(complete > budget(0, 20) && refused > budget(0, 100), "{what}: {seen:?}");
}

#[test]
fn an_interrupted_backup_never_opens_as_a_shorter_log() {
    let from = several_segments();
    assert_coverage("backup", interrupt_backup(&from, &wrap_fs(Skip::Nothing)).unwrap());
    for skip in controls([
        Skip::File("", ".wal"),
        Skip::File("", ".part"),
        Skip::Names(Dir::Root, AFTER_MARK),
        Skip::Names(Dir::Root, AFTER_MARK + 1),
        Skip::Names(Dir::Snapshots, 0),
    ]) {
        let missed = interrupt_backup(&from, &wrap_fs(skip));
        println!("backup without {skip:?}: {missed:?}");
        assert!(missed.is_err(), "no failure without {skip:?}");
    }
}

#[test]
fn an_interrupted_recovery_is_rejected_or_complete() {
    let from = with_corrupt_snapshot();
    assert_coverage("recover", interrupt_recovery(&from, &wrap_fs(Skip::Nothing)).unwrap());
    for skip in controls([
        Skip::File("0000", ".wal"),
        Skip::File("copy-", ""),
        Skip::Names(Dir::Quarantine, 0),
        Skip::AllNames(Dir::Snapshots),
        Skip::Names(Dir::Root, AFTER_MARK),
    ]) {
        let missed = interrupt_recovery(&from, &wrap_fs(skip));
        println!("recover without {skip:?}: {missed:?}");
        assert!(missed.is_err(), "no failure without {skip:?}");
    }
}

fn corrupted(sample: &SampleLog) -> Damage {
    let segment = sample.files().iter().position(|(_, name)| name.ends_with(".wal")).unwrap();
    Damage::Bit(segment, sample.find_payload(segment, 12).unwrap(), 3)
}

/// Corrupts the newest snapshot, which is not marked yet.
fn bad_snapshot(sample: &SampleLog) -> Damage {
    let snapshot = sample.files().iter().rposition(|(_, name)| name.ends_with(".snap")).unwrap();
    Damage::Bit(snapshot, 500, 2)
}

#[test]
fn no_sync_of_a_repair_can_be_left_out() {
    let sample = SampleLog::new().unwrap();
    let damage = corrupted(&sample);
    interrupt(&sample, &damage, None, &wrap_fs(Skip::Nothing)).unwrap();
    for skip in controls([
        Skip::File("0000", ".wal"),
        Skip::File("", ".part"),
        Skip::Names(Dir::Quarantine, 0),
        Skip::Names(Dir::Root, 0),
    ]) {
        let missed = interrupt(&sample, &damage, None, &wrap_fs(skip));
        println!("repair without {skip:?}: {missed:?}");
        assert!(missed.is_err(), "no failure without {skip:?}");
    }
    let sample = SampleLog::with_another_snapshot().unwrap();
    let damage = bad_snapshot(&sample);
    interrupt(&sample, &damage, None, &wrap_fs(Skip::Nothing)).unwrap();
    // The open that ends a repair syncs this directory too.
    for skip in controls([Skip::AllNames(Dir::Snapshots)]) {
        let missed = interrupt(&sample, &damage, None, &wrap_fs(skip));
        println!("repair without {skip:?}: {missed:?}");
        assert!(missed.is_err(), "no failure without {skip:?}");
    }
}

#[test]
fn a_repair_deletes_nothing_until_its_backup_is_durable() {
    let sample = SampleLog::new().unwrap();
    let damage = corrupted(&sample);
    let states = backed_up(&sample, &damage, &wrap_fs(Skip::Nothing)).unwrap();
    println!("{states} states of a log and its backup");
    assert!(states > budget(0, 100), "{states}");
    for skip in controls([Skip::File("copy-", "")]) {
        let missed = backed_up(&sample, &damage, &wrap_fs(skip));
        assert!(missed.is_err(), "no failure without {skip:?}");
    }
    let from = several_segments();
    assert_coverage(
        "backup before truncation",
        interrupt_truncation_backup(&from, &wrap_fs(Skip::Nothing)).unwrap(),
    );
    for skip in controls([
        Skip::File("copy-", ""),
        Skip::Names(Dir::Root, AFTER_MARK),
        Skip::Names(Dir::Root, AFTER_MARK + 1),
        Skip::Names(Dir::Snapshots, 0),
    ]) {
        let missed = interrupt_truncation_backup(&from, &wrap_fs(skip));
        println!("backup before truncation without {skip:?}: {missed:?}");
        assert!(missed.is_err(), "no failure without {skip:?}");
    }
}

/// Returns the files of a killed node with `count` synced entries. One copy of the segment header is
/// corrupt. That is a lasting warning, for which a log in use is verified twice.
fn killed_with_warning(count: u64) -> SimFs {
    let fs = SimFs::new(22);
    let mut log = Log::create_on(Arc::new(fs.clone()), options().segment_size(1 << 20)).unwrap();
    log.save_vote(2, 1).unwrap();
    for index in 1..=count {
        log.append(&[Entry::new(index, 2, vec![7; 4000])]).unwrap();
        log.sync().unwrap();
    }
    let killed = fs.kill_image();
    killed.flip_bit(Dir::Root, &hardlog::internal::layout::segment_name(1), 20, 0);
    killed
}

/// An open moves the last batches to a segment that the backup may not have listed. It replaces a
/// small segment, and seals a larger one before its end.
#[test]
fn a_backup_is_complete_at_whichever_call_the_node_starts() {
    for count in [2, 90] {
        let original = killed_with_warning(count);
        let mut complete_count = 0;
        for start_at in 0.. {
            let fs = original.kill_image();
            let node = Arc::new(Mutex::new((0, Some(fs.lock().unwrap()))));
            let source = Intercepted::new(fs.clone(), {
                let node = Arc::clone(&node);
                move |_| {
                    let (calls, lock) = &mut *node.lock().unwrap();
                    if *calls == start_at {
                        *lock = None;
                        let options = options().segment_size(1 << 20);
                        Log::open_on(Arc::new(fs.clone()), options).unwrap().0.close().unwrap();
                        *lock = Some(fs.lock().unwrap());
                    }
                    *calls += 1;
                    Ok(())
                }
            });
            let copy = SimFs::new(23);
            let made = hardlog::backup::backup(&source, &copy, &mut |_| {});
            if made.is_ok_and(|made| made.report.outcome_as_copy().code() <= 1) {
                let (log, _) = Log::open_on(Arc::new(copy), options()).unwrap();
                let found = (log.last_log_index(), log.hard_state().term);
                assert_eq!(found, (Some(count), 2), "the node started at call {start_at}");
                complete_count += 1;
            }
            if node.lock().unwrap().0 <= start_at {
                assert_eq!(complete_count, start_at + 1, "some backups failed");
                break;
            }
        }
    }
}
