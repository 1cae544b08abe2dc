//! Replays the example sessions in the README and the manual, and compares the output.
//!
//! Each command in a `console` block runs in bash, in a directory of test logs, with the binary
//! under test as `wal-tool`.
//!
//! `UPDATE_SAMPLES=1` writes the actual output to the pages; review the diff.

use std::{env, fs, path::Path, process::Command};

use hardlog_effort::skipped;

use crate::{
    TOOL, directories as logs,
    modes::{Kind, key, single},
    samples::normalized,
    text,
};

/// One command of a session and its documented output.
struct Step<'a> {
    command: &'a str,
    shows: String,
}

/// Splits a block into steps, ignoring any lines before the first command.
fn steps(block: &str) -> Vec<Step<'_>> {
    let mut all: Vec<Step<'_>> = Vec::new();
    for line in block.lines() {
        match (line.strip_prefix("$ "), all.last_mut()) {
            (Some(command), _) => all.push(Step { command, shows: String::new() }),
            (None, Some(step)) => {
                step.shows.push_str(line);
                step.shows.push('\n');
            }
            (None, None) => {}
        }
    }
    all
}

/// Creates the logs that the sessions use, and a `wal-tool` symlink for `PATH`.
fn set_up(home: &Path) {
    for name in ["healthy", "n2"] {
        logs::write_to(&logs::healthy(), &home.join(name));
    }
    logs::write_to(&logs::bad_payload(), &home.join("n1"));
    logs::write_to(&logs::torn(), &home.join("torn"));
    logs::write_to(&single(Kind::Encrypted('a')), &home.join("safe"));
    fs::write(home.join("log.key"), key('a').to_hex()).expect("write the file");
    let programs = home.join("programs");
    fs::create_dir(&programs).expect("create the directory");
    std::os::unix::fs::symlink(TOOL, programs.join("wal-tool")).expect("create the symlink");
}

/// Runs `command` in bash and returns its combined standard output and standard error. `$DIGEST` is
/// that of the plan that the session has shown last.
fn run_in_shell(home: &Path, command: &str, digest: &str) -> String {
    let path = format!(
        "{}:{}",
        home.join("programs").display(),
        env::var("PATH").expect("the environment variable is set")
    );
    let output = Command::new("bash")
        .args(["-c", &format!("exec 2>&1\n{command}")])
        .current_dir(home)
        .env("PATH", path)
        .env("DIGEST", digest)
        .env("LC_ALL", "C.UTF-8")
        .env_remove("HARDLOG_KEY_FILE")
        .env_remove("NO_COLOR")
        .env_remove("CLICOLOR_FORCE")
        .output()
        .expect("there is bash");
    text(&output.stdout)
}

#[test]
fn documented_sessions_match_the_actual_output() {
    let jq = Command::new("jq").arg("--version").output().is_ok_and(|out| out.status.success());
    if !jq {
        skipped("jq, which some documented commands need");
    }
    let _guard = crate::PAGES.lock();
    let commands: usize = crate::PAGE_PATHS.map(|page| replay_page(page, jq)).iter().sum();
    assert!(commands >= 12, "only {commands} commands");
}

/// Replays all sessions of a page and returns the number of commands.
fn replay_page(page: &str, jq: bool) -> usize {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(page);
    let old = fs::read_to_string(&path).expect("read the file");
    let home = tempfile::tempdir().expect("create a temporary directory");
    set_up(home.path());
    let (mut now, mut commands) = (old.clone(), 0);
    for block in old.split("\n```").filter(|block| block.contains("\n$ ")) {
        let (kind, _) = block.split_once('\n').expect("the block has a first line");
        if kind != "console" {
            continue;
        }
        let mut transcript = format!("{kind}\n");
        for step in steps(block) {
            commands += 1;
            let message = if step.command.contains("jq") && !jq {
                step.shows
            } else {
                let shown = transcript.rsplit("--plan-digest ").next().unwrap_or_default();
                let digest = shown.split_whitespace().next().unwrap_or_default();
                normalized(&run_in_shell(home.path(), step.command, digest))
            };
            let step = format!("$ {}\n{message}", step.command);
            for line in step.lines() {
                assert!(line.chars().count() <= 80, "{line}");
            }
            transcript.push_str(&step);
        }
        now = now.replace(block, transcript.trim_end_matches('\n'));
    }
    if env::var_os("UPDATE_SAMPLES").is_some() {
        fs::write(&path, &now).expect("write the file");
    } else {
        assert!(now == old, "{page} is out of date; expected:\n{now}");
    }
    commands
}
