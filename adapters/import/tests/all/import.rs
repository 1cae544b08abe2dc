//! Writes a raft-engine directory, imports it, and compares the result with the written data.

use std::{collections::BTreeMap, fs, path::Path, process::Command};

use hardlog::{Groups, Log, Options};
use hardlog_import::{Committed, Error, import_with};
use hardlog_raft_rs::{
    LogStorage,
    raft::{
        Config as RaftConfig, GetEntriesContext, RawNode, Storage, StorageError,
        eraftpb::{ConfState, Entry, HardState, Message as RaftMessage, MessageType},
    },
};
use protobuf::Message;
use raft_engine::Engine;

use crate::fixtures::{
    append, entry, hard_state, import, local_state, logger, moving, open, plan, put,
};

/// Writes a compacted group of 3000 entries, a group with a replaced tail, a small group, and a
/// store-level record. Returns the expected entries of each group.
fn written(dir: &Path) -> BTreeMap<u64, Vec<Entry>> {
    let engine = open(dir);
    let long: Vec<_> = (1..=3000).map(|i| entry(i, 1 + i / 700, 5000)).collect();
    long.chunks(50).for_each(|chunk| append(&engine, 7, chunk));
    engine.compact_to(7, 1201);
    append(&engine, 2, &(1..=40).map(|i| entry(i, 3, 10)).collect::<Vec<_>>());
    append(&engine, 2, &(31..=35).map(|i| entry(i, 4, 20)).collect::<Vec<_>>());
    append(&engine, 11, &[entry(6, 5, 0)]);
    for (group, hs, last) in [
        (7, hard_state(5, 2, 2990), 3000),
        (2, hard_state(4, 0, 30), 35),
        (11, hard_state(6, 3, 5), 6),
    ] {
        put(&engine, group, b"R", local_state(&hs, last));
    }
    let members = ConfState::from((vec![1, 2, 3], vec![4]));
    put(&engine, 7, b"members", members.write_to_bytes().unwrap());
    put(&engine, 0, b"ident", b"store record".to_vec());
    engine.sync().unwrap();
    let replaced = (1..=30).map(|i| entry(i, 3, 10)).chain((31..=35).map(|i| entry(i, 4, 20)));
    [(7, long[1200..].to_vec()), (2, replaced.collect()), (11, vec![entry(6, 5, 0)])].into()
}

#[test]
fn every_group_is_imported_as_a_log_that_raft_rs_can_start_from() {
    let dir = tempfile::tempdir().unwrap();
    let (from, to) = (dir.path().join("engine"), dir.path().join("logs"));
    let expected = written(&from);
    let mut options = moving(None);
    options.committed = vec![Committed { group: Some(11), index: 5, term: 5 }];
    let groups = import_with(&plan(&from, &to), &options).unwrap();
    let found: Vec<_> = groups.iter().map(|g| (g.id, g.first, g.last)).collect();
    assert_eq!(found, [(2, 1, 35), (7, 1201, 3000), (11, 6, 6)]);
    for (id, entries) in expected {
        let (log, _) = Log::open(to.join(id.to_string()), Options::new()).unwrap();
        let storage = LogStorage::new(log).unwrap();
        let (first, last) = (storage.first_index().unwrap(), storage.last_index().unwrap());
        let context = GetEntriesContext::empty(false);
        assert!(storage.entries(first, last + 1, None, context).unwrap() == entries, "group {id}");
        let state = storage.initial_state().unwrap();
        let (hs, members) = match id {
            7 => (hard_state(5, 2, 2990), ConfState::from((vec![1, 2, 3], vec![4]))),
            2 => (hard_state(4, 0, 30), ConfState::from((vec![1, 2], vec![]))),
            _ => (hard_state(6, 3, 5), ConfState::from((vec![1, 2], vec![]))),
        };
        assert_eq!((state.hard_state, state.conf_state), (hs, members));
        RawNode::new(&RaftConfig::new(1), storage, &logger()).unwrap();
    }
    assert!(!dir.path().join("logs.partial").exists());
}

