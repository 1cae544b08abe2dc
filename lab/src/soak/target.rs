//! Defines the tests of a soak, and builds the process and the replay command for each run.
//!
//! The `build` module provides the suite and simulator binaries. The suite binary lists its tests.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

use hardlog::internal::shell_word;
use serde_json::{Value, json};

use super::{
    Args,
    build::{Kind, build, package},
    text::file_name,
};
use crate::Failure;

/// The program that a soak runs, and its tests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Target {
    kind: Kind,
    /// The working directory of each run.
    dir: PathBuf,
    /// The binary, or a custom command with its arguments before substitution.
    program: Vec<String>,
    tests: Vec<String>,
}

/// The test that runs all suites in real time.
const REAL: &str = "suites::real::the_suites_pass_in_real_time";
/// The test name that stands for all real-time suites.
const ALL: &str = "all";

/// The specification of one run's process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Process {
    pub(super) argv: Vec<String>,
    pub(super) vars: Vec<(&'static str, String)>,
    /// Text that the output must contain for the run to pass.
    pub(super) required_output: Option<&'static str>,
}

impl Target {
    /// Resolves the target from the arguments, building its binary if necessary.
    pub(super) fn of(args: &Args) -> Result<Self, Failure> {
        if !args.command.is_empty() {
            if let Some(word) = args.what.first() {
                return Err(Failure::Invalid(format!("cannot combine {word:?} with a command")));
            }
            return Self::of_command(&args.command, &args.tests);
        }
        let (what, names) = args.what.split_first().ok_or_else(|| {
            Failure::Invalid("specify suites, real, sim, or a command after --".to_owned())
        })?;
        let binary = args.binary.as_deref();
        match what.as_str() {
            "suites" => Self::of_suites(binary, names),
            "real" => {
                let tests = if names.is_empty() { vec![ALL.to_owned()] } else { names.to_vec() };
                Self::built(Kind::Real, binary, tests)
            }
            "sim" if names.is_empty() => Self::built(Kind::Sim, binary, vec!["sim".to_owned()]),
            other => Err(Failure::Invalid(format!(
                "invalid target {other:?}: use suites, real, sim (without names), or \
                 a command after --"
            ))),
        }
    }

    fn of_command(command: &[String], tests: &[String]) -> Result<Self, Failure> {
        let named = command.iter().any(|word| word.contains("{test}"));
        if named && tests.is_empty() {
            return Err(Failure::Invalid("{test} requires at least one --test NAME".to_owned()));
        }
        let first = command.first().map_or("command", |word| {
            Path::new(word).file_name().and_then(|name| name.to_str()).unwrap_or(word)
        });
        let tests = if tests.is_empty() { vec![first.to_owned()] } else { tests.to_vec() };
        let dir = env::current_dir()?;
        Ok(Self { kind: Kind::Command, dir, program: command.to_vec(), tests })
    }

    fn built(kind: Kind, binary: Option<&Path>, tests: Vec<String>) -> Result<Self, Failure> {
        let package = package();
        let binary = match binary {
            Some(binary) => binary.to_path_buf(),
            None => build(kind, package.as_deref())?,
        };
        let binary = fs::canonicalize(&binary)
            .map_err(|error| Failure::Invalid(format!("{}: {error}", binary.display())))?;
        let dir = package.map_or_else(env::current_dir, Ok)?;
        Ok(Self { kind, dir, program: vec![binary.to_string_lossy().into_owned()], tests })
    }

    fn of_suites(binary: Option<&Path>, names: &[String]) -> Result<Self, Failure> {
        let mut target = Self::built(Kind::Suites, binary, Vec::new())?;
        let output = Command::new(&target.program[0]).arg("--list").output();
        let output =
            output.map_err(|error| Failure::Invalid(format!("{}: {error}", target.program[0])))?;
        let listed = String::from_utf8_lossy(&output.stdout).into_owned();
        let tests = listed.lines().filter_map(|line| line.strip_suffix(": test"));
        // Only suite cases are named `test_*`. This excludes the tests of the harness itself.
        let tests = tests.filter(|test| test.starts_with("suites::") && test.contains("::test_"));
        let tests = tests.filter(|test| !test.starts_with("suites::real::"));
        let asked = |test: &&str| {
            let test = normalized(test);
            names.is_empty() || names.iter().any(|name| test.contains(&normalized(name)))
        };
        target.tests = tests.filter(asked).map(str::to_owned).collect();
        if target.tests.is_empty() {
            return Err(Failure::Unsuccessful("no suite test matches the given names".to_owned()));
        }
        Ok(target)
    }

