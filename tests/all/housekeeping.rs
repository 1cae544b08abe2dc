//! Checks what happens when a cron job, backup tool or file manager modifies a log's directory.
//! Either the log keeps working with all its data, or the open fails, names the file, and modifies
//! nothing.
//!
//! These tests use a real file system. This file covers closed logs, and `running` and `removed`
//! open ones. `space` covers the log's own use of the disk.

mod removed;
mod running;
mod space;

use std::{
    fs::{self, Permissions},
    io::Write,
    os::unix::{
        fs::{MetadataExt, PermissionsExt, chown, symlink},
        net::UnixListener,
        process::CommandExt,
    },
    path::{Path, PathBuf},
    process::Command,
};

use hardlog::{Entry, EntryId, Error, HardState, Log, Options};
use hardlog_effort::files::{self, copy_dir};

/// The log's index range. Earlier entries were trimmed.
const FIRST: u64 = 31;
const NEXT: u64 = 201;
/// The marked snapshot, and an older one that is retained.
const MARKED: &str = "snapshots/00000000000000000060-0000000001.snap";
const KEPT: &str = "snapshots/00000000000000000030-0000000001.snap";

fn options() -> Options {
    Options::new().reuse_files(2).segment_size(32 << 10).background(false).snapshot_chunk(4096)
}

fn payload(index: u64) -> Vec<u8> {
    vec![u8::try_from(index % 251).unwrap(); 700]
}

fn append(log: &mut Log, count: u64) {
    for _ in 0..count {
        let next = log.next_log_index();
        log.append(&[Entry::new(next, 1, payload(next))]).unwrap();
    }
    log.sync().unwrap();
}

fn snapshot(log: &mut Log, index: u64) {
    let mut writer = log.snapshots().begin(EntryId::new(index, 1), b"").unwrap();
    writer.write_all(&[7; 9000]).unwrap();
    let mark = writer.commit().unwrap();
    log.mark_snapshot(mark).unwrap();
}

/// Checks that all entries and the marked snapshot are intact.
fn assert_complete(log: &Log, next: u64) {
    assert_eq!(log.next_log_index(), next);
    for index in log.first_log_index()..next {
        assert!(log.at(index).unwrap().payload == payload(index), "entry {index}");
    }
    log.snapshots().verify(log.snapshot_mark().unwrap().id).unwrap();
}

/// A directory with a closed log.
struct LogDir {
    temp_dir: tempfile::TempDir,
}

impl LogDir {
    /// Creates several segments and two snapshots. Copies of the trimmed segments are in the
    /// sibling directory `trimmed/`.
    fn new() -> Self {
        let place = Self { temp_dir: tempfile::tempdir().unwrap() };
        let mut log = Log::create(place.at(""), options()).unwrap();
        log.save_hard_state(HardState { term: 1, vote: Some(1), commit: 0 }).unwrap();
        append(&mut log, NEXT - 1);
        copy_dir(&place.at(""), &place.at("../trimmed"));
        snapshot(&mut log, FIRST - 1);
        snapshot(&mut log, 60);
        log.trim_prefix(FIRST).unwrap();
        log.reclaim().unwrap();
        log.close().unwrap();
        for name in place.segments() {
            let _ = fs::remove_file(place.at("../trimmed").join(name));
        }
        assert!(place.segments().len() > 4);
        place
    }

    fn copy(&self) -> Self {
        let copy = Self { temp_dir: tempfile::tempdir().unwrap() };
        copy_dir(self.temp_dir.path(), copy.temp_dir.path());
        copy
    }

    fn at(&self, name: &str) -> PathBuf {
        self.temp_dir.path().join("log").join(name)
    }

    fn segments(&self) -> Vec<String> {
        segments_of(&self.at(""))
    }

    fn names(&self) -> Vec<String> {
        files::names(&self.at(""))
    }

    fn segment(&self, nth: usize) -> PathBuf {
        self.at(&self.segments()[nth])
    }

    fn newest(&self) -> PathBuf {
        self.at(&newest_of(&self.at("")))
    }
}

/// Names of the segments, oldest first.
fn segments_of(dir: &Path) -> Vec<String> {
    let mut names = files::names(dir);
    names.retain(|name| name.len() == 24 && name.ends_with(".wal"));
    names
}

fn newest_of(dir: &Path) -> String {
    segments_of(dir).pop().unwrap()
}

fn moved_and_linked(place: &LogDir, name: &str) {
    let to = place.at("../elsewhere");
    fs::rename(place.at(name), &to).unwrap();
    symlink(to, place.at(name)).unwrap();
}

fn compress(path: &Path) {
    fs::rename(path, format!("{}.gz", path.display())).unwrap();
}

type Change = fn(&LogDir);

