//! Another program replaces or truncates the active segment, on a real file system.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use super::*;
use crate::{Error, Log, Options, batch::PAGE};

const SECOND: Duration = Duration::from_secs(1);

type Change = fn(&Path);

/// Changes after which the name of a segment no longer leads to the data that is written to it.
const DETACHING: [(&str, Change); 4] = [
    ("replaced by a copy", |path| {
        fs::copy(path, outside(path)).unwrap();
        fs::rename(outside(path), path).unwrap();
    }),
    ("moved away and copied back", |path| {
        fs::rename(path, outside(path)).unwrap();
        fs::copy(outside(path), path).unwrap();
    }),
    ("replaced by a link to a copy", |path| {
        fs::copy(path, outside(path)).unwrap();
        fs::remove_file(path).unwrap();
        fs::hard_link(outside(path), path).unwrap();
    }),
    ("emptied", |path| drop(fs::File::create(path).unwrap())),
];

/// A path beside the log's directory.
fn outside(segment: &Path) -> PathBuf {
    segment.parent().unwrap().with_file_name("outside")
}

fn options() -> Options {
    Options::new().segment_size(64 << 10).manual_worker(true)
}

/// The payload ends in zeros, like the unused part of a copy of its segment.
fn write(log: &mut Log) -> Result<()> {
    log.append_commands(1, [vec![0; 9000]])?;
    log.sync()
}

/// Writes two entries, applies `change` to the active segment, and writes a third.
fn changed_log(dir: &Path, options: Options, change: Change) -> Log {
    let mut log = Log::create(dir, options).unwrap();
    (0..2).for_each(|_| write(&mut log).unwrap());
    change(&dir.join(segment_name(log.incarnation())));
    write(&mut log).unwrap();
    log
}

fn assert_has_entries(dir: &Path, count: u64, what: &str) {
    let (log, _) = Log::open(dir, options()).expect(what);
    assert_eq!(log.entries(1..count + 1, u64::MAX).flatten().count() as u64, count, "{what}");
}

#[test]
fn a_check_or_a_rotation_restores_a_detached_segment_from_memory() {
    for (what, change) in DETACHING {
        for rotates in [false, true] {
            let parent = tempfile::tempdir().unwrap();
            let dir = parent.path().join("log");
            let mut log = changed_log(&dir, options(), change);
            if rotates {
                log.rotate_now().unwrap();
            } else {
                log.run_worker(SECOND);
            }
            write(&mut log).unwrap();
            drop(log);
            assert_has_entries(&dir, 4, what);
        }
    }
}

#[test]
fn a_detached_segment_that_is_not_in_memory_poisons_the_log() {
    for (what, change) in DETACHING {
        let parent = tempfile::tempdir().unwrap();
        let mut log = changed_log(&parent.path().join("log"), options().recent_max(0), change);
        log.run_worker(SECOND);
        assert!(matches!(write(&mut log), Err(Error::Poisoned { .. })), "{what}");
    }
}

#[test]
fn a_segment_that_is_shorter_than_its_durable_data_is_restored() {
    let parent = tempfile::tempdir().unwrap();
    let mut log = Log::create(parent.path(), options()).unwrap();
    (0..2).for_each(|_| write(&mut log).unwrap());
    let file = fs::File::options().write(true).open(parent.path().join(segment_name(1)));
    file.unwrap().set_len(3 * PAGE).unwrap();
    log.close().unwrap();
    assert_has_entries(parent.path(), 2, "shortened");
}

#[test]
fn a_hard_link_or_a_renamed_directory_does_not_disturb_the_log() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("log");
    let link: Change = |path| fs::hard_link(path, outside(path)).unwrap();
    let mut log = changed_log(&dir, options().recent_max(0), link);
    let renamed = parent.path().join("renamed");
    fs::rename(dir, &renamed).unwrap();
    log.run_worker(SECOND);
    assert_eq!(log.incarnation(), 1);
    log.rotate_now().unwrap();
    write(&mut log).unwrap();
    log.close().unwrap();
    assert_has_entries(&renamed, 4, "renamed");
}

/// Two handles of one file look like this if the file system renumbers its inodes.
#[test]
fn another_inode_with_the_same_contents_does_not_poison_the_log() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("log");
    let log = changed_log(&dir, options().recent_max(0), |_| {});
    let (_, replace_by_copy) = DETACHING[0];
    replace_by_copy(&dir.join(segment_name(1)));
    log.wal().rotation.check_presence().unwrap();
    assert_eq!(log.incarnation(), 1);
}

#[test]
fn a_prepared_file_that_was_changed_does_not_become_a_segment() {
    for (what, change) in DETACHING {
        let dir = tempfile::tempdir().unwrap();
        let mut log = Log::create(dir.path(), options().recent_max(0)).unwrap();
        (0..3).for_each(|_| write(&mut log).unwrap());
        (0..2).for_each(|_| log.run_worker(SECOND));
        let prepared = dir.path().join("tmp").join(crate::layout::preallocated_name(2));
        assert!(prepared.exists());
        change(&prepared);
        log.rotate_now().unwrap();
        write(&mut log).unwrap();
        drop(log);
        let (log, report) = Log::open(dir.path(), options()).unwrap();
        assert!(report.is_clean() && !report.vote_maybe_lost(), "{what}: {report}");
        assert_eq!(log.last_log_index(), Some(4), "{what}");
    }
}
