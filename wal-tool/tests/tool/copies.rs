//! What exports, backups and restores say about the data that they omit or cannot vouch for.

use std::{fs, sync::Arc};

use hardlog::{
    Groups, Options,
    fs::{Dir, sim::SimFs},
};
use hardlog_effort::files::{list, newest};

use crate::{
    code, codes, directories as logs,
    keys::{json, set_up, succeed},
    modes::{Kind, contains_plaintext, damage_entry, home_with_keys, key, many, single},
    text, tool,
};

#[test]
fn an_export_names_the_groups_that_it_omits_and_can_move_them_all_to_a_new_key() {
    let home = home_with_keys();
    let home = home.path();
    logs::write_to(&many(Kind::Encrypted('a'), [8, 7]), &home.join("old"));
    let (old, _) = Groups::open(home.join("old"), logs::options().keys([key('a')])).expect("open");
    old.default_log().expect("get the default log").append_commands(1, ["canary"]).expect("append");
    assert_eq!(code(&tool(home, "export old --key-file a --plaintext --all-groups")), 5);
    old.close().expect("close cleanly");
    let refused = tool(home, "export old --key-file a --plaintext");
    let message = text(&refused.stderr);
    assert!(code(&refused) == 6 && message.contains("omit 2 groups: 8, 7"), "{message}");
    let default_log = succeed(home, "export old --key-file a --plaintext --default-log");
    assert_eq!(default_log.matches(r#""row":"entry""#).count(), 1);

    let export = succeed(home, "export old --key-file a --plaintext --all-groups");
    let (first_logs, _) = export.split_once("{\"key\":7").expect("group 7 has a row");
    for (input, exit) in [(first_logs, 6), (&export.repeat(2), 6), (&export, 0)] {
        fs::write(home.join("in"), input).expect("write the file");
        assert_eq!(
            code(&tool(home, "import new in --key-file b --segment-size 65536 --move")),
            exit
        );
    }
    assert!(succeed(home, "export new --key-file b --plaintext --all-groups") == export);
    assert_eq!(code(&tool(home, "verify new --key-file a")), 8);
    assert!(!contains_plaintext(&home.join("new")));
    let (new, _) = Groups::open(home.join("new"), Options::new().keys([key('b')])).expect("open");
    let log = new.get(7).expect("get the group");
    assert_eq!((log.first_log_index(), log.next_log_index()), (11, 61));
    assert_eq!(log.hard_state().vote, Some(1));
}

#[test]
fn a_copy_gets_the_verdict_that_verify_gives_it() {
    let disks = [
        logs::healthy(),
        logs::obsolete_damage(),
        logs::bad_payload(),
        logs::bad_header(),
        logs::bad_index(),
        logs::bad_snapshot(),
        logs::torn(),
        logs::cluttered(),
        logs::many_damaged(),
    ];
    for (number, disk) in disks.iter().enumerate() {
        let home = tempfile::tempdir().expect("create a temporary directory");
        logs::write_to(disk, &home.path().join("log"));
        let verdict = |line: &str| {
            let output = tool(home.path(), &format!("{line} --json")).stdout;
            let object: serde_json::Value =
                serde_json::from_slice(&output).expect("parse the JSON");
            object["verdict"].as_str().map(str::to_owned)
        };
        for (line, checked) in [
            ("backup log kept", "kept"),
            ("restore kept new", "new"),
            ("recover log --output saved", "saved"),
            ("bundle kept -o archive", "kept"),
        ] {
            assert_eq!(verdict(line), verdict(&format!("verify {checked}")), "{number}: {line}");
        }
        // The mark is one of the files that the manifest lists.
        fs::remove_file(home.path().join("kept/log/backup-copy")).expect("remove the file");
        assert_eq!(verdict("bundle kept -o changed").as_deref(), Some("damaged"), "{number}");
    }
}

#[test]
fn an_import_names_the_groups_that_may_have_lost_entries() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    logs::write_to(&logs::torn(), &home.join("old"));
    // A group that is added after the power cut has lost nothing.
    let (old, _) = Groups::open(home.join("old"), logs::options()).expect("open");
    old.add(7).expect("add the group");
    old.close().expect("close cleanly");
    succeed(home, "export old --all-groups -o in");
    let message = text(&tool(home, "import new in --segment-size 65536").stderr);
    assert!(message.contains("default log) may have lost entries"), "{message}");
    assert!(message.lines().count() == 1 && !message.contains('7'), "{message}");
}

#[test]
fn copies_of_a_log_that_opens_but_has_lost_data_are_damaged() {
    for (finding, disk) in [("W106", logs::many_corrupt()), ("W107", codes::truncated())] {
        let home = tempfile::tempdir().expect("create a temporary directory");
        logs::write_to(&disk, &home.path().join("log"));
        for command in ["backup log kept", "restore kept new"] {
            let output = tool(home.path(), command);
            let message = text(&output.stdout);
            assert_eq!(code(&output), 3, "{command}: {output:?}");
            assert!(message.contains(&format!("explain {finding}")), "{message}");
            // Only the advice for a restored log may name a repair.
            let (result, _) = message.split_once("ADVICE").unwrap_or((&message, ""));
            assert!(!result.contains("repair") && !message.contains(".partial"), "{message}");
        }
        assert_eq!(code(&tool(home.path(), "export log --all-groups")), 3);
    }
}

#[test]
fn the_export_of_a_log_that_has_lost_its_end_is_damaged_and_cannot_be_imported() {
    let without_newest = logs::healthy();
    let newest = logs::segments(&without_newest).pop().expect("the log has segments");
    without_newest.remove_file(Dir::Root, &format!("{newest:020}.wal"));
    let cases =
        [(logs::many_corrupt(), "--group 7"), (codes::truncated(), ""), (without_newest, "")];
    for (disk, select) in cases {
        let home = tempfile::tempdir().expect("create a temporary directory");
        let home = home.path();
        logs::write_to(&disk, &home.join("log"));
        assert_eq!(code(&tool(home, &format!("export log {select} -o out"))), 3, "{select}");
        assert_eq!(code(&tool(home, "import new out")), 6, "{select}");
        assert!(!home.join("new").exists());
        if !select.is_empty() {
            succeed(home, "export log --group 12");
        }
    }
}

#[test]
fn a_log_that_was_trimmed_past_its_snapshot_can_be_exported_and_imported() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    logs::write_to(&codes::gap_after_snapshot(), &home.join("log"));
    succeed(home, "export log -o out");
    succeed(home, "import new out");
}

