//! The program as it is run: exit codes, samples of its output, live logs, and rubbish.
//!
//! Directories are made by the engine on the simulated disk, so that they come out the same each
//! time, and are then laid on the real one.

mod codes;
mod directories;
mod dumping;
mod exits;
mod fixtures;
mod forge;
mod groups;
mod live;
mod lone;
mod moving;
mod openraft;
mod repair;
mod rubbish;
mod samples;
mod schema;
mod snapshot;

// These need a shell and symlinks.
#[cfg(unix)]
mod bundle;
#[cfg(unix)]
mod meta;
#[cfg(unix)]
mod near;
#[cfg(unix)]
mod places;

// These need what only Linux has: `/proc`, `ulimit -v`, `setsid --ctty`.
#[cfg(target_os = "linux")]
mod hostile;
#[cfg(target_os = "linux")]
mod online_backup;
#[cfg(target_os = "linux")]
mod sessions;
#[cfg(target_os = "linux")]
mod siege;
#[cfg(target_os = "linux")]
mod terminal;

use std::{
    path::Path,
    process::{Command, Output},
    sync::Mutex,
};

/// Whoever writes a page anew holds this.
static PAGES: Mutex<()> = Mutex::new(());

/// The program.
const TOOL: &str = env!("CARGO_BIN_EXE_wal-tool");

/// Runs the tool in `dir`; the arguments are split at spaces. What it prints for programs is held
/// against the tool's own schema.
fn tool(dir: &Path, arguments: &str) -> Output {
    let output = run(dir, arguments);
    schema::hold(arguments, &output.stdout);
    output
}

/// Called as one that is installed: commands that it prints begin with that name.
#[cfg(unix)]
fn installed() -> Command {
    let mut command = Command::new(TOOL);
    std::os::unix::process::CommandExt::arg0(&mut command, "wal-tool");
    command
}

#[cfg(windows)]
fn installed() -> Command {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let own = Path::new(TOOL).parent().expect("a directory").to_path_buf();
    let all = std::iter::once(own).chain(std::env::split_paths(&path));
    let mut command = Command::new("wal-tool");
    command.env("PATH", std::env::join_paths(all).expect("a path"));
    command
}

fn run(dir: &Path, arguments: &str) -> Output {
    installed()
        .args(arguments.split_whitespace())
        .current_dir(dir)
        .env_remove("CLICOLOR_FORCE")
        .env("NO_COLOR", "1")
        .output()
        .expect("the tool runs")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("text")
}

fn code(output: &Output) -> i32 {
    output.status.code().unwrap_or_else(|| panic!("killed by a signal: {output:?}"))
}
