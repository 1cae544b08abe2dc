//! Tests `raft-lab play --real` with piped scripts that kill, suspend and disconnect nodes and
//! corrupt their files. Also checks that no node process survives, however the program exits.

use std::{
    fs,
    io::{self, BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Child, ChildStdout, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use hardlog_effort::{holds_within, skipped};
use tempfile::TempDir;

use crate::stdout_of;

/// The timeout for asynchronous conditions.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the path of hardlog-kv, which exists if the entire workspace was built. If it is
/// missing, prints a notice and returns `None`, or panics if `HARDLOG_REQUIRE_PROGRAMS` is set.
fn server() -> Option<PathBuf> {
    let own = Path::new(env!("CARGO_BIN_EXE_raft-lab"));
    let server = own.parent().unwrap().join("hardlog-kv");
    if server.is_file() {
        return Some(server);
    }
    skipped("hardlog-kv (`cargo build -p hardlog-kv` builds it)");
    None
}

/// Starts `play --real` with `dir` as both its working and its temporary directory.
fn spawn_play(server: &Path, dir: &Path, args: &[&str]) -> Child {
    let mut command = Command::new(env!("CARGO_BIN_EXE_raft-lab"));
    command.args(["play", "--real", "--binary"]).arg(server).args(args);
    command.env("TMPDIR", dir).current_dir(dir);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.spawn().unwrap()
}

/// Returns the command lines of the server processes that mention `dir`.
fn processes(dir: &Path) -> Vec<String> {
    let name = dir.to_str().unwrap();
    let listed = Command::new("ps").args(["axww", "-o", "args="]).output().unwrap();
    let lines = String::from_utf8_lossy(&listed.stdout).into_owned();
    let named = lines.lines().filter(|line| line.contains(name) && line.contains("serve"));
    named.map(str::to_owned).collect()
}

/// Sends a command and returns the output up to the line that contains `wanted`.
fn ask(child: &mut Child, from: &mut BufReader<ChildStdout>, line: &str, wanted: &str) -> String {
    writeln!(child.stdin.as_mut().unwrap(), "{line}").unwrap();
    let mut read = String::new();
    while !read.contains(wanted) {
        assert_ne!(from.read_line(&mut read).unwrap(), 0, "no {wanted:?} in {read}");
    }
    read
}

/// Waits until the three members are a leader and two followers with the same term, log and commit
/// index, so that any two of them can elect a leader. Returns the term.
fn settle(child: &mut Child, from: &mut BufReader<ChildStdout>) -> String {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let table = ask(child, from, "state\n# done", "# done");
        let members = table.lines().filter(|row| !row.contains("not a member"));
        let rows = members.filter_map(|row| row.trim_start().strip_prefix("node "));
        let rows: Vec<Vec<_>> = rows.map(|row| row.split_whitespace().collect()).collect();
        let count = |role: &str| rows.iter().filter(|row| row[1] == role).count();
        let agree = rows.iter().all(|row| row.get(2..5) == rows[0].get(2..5));
        if agree && count("leader") == 1 && count("follower") == 2 {
            return rows[0][2].to_owned();
        }
        assert!(Instant::now() < deadline, "the members do not agree: {table}");
        thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn real_nodes_recover_from_kills_torn_writes_partitions_and_removal() {
    let Some(server) = server() else { return };
    let dir = TempDir::new_in(hardlog_effort::low_latency_temp_dir()).unwrap();
    let mut child = spawn_play(&server, dir.path(), &["--dir", "cluster"]);
    let mut from = BufReader::new(child.stdout.take().unwrap());
    let mut text = String::new();
    let mut run = |script: &str| {
        text += &ask(&mut child, &mut from, &format!("{script}\n# done"), "# done");
        assert!(!text.contains("\nerror: "), "{text}");
        settle(&mut child, &mut from)
    };
    // A split vote makes the first leader's term greater than 1.
    let second_entry = format!(" 2:t{} ", run("pace 0\ncreate 3"));
    run("# a remark\nset colour green\nname old leader\ncrash old\n\
         expect old role down\nfails get colour old\nget colour\nrestart old");
    // `get` waits for the election, which the restarted node could otherwise win.
    run("name rotten leader\nset a 1\nrot rotten 2\nget a\nrestart rotten");
    run("expect rotten role follower\nremove rotten\nadd");
    // Peers reject a node that loses a synced rollback counter. Node 4 has just written its first
    // one, and writes the next ten seconds later.
    run("expect 4 role follower\ntransfer 4");
    run("name torn leader\nset b 2\nwait 300ms");
    run("tear torn\nexpect torn role down\n\
         restart torn\nexpect torn verdict unproven-tail\nexpect value a 1");
    run("name cut leader\ndisconnect cut\nset c 3\nreconnect cut");
    run("name still leader\nhang still\nset d 4\nresume still");
    let script = "\
        expect value b 2\ntransfer 4\nexpect leader 4\n\
        fails fill 4\nfails power 4\nfails create 3\nfails rot old 999\n\
        state\nlog\nw run.html\nw run.ndjson\nstop\n";
    child.stdin.take().unwrap().write_all(script.as_bytes()).unwrap();
    text += &io::read_to_string(from).unwrap();
    let output = child.wait_with_output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{text}{error}");
    for expected in [
        "colour = green\n",
        "DAMAGED: log 1..",
        " was removed\n",
        "node 4 is a voter\n",
        "bytes of its last write were zeroed in",
        "HEALS ON OPEN: log 1..",
        "node 4 is the leader\n",
        "`fill` needs the simulator",
        "`power` needs the simulator",
        "suspended",
        "disconnected",
        "1 entries faulty",
        &second_entry,
    ] {
        assert!(text.contains(expected), "{expected:?} in {text}{error}");
    }
    assert_eq!(processes(dir.path()), Vec::<String>::new());
    // The timeline and the trace contain the merged events of all processes.
    assert!(fs::read_to_string(dir.path().join("run.html")).unwrap().contains("unproven-tail"));
    let trace = dir.path().join("run.ndjson");
    let written = fs::read_to_string(&trace).unwrap();
    for what in ["crash", "rot", "tear", "disconnect", "hang"] {
        assert!(written.contains(&format!("\"what\":\"{what}\"")), "{what}");
    }
    assert!(written.contains("a remark") && written.contains("\"e\":\"call\""));
    assert!(stdout_of(&["columns", trace.to_str().unwrap()]).contains("its process"));
}

#[test]
fn a_cluster_resumes_from_its_directory() {
    let Some(server) = server() else { return };
    let dir = TempDir::new_in(hardlog_effort::low_latency_temp_dir()).unwrap();
    for script in ["create 1\nset a 1\nadd\n", "create 2\nget a\nexpect 2 verdict clean-end\n"] {
        let mut child = spawn_play(&server, dir.path(), &["--dir", "cluster"]);
        child.stdin.take().unwrap().write_all(script.as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(output.status.success(), "{text}");
        assert!(text.contains("a = 1\n"), "{text}");
    }
}

/// One node is suspended when Ctrl-C arrives, so it cannot exit by itself.
#[test]
fn ctrl_c_kills_all_nodes_and_removes_the_temporary_directory() {
    let Some(server) = server() else { return };
    let dir = TempDir::new_in(hardlog_effort::low_latency_temp_dir()).unwrap();
    let mut child = spawn_play(&server, dir.path(), &[]);
    let mut from = BufReader::new(child.stdout.take().unwrap());
    ask(&mut child, &mut from, "create 2", "node 2");
    ask(&mut child, &mut from, "hang 2", "suspended");
    assert_eq!(processes(dir.path()).len(), 2);
    let number = child.id().to_string();
    // Keep standard input open, because end of input would also end the program.
    let _input = child.stdin.take();
    assert!(Command::new("kill").args(["-INT", &number]).status().unwrap().success());
    assert_eq!(child.wait().unwrap().code(), Some(130));
    assert_eq!(processes(dir.path()), Vec::<String>::new());
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn nodes_exit_when_raft_lab_is_killed() {
    let Some(server) = server() else { return };
    let dir = TempDir::new_in(hardlog_effort::low_latency_temp_dir()).unwrap();
    let mut child = spawn_play(&server, dir.path(), &[]);
    let mut from = BufReader::new(child.stdout.take().unwrap());
    ask(&mut child, &mut from, "create 1", "node 1");
    assert_eq!(processes(dir.path()).len(), 1);
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(holds_within(TIMEOUT, || processes(dir.path()).is_empty()), "the node still runs");
}

#[test]
fn startup_failures_report_the_reason() {
    let dir = TempDir::new_in(hardlog_effort::low_latency_temp_dir()).unwrap();
    let play = |args: &[&str], script: &str| {
        let mut child = spawn_play(Path::new("/nowhere/kv"), dir.path(), args);
        child.stdin.take().unwrap().write_all(script.as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        (output.status.code(), text + &String::from_utf8(output.stderr).unwrap())
    };
    let (code, text) = play(&[], "create 3\ncreate 3 classic\nset a 1\nhelp\n");
    assert_eq!(code, Some(1), "{text}");
    for expected in ["executable /nowhere/kv", "`classic` needs the simulator", "no cluster yet"] {
        assert!(text.contains(expected), "{expected:?} in {text}");
    }
    let (code, text) = play(&["--tui"], "");
    assert!(code == Some(2) && text.contains("--tui requires a terminal"), "{text}");
    assert_eq!(play(&["--seed", "3"], "").0, Some(2));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}
