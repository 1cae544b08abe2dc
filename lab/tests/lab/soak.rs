//! End-to-end tests of `raft-lab soak`: scheduling, failure artifacts and termination.

use std::{
    fs,
    io::Read,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    time::{Duration, Instant},
};

use hardlog_effort::holds_within;
use serde_json::Value;
use tempfile::TempDir;

/// A temporary working directory for a soak.
struct Sandbox(TempDir);

impl Sandbox {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_raft-lab"));
        command.arg("soak").args(args).current_dir(self.0.path());
        command
    }

    fn soak(&self, args: &[&str]) -> Output {
        self.command(args).output().unwrap()
    }

    /// Starts a soak with its output discarded. Waits until a run has written its process ID to the
    /// file `pid`, after which the run must hang.
    fn hang(&self, args: &[&str]) -> Child {
        let mut command = self.command(args);
        let child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        wait_until("the run did not start", || self.pid().ends_with('\n'));
        child
    }

    /// Reads the `pid` file. It can exist while still empty, so callers check for the newline.
    fn pid(&self) -> String {
        fs::read_to_string(self.path("pid")).unwrap_or_default()
    }

    /// Writes an executable shell script and returns its path.
    fn script(&self, name: &str, text: &str) -> String {
        let path = self.path(name);
        // If this process wrote the file, a child of another test could inherit it while it is open
        // for writing, and running the script would then fail with `ETXTBSY`.
        let write = ["-c", r#"printf '#!/bin/sh\n%s' "$1" > "$2""#, "sh", text];
        assert!(Command::new("sh").args(write).arg(&path).status().unwrap().success());
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        path.to_str().unwrap().to_owned()
    }

    fn json(&self, name: &str) -> Value {
        serde_json::from_str(&fs::read_to_string(self.path(name)).unwrap()).unwrap()
    }

    /// Returns the number of runs in the journal.
    fn runs(&self) -> usize {
        fs::read_to_string(self.path("soak/journal.ndjson")).unwrap().lines().count() - 1
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

const TRACE: &str = r#"{"trace":"hardlog.trace/1","source":"suite","seed":3,"nodes":[1],"clock":"virtual"}
{"t":1,"n":1,"q":1,"e":"role","term":1,"role":"leader","leader":1}
"#;

#[test]
fn a_failed_seed_is_reported_with_its_replay_command_and_artifacts() {
    let sandbox = Sandbox::new();
    let script = sandbox.script(
        "test.sh",
        &format!(
            "echo \"this is seed $RAFT_LAB_SEED\"; echo \"trace: $2/deep\"\n[ $1 -eq 3 ] || exit 0\n\
             mkdir -p $2/deep/node-1; echo log > $2/deep/node-1/segment\n\
             cat > $2/deep/trace.ndjson <<'END'\n{TRACE}END\n\
             echo 'thread main panicked at here:'; echo '  no leader after 5 s'; exit 101\n"
        ),
    );
    let args = ["-n", "6", "-j", "2", "--json", "r.json", "--junit", "r.xml"];
    let output = sandbox.soak(&[&args[..], &["--", &script, "{seed}", "{out}"]].concat());
    let (out, err) = (text(&output.stdout), text(&output.stderr));
    assert_eq!(output.status.code(), Some(1), "{out}{err}");
    assert!(err.contains("FAILED test.sh, seed 3, after"), "{err}");
    assert!(err.contains("no leader after 5 s (exit status: 101)"), "{err}");
    let replay = format!("RAFT_LAB_SEED=3 RAFT_LAB_TEST=test.sh RAFT_LAB_OUT=out {script} 3 out");
    assert!(err.contains(&format!("replay: {replay}")), "{err}");
    assert!(out.contains("test.sh failed with seed 3\n"), "{out}");
    assert!(out.contains("6 runs, 1 failed, "), "{out}");
    let kept = sandbox.path("soak/failures/test.sh-seed-3");
    let read = |name: &str| fs::read_to_string(kept.join(name)).unwrap();
    // Paths in the output are updated to the final artifact directory.
    let captured =
        format!("this is seed 3\ntrace: {}/deep\n", kept.canonicalize().unwrap().display());
    assert!(read("output.txt").starts_with(&captured), "{}", read("output.txt"));
    assert_eq!(read("replay.txt"), format!("{replay}\n"));
    assert_eq!(read("deep/node-1/segment"), "log\n");
    assert!(read("deep/timeline.html").contains("<html"), "the timeline must be next to the trace");
    assert_eq!(fs::read_dir(sandbox.path("soak/failures")).unwrap().count(), 1);
    let json = sandbox.json("r.json");
    assert_eq!(
        (&json["total"], &json["failed"], &json["end"]),
        (&6.into(), &1.into(), &"done".into())
    );
    assert_eq!(json["tests"][0]["failures"][0]["kept"], "failures/test.sh-seed-3");
    let junit = fs::read_to_string(sandbox.path("r.xml")).unwrap();
    assert!(junit.contains("<testcase classname=\"soak\" name=\"test.sh (seed 3)\""), "{junit}");
    // The replay command reproduces the failure.
    let again = Command::new("sh").args(["-c", &replay]).current_dir(sandbox.0.path()).output();
    assert_eq!(again.unwrap().status.code(), Some(101));
}

#[test]
fn runs_are_ordered_by_seed_and_a_clean_soak_succeeds() {
    let sandbox = Sandbox::new();
    let args = ["--test", "a", "--test", "b", "-j", "1", "--seeds", "5..8"];
    let command = ["--", "sh", "-c", "echo {test}{seed} >> log; sleep 0.01"];
    let output = sandbox.soak(&[&args[..], &command].concat());
    assert!(output.status.success(), "{}", text(&output.stderr));
    let log = fs::read_to_string(sandbox.path("log")).unwrap();
    assert_eq!(log.split_whitespace().collect::<Vec<_>>(), ["a5", "b5", "a6", "b6", "a7", "b7"]);
    let out = text(&output.stdout);
    let row = out.lines().find(|line| line.starts_with("a ")).unwrap();
    let cells: Vec<&str> = row.split_whitespace().collect();
    assert_eq!(cells[1..4], ["3", "0", "3"], "{row}");
    // The unit depends on how long the machine takes to run a process.
    assert!(matches!(cells[4..], [_, "ms" | "s", "±", _, "ms" | "s"]), "{row}");
}

#[test]
fn until_fail_stops_and_resume_runs_the_remaining_seeds() {
    let sandbox = Sandbox::new();
    let command = ["--", "sh", "-c", "echo {seed} >> log; test {seed} -ne 2"];
    let with = |args: &[&str]| {
        sandbox.soak(&[&["-n", "6", "-j", "1", "--json", "r.json"], args, &command].concat())
    };
    let output = with(&["--until-fail"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output.stdout).contains("3 runs, 1 failed"), "{}", text(&output.stdout));
    assert_eq!(sandbox.json("r.json")["end"], "failed");
    let refused = with(&[]);
    assert_eq!(refused.status.code(), Some(2), "the directory already contains a soak");
    assert!(text(&refused.stderr).contains("--resume"));
    let output = with(&["--resume"]);
    assert_eq!(output.status.code(), Some(1), "the earlier failure still counts");
    assert!(text(&output.stdout).contains("6 runs, 1 failed"), "{}", text(&output.stdout));
    let log = fs::read_to_string(sandbox.path("log")).unwrap();
    assert_eq!(log.split_whitespace().collect::<Vec<_>>(), ["0", "1", "2", "3", "4", "5"]);
    let other = sandbox.soak(&["--resume", "--", "false"]);
    assert_eq!(other.status.code(), Some(2), "another command");
}

#[test]
fn no_run_starts_after_the_time_limit() {
    let sandbox = Sandbox::new();
    let began = Instant::now();
    let args = ["-n", "1000", "-j", "2", "--max-time", "1s", "--", "sleep", "0.1"];
    let output = sandbox.soak(&args);
    assert!(output.status.success());
    assert!(text(&output.stdout).contains("reached the time limit"), "{}", text(&output.stdout));
    assert!(
        began.elapsed() < Duration::from_secs(30) && sandbox.runs() < 100,
        "{}",
        sandbox.runs()
    );
}

/// Returns whether the process is alive and not a zombie.
fn is_running(pid: &str) -> bool {
    let listed = Command::new("ps").args(["-o", "stat=", "-p", pid.trim()]).output().unwrap();
    let state = String::from_utf8_lossy(&listed.stdout).trim().to_owned();
    !state.is_empty() && !state.starts_with('Z')
}

fn wait_until(what: &str, is: impl Fn() -> bool) {
    assert!(holds_within(Duration::from_secs(20), is), "{what}");
}

#[test]
fn a_run_that_takes_too_long_is_killed_with_everything_it_started() {
    let sandbox = Sandbox::new();
    let hang = "sleep 1000 & echo $! > pid; wait";
    let output = sandbox.soak(&["-n", "1", "--timeout", "1s", "--", "sh", "-c", hang]);
    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output.stderr).contains("killed after 1 s"), "{}", text(&output.stderr));
    let pid = sandbox.pid();
    assert!(pid.ends_with('\n'), "the run started its child");
    wait_until("the run's child was not killed", || !is_running(&pid));
}