/// The voters of `--voters` are in no entry, so a joiner that replayed the log would not know them.
#[test]
fn a_member_that_joins_an_imported_group_gets_no_entries_without_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let (from, to) = (dir.path().join("engine"), dir.path().join("logs"));
    let engine = open(&from);
    append(&engine, 1, &(1..=10).map(|i| entry(i, 1, 10)).collect::<Vec<_>>());
    put(&engine, 1, b"R", local_state(&hard_state(1, 1, 10), 10));
    drop(engine);
    import(&plan(&from, &to), None).unwrap();
    let mut storage = LogStorage::new(Log::open(to.join("1"), Options::new()).unwrap().0).unwrap();
    let for_peer = || GetEntriesContext::empty(true);
    assert_eq!(storage.entries(1, 11, None, for_peer()).unwrap().len(), 10);
    storage.save_conf_state(10, &ConfState::from((vec![1, 2, 3], vec![]))).unwrap();
    assert_eq!(storage.entries(1, 11, None, for_peer()), Err(StorageError::Compacted.into()));
}

#[test]
fn the_membership_of_the_state_machine_replaces_wrong_voters() {
    let dir = tempfile::tempdir().unwrap();
    let from = dir.path().join("engine");
    let engine = open(&from);
    append(&engine, 1, &(21..=30).map(|i| entry(i, 1, 10)).collect::<Vec<_>>());
    put(&engine, 1, b"R", local_state(&hard_state(1, 1, 30), 30));
    drop(engine);
    let members = ConfState::from((vec![1, 2, 3, 4, 5], vec![]));
    for changed_at in [9, 20] {
        let to = dir.path().join(changed_at.to_string());
        import(&plan(&from, &to), None).unwrap();
        let log = Log::open(to.join("1"), Options::new()).unwrap().0;
        let mut storage = LogStorage::new(log).unwrap();
        storage.save_conf_state(changed_at, &members).unwrap();
        assert_eq!(storage.initial_state().unwrap().conf_state, members);
    }
}

#[cfg(unix)]
#[test]
fn the_logs_get_the_owner_of_the_target() {
    use std::os::unix::fs::{MetadataExt, chown};

    let dir = tempfile::tempdir().unwrap();
    let from = dir.path().join("engine");
    written(&from);
    for (together, lock) in [(false, "7/LOCK"), (true, "LOCK")] {
        let to = dir.path().join(together.to_string());
        fs::create_dir(&to).unwrap();
        // Only root can give a directory away.
        let _ = chown(&to, Some(61_234), Some(61_234));
        let owner = to.metadata().unwrap().uid();
        let mut options = moving(None);
        options.committed = vec![Committed { group: Some(11), index: 5, term: 5 }];
        options.together = together;
        import_with(&plan(&from, &to), &options).unwrap();
        for path in to.join(lock).ancestors().take_while(|path| path.starts_with(&to)) {
            assert_eq!(path.metadata().unwrap().uid(), owner, "{path:?}");
        }
    }
}

#[test]
fn all_groups_go_into_one_directory() {
    let dir = tempfile::tempdir().unwrap();
    let (from, to) = (dir.path().join("engine"), dir.path().join("store"));
    let expected = written(&from);
    let mut options = moving(None);
    options.committed = vec![Committed { group: Some(11), index: 5, term: 5 }];
    options.together = true;
    let imported = import_with(&plan(&from, &to), &options).unwrap();
    assert_eq!(imported.len(), 3);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "a temporary directory remains");
    let (groups, report) = Groups::open(&to, Options::new()).unwrap();
    assert_eq!(report.maybe_lost, None);
    let keys: Vec<_> = groups.list().iter().map(|group| group.key).collect();
    assert_eq!(keys, [2, 7, 11]);
    for (id, entries) in expected {
        let storage = LogStorage::new(groups.get(id).unwrap()).unwrap();
        let (first, last) = (storage.first_index().unwrap(), storage.last_index().unwrap());
        let context = GetEntriesContext::empty(false);
        assert!(storage.entries(first, last + 1, None, context).unwrap() == entries, "group {id}");
        assert!(storage.conf_state().unwrap().1.voters.len() >= 2);
        RawNode::new(&RaftConfig::new(1), storage, &logger()).unwrap();
    }
}

