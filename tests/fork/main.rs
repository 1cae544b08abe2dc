//! A forked child cannot modify its parent's log. This test has its own binary, because the child
//! would inherit the files and the locked mutexes of other tests.

#![cfg(test)]
#![cfg(target_os = "linux")]
#![expect(unsafe_code, reason = "`fork` has no safe wrapper")]

use std::panic::{AssertUnwindSafe, catch_unwind};

use hardlog::{Batch, EntryId, Groups, Log, Options, SnapshotWriter};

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
fn a_forked_child_is_refused_and_its_parent_continues() {
    let dir = tempfile::tempdir().unwrap();
    let options = || Options::new().segment_size(64 << 10);
    let path = dir.path().join("parent");
    let groups = Groups::create(&path, options()).unwrap();
    let mut log = groups.add(1).unwrap();
    log.append_commands(1, ["before"]).unwrap();
    let snapshot = log.snapshots().begin(EntryId::new(1, 1), b"").unwrap();
    // SAFETY: the C library keeps its allocator usable in the child, which ends with `_exit`.
    let child = unsafe { libc::fork() };
    if child == 0 {
        // SAFETY: this only makes a signal end a child that hangs.
        unsafe { libc::alarm(120) };
        let checked = catch_unwind(AssertUnwindSafe(|| {
            try_every_change(groups, log, snapshot);
            let own = Log::create(dir.path().join("child"), options().background(false));
            own.unwrap().append_commands(1, ["child"]).unwrap();
        }));
        // SAFETY: the child must not return to the test harness.
        unsafe { libc::_exit(checked.is_err().into()) };
    }
    let mut status = -1;
    // SAFETY: `status` outlives the call.
    assert_eq!(unsafe { libc::waitpid(child, &raw mut status, 0) }, child);
    assert_eq!(status, 0);
    log.mark_snapshot(snapshot.commit().unwrap()).unwrap();
    log.append_commands(1, ["after"]).unwrap();
    drop(log);
    groups.close().unwrap();
    let (groups, report) = Groups::open(&path, options()).unwrap();
    assert!(report.is_clean(), "{report}");
    assert_eq!(groups.get(1).unwrap().at(2).unwrap().payload, "after");
}
