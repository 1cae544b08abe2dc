//! Converts what raft-engine's purges and kills leave behind: gaps, dead files and recycled files.

use std::{fs, io, ops::Range, path::Path, process::Command};

use hardlog_raft_engine::convert::in_place_stepwise;
use serde_json::{Value, json};

use crate::{
    conversion::files,
    fixtures::{entry, run_program},
    subject::{Op, copy_tree, ours, temp_dir, theirs},
};

/// A file holds 17 entries of [`write`], and a purge keeps 6 files.
fn settings(dir: &Path) -> Value {
    json!({ "dir": dir, "target-file-size": "64KB", "purge-threshold": "256KB" })
}

fn vote() -> Op {
    Op::Put(b"vote".to_vec(), vec![1])
}

fn one_entry() -> Op {
    Op::Append(vec![entry(1, 1, 10)])
}

/// Appends to region 1 and compacts it. Each of `others` has an index to follow, and its region.
fn write(engine: &theirs::Subject, indexes: Range<u64>, others: &[(u64, u64, Op)]) {
    for index in indexes {
        let mut ops = vec![(1, Op::Append(vec![entry(index, 1, 4000)])), (1, Op::Compact(index))];
        ops.extend(others.iter().filter(|it| it.0 == index).map(|(_, id, op)| (*id, op.clone())));
        engine.write(&ops, 0, false);
    }
}

fn log_count(dir: &Path) -> usize {
    files(dir).keys().filter(|name| name.contains(".raftlog")).count()
}

/// Runs a conversion whose copies all find the disk full.
pub(crate) fn delete_dead_files(dir: &Path) {
    let config: hardlog_raft_engine::Config = serde_json::from_value(settings(dir)).unwrap();
    let mut step = || match dir.join("converting").exists() {
        true => Err(io::ErrorKind::StorageFull.into()),
        false => Ok(()),
    };
    in_place_stepwise(&config, &config.to_options(), &mut step).unwrap_err();
}

/// Converts a copy of `dir`, and compares it and its originals with what raft-engine finds in another
/// copy. Returns the number of `.raftlog` files that are kept even if space is short.
fn convert(dir: &Path) -> usize {
    let root = temp_dir();
    let [old, new] = ["old", "new"].map(|name| root.path().join(name));
    [&old, &new].into_iter().for_each(|copy| copy_tree(dir, copy));
    let expected = theirs::Subject::read_directory(&settings(&old));
    delete_dead_files(&new);
    assert!(ours::Subject::read_directory(&settings(&new)) == expected);
    let original = new.join("raft-engine-original");
    let count = log_count(&original);
    crate::subject::check_way_back(&settings(&original), &expected);
    count
}

#[test]
fn the_gap_of_a_purge_converts_even_if_it_held_what_made_older_data_obsolete() {
    let deletion = Op::Delete(b"vote".to_vec());
    // Entry 130 is in the gap.
    let cases = [
        (vec![], vec![]),
        (vec![(1, 2, vote()), (1, 2, one_entry())], vec![]),
        (vec![(1, 2, one_entry()), (130, 2, Op::Compact(2))], vec![2]),
        (vec![(1, 2, vote()), (130, 2, Op::Clean)], vec![2]),
        (vec![(1, 2, vote()), (1, 3, vote()), (130, 2, deletion)], vec![2]),
    ];
    for (others, live) in cases {
        let root = temp_dir();
        let [home, killed] = ["home", "killed"].map(|name| root.path().join(name));
        let engine = theirs::Subject::open(&settings(&home)).unwrap();
        write(&engine, 1..200, &others);
        engine.0.purge_expired_files().unwrap();
        copy_tree(&home, &killed);
        assert_eq!(log_count(&killed), 6);
        check_gap(&killed, &live);
        // The gap stays while the number of files changes.
        write(&theirs::Subject::open(&settings(&killed)).unwrap(), 200..250, &[]);
        check_gap(&killed, &live);
    }
}

/// Leaves in `killed` the files of an engine that has written up to `end` and purged.
fn purge_and_kill(killed: &Path, end: u64, others: &[(u64, u64, Op)]) {
    let home = temp_dir();
    let engine = theirs::Subject::open(&settings(home.path())).unwrap();
    write(&engine, 1..end, others);
    engine.0.purge_expired_files().unwrap();
    copy_tree(home.path(), killed);
}

fn remove_log(dir: &Path, number: u64) {
    fs::remove_file(dir.join(format!("{number:016}.raftlog"))).unwrap();
}

/// Checks that these regions are reported, and that the conversion keeps all files.
fn check_gap(dir: &Path, live: &[u64]) {
    let forecast =
        hardlog_import::check(dir, &hardlog_import::ImportOptions::new(None)).unwrap().unwrap();
    assert_eq!(forecast.gap.unwrap().regions, live);
    assert_eq!(convert(dir), log_count(dir));
}

