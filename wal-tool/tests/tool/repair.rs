//! Commands that modify a log: their safety checks, effects and backups.

#[cfg(unix)]
use std::os::unix::fs::MetadataExt;
use std::{fs, path::Path, sync::Arc};

use hardlog::{
    Entry, Error, Groups, HardState, Log, Options,
    fs::{Dir, sim::SimFs},
};
use hardlog_effort::files::{list, name, names};

use crate::{code, directories as logs, text, tool};

/// Writes `disk` to `n1` in a new temporary directory.
fn set_up(disk: &SimFs) -> tempfile::TempDir {
    let home = tempfile::tempdir().expect("create a temporary directory");
    logs::write_to(disk, &home.path().join("n1"));
    home
}

/// Returns the name and contents of every file except `LOCK` and those in `tmp/`.
fn file_contents(dir: &Path) -> Vec<(String, Vec<u8>)> {
    let mut all = Vec::new();
    for sub in ["", "snapshots", "quarantine"] {
        for path in list(&dir.join(sub)) {
            let name = format!("{sub}/{}", name(&path));
            if path.is_file() && !path.is_symlink() && name != "/LOCK" {
                all.push((name, fs::read(path).expect("read the file")));
            }
        }
    }
    all.sort();
    all
}

/// Extracts the arguments of the command that a plan suggests.
fn suggested_arguments(plan: &str) -> String {
    // Join backslash continuations, as a shell would.
    let joined = plan.replace("\\\n", " ");
    let line = joined.lines().find(|line| line.contains("--apply")).expect("a command to type");
    let words: Vec<&str> = line.split_whitespace().collect();
    words.join(" ").strip_prefix("wal-tool ").expect("the command starts with wal-tool").to_owned()
}

#[test]
fn a_repair_needs_the_exact_digest_and_loss_and_keeps_a_backup() {
    let home = set_up(&logs::bad_payload());
    let dir = home.path().join("n1");
    let before = file_contents(&dir);
    let plan = tool(home.path(), "repair n1");
    let message = text(&plan.stdout);
    assert_eq!(code(&plan), 3, "{message}");
    assert_eq!(text(&tool(home.path(), "repair n1").stdout), message, "the plan is deterministic");
    let command = suggested_arguments(&message);
    let (without_loss, loss) = command.split_once(" --accept-loss ").expect("entries are lost");
    let (first, last) = loss.split_once("..").expect("the loss is an index range");
    let short = format!("{without_loss} --accept-loss {first}..599");
    let other = command.replace("--plan-digest ", "--plan-digest 0");
    for refused in ["repair n1 --apply", without_loss, &short, &other] {
        let output = tool(home.path(), refused);
        assert_eq!(code(&output), 6, "{refused}: {output:?}");
    }
    assert_eq!(file_contents(&dir), before, "a refused repair writes nothing");
    let done = tool(home.path(), &command);
    assert_eq!(code(&done), 0, "{done:?}");
    let after = tool(home.path(), "verify n1");
    assert_eq!(code(&after), 0, "{after:?}");
    let (log, report) = Log::open(&dir, Options::default()).expect("open the log");
    let first: u64 = first.parse().expect("parse the number");
    assert_eq!((log.next_log_index(), log.maybe_lost()), (first, Some(first)), "{report}");
    assert_eq!(last, "600");
    log.close().expect("close cleanly");
    let again = tool(home.path(), "repair n1");
    assert_eq!((code(&again), text(&again.stdout).contains("nothing to repair")), (0, true));
    let twice = tool(home.path(), &command);
    assert_eq!(code(&twice), 6, "the old digest must no longer match: {twice:?}");
    // The backup contains the original log, with hard links to its sealed segments.
    let backup = list(home.path()).into_iter().find(|path| name(path).contains("n1.backup-"));
    let backup = backup.expect("back up the log");
    let mut kept = file_contents(&backup);
    assert_eq!(kept.extract_if(.., |(name, _)| name == "/backup-copy").count(), 1);
    assert_eq!(kept, before);
    let golden =
        file_contents(&dir).into_iter().filter(|(name, _)| name.starts_with("quarantine/"));
    let golden: Vec<String> = golden.map(|(name, _)| name).collect();
    assert!(
        golden.iter().any(|n| n.ends_with(".wal")) && golden.iter().any(|n| n.ends_with(".note"))
    );
    #[cfg(unix)]
    {
        let oldest =
            fs::metadata(backup.join("00000000000000000001.wal")).expect("read the file metadata");
        assert!(oldest.nlink() > 1, "a sealed file is linked, not copied");
    }
}

