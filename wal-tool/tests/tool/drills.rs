//! What an operator reads while following the procedures of the troubleshooting page.

use std::{fs, path::Path, sync::Arc};

use hardlog::{
    Entry, Groups, HardState, Log,
    fs::{Dir, sim::SimFs},
    internal::layout::segment_name,
};
use hardlog_effort::payloads::Payloads;

use crate::{
    code, directories as logs,
    keys::{json, succeed},
    text, tool,
};

const COPY_ADVICE: &str = "ADVICE do not start this copy under its old id";

pub(crate) fn set_up(directories: &[(&str, SimFs)]) -> tempfile::TempDir {
    let home = tempfile::tempdir().expect("create a temporary directory");
    for (name, disk) in directories {
        logs::write_to(disk, &home.path().join(name));
    }
    home
}

/// Returns the output of a command, with its lines joined.
pub(crate) fn output_of(home: &Path, arguments: &str) -> String {
    text(&tool(home, arguments).stdout).split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Applies the plan of `command`, and returns the output of that.
pub(crate) fn apply(home: &Path, command: &str) -> String {
    let plan = tool(home, &format!("{command} --json")).stdout;
    let plan: serde_json::Value = serde_json::from_slice(&plan).expect("parse the JSON");
    let digest = plan["digest"].as_str().expect("a string");
    let loss = plan["accept_loss"].as_str().map(|range| format!("--accept-loss {range}"));
    let loss = loss.unwrap_or_default();
    output_of(home, &format!("{command} --apply --plan-digest {digest} {loss}"))
}

#[test]
fn a_group_whose_entries_are_dropped_is_not_reported_as_lossless() {
    for edit in ["trim many --before 100", "truncate many --after 295"] {
        let home = set_up(&[("many", logs::many())]);
        let command = format!("{edit} --group 7");
        for printed in [output_of(home.path(), &command), apply(home.path(), &command)] {
            assert!(printed.contains("(7): rebuilt without the entries above"), "{printed}");
            assert!(printed.contains("2 groups (12, 40): no data is lost"), "{printed}");
            assert_eq!(printed.matches("no data is lost").count(), 1, "{printed}");
            assert!(!printed.contains("snapshot in place"), "{printed}");
        }
    }
}

/// Checks that the exports of two logs differ only in the lost vote that the first one records, and
/// so in the checksum on their last lines.
pub(crate) fn assert_is_restored_from(home: &Path, restored: &str, original: &str) {
    let export = |dir: &str| text(&tool(home, &format!("export {dir}")).stdout);
    assert_is_copy(&export(restored), &export(original));
}

/// As [`assert_is_restored_from`], for two exports. A lost vote includes the lesser losses.
pub(crate) fn assert_is_copy(copy: &str, original: &str) {
    let rows = |all: &str, loss: &str| {
        let (rows, _) = all.trim_end().rsplit_once('\n').expect("the export has several lines");
        rows.replacen(&format!("\"data_loss\":\"{loss}\","), "", 1)
    };
    assert!(copy.contains("\"data_loss\":\"vote\","));
    assert_eq!(rows(copy, "vote"), rows(original, "synced-data"));
}

#[test]
fn a_restored_log_votes_only_after_the_step_that_the_tool_prints() {
    let home = set_up(&[("log", logs::healthy())]);
    let home = home.path();
    succeed(home, "backup log backup");
    succeed(home, "restore backup new");
    assert!(apply(home, "truncate new --after 595").contains(COPY_ADVICE));
    let printed = output_of(home, "restore backup second");
    assert!(printed.contains("wal-tool acknowledge-loss second"), "{printed}");
    succeed(home, "recover backup --output third");
    let commands = ["status new", "verify new", "status second", "verify second", "verify third"];
    for command in commands.into_iter().chain(["verify backup"]) {
        let printed = output_of(home, command);
        assert!(printed.contains(COPY_ADVICE) && !printed.contains("start the node"), "{printed}");
        assert_eq!(json(home, command)["advice"], "backup copy");
    }
    assert_eq!(json(home, "verify log")["advice"], "start");
    // The backup itself must stay as it is.
    assert!(output_of(home, "verify backup").contains("wal-tool restore backup NEW-DIR"));
    for (command, why) in [
        ("acknowledge-loss backup/log", "part of a backup"),
        ("truncate backup/log --after 595", "part of a backup"),
        ("restore log other", "name a directory that wal-tool backup has created"),
    ] {
        let refused = tool(home, command);
        assert!(String::from_utf8_lossy(&refused.stderr).contains(why), "{refused:?}");
    }
    let vote = |dir: &str| Log::open(home.join(dir), logs::options())?.0.save_vote(99, 1);
    assert!(vote("second").is_err());
    assert_eq!(json(home, "verify second")["advice"], "replace");
    let printed = output_of(home, "backup second fourth");
    assert!(printed.contains("copied") && !printed.contains("next:"), "{printed}");
    // The step works both before and after the first open.
    for dir in ["second", "third"] {
        apply(home, &format!("acknowledge-loss {dir}"));
        assert_eq!(json(home, &format!("verify {dir}"))["advice"], "start");
        vote(dir).expect("save the vote");
    }
}

#[test]
fn the_last_line_of_a_plan_is_its_verdict() {
    let home = set_up(&[
        ("healthy", logs::healthy()),
        ("damaged", logs::bad_payload()),
        ("torn", logs::torn()),
        ("no-snapshot", logs::missing_snapshot()),
        ("many", logs::many()),
        ("many-damaged", logs::many_damaged()),
    ]);
    for (arguments, verdict) in [
        ("healthy", "nothing to apply"),
        ("damaged --from-replica healthy", "safe to apply"),
        ("damaged", "review first: entries are dropped"),
        ("torn", "review first: entries may be lost"),
        ("no-snapshot", "cannot be applied"),
        ("many-damaged --from-replica many", "safe to apply"),
        ("many-damaged", "nothing to apply, but damage remains"),
    ] {
        let printed = text(&tool(home.path(), &format!("repair {arguments}")).stdout);
        assert_eq!(printed.lines().last(), Some(&*format!("VERDICT  {verdict}")), "{printed}");
    }
}

#[test]
fn commands_accept_a_backup_or_its_log_directory() {
    let home = set_up(&[("healthy", logs::healthy()), ("damaged", logs::bad_payload())]);
    let home = home.path();
    succeed(home, "backup healthy b");
    for (number, path) in ["b", "b/", "b/log", "b/log/", "b/log/."].into_iter().enumerate() {
        succeed(home, &format!("restore {path} restored-{number}"));
        assert_ne!(
            json(home, &format!("backup healthy next-{number} --since {path}"))["shared"],
            0
        );
        succeed(home, &format!("recover damaged --output new-{number} --from-replica {path}"));
        let plan = output_of(home, &format!("repair damaged --from-replica {path}"));
        assert!(plan.ends_with("safe to apply"), "{plan}");
        for command in ["", "status", "verify", "ls", "export", "snapshot verify", "diff healthy"] {
            succeed(home, &format!("{command} {path}"));
        }
    }
    succeed(&home.join("b"), "restore log ../from-inside");
    assert_eq!(code(&tool(home, "restore b/log/snapshots wrong")), 4);
}

/// Returns a closed store whose groups 1 and 2 have a vote and entries in several segments.
fn two_groups() -> SimFs {
    let disk = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(disk.clone()), logs::options()).expect("create it");
    let mut all = groups.add_all([1, 2]).expect("add the groups");
    for first in (1..300).step_by(10) {
        for log in &mut all {
            log.save_hard_state(HardState { term: 5, vote: Some(2), commit: 0 }).expect("vote");
            log.append(&logs::entries(first..first + 10, 5)).expect("append the entries");
            log.sync().expect("sync the log");
        }
    }
    drop(all);
    groups.close().expect("close cleanly");
    disk
}