#[test]
fn a_purge_that_looks_like_a_loss_converts() {
    let cases = [(200, vote(), Op::Delete(b"vote".to_vec())), (110, one_entry(), Op::Compact(2))];
    for (end, first, last) in cases {
        let root = temp_dir();
        let killed = root.path().join("killed");
        purge_and_kill(&killed, end, &[(1, 2, first.clone()), (95, 2, last)]);
        // An engine in which that data is live has the same files, once it has lost the others.
        let live = root.path().join("live");
        let engine = theirs::Subject::open(&settings(&live)).unwrap();
        write(&engine, 1..end, &[(1, 2, first)]);
        let all = files(&live);
        assert!(files(&killed).iter().all(|(name, bytes)| all[name] == *bytes));
        check_gap(&killed, &[2]);
    }
}

#[test]
fn a_gap_in_format_1_converts() {
    let home = temp_dir();
    let mut settings = settings(home.path());
    settings["format-version"] = json!(1);
    settings["enable-log-recycle"] = json!(false);
    write(&theirs::Subject::open(&settings).unwrap(), 1..80, &[(25, 2, vote())]);
    remove_log(home.path(), 2);
    check_gap(home.path(), &[]);
}

#[test]
fn the_live_regions_before_lost_files_are_reported() {
    // The live data in the first file, the end of the log, and the lost files.
    let cases = [
        (vote(), 80, 3..4),
        (one_entry(), 80, 2..4),
        (vote(), 200, 5..6),
        (one_entry(), 200, 5..6),
        (one_entry(), 200, 8..11),
        (vote(), 200, 5..11),
    ];
    for (live, end, lost) in cases {
        let home = temp_dir();
        let home = home.path();
        write(&theirs::Subject::open(&settings(home)).unwrap(), 1..end, &[(1, 2, live)]);
        lost.for_each(|it| remove_log(home, it));
        check_gap(home, &[2]);
    }
}

#[test]
fn a_kill_at_any_batch_of_a_recycled_file_converts_and_keeps_no_dead_file() {
    let home = temp_dir();
    let engine = theirs::Subject::open(&settings(home.path())).unwrap();
    engine.write(&[(2, vote()), (2, one_entry())], 0, false);
    // All of these have one length, so the new batches end where old ones start.
    let put = |version| engine.write(&[(1, Op::Put(vec![1], vec![version; 17_000]))], 0, false);
    (0..20).for_each(put);
    engine.0.purge_expired_files().unwrap();
    for version in 20..29 {
        put(version);
        assert_eq!(convert(home.path()), 1);
    }
}

