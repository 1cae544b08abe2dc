//! Logs of the openraft adapter, which stores its vote and commit index in metadata slots.

use hardlog::{Class, Log, Options};
use serde_json::Value;

use crate::{text, tool};

#[test]
fn status_and_verify_do_not_show_the_unused_hard_state() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let mut log = Log::create(home.path().join("n1"), Options::new()).expect("create the log");
    log.append_commands(7, ["x"; 200]).expect("append the entries");
    log.save_meta(1, Class::Promise, &[7, 1, 1]).expect("save the slot");
    log.save_meta(2, Class::Ordered, &[190, 7, 1].map(u64::to_le_bytes).concat())
        .expect("save the slot");
    log.close().expect("close cleanly");
    for command in ["status n1", "verify n1"] {
        let output = text(&tool(home.path(), command).stdout);
        assert!(output.contains("openraft adapter") && output.contains("commit 190"), "{output}");
        assert!(!output.contains("term 0") && !output.contains("vote none"), "{output}");
    }
    let status = tool(home.path(), "status n1 --json").stdout;
    let status: Value = serde_json::from_slice(&status).expect("parse the JSON");
    assert_eq!(status["adapter"]["name"], "openraft");
    assert_eq!(status["log"]["commit"], 190);
}
