//! A large file is freed in steps, unless something still uses it.

use std::sync::{Arc, Mutex};

use super::{active_id, create, options};
use crate::{
    Entry, Groups, Log, Options, StoreSize,
    backup::backup,
    fs::{
        Access, Dir, File, Fs,
        sim::{Call, EIO, Effect, Fault, Model, Rng, SimFs, When},
    },
    inspect::Outcome,
    layout::segment_name,
    segment::deleted::FREE_STEP,
};

const PAYLOAD_LEN: usize = 256 << 10;

fn large_options() -> Options {
    options().segment_size(3 * FREE_STEP).reuse_files(0).recent_max(4096)
}

fn payload(index: u64) -> Vec<u8> {
    vec![index.to_le_bytes()[0]; PAYLOAD_LEN]
}

/// Appends until the second segment has an entry.
fn fill_first_segment(log: &mut Log) {
    while active_id(log) == 1 {
        let next = log.next_log_index();
        log.append(&[Entry::new(next, 1, payload(next))]).unwrap();
        log.sync().unwrap();
    }
}

/// Trims all entries but the last, and deletes the first segment as the background worker would.
/// Without a worker, the writer would delete it at once, under its lock.
fn trim(log: &mut Log) {
    let hold = log.wal().hold();
    super::trim(log);
    drop(hold);
    log.wal().deleter.delete_obsolete();
}

/// What else refers to the first segment when it is deleted.
#[derive(Clone, Copy, Debug, PartialEq)]
enum User {
    Nothing,
    Iterator,
    HardLink,
    Hold,
}

#[test]
fn a_deleted_segment_is_shortened_only_if_nothing_uses_it() {
    for user in [User::Nothing, User::Iterator, User::HardLink, User::Hold] {
        let fs = SimFs::new(1);
        let groups = Groups::create_on(Arc::new(fs.clone()), large_options()).unwrap();
        let mut log = groups.default_log().unwrap();
        fill_first_segment(&mut log);
        let name = segment_name(1);
        let entries = (user == User::Iterator).then(|| log.entries(3..5, u64::MAX));
        let _hold = (user == User::Hold).then(|| groups.hold());
        if user == User::HardLink {
            fs.link((Dir::Root, &name), (Dir::Quarantine, "copy")).unwrap();
        }
        // The log does not know about this handle, so the test can watch the file through it.
        let file = fs.open(Dir::Root, &name, Access::Read).unwrap();
        let len = file.len().unwrap();
        assert!(len > 2 * FREE_STEP);
        trim(&mut log);
        assert_eq!(fs.names(Dir::Root).contains(&name), user == User::Hold, "{user:?}");
        assert!(!fs.names(Dir::Tmp).iter().any(|it| it.ends_with(&name)), "{user:?}");
        let expected = if user == User::Nothing { 0 } else { len };
        assert_eq!(file.len().unwrap(), expected, "{user:?}");
        for (entry, index) in entries.into_iter().flatten().zip(3..5) {
            assert!(entry.unwrap().payload == payload(index));
        }
        assert_eq!(file.len().unwrap() == 0, matches!(user, User::Nothing | User::Iterator));
    }
}

/// The open handles simulate a backup or an export that is stuck.
#[test]
fn open_files_of_another_process_do_not_fill_the_promised_space() {
    for (group_count, reuse_files) in [(0, 0), (0, 2), (4, 0), (4, 2)] {
        let fs = SimFs::new(1);
        let options = || options().segment_size(256 << 10).reuse_files(reuse_files);
        let size = StoreSize { live_bytes: 512 << 10, group_count, slot_bytes: 0 };
        fs.set_capacity(Some(options().space_needed(size)));
        let mut files = std::collections::BTreeMap::<u64, Arc<dyn File>>::new();
        for life in 0..4 {
            let _pin = (life >= 2).then(|| fs.pin().unwrap());
            let options = options().create_if_missing(true);
            let (groups, _) = Groups::open_on(Arc::new(fs.clone()), options).unwrap();
            let mut log = match group_count {
                0 => groups.default_log().unwrap(),
                _ if life == 0 => groups.add(1).unwrap(),
                _ => groups.get(1).unwrap(),
            };
            for _ in 0..400 {
                log.trim_prefix(log.next_log_index().saturating_sub(40)).unwrap();
                let appended = log.append_commands(1, [vec![7; 10_000]]).and_then(|_| log.sync());
                let is_kept = |it: &dyn File| it.is_deleted().unwrap() && it.len().unwrap() > 0;
                let kept: Vec<_> =
                    files.iter().filter(|it| is_kept(&**it.1)).map(|it| it.0).collect();
                let what = format!("{group_count} groups, {reuse_files} files, open {life}");
                assert!(appended.is_ok() && kept.is_empty(), "{what}: {appended:?}, {kept:?}");
                let id = active_id(&log);
                files.insert(id, fs.open(Dir::Root, &segment_name(id), Access::Read).unwrap());
            }
        }
    }
}