#[test]
fn repair_from_a_replica_loses_nothing() {
    let home = set_up(&logs::bad_payload());
    logs::write_to(&logs::healthy(), &home.path().join("n2"));
    let plan = text(&tool(home.path(), "repair n1 --from-replica n2").stdout);
    let command = suggested_arguments(&plan);
    assert!(!command.contains("--accept-loss"), "{plan}");
    let done = tool(home.path(), &command);
    assert_eq!(code(&done), 0, "{done:?}");
    let diff = tool(home.path(), "diff n1 n2");
    assert_eq!(code(&diff), 0, "{diff:?}");
    let (log, _) = Log::open(home.path().join("n1"), Options::default()).expect("open the log");
    assert_eq!((log.next_log_index(), log.maybe_lost()), (601, None));
}

#[test]
fn recover_copies_a_healthy_log_without_changing_the_source() {
    let home = set_up(&logs::healthy());
    let dir = home.path().join("n1");
    let before = file_contents(&dir);
    let output = tool(home.path(), "recover n1 --output new");
    assert_eq!(code(&output), 0, "{output:?}");
    assert_eq!(file_contents(&dir), before);
    let diff = tool(home.path(), "diff n1 new");
    assert_eq!(code(&diff), 0, "{diff:?}");
    let message = |dir: &str| {
        let report = text(&tool(home.path(), &format!("verify {dir} --json")).stdout);
        let report: serde_json::Value = serde_json::from_str(&report).expect("parse the JSON");
        let log = &report["log"];
        let keys = ["id", "first", "next", "last", "term", "vote", "commit", "slots", "mark"];
        keys.map(|key| log[key].clone())
    };
    assert_eq!(message("n1"), message("new"));
    assert_eq!(code(&tool(home.path(), "recover n1 --output new")), 6, "the output already exists");
    logs::write_to(&logs::bad_header(), &home.path().join("n3"));
    let output = tool(home.path(), "recover n3 --output rest --json");
    let object: serde_json::Value =
        serde_json::from_str(&text(&output.stdout)).expect("parse the JSON");
    assert_eq!((code(&output), &object["exit"]), (3, &serde_json::json!(3)), "{object}");
    assert_eq!(code(&tool(home.path(), "verify rest")), 0);
    assert!(!list(&home.path().join("rest/quarantine")).is_empty());
}

#[test]
fn truncate_and_trim_use_plans() {
    let home = set_up(&logs::healthy());
    let plan = text(&tool(home.path(), "truncate n1 --after 595").stdout);
    let command = suggested_arguments(&plan);
    assert!(command.ends_with("--accept-loss 596..600"), "{plan}");
    assert_eq!(code(&tool(home.path(), &command)), 0);
    let plan = text(&tool(home.path(), "trim n1 --before 101").stdout);
    assert!(plan.contains("no entry is dropped"), "{plan}");
    let beyond = tool(home.path(), "trim n1 --before 102");
    assert_eq!(code(&beyond), 6, "entries after the newest snapshot are needed: {beyond:?}");
    let (log, _) = Log::open(home.path().join("n1"), Options::default()).expect("open the log");
    assert_eq!((log.first_log_index(), log.next_log_index()), (101, 596));
    let command = "truncate n1 --after 590 --apply --plan-digest 0 --accept-loss 591..595";
    let locked = tool(home.path(), command);
    assert_eq!(code(&locked), 5, "{locked:?}");
    log.close().expect("close cleanly");
    let damaged = set_up(&logs::bad_payload());
    assert_eq!(code(&tool(damaged.path(), "truncate n1 --after 590")), 6);
}

