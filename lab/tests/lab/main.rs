//! End-to-end tests that run the `raft-lab` binary and check its output and exit code.

#![expect(clippy::unwrap_used, reason = "a panic is how a test reports failure")]

mod browser;
mod cluster;
mod columns;
mod play;
mod real;
mod soak;
mod timeline;
mod tour;

use std::{
    path::PathBuf,
    process::{Command, Output},
};

/// Returns the path of a sample log.
fn sample(name: &str) -> String {
    let dir = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/samples");
    dir.join(name).to_str().unwrap().to_owned()
}

/// Runs the program without colour or a pager, with a width of 100 columns.
fn lab(args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_raft-lab"));
    for name in ["NO_COLOR", "CLICOLOR_FORCE", "COLORTERM", "PAGER"] {
        command.env_remove(name);
    }
    command.env("COLUMNS", "100").args(args).output().unwrap()
}

/// Runs the program, asserts that it succeeds, and returns its standard output.
fn stdout_of(args: &[&str]) -> String {
    let output = lab(args);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{args:?}: {error}");
    String::from_utf8(output.stdout).unwrap()
}
