//! Tests the Windows backend against the operating system, including the cases it must reject.

use std::{
    os::windows::fs::{symlink_dir, symlink_file},
    process::{self, Command},
};

use super::{lock::describe_self, *};
use crate::fs::{holder::HOLDER_LEN_MAX, shortage};

fn new_log_dir() -> (tempfile::TempDir, DiskFs) {
    let dir = tempfile::tempdir().unwrap();
    let disk = DiskFs::new(dir.path().join("log"));
    disk.make_dirs().unwrap();
    (dir, disk)
}

#[test]
fn a_missing_directory_is_no_error_before_it_is_used() {
    let dir = tempfile::tempdir().unwrap();
    let disk = DiskFs::new(dir.path().join("a/b/log"));
    assert_eq!(disk.list(Dir::Root).unwrap_err().kind(), ErrorKind::NotFound);
    assert_eq!(disk.lock().map(drop).unwrap_err().kind(), ErrorKind::NotFound);
    assert_eq!(disk.lock_state(), LockState::Free);
    disk.make_dirs().unwrap();
    disk.make_dirs().unwrap();
    let found = disk.list(Dir::Root).unwrap();
    assert_eq!(found.len(), 3);
    assert!(found.iter().all(|found| found.kind == Kind::Directory), "{found:?}");
}

/// Messages show the root as given. The working directory is read only once.
#[test]
fn a_relative_root_is_made_absolute_and_shown_as_it_was_given() {
    let disk = DiskFs::new("some/log");
    assert_eq!(disk.root(), Path::new("some/log"));
    assert!(disk.absolute_root.is_absolute() && disk.absolute_root.ends_with("some/log"));
    assert!(DiskFs::new("").make_dirs().is_err());
}

#[test]
fn a_path_longer_than_windows_old_limit_works() {
    let dir = tempfile::tempdir().unwrap();
    let disk = DiskFs::new(dir.path().join("x".repeat(120)).join("y".repeat(120)).join("log"));
    disk.make_dirs().unwrap();
    let _lock = disk.lock().unwrap();
    disk.create(Dir::Tmp, "a").unwrap().write_at(b"abc", 0).unwrap();
    disk.rename((Dir::Tmp, "a"), (Dir::Root, "b")).unwrap();
    disk.sync_dir(Dir::Root).unwrap();
    assert_eq!(disk.open(Dir::Root, "b", Access::Read).unwrap().len().unwrap(), 3);
    assert!(disk.free_space().unwrap() > 0);
}

