//! Tests the Unix backend against the operating system, including the cases it must reject.

use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

use bytes::Bytes;
use rustix::fs::OFlags;

use super::{
    allocate::allocate,
    file::{nofollow_error, regular},
    retry_on_eintr, *,
};
use crate::fs::{holder::HOLDER_LEN_MAX, write_full};

mod group_access;
#[cfg(target_os = "linux")]
mod linux;
mod standard_streams;

fn new_disk() -> (tempfile::TempDir, DiskFs) {
    let dir = tempfile::tempdir().unwrap();
    let disk = DiskFs::new(dir.path().join("log"));
    disk.make_dirs().unwrap();
    (dir, disk)
}

fn names(disk: &DiskFs, dir: Dir) -> Vec<String> {
    let mut names: Vec<_> = disk.list(dir).unwrap().into_iter().map(|found| found.name).collect();
    names.sort();
    names
}

#[test]
fn a_missing_directory_is_no_error_before_it_is_used() {
    let dir = tempfile::tempdir().unwrap();
    let disk = DiskFs::new(dir.path().join("a/b/log"));
    assert_eq!(disk.list(Dir::Root).unwrap_err().kind(), ErrorKind::NotFound);
    assert_eq!(disk.lock().map(drop).unwrap_err().kind(), ErrorKind::NotFound);
    disk.make_dirs().unwrap();
    disk.make_dirs().unwrap();
    assert_eq!(names(&disk, Dir::Root), ["quarantine", "snapshots", "tmp"]);
    assert!(disk.list(Dir::Root).unwrap().iter().all(|found| found.kind == Kind::Directory));
}

#[test]
fn modes_are_0700_and_0600() {
    let (dir, disk) = new_disk();
    disk.create(Dir::Tmp, "file").unwrap();
    let _lock = disk.lock().unwrap();
    let mode = |path: &str| {
        let path = dir.path().join("log").join(path);
        fs::metadata(path).unwrap().permissions().mode() & 0o7777
    };
    assert_eq!((mode(""), mode("tmp"), mode("snapshots"), mode("quarantine")), {
        (0o700, 0o700, 0o700, 0o700)
    });
    assert_eq!((mode("tmp/file"), mode("LOCK")), (0o600, 0o600));
}

#[test]
fn a_directory_with_wider_permissions_is_accepted() {
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    DiskFs::new(dir.path()).make_dirs().unwrap();
}

#[test]
fn a_relative_root_and_a_symlinked_root_work() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("real")).unwrap();
    symlink(dir.path().join("real"), dir.path().join("link")).unwrap();
    let disk = DiskFs::new(dir.path().join("link"));
    disk.make_dirs().unwrap();
    assert!(dir.path().join("real/tmp").is_dir());
    // A relative path of one part has the empty path as its parent.
    disk.dirs().sync_parent(Path::new("."), false).unwrap();
}

/// A log directory with `elsewhere/` beside it.
fn with_elsewhere() -> (tempfile::TempDir, DiskFs) {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("elsewhere")).unwrap();
    fs::create_dir(dir.path().join("log")).unwrap();
    let disk = DiskFs::new(dir.path().join("log"));
    (dir, disk)
}

/// An operator keeps the snapshots on a larger disk.
#[test]
fn snapshots_and_quarantine_may_be_symlinks() {
    for sub in [Dir::Snapshots, Dir::Quarantine] {
        let (dir, disk) = with_elsewhere();
        symlink("../elsewhere", dir.path().join("log").join(sub.name())).unwrap();
        disk.make_dirs().unwrap();
        disk.create(sub, "file").unwrap();
        disk.sync_dir(sub).unwrap();
        assert!(dir.path().join("elsewhere/file").is_file());
        assert!(disk.free_space_in(sub).unwrap() > 0);
        let found = disk.list(Dir::Root).unwrap();
        assert!(found.iter().all(|found| found.kind == Kind::Directory), "{found:?}");
    }
}

