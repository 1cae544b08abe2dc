//! `join_logs` merges single logs into one directory.

use std::{fs, io::Write, path::Path, process::Command, sync::Arc};

use hardlog::{
    Batch, Class, Entry, EntryId, Groups, HardState, Log, Options,
    fs::{DiskFs, Fs},
    repair::{self, ApplyOptions, RepairOptions},
};
use hardlog_effort::files::{flip, offset_of, with_extension};
use hardlog_import::{Error, Group, join_logs_with};

fn join_logs(from: &Path, to: &Path) -> Result<Vec<Group>, Error> {
    join_logs_with(from, to, &crate::fixtures::moving(None))
}

/// A log that was trimmed, with a snapshot and slots of both classes.
fn written(dir: &Path, id: u64) {
    let mut log = Log::create(dir.join(id.to_string()), Options::new()).unwrap();
    let entries = (1..=300)
        .map(|i| Entry::new(i, 1 + i / 100, vec![b'x'; usize::try_from(3000 + i).unwrap()]));
    log.append(&entries.collect::<Vec<_>>()).unwrap();
    let mut file = log.snapshots().begin(EntryId::new(150, 2), b"about").unwrap();
    file.write_all(format!("state of {id}").as_bytes()).unwrap();
    let mark = file.commit().unwrap();
    let mut batch = Batch::new();
    batch.save_hard_state(HardState { term: 9, vote: Some(2), commit: 290 });
    batch.save_meta(1, Class::Ordered, format!("members of {id}")).save_meta(
        7,
        Class::Promise,
        "mine",
    );
    batch.mark_snapshot(mark).trim_prefix(101);
    log.write(&batch).unwrap();
    log.close().unwrap();
}

#[test]
fn single_logs_are_copied_completely_into_one_directory() {
    let dir = tempfile::tempdir().unwrap();
    let (from, to) = (dir.path().join("logs"), dir.path().join("store"));
    fs::create_dir(&from).unwrap();
    [3, 12].iter().for_each(|id| written(&from, *id));
    let names = || fs::read_dir(from.join("3")).unwrap().count();
    let before = names();
    let groups = join_logs(&from, &to).unwrap();
    assert_eq!(
        groups.iter().map(|g| (g.id, g.first, g.last)).collect::<Vec<_>>(),
        [(3, 101, 300), (12, 101, 300)]
    );
    assert_eq!(names(), before, "the source was written to");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "a temporary directory remains");

    let (groups, _) = Groups::open(&to, Options::new()).unwrap();
    for id in [3, 12] {
        let log = groups.get(id).unwrap();
        assert_eq!(
            (log.prev_id(), log.last_id()),
            (Some(EntryId::new(100, 2)), Some(EntryId::new(300, 4)))
        );
        assert_eq!(log.at(222).unwrap().payload.len(), 3222);
        assert_eq!(log.hard_state(), HardState { term: 9, vote: Some(2), commit: 290 });
        assert_eq!(log.meta(1).unwrap(), format!("members of {id}"));
        let mut file = log.snapshots().open(log.snapshot_mark().unwrap().id).unwrap();
        assert_eq!(std::io::read_to_string(&mut file).unwrap(), format!("state of {id}"));
    }
}

#[test]
fn an_empty_source_and_invalid_logs_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (from, to) = (dir.path().join("logs"), dir.path().join("store"));
    fs::create_dir(&from).unwrap();
    assert!(matches!(join_logs(&from, &to), Err(Error::NoLogs(_))));
    written(&from, 3);
    fs::create_dir(from.join("4")).unwrap();
    let refused = || {
        let mut program = Command::new(env!("CARGO_BIN_EXE_hardlog-import"));
        let run = program.arg("--logs").args([&from, &to]).output().unwrap();
        assert_eq!(run.status.code(), Some(1));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "a temporary directory remains");
        String::from_utf8_lossy(&run.stderr).into_owned()
    };
    assert!(refused().contains("group 4: "), "{}", refused());
    fs::remove_dir(from.join("4")).unwrap();
    // The error names the corrupt source log, not its deleted temporary copy.
    let segments = with_extension(&from.join("3"), "wal").into_iter();
    segments.for_each(|path| fs::write(path, [0; 16384]).unwrap());
    let stderr = refused();
    assert!(
        stderr.contains(from.join("3").to_str().unwrap()) && !stderr.contains("partial"),
        "{stderr}"
    );
}

#[test]
fn a_log_that_is_in_use_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (from, to) = (dir.path().join("logs"), dir.path().join("store"));
    [3, 12].iter().for_each(|id| written(&from, *id));
    let (running, _) = Log::open(from.join("12"), Options::new()).unwrap();
    assert!(matches!(join_logs(&from, &to), Err(Error::InUse(dir)) if dir.ends_with("12")));
    fs::remove_file(from.join("12/LOCK")).unwrap();
    assert!(matches!(join_logs(&from, &to), Err(Error::InUse(_))));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    running.close().unwrap();
    assert_eq!(join_logs(&from, &to).unwrap().len(), 2);
}

