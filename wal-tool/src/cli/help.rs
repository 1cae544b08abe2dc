//! The top-level help, which groups the commands by task, and suggestions for mistyped commands.

use std::path::{Path, PathBuf};

use clap::{ArgMatches, error::ContextKind};
use hardlog::internal::printable;

use crate::{
    base::{exit, number, out::COLUMNS},
    commands::{self, Task},
};

/// The width of the column of names.
const NAME_WIDTH: usize = 18;

/// Parses the command line.
pub(crate) fn parse() -> Result<ArgMatches, clap::Error> {
    with_help(commands::definition()).try_get_matches().map_err(|error| {
        // A word that is no command is parsed as the directory, and the error blames the next one.
        let partial = commands::definition().ignore_errors(true).try_get_matches().ok();
        let word = partial.as_ref().and_then(|matches| matches.get_one::<PathBuf>("dir"));
        // The error quotes an argument, which a wildcard may have supplied.
        let escaped = std::env::args_os().map(printable);
        let error =
            with_help(commands::definition()).try_get_matches_from(escaped).err().unwrap_or(error);
        word.and_then(|word| {
            as_unknown_command(printable(word).as_ref()).filter(|_| !word.exists())
        })
        .unwrap_or(error)
    })
}

/// Suggests the commands that `word` resembles, unless it is an existing path.
pub(crate) fn similar_commands(word: &Path) -> Option<String> {
    let names = as_unknown_command(word)?.get(ContextKind::SuggestedSubcommand)?.to_string();
    (!names.is_empty()).then(|| format!("if you meant a command, try: {names}"))
}

/// Returns the error for `word` as a command, unless it looks like a path.
fn as_unknown_command(word: &Path) -> Option<clap::Error> {
    if word.exists() || word.components().count() > 1 {
        return None;
    }
    let root = clap::Command::new("wal-tool").subcommands(commands::subcommands());
    root.try_get_matches_from([Path::new("wal-tool"), word]).err()
}

fn with_help(command: clap::Command) -> clap::Command {
    let tasks = commands::tasks();
    let described = tasks.each_ref().map(|task| describe(&command, task));
    let mut short = format!("{}\nOther commands:\n", described[0]);
    for task in &tasks[1..] {
        let names: Vec<&str> = task.commands.iter().map(|it| it.name).collect();
        short.push_str(&row(task.name, &names.join(", ")));
    }
    short
        .push_str("\nFor options and exit codes, see wal-tool --help and wal-tool COMMAND --help.");
    let options = command.clone().help_template("Options:\n{options}").render_help();
    let long = format!("{}\n{options}\n{}", described.join("\n"), exit::CODES);
    command
        .override_usage("wal-tool COMMAND [ARGUMENTS], or wal-tool DIR for its status")
        .help_template("{about}\n\n{usage-heading} {usage}{after-help}")
        .after_help(short)
        .after_long_help(long)
}

fn describe(command: &clap::Command, task: &Task) -> String {
    let about = |name| Some(command.find_subcommand(name)?.get_about()?.to_string());
    let names = task.commands.iter().map(|it| it.name);
    let rows: String = names.map(|it| row(it, &about(it).unwrap_or_default())).collect();
    format!("{}:\n{rows}", task.name)
}

fn row(name: &str, text: &str) -> String {
    let indent = " ".repeat(2 + NAME_WIDTH);
    let lines = number::wrapped(text, COLUMNS - indent.len()).join(&format!("\n{indent}"));
    format!("  {name:<NAME_WIDTH$}{lines}\n")
}