/// Every open empties `tmp/`, so it must not be a link to a directory with other files.
#[test]
fn a_symlinked_tmp_is_refused() {
    let (dir, disk) = with_elsewhere();
    symlink("../elsewhere", dir.path().join("log/tmp")).unwrap();
    let error = disk.make_dirs().unwrap_err();
    assert!(error.to_string().starts_with("tmp/ is a symlink or a file"), "{error}");
    assert!(disk.create(Dir::Tmp, "file").is_err());
    assert_eq!(fs::read_dir(dir.path().join("elsewhere")).unwrap().count(), 0);
}

/// If the snapshot disk is not mounted, the log must not appear to have no snapshots.
#[test]
fn an_invalid_subdirectory_is_described_in_the_error() {
    type Setup = fn(&Path);
    let cases: [(&str, Setup); 3] = [
        ("snapshots/ is a dangling symlink: check that its disk is mounted", |at| {
            symlink("nowhere", at).unwrap()
        }),
        ("snapshots/ is a symlink loop", |at| symlink("snapshots", at).unwrap()),
        ("snapshots/ is neither a directory nor a symlink to one", |at| fs::write(at, "").unwrap()),
    ];
    for (expected, setup) in cases {
        let (dir, disk) = with_elsewhere();
        setup(&dir.path().join("log/snapshots"));
        for error in [disk.make_dirs().unwrap_err(), disk.list(Dir::Snapshots).unwrap_err()] {
            assert_eq!((error.kind(), &*error.to_string()), (ErrorKind::NotADirectory, expected));
        }
    }
}

/// A cleanup job may delete a subdirectory, or a restore may replace it.
#[test]
fn a_removed_or_replaced_subdirectory_keeps_working() {
    let (dir, disk) = new_disk();
    let [tmp, snapshots] = ["tmp", "snapshots"].map(|name| dir.path().join("log").join(name));
    fs::remove_dir(&tmp).unwrap();
    assert_eq!(disk.list(Dir::Tmp).unwrap_err().kind(), ErrorKind::NotFound);
    disk.create(Dir::Tmp, "a").unwrap();
    fs::remove_dir(&snapshots).unwrap();
    disk.rename((Dir::Tmp, "a"), (Dir::Snapshots, "a")).unwrap();
    disk.sync_dir(Dir::Snapshots).unwrap();
    fs::rename(&snapshots, dir.path().join("old")).unwrap();
    fs::create_dir(&snapshots).unwrap();
    assert_eq!(names(&disk, Dir::Snapshots), [""; 0]);
    disk.create(Dir::Snapshots, "b").unwrap();
    assert!(snapshots.join("b").is_file() && dir.path().join("old/a").is_file());
}

/// Runs `mkfifo`, because rustix has no such call on macOS.
fn make_pipe(path: &Path) {
    assert!(std::process::Command::new("mkfifo").arg(path).status().unwrap().success());
}

#[test]
fn symlinks_pipes_sockets_and_directories_are_listed_but_never_opened() {
    let (dir, disk) = new_disk();
    let root = dir.path().join("log");
    fs::write(dir.path().join("target"), b"x").unwrap();
    symlink("../target", root.join("link")).unwrap();
    symlink("nowhere", root.join("dangling")).unwrap();
    make_pipe(&root.join("pipe"));
    let _socket = std::os::unix::net::UnixListener::bind(root.join("socket")).unwrap();
    let mut names = vec!["link", "dangling", "pipe", "socket", "tmp"];
    // Only root can create a device node. This one is the null device.
    let mut make = std::process::Command::new("mknod");
    make.arg(root.join("device")).args(["c", "1", "3"]);
    if make.output().is_ok_and(|output| output.status.success()) {
        names.push("device");
    }
    for name in names {
        for access in [Access::Read, Access::ReadWrite] {
            let error = disk.open(Dir::Root, name, access).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidInput, "{name} {error}");
        }
        let kind = disk.list(Dir::Root).unwrap().into_iter().find(|found| found.name == name);
        let expected = if name == "tmp" { Kind::Directory } else { Kind::Other };
        assert_eq!(kind.unwrap().kind, expected, "{name}");
        assert_eq!(
            disk.create(Dir::Root, name).unwrap_err().kind(),
            ErrorKind::AlreadyExists,
            "{name}"
        );
    }
}

