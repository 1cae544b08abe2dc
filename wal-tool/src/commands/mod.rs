//! The commands, one module each, and the list of them.
//!
//! To add a command, write a module with `Args` and `run`, and enter it in [`tasks`]. The doc
//! comment of `Args` is its description. Declare its JSON output in `report/json/schema/`.
//!
//! INVARIANT: commands share code through the lower layers. Only `bundle`, which collects the
//! output of other commands, and `snapshot ls`, which is `ls --snapshots`, run another one.

mod acknowledge_loss;
mod backup;
mod bench_disk;
mod bundle;
mod completions;
mod corrupt;
mod diff;
mod dump;
mod explain;
mod export;
mod get;
mod groups;
mod hex;
mod import;
mod ls;
mod man;
mod recover;
mod repair;
mod restore;
mod schema;
mod snapshot;
mod stats;
mod status;
mod trim;
mod truncate;
mod values;
mod verify;

use std::path::{Path, PathBuf};

use clap::{ArgMatches, CommandFactory};
use hardlog::MasterKey;

use crate::{
    base::{
        exit::{self, CommandResult, Failure},
        out::{Out, Output},
    },
    input::{keys::KeyFiles, log_path::log_dir, options::GroupSelector},
};

/// All commands, grouped and ordered as in the help. The short help describes only the first task.
pub(crate) fn tasks() -> [Task; 6] {
    let start = vec![
        with_keys("status", status::run),
        with_keys("verify", verify::run),
        with_key_files("dump", dump::run),
        with_keys("repair", repair::run),
    ];
    let inspect = vec![
        with_keys("ls", ls::run),
        with_keys("get", get::run),
        with_keys("groups", groups::run),
        with_keys("values", values::run),
        without_keys("stats", stats::run),
        with_keys("diff", diff::run),
        without_keys("hex", hex::run),
        with_keys("snapshot", snapshot::run),
    ];
    let edit = vec![
        without_keys("explain", explain::run),
        with_keys("recover", recover::run),
        with_keys("acknowledge-loss", acknowledge_loss::run),
        with_keys("truncate", truncate::run),
        with_keys("trim", trim::run),
    ];
    let copy = vec![
        without_keys("backup", backup::run),
        with_key_files("restore", restore::run),
        with_keys("export", export::run),
        with_keys("import", import::run),
        without_keys("bundle", bundle::run),
    ];
    let test =
        vec![without_keys("corrupt", corrupt::run), without_keys("bench-disk", bench_disk::run)];
    let reference = vec![
        without_keys("completions", completions::run),
        without_keys("man", man::run),
        without_keys("schema", schema::run),
    ];
    [
        Task { name: "Start here", commands: start },
        Task { name: "Inspect", commands: inspect },
        Task { name: "Recover and edit", commands: edit },
        Task { name: "Copy", commands: copy },
        Task { name: "Test", commands: test },
        Task { name: "Reference", commands: reference },
    ]
}

/// The commands that the help shows under one heading.
pub(crate) struct Task {
    pub(crate) name: &'static str,
    pub(crate) commands: Vec<Command>,
}

/// A row of the list of commands.
pub(crate) struct Command {
    pub(crate) name: &'static str,
    add_arguments: fn(clap::Command) -> clap::Command,
    pub(crate) run: Box<Run>,
}

/// Runs a command with its parsed arguments.
type Run = dyn Fn(&ArgMatches, &KeyFiles, &mut Out) -> CommandResult;

/// A command that decides itself whether to read the key files.
fn with_key_files<A: clap::Args>(
    name: &'static str,
    run: impl Fn(&A, &KeyFiles, &mut Out) -> CommandResult + 'static,
) -> Command {
    let run = move |matches: &ArgMatches, key_files: &KeyFiles, out: &mut Out| {
        let args = A::from_arg_matches(matches).map_err(|e| Failure::Usage(e.to_string()))?;
        run(&args, key_files, out)
    };
    Command { name, add_arguments: A::augment_args, run: Box::new(run) }
}

/// A command that may decrypt.
fn with_keys<A: clap::Args + 'static>(
    name: &'static str,
    run: fn(&A, &[MasterKey], &mut Out) -> CommandResult,
) -> Command {
    with_key_files(name, move |args, key_files, out| run(args, &key_files.load()?, out))
}

/// A command that never reads a key file, and so cannot decrypt.
fn without_keys<A: clap::Args + 'static>(
    name: &'static str,
    run: fn(&A, &mut Out) -> CommandResult,
) -> Command {
    with_key_files(name, move |args, _, out| run(args, out))
}

/// Inspect, verify, back up and repair a hardlog directory.
#[derive(Debug, clap::Parser)]
#[command(name = "wal-tool", version, arg_required_else_help = true, max_term_width = 100)]
// In the help of a command, its own options come first.
#[command(next_display_order = 100)]
pub(crate) struct GlobalArgs {
    /// Directory of the log; the same as `wal-tool status DIR`.
    #[arg(value_parser = log_dir())]
    pub(crate) dir: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) output: Output,
    #[command(flatten)]
    pub(crate) keys: KeyFiles,
}

pub(crate) fn all() -> impl Iterator<Item = Command> {
    tasks().into_iter().flat_map(|task| task.commands)
}

/// Returns the definition of each command's arguments.
pub(crate) fn subcommands() -> impl Iterator<Item = clap::Command> {
    let define = |it: Command| (it.add_arguments)(clap::Command::new(it.name));
    all().map(define).map(|command| command.after_long_help(exit::CODES))
}

/// Returns the definition of the whole command line.
pub(crate) fn definition() -> clap::Command {
    GlobalArgs::command().subcommands(subcommands())
}

/// Runs `wal-tool DIR`.
pub(crate) fn run_default(dir: &Path, key_files: &KeyFiles, out: &mut Out) -> CommandResult {
    let args = status::Args { dir: dir.to_owned(), selector: GroupSelector::default() };
    status::run(&args, &key_files.load()?, out)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_arguments_are_consistent() {
        super::definition().debug_assert();
    }
}
