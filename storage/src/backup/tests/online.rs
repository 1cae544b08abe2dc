//! Backups that race with the writer, and backups whose result would not restore.
//!
//! The writer runs inside the backup's own file system calls, so every interleaving is forced.

use std::{any::Any, fmt, sync::Mutex, time::Duration};

use super::*;
use crate::{
    Batch, Class,
    fs::forward::forward,
    fs::{Access, DirEntry, File},
};

/// A store of two groups, of which every step deletes or recycles all earlier files.
struct Store {
    groups: Groups,
    logs: Vec<Log>,
    step: u64,
}

impl Store {
    /// With `many` false, the store holds a single log.
    fn new(fs: &SimFs, many: bool) -> Self {
        let options = options().snapshots_kept(1).reuse_files(2);
        let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
        let mut logs = vec![groups.default_log().unwrap()];
        logs.extend(many.then(|| groups.add(0).unwrap()));
        let mut store = Self { groups, logs, step: 0 };
        (0..3).for_each(|_| store.step());
        store
    }

    fn step(&mut self) {
        self.step += 1;
        if self.logs.len() > 1 {
            self.logs[1] = self.groups.add(self.step).unwrap();
            self.groups.remove(self.step - 1).unwrap();
        }
        for log in &mut self.logs {
            log.append_commands(1, ["covered by the snapshot"]).unwrap();
            let id = log.last_id().unwrap();
            let mut snapshot = log.snapshots().begin(id, b"").unwrap();
            snapshot.write_all(b"state").unwrap();
            let mark = snapshot.commit().unwrap();
            log.write(Batch::new().mark_snapshot(mark).trim_prefix(id.index + 1)).unwrap();
            log.append_commands(1, ["live"]).unwrap();
        }
        self.logs[0].rotate_now().unwrap();
        self.logs[0].reclaim().unwrap();
    }
}

/// The backup's view of a disk. It calls `hook` before each `list` and `open`.
struct Source<'a> {
    disk: &'a SimFs,
    /// False imitates a writer on another host, which sees no pins.
    pins: bool,
    hook: Mutex<&'a mut (dyn FnMut() + Send)>,
}

impl fmt::Debug for Source<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.disk.fmt(f)
    }
}

impl Fs for Source<'_> {
    fn list(&self, dir: Dir) -> io::Result<Vec<DirEntry>> {
        self.hook.lock().unwrap()();
        self.disk.list(dir)
    }
    fn open(&self, dir: Dir, name: &str, access: Access) -> io::Result<Arc<dyn File>> {
        assert_eq!(access, Access::Read);
        self.hook.lock().unwrap()();
        self.disk.open(dir, name, access)
    }
    fn pin(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        if self.pins { self.disk.pin() } else { Ok(Box::new(())) }
    }
    forward! { disk: root, lock_holder, free_space, random, now }
    fn make_dirs(&self) -> io::Result<()> {
        panic!("the source is read-only")
    }
    fn create(&self, _: Dir, _: &str) -> io::Result<Arc<dyn File>> {
        panic!("the source is read-only")
    }
    fn rename(&self, _: (Dir, &str), _: (Dir, &str)) -> io::Result<()> {
        panic!("the source is read-only")
    }
    fn unlink(&self, _: Dir, _: &str) -> io::Result<()> {
        panic!("the source is read-only")
    }
    fn sync_dir(&self, _: Dir) -> io::Result<()> {
        panic!("the source is read-only")
    }
    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        panic!("the source is read-only")
    }
}

/// Restores a backup of a [`Store`] and reads all of it.
fn assert_restores(copy: &SimFs, backup: &Backup) {
    assert!(backup.report.outcome().code() <= 1, "{}", backup.report);
    let target = SimFs::new(9);
    let restored = restore(copy, &target, &mut |_| {}).unwrap();
    assert_eq!(restored.files.len(), backup.files.len());
    assert!(restored.files.iter().all(|file| backup.files.contains(file)));
    // Without its marker, the copy must show no loss at all.
    crate::internal::unmark_copy(&target).unwrap();
    let (groups, report) = Groups::open_on(Arc::new(target), options()).unwrap();
    assert!(report.is_clean(), "{report}");
    let added = restored.report.added().map(|group| groups.get(group.key.unwrap()));
    let mut logs: Vec<Log> = added.map(Result::unwrap).collect();
    logs.push(groups.default_log().unwrap());
    assert!(logs.last().unwrap().next_log_index() >= 7, "entries synced before the backup");
    for log in logs {
        if let Some(mark) = log.snapshot_mark() {
            log.snapshots().verify(mark.id).unwrap();
        }
        (log.first_log_index()..log.next_log_index()).for_each(|i| drop(log.at(i).unwrap()));
    }
}