#[test]
fn the_check_after_the_open_rejects_non_regular_files() {
    let (dir, _) = new_disk();
    let path = dir.path().join("pipe");
    make_pipe(&path);
    let flags = OFlags::RDWR | OFlags::NONBLOCK;
    let fd = rustix::fs::open(&path, flags, Mode::empty()).unwrap();
    assert_eq!(regular(fd.into()).unwrap_err().kind(), ErrorKind::InvalidInput);
    symlink("pipe", dir.path().join("link")).unwrap();
    let errno = rustix::fs::open(dir.path().join("link"), flags | OFlags::NOFOLLOW, Mode::empty());
    assert_eq!(nofollow_error(errno.unwrap_err()).kind(), ErrorKind::InvalidInput);
}

#[test]
fn a_lock_that_is_a_pipe_or_a_symlink_is_refused() {
    for symlinked in [true, false] {
        let (dir, disk) = new_disk();
        let path = dir.path().join("log/LOCK");
        if symlinked {
            symlink("elsewhere", &path).unwrap();
        } else {
            make_pipe(&path);
        }
        assert_eq!(disk.lock().map(drop).unwrap_err().kind(), ErrorKind::InvalidInput);
        assert_eq!(disk.lock_holder(), None);
    }
}

#[test]
fn the_lock_is_exclusive_and_its_text_is_cleared_on_release() {
    let (dir, disk) = new_disk();
    let other = DiskFs::new(dir.path().join("log"));
    assert_eq!(disk.lock_holder(), None);
    let lock = disk.lock().unwrap();
    for second in [&disk, &other] {
        assert_eq!(second.lock().map(drop).unwrap_err().kind(), ErrorKind::WouldBlock);
    }
    let text = other.lock_holder().unwrap();
    fs::remove_file(dir.path().join("log/LOCK")).unwrap();
    #[cfg(target_os = "linux")]
    assert!(other.lock_state().is_held());
    for second in [&disk, &other] {
        let error = second.lock().map(drop).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::WouldBlock, "still locked after LOCK was deleted");
    }
    assert!(text.starts_with(&format!("process {} on ", std::process::id())), "{text}");
    drop(lock);
    assert_eq!(other.lock_holder(), None);
    other.lock().unwrap();
}

/// Duplicates the lock's descriptors, as a child process does between fork and exec.
fn copies(lock: &DirLock) -> (fs::File, fs::File) {
    (lock.file.as_ref().unwrap().try_clone().unwrap(), lock.root.try_clone().unwrap())
}

/// An application may close and reopen its log while it spawns other programs.
#[test]
fn a_child_that_still_has_copies_of_the_handles_keeps_nothing_locked() {
    let (dir, disk) = new_disk();
    let other = DiskFs::new(dir.path().join("log"));
    let lock = disk.lock().unwrap();
    let _child = copies(lock.downcast_ref().unwrap());
    drop(lock);
    assert_eq!(other.lock_state(), LockState::Free);
    other.lock().unwrap();
}

#[test]
fn a_child_that_drops_its_copy_releases_nothing() {
    let (dir, disk) = new_disk();
    let other = DiskFs::new(dir.path().join("log"));
    let mut lock = disk.lock().unwrap().downcast::<DirLock>().unwrap();
    let _parent = copies(&lock);
    lock.process += 1;
    drop(lock);
    assert_eq!(other.lock().map(drop).unwrap_err().kind(), ErrorKind::WouldBlock);
    assert!(matches!(other.lock_state(), LockState::Held(_)));
}