#[test]
fn a_purged_log_without_a_commit_index_is_copied() {
    let dir = tempfile::tempdir().unwrap();
    let (from, to) = (dir.path().join("logs"), dir.path().join("store"));
    let mut log = Log::create(from.join("3"), Options::new()).unwrap();
    log.write(Batch::new().trim_through(EntryId::new(9, 1)).append([Entry::new(10, 1, "a")]))
        .unwrap();
    log.close().unwrap();
    join_logs(&from, &to).unwrap();
    let copy = Groups::open(&to, Options::new()).unwrap().0.get(3).unwrap();
    assert_eq!((copy.prev_id(), copy.hard_state().commit), (Some(EntryId::new(9, 1)), 0));
}

#[test]
fn a_directory_that_holds_further_groups_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (from, to) = (dir.path().join("logs"), dir.path().join("store"));
    written(&from, 3);
    let groups = Groups::create(from.join("4"), Options::new()).unwrap();
    groups.add(9).unwrap().append_commands(1, ["a"]).unwrap();
    groups.close().unwrap();
    let result = join_logs(&from, &to);
    let Err(Error::Refused { refused, imported }) = result else { panic!("{result:?}") };
    assert!(matches!(&refused[..], [one] if one.group == 4), "{refused:?}");
    assert_eq!(imported.iter().map(|group| group.id).collect::<Vec<_>>(), [3]);
}

#[test]
fn a_log_that_may_have_lost_a_vote_is_skipped_and_no_empty_target_is_created() {
    let dir = tempfile::tempdir().unwrap();
    let (from, to) = (dir.path().join("logs"), dir.path().join("store"));
    written(&from, 3);
    let newest = with_extension(&from.join("3"), "wal").pop().unwrap();
    fs::OpenOptions::new().write(true).open(newest).unwrap().set_len(100_001).unwrap();
    for _before_and_after_the_first_open in 0..2 {
        let error = join_logs(&from, &to).unwrap_err();
        assert!(matches!(error, Error::Refused { .. }), "{error}");
        assert!(error.to_string().contains("may have lost a vote"), "{error}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        hardlog_raft_rs::open_log(from.join("3"), Options::new()).unwrap().0.close().unwrap();
    }
}

#[test]
fn a_log_that_has_lost_synced_entries_is_skipped_even_after_a_trim() {
    let dir = tempfile::tempdir().unwrap();
    let from = dir.path().join("logs");
    written(&from, 3);
    let fs: Arc<dyn Fs> = Arc::new(DiskFs::new(from.join("3")));
    let request = RepairOptions { keep_to: Some(295), ..RepairOptions::default() };
    let how = ApplyOptions { accept: Some(296..=300), ..ApplyOptions::default() };
    repair::apply(&fs, &request, &how).unwrap();
    let (mut log, _) = Log::open_on(fs, Options::new()).unwrap();
    log.append_commands(9, ["a", "b", "c"]).unwrap();
    log.trim_prefix(298).unwrap();
    assert_eq!(log.maybe_lost(), None);
    log.close().unwrap();
    let error = join_logs(&from, &dir.path().join("store")).unwrap_err();
    assert!(error.to_string().contains("dropped synced data"), "{error}");
}

#[test]
fn a_corrupt_snapshot_is_reported_with_its_path_in_the_source() {
    let dir = tempfile::tempdir().unwrap();
    let (from, to) = (dir.path().join("logs"), dir.path().join("store"));
    written(&from, 3);
    let snapshot = with_extension(&from.join("3/snapshots"), "snap").remove(0);
    flip(&snapshot, offset_of(&snapshot, b"state of").unwrap());
    let error = join_logs(&from, &to).unwrap_err().to_string();
    assert!(error.contains(snapshot.to_str().unwrap()) && !error.contains("partial"), "{error}");
}

#[test]
fn a_directory_name_may_have_leading_zeros_unless_its_number_is_taken() {
    let dir = tempfile::tempdir().unwrap();
    let (from, to) = (dir.path().join("logs"), dir.path().join("store"));
    written(&from, 7);
    fs::rename(from.join("7"), from.join("007")).unwrap();
    fs::create_dir(from.join("7")).unwrap();
    assert!(matches!(join_logs(&from, &to), Err(Error::Group { group: 7, .. })));
    fs::remove_dir(from.join("7")).unwrap();
    assert_eq!(join_logs(&from, &to).unwrap()[0].id, 7);
}