#[test]
fn restore_reports_the_damage_that_only_the_manifest_records() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    logs::write_to(&logs::healthy(), &home.join("log"));
    succeed(home, "backup log kept");
    let path = home.join("kept/manifest.json");
    let manifest = fs::read_to_string(&path).expect("read the manifest");
    fs::write(&path, manifest.replace("\"clean\"", "\"damaged\"")).expect("write the manifest");
    for command in ["restore kept new", "verify kept"] {
        assert_eq!(code(&tool(home, command)), 3, "{command}");
    }
}

#[test]
fn restore_says_whether_the_key_authenticated_the_backup_and_can_require_it() {
    let home = set_up();
    let home = home.path();
    let edited = single(Kind::Encrypted('a'));
    damage_entry(&edited, None, true);
    for (name, disk) in [("plain", single(Kind::Plain)), ("edited", edited)] {
        logs::write_to(&disk, &home.join(format!("{name}-log")));
        succeed(home, &format!("backup {name}-log {name}"));
    }
    assert!(succeed(home, "restore plain n1 --key-file a").contains("not authenticated"));
    for (backup, key, exit) in [("plain", 'a', 6), ("edited", 'a', 3), ("backup", 'b', 8)] {
        let line = format!("restore {backup} new --key-file {key} --require-encrypted");
        assert_eq!(code(&tool(home, &line)), exit, "{line}");
        assert!(!home.join("new").exists() && !home.join("new.partial").exists());
    }
    let restored = json(home, "restore backup new --key-file a --require-encrypted");
    assert_eq!(restored["authenticated"], true);
}

