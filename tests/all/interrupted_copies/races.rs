//! A writer that ignores the pin moves synced batches to a new segment, and cuts them off the old
//! one. That happens before each call of the backup in turn, which must still be complete.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use hardlog::{
    Groups, Log, Options,
    backup::backup,
    fs::{Dir, Fs, sim::SimFs},
    inspect::{Role, VerifyOptions, verify},
    internal::layout::{index_name, segment_name},
};
use hardlog_tests::intercept::{CallKind, Intercepted};

const KEY: u64 = 1;
/// The entries of [`KEY`] that are synced before the backup.
const ENTRY_COUNT: u64 = 12;

type Race = Box<dyn FnOnce() -> Option<Groups> + Send>;

fn options() -> Options {
    Options::new().segment_size(256 << 10).manual_worker(true)
}

fn create(disk: &SimFs) -> Groups {
    let groups = Groups::create_on(Arc::new(disk.clone()), options()).unwrap();
    groups.add_all(1..=20).unwrap();
    groups
}

fn append_and_sync(log: &mut Log, len: usize) {
    for _ in 0..ENTRY_COUNT {
        log.append_commands(1, [vec![7; len]]).unwrap();
    }
    log.sync().unwrap();
}

/// Shortens the newest sealed segment as far as the format allows.
fn shorten_sealed(disk: &SimFs) {
    let report = verify(disk, VerifyOptions::new().quick(true), &mut |_| {}).unwrap();
    let sealed = report.segments.iter().rfind(|segment| segment.role == Role::Sealed).unwrap();
    let len = (sealed.end + 4096).next_multiple_of(4096);
    disk.truncate_file(Dir::Root, &segment_name(sealed.id), len);
}

fn assert_complete(source: &dyn Fs, what: &str) {
    let target = SimFs::new(2);
    let made = backup(source, &target, &mut |_| {}).unwrap_or_else(|e| panic!("{what}: {e}"));
    assert!(made.report.outcome_as_copy().code() <= 1, "{what}: {}", made.report);
    let (groups, _) = Groups::open_on(Arc::new(target), options()).unwrap();
    assert_eq!(groups.get(KEY).unwrap().next_log_index(), ENTRY_COUNT + 1, "{what}");
}

/// Backs up the disk that `prepare` returns, once for each call before which its race can run.
fn race_at_each_call(prepare: impl Fn() -> (SimFs, Race)) {
    for racing_call in 0.. {
        let (disk, race) = prepare();
        let race = Mutex::new(Some(race));
        let opened = Mutex::new(None);
        let calls = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&calls);
        let source = Intercepted::new(disk, move |_| {
            if counter.fetch_add(1, Relaxed) == racing_call {
                *opened.lock().unwrap() = race.lock().unwrap().take().unwrap()();
            }
            Ok(())
        });
        assert_complete(&source, &format!("call {racing_call}"));
        if calls.load(Relaxed) <= racing_call {
            break;
        }
    }
}

#[test]
fn a_backup_is_complete_if_a_rotation_moves_synced_batches_during_it() {
    race_at_each_call(|| {
        let disk = SimFs::new(1);
        let groups = create(&disk);
        let mut log = groups.get(KEY).unwrap();
        // The batch reaches into the last block, so a failure moves all of it.
        log.append_commands(1, (0..ENTRY_COUNT).map(|_| vec![7; 1000])).unwrap();
        log.sync().unwrap();
        let writers_disk = disk.clone();
        let race = move || {
            log.rotate_after_failure().unwrap();
            shorten_sealed(&writers_disk);
            Some(groups)
        };
        (disk, Box::new(race))
    });
}

/// The backup finds the log closed, so it copies the newest segment up to the end of the file.
#[test]
fn a_backup_is_complete_if_the_log_is_opened_during_it() {
    race_at_each_call(|| {
        let disk = SimFs::new(1);
        let groups = create(&disk);
        // An open replaces a small segment, but seals this one.
        let mut other = groups.get(KEY + 1).unwrap();
        append_and_sync(&mut other, 12_000);
        append_and_sync(&mut groups.get(KEY).unwrap(), 1000);
        let disk = disk.kill_image();
        let writers_disk = disk.clone();
        let race = move || {
            let (groups, _) = Groups::open_on(Arc::new(writers_disk.clone()), options()).unwrap();
            shorten_sealed(&writers_disk);
            Some(groups)
        };
        (disk, Box::new(race))
    });
}

/// A listing is not atomic, and can miss both the segment that an open replaces and the new one.
#[test]
fn a_backup_is_complete_if_its_listing_misses_the_newest_segment() {
    let disk = SimFs::new(1);
    let groups = create(&disk);
    let mut log = groups.get(KEY).unwrap();
    // With its predecessor, the segment that seems to be the newest causes no finding.
    append_and_sync(&mut groups.get(KEY + 1).unwrap(), 10);
    log.rotate_now().unwrap();
    let sealed = log.incarnation();
    log.rotate_now().unwrap();
    append_and_sync(&mut log, 10);
    drop(log);
    groups.close().unwrap();
    let (groups, _) = Groups::open_on(Arc::new(disk.clone()), options()).unwrap();
    let newest = segment_name(groups.get(KEY).unwrap().incarnation());
    assert!(!disk.names(Dir::Root).contains(&segment_name(sealed + 1)), "it was not replaced");
    // A full disk may have had no room for the index file, which shows that a successor exists.
    let _ = disk.unlink(Dir::Root, &index_name(sealed));
    disk.rename((Dir::Root, &newest), (Dir::Tmp, "unlisted")).unwrap();
    let source = Intercepted::new(disk.clone(), move |kind| {
        if kind == CallKind::Read {
            let _ = disk.rename((Dir::Tmp, "unlisted"), (Dir::Root, &newest));
        }
        Ok(())
    });
    assert_complete(&source, "a late listing");
}
