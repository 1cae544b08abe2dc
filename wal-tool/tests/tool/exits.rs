//! Exit codes and finding codes for each kind of damage.

use std::{
    path::Path,
    process::{Command, Stdio},
    sync::Arc,
};

use hardlog::{Log, OnDamage, fs::sim::SimFs};

use crate::{code, directories as logs, text, tool};

/// The codes and severities that `verify --format ndjson` prints.
fn findings(stdout: &str) -> Vec<String> {
    let field = |line: &str, name: &str| {
        let from = line.find(&format!("\"{name}\":\"")).expect(name) + name.len() + 4;
        line[from..].split('"').next().expect("split yields a first part").to_owned()
    };
    let rows = stdout.lines().filter(|line| line.contains("wal-tool.finding/1"));
    rows.map(|line| format!("{} {}", field(line, "code"), field(line, "severity"))).collect()
}

#[test]
fn every_kind_of_damage_has_its_exit_code_and_its_finding() {
    type Case = (&'static str, fn() -> SimFs, i32, &'static [&'static str]);
    let cases: [Case; 14] = [
        ("healthy", logs::healthy, 0, &[]),
        ("torn", logs::torn, 1, &["W101 warning"]),
        ("rotten", logs::bad_payload, 3, &["W202 error"]),
        ("headless", logs::bad_header, 3, &["W201 error"]),
        ("gap", logs::gap, 3, &["W301 error"]),
        ("stateless", logs::missing_snapshot, 3, &["W502 error"]),
        ("bad-snapshot", logs::bad_snapshot, 3, &["W501 error"]),
        ("short-snapshot", logs::short_snapshot, 3, &["W503 error"]),
        ("bad-index", logs::bad_index, 1, &["W104 warning", "W104 warning"]),
        ("cluttered", logs::cluttered, 0, &[]),
        ("newer", logs::newer, 7, &[]),
        ("harmless", logs::obsolete_damage, 1, &["W105 warning", "W105 warning"]),
        ("foreign", logs::foreign, 3, &["W303 error"]),
        ("short", logs::short, 3, &["W302 error"]),
    ];
    let home = tempfile::tempdir().expect("create a temporary directory");
    for (name, make, exit, expected) in cases {
        logs::write_to(&make(), &home.path().join(name));
        let output = tool(home.path(), &format!("verify {name} --format ndjson"));
        let stdout = text(&output.stdout);
        assert_eq!(code(&output), exit, "{name}: {stdout}");
        let found: Vec<String> = findings(&stdout);
        let notable: Vec<&str> = found.iter().map(String::as_str).collect();
        let notable: Vec<&str> = notable.into_iter().filter(|f| !f.ends_with("note")).collect();
        if ["gap", "foreign", "short"].contains(&name) {
            // Missing data in these cases also causes secondary findings.
            assert!(notable.contains(&expected[0]), "{name}: {notable:?}");
        } else {
            assert_eq!(notable, expected, "{name}: {stdout}");
        }
        let last = stdout.lines().last().expect("the list is not empty");
        assert!(last.contains(&format!("\"exit\":{exit},")), "{name}: {last}");
        assert!(last.contains("\"schema\":\"wal-tool.verify/1\""), "{name}: {last}");
    }
    // Unrelated files are listed.
    let output = tool(home.path(), "verify cluttered");
    assert!(text(&output.stdout).contains("ignored: 1.wal, notes.txt"), "{output:?}");
    // The quick check detects these kinds of damage too.
    for (name, exit) in [("healthy", 0), ("torn", 1), ("gap", 3), ("stateless", 3), ("newer", 7)] {
        assert_eq!(code(&tool(home.path(), &format!("verify {name} --quick"))), exit, "{name}");
        assert_eq!(code(&tool(home.path(), &format!("status {name}"))), exit, "{name}");
        assert_eq!(code(&tool(home.path(), name)), exit, "{name}: the default command is status");
    }
}

/// The format 1 fixtures, whose contents an independent reader has checked.
#[test]
fn format_fixtures_have_the_expected_verdicts() {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fixtures/v1");
    let cases: [(&str, i32, &[&str]); 11] = [
        ("all-kinds", 0, &[]),
        ("empty", 0, &[]),
        ("missing-marker", 1, &["W102 warning"]),
        ("promise-beyond-the-end", 1, &["W101 warning"]),
        ("reopened", 0, &["W404 note"]),
        ("reset", 1, &["W103 warning", "W103 warning"]),
        ("rotten-head", 3, &["W201 error"]),
        ("rotten-payload", 3, &["W202 error"]),
        ("torn-tail", 1, &["W101 warning"]),
        ("trimmed", 0, &[]),
        ("trimmed-past-the-end", 1, &["W103 warning", "W103 warning"]),
    ];
    for (name, exit, expected) in cases {
        let output = tool(&fixtures.join(name), "verify data --format ndjson");
        let stdout = text(&output.stdout);
        assert_eq!(code(&output), exit, "{name}: {stdout}");
        assert_eq!(findings(&stdout), expected, "{name}: {stdout}");
    }
}

#[test]
fn usage_errors_exit_with_2_and_non_logs_with_4() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    std::fs::write(home.path().join("file"), "x").expect("write the file");
    std::fs::create_dir(home.path().join("empty")).expect("create the directory");
    for arguments in ["", "verify", "dump x 9..8", "--format yaml x", "explain W999", "verify a b"]
    {
        let output = tool(home.path(), arguments);
        assert_eq!(code(&output), 2, "{arguments:?}: {output:?}");
        assert!(!output.stderr.is_empty(), "{arguments:?}");
    }
    for arguments in ["missing", "file", "empty", "verify missing", "dump empty"] {
        let output = tool(home.path(), arguments);
        assert_eq!(code(&output), 4, "{arguments:?}: {output:?}");
        assert!(text(&output.stderr).starts_with("wal-tool: "), "{arguments:?}: {output:?}");
    }
    for arguments in ["--help", "--version", "explain w202", "explain all"] {
        assert_eq!(code(&tool(home.path(), arguments)), 0, "{arguments}");
    }
}

#[test]
fn a_closed_pipe_is_silent_success() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    logs::write_to(&logs::healthy(), &home.path().join("n1"));
    for arguments in [&["dump", "n1", "--value", "hex"][..], &["dump", "n1", "--json"]] {
        let mut child = Command::new(env!("CARGO_BIN_EXE_wal-tool"))
            .args(arguments)
            .current_dir(home.path())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("start the process");
        drop(child.stdout.take());
        let output = child.wait_with_output().expect("wait for the process");
        assert_eq!((code(&output), text(&output.stderr)), (0, String::new()), "{arguments:?}");
    }
}