#[test]
fn a_backup_succeeds_while_the_writer_obsoletes_every_file_before_every_call() {
    for many in [false, true] {
        let (disk, to) = (SimFs::new(1), SimFs::new(2));
        let mut store = Store::new(&disk, many);
        let mut hook = || store.step();
        let source = Source { disk: &disk, pins: true, hook: Mutex::new(&mut hook) };
        assert_restores(&to, &backup(&source, &to, &mut |_| {}).unwrap());
        assert!(disk.names(Dir::Snapshots).len() > 10, "the pin kept obsolete files");
        store.logs[0].reclaim().unwrap();
        assert_eq!(disk.names(Dir::Snapshots).len(), store.logs.len());
        assert!(list_files(&disk).unwrap().segments.len() <= 4, "{:?}", disk.names(Dir::Root));
    }
}

#[test]
fn a_backup_succeeds_while_the_writer_fills_a_segment_to_its_last_page_before_every_call() {
    for many in [false, true] {
        let (disk, to) = (SimFs::new(1), SimFs::new(2));
        let mut store = Store::new(&disk, many);
        let mut hook = || {
            // Unlike entries, votes use the segment reserve.
            let log = &mut store.logs[0];
            let active = log.incarnation();
            while log.incarnation() == active {
                log.save_meta(0, Class::Promise, b"vote").unwrap();
                log.sync().unwrap();
            }
            store.step();
            // Each further attempt would have several times as many files to open.
            assert!(store.step < 500, "the backup keeps starting over");
        };
        let source = Source { disk: &disk, pins: true, hook: Mutex::new(&mut hook) };
        assert_restores(&to, &backup(&source, &to, &mut |_| {}).unwrap());
    }
}

#[test]
fn a_backup_starts_over_if_the_writer_ignores_the_pin_at_any_one_call() {
    for many in [false, true] {
        for racing_call in 1.. {
            let (disk, to) = (SimFs::new(1), SimFs::new(2));
            let (mut store, mut calls) = (Store::new(&disk, many), 0);
            let mut hook = || {
                calls += 1;
                if calls == racing_call {
                    (0..3).for_each(|_| store.step());
                }
            };
            let source = Source { disk: &disk, pins: false, hook: Mutex::new(&mut hook) };
            assert_restores(&to, &backup(&source, &to, &mut |_| {}).unwrap());
            if calls < racing_call {
                break;
            }
        }
    }
}

#[test]
fn a_writer_that_always_ignores_the_pin_causes_a_clear_error() {
    let (disk, to) = (SimFs::new(1), SimFs::new(2));
    let (mut store, mut hook) = (Store::new(&disk, false), || {});
    let source = Source { disk: &disk, pins: false, hook: Mutex::new(&mut hook) };
    let error = backup(&source, &to, &mut |_| store.step()).unwrap_err().to_string();
    assert!(error.contains("another host") && error.contains("disk is full"), "{error}");
    assert!(matches!(list_files(&to), Err(Error::NotALog { .. })));
}

fn backup_with_links(from: &SimFs, old: &SimFs, files: &[CopiedFile]) -> Backup {
    let to = SimFs::new(3);
    let link = |dir: Dir, name: &str| {
        to.write_file(dir, name, &old.read_file(dir, name).unwrap());
        Ok(())
    };
    let earlier = BaseBackup { fs: old, files, link: &link };
    let backup = backup_since(from, &to, Some(earlier), &mut |_| {}).unwrap();
    clean(&to);
    for file in &backup.files {
        assert_eq!(crc32fast::hash(&to.read_file(file.dir, &file.name).unwrap()), file.crc);
    }
    backup
}