#[test]
fn a_conversion_that_lacks_space_deletes_the_dead_files_and_starts_again() {
    let root = temp_dir();
    let [home, killed] = ["home", "killed"].map(|name| root.path().join(name));
    let engine = theirs::Subject::open(&settings(&home)).unwrap();
    write(&engine, 1..90, &[(1, 2, vote()), (1, 2, one_entry())]);
    engine.0.purge_expired_files().unwrap();
    copy_tree(&home, &killed);
    let config: hardlog_raft_engine::Config = serde_json::from_value(settings(&killed)).unwrap();
    let mut counts = Vec::new();
    let mut step = || {
        let is_staging = killed.join("converting").exists();
        counts.extend(is_staging.then(|| log_count(&killed)));
        if is_staging && counts == [6] { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    };
    in_place_stepwise(&config, &config.to_options(), &mut step).unwrap();
    assert_eq!(counts[0], 6);
    assert!(ours::Subject::read_directory(&settings(&killed)) == engine.contents());
}

#[test]
fn a_rewrite_of_several_batches_counts_only_if_it_is_complete() {
    let root = temp_dir();
    let [home, killed] = ["home", "killed"].map(|name| root.path().join(name));
    let mut settings = settings(&home);
    settings["batch-compression-threshold"] = json!(0);
    settings["purge-rewrite-garbage-ratio"] = json!(-1);
    let engine = theirs::Subject::open(&settings).unwrap();
    let entries = (1..21).map(|index| entry(index, 1, 20_000)).collect();
    engine.write(&[(2, Op::Append(entries)), (2, vote())], 0, false);
    write(&engine, 1..200, &[]);
    engine.0.purge_expired_files().unwrap();
    copy_tree(&home, &killed);
    engine.0.purge_expired_files().unwrap();
    convert(&home);
    // Each batch of the second rewrite has a file of its own.
    let mut newer = files(&home);
    newer.retain(|name, _| name.ends_with(".rewrite") && !killed.join(name).exists());
    assert!(newer.len() >= 3);
    for (name, bytes) in newer {
        // A rotation cuts the preallocated zeros from the previous file, as a restart does.
        drop(theirs::Subject::open(&self::settings(&killed)).unwrap());
        fs::write(killed.join(name), bytes).unwrap();
        convert(&killed);
    }
    let second = files(&killed).into_keys().filter(|name| name.ends_with(".rewrite")).nth(1);
    fs::remove_file(killed.join(second.unwrap())).unwrap();
    convert(&killed);
    let forecast =
        hardlog_import::check(&killed, &hardlog_import::ImportOptions::new(None)).unwrap().unwrap();
    assert_eq!(forecast.gap.unwrap().files[0].extension().unwrap(), "rewrite");
}

#[test]
fn the_program_warns_of_a_gap_whatever_the_sizes_and_a_revert_keeps_all_files() {
    let root = temp_dir();
    let root = root.path();
    purge_and_kill(&root.join("from"), 200, &[(1, 2, vote()), (130, 2, Op::Clean)]);
    for form in ["--check from", "--regions from regions --purge-threshold 1GB", "--in-place from"]
    {
        let form = &format!("{form} --no-spill-dir");
        assert_eq!(run_program(root, &format!("{form} --target-file-size 0")).0, 2);
        let (code, text) = run_program(root, form);
        assert!(code == 0 && text.contains("seem live in them: [2]"), "{text}");
    }
    ours::Subject::open(&settings(&root.join("from"))).unwrap().write(&[(3, vote())], 0, true);
    assert_eq!(run_program(root, "--revert from").0, 0);
    assert_eq!(log_count(&root.join("from/raft-engine-original-1")), 6);
}

#[test]
#[cfg(target_os = "linux")]
fn no_file_is_deleted_until_both_queues_are_synced() {
    for queue in [".raftlog", ".rewrite"] {
        let home = temp_dir();
        let home = home.path();
        write(&theirs::Subject::open(&settings(home)).unwrap(), 1..80, &[]);
        let before = files(home);
        let next = 1 + before.keys().filter(|name| name.ends_with(queue)).count();
        // It reads like the empty file of an interrupted rotation, but its sync fails.
        let newest = home.join(format!("{next:016}{queue}"));
        std::os::unix::fs::symlink("/dev/null", &newest).unwrap();
        let error = ours::Subject::open(&settings(home)).err().expect("a failure").to_string();
        assert!(error.contains(&format!("sync {}", newest.display())), "{error}");
        assert!(files(home) == before);
        fs::remove_file(newest).unwrap();
        assert!(convert(home) < log_count(home));
    }
}

#[test]
fn a_gap_that_no_purge_explains_is_reported_and_keeps_the_way_back() {
    let root = temp_dir();
    let [home, spilled] = ["home", "spilled"].map(|name| root.path().join(name));
    write(&theirs::Subject::open(&settings(&home)).unwrap(), 1..130, &[(40, 2, vote())]);
    let expected = theirs::Subject::read_directory(&settings(&home));
    let name = format!("{:016}.raftlog", 3);
    fs::rename(home.join(&name), &spilled).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_hardlog-import"));
    let output = command.args(["--in-place", "--no-spill-dir"]).arg(&home).output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success() && stderr.contains("pass --spill-dir"), "{stderr}");
    let original = home.join("raft-engine-original");
    fs::rename(&spilled, original.join(name)).unwrap();
    crate::subject::check_way_back(&settings(&original), &expected);
}

#[test]
fn a_conversion_that_lacks_space_deletes_no_file_beside_a_gap() {
    let root = temp_dir();
    let [source, spilled] = ["source", "spilled"].map(|name| root.path().join(name));
    write(&theirs::Subject::open(&settings(&source)).unwrap(), 1..270, &[(125, 2, vote())]);
    let expected = theirs::Subject::read_directory(&settings(&source));
    let name = format!("{:016}.raftlog", 8);
    fs::rename(source.join(&name), &spilled).unwrap();
    for failing in 0..12 {
        let home = root.path().join(failing.to_string());
        copy_tree(&source, &home);
        let config: hardlog_raft_engine::Config = serde_json::from_value(settings(&home)).unwrap();
        let mut numbers = 0..;
        let mut step = || match numbers.next() == Some(failing) {
            true => Err(io::ErrorKind::StorageFull.into()),
            false => Ok(()),
        };
        // After the commit, the conversion uses the space that its padding file has reserved.
        let result = in_place_stepwise(&config, &config.to_options(), &mut step);
        assert_eq!(result.is_ok(), home.join("hardlog.raftlog").exists());
        drop(ours::Subject::open(&settings(&home)).unwrap());
        let original = home.join("raft-engine-original");
        fs::copy(&spilled, original.join(&name)).unwrap();
        crate::subject::check_way_back(&settings(&original), &expected);
    }
}