#[test]
fn a_non_empty_target_and_an_invalid_source_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (from, to) = (dir.path().join("engine"), dir.path().join("logs"));
    assert!(matches!(import(&plan(&from, &to), None), Err(Error::Io { .. })));
    fs::create_dir(&from).unwrap();
    assert!(matches!(import(&plan(&from, &to), None), Err(Error::NoSource(_))));
    assert_eq!(fs::read_dir(&from).unwrap().count(), 0, "the import wrote to the source");
    append(&open(&from), 1, &[entry(1, 1, 1)]);
    for dir in [to.clone(), dir.path().join("logs.partial")] {
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("mine"), "mine").unwrap();
        assert!(matches!(import(&plan(&from, &to), None), Err(Error::NotEmpty(_))));
        assert!(dir.join("mine").exists());
        fs::remove_dir_all(&dir).unwrap();
    }
}

#[test]
fn an_inconsistent_group_fails_the_import() {
    let refused = |write: &dyn Fn(&Engine)| {
        let dir = tempfile::tempdir().unwrap();
        let (from, to) = (dir.path().join("engine"), dir.path().join("logs"));
        let engine = open(&from);
        append(&engine, 1, &[entry(4, 2, 10), entry(5, 2, 10)]);
        put(&engine, 1, b"R", local_state(&hard_state(2, 1, 4), 5));
        write(&engine);
        drop(engine);
        let error = import(&plan(&from, &to), None).unwrap_err();
        assert!(!to.exists(), "{error}");
        error.to_string()
    };
    let state = |hs: HardState| move |engine: &Engine| put(engine, 1, b"R", local_state(&hs, 5));
    assert!(refused(&state(hard_state(2, 1, 6))).contains("entries 4 to 5 with commit 6"));
    assert!(refused(&state(hard_state(2, 1, 2))).contains("entries 4 to 5 with commit 2"));
    let garbage = refused(&|engine| put(engine, 1, b"R", vec![0x0A, 0xFF]));
    assert!(garbage.contains("its hard state"), "{garbage}");
    let bare = hard_state(2, 1, 4).write_to_bytes().unwrap();
    let bare = refused(&|engine| put(engine, 1, b"R", bare.clone()));
    assert!(bare.contains("cannot decode") && bare.contains("--hard-state"), "{bare}");
    assert!(refused(&state(hard_state(1, 1, 4))).contains("term 1, but entry 5 has term 2"));
    let alone = refused(&|engine| append(engine, 2, &[entry(1, 1, 1)]));
    assert!(alone.contains("group 2: it has entries but no hard state"), "{alone}");
    let lost = refused(&|engine| put(engine, 2, b"R", local_state(&hard_state(2, 1, 4), 7)));
    assert!(lost.contains("group 2: the entries end at 4, but its state records 7"), "{lost}");
    let back = refused(&|engine| append(engine, 1, &[entry(6, 1, 10)]));
    let expected = hardlog::error::InvalidBatch::TermWentBack { before: 2, found: 1 };
    assert!(back.contains(&expected.to_string()), "{back}");
}

/// Writes TiKV regions after a split: one without entries, one with an uncommitted first entry, one
/// that has committed it, and a replica that has voted but has never had entries.
fn after_a_split(dir: &Path) {
    let engine = open(dir);
    for group in [1012, 1013] {
        append(&engine, group, &[entry(6, 6, 3)]);
    }
    put(&engine, 1011, b"R", local_state(&hard_state(5, 0, 5), 5));
    put(&engine, 1012, b"R", local_state(&hard_state(6, 3, 5), 6));
    put(&engine, 1013, b"R", local_state(&hard_state(6, 3, 6), 6));
    put(&engine, 1014, b"R", local_state(&hard_state(6, 3, 0), 0));
}

