//! End-to-end tests that run the wal-tool binary.
//!
//! Most logs are built on the simulated disk, which makes them deterministic, and then copied to
//! the real file system.

mod agreement;
mod codes;
mod copies;
mod directories;
mod drills;
mod dump;
mod exits;
mod fixtures;
mod follow;
mod forge;
mod groups;
mod keys;
mod live;
mod liveness;
mod modes;
mod openraft;
mod random_damage;
mod repair;
mod salvage;
mod samples;
mod schema;
mod single_file;
mod snapshot;
mod stored;
mod transfer;
mod values;

// These need a shell and symlinks.
#[cfg(unix)]
mod bundle;
#[cfg(unix)]
mod comparison;
#[cfg(unix)]
mod decoder;
#[cfg(unix)]
mod messages;
#[cfg(unix)]
mod meta;
#[cfg(unix)]
mod nearby;
#[cfg(unix)]
mod only_copy;
#[cfg(unix)]
mod output_paths;

// These need Linux features: `/proc`, `ulimit -v`, `setpriv` and `setsid --ctty`.
#[cfg(target_os = "linux")]
mod killed;
#[cfg(target_os = "linux")]
mod malformed;
#[cfg(target_os = "linux")]
mod online_backup;
#[cfg(target_os = "linux")]
mod owners;
#[cfg(target_os = "linux")]
mod page_cache;
#[cfg(target_os = "linux")]
mod random_directories;
#[cfg(target_os = "linux")]
mod rules;
#[cfg(target_os = "linux")]
mod sessions;
#[cfg(target_os = "linux")]
mod terminal;

use std::{
    path::Path,
    process::{Command, Output},
    sync::Mutex,
};

/// Held while reading or regenerating the documentation pages.
static PAGES: Mutex<()> = Mutex::new(());

/// The pages whose example sessions are tested, relative to this crate.
const PAGE_PATHS: [&str; 3] = ["../README.md", "../docs/wal-tool.md", "../docs/recovery.md"];

/// Path of the binary under test.
const TOOL: &str = env!("CARGO_BIN_EXE_wal-tool");

/// Runs the tool in `dir`, splitting `arguments` at whitespace. Validates any JSON output against
/// the tool's schema.
fn tool(dir: &Path, arguments: &str) -> Output {
    let output = run(dir, arguments);
    schema::validate_output(arguments, &output.stdout);
    output
}

/// Invokes the tool as `wal-tool`, so that suggested commands start with that name.
#[cfg(unix)]
fn installed() -> Command {
    let mut command = Command::new(TOOL);
    std::os::unix::process::CommandExt::arg0(&mut command, "wal-tool");
    command
}

#[cfg(windows)]
fn installed() -> Command {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let own = Path::new(TOOL).parent().expect("the path has a parent").to_path_buf();
    let all = std::iter::once(own).chain(std::env::split_paths(&path));
    let mut command = Command::new("wal-tool");
    command.env("PATH", std::env::join_paths(all).expect("join the PATH entries"));
    command
}

fn run(dir: &Path, arguments: &str) -> Output {
    installed()
        .args(arguments.split_whitespace())
        .current_dir(dir)
        .env_remove("CLICOLOR_FORCE")
        .env_remove("HARDLOG_KEY_FILE")
        .env("NO_COLOR", "1")
        .output()
        .expect("the tool runs")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("convert to UTF-8")
}

fn code(output: &Output) -> i32 {
    output.status.code().unwrap_or_else(|| panic!("killed by a signal: {output:?}"))
}
