//! Commands on multi-group directories.

use std::{
    collections::BTreeMap,
    fs,
    mem::DropGuard,
    path::Path,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
    time::Duration,
};

use hardlog::{Entry, Groups, Options};
use hardlog_effort::{files::newest, holds_within};
use serde_json::Value;

use crate::{code, directories as logs, text, tool};

fn json(home: &Path, arguments: &str) -> Value {
    let output = tool(home, &format!("{arguments} --json"));
    serde_json::from_slice(&output.stdout).unwrap_or_else(|e| panic!("{arguments}: {e} {output:?}"))
}

/// Creates three log directories: `many` has groups 7, 12 and 40; `corrupted` is the same, except
/// that a payload and the snapshot of group 12 are damaged; `single` is a healthy single log.
fn set_up() -> tempfile::TempDir {
    let home = tempfile::tempdir().expect("create a temporary directory");
    logs::write_to(&logs::many(), &home.path().join("many"));
    logs::write_to(&logs::many_damaged(), &home.path().join("corrupted"));
    logs::write_to(&logs::healthy(), &home.path().join("single"));
    home
}

#[test]
fn commands_show_the_selected_group() {
    let home = set_up();
    let run = |arguments: &str| tool(home.path(), arguments);
    for (key, first, last) in [(7, 1, 300), (12, 201, 300), (40, 1, 20)] {
        let status = json(home.path(), &format!("status many --group {key}"));
        assert_eq!((&status["log"]["first"], &status["groups"]), (&first.into(), &3.into()));
        let printed = text(&run(&format!("dump many {first}..{last} --group {key}")).stdout);
        let rows = printed.lines().filter(|line| line.contains("set key-"));
        assert_eq!(rows.count(), last - first + 1, "{key}: {printed}");
        let got = run(&format!("get many {last} --group {key}"));
        assert!(text(&got.stdout).contains(&format!("set key-{last} ")), "{got:?}");
        let exported = text(&run(&format!("export many --group {key}")).stdout);
        assert_eq!(exported.matches("\"row\":\"entry\"").count(), last - first + 1);
        fs::write(home.path().join("lines"), &exported).expect("write the file");
        let imported = run(&format!("import new-{key} lines --move"));
        assert_eq!(code(&imported), 0, "{imported:?}");
        // The export includes the snapshot.
        let same = run(&format!("export new-{key}"));
        assert_eq!(text(&same.stdout), exported, "{key}");
        assert_eq!(json(home.path(), &format!("stats many --group {key}"))["damage"], 0);
    }
    assert_eq!(code(&tool(home.path(), "diff many many")), 1, "no group was compared");
    let same = run("diff many corrupted --group 7");
    assert!(text(&same.stdout).contains("CONSISTENT  300 indexes"), "{same:?}");
    let snapshots = text(&run("snapshot ls many").stdout);
    assert!(snapshots.contains("12") && snapshots.contains("1 snapshot"), "{snapshots}");
    assert_eq!(json(home.path(), "snapshot show many --group 12")["id"]["index"], 200);
    assert_eq!(code(&run("snapshot verify many --group 12")), 0);
    assert_eq!(code(&run("snapshot verify corrupted --group 12")), 3);
    assert_eq!(code(&run("snapshot verify corrupted --group 7")), 0);
}

#[test]
fn commands_use_the_default_log_and_suggest_the_group_option() {
    let home = set_up();
    for arguments in ["dump many", "get many 5", "stats many"] {
        let output = tool(home.path(), arguments);
        let printed = text(&output.stdout) + &text(&output.stderr);
        assert!(printed.contains("3 groups have entries: --group KEY"), "{arguments}: {printed}");
    }
    let unknown = tool(home.path(), "get many 5 --group 8");
    assert!(text(&unknown.stderr).contains("group 8"), "{unknown:?}");
    assert_ne!(code(&unknown), 0);
    let single = tool(home.path(), "groups single");
    assert!(text(&single.stdout).contains("a single log"), "{single:?}");
}

#[test]
fn findings_name_the_affected_groups_and_all_groups_are_listed() {
    let home = set_up();
    assert_eq!(code(&tool(home.path(), "verify many")), 0);
    let found = json(home.path(), "verify corrupted");
    let all = found["findings"].as_array().expect("the JSON value is an array");
    assert_eq!(all.len(), 2, "{all:?}");
    assert!(all.iter().all(|finding| finding["groups"] == Value::from(vec![12])), "{all:?}");
    let groups = json(home.path(), "groups corrupted");
    let rows = groups["groups"].as_array().expect("the JSON value is an array");
    let keys: Vec<&Value> = rows.iter().map(|row| &row["key"]).collect();
    assert_eq!(keys, [&Value::Null, &7.into(), &12.into(), &40.into()]);
}