/// Sends SIGINT, as Ctrl-C does.
fn interrupt(child: &Child) {
    let id = child.id().to_string();
    assert!(Command::new("kill").args(["-INT", &id]).status().unwrap().success());
}

fn captured(child: &mut Child) -> (String, Option<i32>) {
    let mut out = String::new();
    child.stdout.take().unwrap().read_to_string(&mut out).unwrap();
    (out, child.wait().unwrap().code())
}

#[test]
fn ctrl_c_prints_a_summary_and_resume_repeats_the_interrupted_run() {
    let sandbox = Sandbox::new();
    let command =
        ["--", "sh", "-c", "[ {seed} -lt 2 ] || [ -e go ] || { echo $$ > pid; sleep 1000; }"];
    let args = [&["-n", "4", "-j", "1"], &command[..]].concat();
    let mut child =
        sandbox.command(&args).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    wait_until("the third run did not start", || sandbox.pid().ends_with('\n'));
    interrupt(&child);
    let (out, code) = captured(&mut child);
    assert_eq!(code, Some(130), "{out}");
    assert!(out.contains("2 runs, 0 failed") && out.contains("stopped by a signal"), "{out}");
    assert_eq!(sandbox.runs(), 2);
    wait_until("the run was not killed", || !is_running(&sandbox.pid()));
    fs::write(sandbox.path("go"), "").unwrap();
    let output = sandbox.soak(&[&["--resume"], &args[..]].concat());
    assert!(output.status.success(), "{}", text(&output.stderr));
    assert!(text(&output.stdout).contains("4 runs, 0 failed"), "{}", text(&output.stdout));
}

