//! Imports into and out of encrypted directories, through the program.

use std::{fs, io::Write, process::Command};

use hardlog::{Batch, Class, Entry, EntryId, Groups, HardState, Log, MasterKey, Mode, Options};
use hardlog_effort::files::contains;
use tempfile::TempDir;

use crate::fixtures::{append, entry, hard_state, local_state, open, put};

const CANARY: &str = "canary-4f1c";

fn keyed(byte: u8) -> Options {
    Options::new().keys([MasterKey::new([byte; 32])])
}

/// A directory with the key files `1.key` and `2.key`.
fn with_keys() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    (1..=2).for_each(|byte| fs::write(dir.path().join(format!("{byte}.key")), [byte; 32]).unwrap());
    dir
}

/// Returns the program's exit status and standard error.
fn run(dir: &TempDir, arguments: &str) -> (i32, String) {
    let mut program = Command::new(env!("CARGO_BIN_EXE_hardlog-import"));
    let output =
        program.current_dir(dir).arg("--move").args(arguments.split_whitespace()).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
}

#[test]
fn a_raft_engine_directory_is_imported_in_the_requested_mode() {
    let dir = with_keys();
    let engine = open(&dir.path().join("engine"));
    let mut secret = entry(1, 1, 0);
    secret.data = CANARY.as_bytes().to_vec().into();
    append(&engine, 7, &[secret]);
    put(&engine, 7, b"R", local_state(&hard_state(1, 0, 1), 1));
    drop(engine);
    for (to, flags, log, options, mode) in [
        ("a", "--compression", "a/7", Options::new(), Mode::Compressed),
        ("b", "--key-file 1.key", "b/7", keyed(1), Mode::Encrypted),
        ("c", "--key-file 2.key --compression --together", "c", keyed(2), Mode::Encrypted),
    ] {
        assert_eq!(
            run(&dir, &format!("engine {to} --voters 1 --no-spill-dir {flags}")),
            (0, String::new())
        );
        assert_eq!(contains(&dir.path().join(to), CANARY), mode != Mode::Encrypted);
        assert_eq!(Groups::open(dir.path().join(log), options).unwrap().0.mode(), mode);
    }
    assert_eq!(run(&dir, "engine d --no-spill-dir --plaintext").0, 2);
    assert_eq!(run(&dir, "--logs a d --voters 1").0, 2);
}

#[test]
fn encrypted_logs_are_merged_under_another_key_and_decrypted_only_on_request() {
    let dir = with_keys();
    for (id, options) in [(3, Options::new()), (4, keyed(1))] {
        let mut log = Log::create(dir.path().join(format!("logs/{id}")), options).unwrap();
        let mut file = log.snapshots().begin(EntryId::new(1, 1), CANARY.as_bytes()).unwrap();
        file.write_all(CANARY.as_bytes()).unwrap();
        let mut batch = Batch::new();
        batch.append([Entry::new(1, 1, CANARY)]).save_meta(1, Class::Ordered, CANARY);
        batch.save_hard_state(HardState { term: 1, vote: None, commit: 1 });
        log.write(batch.mark_snapshot(file.commit().unwrap())).unwrap();
        log.close().unwrap();
    }
    for (flags, why) in [
        ("--source-key-file 1.key", "--plaintext"),
        ("--key-file 2.key", &MasterKey::new([1; 32]).id().to_string()),
        ("--plaintext", "logs/4"),
        ("--key-file missing.key", "missing.key"),
    ] {
        let (status, error) = run(&dir, &format!("--logs logs to {flags}"));
        assert!(status == 1 && error.contains(why) && !error.contains("partial"), "{error}");
        assert!(!dir.path().join("to").exists() && !dir.path().join("to.partial").exists());
    }
    for (to, flags, options) in [
        ("same", "--key-file 1.key", keyed(1)),
        ("other", "--key-file 2.key --source-key-file 1.key", keyed(2)),
        ("plain", "--plaintext --source-key-file 1.key", Options::new()),
    ] {
        assert_eq!(run(&dir, &format!("--logs logs {to} {flags}")), (0, String::new()));
        assert_eq!(contains(&dir.path().join(to), CANARY), to == "plain");
        let (groups, _) = Groups::open(dir.path().join(to), options).unwrap();
        for log in [3, 4].map(|id| groups.get(id).unwrap()) {
            assert_eq!(
                (log.at(1).unwrap().payload, log.meta(1)),
                (CANARY.into(), Some(CANARY.into()))
            );
            let file = log.snapshots().open(EntryId::new(1, 1)).unwrap();
            assert_eq!(std::io::read_to_string(file).unwrap(), CANARY);
        }
    }
}
