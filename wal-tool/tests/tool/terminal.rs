//! Interactive behaviour: confirmation prompts, Ctrl-C, progress bars, colour and line width.
//!
//! The tests use a pseudo-terminal. `setsid --ctty` makes it the tool's controlling terminal, so
//! that a typed Ctrl-C is delivered as SIGINT.

use std::{
    fs::{self, File, OpenOptions},
    io::{Read, Write},
    path::Path,
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use hardlog_effort::{
    files::{list, names, tree},
    holds_within, poll,
};
use rustix::{
    pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt},
    termios::{Winsize, tcsetwinsize},
};

use crate::{TOOL, directories as logs, text, tool};

/// The time after which the tool is considered to hang.
const LONG: Duration = Duration::from_secs(60);
const CTRL_C: &str = "\x03";

/// The tool, running on its own pseudo-terminal.
pub(crate) struct Terminal {
    child: Child,
    master: File,
    captured: Arc<Mutex<Vec<u8>>>,
    reader: JoinHandle<()>,
}

impl Terminal {
    fn new(dir: &Path, arguments: &str) -> Self {
        Self::with(dir, arguments, |_| {})
    }

    pub(crate) fn with(dir: &Path, arguments: &str, change: impl FnOnce(&mut Command)) -> Self {
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let master = openpt(flags).expect("open a pseudo-terminal");
        grantpt(&master).expect("grant access to the terminal");
        unlockpt(&master).expect("unlock the terminal");
        let size = Winsize { ws_row: 24, ws_col: 80, ws_xpixel: 0, ws_ypixel: 0 };
        tcsetwinsize(&master, size).expect("set the terminal size");
        let name = ptsname(&master, Vec::new())
            .expect("get the terminal's name")
            .into_string()
            .expect("convert to UTF-8");
        let slave = || {
            Stdio::from(
                OpenOptions::new().read(true).write(true).open(&name).expect("open the terminal"),
            )
        };
        let mut command = Command::new("setsid");
        // Invoke the tool by name, as if it were installed.
        let programs = Path::new(TOOL).parent().expect("the path has a parent").display();
        let path = std::env::var("PATH").unwrap_or_default();
        command.env("PATH", format!("{programs}:{path}"));
        command.arg("--ctty").arg("wal-tool");
        command.args(arguments.split_whitespace()).current_dir(dir);
        command.env("TERM", "xterm").env_remove("NO_COLOR").env_remove("CLICOLOR_FORCE");
        command.stdin(slave()).stdout(slave()).stderr(slave());
        change(&mut command);
        let child = command.spawn().expect("there is setsid");
        // Close this process's descriptors for the slave side, which `command` holds.
        drop(command);
        let master = File::from(master);
        let captured = Arc::new(Mutex::new(Vec::new()));
        let reader = thread::spawn({
            let (mut from, captured) =
                (master.try_clone().expect("clone the handle"), Arc::clone(&captured));
            move || {
                let mut buffer = [0; 4096];
                // On Linux, the read fails with EIO once the slave side is closed.
                while let Ok(n @ 1..) = from.read(&mut buffer) {
                    captured.lock().expect("take the lock").extend_from_slice(&buffer[..n]);
                }
            }
        });
        Self { child, master, captured, reader }
    }

    fn screen(&self) -> String {
        String::from_utf8_lossy(&self.captured.lock().expect("take the lock")).into_owned()
    }

    /// Waits until `words` are on the screen.
    pub(crate) fn wait_for(&self, words: &str) {
        let is_shown = holds_within(LONG, || self.screen().contains(words));
        assert!(is_shown, "no {words:?} on the screen: {}", self.screen());
    }

    pub(crate) fn type_in(&mut self, keys: &str) {
        self.master.write_all(keys.as_bytes()).expect("write the bytes");
    }

    /// Waits for the tool to exit, and returns its exit code and all output.
    pub(crate) fn end(mut self) -> (i32, String) {
        let Some(status) = poll(LONG, || self.child.try_wait().expect("wait for the process"))
        else {
            self.child.kill().expect("kill the child process");
            panic!("the tool did not exit: {}", self.screen());
        };
        self.reader.join().expect("join the reader thread");
        let code = status.code().unwrap_or_else(|| panic!("killed by a signal: {status}"));
        (code, String::from_utf8_lossy(&self.captured.lock().expect("take the lock")).into_owned())
    }
}

/// Returns everything below `dir`, except for the lock file.
fn file_contents(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    tree(dir).into_iter().filter(|(path, _)| path.is_file() && !path.ends_with("LOCK")).collect()
}