#[test]
fn names_that_escape_the_directory_are_rejected() {
    let (_dir, disk) = new_log_dir();
    let bad = ["", ".", "..", "a/b", r"a\b", r"C:\a", "C:a", "a:stream", "a\0b", "a?", "a.", "a "];
    for name in bad {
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

/// Returns whether a link was created. Windows requires administrator rights or developer mode, and
/// Wine reports success without creating one.
fn linked(created: io::Result<()>, path: &Path) -> bool {
    match created {
        Err(error) if error.raw_os_error() == Some(1314) => false,
        other => other.map(|()| fs::symlink_metadata(path).is_ok()).unwrap(),
    }
}

#[test]
fn links_and_directories_are_listed_and_never_opened() {
    let (dir, disk) = new_log_dir();
    fs::write(dir.path().join("target"), b"x").unwrap();
    let mut names = vec!["tmp"];
    let link = dir.path().join("log/link");
    if linked(symlink_file(r"..\target", &link), &link) {
        names.push("link");
    }
    for name in names {
        for access in [Access::Read, Access::ReadWrite] {
            let error = disk.open(Dir::Root, name, access).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidInput, "{name} {error}");
        }
        let found = disk.list(Dir::Root).unwrap().into_iter().find(|found| found.name == name);
        let expected = if name == "tmp" { Kind::Directory } else { Kind::Other };
        assert_eq!(found.unwrap().kind, expected, "{name}");
        assert!(disk.create(Dir::Root, name).is_err(), "{name}");
    }
}

/// An operator may keep snapshots on a larger disk. Every open empties `tmp/`, so it must not be a
/// link to a directory with other files.
#[test]
fn snapshots_may_be_a_link_and_tmp_may_not() {
    let dir = tempfile::tempdir().unwrap();
    let (elsewhere, log) = (dir.path().join("elsewhere"), dir.path().join("log"));
    fs::create_dir(&elsewhere).unwrap();
    fs::create_dir(&log).unwrap();
    let disk = DiskFs::new(&log);
    let link = log.join("snapshots");
    if !linked(symlink_dir(&elsewhere, &link), &link) {
        return;
    }
    disk.make_dirs().unwrap();
    disk.create(Dir::Snapshots, "file").unwrap();
    disk.sync_dir(Dir::Snapshots).unwrap();
    assert!(elsewhere.join("file").is_file());
    let found = disk.list(Dir::Root).unwrap();
    assert!(found.iter().all(|found| found.kind == Kind::Directory), "{found:?}");

    fs::remove_dir(log.join("tmp")).unwrap();
    symlink_dir(&elsewhere, log.join("tmp")).unwrap();
    let error = disk.make_dirs().unwrap_err();
    assert!(error.to_string().starts_with("tmp/ is a link or a file"), "{error}");
    assert!(disk.create(Dir::Tmp, "file").is_err());
}

#[test]
fn an_invalid_subdirectory_is_described_in_the_error() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("snapshots"), "").unwrap();
    let error = DiskFs::new(dir.path()).make_dirs().unwrap_err();
    let expected = "snapshots/ is neither a directory nor a link to one";
    assert_eq!((error.kind(), &*error.to_string()), (ErrorKind::NotADirectory, expected));
}

#[test]
fn the_lock_is_exclusive_and_its_text_is_cleared_on_release() {
    let (dir, disk) = new_log_dir();
    let path = dir.path().join("log");
    let other = DiskFs::new(&path);
    assert_eq!(disk.lock_holder(), None);
    let lock = disk.lock().unwrap();
    for second in [&disk, &other] {
        let start = Instant::now();
        assert_eq!(second.lock().map(drop).unwrap_err().kind(), ErrorKind::WouldBlock);
        assert!(start.elapsed() < Duration::from_millis(500), "no retry if this process holds it");
    }
    let text = other.lock_holder().unwrap();
    assert!(text.starts_with(&format!("process {} on ", process::id())), "{text}");
    assert_eq!(other.lock_state(), LockState::Held(describe_self().trim().to_owned()));
    assert!(fs::remove_file(path.join("LOCK")).is_err(), "the lock holder has it open");
    assert!(fs::rename(&path, dir.path().join("moved")).is_err(), "the lock holder has it open");
    drop(lock);
    assert_eq!((other.lock_holder(), other.lock_state()), (None, LockState::Free));
    other.lock().unwrap();
}

/// Covers the text that a killed process leaves, and an unrelated file named `LOCK`.
#[test]
fn a_lock_file_without_a_lock_is_stale_and_read_only_up_to_the_limit() {
    let (dir, disk) = new_log_dir();
    let text = "process 1 on a, since 1700000000 (seconds after 1970, UTC)";
    fs::write(dir.path().join("log/LOCK"), text).unwrap();
    assert_eq!(disk.lock_state(), LockState::Stale(text.to_owned()));
    disk.lock().unwrap();
    fs::write(dir.path().join("log/LOCK"), vec![b'x'; 1 << 20]).unwrap();
    assert_eq!(disk.lock_holder().unwrap().len(), HOLDER_LEN_MAX);
}

/// A query must not make a concurrent attempt to acquire the lock fail.
#[test]
fn querying_the_lock_does_not_block_acquiring_it() {
    let (dir, disk) = new_log_dir();
    let other = DiskFs::new(dir.path().join("log"));
    thread::scope(|scope| {
        let poller = scope.spawn(|| (0..2_000).map(|_| other.lock_state()).collect::<Vec<_>>());
        while !poller.is_finished() {
            disk.lock().unwrap();
        }
        let states = poller.join().unwrap();
        let known = |state: &LockState| matches!(state, LockState::Free | LockState::Held(_));
        assert!(states.iter().all(known), "{states:?}");
    });
}