/// Changes that a closed log survives, with the text expected in the next recovery report.
const SURVIVED: [(&str, Change, &str); 12] = [
    ("tmp/ removed", |p| fs::remove_dir_all(p.at("tmp")).unwrap(), ""),
    ("quarantine/ removed", |p| fs::remove_dir_all(p.at("quarantine")).unwrap(), ""),
    ("LOCK removed", |p| fs::remove_file(p.at("LOCK")).unwrap(), ""),
    (
        "an index file removed",
        |p| fs::remove_file(p.segment(1).with_extension("idx")).unwrap(),
        "rebuilt the index files",
    ),
    ("an older snapshot removed", |p| fs::remove_file(p.at(KEPT)).unwrap(), ""),
    ("snapshots/ moved and linked", |p| moved_and_linked(p, "snapshots"), ""),
    ("quarantine/ moved and linked", |p| moved_and_linked(p, "quarantine"), ""),
    (
        "trimmed segments restored",
        |p| copy_dir(&p.at("../trimmed"), &p.at("")),
        "leftovers removed: 0",
    ),
    (
        "an older snapshot restored",
        |p| assert!(fs::copy(p.at(KEPT), p.at(&KEPT.replace("30-", "20-"))).is_ok()),
        "",
    ),
    (
        "lost+found",
        |p| {
            ["", "tmp", "snapshots"]
                .iter()
                .for_each(|at| fs::create_dir(p.at(at).join("lost+found")).unwrap())
        },
        "lost+found",
    ),
    (
        "sockets",
        |p| {
            ["", "tmp", "snapshots"]
                .iter()
                .for_each(|at| drop(UnixListener::bind(p.at(at).join("s")).unwrap()))
        },
        "left alone: s",
    ),
    (
        "a directory for a snapshot",
        |p| fs::create_dir(p.at(&KEPT.replace("30-", "20-"))).unwrap(),
        "left alone",
    ),
];

/// Files that file managers, editors and copy tools leave. `#` is replaced by a segment's name.
const LEFT: [&str; 14] = [
    ".DS_Store",
    "._#",
    "Thumbs.db",
    "desktop.ini",
    ".nfs000000000a1b2c3d00000001",
    "#~",
    "#.bak",
    "#.gz",
    "#.part",
    "copy of #",
    ".#.swp",
    ".#.Xy12ab",
    "snapshots/.DS_Store",
    "snapshots/00000000000000000060-0000000001.snap.gz",
];

/// Changes that make the open fail, with the text expected in the error.
const REFUSED: [(&str, Change, &str); 11] = [
    ("a segment removed", |p| fs::remove_file(p.segment(2)).unwrap(), "a segment is missing"),
    (
        "the oldest segment removed",
        |p| fs::remove_file(p.segment(0)).unwrap(),
        "a segment is missing",
    ),
    (
        "the newest segment removed",
        |p| fs::remove_file(p.newest()).unwrap(),
        "a segment is missing",
    ),
    (
        "all segments removed",
        |p| p.segments().iter().for_each(|n| fs::remove_file(p.at(n)).unwrap()),
        "a segment is missing",
    ),
    ("a segment compressed", |p| compress(&p.segment(2)), "a segment is missing"),
    ("the snapshot removed", |p| fs::remove_file(p.at(MARKED)).unwrap(), MARKED),
    ("the snapshot compressed", |p| compress(&p.at(MARKED)), MARKED),
    (
        "snapshots/ not mounted",
        |p| {
            fs::remove_dir_all(p.at("snapshots")).unwrap();
            fs::create_dir(p.at("snapshots")).unwrap()
        },
        MARKED,
    ),
    (
        "snapshots/ is a dangling symlink",
        |p| {
            fs::remove_dir_all(p.at("snapshots")).unwrap();
            symlink("nowhere", p.at("snapshots")).unwrap()
        },
        "snapshots",
    ),
    (
        "a segment moved and linked",
        |p| {
            let n = &p.segments()[2];
            moved_and_linked(p, n)
        },
        "put the segment itself there",
    ),
    (
        "a segment of another log added",
        |p| {
            let other = p.at("../other");
            let mut log = Log::create(&other, options()).unwrap();
            append(&mut log, 1000);
            log.trim_prefix(1001).unwrap();
            log.close().unwrap();
            let newest = newest_of(&other);
            fs::copy(other.join(&newest), p.at(&newest)).unwrap();
        },
        "the file belongs to another log",
    ),
];

/// Checks that the log is complete, and can append, snapshot, trim and reopen.
fn assert_usable(place: &LogDir, what: &str, expected: &str) {
    let (mut log, report) =
        Log::open(place.at(""), options()).unwrap_or_else(|e| panic!("{what}: {e}"));
    assert!(report.is_clean() && report.to_string().contains(expected), "{what}: {report}");
    assert_eq!(log.first_log_index(), FIRST, "{what}");
    assert_complete(&log, NEXT);
    append(&mut log, 80);
    snapshot(&mut log, 150);
    log.trim_prefix(151).unwrap();
    log.reclaim().unwrap();
    log.close().unwrap();
    let (log, report) = Log::open(place.at(""), options()).unwrap();
    assert!(report.is_clean(), "{what}: {report}");
    assert_eq!(log.first_log_index(), 151, "{what}");
    assert_complete(&log, NEXT + 80);
}