#[test]
fn a_group_whose_last_committed_entry_was_compacted_needs_its_term() {
    let dir = tempfile::tempdir().unwrap();
    let (from, to) = (dir.path().join("engine"), dir.path().join("logs"));
    after_a_split(&from);
    let refused = |result| match result {
        Err(Error::Refused { refused, imported }) => {
            let refused: Vec<_> = refused.into_iter().map(|refusal| refusal.group).collect();
            (refused, imported.into_iter().map(|group| group.id).collect::<Vec<_>>())
        }
        other => panic!("{other:?}"),
    };
    assert_eq!(refused(import(&plan(&from, &to), None)), (vec![1011, 1012, 1014], vec![1013]));
    assert_eq!(fs::read_dir(&to).unwrap().count(), 1, "only one group is imported");

    fs::remove_dir_all(&to).unwrap();
    let mut options = moving(None);
    options.committed = vec![
        Committed { group: Some(1011), index: 5, term: 4 },
        Committed { group: None, index: 5, term: 5 },
        Committed { group: None, index: 4, term: 3 },
    ];
    let result = import_with(&plan(&from, &to), &options);
    assert_eq!(refused(result), (vec![1014], vec![1011, 1012, 1013]));
    for (group, term) in [(1011, 4), (1012, 5)] {
        let (log, _) = Log::open(to.join(group.to_string()), Options::new()).unwrap();
        let storage = LogStorage::new(log).unwrap();
        assert_eq!((storage.first_index(), storage.term(5)), (Ok(6), Ok(term)));
        let mut node = RawNode::new(&RaftConfig::new(1), storage, &logger()).unwrap();
        // The leader appends directly after the committed entry.
        let mut message = RaftMessage::default();
        message.set_msg_type(MessageType::MsgAppend);
        (message.from, message.to, message.term) = (2, 1, 6);
        (message.index, message.log_term, message.commit) = (5, term, 5);
        message.set_entries(vec![entry(6, 6, 3)].into());
        node.step(message).unwrap();
        assert_eq!(node.raft.raft_log.last_index(), 6);
        node.campaign().unwrap();
    }
}

#[test]
fn the_program_lists_the_skipped_groups() {
    let dir = tempfile::tempdir().unwrap();
    let from = dir.path().join("engine");
    after_a_split(&from);
    let run = |to: &str, args: &[&str]| {
        let mut program = Command::new(env!("CARGO_BIN_EXE_hardlog-import"));
        program.arg("--no-spill-dir");
        let output = program.args([&from, &dir.path().join(to)]).args(args).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned(), stderr)
    };
    let (code, table, stderr) = run("some", &[]);
    assert_eq!(code, Some(3), "{stderr}");
    assert!(table.contains("1 groups, 1 entries"), "{table}");
    assert!(
        stderr.contains("group 1012: ") && stderr.contains("--committed 1012:5:TERM"),
        "{stderr}"
    );
    let (code, table, stderr) = run("more", &["--committed", "1011:5:5,5:5"]);
    assert_eq!(code, Some(3), "{stderr}");
    assert!(table.contains("3 groups, 2 entries") && !stderr.contains("1012"), "{table}{stderr}");
    for wrong in ["5", "1:2:3:4", "5:x", ""] {
        assert_eq!(run("none", &["--committed", wrong]).0, Some(2));
    }
}

#[test]
fn the_program_prints_a_table_and_reports_errors() {
    let dir = tempfile::tempdir().unwrap();
    let (from, to) = (dir.path().join("engine"), dir.path().join("logs"));
    let engine = open(&from);
    append(&engine, 3, &[entry(1, 1, 1), entry(2, 1, 1)]);
    put(&engine, 3, b"hs", hard_state(1, 2, 2).write_to_bytes().unwrap());
    drop(engine);
    let run = |args: &[&str]| {
        let mut program = Command::new(env!("CARGO_BIN_EXE_hardlog-import"));
        program.arg("--no-spill-dir");
        let output = program.args([&from, &to]).args(args).output().unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        (output.status.code(), text(&output.stdout), text(&output.stderr))
    };
    let (code, _, stderr) = run(&[]);
    assert!(code == Some(1) && stderr.contains("no hard state under the given key"), "{stderr}");
    assert!(!dir.path().join("logs.partial").exists(), "a temporary directory remains");
    let (code, table, _) = run(&["--hard-state", "hs", "--voters", "1,2,3"]);
    assert_eq!(code, Some(0));
    let row: Vec<_> = table.lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(row, ["3", "1", "2", "2", "1", "2", "2", "verified"]);
    assert!(table.contains("1 groups, 2 entries"), "{table}");
    let (code, _, stderr) = run(&["--hard-state", "hs"]);
    assert!(code == Some(1) && stderr.contains("is not empty"), "{stderr}");
    assert_eq!(run(&["--voters", "1,x"]).0, Some(2));
}
