//! `--decoder` and `--decode raft`.

use std::{fs, path::Path, process::Command};

use hardlog::Log;
use hardlog_raft::{
    core::Payload,
    membership::{Member, Membership},
};

use crate::{
    code, directories as logs,
    drills::set_up,
    keys::{json, succeed},
    text, tool,
};

/// Creates a log of hardlog-raft's entries, and the program `decode`.
fn with_decoder(script: &str) -> tempfile::TempDir {
    let home = set_up(&[]);
    let mut log = Log::create(home.path().join("n1"), logs::options()).expect("create the log");
    let members = Payload::membership(&Membership::of([1, 2].map(|id| (id, Member::default()))));
    let payloads = [Payload::no_op(), members, Payload::command(b"a\n"), Payload::command(b"")];
    log.append_commands(1, payloads).expect("append the entries");
    log.close().expect("close cleanly");
    // A process that another test is starting can inherit this file while it is open for writing.
    // It cannot be executed then, but a copy can.
    fs::write(home.path().join("script"), format!("#!/bin/sh\n{script}\n")).expect("write it");
    let copied = Command::new("install").args(["script", "decode"]).current_dir(&home).status();
    assert!(copied.expect("run install").success());
    home
}

fn decoded(home: &Path, options: &str) -> Vec<serde_json::Value> {
    let dump = json(home, &format!("dump n1 --live {options}"));
    let rows = dump["rows"].as_array().expect("the dump has rows");
    rows.iter().map(|row| row["decoded"].clone()).collect()
}

#[test]
fn one_process_decodes_all_payloads_from_its_standard_input() {
    let home = with_decoder(r#"n=0; while read hex; do n=$((n + 1)); echo "$n $# <$hex>"; done"#);
    let home = home.path();
    assert_eq!(decoded(home, "3.. --decoder ./decode"), ["1 0 <01610a>", "2 0 <01>"]);
    let all = decoded(home, "--decode raft --decoder ./decode");
    assert_eq!(all[1..], ["membership: voter 1, voter 2", "1 0 <610a>", "2 0 <>"]);
    assert_eq!(decoded(home, "3 --decode raft"), [r#"command "a\n""#]);
    assert!(succeed(home, "get n1 3 --decoder ./decode").contains("1 0 <01610a>"));
}

#[test]
fn a_decoder_that_is_missing_ends_early_or_prints_too_much_is_an_error() {
    for (program, script, expected) in [
        ("./missing", "", "cannot start the decoder"),
        ("./decode", "read hex; echo one", "ended without an answer"),
        ("./decode", "while read hex; do echo one; echo two; done", "too many lines"),
    ] {
        let home = with_decoder(script);
        let output = tool(home.path(), &format!("dump n1 --json --decoder {program}"));
        assert!(code(&output) == 4 && text(&output.stderr).contains(expected), "{output:?}");
    }
}

#[test]
fn no_entry_is_shown_with_the_second_line_of_another() {
    let home = with_decoder(r"while read hex; do printf 'first\nsecond\n'; done");
    for options in ["", "--follow"] {
        let output = tool(home.path(), &format!("dump n1 --limit 4 --decoder ./decode {options}"));
        assert!(code(&output) == 4 && text(&output.stderr).contains("too many"), "{output:?}");
        assert!(!text(&output.stdout).contains("second"), "{output:?}");
    }
}
