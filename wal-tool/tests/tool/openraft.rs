//! Logs of the openraft adapter, which stores its vote and commit index in metadata slots.

use hardlog::{Class, Log, Options, internal::Client};
use hardlog_effort::files::{flip, offset_of};
use serde_json::Value;

use crate::{text, tool};

pub(crate) fn mark(log: &mut Log) {
    let mark = Client::Openraft.mark(false);
    log.save_meta(Client::SLOT, Class::Ordered, &mark).expect("mark the log");
}

#[test]
fn status_and_verify_do_not_show_the_unused_hard_state() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let mut log = Log::create(home.path().join("n1"), Options::new()).expect("create the log");
    mark(&mut log);
    log.append_commands(7, ["x"; 200]).expect("append the entries");
    log.save_meta(1, Class::Promise, &[7, 1, 1]).expect("save the slot");
    log.save_meta(2, Class::Ordered, &[190, 7, 1].map(u64::to_le_bytes).concat())
        .expect("save the slot");
    log.close().expect("close cleanly");
    for command in ["export n1 --output exported", "import imported exported", "backup n1 saved"] {
        let output = tool(home.path(), command);
        assert!(output.status.success(), "{command}: {}", text(&output.stderr));
    }
    for command in ["status n1", "verify n1", "status imported", "status saved"] {
        let output = text(&tool(home.path(), command).stdout);
        assert!(output.contains("openraft adapter") && output.contains("commit 190"), "{output}");
        assert!(!output.contains("term 0") && !output.contains("vote none"), "{output}");
    }
    let status = tool(home.path(), "status n1 --json").stdout;
    let status: Value = serde_json::from_slice(&status).expect("parse the JSON");
    assert_eq!(status["adapter"]["name"], "openraft");
    assert_eq!(status["log"]["commit"], 190);
}

/// Writes two logs with equal ids and different payloads, and damages an entry of `n1`.
fn differing_logs(is_marked: bool) -> tempfile::TempDir {
    let home = tempfile::tempdir().expect("create a temporary directory");
    for name in ["n1", "n2"] {
        let options = Options::new().segment_size(64 << 10);
        let mut log = Log::create(home.path().join(name), options).expect("create the log");
        if is_marked {
            mark(&mut log);
        }
        log.save_meta(1, Class::Promise, &[7, 1, 1]).expect("save the slot");
        let commands = ["equal".to_owned(), format!("{name} second"), format!("{name} third")];
        log.append_commands(7, commands).expect("append the entries");
        log.sync().expect("sync the entries");
        let committed = [3, 7, 0].map(u64::to_le_bytes).concat();
        log.save_meta(2, Class::Ordered, &committed).expect("save the slot");
        log.close().expect("close cleanly");
    }
    let path = home.path().join("n1").join(hardlog::internal::layout::segment_name(1));
    flip(&path, offset_of(&path, b"second").expect("find the payload"));
    home
}

#[test]
fn a_plan_warns_of_a_replica_with_other_checksums() {
    let home = differing_logs(true);
    let plan = text(&tool(home.path(), "repair n1 --from-replica n2").stdout);
    assert!(plan.contains("WARNING  the replica has other checksums for 2 of"), "{plan}");
    assert!(plan.contains("review first: the replica may belong to another cluster"), "{plan}");
    let json = text(&tool(home.path(), "repair n1 --from-replica n2 --json").stdout);
    assert!(json.contains("differing_entries"), "{json}");
}

#[test]
fn the_same_slots_without_the_mark_mean_nothing() {
    let home = differing_logs(false);
    let error = text(&tool(home.path(), "repair n1 --from-replica n2").stderr);
    assert!(error.contains("the replica conflicts"), "{error}");
    assert!(text(&tool(home.path(), "diff n1 n2").stdout).contains("INCONSISTENT"));
    assert!(!text(&tool(home.path(), "status n2").stdout).contains("openraft"));
}
