//! Key-value records that a log cannot hold are reported.

use std::process::Command;

use crate::fixtures::{append, entry, hard_state, local_state, open, put};

#[test]
fn every_key_that_is_not_copied_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let (from, to) = (dir.path().join("from"), dir.path().join("to"));
    let engine = open(&from);
    append(&engine, 7, &[entry(1, 1, 10)]);
    put(&engine, 7, b"R", local_state(&hard_state(1, 1, 1), 1));
    put(&engine, 7, b"\x04apply", vec![1]);
    put(&engine, 0, b"store", vec![2]);
    drop(engine);
    let run = Command::new(env!("CARGO_BIN_EXE_hardlog-import"))
        .args([from, to])
        .args(["--no-spill-dir", "--move"])
        .output()
        .unwrap();
    let warnings = String::from_utf8(run.stderr).unwrap();
    assert_eq!(run.status.code(), Some(3), "{warnings}");
    assert_eq!(warnings.lines().count(), 3, "{warnings}");
    assert!(warnings.contains("2 keys were not imported"), "{warnings}");
    assert!(warnings.contains(r#"group 0: key "store""#), "{warnings}");
    assert!(warnings.contains(r#"group 7: key "\x04apply""#), "{warnings}");
}