/// A mapped payload outlives its segment's reader, and would fault on a shortened file.
#[cfg(target_pointer_width = "64")]
#[test]
fn a_mapped_payload_stays_readable_after_its_segment_is_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let options = large_options().read_mode(crate::options::ReadMode::Mapped);
    let mut log = Log::create(dir.path().join("log"), options).unwrap();
    fill_first_segment(&mut log);
    let oldest = log.wal().sealed_segments().remove(0);
    log.wal().scrub(&oldest, u64::MAX).unwrap();
    assert!(oldest.mapped().is_some());
    drop(oldest);
    let index = 2 * FREE_STEP / PAYLOAD_LEN as u64;
    let mapped = log.at(index).unwrap().payload;
    trim(&mut log);
    assert!(!dir.path().join("log").join(segment_name(1)).exists());
    assert!(mapped == payload(index));
}

#[cfg(target_os = "linux")]
#[test]
fn readers_of_a_closed_log_find_no_damage_after_a_later_deletion() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = Log::create(dir.path().join("log"), large_options()).unwrap();
    fill_first_segment(&mut log);
    let mut entries = log.entries(3..40, u64::MAX);
    entries.next().unwrap().unwrap();
    log.close().unwrap();
    let fs = crate::fs::DiskFs::new(dir.path().join("log"));
    let open = || fs.open(Dir::Tmp, "mapped", Access::ReadWrite).unwrap();
    trim(&mut Log::open(dir.path().join("log"), large_options()).unwrap().0);
    assert!(entries.filter_map(Result::err).all(|error| error.is_not_found()));

    fs.create(Dir::Tmp, "mapped").unwrap().allocate(4096).unwrap();
    // The first handle simulates another process.
    let (mapped, file) = (open().map().unwrap(), open());
    fs.unlink(Dir::Tmp, "mapped").unwrap();
    assert!(!file.is_deleted().unwrap());
    drop(mapped);
    // A process that another test starts can briefly inherit the lock.
    while !file.is_deleted().unwrap() {
        std::thread::yield_now();
    }
}

#[test]
fn a_power_cut_during_the_steps_leaves_no_shortened_segment() {
    let fs = SimFs::new(1);
    let mut log = create(&fs, large_options());
    fill_first_segment(&mut log);
    let last = log.last_log_index().unwrap();
    let name = segment_name(1);
    let len = fs.read_file(Dir::Root, &name).unwrap().len();
    let images = Arc::new(Mutex::new(Vec::new()));
    let (found, trimmed_name) = (Arc::clone(&images), name.clone());
    fs.on_step(move |fs, step| {
        if step.call == Call::Sync && step.name.ends_with(&trimmed_name) {
            let mut rng = Rng::new(step.number);
            found.lock().unwrap().extend(fs.crash_images(Model::Strict, 4, &mut rng));
        }
    });
    trim(&mut log);
    fs.clear_hook();
    let images = std::mem::take(&mut *images.lock().unwrap());
    assert!(images.len() >= 2);
    for image in images {
        let disk = image.fs;
        assert!(disk.read_file(Dir::Root, &name).is_none_or(|bytes| bytes.len() == len));
        let (log, _) = Log::open_on(Arc::new(disk), large_options()).unwrap();
        assert!(log.at(last).unwrap().payload == payload(last));
    }
}

#[test]
fn a_backup_during_the_steps_is_complete() {
    let fs = SimFs::new(1);
    let mut log = create(&fs, large_options());
    fill_first_segment(&mut log);
    let last = log.last_log_index().unwrap();
    let copies = Arc::new(Mutex::new(Vec::new()));
    let found = Arc::clone(&copies);
    fs.on_step(move |fs, step| {
        if step.call == Call::Sync && step.name.ends_with(&segment_name(1)) {
            let copy = SimFs::new(2);
            let report = backup(fs, &copy, &mut |_| {}).unwrap().report;
            assert_eq!(report.outcome(), Outcome::Clean);
            found.lock().unwrap().push(copy);
        }
    });
    trim(&mut log);
    fs.clear_hook();
    let copies = std::mem::take(&mut *copies.lock().unwrap());
    assert!(copies.len() >= 2);
    for copy in copies {
        let (log, _) = Log::open_on(Arc::new(copy), large_options()).unwrap();
        assert!(log.at(last).unwrap().payload == payload(last));
    }
}

#[test]
fn a_failed_step_deletes_the_file_at_once() {
    for call in [Call::SyncDir, Call::Allocate] {
        let fs = SimFs::new(1);
        let mut log = create(&fs, large_options());
        fill_first_segment(&mut log);
        let name = segment_name(1);
        let file = fs.open(Dir::Root, &name, Access::Read).unwrap();
        let len = file.len().unwrap();
        let hold = log.wal().hold();
        super::trim(&mut log);
        drop(hold);
        fs.inject(Fault::once(When::Kind(call, fs.count(call)), Effect::Fail(EIO)));
        log.wal().deleter.delete_segments(|_| true);
        let names = [fs.names(Dir::Root), fs.names(Dir::Tmp)].concat();
        assert!(!names.iter().any(|it| it.ends_with(&name)), "{call:?}");
        assert_eq!(file.len().unwrap(), if call == Call::SyncDir { len } else { 0 });
        log.append_commands(1, ["next"]).unwrap();
        log.sync().unwrap();
    }
}
