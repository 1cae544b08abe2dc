//! The printed commands alone put the only copy of a log back into service.

use std::{fs, path::Path};

use hardlog::{
    Class, DataLoss, EntryId, Error, Groups, Log, error::GroupError, internal::layout::segment_name,
};
use hardlog_effort::files::{list, tree};

use crate::{
    code, codes,
    copies::{PAYLOAD, cut_in_payload, record_lost_votes},
    directories as logs,
    drills::{apply, set_up},
    keys::{json, succeed},
    text, tool,
};

/// Runs `verify`, and then the command that each output has on a line of its own. Returns the last
/// output.
fn follow_advice(home: &Path) -> String {
    let mut command = "verify n1".to_owned();
    for _ in 0..10 {
        let printed = text(&tool(home, &command).stdout).replace("\\\n", "");
        assert!(
            !printed.contains("HEALS ON OPEN") || !printed.contains("replace the"),
            "{printed}"
        );
        match printed.lines().find_map(|line| line.strip_prefix("    wal-tool ")) {
            Some(next) => command = next.to_owned(),
            None => return printed,
        }
    }
    panic!("the advice goes in a circle: {command}");
}

#[test]
fn the_advice_ends_in_a_log_that_may_vote() {
    for disk in [
        codes::truncated(),
        logs::bad_payload(),
        logs::bad_header(),
        logs::gap(),
        logs::missing_snapshot(),
        logs::bad_snapshot(),
        logs::many_corrupt(),
    ] {
        let home = set_up(&[("n1", disk)]);
        let printed = follow_advice(home.path());
        assert!(printed.contains("ADVICE  start the node\n"), "{printed}");
        let dir = home.path().join(if printed.contains("move NEW") { "NEW" } else { "n1" });
        let (groups, report) = Groups::open(dir, logs::options()).expect("open the log");
        assert!(report.is_clean(), "{report}");
        groups.close().expect("close cleanly");
    }
}

#[test]
fn a_loss_is_acknowledged_only_as_planned_and_only_while_the_log_is_closed() {
    let home = set_up(&[("damaged", logs::bad_payload())]);
    let home = home.path();
    record_lost_votes(home);
    let before = tree(home);
    let repair = text(&tool(home, "repair n1").stdout);
    assert!(
        repair.contains("acknowledge-loss") && repair.ends_with("records a loss\n"),
        "{repair}"
    );
    assert!(succeed(home, "acknowledge-loss n1").contains("DANGER"));
    for (arguments, exit) in [("n1 --apply", 6), ("n1 --apply --plan-digest 0", 6), ("damaged", 3)]
    {
        assert_eq!(code(&tool(home, &format!("acknowledge-loss {arguments}"))), exit);
    }
    assert!(tree(home) == before);

    apply(home, "acknowledge-loss n1 --group 7");
    let (groups, _) = Groups::open(home.join("n1"), logs::options()).expect("open the log");
    assert_eq!(groups.get(7).expect("get the group").data_loss(), None);
    assert_eq!(groups.default_log().expect("get the log").data_loss(), Some(DataLoss::Vote));
    let plan = json(home, "acknowledge-loss n1");
    let digest = plan["digest"].as_str().expect("the plan has a digest");
    let locked = tool(home, &format!("acknowledge-loss n1 --apply --plan-digest {digest}"));
    assert_eq!(code(&locked), 5);
}

#[test]
fn the_advice_ends_in_a_directory_that_can_add_groups() {
    let home = set_up(&[]);
    let home = home.path();
    let groups = Groups::create(home.join("old"), logs::options()).expect("create the log");
    groups.add(7).expect("add a group").save_vote(1, 1).expect("save a vote");
    groups.close().expect("close cleanly");
    succeed(home, "backup old saved");
    succeed(home, "restore saved n1");
    let add = || {
        let (groups, _) = Groups::open(home.join("n1"), logs::options()).expect("open the log");
        let added = groups.add(8).map(drop);
        groups.close().expect("close cleanly");
        added
    };

    let acknowledged = apply(home, "acknowledge-loss n1 --group 7");
    assert!(acknowledged.contains("but it cannot add groups"), "{acknowledged}");
    assert!(matches!(add(), Err(Error::Group { why: GroupError::MaybeLost, .. })));
    for command in ["verify n1", "status n1"] {
        let printed = text(&tool(home, command).stdout);
        assert!(printed.contains("OPENS WITH A LOSS"), "{printed}");
        assert!(printed.contains("but it cannot add groups"), "{printed}");
    }
    assert!(follow_advice(home).contains("ADVICE  start the node\n"));
    add().expect("add a group");
}

