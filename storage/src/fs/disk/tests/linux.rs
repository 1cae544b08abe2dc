//! Linux-only tests. `/proc` serves as another mount, and exposes locks, processes and descriptors.

use super::{
    super::{dirs::DIR_FLAGS, lock::describe_self},
    *,
};

/// `/proc` stands in for another mount and for a file system that cannot sync directories.
#[test]
fn other_mounts_are_detected_and_an_unsyncable_parent_is_tolerated() {
    let (_dir, disk) = new_disk();
    let proc =
        rustix::fs::open("/proc", DIR_FLAGS | OFlags::CLOEXEC, Mode::empty()).unwrap().into();
    let [root, tmp] = [Dir::Root, Dir::Tmp].map(|dir| disk.dirs().get(dir).unwrap());
    assert!(system::is_cross_mount(&tmp, &proc) && !system::is_cross_mount(&tmp, &root));
    assert_eq!(rustix::fs::fsync(&proc), Err(Errno::INVAL));
    disk.dirs().sync_parent(Path::new("/proc/self"), false).unwrap();
    assert!(
        disk.dirs().sync_parent(Path::new("/proc/self"), true).is_err(),
        "the entry of a new directory must be synced"
    );
}

/// Files written under an unmounted mount point would be hidden once the disk is mounted again.
#[test]
fn a_sub_directory_does_not_move_to_another_disk_while_the_log_is_open() {
    let (dir, disk) = new_disk();
    let path = dir.path().join("log/snapshots");
    fs::remove_dir(&path).unwrap();
    symlink("/proc", &path).unwrap();
    let error = disk.create(Dir::Snapshots, "a").unwrap_err();
    assert!(error.to_string().starts_with("snapshots/ moved to another device"), "{error}");
}

/// A query must not make a concurrent attempt to acquire the lock fail.
#[test]
fn the_lock_state_is_queried_without_acquiring_it() {
    let (dir, disk) = new_disk();
    let path = dir.path().join("log/LOCK");
    let other = DiskFs::new(dir.path().join("log"));
    assert_eq!(other.lock_state(), LockState::Free);
    let lock = disk.lock().unwrap();
    assert_eq!(other.lock_state(), LockState::Held(describe_self(true).trim().to_owned()));
    // On a full disk, the holder cannot write its description.
    fs::write(&path, "").unwrap();
    let pid_only = LockState::Held(format!("process {}", std::process::id()));
    assert_eq!(other.lock_state(), pid_only);
    drop(lock);

    let mut child = std::process::Command::new("true").spawn().unwrap();
    child.wait().unwrap();
    let this_process = describe_self(true);
    let dead_holder = this_process
        .replace(&format!("process {} ", std::process::id()), &format!("process {} ", child.id()));
    fs::write(&path, &dead_holder).unwrap();
    assert_eq!(other.lock_state(), LockState::Stale(dead_holder.trim().to_owned()));
    // Without a record lock, nothing shows that the holder has ended.
    fs::write(&path, dead_holder.trim()).unwrap();
    assert_eq!(other.lock_state(), LockState::Unknown(dead_holder.trim().to_owned()));
    let elsewhere = "process 1 on the moon, since 1700000000 (seconds after 1970, UTC)";
    fs::write(&path, elsewhere).unwrap();
    assert_eq!(other.lock_state(), LockState::Unknown(elsewhere.to_owned()));
}

/// In another container, the holder's process ID belongs to a different process or to none.
#[test]
fn a_lock_is_visible_from_another_pid_namespace() {
    let (dir, disk) = new_disk();
    let path = dir.path().join("log/LOCK");
    let _lock = disk.lock().unwrap();
    let mut child = std::process::Command::new("true").spawn().unwrap();
    child.wait().unwrap();
    let (this_process, child_pid) = (std::process::id().to_string(), child.id().to_string());
    let text = fs::read_to_string(&path).unwrap().replacen(&this_process, &child_pid, 1);
    for text in [&*text, ""] {
        fs::write(&path, text).unwrap();
        let state = lock::classify(disk.dirs(), None, false);
        assert!(matches!(state, LockState::Held(_)), "{text:?}: {state:?}");
    }
}

