//! Builds the test suite and simulator binaries with cargo.
//!
//! The build uses the hardlog checkout that contains the current directory, or else the checkout
//! that this program was built from, if it still exists.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use hardlog::internal::printable;
use serde_json::Value;

use crate::Failure;

/// The package that contains both binaries.
const PACKAGE: &str = "hardlog-raft";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// The Raft test suites in virtual time.
    Suites,
    /// The Raft test suites in real time.
    Real,
    /// The simulator.
    Sim,
    /// A custom command.
    Command,
}

/// Returns the package directory of the checkout that contains `from`.
fn enclosing_package(from: &Path) -> Option<PathBuf> {
    from.ancestors().map(|dir| dir.join("raft")).find(|dir| is_package(dir))
}

fn is_package(dir: &Path) -> bool {
    let manifest = fs::read_to_string(dir.join("Cargo.toml")).unwrap_or_default();
    manifest.lines().any(|line| line.trim() == format!("name = \"{PACKAGE}\""))
}

/// Returns the package directory, or `None` if no checkout is found.
pub(super) fn package() -> Option<PathBuf> {
    let here = env::current_dir().ok().and_then(|dir| enclosing_package(&dir));
    here.or_else(|| enclosing_package(Path::new(env!("CARGO_MANIFEST_DIR"))))
}

/// Returns the cargo arguments for `kind` and the name of the target that they build.
fn build_command(kind: Kind) -> (&'static [&'static str], &'static str) {
    match kind {
        Kind::Sim => (&["build", "-p", PACKAGE, "--profile", "ci", "--bin", "sim"], "sim"),
        Kind::Suites | Kind::Real | Kind::Command => (
            &["test", "-p", PACKAGE, "--profile", "ci", "--no-run", "--test", "cluster"],
            "cluster",
        ),
    }
}

/// Returns the error message for a missing checkout.
pub(super) fn missing_checkout_error(kind: Kind) -> String {
    let (cargo_args, _) = build_command(kind);
    let cargo_args = cargo_args.join(" ");
    format!(
        "cannot find a hardlog checkout to build the tests in: run this command inside a \
         checkout, or run `cargo {cargo_args}` there and pass the resulting binary with --binary"
    )
}

/// Builds the binary and returns the path that cargo reports for it.
pub(super) fn build(kind: Kind, package: Option<&Path>) -> Result<PathBuf, Failure> {
    let package = package.ok_or_else(|| Failure::Invalid(missing_checkout_error(kind)))?;
    let (cargo_args, name) = build_command(kind);
    let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    eprintln!("raft-lab: cargo {} in {}", cargo_args.join(" "), printable(package));
    let mut command = Command::new(cargo);
    command.args(cargo_args).args(["--message-format", "json-render-diagnostics"]);
    let output = command.current_dir(package).stderr(Stdio::inherit()).output();
    let output = output.map_err(|error| {
        Failure::Invalid(format!("cannot run cargo ({error}); install Rust or pass --binary"))
    })?;
    let messages = String::from_utf8_lossy(&output.stdout).into_owned();
    let found = messages.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let found = found.filter(|message| message["target"]["name"] == name);
    let mut path = found.filter_map(|message| Some(PathBuf::from(message["executable"].as_str()?)));
    match path.next_back() {
        Some(path) if output.status.success() => Ok(path),
        _ => Err(Failure::Invalid(format!("cargo failed to build {name}; see the errors above"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkout_is_found_from_anywhere_inside_it_and_nowhere_else() {
        let dir = tempfile::tempdir().unwrap();
        let (root, deep) = (dir.path().join("hardlog"), dir.path().join("hardlog/lab/src"));
        fs::create_dir_all(&deep).unwrap();
        fs::create_dir_all(root.join("raft")).unwrap();
        assert_eq!(enclosing_package(&deep), None, "a directory of that name is not enough");
        fs::write(root.join("raft/Cargo.toml"), "[package]\nname = \"another\"\n").unwrap();
        assert_eq!(enclosing_package(&deep), None, "a different package does not count");
        let manifest = format!("[package]\nname = \"{PACKAGE}\"\n");
        fs::write(root.join("raft/Cargo.toml"), manifest).unwrap();
        assert_eq!(enclosing_package(&deep), Some(root.join("raft")));
        assert_eq!(enclosing_package(&root), Some(root.join("raft")));
        assert_eq!(enclosing_package(dir.path()), None);
        assert!(package().is_some(), "these tests run in a checkout");
    }

    #[test]
    fn the_error_for_a_missing_checkout_suggests_a_next_step() {
        let Err(Failure::Invalid(why)) = build(Kind::Sim, None) else { panic!("nothing to build") };
        assert!(why.contains("`cargo build -p hardlog-raft --profile ci --bin sim`"), "{why}");
        assert!(why.contains("--binary"), "{why}");
    }
}