#[test]
fn a_snapshot_is_exported_after_all_segments_are_lost() {
    let home = home_with_keys();
    let home = home.path();
    let kind = Kind::Encrypted('a');
    for (name, disk) in [("one", single(kind)), ("many", many(kind, [7, 8]))] {
        logs::write_to(&disk, &home.join(name));
        list(&home.join(name)).into_iter().for_each(|path| drop(fs::remove_file(path)));
    }
    let file =
        format!("many/snapshots/0000000002-{}", hardlog::internal::layout::snapshot_name(20, 1));
    for source in ["one", "one 20", "one/snapshots", &file] {
        let line = format!("snapshot export {source} --payload");
        assert_eq!(succeed(home, &format!("{line} --key-file a --plaintext")), "canary snapshot");
        assert_eq!(code(&tool(home, &format!("{line} --key-file a"))), 6);
        assert_eq!(code(&tool(home, &format!("{line} --key-file b --plaintext"))), 8);
    }
    let listed = text(&tool(home, "snapshot ls one").stdout);
    assert!(listed.contains("snapshot export") && !listed.contains("not required"), "{listed}");
    for name in ["one", "many"] {
        let verified = tool(home, &format!("verify {name} --key-file a"));
        let message = text(&verified.stdout);
        assert_eq!(code(&verified), 3);
        assert!(
            !message.contains("does not require") && !message.contains("deleted auto"),
            "{message}"
        );
    }
    for source in ["one 19", "many --group 7"] {
        assert_eq!(code(&tool(home, &format!("snapshot export {source} --key-file a"))), 3);
    }
}

#[test]
fn the_repair_of_a_truncated_copy_never_suggests_voting_again() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    logs::write_to(&codes::truncated(), &home.join("log"));
    let plan: serde_json::Value =
        serde_json::from_slice(&tool(home, "repair log --json").stdout).expect("valid JSON");
    let options = plan["ways_out"].to_string();
    assert!(options.contains("never votes again") && !options.contains("caught up"), "{options}");
    let digest = plan["digest"].as_str().expect("the plan has a digest");
    let accept = plan["accept_loss"].as_str().map(|range| format!(" --accept-loss {range}"));
    let command =
        format!("repair log --apply --plan-digest {digest}{}", accept.unwrap_or_default());
    let applied = succeed(home, &command);
    assert!(applied.contains("do not let this node vote under its old id.\n"), "{applied}");
}

/// Writes a log with 31 committed entries to `n1`. Returns the path of its only segment.
fn elections(home: &std::path::Path) -> std::path::PathBuf {
    // The offsets in a real file would depend on the size of the system's pages.
    let disk = SimFs::new(1);
    let options = Options::new().segment_size(256 << 10).background(false);
    let mut log = hardlog::Log::create_on(Arc::new(disk.clone()), options).expect("create the log");
    for term in 1..=31 {
        log.save_vote(term, 1).expect("save the vote");
        log.append_commands(term, ["x"]).expect("append the entry");
        log.save_commit(term).expect("save the commit index");
    }
    log.close().expect("close cleanly");
    logs::write_to(&disk, &home.join("n1"));
    home.join("n1").join(hardlog::internal::layout::segment_name(1))
}

fn cut_short(segment: &std::path::Path) {
    let file = fs::OpenOptions::new().write(true).open(segment).expect("open the segment");
    file.set_len(70_001).expect("truncate the segment");
}

#[test]
fn a_lock_left_by_another_host_does_not_hide_a_truncated_segment() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    cut_short(&elections(home));
    fs::write(home.join("n1/LOCK"), "a holder that cannot be checked\n").expect("write the file");
    assert!(text(&tool(home, "verify n1").stdout).contains("W107"));
    for command in ["export n1", "backup n1 saved", "restore saved n2"] {
        assert_eq!(code(&tool(home, command)), 3, "{command}");
    }
    let (_, report) = Groups::open(home.join("n2"), logs::options()).expect("open the copy");
    assert!(report.vote_maybe_lost());
}

pub(crate) const PAYLOAD: &str = "the file is cut in this payload";

/// Shortens a segment so that it ends inside [`PAYLOAD`].
pub(crate) fn cut_in_payload(segment: &std::path::Path) {
    let bytes = fs::read(segment).expect("read the segment");
    let at = bytes.windows(PAYLOAD.len()).position(|found| found == PAYLOAD.as_bytes());
    fs::write(segment, &bytes[..at.expect("it has the payload") | 1]).expect("write the segment");
}

