//! Tests `raft-lab play` and `raft-lab lesson`: piped scripts, the raft-consensus command numbers,
//! invalid input, and the assertions of every lesson.

use std::{
    fs,
    io::Write,
    process::{Command, Output, Stdio},
};

use tempfile::TempDir;

use crate::{lab, stdout_of};

const LESSONS: [&str; 6] =
    ["election", "log-backup", "figure8", "torn-tail", "corruption", "snapshot"];

/// Runs `play` with `lines` on standard input.
fn play(args: &[&str], lines: &[u8]) -> Output {
    let mut child = Command::new(env!("CARGO_BIN_EXE_raft-lab"))
        .arg("play")
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(lines).unwrap();
    child.wait_with_output().unwrap()
}

/// Runs a script, asserts that every command succeeds, and returns the output.
fn played(lines: &str) -> String {
    let output = play(&[], lines.as_bytes());
    let stdout = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{stdout}");
    stdout
}

#[test]
fn every_lesson_passes_its_assertions() {
    let dir = TempDir::new().unwrap();
    for lesson in LESSONS {
        let page = dir.path().join(format!("{lesson}.html"));
        let text = stdout_of(&["lesson", lesson, "-o", page.to_str().unwrap()]);
        assert!(!text.contains("error") && !text.contains('✗'), "{lesson}: {text}");
        assert!(text.matches('✓').count() >= 5, "{lesson} has too few assertions");
        assert!(text.matches("\n\n").count() >= 3, "{lesson} has too few explanations");
        assert!(fs::metadata(&page).unwrap().len() > 50_000, "{lesson}");
    }
}

#[test]
fn the_same_lines_and_seed_give_the_same_run() {
    let lines = "create 5\nset a 1\ncrash leader\nset b 2\ntear 5\nrestart 5\nlog\n";
    let texts =
        [play(&["--seed", "7"], lines.as_bytes()), play(&["--seed", "7"], lines.as_bytes())];
    assert_eq!(texts[0].stdout, texts[1].stdout);
    assert_ne!(texts[0].stdout, play(&["--seed", "8"], lines.as_bytes()).stdout);
}

#[test]
fn the_menu_numbers_of_raft_consensus_are_accepted_as_commands() {
    let text = played(
        "1 3\n2 x 1\n3 x\n4 1\n5 1\n6 2\n7 2\n9\n11\n12 1\n3 x\nexpect 4 role follower\n8\n1 5\n10\nbogus\n",
    );
    for expected in [
        "x = 1\n",
        "is the leader\n",
        "node 4 is a voter\n",
        "node 1 was removed\n",
        "the cluster was shut down",
    ] {
        assert!(text.contains(expected), "{expected:?} in {text}");
    }
    assert!(text.contains("node 5"), "a second cluster: {text}");
    assert!(!text.contains("bogus"), "input after `stop` must be ignored");
}

/// Each invalid line produces one error message, and the session continues.
#[test]
fn invalid_input_only_prints_an_error() {
    let lines: [&[u8]; 24] = [
        b"set a 1",
        b"crash 1",
        b"w",
        b"12 1",
        b"state",
        b"log",
        b"expect 1 role leader",
        b"tear 1",
        b"create 10",
        b"create 3 3",
        b"nonsense",
        b"set",
        b"\xff\xfe",
        b"a\0b",
        b"rot 1 1",
        b"create 3",
        b"create 3",
        b"crash 4",
        b"crash 18446744073709551617",
        b"rot 1 99",
        b"rot 1 x",
        b"restart 1",
        b"add 9",
        b"partition 1 7",
    ];
    let mut script = lines.join(&b'\n');
    script.extend(b"\nset k v\nexpect value k v\nw /nowhere/x.html\n");
    script.extend("x".repeat(100_000).into_bytes());
    let output = play(&[], &script);
    assert_eq!(output.status.code(), Some(1));
    let text = String::from_utf8(output.stdout).unwrap();
    assert_eq!(text.matches("\nerror: ").count() + usize::from(text.starts_with("error: ")), 25);
    assert!(text.contains("✓ k is v"), "{text}");
    assert!(String::from_utf8(output.stderr).unwrap().contains("25 commands failed"));
}

/// Each disk fault has the expected effect, and recovery reports the expected verdict.
#[test]
fn nodes_recover_from_every_disk_fault() {
    let text = played(
        "create 3\nset a 1\n\
         name full leader\nfill full\nfails set b 1\nset b 2\nexpect full role follower\n\
         mend full\nwait 1s\nexpect value b 2\n\
         hang 1\nset c 1 leader\nexpect value c 1\nmend 1\nwait 1s\n\
         set d 1\ntear 1\nexpect 1 role down\nrestart 1\nexpect 1 verdict unproven-tail\n\
         set e 1\nwait 1s\npower 2\nrestart 2\nexpect 2 role follower\n\
         rot 3 2\ncrash 3\nrestart 3\nwait 2s\nexpect 3 role follower\nstate\n",
    );
    for expected in ["disk full", "disk hangs", "reported those bytes as durable"] {
        assert!(text.contains(expected), "{expected:?} in {text}");
    }
}

#[test]
fn a_session_can_be_saved_as_a_trace_and_a_timeline() {
    let dir = TempDir::new().unwrap();
    let (trace, page) = (dir.path().join("run.ndjson"), dir.path().join("run.html"));
    let text = played(&format!(
        "# a remark\ncreate 3\n# in the trace\nset a 1\nget a\ntear leader\nwait 1s\nw {}\nw {}\n",
        trace.display(),
        page.display()
    ));
    assert_eq!(text.matches("written: ").count(), 2, "{text}");
    assert!(fs::read_to_string(&page).unwrap().contains("tear"));
    let written = fs::read_to_string(&trace).unwrap();
    for expected in ["in the trace", "\"op\":\"set a 1\"", "\"ok\":true", "\"what\":\"tear\""] {
        assert!(written.contains(expected), "{expected} in {written}");
    }
    assert!(stdout_of(&["columns", trace.to_str().unwrap()]).contains("fault tear"));
    for (option, expected) in [("--chrome", "\"traceEvents\""), ("--shiviz", "node1 {\"")] {
        let exported = stdout_of(&["export", trace.to_str().unwrap(), option]);
        assert!(exported.contains(expected), "{option}");
    }
    assert_eq!(lab(&["export", trace.to_str().unwrap()]).status.code(), Some(2));
}