#[test]
fn corrupt_requires_a_lab_file_and_is_deterministic() {
    let kinds =
        ["bit", "block", "head", "payload", "header", "cut", "missing", "index", "snapshot"];
    let mut damage_reports = 0;
    for kind in kinds {
        let home = set_up(&logs::healthy());
        let before = file_contents(&home.path().join("n1"));
        let command = format!("corrupt n1 --kind {kind} --seed 3");
        assert_eq!(code(&tool(home.path(), &command)), 6, "{kind}: there is no .lab");
        assert_eq!(file_contents(&home.path().join("n1")), before);
        fs::write(home.path().join("n1/.lab"), "").expect("write the file");
        let output = tool(home.path(), &command);
        assert_eq!(code(&output), 0, "{kind}: {output:?}");
        assert_ne!(file_contents(&home.path().join("n1")), before, "{kind}");
        let verdict = code(&tool(home.path(), "verify n1"));
        damage_reports += u32::from(verdict == 3);
        let certain = ["head", "payload", "header", "missing", "snapshot"];
        assert!(verdict == 3 || !certain.contains(&kind), "{kind}: {verdict}");
        // Every kind of damage yields a plan, even if it only explains why no repair is possible.
        let plan = tool(home.path(), "repair n1 --json");
        let object: serde_json::Value =
            serde_json::from_str(&text(&plan.stdout)).expect("parse the JSON");
        assert_eq!(object["schema"], "wal-tool.plan/1", "{kind}");
        assert_eq!(object["digest"].as_str().map(str::len), Some(16), "{kind}");
        let other = set_up(&logs::healthy());
        fs::write(other.path().join("n1/.lab"), "").expect("write the file");
        tool(other.path(), &command);
        assert_eq!(
            file_contents(&other.path().join("n1")),
            file_contents(&home.path().join("n1")),
            "{kind}"
        );
    }
    assert!(damage_reports >= 5, "{damage_reports}");
}

/// The segment is longer than a repair can write, but mostly sparse, and only its contents count
/// towards the limit. Unix only, because Windows files are not sparse by default.
#[cfg(unix)]
#[test]
#[ignore = "slow"]
fn a_very_long_sparse_segment_is_repaired() {
    const LONG: u64 = (3 << 30) + 4096;
    let home = set_up(&logs::bad_payload());
    let newest = home.path().join("n1/00000000000000000005.wal");
    let file = fs::OpenOptions::new().write(true).open(&newest).expect("open the file");
    if file.set_len(LONG).is_err() {
        eprintln!("SKIPPED: this file system does not support a sparse file of {LONG} bytes");
        return;
    }
    let plan = tool(home.path(), "repair n1");
    let message = text(&plan.stdout);
    assert!(message.contains("--accept-loss 200..600"), "{message}");
    let done = tool(home.path(), &format!("{} --backup kept", suggested_arguments(&message)));
    assert_eq!(code(&done), 0, "{done:?}");
    assert_eq!(code(&tool(home.path(), "verify n1")), 0);
    // The copies in the backup and in quarantine are sparse too.
    for copy in ["kept", "n1/quarantine"] {
        let found = fs::metadata(home.path().join(copy).join("00000000000000000005.wal"));
        let found = found.expect("read the directory entry");
        assert_eq!(found.len(), LONG, "{copy}");
        assert!(found.blocks() * 512 < 1 << 24, "{copy}: {} blocks", found.blocks());
    }
}

#[test]
fn the_backup_of_a_repair_is_never_inside_the_log() {
    let home = set_up(&logs::bad_payload());
    let dir = home.path().join("n1");
    let command = suggested_arguments(&text(&tool(&dir, "repair .").stdout));
    let before = file_contents(&dir);
    let refused = tool(&dir, &format!("{command} --backup kept"));
    assert_eq!(code(&refused), 6, "{refused:?}");
    assert_eq!(file_contents(&dir), before);
    let done = tool(&dir, &command);
    assert_eq!(code(&done), 0, "{done:?}");
    assert!(names(&dir).iter().all(|name| !name.contains("backup")), "{:?}", names(&dir));
    let siblings = names(home.path());
    assert!(siblings.iter().any(|name| name.starts_with("n1.backup-")), "{siblings:?}");
}

/// Groups 7, 8 and 9. A batch of group 7 in the newest segment is damaged, and no marker follows
/// it.
fn damaged_groups() -> SimFs {
    let disk = SimFs::new(3);
    let groups =
        Groups::create_on(Arc::new(disk.clone()), logs::options()).expect("create the store");
    let mut logs = groups.add_all([7, 8, 9]).expect("add the groups");
    for log in &mut logs {
        log.save_hard_state(HardState { term: 5, vote: Some(1), commit: 0 })
            .expect("save the hard state");
        log.append(&logs::entries(1..20, 5)).expect("append the entries");
        log.sync().expect("sync the log");
    }
    for index in 20..24 {
        for (log, key) in logs.iter_mut().zip(7..) {
            log.append(&[Entry::new(index, 5, format!("{key} {index} ").repeat(200))])
                .expect("append the entries");
            log.sync().expect("sync the log");
        }
    }
    let disk = disk.kill_image();
    let newest = disk.names(Dir::Root).into_iter().rfind(|name| name.ends_with(".wal"));
    let newest = newest.expect("the log has a segment");
    let bytes = disk.read_file(Dir::Root, &newest).expect("the file exists");
    let at = bytes
        .windows(5)
        .position(|window| window == b"7 21 ")
        .expect("the segment contains the payload") as u64;
    disk.flip_bit(Dir::Root, &newest, at - 60, 1);
    disk
}