/// Returns the condition of each added group that `groups` lists.
fn conditions(home: &Path, arguments: &str) -> BTreeMap<u64, String> {
    let listed = json(home, &format!("groups {arguments}"));
    let row = |row: &Value| Some((row["key"].as_u64()?, row["condition"].as_str()?.to_owned()));
    listed["groups"]
        .as_array()
        .expect("the JSON value is an array")
        .iter()
        .filter_map(row)
        .collect()
}

/// The segment's index file is intact, so neither an open nor a quick check reads the zeroed page.
#[test]
fn a_zeroed_page_in_a_sealed_segment_shows_in_exactly_the_groups_that_wrote_to_it() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let (home, dir) = (home.path(), home.path().join("store"));
    let options = || Options::new().segment_size(256 << 10).background(false);
    let groups = Groups::create(&dir, options()).expect("create the store");
    let mut logs = groups.add_all(1..=40).expect("add the groups");
    for index in 1..=20 {
        for log in &mut logs {
            log.append(&[Entry::new(index, 1, vec![7; 500])]).expect("append the entries");
        }
        logs[0].sync().expect("sync the log");
    }
    drop(logs);
    groups.close().expect("close cleanly");
    assert!(conditions(home, "store").values().all(|condition| condition == "whole"));
    assert!(conditions(home, "store --damaged").is_empty());

    let segment = dir.join(hardlog::internal::layout::segment_name(2));
    let mut bytes = fs::read(&segment).expect("read the file");
    bytes[20 * 4096..21 * 4096].fill(0);
    fs::write(&segment, bytes).expect("write the file");
    let (damaged, all) = (conditions(home, "store --damaged"), conditions(home, "store"));
    assert_eq!(code(&tool(home, "groups store --damaged")), 3);
    let table = text(&tool(home, "groups store").stdout);
    assert_eq!(table.matches("healthy").count(), 40 - damaged.len(), "{table}");

    let quick = conditions(home, "store --quick");
    assert!(quick.len() == 40 && quick.values().all(|condition| condition == "unchecked"));
    for (command, caveat) in [
        ("groups store --quick", "not fully checked"),
        ("status store", "not fully checked"),
        ("ls store --quick", "(quick check)"),
        ("verify store --quick", "· segment 2"),
    ] {
        let printed = text(&tool(home, command).stdout);
        assert!(printed.contains(caveat) && !printed.contains("healthy"), "{command}: {printed}");
    }
    assert_eq!(code(&tool(home, "groups store --quick --damaged")), 2);

    let (groups, _) = Groups::open(&dir, options()).expect("open the store");
    let is_readable = |key| {
        let log = groups.get(key).expect("the open found no damage");
        log.entries(1..21, u64::MAX).all(|entry| entry.is_ok())
    };
    let unreadable: Vec<u64> = (1..=40).filter(|&key| !is_readable(key)).collect();
    assert!((2..12).contains(&unreadable.len()), "{unreadable:?}");
    assert_eq!(damaged.into_keys().collect::<Vec<_>>(), unreadable);
    assert!(all.iter().all(|(key, condition)| (condition == "whole") != unreadable.contains(key)));
}

#[test]
fn listing_snapshots_reads_their_payloads_unless_it_is_quick() {
    let home = set_up();
    assert_eq!(json(home.path(), "ls corrupted --snapshots")["snapshots"][0]["sound"], false);
    assert_eq!(json(home.path(), "ls corrupted --snapshots --quick")["quick"], true);
    let printed = text(&tool(home.path(), "snapshot ls corrupted").stdout);
    assert!(printed.contains("payloads not checked"), "{printed}");
}

#[test]
fn a_single_segment_of_a_multi_group_directory_can_be_inspected() {
    let home = set_up();
    let one = format!("many/{}", hardlog::internal::layout::segment_name(6));
    fs::rename(home.path().join(&one), home.path().join("copied-segment"))
        .expect("rename the path");
    let verified = tool(home.path(), "verify copied-segment");
    assert_eq!(code(&verified), 0, "{verified:?}");
    let got = tool(home.path(), "get copied-segment 300 --group 7");
    assert!(text(&got.stdout).contains("set key-300 "), "{got:?}");
}