/// Creates `n1` with these `Ordered` slots, and shortens its segment.
fn truncated_with_slots(slots: &[(u64, &[u8])]) -> tempfile::TempDir {
    let home = set_up(&[]);
    let dir = home.path().join("n1");
    let mut log = Log::create(&dir, logs::options().segment_size(1 << 20)).expect("create the log");
    for (key, value) in slots {
        log.save_meta(*key, Class::Ordered, value).expect("save the slot");
    }
    log.append_commands(1, [PAYLOAD]).expect("append the entry");
    log.close().expect("close cleanly");
    cut_in_payload(&dir.join(segment_name(1)));
    home
}

#[test]
fn the_record_of_an_adapter_is_acknowledged_too() {
    let home = truncated_with_slots(&[(u64::MAX, &[2])]);
    assert!(follow_advice(home.path()).contains("ADVICE  start the node\n"));
    let (log, _) = Log::open(home.path().join("n1"), logs::options()).expect("open the log");
    assert_eq!(log.data_loss(), Some(DataLoss::UnprovenTail));
}

#[test]
fn a_node_of_hardlog_raft_is_sent_to_its_own_procedure() {
    use hardlog::internal::slots::{FIRST_MEMBERS_SLOT, NODE_SLOT};

    let mark = hardlog::internal::Client::Node.mark(false);
    let home = truncated_with_slots(&[
        (u64::MAX, &mark),
        (NODE_SLOT, &[1; 17]),
        (FIRST_MEMBERS_SLOT, b"members"),
    ]);
    assert!(follow_advice(home.path()).contains("rescue"));
    let refused = tool(home.path(), "acknowledge-loss n1");
    assert!(code(&refused) == 6 && text(&refused.stderr).contains("rescue"), "{refused:?}");
}

#[test]
fn a_torn_write_loses_nothing_and_needs_no_operator() {
    let home = set_up(&[("n1", logs::healthy())]);
    let home = home.path();
    fs::write(home.join("n1/.lab"), "").expect("write the file");
    for seed in 0..3 {
        succeed(home, &format!("corrupt n1 --kind torn --seed {seed}"));
        let printed = follow_advice(home);
        assert!(printed.contains("W101") && printed.contains("start the node\n"), "{printed}");
        let (log, _) = Log::open(home.join("n1"), logs::options()).expect("open the log");
        assert_eq!(log.data_loss(), Some(DataLoss::UnprovenTail));
        assert_eq!((log.last_log_index(), log.hard_state().term), (Some(600), 7));
    }
}

/// Creates `n1` with a snapshot of every tenth entry up to `last`, and cuts it in entry 15.
fn cut_before_snapshots(key: Option<u64>, last: u64) -> tempfile::TempDir {
    let home = set_up(&[]);
    let dir = home.path().join("n1");
    let groups = Groups::create(&dir, logs::options().segment_size(1 << 20)).expect("create it");
    let log = key.map_or_else(|| groups.default_log(), |key| groups.add(key));
    let mut log = log.expect("get the log");
    for index in 1..=last {
        log.append_commands(1, [if index == 15 { PAYLOAD } else { "x" }]).expect("append");
        if index % 10 == 0 {
            let file = log.snapshots().begin(EntryId::new(index, 1), b"").expect("begin it");
            log.mark_snapshot(file.commit().expect("commit it")).expect("mark the snapshot");
            log.trim_prefix(index).expect("trim the log");
            log.snapshots().remove_older(EntryId::new(index, 1), 2).expect("delete old snapshots");
        }
    }
    let newest = segment_name(log.incarnation());
    drop(log);
    groups.close().expect("close cleanly");
    cut_in_payload(&dir.join(newest));
    home
}

#[test]
fn a_shortened_log_continues_from_its_newest_snapshot() {
    for key in [None, Some(7)] {
        for (last, is_opened) in [(22, false), (22, true), (42, false), (42, true)] {
            let home = cut_before_snapshots(key, last);
            let home = home.path();
            let open = || Groups::open(home.join("n1"), logs::options());
            if is_opened {
                drop(open());
            }
            assert_eq!(code(&tool(home, "acknowledge-loss n1")), 3);
            assert!(!text(&tool(home, "verify n1").stdout).contains("newer than the marked"));
            let printed = follow_advice(home);
            assert!(printed.contains("ADVICE  start the node\n"), "{printed}");
            let (groups, _) = open().expect("open the log");
            let log = key.map_or_else(|| groups.default_log(), |key| groups.get(key));
            let log = log.expect("get the log");
            let ids = [log.snapshot_mark().map(|mark| mark.id), log.last_id()];
            assert_eq!(ids, [Some(EntryId::new(last - 2, 1)); 2]);
        }
    }
}