#[test]
fn an_oversized_lock_file_is_read_only_up_to_the_limit() {
    let (dir, disk) = new_disk();
    fs::write(dir.path().join("log/LOCK"), vec![b'x'; 1 << 20]).unwrap();
    assert_eq!(disk.lock_holder().unwrap().len(), HOLDER_LEN_MAX);
}

#[test]
fn names_that_escape_the_directory_are_rejected() {
    let (_dir, disk) = new_disk();
    for name in ["", ".", "..", "a/b", "/etc/passwd", "../log/LOCK", "a\0b"] {
        let errors = [
            disk.open(Dir::Root, name, Access::Read).map(drop),
            disk.create(Dir::Root, name).map(drop),
            disk.unlink(Dir::Root, name),
            disk.rename((Dir::Root, name), (Dir::Root, "x")),
            disk.rename((Dir::Root, "x"), (Dir::Root, name)),
        ];
        for error in errors {
            assert_eq!(error.unwrap_err().kind(), ErrorKind::InvalidInput, "{name:?}");
        }
    }
}

#[test]
fn a_mapping_outlives_the_file_name_and_the_handle() {
    let (_dir, disk) = new_disk();
    let file = disk.create(Dir::Root, "file").unwrap();
    assert_eq!(file.map().unwrap().unwrap(), Bytes::new());
    write_full(&*file, &[7; 10_000], 0).unwrap();
    let slice = file.map().unwrap().unwrap().slice(9_990..);
    drop(file);
    disk.unlink(Dir::Root, "file").unwrap();
    assert_eq!(slice, [7; 10][..]);
}

#[test]
fn allocated_space_is_reserved() {
    let (dir, disk) = new_disk();
    let file = disk.create(Dir::Root, "file").unwrap();
    file.write_at(b"abc", 0).unwrap();
    file.allocate(1 << 16).unwrap();
    // A sparse file would have fewer blocks. Tolerate file systems that cannot preallocate.
    let blocks = fs::metadata(dir.path().join("log/file")).unwrap().blocks();
    assert!(blocks >= (1 << 16) / 512 || blocks == 8, "{blocks} blocks");
}

/// Covers the error codes of Linux, macOS, FreeBSD with ZFS, and old kernels.
#[test]
fn unsupported_preallocation_is_not_a_full_disk() {
    let dir = tempfile::tempdir().unwrap();
    let file = fs::File::create(dir.path().join("file")).unwrap();
    for (len, errno) in (1..).zip([Errno::OPNOTSUPP, Errno::NOTSUP, Errno::INVAL, Errno::NOSYS]) {
        allocate(&file, len, |_| Err(errno.into())).unwrap();
        assert_eq!(file.metadata().unwrap().len(), len);
    }
    for errno in [Errno::NOSPC, Errno::DQUOT, Errno::FBIG, Errno::IO] {
        let error = allocate(&file, 100, |_| Err(errno.into())).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(errno.raw_os_error()));
        assert_eq!(file.metadata().unwrap().len(), 4);
    }
    // FreeBSD extends the file while it reserves space. A partial extension must be undone.
    allocate(&file, 100, |_| file.set_len(50).and(Err(Errno::NOSPC.into()))).unwrap_err();
    assert_eq!(file.metadata().unwrap().len(), 4);
    allocate(&file, 3, |_| Ok(())).unwrap();
    assert_eq!(file.metadata().unwrap().len(), 4, "never shorter");
}

#[test]
fn without_preallocation_the_space_is_reserved_by_writing_zeros() {
    const LEN: usize = 200_000;
    let dir = tempfile::tempdir().unwrap();
    let allocated = |name| fs::metadata(dir.path().join(name)).unwrap().blocks() * 512;
    fs::write(dir.path().join("file"), b"abc").unwrap();
    let file = fs::OpenOptions::new().write(true).open(dir.path().join("file")).unwrap();
    allocate(&file, LEN as u64, |_| Err(Errno::OPNOTSUPP.into())).unwrap();
    file.sync_all().unwrap();
    let mut expected = b"abc".to_vec();
    expected.resize(LEN, 0);
    assert!(fs::read(dir.path().join("file")).unwrap() == expected);
    let is_reserved = allocated("file") >= LEN as u64;
    assert!(is_reserved || system::copy_on_write_name(&file).is_some(), "{}", allocated("file"));
}