/// Segments are created and deleted while the tool reads the directory.
#[test]
fn a_busy_directory_is_never_reported_as_damaged() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let options = Options::new().segment_size(256 << 10);
    let groups = Groups::create(home.path().join("busy"), options).expect("create the store");
    let mut logs = groups.add_all(1..=8).expect("add the groups");
    let (next_index, should_stop) = (AtomicU64::new(1), AtomicBool::new(false));
    thread::scope(|scope| {
        // Also stops the writer after a panic, which the scope would otherwise never report.
        let _stop = DropGuard::new(&should_stop, |it| it.store(true, Ordering::Relaxed));
        let writer = scope.spawn(|| {
            while !should_stop.load(Ordering::Relaxed) {
                let next = next_index.fetch_add(1, Ordering::Relaxed);
                for log in &mut logs {
                    log.append(&[Entry::new(next, 1, vec![7; 4000])]).expect("append the entries");
                    if next % 20 == 0 {
                        log.trim_prefix(next - 9).expect("trim the log");
                    }
                }
            }
        });
        let commands = ["verify busy", "groups busy", "busy", "ls busy", "backup busy busy-backup"];
        let mut failures = Vec::new();
        // A segment fills after about eight entries per group, so the loop spans many rotations.
        while next_index.load(Ordering::Relaxed) < 300 && !writer.is_finished() {
            for command in commands {
                let output = tool(home.path(), command);
                // A backup can lack the index file of a segment that has just been sealed.
                let lacks_index = command.starts_with("backup") && code(&output) == 1 && {
                    let found = text(&tool(home.path(), "verify busy-backup --json").stdout);
                    let found: Value = serde_json::from_str(&found).expect("parse the JSON");
                    let mut all = found["findings"].as_array().into_iter().flatten();
                    found["exit"] == 1 && all.all(|finding| finding["code"] == "W104")
                };
                if code(&output) > 0 && !lacks_index || text(&output.stdout).contains(" corrupt: ")
                {
                    failures.push(format!("{command}: {output:?}"));
                }
            }
            fs::remove_dir_all(home.path().join("busy-backup")).expect("remove the directory");
        }
        assert!(failures.is_empty(), "{}", failures.join("\n"));
    });
}

#[test]
fn groups_can_be_listed_while_the_directory_is_written() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let options = Options::new().segment_size(256 << 10);
    let groups = Groups::create(home.path().join("live"), options).expect("create the store");
    let mut logs = groups.add_all(1..=20).expect("add the groups");
    for round in 1..60 {
        for log in &mut logs {
            log.append(&[Entry::new(round, 1, vec![7; 200])]).expect("append the entries");
        }
        if round % 15 == 0 {
            let table = json(home.path(), "groups live");
            let rows = table["groups"].as_array().expect("the JSON value is an array");
            assert_eq!((rows.len(), &table["exit"]), (21, &0.into()), "{table}");
            let last = rows.last().expect("the list is not empty");
            assert_eq!((&last["key"], &last["log"]["next"]), (&20.into(), &(round + 1).into()));
            assert_eq!(code(&tool(home.path(), "status live")), 0);
        }
    }
}

/// Waits until the worker has indexed all sealed segments. An earlier copy has the warning W104.
fn await_index_files(dir: &Path) {
    let is_indexed = || {
        let disk = hardlog::fs::DiskFs::new(dir);
        let files = hardlog::inspect::list_files(&disk).expect("list the files");
        files.segments.keys().rev().skip(1).all(|id| dir.join(format!("{id:020}.idx")).exists())
    };
    assert!(holds_within(Duration::from_mins(1), is_indexed), "a sealed segment has no index file");
}

#[test]
fn backups_include_all_groups_and_incremental_backups_link_unchanged_files() {
    let home = set_up();
    let run = |arguments: &str| {
        let output = tool(home.path(), arguments);
        assert_eq!(code(&output), 0, "{arguments}: {output:?}");
        text(&output.stdout)
    };
    run("backup many first");
    let options = || Options::new().segment_size(64 << 10);
    let (groups, _) = Groups::open(home.path().join("many"), options()).expect("open the store");
    let mut log = groups.get(40).expect("the group exists");
    log.append(&logs::entries(21..31, 5)).expect("append the entries");
    await_index_files(&home.path().join("many"));
    // Take this backup while the store is open and may delete files.
    let second = json(home.path(), "backup many second --since first");
    drop(log);
    groups.close().expect("close cleanly");
    let files = second["files"].as_array().expect("the JSON value is an array").len() as u64;
    let shared = second["shared"].as_u64().expect("the JSON value is an integer");
    assert!(shared >= 4 && shared < files, "{shared} of {files}");
    fs::remove_dir_all(home.path().join("first")).expect("remove the directory");
    run("restore second again");
    for (key, next) in [(7, 301), (12, 301), (40, 31)] {
        assert_eq!(json(home.path(), &format!("status again --group {key}"))["log"]["next"], next);
    }
    let (groups, _) = Groups::open(home.path().join("again"), options()).expect("open the store");
    let log = groups.get(12).expect("the restored directory has group 12");
    let mark = log.snapshot_mark().expect("the log has a snapshot mark");
    log.snapshots().verify(mark.id).expect("the snapshot was restored");
}