#[test]
fn a_plan_is_applied_only_if_the_answer_is_yes() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    logs::write_to(&logs::torn(), &home.path().join("n1"));
    let before = file_contents(&home.path().join("n1"));
    for answer in ["no\n", "\n", "y\n", "\x04"] {
        let mut terminal = Terminal::new(home.path(), "repair n1 --apply");
        terminal.wait_for("Type yes:");
        terminal.type_in(answer);
        let (code, screen) = terminal.end();
        assert_eq!(code, 6, "{answer:?}: {screen}");
        assert!(screen.contains("nothing was changed"), "{screen}");
        assert_eq!(file_contents(&home.path().join("n1")), before, "{answer:?}");
    }
    let mut terminal = Terminal::new(home.path(), "repair n1 --apply");
    terminal.wait_for("Type yes:");
    terminal.type_in("yes\n");
    let (code, screen) = terminal.end();
    assert_eq!(code, 0, "{screen}");
    assert!(screen.contains("after full verification"), "{screen}");
    assert_eq!(crate::code(&tool(home.path(), "verify n1")), 0);
}

#[test]
fn apply_without_a_terminal_requires_a_digest() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    logs::write_to(&logs::torn(), &home.path().join("n1"));
    // A terminal on standard input is not enough, because the prompt goes to standard error.
    let quiet = |command: &mut Command| {
        command.stderr(Stdio::null());
    };
    let (code, screen) = Terminal::with(home.path(), "repair n1 --apply", quiet).end();
    assert_eq!((code, screen.contains("Type yes")), (6, false), "{screen}");
    assert_eq!(crate::code(&tool(home.path(), "repair n1 --apply")), 6);
    assert_eq!(crate::code(&tool(home.path(), "repair n1 --apply --yes")), 6);
    // JSON output also requires a digest, even with `--yes`.
    for arguments in ["repair n1 --apply --json", "repair n1 --apply --json --yes"] {
        let (code, screen) = Terminal::new(home.path(), arguments).end();
        assert_eq!((code, screen.contains("Type yes")), (6, false), "{screen}");
    }
    let (code, screen) = Terminal::new(home.path(), "repair n1 --apply --yes").end();
    assert_eq!((code, screen.contains("Type yes")), (0, false), "{screen}");
}

#[test]
fn a_refused_plan_is_shown_without_a_prompt() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    logs::write_to(&logs::bad_payload(), &home.path().join("n1"));
    let before = file_contents(&home.path().join("n1"));
    for loss in ["", "--accept-loss 200..599", "--yes"] {
        let (code, screen) = Terminal::new(home.path(), &format!("repair n1 --apply {loss}")).end();
        assert_eq!((code, screen.contains("Type yes")), (6, false), "{loss}: {screen}");
        assert!(screen.contains("--accept-loss 200..600"), "{loss}: {screen}");
        assert_eq!(file_contents(&home.path().join("n1")), before, "{loss}");
    }
}

#[test]
fn ctrl_c_at_the_prompt_changes_nothing() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    logs::write_to(&logs::bad_payload(), &home.path().join("n1"));
    let before = file_contents(&home.path().join("n1"));
    let mut terminal = Terminal::new(home.path(), "repair n1 --apply --accept-loss 200..600");
    terminal.wait_for("Type yes:");
    terminal.type_in(CTRL_C);
    let (code, screen) = terminal.end();
    assert_eq!(code, 130, "{screen}");
    assert_eq!(file_contents(&home.path().join("n1")), before);
    assert_eq!(list(home.path()).len(), 1, "a backup was started");
}

/// A second Ctrl-C aborts the repair, and running it again completes it.
#[test]
fn a_repair_aborted_by_a_second_ctrl_c_can_be_rerun() {
    let command = "repair n1 --apply --accept-loss 200..600 --yes";
    for at in (0..6_u64).step_by(hardlog_effort::budget(3, 1)) {
        let home = tempfile::tempdir().expect("create a temporary directory");
        logs::write_to(&logs::bad_payload(), &home.path().join("n1"));
        let mut terminal = Terminal::new(home.path(), command);
        terminal.wait_for("backup, repair");
        thread::sleep(Duration::from_millis(at * 3));
        terminal.type_in(CTRL_C);
        terminal.type_in(CTRL_C);
        let (code, screen) = terminal.end();
        assert!([130, 0, 1].contains(&code), "{at}: {code}: {screen}");
        // If the repair was aborted before it renamed the new segment, the rerun repeats all of it.
        // Otherwise at most the cleanup remains.
        let (code, screen) = Terminal::new(home.path(), command).end();
        let rest = Terminal::new(home.path(), "repair n1 --apply --yes");
        let (rest, more) = rest.end();
        assert!([0, 1, 6].contains(&code) && rest <= 1, "{at}: {code} {rest}: {screen}{more}");
        assert!(crate::code(&tool(home.path(), "verify n1")) <= 1, "{at}: {screen}{more}");
    }
}