#[test]
fn a_second_ctrl_c_exits_immediately_and_leaves_no_child_process() {
    let sandbox = Sandbox::new();
    let hang = "sleep 1000 & echo $! > pid; wait";
    let args = ["-n", "1", "--", "sh", "-c", hang];
    let mut child = sandbox.hang(&args);
    for _ in 0..2 {
        interrupt(&child);
    }
    assert_eq!(child.wait().unwrap().code(), Some(130));
    wait_until("the run outlived the soak", || !is_running(&sandbox.pid()));
}

#[test]
fn a_soak_locks_its_journal_and_can_be_resumed_after_a_kill() {
    let sandbox = Sandbox::new();
    let hang = "[ {seed} -lt 3 ] || [ -e go ] || { echo $$ > pid; exec sleep 1000; }";
    let script = format!("echo {{seed}} >> log; {hang}");
    let args = ["-n", "6", "-j", "1", "--", "sh", "-c", &script];
    let mut child = sandbox.hang(&args);
    let journal = || fs::read_to_string(sandbox.path("soak/journal.ndjson")).unwrap_or_default();
    let beside = sandbox.soak(&[&["--resume"], &args[..]].concat());
    assert_eq!(beside.status.code(), Some(2));
    assert!(text(&beside.stderr).contains("another soak is running"), "{}", text(&beside.stderr));
    // Simulate a SIGKILL in the middle of writing a journal line.
    child.kill().unwrap();
    child.wait().unwrap();
    wait_until("the run outlived the soak", || !is_running(&sandbox.pid()));
    fs::write(sandbox.path("soak/journal.ndjson"), journal() + "{\"test\":0,\"se").unwrap();
    fs::write(sandbox.path("go"), "").unwrap();
    let output = sandbox.soak(&[&["--resume"], &args[..]].concat());
    assert!(output.status.success(), "{}", text(&output.stderr));
    assert!(text(&output.stdout).contains("6 runs, 0 failed"), "{}", text(&output.stdout));
    let log = fs::read_to_string(sandbox.path("log")).unwrap();
    assert_eq!(log.split_whitespace().collect::<Vec<_>>(), ["0", "1", "2", "3", "3", "4", "5"]);
    assert_eq!(journal().lines().count(), 7, "the header and one line per run");
}

