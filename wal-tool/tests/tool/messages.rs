//! Messages name the real cause, and show foreign names as text.

use std::fs;

use hardlog::Log;

use crate::{code, directories as logs, drills, text, tool};

#[test]
fn control_characters_in_the_names_of_stray_files_are_escaped() {
    let home = drills::set_up(&[("n1", logs::healthy())]);
    let home = home.path();
    for dir in ["n1", "n1/snapshots", "n1/tmp", "n1/quarantine", "other", "remains/quarantine"] {
        fs::create_dir_all(home.join(dir)).expect("create the directory");
        for name in ["Icon\r", "x\x1b[2J.wal", "y\nADVICE.redb"] {
            fs::write(home.join(dir).join(name), "stray").expect("write the file");
        }
    }
    let commands =
        ["status n1", "verify n1", "repair n1", "bundle n1 --files-max 0", "backup n1 b"];
    let outputs = commands.map(|command| tool(home, command));
    let mut printed = Vec::from(outputs.map(|it| text(&it.stdout) + &text(&it.stderr)));
    let options = || logs::options().create_if_missing(true);
    let (_, report) = Log::open(home.join("n1"), options()).expect("open the log");
    printed.push(report.to_string());
    assert!(printed[0].contains(r"Icon\r") && report.to_string().contains(r"Icon\r"));
    for dir in ["other", "remains"] {
        let refused = Log::open(home.join(dir), options()).map(drop);
        printed.push(refused.expect_err("the directory is in use").to_string());
    }
    for text in printed {
        assert!(!text.contains(['\r', '\x1b']) && !text.contains("\nADVICE.redb"), "{text:?}");
    }
}