    /// Returns the test names.
    pub(super) fn names(&self) -> Vec<String> {
        self.tests.clone()
    }

    /// Returns the name of the test with the given index.
    pub(super) fn name(&self, test: usize) -> &str {
        self.tests.get(test).map_or("?", String::as_str)
    }

    /// Returns the name of the directory for a run's artifacts.
    pub(super) fn file_name(&self, test: usize, seed: u64) -> String {
        format!("{}-seed-{seed}", file_name(self.name(test)))
    }

    /// Returns the working directory of each run.
    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Describes the target for the journal. A soak can be resumed only with an equal description.
    pub(super) fn describe(&self) -> Value {
        let kind = match self.kind {
            Kind::Suites => "suites",
            Kind::Real => "real",
            Kind::Sim => "sim",
            Kind::Command => "command",
        };
        let command = if self.kind == Kind::Command { self.program.as_slice() } else { &[] };
        json!({ "kind": kind, "command": command, "tests": self.tests })
    }

    /// Returns the process for one run. `out` is the directory for its artifacts.
    pub(super) fn process(&self, test: usize, seed: u64, out: &Path) -> Process {
        let (name, out) = (self.name(test), out.to_string_lossy().into_owned());
        let next = seed.saturating_add(1);
        let mut argv = self.program.clone();
        let mut vars = vec![("RUST_BACKTRACE", "0".to_owned())];
        let more: &[&str] = match self.kind {
            Kind::Suites => {
                vars.push(("HARDLOG_SUITES_SEEDS", format!("{seed}..{next}")));
                vars.push(("HARDLOG_SUITES_OUT", out));
                &["--exact", name, "--include-ignored", "--nocapture"]
            }
            Kind::Real => {
                vars.push(("HARDLOG_SUITES_SEED", seed.to_string()));
                vars.push(("HARDLOG_SUITES_OUT", out));
                if name != ALL {
                    vars.push(("HARDLOG_SUITES_ONLY", name.to_owned()));
                }
                &["--exact", REAL, "--include-ignored", "--nocapture"]
            }
            Kind::Sim => &["--seed", &seed.to_string(), "--out", &out],
            Kind::Command => {
                let replace = |word: &mut String| *word = self.substitute(word, test, seed, &out);
                argv.iter_mut().for_each(replace);
                vars = vec![
                    ("RAFT_LAB_SEED", seed.to_string()),
                    ("RAFT_LAB_TEST", name.to_owned()),
                    ("RAFT_LAB_OUT", out.clone()),
                ];
                &[]
            }
        };
        argv.extend(more.iter().map(|word| (*word).to_owned()));
        let is_rust_test = matches!(self.kind, Kind::Suites | Kind::Real);
        Process { argv, vars, required_output: is_rust_test.then_some("test result: ok. 1 passed") }
    }

    fn substitute(&self, word: &str, test: usize, seed: u64, out: &str) -> String {
        let word = word.replace("{seed}", &seed.to_string());
        word.replace("{test}", self.name(test)).replace("{out}", out)
    }

    /// Returns a shell command that reproduces a run.
    pub(super) fn replay(&self, test: usize, seed: u64) -> String {
        let (name, next) = (self.name(test), seed.saturating_add(1));
        match self.kind {
            Kind::Suites => format!(
                "HARDLOG_SUITES_SEEDS={seed}..{next} cargo test -p hardlog-raft --test cluster -- \
                 --exact {name} --include-ignored"
            ),
            Kind::Real => {
                let only = match name {
                    ALL => String::new(),
                    name => format!("HARDLOG_SUITES_ONLY={} ", shell_word(name)),
                };
                format!(
                    "HARDLOG_SUITES_SEED={seed} {only}cargo test -p hardlog-raft --test cluster -- \
                     --exact {REAL} --include-ignored --nocapture"
                )
            }
            Kind::Sim => {
                format!("cargo run -p hardlog-raft --profile ci --bin sim -- --seed {seed}")
            }
            Kind::Command => {
                let argv = self.program.iter().map(|word| self.substitute(word, test, seed, "out"));
                let argv: Vec<String> = argv.map(shell_word).collect();
                let test = shell_word(name);
                let vars = format!("RAFT_LAB_SEED={seed} RAFT_LAB_TEST={test} RAFT_LAB_OUT=out");
                format!("{vars} {}", argv.join(" "))
            }
        }
    }
}

/// Removes underscores and case, so that `Figure8Unreliable` matches `figure_8_unreliable_2c`.
fn normalized(name: &str) -> String {
    name.chars().filter(|c| *c != '_').flat_map(char::to_lowercase).collect()
}