#[test]
fn colour_is_optional_and_does_not_change_the_text() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    logs::write_to(&logs::bad_payload(), &home.path().join("n1"));
    let plain = text(&tool(home.path(), "verify n1").stdout);
    let coloured = text(&tool(home.path(), "verify n1 --color always").stdout);
    assert!(!plain.contains('\x1b') && coloured.contains("\x1b[1;31mDAMAGED\x1b[0m"), "{coloured}");
    let mut bare = String::new();
    for part in coloured.split('\x1b') {
        bare.push_str(part.strip_prefix('[').and_then(|p| p.split_once('m')).map_or(part, |p| p.1));
    }
    let words =
        |text: &str| text.lines().filter(|l| !l.contains(" s (")).collect::<Vec<_>>().join("\n");
    assert_eq!(words(&bare), words(&plain));

    let mut forced = crate::installed();
    forced.args(["verify", "n1"]).current_dir(home.path()).env_remove("HARDLOG_KEY_FILE");
    forced.env("CLICOLOR_FORCE", "1").env_remove("NO_COLOR");
    assert!(forced.output().expect("the tool runs").stdout.contains(&0x1b));
    assert!(!forced.env("NO_COLOR", "1").output().expect("the tool runs").stdout.contains(&0x1b));
}

#[test]
fn status_advises_a_repair_for_faulty_entries_that_the_node_may_not_fetch() {
    let disk = logs::bad_payload();
    let options = logs::options().on_damage(OnDamage::Faulty);
    let (log, _) = Log::open_on(Arc::new(disk.clone()), options).expect("open the log");
    let all = log.first_log_index()..log.next_log_index();
    assert_eq!(all.filter(|&index| log.at(index).is_err()).count(), 1);
    log.close().expect("close cleanly");
    let home = tempfile::tempdir().expect("create a temporary directory");
    logs::write_to(&disk, &home.path().join("n1"));
    let output = tool(home.path(), "status n1");
    let printed = text(&output.stdout);
    assert!(printed.contains("ADVICE  repair the node from a replica"), "{printed}");
    assert!(code(&output) == 3 && !printed.contains("start the node"), "{printed}");
    let json = text(&tool(home.path(), "status n1 --json").stdout);
    assert!(json.contains("\"lacks\": 1,") || json.contains("\"lacks\":1,"), "{json}");
}

#[cfg(unix)]
#[test]
fn read_only_commands_need_only_read_permission_and_change_nothing() {
    use std::os::unix::fs::PermissionsExt;
    let home = tempfile::tempdir().expect("create a temporary directory");
    let dir = home.path().join("n1");
    logs::write_to(&logs::torn(), &dir);
    let file_contents = || {
        let mut all = Vec::new();
        for sub in ["", "snapshots", "tmp", "quarantine"] {
            for entry in std::fs::read_dir(dir.join(sub)).expect("list the directory") {
                let entry = entry.expect("read the directory entry");
                let meta = entry.metadata().expect("read the file metadata");
                all.push((
                    entry.path(),
                    meta.len(),
                    meta.modified().expect("read the modification time"),
                ));
            }
        }
        all.sort();
        all
    };
    let before = file_contents();
    std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o500))
        .expect("set the permissions");
    for command in ["status", "verify", "dump"] {
        assert_eq!(code(&tool(home.path(), &format!("{command} n1"))), 1, "{command}");
    }
    std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o700))
        .expect("set the permissions");
    assert_eq!(file_contents(), before);
}
