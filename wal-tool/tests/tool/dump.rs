//! Tests of `dump` (filters, decoding and `--follow`), and of how all commands handle closed pipes,
//! invalid options and read-only mounts.

use std::{
    fs,
    io::{BufRead, BufReader, Read},
    path::Path,
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use hardlog::{Entry, HardState, Log};
use hardlog_kv_op::op::Op;
use hardlog_raft::{core::Payload, sessions::Request};
use serde_json::{Deserializer, Value};

use crate::{TOOL, code, directories as logs, text, tool};

fn rows(output: &[u8]) -> Vec<Value> {
    let all = Deserializer::from_slice(output).into_iter::<Value>();
    all.map(|row| row.expect("each row is valid JSON"))
        .filter(|row| row["schema"].is_null())
        .collect()
}

#[test]
fn the_kind_filter_selects_exactly_the_matching_rows() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fixtures/v1");
    let all_kinds = fixtures.join("all-kinds/data");
    logs::write_to(&logs::bad_header(), &home.path().join("n1"));
    let mut kinds_with_rows = 0;
    for dir in [all_kinds.to_str().expect("convert to UTF-8"), "n1"] {
        let all = rows(&tool(home.path(), &format!("dump {dir} --format ndjson")).stdout);
        let kinds = [
            "entry",
            "hard-state",
            "meta",
            "truncate",
            "trim",
            "reset",
            "snapshot-mark",
            "refill",
            "damage",
        ];
        for kind in kinds {
            let command = format!("dump {dir} --kind {kind} --format ndjson");
            let these = rows(&tool(home.path(), &command).stdout);
            let name = kind.replace('-', " ");
            let those: Vec<&Value> = all.iter().filter(|row| row["row"] == *name).collect();
            assert!(these.iter().collect::<Vec<_>>() == those, "{command}: {these:?}");
            kinds_with_rows += usize::from(!these.is_empty());
        }
        let two = format!("dump {dir} --kind truncate,entry --format ndjson");
        let these = rows(&tool(home.path(), &two).stdout).len();
        let both = |row: &&Value| row["row"] == "entry" || row["row"] == "truncate";
        assert_eq!(these, all.iter().filter(both).count(), "{two}");
    }
    assert!(kinds_with_rows >= 9, "only {kinds_with_rows} kinds had rows");
    assert_eq!(code(&tool(home.path(), "dump n1 --kind nonsense")), 2);
}

#[test]
fn kv_entries_are_decoded_and_others_are_reported() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let mut log = Log::create(home.path().join("n1"), logs::options()).expect("create the log");
    let set = Op::Set { key: Bytes::from("greeting"), value: Bytes::from("hello\n") };
    let sent = Request::Command { client: 9, serial: 4, answered_below: 4, data: set.encode() };
    let payloads = [
        Payload::no_op(),
        Payload::command(&set.encode()),
        Payload::command(&sent.encode()),
        Bytes::from("\u{7f}?"),
    ];
    for (index, payload) in (1..).zip(payloads) {
        log.append(&[Entry::new(index, 1, payload)]).expect("append the entries");
    }
    log.close().expect("close cleanly");
    let message = [
        "no-op: begins a leader's term",
        r#"SET "greeting" "hello\n""#,
        r#"SET "greeting" "hello\n"  (session 9, command 4)"#,
        "not a hardlog-raft entry",
    ];
    let human = text(&tool(home.path(), "dump n1 --decode raft-kv --kind entry").stdout);
    let machine = tool(home.path(), "dump n1 --decode raft-kv --kind entry --format ndjson");
    let machine = rows(&machine.stdout);
    assert_eq!((human.lines().count(), machine.len()), (4, 4), "{human}");
    for ((message, line), row) in message.iter().zip(human.lines()).zip(machine) {
        assert!(line.contains(message), "{line}");
        assert!(
            row["decoded"].as_str().expect("the JSON value is a string").contains(message),
            "{row}"
        );
        assert!(
            row["base64"].is_null() && row["utf8"].is_null(),
            "the raw payload was printed too: {row}"
        );
    }
    let one = text(&tool(home.path(), "get n1 2 --decode raft-kv").stdout);
    assert!(one.contains(message[1]), "{one}");
    assert_eq!(code(&tool(home.path(), "dump n1 --decode nonsense")), 2);
}