/// Whenever Ctrl-C arrives, the plan is applied completely or not at all.
#[test]
fn ctrl_c_never_leaves_a_plan_partly_applied() {
    let (mut cut, mut done) = (0, 0);
    for at in (0..14_u64).step_by(hardlog_effort::budget(4, 1)) {
        let home = tempfile::tempdir().expect("create a temporary directory");
        let dir = home.path().join("n1");
        logs::write_to(&logs::bad_payload(), &dir);
        let before = file_contents(&dir);
        let mut terminal = Terminal::new(home.path(), "repair n1 --apply --accept-loss 200..600");
        terminal.wait_for("Type yes:");
        terminal.type_in("yes\n");
        // On a busy machine, every delay may end before the repair has begun. The last rounds
        // therefore wait for its first step, which creates the backup next to the log.
        let start = Instant::now();
        while at >= 12 && list(home.path()).len() == 1 {
            assert!(start.elapsed() < LONG, "no backup was started: {}", terminal.screen());
            thread::sleep(Duration::from_millis(1));
        }
        thread::sleep(Duration::from_micros(at * at * 300));
        terminal.type_in(CTRL_C);
        let (code, screen) = terminal.end();
        let verified = crate::code(&tool(home.path(), "verify n1"));
        if file_contents(&dir) == before {
            assert_eq!((code, verified), (130, 3), "{at}: {screen}");
            cut += 1;
        } else {
            // Exit code 1 is allowed, because the log records that entries may be lost.
            assert!(verified <= 1 && [0, 1, 130].contains(&code), "{at}: {code}: {screen}");
            assert!(list(&dir.join("quarantine")).len() > 4, "{at}");
            assert!(names(&dir.join("tmp")).iter().all(|name| name.starts_with("spare-")), "{at}");
            done += 1;
        }
    }
    assert!(done > 0, "{cut} repairs were cancelled and {done} completed");
}

#[test]
fn ctrl_c_removes_partial_output() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    logs::write_to(&logs::healthy(), &home.path().join("n1"));
    let lines = tool(home.path(), "export n1").stdout;
    // Start an import that blocks waiting for more input.
    let mut terminal = Terminal::new(home.path(), "import new");
    for line in text(&lines).lines().take(3) {
        // A terminal line holds at most 4095 bytes.
        if line.len() < 4000 {
            terminal.type_in(&format!("{line}\n"));
        }
    }
    // Until the log exists, its creation could make the directory again just before the exit.
    let segment = home.path().join("new.partial").join(hardlog::internal::layout::segment_name(1));
    assert!(holds_within(LONG, || segment.exists()), "{}", terminal.screen());
    terminal.type_in(CTRL_C);
    let (code, screen) = terminal.end();
    assert_eq!(code, 130, "{screen}");
    assert!(!home.path().join("new.partial").exists() && !home.path().join("new").exists());
    // A read-only command exits immediately.
    let mut terminal = Terminal::new(home.path(), "dump n1 --follow");
    terminal.wait_for("key-600");
    terminal.type_in(CTRL_C);
    assert_eq!(terminal.end().0, 130);
}

#[test]
fn progress_is_shown_on_a_terminal_and_nowhere_else() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    logs::write_to(&logs::healthy(), &home.path().join("n1"));
    let lines = tool(home.path(), "export n1").stdout;
    fs::write(home.path().join("n1.ndjson"), lines).expect("write the file");
    let commands = [
        "verify n1 --json",
        "ls n1",
        "backup n1 kept",
        "restore kept back",
        "import again n1.ndjson",
        "export n1 -o copy.ndjson",
        "repair n1",
        "recover n1 --output saved",
        "diff n1 again",
        "stats n1",
    ];
    for command in commands {
        let nowhere = |command: &mut Command| {
            command.stdout(Stdio::null());
        };
        let (code, screen) = Terminal::with(home.path(), command, nowhere).end();
        assert_eq!(code, 0, "{command}: {screen}");
        assert!(screen.contains(" % ") || screen.contains("wal-tool: "), "{command}: {screen:?}");
        assert!(
            !screen.contains("\x1b[1A"),
            "{command}: progress uses more than one line: {screen:?}"
        );
        // The progress bar is erased at the end.
        assert!(screen.trim_end().ends_with("\x1b[2K"), "{command}: {screen:?}");
    }
    for command in ["verify n1 --json", "stats n1"] {
        let output = tool(home.path(), command);
        assert!(output.stderr.is_empty(), "{command}: {output:?}");
        assert!(!text(&output.stdout).contains("\x1b"), "{command}");
    }
}

#[test]
fn terminal_output_is_coloured_and_fits_eighty_columns() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    logs::write_to(&logs::bad_payload(), &home.path().join("n1"));
    for (at, disk) in logs::cluster().iter().enumerate() {
        logs::write_to(disk, &home.path().join(format!("r{at}")));
    }
    let commands = [
        "verify n1",
        "status n1",
        "ls n1",
        "stats n1",
        "get n1 310 --value none",
        "explain all",
        "diff r0 r1 r2",
    ];
    for command in commands {
        let (_, screen) = Terminal::new(home.path(), command).end();
        let has_colour = screen.contains("\x1b[1m") || screen.contains("\x1b[2m");
        assert!(has_colour || command.starts_with("get"), "{command}: {screen:?}");
        for line in text(&tool(home.path(), command).stdout).lines() {
            assert!(line.chars().count() <= 80, "{command}: {line}");
        }
        let quiet = |command: &mut Command| {
            command.env("NO_COLOR", "1");
        };
        let (_, screen) = Terminal::with(home.path(), command, quiet).end();
        assert!(!screen.contains("\x1b[1m"), "{command}: {screen:?}");
    }
}