#[test]
fn a_closed_log_survives_harmless_changes() {
    let log = LogDir::new();
    for (what, change, expected) in SURVIVED {
        let place = log.copy();
        change(&place);
        assert_usable(&place, what, expected);
    }
}

#[test]
fn foreign_files_are_reported_and_not_modified() {
    let place = LogDir::new();
    let names = LEFT.map(|name| name.replace('#', &place.segments()[1]));
    names.iter().for_each(|name| fs::write(place.at(name), "theirs").unwrap());
    let (log, report) = Log::open(place.at(""), options()).unwrap();
    for name in &names {
        assert!(report.foreign.contains(name), "{name}: {report}");
    }
    drop(log);
    assert_usable(&place, "all of them", "left alone");
    names.iter().for_each(|name| assert_eq!(fs::read(place.at(name)).unwrap(), b"theirs"));
}

#[test]
fn foreign_files_in_tmp_survive_a_create_and_an_open() {
    let temp_dir = tempfile::tempdir().unwrap();
    let tmp = temp_dir.path().join("tmp");
    fs::create_dir(&tmp).unwrap();
    let names = ["1.wal", "copy-of-notes", "spare-parts.csv", "upload.csv"];
    // Long enough to be recycled as a segment.
    let contents = vec![7; 16 << 10];
    names.iter().for_each(|name| fs::write(tmp.join(name), &contents).unwrap());
    Log::create(temp_dir.path(), options()).unwrap().close().unwrap();
    let leftover = tmp.join("00000000000000000009.idx");
    fs::write(&leftover, "unfinished").unwrap();
    let (mut log, _) = Log::open(temp_dir.path(), options()).unwrap();
    append(&mut log, 80);
    for name in names {
        assert!(fs::read(tmp.join(name)).is_ok_and(|found| found == contents), "{name}");
    }
    assert!(!leftover.exists());
}

#[test]
fn an_open_fails_and_names_a_missing_or_foreign_required_file() {
    let log = LogDir::new();
    for (what, change, expected) in REFUSED {
        let place = log.copy();
        change(&place);
        let before = place.names();
        let error = Log::open(place.at(""), options()).map(|(_, report)| report.to_string());
        let error = error.expect_err(what).to_string();
        assert!(error.contains(expected) && error.contains(".tmp"), "{what}: {error}");
        assert_eq!(place.names(), before, "{what}");
    }
}

/// A service that created a new log here would forget its vote.
#[test]
fn create_fails_if_the_directory_has_compressed_segments() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("log");
    Log::create(&dir, options()).unwrap().close().unwrap();
    for name in files::names(&dir).iter().filter(|name| name.contains('.')) {
        compress(&dir.join(name));
    }
    match Log::create(&dir, options()) {
        Err(Error::Exists { found, .. }) => assert!(found.ends_with(".wal.gz"), "{found}"),
        other => panic!("{other:?}"),
    }
}

/// The files have mode 0400, as after a restore from a read-only copy, and their owner is not root.
#[test]
fn a_log_with_read_only_files_opens_for_its_owner() {
    const NOBODY: u32 = 65534;
    let temp_dir = tempfile::tempdir().unwrap();
    let (ack, theirs) = (temp_dir.path().join("ack"), temp_dir.path().join("theirs"));
    // Copy in another process. A child of a parallel test could inherit a descriptor that is open
    // for writing, and running the copy would then fail with `ETXTBSY`.
    let copied = Command::new("cp").arg(env!("CARGO_BIN_EXE_ack")).arg(&ack).status().unwrap();
    assert!(copied.success());
    fs::set_permissions(&ack, Permissions::from_mode(0o755)).unwrap();
    fs::create_dir(&theirs).unwrap();
    fs::set_permissions(temp_dir.path(), Permissions::from_mode(0o755)).unwrap();
    let is_root = fs::metadata(&theirs).unwrap().uid() == 0;
    if is_root && chown(&theirs, Some(NOBODY), Some(NOBODY)).is_err() {
        return hardlog_effort::report_skipped("read-only files: cannot switch to another user");
    }
    let run = || {
        let mut command = Command::new(&ack);
        command.arg("run").arg(theirs.join("log")).args(["20", "--segment-size", "65536"]);
        if is_root {
            command.uid(NOBODY).gid(NOBODY);
        }
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    run();
    for dir in ["log", "log/snapshots", "log/tmp"] {
        let files = fs::read_dir(theirs.join(dir)).unwrap().map(|entry| entry.unwrap().path());
        for file in files.filter(|path| path.is_file()) {
            fs::set_permissions(file, Permissions::from_mode(0o400)).unwrap();
        }
    }
    run();
}