/// Counts this process's descriptors for paths under `dir`.
fn descriptors(dir: &Path) -> usize {
    let links = fs::read_dir("/proc/self/fd").unwrap().flatten();
    links.filter(|link| fs::read_link(link.path()).is_ok_and(|to| to.starts_with(dir))).count()
}

#[test]
fn read_only_files_use_few_descriptors_and_none_when_idle() {
    let (dir, disk) = new_disk();
    let files: Vec<Arc<dyn File>> = (0..100_u8)
        .map(|n| {
            let file = disk.create(Dir::Root, &n.to_string()).unwrap();
            file.write_at(&[n; 9], 0).unwrap();
            file.rest(Dir::Root, &n.to_string());
            file
        })
        .collect();
    for _ in 0..2 {
        for (n, file) in (0..).zip(&files) {
            let mut bytes = [0; 9];
            assert_eq!(file.read_at(&mut bytes, 0).unwrap(), 9);
            assert_eq!(bytes, [n; 9]);
        }
        assert!(descriptors(dir.path()) <= file::OPEN_MAX + 1);
    }
    files[50].write_at(b"x", 0).unwrap();
    disk.close_idle();
    disk.close_idle();
    assert_eq!(descriptors(dir.path()), 2, "the root and the written file");
}

#[test]
fn an_evicted_file_is_reopened_or_reports_why_it_cannot_be() {
    let (dir, disk) = new_disk();
    let path = dir.path().join("log/a");
    fs::write(dir.path().join("another"), b"other").unwrap();
    let mut bytes = [0; 3];
    for held in [true, false] {
        let file = disk.create(Dir::Root, "a").unwrap();
        file.write_at(b"abc", 0).unwrap();
        file.rest(Dir::Root, "a");
        disk.close_idle();
        disk.close_idle();
        if held {
            file.hold().unwrap();
        }
        disk.unlink(Dir::Root, "a").unwrap();
        let read = file.read_at(&mut bytes, 0);
        if held {
            assert_eq!((read.unwrap(), &bytes), (3, b"abc"));
            continue;
        }
        assert_eq!(read.unwrap_err().kind(), ErrorKind::NotFound);
        fs::rename(dir.path().join("another"), &path).unwrap();
        let error = file.read_at(&mut bytes, 0).unwrap_err();
        assert_eq!(error.to_string(), "a: the file was replaced after it was opened");
    }
}

/// Returns the bytes that this thread has read from storage devices, if the kernel counts them.
fn bytes_read_from_devices() -> Option<u64> {
    let counters = fs::read_to_string("/proc/thread-self/io").ok()?;
    counters.lines().find_map(|line| line.strip_prefix("read_bytes: "))?.parse().ok()
}

#[test]
fn a_handle_that_bypasses_the_cache_reads_the_device_and_evicts_nothing() {
    const LEN: usize = 1 << 20;
    let (_dir, disk) = new_disk();
    let writer = disk.create(Dir::Root, "file").unwrap();
    let mut buf = vec![7; LEN];
    write_full(&*writer, &buf, 0).unwrap();
    writer.sync().unwrap();
    let mut reads_device = |read: &dyn Fn(&mut [u8]) -> io::Result<usize>| {
        let before = bytes_read_from_devices()?;
        read(&mut buf).ok()?;
        Some(bytes_read_from_devices()? - before >= LEN as u64)
    };
    let reader = disk.open(Dir::Root, "file", Access::Read).unwrap();
    if reads_device(&|buf| reader.read_direct(buf, 0)) != Some(true) {
        return eprintln!("skipped: the kernel counts no direct reads on this file system");
    }
    assert!(reader.bypass_cache());
    assert_eq!(reads_device(&|buf| reader.read_at(buf, 0)), Some(true));
    assert_eq!(reads_device(&|buf| writer.read_at(buf, 0)), Some(false));
}