/// The child process of the next test.
#[test]
fn holds_a_lock_until_it_is_killed() {
    let Some(dir) = std::env::var_os("HARDLOG_TEST_LOCK") else { return };
    let _lock = DiskFs::new(dir).lock().unwrap();
    thread::sleep(Duration::from_secs(60));
}

#[test]
fn the_lock_of_a_killed_process_is_taken() {
    let (dir, disk) = new_log_dir();
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "fs::windows::tests::holds_a_lock_until_it_is_killed"])
        .env("HARDLOG_TEST_LOCK", dir.path().join("log"))
        .spawn()
        .unwrap();
    let start = Instant::now();
    while !matches!(disk.lock_state(), LockState::Held(text) if text.contains(&child.id().to_string()))
    {
        assert!(start.elapsed() < Duration::from_secs(50), "the other process never took it");
        thread::sleep(Duration::from_millis(10));
    }
    assert_eq!(disk.lock().map(drop).unwrap_err().kind(), ErrorKind::WouldBlock);
    child.kill().unwrap();
    disk.lock().unwrap();
    child.wait().unwrap();
}

/// A virus scanner opens new files in a mode that blocks renames and deletions.
#[test]
fn rename_and_unlink_wait_for_a_file_that_is_briefly_held_open() {
    let (dir, disk) = new_log_dir();
    let hold = |name: &str| {
        let mut options = fs::OpenOptions::new();
        let held =
            options.read(true).share_mode(1).open(dir.path().join("log").join(name)).unwrap();
        thread::spawn(move || {
            thread::sleep(Duration::from_millis(300));
            drop(held);
        })
    };
    disk.create(Dir::Root, "a").unwrap();
    let scanner = hold("a");
    disk.rename((Dir::Root, "a"), (Dir::Root, "b")).unwrap();
    scanner.join().unwrap();
    let scanner = hold("b");
    disk.unlink(Dir::Root, "b").unwrap();
    scanner.join().unwrap();
    assert_eq!(disk.unlink(Dir::Root, "b").unwrap_err().kind(), ErrorKind::NotFound);
}

#[test]
fn retries_are_limited_and_other_errors_are_returned_at_once() {
    let held = || io::Error::from_raw_os_error(ERROR_SHARING_VIOLATION.cast_signed());
    let mut calls = 0;
    let result = retry_while_held(Path::new("a"), Duration::from_millis(20), || {
        calls += 1;
        Err(held())
    });
    assert!(is_held(&result.unwrap_err()) && calls > 1);
    calls = 0;
    let result = retry_while_held(Path::new("a"), Duration::from_secs(20), || {
        calls += 1;
        Err(ErrorKind::NotFound.into())
    });
    assert_eq!((result.unwrap_err().kind(), calls), (ErrorKind::NotFound, 1));
}

#[test]
fn a_lack_of_memory_or_handles_is_a_shortage_and_not_damage() {
    // Too many open files, not enough memory, out of memory, no system resources, working set quota.
    for code in [4, 8, 14, 1450, 1453] {
        let error = io::Error::from_raw_os_error(code);
        assert!(shortage::lacks_descriptors_or_memory(&error), "{error}");
        assert!(!shortage::is_full(&error), "{error}");
        assert!(!is_unreadable(&error), "{error}");
    }
    let device_error = io::Error::from_raw_os_error(ERROR_IO_DEVICE.cast_signed());
    assert!(!shortage::is_shortage(&device_error));
}

#[test]
fn media_and_hardware_errors_mean_an_unreadable_sector() {
    let unreadable = |code| is_unreadable(&io::Error::from_raw_os_error(code));
    assert!([23, 27, 483, 1117].into_iter().all(unreadable));
    // Access denied, device not ready, disk full.
    assert!(![5, 21, 112].into_iter().any(unreadable));
}