#[test]
fn the_plan_of_a_trim_warns_if_no_snapshot_covers_the_entries() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    crate::directories::write_to(&crate::directories::many(), &home.path().join("many"));
    let groups = Groups::open(home.path().join("many"), Options::new()).expect("open the store").0;
    let mut log = groups.get(40).expect("get the group");
    let snapshot = log.snapshots().begin(log.id_at(14).expect("the entry exists"), b"");
    let mark = snapshot.expect("begin the snapshot").commit().expect("commit the snapshot");
    log.mark_snapshot(mark).expect("mark the snapshot");
    drop(log);
    groups.close().expect("close cleanly");
    for (key, warns) in [(7, true), (40, false)] {
        for format in ["", "--json"] {
            let plan = tool(home.path(), &format!("trim many --group {key} --before 15 {format}"));
            assert!(text(&plan.stdout).contains("1..14"), "{plan:?}");
            assert_eq!(text(&plan.stdout).contains("take a snapshot first"), warns, "{plan:?}");
        }
    }
}

/// Writes a store whose groups `keys` change an `Ordered` slot halfway through their entries.
fn write_with_slot(dir: &Path, keys: &[u64]) {
    let options = Options::new().segment_size(256 << 10).background(false);
    let groups = Groups::create(dir, options).expect("create the store");
    let mut logs = groups.add_all(keys.iter().copied()).expect("add the groups");
    for index in 1..=12 {
        for log in &mut logs {
            let mut batch = hardlog::Batch::new();
            batch.save_hard_state(hardlog::HardState { term: 1, vote: Some(1), commit: index - 1 });
            batch.append([Entry::new(index, 1, vec![7; 2000])]);
            if index == 6 {
                batch.save_meta(11, hardlog::Class::Ordered, "new members");
            }
            log.write(&batch).expect("write the batch");
        }
        logs[0].sync().expect("sync the log");
    }
    drop(logs);
    groups.close().expect("close cleanly");
}

#[test]
fn a_repair_names_the_groups_whose_metadata_may_be_lost_and_those_that_remain() {
    for replica_keys in [&[1, 2][..], &[1]] {
        let home = tempfile::tempdir().expect("create a temporary directory");
        let home = home.path();
        write_with_slot(&home.join("n1"), &[1, 2]);
        write_with_slot(&home.join("n2"), replica_keys);
        let segment = newest(&home.join("n1"), "wal");
        let mut bytes = fs::read(&segment).expect("read the file");
        let slots = bytes.windows(11).enumerate().filter(|(_, it)| it == b"new members");
        let offsets: Vec<_> = slots.map(|(offset, _)| offset).collect();
        for offset in offsets {
            bytes[offset] ^= 1;
        }
        fs::write(&segment, bytes).expect("write the file");

        let line = "repair n1 --from-replica n2";
        let plan = json(home, line);
        assert_eq!(plan["groups"][0]["slots_doubtful"], true, "{plan}");
        let digest = plan["digest"].as_str().expect("the JSON value is a string");
        let [planned, applied] = [line, &format!("{line} --apply --plan-digest {digest}")]
            .map(|line| text(&tool(home, line).stdout))
            .map(|printed| printed.split_whitespace().collect::<Vec<_>>().join(" "));
        for printed in [&planned, &applied] {
            assert!(printed.contains("MAYBE LOST"), "{printed}");
            assert!(printed.contains("rebuilt; newer metadata may have been lost"), "{printed}");
            assert!(!printed.contains("default log"), "{printed}");
        }
        assert!(applied.contains("Newer metadata may be lost in"), "{applied}");
        assert!(!applied.contains("--from-replica OTHER"), "{applied}");
        let has_remaining = applied.contains("ADVICE repair the remaining groups");
        assert_eq!(has_remaining, replica_keys.len() == 1, "{applied}");
    }
}
