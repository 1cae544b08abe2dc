//! Hints for paths that are near a log, and suggested commands.

use std::{fs, process::Command};

use crate::{TOOL, code, directories as made, text, tool};

#[test]
fn a_directory_of_logs_lists_them_and_says_how_to_look_at_one() {
    let home = tempfile::tempdir().expect("a directory");
    let home = home.path();
    made::lay(&made::healthy(), &home.join("data/node-1"));
    made::lay(&made::rotten(), &home.join("data/node 2"));
    fs::create_dir(home.join("data/empty")).expect("makes");
    for arguments in ["data", "status data"] {
        let output = tool(home, arguments);
        let said = text(&output.stdout);
        assert_eq!(code(&output), 4, "the parent is not a log: {output:?}");
        let lines: Vec<&str> = said.lines().collect();
        assert_eq!(lines[0], "data is not a log, but contains 2 logs");
        assert_eq!(lines[1], "  'data/node 2'  101..600  CLEAN");
        assert_eq!(lines[2], "  data/node-1    101..600  CLEAN");
        assert_eq!(lines[3], "  next: wal-tool 'data/node 2'");
        assert!(output.stderr.is_empty(), "{output:?}");
    }
    // Paths are printed relative to the working directory.
    let here = text(&tool(&home.join("data"), ".").stdout);
    assert!(here.contains("\n  node-1 "), "{here}");
    assert!(text(&tool(home, "status .").stdout).contains("\n  data/node-1 "));
    for command in ["verify data", "dump data", "get data 7", "export data", "verify data --json"] {
        let output = tool(home, command);
        assert_eq!(code(&output), 4, "{command}");
        let said = text(&output.stderr);
        assert!(said.contains("data holds no log; but there is one in"), "{command}: {said}");
        assert!(said.contains("data/node-1"), "{command}: {said}");
    }
    assert_eq!(text(&tool(home, "data/empty").stderr), "wal-tool: data/empty holds no log\n");
}

#[test]
fn a_file_or_directory_inside_names_the_log_that_it_lies_in() {
    let home = tempfile::tempdir().expect("a directory");
    let home = home.path();
    made::lay(&made::healthy(), &home.join("n1"));
    fs::write(home.join("n1/LOCK"), "").expect("writes");
    let index = "n1/00000000000000000001.idx";
    assert!(home.join(index).exists());
    for inside in ["n1/LOCK", "n1/snapshots", index] {
        let output = tool(home, &format!("status {inside}"));
        assert_eq!(code(&output), 4, "{inside}: {output:?}");
        let said = text(&output.stderr);
        assert!(said.contains("it is inside the log n1"), "{inside}: {said}");
    }
    let here = text(&tool(&home.join("n1"), "verify LOCK").stderr);
    assert!(here.contains("it is inside the log ."), "{here}");
    assert_eq!(code(&tool(&home.join("n1"), ".")), 0);
}

/// `wal-tool` may not be in `PATH`, so suggestions must use the name by which it was invoked.
#[test]
fn the_next_command_works_as_it_is_printed() {
    let home = tempfile::tempdir().expect("a directory");
    made::lay(&made::rotten(), &home.path().join("n1"));
    let shell = |command: &str| {
        let run = Command::new("sh").args(["-c", command]).current_dir(home.path()).output();
        run.expect("there is a shell")
    };
    let output = shell(&format!("{TOOL} verify n1"));
    let said = text(&output.stdout);
    let next = said.lines().find_map(|line| line.trim_start().strip_prefix("next: "));
    let next = next.and_then(|next| next.split("   ").next()).expect("a command");
    assert!(next.starts_with(TOOL), "{said}");
    assert_eq!(code(&shell(next)), 3, "{next}");
}