#[test]
fn the_troubleshooting_page_has_the_exit_code_for_groups_that_are_all_down() {
    let disk = two_groups();
    disk.remove_file(Dir::Root, &segment_name(logs::segments(&disk)[1]));
    let home = set_up(&[("log", disk)]);
    assert_eq!(code(&tool(home.path(), "verify log")), 3);
    let (groups, _) = Groups::open(home.path().join("log"), logs::options()).expect("open it");
    assert!(groups.list().iter().all(|group| group.damage.is_some()));
    groups.close().expect("close cleanly");
    let output = tool(home.path(), "verify log");
    assert!(code(&output) == 1 && text(&output.stdout).contains("CORRUPT GROUPS"), "{output:?}");
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/troubleshooting.md");
    let page = fs::read_to_string(page).expect("read the page");
    assert!(page.contains("exits with 1 and `CORRUPT GROUPS`"));
}

#[test]
fn an_unused_default_log_causes_no_warning() {
    let replica = two_groups();
    let mut doubtful_count = 0;
    for segment in logs::segments(&replica) {
        // The first page of State, and a page of entries.
        for offset in [8192, 32 << 10] {
            let disk = replica.kill_image();
            disk.zero(Dir::Root, &segment_name(segment), offset..offset + 4096);
            let home = set_up(&[("log", disk), ("replica", replica.kill_image())]);
            let command = "repair log --from-replica replica";
            let plan = output_of(home.path(), &format!("{command} --json"));
            let plan: serde_json::Value = serde_json::from_str(&plan).expect("parse the JSON");
            doubtful_count += u32::from(plan["slots_doubtful"] == true);
            let applied = apply(home.path(), command);
            assert!(!applied.contains("Replace it instead"), "{segment}@{offset}: {applied}");
        }
    }
    assert!(doubtful_count > 0, "no damage has put the default log's metadata in doubt");
}