#[test]
fn a_corrupt_file_of_the_earlier_backup_is_copied_again() {
    let (from, old) = (SimFs::new(1), SimFs::new(2));
    written(&from).close().unwrap();
    let files = backup(&from, &old, &mut |_| {}).unwrap().files;
    let shared = backup_with_links(&from, &old, &files).shared;
    for (dir, name, offset) in [
        (Dir::Root, segment_name(2), 20_000),
        // Unused space, which only the checksum of the whole file covers.
        (Dir::Root, segment_name(2), 32_000),
        (Dir::Snapshots, snapshot_name(20, 1), 9000),
    ] {
        let old = old.kill_image();
        old.flip_bit(dir, &name, offset, 0);
        assert_eq!(backup_with_links(&from, &old, &files).shared, shared - 1);
    }
}

#[test]
fn corruption_of_the_source_is_reported_and_not_inherited_once_it_is_repaired() {
    let (from, old) = (SimFs::new(1), SimFs::new(2));
    written(&from).close().unwrap();
    let flip = || from.flip_bit(Dir::Snapshots, &snapshot_name(20, 1), 9000, 0);
    flip();
    let damaged = backup(&from, &old, &mut |_| {}).unwrap();
    assert_eq!(damaged.report.outcome(), Outcome::Damaged);
    flip();
    assert_eq!(backup_with_links(&from, &old, &damaged.files).report.outcome(), Outcome::Clean);
}

#[test]
fn a_target_that_corrupts_the_copy_fails_the_backup() {
    let (from, to) = (SimFs::new(1), SimFs::new(2));
    written(&from).close().unwrap();
    let mut corrupt = |file: &CopiedFile| {
        if file.dir == Dir::Snapshots {
            to.flip_bit(file.dir, &file.name, 9000, 0);
        }
    };
    let error = backup(&from, &to, &mut corrupt).unwrap_err().to_string();
    assert!(error.contains("W501") && error.contains("target disk"), "{error}");
}

#[test]
fn a_file_of_the_earlier_backup_with_damage_beneath_its_cached_pages_is_copied_again() {
    let (from, old) = (SimFs::new(1), SimFs::new(2));
    written(&from).close().unwrap();
    let files = backup(&from, &old, &mut |_| {}).unwrap().files;
    let shared = backup_with_links(&from, &old, &files).shared;
    old.corrupt_below_cache(Dir::Root, &segment_name(2), 20_000);
    assert_eq!(backup_with_links(&from, &old, &files).shared, shared - 1);
}

#[test]
fn a_copy_that_is_intact_only_in_the_page_cache_fails_the_backup() {
    let (from, to) = (SimFs::new(1), SimFs::new(2));
    written(&from).close().unwrap();
    let mut corrupt = |file: &CopiedFile| {
        if file.dir == Dir::Snapshots {
            to.corrupt_below_cache(file.dir, &file.name, 9000);
        }
    };
    let error = backup(&from, &to, &mut corrupt).unwrap_err().to_string();
    assert!(error.contains("W501") && error.contains("target disk"), "{error}");
}

#[test]
fn a_backup_says_if_it_was_verified_through_the_page_cache() {
    let from = SimFs::new(1);
    written(&from).close().unwrap();
    assert!(!backup(&from, &SimFs::new(2), &mut |_| {}).unwrap().report.cached);
    let to = SimFs::new(3);
    to.disable_cache_bypass();
    let report = backup(&from, &to, &mut |_| {}).unwrap().report;
    assert!(report.cached && report.outcome() == Outcome::Clean, "{report}");
}

#[test]
fn a_backup_rescues_the_cached_copy_of_a_damaged_sector() {
    let (from, to) = (SimFs::new(1), SimFs::new(2));
    written(&from).close().unwrap();
    from.corrupt_below_cache(Dir::Root, &segment_name(2), 20_000);
    verify(&from, VerifyOptions::new(), &mut |_| {}).unwrap();
    backup(&from, &to, &mut |_| {}).unwrap();
    clean(&to);
}
