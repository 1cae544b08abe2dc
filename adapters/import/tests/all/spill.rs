//! An operator forgets `--spill-dir`, or passes that of another engine.

use std::{fs, io, path::Path, process::Command};

use hardlog_import::{ImportOptions, revert, revert_stepwise};
use hardlog_raft_engine::convert::in_place_stepwise;

use crate::{
    conversion::{config, files, settings, write_source},
    fixtures::{entry, run_program},
    purged::delete_dead_files,
    revert::{options, switch},
    subject::{Contents, Op, copy_tree, ours, temp_dir, theirs},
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
        expect(home, "--in-place raft --no-spill-dir", 0, "");
        let error = ours::Subject::open(&settings(home)).err().unwrap().to_string();
        assert!(error.contains("raft --spill-dir /"), "{error}");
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
    expect(home, "--in-place raft --no-spill-dir", 0, "");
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

/// Writes five files. The first may have a vote, the second has an empty region, and the last
/// has the only live entry.
fn write_dead_files(home: &Path, has_vote: bool) -> Contents {
    let engine = theirs::Subject::open(&settings(home)).unwrap();
    if has_vote {
        engine.write(&[(1, Op::Put(b"vote".to_vec(), vec![7]))], 0, false);
    }
    for index in 1..75 {
        let ops = [(2, Op::Append(vec![entry(index, 1, 2000)])), (2, Op::Compact(index))];
        engine.write(&ops, 0, false);
        if index == 20 {
            engine.write(&[(3, Op::Append(vec![entry(1, 1, 1)])), (3, Op::Compact(2))], 0, false);
        }
    }
    engine.contents()
}

fn spill_file(home: &Path, number: u64) {
    let name = format!("{number:016}.raftlog");
    fs::rename(home.join("raft").join(&name), home.join("spill").join(name)).unwrap();
}

#[test]
fn a_revert_restores_every_file_whichever_one_was_left_out() {
    for number in 1..=5 {
        for args in ["--revert raft", "--revert raft --spill-dir spill"] {
            let home = temp_dir();
            let home = home.path();
            let expected = write_dead_files(home, number < 5);
            spill_file(home, number);
            let before = files(&home.join("raft"));
            expect(home, "--in-place raft --no-spill-dir --target-file-size 32KB", 0, "");
            expect(home, args, 0, "put back");
            assert!(files(&home.join("raft")) == before);
            assert!(theirs::Subject::read_directory(&settings(home)) == expected);
        }
    }
}

#[test]
fn a_revert_refuses_if_a_lack_of_space_has_left_live_data_before_a_gap() {
    for (has_vote, code, part) in [(true, 1, "regions [1] before a gap"), (false, 0, "put back")] {
        let home = temp_dir();
        let home = home.path();
        write_dead_files(home, has_vote);
        spill_file(home, 1);
        delete_dead_files(&home.join("raft"));
        expect(home, "--in-place raft --no-spill-dir --target-file-size 32KB", 0, "");
        expect(home, "--revert raft --spill-dir spill", code, part);
        expect(home, "--revert raft", 0, "");
    }
}

/// Continues interrupted work without the spill-dir, and then goes back to raft-engine with it.
fn check_resumed_without_spill(home: &Path, expected: &Contents) {
    let [dir, spill, volume] = ["raft", "spill", "volume"].map(|name| home.join(name));
    fs::rename(&spill, &volume).unwrap();
    fs::create_dir(&spill).unwrap();
    let opened = ours::Subject::open(&settings(home)).map(drop);
    if opened.is_err_and(|error| error.to_string().contains("converting/uses-spill-dir")) {
        let lost = temp_dir();
        copy_tree(home, lost.path());
        fs::remove_dir(lost.path().join("raft/converting/uses-spill-dir")).unwrap();
        assert!(ours::Subject::read_directory(&settings(lost.path())) == *expected);
    }
    fs::remove_dir_all(&spill).unwrap();
    fs::rename(&volume, &spill).unwrap();
    if let Err(error) = revert(&dir, &ImportOptions::new(None)) {
        assert!(error.to_string().contains("pass --spill-dir"), "{error}");
        revert(&dir, &options(home)).unwrap();
    }
    assert!(theirs::Subject::read_directory(&settings(home)) == *expected);
}

#[test]
fn work_that_is_killed_at_any_step_loses_nothing_if_the_spill_dir_is_then_missing() {
    let home = temp_dir();
    let home = home.path();
    let expected = write_source(home);
    let mut step = || {
        let killed = temp_dir();
        copy_tree(home, killed.path());
        check_resumed_without_spill(killed.path(), &expected);
        Ok(())
    };
    let config = config(home);
    in_place_stepwise(&config, &config.to_options(), &mut step).unwrap();
    revert_stepwise(&home.join("raft"), &options(home), &mut step).unwrap();
}

#[test]
fn an_abandoned_attempt_does_not_conceal_that_the_spill_dir_was_forgotten() {
    let home = temp_dir();
    let home = home.path();
    let expected = write_source(home);
    let config = config(home);
    let mut until_commit = || fs::metadata(home.join("raft/LOCK")).map(drop);
    in_place_stepwise(&config, &config.to_options(), &mut until_commit).unwrap_err();
    expect(home, "--in-place raft --no-spill-dir --target-file-size 32KB", 0, "");
    expect(home, "--revert raft --spill-dir spill", 0, "put back");
    assert!(ours::Subject::read_directory(&settings(home)) == expected);
}

#[test]
fn a_path_that_is_not_utf_8_is_taken_unless_raft_engine_needs_it() {
    use std::{ffi::OsStr, os::unix::ffi::OsStrExt};

    let home = temp_dir();
    write_source(home.path());
    let name = OsStr::from_bytes(b"donn\xe9es\x1b");
    let run = |words: &str| {
        let mut program = Command::new(env!("CARGO_BIN_EXE_hardlog-import"));
        program.args(words.split(' ')).arg(name).current_dir(&home).output().unwrap()
    };
    assert!(run("--regions raft --spill-dir spill").status.success());
    assert!(home.path().join(name).is_dir());
    let refusal = String::from_utf8(run("--in-place --no-spill-dir").stderr).unwrap();
    assert!(refusal.contains("es\\u{1b}: raft-engine takes only paths in UTF-8"), "{refusal}");
}

#[test]
fn raft_engine_is_not_read_without_a_statement_about_its_spill_dir() {
    let home = temp_dir();
    let home = home.path();
    write_source(home);
    let before = files(&home.join("raft"));
    for args in [
        "--in-place raft",
        "--regions raft to",
        "raft to --voters 1",
        "--check raft",
        "--check raft --spill-dir spill raft",
        "--check raft raft --no-spill-dir",
        "--in-place raft --spill-dir spill --no-spill-dir",
    ] {
        expect(home, args, 2, "--no-spill-dir");
    }
    // A shell gives this for a variable that is not set.
    let mut program = Command::new(env!("CARGO_BIN_EXE_hardlog-import"));
    let output = program.args(["--in-place", "raft", "--spill-dir", ""]).current_dir(home).output();
    assert_eq!(output.unwrap().status.code(), Some(2));
    assert!(files(&home.join("raft")) == before && !home.join("to").exists());
}