/// Returns a compressed directory whose groups 1 and 2 have five committed entries, which a rewrite
/// has moved. `command` is called with the group and the index.
fn rewritten(seed: u64, command: impl Fn(u64, u64) -> Vec<u8>) -> SimFs {
    let disk = SimFs::new(seed);
    let options = logs::options().compression(true);
    let groups = Groups::create_on(Arc::new(disk.clone()), options).expect("create the log");
    for key in [1, 2] {
        let mut log = groups.add(key).expect("add the group");
        log.append_commands(1, (1..=5).map(|index| command(key, index))).expect("append");
        log.save_hard_state(HardState { term: 1, vote: Some(seed), commit: 5 }).expect("commit");
    }
    groups.default_log().expect("get the log").rotate_now().expect("rotate");
    groups.carry_now().expect("rewrite");
    groups.close().expect("close cleanly");
    disk
}

#[test]
fn an_entry_that_holds_the_command_of_another_group_is_found_and_replaced() {
    let command = |key, index| Payloads::colliding(1).distinct(100 * key + index, 16);
    let misread = |key, index| command(if index == 3 { 1 } else { key }, index);
    let home = set_up(&[("n1", rewritten(1, misread)), ("n2", rewritten(2, command))]);
    let home = home.path();
    succeed(home, "verify n1");
    succeed(home, "diff n1 n2 --group 1");
    let found = tool(home, "diff n1 n2 --group 2");
    assert_eq!(code(&found), 3);
    assert!(text(&found.stdout).contains("W601 entry 3 of"), "{}", text(&found.stdout));
    apply(home, "truncate n1 --group 2 --after 2");

    // The leader sends the dropped entries again.
    let open = |name| Groups::open(home.join(name), logs::options()).expect("open the log").0;
    let [mut follower, leader] = ["n1", "n2"].map(|name| open(name).get(2).expect("get the group"));
    assert_eq!((follower.maybe_lost(), follower.hard_state().vote), (Some(3), Some(1)));
    let entries: Result<Vec<Entry>, _> = leader.entries(3..6, u64::MAX).collect();
    follower.append(&entries.expect("read the entries")).expect("append");
    follower.acknowledge_loss().expect("acknowledge the loss");
    follower.sync().expect("sync");
    drop((follower, leader));
    for key in [1, 2] {
        let compared = json(home, &format!("diff n1 n2 --group {key}"));
        assert_eq!(compared["common"], serde_json::json!([1, 5]));
    }
}