#[test]
fn a_plan_shows_the_loss_that_an_open_has_recorded() {
    let home = cut_before_snapshots(None, 16);
    let dir = home.path().join("n1");
    drop(Log::open(&dir, logs::options()).expect("open the log"));
    fs::write(dir.join("tmp").join(segment_name(9)), "leftover").expect("write the file");
    let plan = text(&tool(home.path(), "repair n1").stdout);
    assert!(!plan.contains("HEALS") && plan.ends_with("records a loss\n"), "{plan}");
}

#[test]
fn no_snapshot_is_foreign_to_a_log_whose_id_is_lost() {
    let home = cut_before_snapshots(None, 16);
    fs::write(home.path().join("n1").join(segment_name(1)), [1; 100]).expect("write the file");
    let printed = text(&tool(home.path(), "verify n1").stdout);
    assert!(printed.contains("W304") && !printed.contains("W303"), "{printed}");
}

#[test]
fn the_last_resort_for_a_group_first_saves_what_is_left_of_it() {
    let home = set_up(&[]);
    let dir = home.path().join("n1");
    let groups = Groups::create(&dir, logs::options()).expect("create it");
    let mut log = groups.add(7).expect("add the group");
    let file = log.snapshots().begin(EntryId::new(10, 1), b"").expect("begin it");
    log.mark_snapshot(file.commit().expect("commit it")).expect("mark the snapshot");
    log.trim_prefix(11).expect("trim the log");
    drop(log);
    groups.close().expect("close cleanly");
    list(&dir.join("snapshots")).iter().for_each(|it| fs::remove_file(it).expect("delete it"));

    let plan = text(&tool(home.path(), "repair n1 --group 7").stdout);
    let plan = plan.split_whitespace().collect::<Vec<_>>().join(" ");
    let steps = ["dump DIR --group 7", "export DIR INDEX --group 7", "remove this group"];
    let places = steps.map(|step| plan.find(step).unwrap_or_else(|| panic!("{step}: {plan}")));
    assert!(places.is_sorted(), "{plan}");
}

#[test]
fn a_lost_default_log_does_not_cost_the_groups_beside_it() {
    for has_group in [false, true] {
        let home = set_up(&[]);
        let dir = home.path().join("n1");
        let groups = Groups::create(&dir, logs::options()).expect("create it");
        let mut log = groups.default_log().expect("get the log");
        if has_group {
            groups.add(7).expect("add the group").append_commands(1, ["kept"]).expect("append");
            // In a single log, `recover` would rebuild the state from these entries.
            log.append_commands(1, ["trimmed"; 10]).expect("append");
        }
        let id = EntryId::new(10, 1);
        let file = log.snapshots().begin(id, b"").expect("begin it");
        log.mark_snapshot(file.commit().expect("commit it")).expect("mark the snapshot");
        log.trim_prefix(11).expect("trim the log");
        drop(log);
        groups.close().expect("close cleanly");
        list(&dir.join("snapshots")).iter().for_each(|it| fs::remove_file(it).expect("delete it"));

        let plan = text(&tool(home.path(), "repair n1").stdout);
        assert_eq!(plan.contains("keep the directory"), has_group, "{plan}");
        assert_eq!(plan.contains("move the directory away"), !has_group, "{plan}");
        if has_group {
            succeed(home.path(), "recover n1 --group 7 --output NEW");
            assert!(succeed(home.path(), "get NEW 1").contains("kept"));
        }
    }
}

#[test]
fn the_plan_names_a_snapshot_that_an_acknowledgement_quarantines() {
    for (key, term) in [(None, 0), (None, 1), (Some(7), 0), (Some(7), 1)] {
        let home = set_up(&[]);
        let dir = home.path().join("n1");
        let groups = Groups::create(&dir, logs::options()).expect("create it");
        let log = key.map_or_else(|| groups.default_log(), |key| groups.add(key));
        let mut log = log.expect("get the log");
        log.append_commands(term, ["x"; 5]).expect("append");
        let file = log.snapshots().begin(EntryId::new(3, term), b"").expect("begin it");
        file.commit().expect("commit it");
        log.append_commands(term, [PAYLOAD]).expect("append");
        let newest = segment_name(log.incarnation());
        drop(log);
        groups.close().expect("close cleanly");
        cut_in_payload(&dir.join(newest));
        drop(Groups::open(&dir, logs::options()).expect("record the loss"));

        let plan = succeed(home.path(), "acknowledge-loss n1");
        apply(home.path(), "acknowledge-loss n1");
        let is_moved = list(&dir.join("snapshots")).is_empty();
        assert_eq!(is_moved, term == 0, "{key:?}");
        assert_eq!(plan.contains("move the snapshot of entry 3"), is_moved, "{plan}");
    }
}