#[test]
fn repair_of_a_multi_group_directory_reports_the_corrupt_group() {
    let home = set_up(&damaged_groups());
    let dir = home.path().join("n1");
    let refused = Groups::open(&dir, Options::default());
    assert!(matches!(refused, Err(Error::Corrupt(_))), "{refused:?}");
    assert!(text(&tool(home.path(), "repair n1").stdout).contains("LOST  1 group (7): "));
    let plan = tool(home.path(), "repair n1 --group 8");
    let message = text(&plan.stdout);
    assert_eq!(code(&plan), 3, "{message}");
    assert!(message.contains("CORRUPT  1 group (7): "), "{message}");
    let command = suggested_arguments(&message);
    let done = tool(home.path(), &command);
    assert_eq!(code(&done), 1, "{done:?}");
    assert!(text(&done.stdout).contains("1 group still corrupt"), "{done:?}");
    let status = tool(home.path(), "status n1");
    assert!(text(&status.stdout).contains("quick check CORRUPT GROUPS"), "{status:?}");
    for command in ["verify n1", "groups n1", "status n1", "repair n1"] {
        assert_eq!(code(&tool(home.path(), command)), 1, "{command}");
    }
    let (groups, report) = Groups::open(&dir, Options::default()).expect("open the store");
    assert!(matches!(groups.get(7), Err(Error::Corrupt(_))), "{report}");
    for key in [8, 9] {
        let log = groups.get(key).expect("an intact group");
        assert_eq!((log.next_log_index(), log.hard_state().vote), (24, Some(1)), "{report}");
    }
    groups.remove(7).expect("remove the group");
    groups.add(7).expect("a new member");
    groups.close().expect("close cleanly");
    let after = tool(home.path(), "repair n1");
    assert_eq!(
        (code(&after), text(&after.stdout).contains("nothing to repair")),
        (0, true),
        "{after:?}"
    );
    let recovered = tool(home.path(), "recover n1 --output new");
    assert_eq!(code(&recovered), 6, "{recovered:?}");
}

/// Plans `command`, and applies that plan with its loss accepted. Returns the result as JSON.
fn apply_planned(home: &std::path::Path, command: &str) -> serde_json::Value {
    let json = |arguments: &str| {
        let output = tool(home, &format!("{command} {arguments} --json"));
        serde_json::from_slice::<serde_json::Value>(&output.stdout)
            .unwrap_or_else(|e| panic!("{command}: {e} {output:?}"))
    };
    let plan = json("");
    let digest = plan["digest"].as_str().expect("a plan has a digest");
    let loss = plan["accept_loss"].as_str().map(|range| format!("--accept-loss {range}"));
    json(&format!("--apply --plan-digest {digest} {}", loss.unwrap_or_default()))
}

#[test]
fn each_modifying_command_works_on_a_group() {
    let temporary = tempfile::tempdir().expect("create a temporary directory");
    let home = temporary.path();
    crate::directories::write_to(&crate::directories::many(), &home.join("peer"));
    crate::directories::write_to(&crate::directories::many_damaged(), &home.join("store"));
    let export = |arguments: &str| text(&tool(home, &format!("export {arguments}")).stdout);
    let plan = text(&tool(home, "repair store").stdout);
    assert!(
        plan.contains("1 group still damaged") && !plan.contains("nothing to repair"),
        "{plan}"
    );
    assert_eq!(code(&tool(home, "trim store --group 12 --before 201")), 6, "it is damaged");
    let truncated = apply_planned(home, "truncate store --group 7 --after 250");
    assert_eq!((&truncated["group"], &truncated["after"]["next"]), (&7.into(), &251.into()));
    let trimmed = apply_planned(home, "trim store --group 7 --before 100");
    assert_eq!(trimmed["after"]["first"], 100);
    for (index, exists) in [(99, false), (100, true), (250, true), (251, false)] {
        assert_eq!(code(&tool(home, &format!("get store {index} --group 7"))) == 0, exists);
    }
    assert_eq!(code(&tool(home, "recover store --output all")), 6);
    let recovered = tool(home, "recover store --group 12 --from-replica peer --output alone");
    assert_eq!(code(&recovered), 0, "{recovered:?}");
    let advice = text(&recovered.stdout).split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(advice.contains("must not replace store") && !advice.contains("start the node"));
    crate::drills::assert_is_restored_from(home, "alone", "peer --group 12");
    let repaired = apply_planned(home, "repair store --from-replica peer");
    assert_eq!((&repaired["groups"][1]["rebuilt"], &repaired["loss"]), (&true.into(), &().into()));
    for key in [12, 40] {
        assert_eq!(export(&format!("store --group {key}")), export(&format!("peer --group {key}")));
    }
}

