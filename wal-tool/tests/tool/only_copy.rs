//! The printed commands alone put the only copy of a log back into service.

use std::{fs, path::Path};

use hardlog::{Class, DataLoss, Groups, Log, layout::segment_name};

use crate::{
    code, codes,
    copies::{PAYLOAD, cut_in_payload, record_lost_votes},
    directories as logs,
    drills::{apply, set_up},
    keys::{json, succeed, tree},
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
    let home = truncated_with_slots(&[(u64::MAX, b"")]);
    assert!(follow_advice(home.path()).contains("ADVICE  start the node\n"));
    let (log, _) = Log::open(home.path().join("n1"), logs::options()).expect("open the log");
    assert_eq!(log.data_loss(), Some(DataLoss::UnprovenTail));
}

#[test]
fn a_node_of_hardlog_raft_is_sent_to_its_own_procedure() {
    use hardlog::hard_state::slots::{FIRST_MEMBERS_SLOT, NODE_SLOT};

    let home = truncated_with_slots(&[(NODE_SLOT, &[1; 17]), (FIRST_MEMBERS_SLOT, b"members")]);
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