/// Creates `n1` with a group, and lets an open record that both logs may have lost their votes.
pub(crate) fn record_lost_votes(home: &std::path::Path) {
    let options = logs::options;
    elections(home);
    let (groups, _) = Groups::open(home.join("n1"), options()).expect("open the log");
    let mut group = groups.add(7).expect("add a group");
    group.append_commands(1, [PAYLOAD]).expect("append an entry");
    drop(group);
    groups.close().expect("close cleanly");
    cut_in_payload(&newest(&home.join("n1"), "wal"));
    let (groups, report) = Groups::open(home.join("n1"), options()).expect("open the log");
    assert!(report.vote_maybe_lost() && report.group_count == Some(1), "{report}");
    groups.close().expect("close cleanly");
}

#[test]
fn an_import_keeps_the_record_of_a_loss() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    record_lost_votes(home);
    for (name, flag) in [("all", "--all-groups"), ("one", "--group 7")] {
        succeed(home, &format!("export n1 {flag} -o {name}.ndjson"));
        succeed(home, &format!("import {name} {name}.ndjson"));
        let status = text(&tool(home, &format!("status {name} --json")).stdout);
        assert!(status.contains(r#""data_loss": "vote""#), "{status}");
        let (groups, _) = Groups::open(home.join(name), logs::options()).expect("open the copy");
        let log = if name == "all" { groups.get(7) } else { groups.default_log() };
        let log = log.expect("open the log");
        assert_eq!((log.data_loss(), log.maybe_lost()), (Some(hardlog::DataLoss::Vote), Some(1)));
    }
}

#[test]
fn a_snapshot_import_does_not_consume_the_report_of_a_lost_vote() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    let segment = elections(home);
    succeed(home, "recover n1 --output peer");
    let (mut peer, _) = hardlog::Log::open(home.join("peer"), logs::options()).expect("open");
    let snapshot = peer.snapshots().begin(hardlog::EntryId::new(2, 2), b"").expect("begin");
    peer.mark_snapshot(snapshot.commit().expect("commit")).expect("mark the snapshot");
    peer.close().expect("close cleanly");
    succeed(home, "snapshot export peer -o snapshot");
    cut_short(&segment);
    let output = tool(home, "snapshot import n1 snapshot");
    assert_eq!(code(&output), 3, "{output:?}");
    let (_, report) = Groups::open(home.join("n1"), logs::options()).expect("open the log");
    assert!(report.vote_maybe_lost());
}

#[test]
fn recover_reports_the_entries_that_are_lost_at_the_start() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    let segment = elections(home);
    let mut bytes = fs::read(&segment).expect("read the segment");
    bytes[8192..32_768].fill(0);
    fs::write(&segment, bytes).expect("write the segment");
    let output = tool(home, "recover n1 --output new");
    let printed = text(&output.stdout);
    assert_eq!(code(&output), 3, "{printed}");
    assert!(printed.contains("DROPPED") && !printed.contains("were recovered"), "{printed}");
    let printed = text(&tool(home, "recover n1 --output again --format ndjson").stdout);
    assert!(printed.contains(r#""trimmed":"1.."#), "{printed}");
}

#[test]
fn a_lost_vote_is_still_reported_after_an_open_has_recorded_it() {
    use hardlog::{Class, Entry, Log, Options};

    let home = tempfile::tempdir().expect("create a temporary directory");
    let dir = home.path().join("n1");
    let options = || Options::new().segment_size(128 << 10);
    let mut log = Log::create(&dir, options()).expect("create the log");
    log.save_meta(u64::MAX, Class::Ordered, b"").expect("write the adapters' slot");
    log.append(&[Entry::new(1, 1, PAYLOAD)]).expect("append an entry");
    log.close().expect("close the log");
    assert!(!text(&tool(home.path(), "verify n1").stdout).contains("vote may be lost"));
    cut_in_payload(&dir.join(hardlog::internal::layout::segment_name(1)));
    Log::open(&dir, options()).and_then(|(log, _)| log.close()).expect("open the log");
    for command in ["verify n1", "status n1", "backup n1 first"] {
        let output = tool(home.path(), command);
        assert!(text(&output.stdout).contains("vote may be lost"), "{output:?}");
    }
    assert_eq!(code(&tool(home.path(), "backup n1 second")), 3);
}