#[test]
fn suite_tests_are_listed_by_the_binary_and_must_report_a_pass() {
    let sandbox = Sandbox::new();
    let binary = sandbox.script(
        "cluster",
        "if [ \"$1\" = --list ]; then\n\
         echo 'suites::mit_2c::test_figure_8_2c: test'\n\
         echo 'suites::mit_2c::test_figure_8_unreliable_2c: test'\n\
         echo 'suites::mit_2a::test_re_election_2a: test'\n\
         echo 'suites::real::service::test_server_client: test'\n\
         echo 'suites::table::the_table: test'\nexit 0; fi\n\
         [ \"$1\" = --exact ] || exit 1\n\
         [ \"$HARDLOG_SUITES_SEEDS\" = 1..2 ] && exit 0\n\
         echo 'test result: ok. 1 passed; 0 failed'\n",
    );
    let args = ["suites", "Figure8", "-n", "3", "-j", "1", "--binary", &binary];
    let output = sandbox.soak(&args);
    let (out, err) = (text(&output.stdout), text(&output.stderr));
    assert_eq!(output.status.code(), Some(1), "{out}{err}");
    assert!(out.contains("6 runs, 2 failed"), "two tests have that in their name: {out}");
    assert!(err.contains("the output lacks \"test result: ok. 1 passed\""), "{err}");
    let replay = "HARDLOG_SUITES_SEEDS=1..2 cargo test -p hardlog-raft --test cluster -- \
                  --exact suites::mit_2c::test_figure_8_2c --include-ignored";
    assert!(err.contains(replay), "{err}");
    assert!(!out.contains("re_election") && !out.contains("table"), "{out}");
    let none = sandbox.soak(&["suites", "NoSuchTest", "-o", "other", "--binary", &binary]);
    assert_eq!(none.status.code(), Some(1));
    assert!(!Path::new(&sandbox.path("other/journal.ndjson")).exists());
}

#[test]
fn a_command_that_cannot_start_aborts_the_soak() {
    let sandbox = Sandbox::new();
    let output = sandbox.soak(&["-n", "3", "--", "/no/such/program"]);
    assert_eq!(output.status.code(), Some(2));
    assert!(text(&output.stderr).contains("/no/such/program"), "{}", text(&output.stderr));
}
