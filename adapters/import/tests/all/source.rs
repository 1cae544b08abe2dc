//! The import never writes to the source, and rejects files that raft-engine would silently skip.

use std::{
    fs::{self, OpenOptions},
    io::Write,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use hardlog::{Log, Options};
use hardlog_effort::files::with_extension;
use hardlog_import::{Error, Group, import_with};
use raft_engine::{Config, Engine, Version};

use crate::fixtures::{
    append, config, entry, hard_state, import, local_state, moving, open, plan, put,
};

const LAST: u64 = 60;

/// One group of 60 entries in several files.
fn written(dir: &Path) {
    let engine = open(dir);
    for index in 1..=LAST {
        append(&engine, 7, &[entry(index, 5, 7000)]);
        put(&engine, 7, b"R", local_state(&hard_state(5, 2, index), index));
    }
    drop(engine);
    assert!(logs(dir).len() >= 4, "{:?}", logs(dir));
}

fn logs(dir: &Path) -> Vec<PathBuf> {
    with_extension(dir, "raftlog")
}

/// The contents, timestamps and link counts of a directory and its files.
fn state(dir: &Path) -> Vec<(PathBuf, Vec<u8>, [i64; 5])> {
    let files = fs::read_dir(dir).unwrap().map(|found| found.unwrap().path());
    let mut all: Vec<_> = files.chain([dir.to_owned()]).collect();
    all.sort();
    let one = |path: PathBuf| {
        let bytes = if path.is_dir() { Vec::new() } else { fs::read(&path).unwrap() };
        let meta = fs::metadata(&path).unwrap();
        let changed = [meta.mtime(), meta.mtime_nsec(), meta.ctime(), meta.ctime_nsec()];
        let links = i64::try_from(meta.nlink()).unwrap();
        (path, bytes, [changed[0], changed[1], changed[2], changed[3], links])
    };
    all.into_iter().map(one).collect()
}

/// Imports `from` into a sibling directory, and asserts that the source is unchanged.
fn imported(from: &Path, spill: Option<&Path>) -> Result<Vec<Group>, Error> {
    let to = from.with_file_name("logs");
    let all: Vec<_> = [from].into_iter().chain(spill).collect();
    let before: Vec<_> = all.iter().map(|dir| state(dir)).collect();
    let options = moving(spill.map(Path::to_owned));
    let result = import_with(&plan(from, &to), &options);
    let after: Vec<_> = all.iter().map(|dir| state(dir)).collect();
    assert!(before == after, "the source was modified; the import returned {result:?}");
    assert!(result.is_ok() || !to.exists());
    result
}

fn last_imported(from: &Path) -> Option<u64> {
    let log = from.with_file_name("logs").join("7");
    Log::open(log, Options::new()).unwrap().0.last_log_index()
}

#[test]
fn a_source_with_a_torn_tail_is_not_modified() {
    let dir = tempfile::tempdir().unwrap();
    let from = dir.path().join("engine");
    written(&from);
    let logs = logs(&from);
    let mut last = OpenOptions::new().append(true).open(logs.last().unwrap()).unwrap();
    last.write_all(&[0xA5; 3000]).unwrap();
    drop(last);
    imported(&from, None).unwrap();
    assert_eq!(last_imported(&from), Some(LAST));
}

#[test]
fn a_preallocated_empty_last_file_is_accepted() {
    for len in [0, 100 << 10] {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("engine");
        written(&from);
        let next = from.join(format!("{:016}.raftlog", logs(&from).len() + 1));
        fs::write(next, vec![0; len]).unwrap();
        imported(&from, None).unwrap();
        assert_eq!(last_imported(&from), Some(LAST));
    }
}

#[test]
fn an_encrypted_engine_is_refused_with_the_name_of_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let from = dir.path().join("engine");
    written(&from);
    let logs = logs(&from);
    let secret = |path: &PathBuf| {
        let bytes: Vec<u8> = fs::read(path).unwrap().iter().map(|byte| byte ^ 0x5A).collect();
        fs::write(path, bytes).unwrap();
    };
    // First only the last file, which raft-engine would truncate to zero; then all files.
    secret(logs.last().unwrap());
    for first in [logs.last().unwrap(), &logs[0]] {
        let refused = imported(&from, None).unwrap_err();
        assert!(matches!(&refused, Error::Unreadable(path) if path == first), "{refused}");
        logs[..logs.len() - 1].iter().for_each(secret);
    }
    // A single file, as in a small store.
    logs[..logs.len() - 1].iter().for_each(|path| fs::remove_file(path).unwrap());
    assert!(matches!(imported(&from, None), Err(Error::Unreadable(_))));
}

