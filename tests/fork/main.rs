//! A forked child can neither modify its parent's log nor keep it locked. These checks run in turn
//! in a binary of their own, because a child would inherit the locked mutexes of other tests.

#![cfg(test)]
#![cfg(target_os = "linux")]
#![expect(unsafe_code, reason = "`fork` has no safe wrapper")]

use std::{
    fs::Permissions,
    io::{Read, Write},
    net::Shutdown,
    os::unix::{
        fs::{MetadataExt, PermissionsExt, chown},
        net::UnixStream,
    },
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use hardlog::{
    Batch, EntryId, Error, Groups, Log, Options,
    fs::{Dir, DiskFs, Fs, LockState},
    snapshot::SnapshotWriter,
};

fn try_every_change(groups: Groups, mut log: Log, snapshot: SnapshotWriter) {
    assert!(log.halted().unwrap().contains("fork"));
    let (sender, notified) = std::sync::mpsc::channel();
    log.syncer().notify(log.written(), move |result| sender.send(result).unwrap());
    let results = [
        notified.recv().unwrap(),
        log.append_commands(1, ["child"]).map(drop),
        log.try_write(Batch::new().trim_prefix(2)).map(drop),
        log.appender().commit("child").map(drop),
        log.syncer().wait(log.written()),
        log.sync(),
        log.reclaim(),
        snapshot.commit().map(drop),
        groups.add(2).map(drop),
        log.close(),
        groups.remove(1),
        groups.close(),
    ];
    for result in results {
        assert!(result.unwrap_err().to_string().contains("fork"));
    }
}

#[test]
fn a_forked_child_does_no_harm() {
    a_forked_child_is_refused_and_its_parent_continues();
    the_children_of_a_crashed_process_keep_no_lock();
    a_user_outside_the_group_recreates_a_directory_for_it();
}

/// Forks a child that runs `run` and exits.
fn spawn(run: impl FnOnce()) -> libc::pid_t {
    // SAFETY: the C library keeps its allocator usable in the child, which ends with `_exit`.
    let child = unsafe { libc::fork() };
    assert!(child >= 0);
    if child == 0 {
        // SAFETY: this only makes a signal end a child that hangs.
        unsafe { libc::alarm(120) };
        let checked = catch_unwind(AssertUnwindSafe(run));
        // SAFETY: the child must not return to the test harness.
        unsafe { libc::_exit(checked.is_err().into()) };
    }
    child
}

fn assert_succeeds(child: libc::pid_t) {
    let mut status = -1;
    // SAFETY: `status` outlives the call.
    assert_eq!(unsafe { libc::waitpid(child, &raw mut status, 0) }, child);
    assert_eq!(status, 0);
}

fn the_children_of_a_crashed_process_keep_no_lock() {
    let dir = tempfile::tempdir().unwrap();
    let options = || Options::new().segment_size(64 << 10).background(false);
    Log::create(dir.path(), options()).unwrap().close().unwrap();
    let (test_end, helper_end) = UnixStream::pair().unwrap();
    // A helper announces itself, and runs until the test shuts down its end.
    let help = || {
        (&helper_end).write_all(&[0]).unwrap();
        assert_eq!((&helper_end).read(&mut [0]).unwrap(), 0);
    };
    assert_succeeds(spawn(|| {
        let fs = Arc::new(DiskFs::new(dir.path()));
        // The first helper inherits the handle of the directory before that is locked.
        fs.list(Dir::Root).unwrap();
        spawn(help);
        let held = (Log::open_on(fs.clone(), options()).unwrap(), fs.pin().unwrap());
        spawn(help);
        (&test_end).read_exact(&mut [0; 2]).unwrap();
        assert!(matches!(Log::open(dir.path(), options()), Err(Error::Locked { .. })));
        assert!(fs.is_pinned());
        std::mem::forget(held);
    }));
    let fs = DiskFs::new(dir.path());
    assert!(matches!(fs.lock_state(), LockState::Stale(_)), "{:?}", fs.lock_state());
    assert!(!fs.is_pinned());
    Log::open(dir.path(), options()).unwrap();
    test_end.shutdown(Shutdown::Write).unwrap();
}

fn a_forked_child_is_refused_and_its_parent_continues() {
    let dir = tempfile::tempdir().unwrap();
    let options = || Options::new().segment_size(64 << 10);
    let path = dir.path().join("parent");
    let groups = Groups::create(&path, options()).unwrap();
    let mut log = groups.add(1).unwrap();
    log.append_commands(1, ["before"]).unwrap();
    let snapshot = log.snapshots().begin(EntryId::new(1, 1), b"").unwrap();
    let mut parts = Some((groups, log, snapshot));
    assert_succeeds(spawn(|| {
        let (groups, log, snapshot) = parts.take().unwrap();
        try_every_change(groups, log, snapshot);
        let own = Log::create(dir.path().join("child"), options().background(false));
        own.unwrap().append_commands(1, ["child"]).unwrap();
    }));
    let (groups, mut log, snapshot) = parts.unwrap();
    log.mark_snapshot(snapshot.commit().unwrap()).unwrap();
    log.append_commands(1, ["after"]).unwrap();
    drop(log);
    groups.close().unwrap();
    let (groups, report) = Groups::open(&path, options()).unwrap();
    assert!(report.is_clean(), "{report}");
    assert_eq!(groups.get(1).unwrap().at(2).unwrap().payload, "after");
}

/// This needs a child only to change its user and umask.
fn a_user_outside_the_group_recreates_a_directory_for_it() {
    const USER: u32 = 61_234;
    const GROUP: u32 = 61_236;
    for umask in [0o022, 0o077] {
        let dir = tempfile::tempdir().unwrap();
        let segment = dir.path().join(hardlog::internal::layout::segment_name(1));
        std::fs::write(&segment, []).unwrap();
        for (path, mode) in [(dir.path(), 0o2750), (&segment, 0o640)] {
            if chown(path, Some(USER), Some(GROUP)).is_err() {
                return eprintln!("skipped: needs root");
            }
            std::fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
        }
        assert_succeeds(spawn(|| {
            // SAFETY: the empty list of groups is not read, and the other calls take no pointers.
            let (results, has_own_umask) = unsafe {
                libc::umask(umask);
                let groups = libc::setgroups(0, std::ptr::null());
                (
                    [groups, libc::setgid(USER), libc::setuid(USER)],
                    libc::unshare(libc::CLONE_FS) == 0,
                )
            };
            assert_eq!(results, [0; 3]);
            let fs = DiskFs::new(dir.path());
            fs.make_dirs().unwrap();
            fs.create(Dir::Snapshots, "new").unwrap();
            let new = std::fs::metadata(dir.path().join("snapshots/new")).unwrap();
            // A container may forbid the call with which the log avoids the umask.
            if has_own_umask || umask == 0o022 {
                assert_eq!((new.gid(), new.mode() & 0o777), (GROUP, 0o640));
            }
        }));
    }
}