#[test]
fn recover_warns_that_a_vote_may_be_lost() {
    let temporary = tempfile::tempdir().expect("create a temporary directory");
    let (home, disk) = (temporary.path(), crate::directories::many());
    crate::directories::write_to(&disk, &home.join("peer"));
    let opened = Groups::open_on(Arc::new(disk.clone()), Options::default());
    opened.expect("open the log").0.close().expect("close cleanly");
    let segments = disk.names(Dir::Root).into_iter().filter(|name| name.ends_with(".wal"));
    disk.remove_file(Dir::Root, &segments.max().expect("the log has a segment"));
    crate::directories::write_to(&disk, &home.join("store"));
    let recover = |rest: &str| {
        text(&tool(home, &format!("recover store --group 7 --from-replica peer {rest}")).stdout)
    };
    let message = recover("--output a");
    assert!(message.contains("a newer term or vote may have been lost"), "{message}");
    let json: serde_json::Value =
        serde_json::from_str(&recover("--output b --json")).expect("the output is valid JSON");
    assert_eq!(json["vows_doubtful"], true);
}

/// Twenty groups with entries in each of three segments. With `compacts`, every other group has
/// replaced its entries with a snapshot.
fn twenty_groups(seed: u64, compacts: bool) -> SimFs {
    let disk = SimFs::new(seed);
    let groups = Groups::create_on(Arc::new(disk.clone()), logs::options()).expect("create");
    let mut all = groups.add_all(1..=20).expect("add the groups");
    for _ in 0..8 {
        for log in &mut all {
            log.append_commands(1, [vec![7; 1000]]).expect("append");
        }
    }
    for log in all.iter_mut().step_by(2).filter(|_| compacts) {
        let writer =
            log.snapshots().begin(hardlog::EntryId::new(7, 1), b"").expect("begin a snapshot");
        log.mark_snapshot(writer.commit().expect("commit it")).expect("mark it");
        log.trim_prefix(8).expect("trim the log");
    }
    drop(all);
    groups.close().expect("close cleanly");
    disk
}

#[test]
fn one_plan_restores_all_groups_of_a_lost_segment() {
    let disk = twenty_groups(1, false);
    let segments = disk.names(Dir::Root).into_iter().filter(|name| name.ends_with(".wal"));
    disk.remove_file(Dir::Root, &segments.rev().nth(1).expect("a sealed segment"));
    let home = set_up(&disk);
    logs::write_to(&twenty_groups(2, true), &home.path().join("n2"));
    let open = || Groups::open(home.path().join("n1"), logs::options()).expect("open the store").0;
    open().close().expect("close cleanly");
    for command in ["status n1", "verify n1"] {
        let printed = text(&tool(home.path(), command).stdout);
        assert!(printed.contains("ADVICE  repair the node from a replica"), "{printed}");
        assert!(!printed.contains("HEALS") && printed.lines().count() < 30, "{printed}");
    }
    let plan = text(&tool(home.path(), "repair n1 --from-replica n2").stdout);
    assert!(plan.contains("rebuild the logs of 20 groups"), "{plan}");
    let done = text(&tool(home.path(), &suggested_arguments(&plan)).stdout);
    assert!(done.contains("ADVICE  start the node\n"), "{done}");
    let groups = open();
    for key in 1..=20 {
        let log = groups.get(key).expect("a restored group");
        let first = if key % 2 == 1 { 8 } else { 1 };
        assert_eq!(
            (log.first_log_index(), log.next_log_index(), log.data_loss()),
            (first, 9, None)
        );
    }
}
