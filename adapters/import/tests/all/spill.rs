//! An operator forgets `--spill-dir`, or passes that of another engine.

use std::{fs, io, path::Path};

use hardlog_import::{revert, revert_stepwise};

use crate::{
    conversion::{files, settings, write_source},
    fixtures::run_program,
    revert::{options, switch},
    subject::{Op, ours, temp_dir, theirs},
};

fn expect(home: &Path, args: &str, expected_code: i32, part: &str) {
    let (code, text) = run_program(home, args);
    assert!(code == expected_code && text.contains(part), "{text}");
}

#[test]
fn a_conversion_without_the_spill_dir_is_undone_with_or_without_it() {
    for args in ["--revert raft", "--revert raft --spill-dir spill"] {
        let home = temp_dir();
        let home = home.path();
        let expected = write_source(home);
        expect(home, "--in-place raft", 0, "");
        let error = ours::Subject::open(&settings(home)).err().unwrap().to_string();
        assert!(error.contains("--revert DIR --spill-dir"), "{error}");
        // The file in the spill-dir defeats the guard.
        drop(theirs::Subject::open(&settings(home)).unwrap());
        expect(home, args, 1, "move away any numbered");
        fs::remove_file(home.join("raft/0000000000000001.rewrite")).unwrap();
        expect(home, args, 0, "put back");
        assert!(theirs::Subject::read_directory(&settings(home)) == expected);
        assert!(ours::Subject::read_directory(&settings(home)) == expected);
    }
}

#[test]
fn an_interrupted_revert_never_hides_the_files_of_a_forgotten_spill_dir() {
    let home = temp_dir();
    let home = home.path();
    let expected = write_source(home);
    expect(home, "--in-place raft", 0, "");
    for count in 0.. {
        let mut steps = 0..count;
        let mut step = || steps.next().map(drop).ok_or(io::Error::other("interrupted"));
        revert_stepwise(&home.join("raft"), &options(home), &mut step).unwrap_err();
        if home.join("raft/hardlog.raftlog").is_dir() {
            break;
        }
        assert!(ours::Subject::open(&settings(home)).is_err());
    }
    revert(&home.join("raft"), &options(home)).unwrap();
    assert!(theirs::Subject::read_directory(&settings(home)) == expected);
}

#[test]
fn a_log_that_was_written_without_the_spill_dir_is_refused() {
    let home = temp_dir();
    let home = home.path();
    write_source(home);
    let without = serde_json::json!({ "dir": home.join("raft"), "target-file-size": "32KB" });
    ours::Subject::open(&without).unwrap().write(&[(1, Op::Clean)], 0, true);
    expect(home, "--revert raft --spill-dir spill", 1, "no longer equal");
}

#[test]
fn a_revert_leaves_the_directories_of_another_engine_and_names_its_own_leftovers() {
    let root = temp_dir();
    let root = root.path();
    switch(&root.join("a"));
    switch(&root.join("b"));
    let kept = || files(&root.join("b/spill/raft-engine-original"));
    let before = kept();
    expect(root, "--revert a/raft --spill-dir b/spill", 1, "another conversion");
    expect(root, "--revert a/raft --spill-dir b/raft", 1, "has not run with");
    expect(root, "--revert a/raft", 0, "");
    for name in ["raft-engine-original", "0000000000000001.raftlog"] {
        expect(root, "--revert a/raft --spill-dir a/spill", 0, &format!("a/spill/{name} is left"));
    }
    expect(root, "--revert a/raft --spill-dir b/spill", 0, "");
    assert!(kept() == before && root.join("b/spill/0000000000000001.raftlog").is_dir());
}
