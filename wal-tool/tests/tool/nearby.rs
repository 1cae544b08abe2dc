//! Hints for paths that are near a log, and suggested commands.

use std::{fs, process::Command};

use crate::{TOOL, code, directories as logs, text, tool};

#[test]
fn status_of_a_parent_directory_lists_the_logs_in_it() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    logs::write_to(&logs::healthy(), &home.join("data/node-1"));
    logs::write_to(&logs::bad_payload(), &home.join("data/node 2"));
    fs::create_dir(home.join("data/empty")).expect("create the directory");
    for arguments in ["data", "status data"] {
        let output = tool(home, arguments);
        let printed = text(&output.stdout);
        assert_eq!(code(&output), 4, "the parent is not a log: {output:?}");
        let lines: Vec<&str> = printed.lines().collect();
        assert_eq!(lines[0], "data is not a log, but contains 2 logs; a quick check shows");
        assert_eq!(lines[1], "  'data/node 2'  101..600  CLEAN");
        assert_eq!(lines[2], "  data/node-1    101..600  CLEAN");
        assert_eq!(lines[3], "  next: wal-tool status 'data/node 2'");
        assert!(output.stderr.is_empty(), "{output:?}");
    }
    // Paths are printed relative to the working directory.
    let here = text(&tool(&home.join("data"), ".").stdout);
    assert!(here.contains("\n  node-1 "), "{here}");
    assert!(text(&tool(home, "status .").stdout).contains("\n  data/node-1 "));
    for command in ["verify data", "dump data", "get data 7", "export data", "verify data --json"] {
        let output = tool(home, command);
        assert_eq!(code(&output), 4, "{command}");
        let printed = text(&output.stderr);
        assert!(printed.contains("data holds no log; but there is one in"), "{command}: {printed}");
        assert!(printed.contains("data/node-1"), "{command}: {printed}");
    }
    assert_eq!(text(&tool(home, "data/empty").stderr), "wal-tool: data/empty holds no log\n");
}

#[test]
fn a_path_inside_a_log_names_that_log() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    logs::write_to(&logs::healthy(), &home.join("n1"));
    fs::write(home.join("n1/LOCK"), "").expect("write the file");
    let index = "n1/00000000000000000001.idx";
    assert!(home.join(index).exists());
    for inside in ["n1/LOCK", "n1/snapshots", index] {
        let output = tool(home, &format!("status {inside}"));
        assert_eq!(code(&output), 4, "{inside}: {output:?}");
        let printed = text(&output.stderr);
        assert!(printed.contains("it is inside the log n1"), "{inside}: {printed}");
    }
    let here = text(&tool(&home.join("n1"), "verify LOCK").stderr);
    assert!(here.contains("it is inside the log ."), "{here}");
    assert_eq!(code(&tool(&home.join("n1"), ".")), 0);
}

/// `wal-tool` may not be in `PATH`, so suggestions must use the name by which it was invoked.
#[test]
fn the_suggested_command_runs_as_printed() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    logs::write_to(&logs::bad_payload(), &home.path().join("n1"));
    let shell = |command: &str| {
        let run = Command::new("sh").args(["-c", command]).current_dir(home.path()).output();
        run.expect("there is a shell")
    };
    let output = shell(&format!("{TOOL} verify n1"));
    let printed = text(&output.stdout);
    let next = printed.lines().find_map(|line| line.trim_start().strip_prefix("next: "));
    let next =
        next.and_then(|next| next.split("   ").next()).expect("the output suggests a command");
    assert!(next.starts_with(TOOL), "{printed}");
    assert_eq!(code(&shell(next)), 3, "{next}");
}