#[test]
fn reads_that_bypass_the_cache_accept_any_range_and_leave_the_handle_writable() {
    let (_dir, disk) = new_disk();
    let file = disk.create(Dir::Root, "file").unwrap();
    let bytes: Vec<u8> = (0..=250).collect::<Vec<u8>>().repeat(5000);
    write_full(&*file, &bytes, 0).unwrap();
    if !file.bypass_cache() {
        eprintln!("this file system has no direct reads, so the page cache is read");
    }
    let end = bytes.len();
    for (offset, len) in [(0, 1), (4095, 2), (4096, 4096), (7, end), (end - 1, 9), (end + 1, 9)] {
        let mut buf = vec![0; len];
        let read = file.read_at(&mut buf, offset as u64).unwrap();
        assert!(buf[..read] == bytes[offset.min(end)..(offset + len).min(end)], "at {offset}");
    }
    write_full(&*file, b"new", 5).unwrap();
    let mut buf = [0; 3];
    file.read_at(&mut buf, 5).unwrap();
    assert_eq!(&buf, b"new");
}

#[test]
fn a_hint_to_write_back_changes_nothing_and_never_fails() {
    let (_dir, disk) = new_disk();
    let file = disk.create(Dir::Tmp, "a").unwrap();
    file.write_at(b"written", 0).unwrap();
    // Valid ranges, ranges past the end, and impossible ranges.
    for (offset, len) in [(0, 7), (3, 1 << 20), (1 << 40, 0), (u64::MAX, 1), (1, u64::MAX)] {
        file.write_back(offset, len);
        file.write_back_and_wait(offset, len).unwrap();
    }
    let mut bytes = [0; 8];
    assert_eq!(file.read_at(&mut bytes, 0).unwrap(), 7);
    assert_eq!(&bytes[..7], b"written");
    file.sync().unwrap();
    disk.open(Dir::Tmp, "a", Access::Read).unwrap().write_back(0, 7);
}

#[test]
fn an_interrupted_call_is_retried() {
    let mut left = 3;
    let result = retry_on_eintr(|| {
        left -= 1;
        if left == 0 { Ok(7) } else { Err(ErrorKind::Interrupted.into()) }
    });
    assert_eq!((result.unwrap(), left), (7, 0));
}

/// macOS and FreeBSD have no usable `/proc`, but report every `flock` on local file systems. The
/// host name, which on a Mac changes with the network, is then irrelevant.
#[test]
fn if_all_locks_are_visible_an_invisible_one_is_stale() {
    let (dir, disk) = new_disk();
    let path = dir.path().join("log/LOCK");
    let state = || lock::classify(disk.dirs(), None, true);
    assert_eq!(state(), LockState::Free);
    let killed = "process 1 on another name, since 1700000000 (seconds after 1970, UTC)";
    fs::write(&path, killed).unwrap();
    assert_eq!(state(), LockState::Stale(killed.to_owned()));
    let _lock = disk.lock().unwrap();
    assert!(matches!(state(), LockState::Held(_)));
}

/// Marker placement and sealed lengths depend on the block size. A missing directory is no error.
#[test]
fn the_block_size_comes_from_the_file_system_and_is_at_least_a_page() {
    let (dir, disk) = new_disk();
    let page = rustix::param::page_size() as u64;
    let reported = fs::metadata(dir.path()).unwrap().blksize().max(page).clamp(4096, 64 << 10);
    assert_eq!(disk.block(), reported.next_power_of_two());
    assert_eq!(DiskFs::new(dir.path().join("nowhere")).block(), page);
}
