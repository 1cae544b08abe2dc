//! Explicit tests for behavior that the combined test relies on or has found to be wrong.

use std::{
    collections::HashSet,
    sync::{Arc, Mutex},
    thread,
};

use hardlog::{
    Groups, Log, Options,
    backup::backup,
    fs::{Dir, sim::SimFs},
    layout::{index_name, segment_name},
};
use hardlog_tests::intercept::Intercepted;

fn options() -> Options {
    Options::new().segment_size(32 << 10).background(false)
}

/// The combined test takes steps between the calls of a backup, so their order must be fixed.
#[test]
fn a_backup_reads_a_damaged_source_on_one_thread() {
    let disk = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(disk.clone()), options()).unwrap();
    for _ in 0..3 {
        log.append_commands(1, ["entry"]).unwrap();
        log.rotate_now().unwrap();
    }
    let name = segment_name(1);
    let bytes = disk.read_file(Dir::Root, &name).unwrap();
    let payload = bytes.windows(5).position(|bytes| bytes == b"entry").unwrap();
    disk.flip_bit(Dir::Root, &name, payload as u64, 0);
    let callers = Arc::new(Mutex::new(HashSet::new()));
    let recorded = Arc::clone(&callers);
    let source = Intercepted::new(disk, move |_| {
        recorded.lock().unwrap().insert(thread::current().id());
        Ok(())
    });
    backup(&source, &SimFs::new(2), &mut |_| {}).unwrap();
    assert_eq!(*callers.lock().unwrap(), HashSet::from([thread::current().id()]));
}

/// The open copies the trim, but does not apply it again to the group that is now corrupt. The
/// group's index then referred to the segment that the trim had released.
#[test]
fn a_copied_trim_of_a_newly_corrupt_group_releases_its_segments() {
    let disk = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(disk.clone()), options()).unwrap();
    let mut log = groups.add(1).unwrap();
    let segments = [(); 3].map(|()| {
        let segment = log.incarnation();
        log.append_commands(1, ["entry"]).unwrap();
        log.rotate_now().unwrap();
        segment
    });
    let [trimmed, lost, _] = segments;
    log.trim_before(2).unwrap();
    let disk = disk.kill_image();
    disk.remove_file(Dir::Root, &segment_name(lost));
    disk.remove_file(Dir::Root, &index_name(lost));
    for _ in 0..2 {
        let (groups, _) = Groups::open_on(Arc::new(disk.clone()), options()).unwrap();
        let info = &groups.list()[0];
        assert!(info.damage.is_some());
        assert_ne!(info.oldest, Some(trimmed));
        assert!(!disk.names(Dir::Root).contains(&segment_name(trimmed)));
        groups.own().unwrap().rotate_now().unwrap();
        groups.close().unwrap();
    }
}
