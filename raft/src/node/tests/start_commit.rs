//! What a node knows to be committed at its start, after a repair has lost the stored commit index.

use std::{io::Write, path::Path};

use hardlog::{Entry, EntryId, HardState, Index, Log, Options, Term};
use hardlog_effort::files::{edit, newest};

use super::on_disk::{Counter, start_commit};
use crate::{identity, node::recovery_steps::LogInfo, payload::Payload};

/// A log with entries of term 1 up to `last`, and a stored commit index of 0.
fn log_without_commit(dir: &Path, last: Index) -> Log {
    let mut log = Log::create(dir, Options::new().segment_size(1 << 20)).unwrap();
    identity::establish(&mut log, 1, 7).unwrap();
    log.save_hard_state(HardState { term: 2, vote: None, commit: 0 }).unwrap();
    for index in 1..=last {
        log.append(&[Entry::new(index, 1, Payload::command(b"add"))]).unwrap();
    }
    log
}

fn mark_snapshot(log: &mut Log, index: Index, term: Term) {
    let mut writer = log.snapshots().begin(EntryId::new(index, term), &[]).unwrap();
    writer.write_all(&index.to_le_bytes()).unwrap();
    log.mark_snapshot(writer.commit().unwrap()).unwrap();
}

fn corrupt_newest_snapshot(dir: &Path) {
    edit(&newest(&dir.join("snapshots"), "snap"), |bytes| *bytes.last_mut().unwrap() ^= 1);
}

/// A node fell back from a corrupt snapshot, and started with a commit index below its mark.
#[test]
fn the_mark_of_a_corrupt_snapshot_commits_the_entries_only_if_the_log_has_its_last_one() {
    // The log's last index, an older snapshot, the term of the marked one at 4, and the result.
    let cases = [
        (5, None, 1, 4),
        (4, None, 1, 4),
        (5, Some(2), 1, 4),
        // Entry 3 may be one that a later leader has replaced.
        (3, Some(2), 1, 2),
        (5, Some(2), 2, 2),
    ];
    for case @ (last, older, term, commit) in cases {
        let dir = tempfile::tempdir().unwrap();
        let mut log = log_without_commit(dir.path(), last);
        if let Some(index) = older {
            mark_snapshot(&mut log, index, 1);
        }
        mark_snapshot(&mut log, 4, term);
        corrupt_newest_snapshot(dir.path());
        let counter = Counter::default();
        assert_eq!(start_commit(&counter, &mut log), commit, "{case:?}");
        assert_eq!(counter.count(), older.unwrap_or(0), "{case:?} did not fall back");
    }
}

/// Peers trust a node with a commit over one without, also while it fetches a snapshot.
#[test]
fn a_node_in_recovery_mode_has_a_commit_if_it_has_a_snapshot_mark() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = log_without_commit(dir.path(), 5);
    let has_commit =
        |log: &Log| LogInfo::of(log).unwrap().recovery_admission(1..=3).history.has_commit;
    assert!(!has_commit(&log));
    mark_snapshot(&mut log, 4, 1);
    assert!(has_commit(&log));
}