#[test]
fn an_empty_result_reports_the_index_range_of_the_log() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    logs::write_to(&logs::healthy(), &home.path().join("n1"));
    let cases = [
        ("dump n1 4042", "no entry 4042: the log holds 101..600"),
        ("dump n1 4040..4042", "no entry in 4040..4042: the log holds 101..600"),
        ("dump n1 601.. --format ndjson", "no entry from 601 on: the log holds 101..600"),
        ("dump n1 --term 99 --json", "no rows match the filters: the log holds 101..600"),
    ];
    for (arguments, message) in cases {
        let output = tool(home.path(), arguments);
        assert_eq!(text(&output.stderr), format!("wal-tool: {message}\n"), "{arguments}");
        assert_eq!(code(&output), 0, "{arguments}");
    }
    for arguments in ["dump n1 300", "dump n1 300..", "dump n1 --kind hard-state"] {
        assert!(tool(home.path(), arguments).stderr.is_empty(), "{arguments}");
    }
    let refused = tool(home.path(), "dump n1 40,42");
    let printed = text(&refused.stderr);
    assert!(printed.contains("4042") && printed.contains("40 and 42"), "{printed}");
    assert_eq!((code(&refused), refused.stdout.len()), (2, 0));
}

#[test]
fn follow_prints_entries_as_they_are_written() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let mut log = Log::create(home.path().join("n1"), logs::options()).expect("create the log");
    log.append(&logs::entries(1..21, 1)).expect("append the entries");
    log.sync().expect("sync the log");
    let mut child = Command::new(TOOL)
        .args(["dump", "n1", "--follow", "--tail", "2", "--value", "none", "--format", "ndjson"])
        .current_dir(home.path())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("start the process");
    let mut lines = BufReader::new(child.stdout.take().expect("the stream is piped")).lines();
    let mut next = || -> Value {
        let line = lines.next().expect("the command prints another line").expect("read the line");
        serde_json::from_str(&line).expect("parse the JSON")
    };
    // The second loop writes twice the segment size, so the dump must cross segments.
    let mut expected = 19;
    while expected < 21 {
        let row = next();
        if row["row"] == "entry" {
            assert_eq!(row["index"], expected, "{row}");
            expected += 1;
        }
    }
    for from in (21..421).step_by(20) {
        log.append(&logs::entries(from..from + 20, 2)).expect("append the entries");
        log.save_hard_state(HardState { term: 2, vote: None, commit: from })
            .expect("save the hard state");
        log.sync().expect("sync the log");
        while expected < from + 20 {
            let row = next();
            if row["row"] == "entry" {
                assert_eq!(row["index"], expected, "{row}");
                expected += 1;
            }
        }
    }
    // After the pipe is closed, the next row makes the tool exit silently.
    drop(lines);
    // A process that another test is starting can keep the pipe open during the first rows.
    let deadline = Instant::now() + Duration::from_secs(60);
    while child.try_wait().expect("wait for the process").is_none() {
        assert!(Instant::now() < deadline, "the tool did not exit");
        let index = log.next_log_index();
        log.append(&logs::entries(index..index + 1, 2)).expect("append the entries");
        log.sync().expect("sync the log");
        thread::sleep(Duration::from_millis(200));
    }
    let mut printed = String::new();
    child
        .stderr
        .take()
        .expect("the stream is piped")
        .read_to_string(&mut printed)
        .expect("read standard error");
    assert_eq!(
        (child.wait().expect("wait for the process").code(), printed.as_str()),
        (Some(0), "")
    );
}

#[test]
fn every_command_tolerates_a_closed_pipe() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    logs::write_to(&logs::bad_payload(), &home.join("n1"));
    logs::write_to(&logs::healthy(), &home.join("n2"));
    fs::write(home.join("n1/.lab"), "").expect("write the file");
    let commands = [
        "status n1",
        "verify n1",
        "verify n1 --json",
        "ls n1",
        "dump n1 --value hex",
        "dump n1 --format json",
        "get n2 200",
        "hex n1 2",
        "stats n1",
        "diff n1 n2",
        "export n1",
        "export n2",
        "repair n1",
        "repair n1 --json",
        "truncate n2 --after 595",
        "explain all",
        "schema",
        "man",
        "completions bash",
        "snapshot ls n1",
        "snapshot show n1",
        "snapshot verify n1",
        "snapshot export n1",
        "snapshot export n1 --payload",
        "backup n2 kept",
        "bundle n1 --redact",
        "recover n1 --output saved",
        "bench-disk . --seconds 0.05",
        "corrupt n1 --kind bit",
        "--help",
        "verify --help",
        "--version",
    ];
    for arguments in commands {
        let mut child = Command::new(TOOL)
            .args(arguments.split_whitespace())
            .current_dir(home)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("start the process");
        drop(child.stdout.take());
        let output = child.wait_with_output().expect("wait for the process");
        let printed = text(&output.stderr);
        // Short output may be written before the pipe closes, in which case the command exits with
        // its usual code.
        let ends = [Some(0), Some(1), Some(3)].contains(&output.status.code());
        assert!(ends && !printed.contains("panicked"), "{arguments}: {output:?}");
        let incomplete = arguments == "export n1" && printed.contains("is incomplete");
        assert!(printed.is_empty() || incomplete, "{arguments}: {printed}");
    }
}