#[test]
fn files_in_a_spill_directory_are_imported_or_reported_missing() {
    for newest in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let (from, spill) = (dir.path().join("engine"), dir.path().join("spill"));
        written(&from);
        fs::create_dir(&spill).unwrap();
        let logs = logs(&from);
        let moved = if newest { &logs[logs.len() - 2..] } else { &logs[1..3] };
        for log in moved {
            fs::rename(log, spill.join(log.file_name().unwrap())).unwrap();
        }
        if !newest {
            let (_, text) =
                crate::fixtures::run_program(dir.path(), "engine without-spill --no-spill-dir");
            assert!(text.contains("left in a spill-dir"), "{text}");
        }
        imported(&from, Some(&spill)).unwrap();
        assert_eq!(last_imported(&from), Some(LAST));
    }
}

#[test]
fn a_running_engine_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (from, spill) = (dir.path().join("engine"), dir.path().join("spill"));
    written(&from);
    let mut with_spill = config(&from);
    with_spill.spill_dir = Some(spill.to_string_lossy().into_owned());
    let running = Engine::open(with_spill).unwrap();
    assert!(matches!(imported(&from, None), Err(Error::InUse(dir)) if dir == from));
    drop(running);
    imported(&from, Some(&spill)).unwrap();
}

#[test]
fn a_target_inside_the_source_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let from = dir.path().join("engine");
    written(&from);
    let before = state(&from);
    for to in ["logs", "some/where/below"] {
        let refused = import(&plan(&from, &from.join(to)), None).unwrap_err();
        assert!(matches!(refused, Error::InSource(_)), "{refused}");
    }
    assert!(state(&from) == before);
}

/// Writes five small batches. Returns the only log file, and the offset of each batch.
fn five_batches(dir: &Path, format_version: Version) -> (PathBuf, Vec<usize>) {
    let mut starts = Vec::new();
    for term in 1..=5 {
        let is_signed = format_version == Version::V2;
        let config = Config { format_version, enable_log_recycle: is_signed, ..config(dir) };
        let engine = Engine::open(config).unwrap();
        starts.push(fs::read(&logs(dir)[0]).unwrap().len());
        match term {
            1 | 5 => append(&engine, 7, &[entry(1 + term / 5, 1, 10)]),
            _ => put(&engine, 7, b"R", local_state(&hard_state(term, 2, 1), 1)),
        }
    }
    (logs(dir).remove(0), starts)
}

#[test]
fn a_flipped_bit_in_the_last_file_of_a_queue_fails_the_import() {
    for (version, queue, zeros) in
        [(Version::V2, "raftlog", 0), (Version::V1, "raftlog", 4096), (Version::V2, "rewrite", 0)]
    {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("engine");
        let (log, starts) = five_batches(&from, version);
        let intact = fs::read(&log).unwrap();
        fs::write(&log, &intact[..starts[0]]).unwrap();
        let path = log.with_extension(queue);
        for at in (starts[2]..starts[3]).chain(starts[4]..intact.len()) {
            let mut bytes = intact.clone();
            bytes[at] ^= 1 << (at % 7 + 1);
            bytes.resize(intact.len() + zeros, 0);
            fs::write(&path, bytes).unwrap();
            let (file, offset, start) = match imported(&from, None) {
                Err(Error::Corrupt { file, offset }) => (file, offset, starts[2]),
                Err(Error::LastBatchDamaged { file, offset }) => (file, offset, starts[4]),
                other => panic!("{version:?} {queue}, byte {at}: {other:?}"),
            };
            assert_eq!((&file, offset), (&path, start as u64));
        }
    }
}

#[test]
fn a_last_batch_that_was_cut_short_is_dropped() {
    for zeros in [0, 4096] {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("engine");
        let (log, starts) = five_batches(&from, Version::V2);
        let mut bytes = fs::read(&log).unwrap();
        bytes.truncate(starts[4] + 30);
        bytes.resize(bytes.len() + zeros, 0);
        fs::write(&log, bytes).unwrap();
        assert_eq!(imported(&from, None).unwrap()[0].last, 1);
    }
}

#[test]
fn the_old_batches_of_a_recycled_file_are_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let from = dir.path().join("engine");
    let (log, _) = five_batches(&from, Version::V2);
    fs::copy(&log, from.join(format!("{:016}.raftlog", 2))).unwrap();
    assert_eq!(imported(&from, None).unwrap()[0].last, 2);
}

#[test]
fn damaged_entries_at_the_end_of_an_older_file_fail_the_import() {
    let dir = tempfile::tempdir().unwrap();
    let from = dir.path().join("engine");
    let (log, starts) = five_batches(&from, Version::V2);
    let mut bytes = fs::read(&log).unwrap();
    fs::write(from.join(format!("{:016}.raftlog", 2)), &bytes[..starts[0]]).unwrap();
    bytes[starts[4] + 20] ^= 1;
    fs::write(&log, bytes).unwrap();
    imported(&from, None).unwrap_err();
}