#[test]
fn every_command_rejects_unknown_options_with_exit_code_2() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    logs::write_to(&logs::healthy(), &home.path().join("n1"));
    let commands = [
        "status",
        "verify",
        "ls",
        "dump",
        "get",
        "hex",
        "stats",
        "diff",
        "export",
        "import",
        "backup",
        "restore",
        "repair",
        "recover",
        "acknowledge-loss",
        "truncate",
        "trim",
        "corrupt",
        "bench-disk",
        "explain",
        "completions",
        "man",
        "schema",
        "bundle",
        "snapshot",
        "snapshot ls",
        "snapshot show",
        "snapshot verify",
        "snapshot export",
        "snapshot import",
    ];
    for command in commands {
        for arguments in [format!("{command} --nonsense"), format!("{command} n1 --nonsense")] {
            let output = tool(home.path(), &arguments);
            assert_eq!(code(&output), 2, "{arguments}: {output:?}");
            assert!(output.stdout.is_empty() && !output.stderr.is_empty(), "{arguments}");
        }
        let help = tool(home.path(), &format!("{command} --help"));
        assert_eq!(code(&help), 0, "{command}");
        assert!(text(&help.stdout).contains("130  interrupted"), "{command}: no exit codes");
    }
    // Invalid values, missing required options, and a command given after the directory.
    let wrong = [
        "dump n1 9..8",
        "get n1 x",
        "hex n1 2@x",
        "truncate n1",
        "trim n1 --before x",
        "repair n1 --plan-digest 12",
        "repair n1 --accept-loss 1..2",
        "repair n1 --yes",
        "corrupt n1 --kind nonsense",
        "n1 verify",
        "verify n1 n1",
        "get n1 9999",
    ];
    for arguments in wrong {
        assert_eq!(code(&tool(home.path(), arguments)), 2, "{arguments}");
    }
}

/// Uses a read-only mount, because file permissions do not restrict root.
#[cfg(target_os = "linux")]
#[test]
fn read_only_commands_work_on_a_read_only_mount() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    logs::write_to(&logs::bad_payload(), &home.path().join("n1"));
    let script = |command: &str| {
        format!(
            "mount --bind n1 n1 && mount -o remount,ro,bind n1 && \
             ! touch n1/x 2>/dev/null && {command}"
        )
    };
    let run = |command: &str| {
        Command::new("unshare")
            .args(["-rm", "sh", "-c", &script(command)])
            .current_dir(home.path())
            .output()
    };
    if !run("true").is_ok_and(|output| output.status.success()) {
        eprintln!("skipped: cannot create mounts on this machine");
        return;
    }
    let run = |command: &str| run(command).expect("there is unshare");
    let cases = [
        ("status n1", 0),
        ("verify n1", 3),
        ("ls n1", 3),
        ("stats n1", 3),
        ("dump n1", 3),
        ("get n1 300", 0),
        ("hex n1 2", 0),
        ("export n1", 3),
        ("diff n1 n1", 3),
        ("repair n1", 3),
        ("snapshot verify n1", 0),
        ("bundle n1", 3),
        // The backup is written, but reports the damage that it copied.
        ("backup n1 kept", 3),
        // A command that has to write fails with an I/O error.
        ("bench-disk n1 --seconds 0.05", 4),
    ];
    for (arguments, exit) in cases {
        let output = run(&format!("{TOOL} {arguments}"));
        assert_eq!(code(&output), exit, "{arguments}: {output:?}");
    }
}
