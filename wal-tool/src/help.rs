//! The top-level help, which groups the commands by task, and suggestions for mistyped commands.

use std::path::{Path, PathBuf};

use clap::{CommandFactory, FromArgMatches, Subcommand, error::ContextKind};

use crate::{
    args::{Arguments, Command},
    exit, number,
    out::COLUMNS,
};

/// The commands of each task. The short help describes only those of the first.
const TASKS: [(&str, &[&str]); 6] = [
    ("Start here", &["status", "verify", "dump", "repair"]),
    ("Inspect", &["ls", "get", "groups", "values", "stats", "diff", "hex", "snapshot"]),
    ("Recover and edit", &["explain", "recover", "acknowledge-loss", "truncate", "trim"]),
    ("Copy", &["backup", "restore", "export", "import", "bundle"]),
    ("Test", &["corrupt", "bench-disk"]),
    ("Reference", &["completions", "man", "schema"]),
];
/// The width of the column of names.
const NAME_WIDTH: usize = 18;

/// Parses the command line.
pub(crate) fn parse() -> Result<Arguments, clap::Error> {
    let matches = with_help(Arguments::command()).try_get_matches().map_err(|error| {
        // A word that is no command is parsed as the directory, and the error blames the next one.
        let partial = Arguments::command().ignore_errors(true).try_get_matches().ok();
        let word = partial.as_ref().and_then(|matches| matches.get_one::<PathBuf>("dir"));
        word.and_then(|word| as_unknown_command(word)).unwrap_or(error)
    })?;
    Arguments::from_arg_matches(&matches)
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
    let commands = Command::augment_subcommands(clap::Command::new("wal-tool"));
    commands.try_get_matches_from([Path::new("wal-tool"), word]).err()
}

fn with_help(command: clap::Command) -> clap::Command {
    let described = TASKS.map(|(task, names)| describe(&command, task, names));
    let mut short = format!("{}\nOther commands:\n", described[0]);
    for (task, names) in &TASKS[1..] {
        short.push_str(&row(task, &names.join(", ")));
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

fn describe(command: &clap::Command, task: &str, names: &[&str]) -> String {
    let about = |name| Some(command.find_subcommand(name)?.get_about()?.to_string());
    let rows: String = names.iter().map(|it| row(it, &about(it).unwrap_or_default())).collect();
    format!("{task}:\n{rows}")
}

fn row(name: &str, text: &str) -> String {
    let indent = " ".repeat(2 + NAME_WIDTH);
    let lines = number::wrapped(text, COLUMNS - indent.len()).join(&format!("\n{indent}"));
    format!("  {name:<NAME_WIDTH$}{lines}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_belongs_to_one_task() {
        let command = Arguments::command();
        let mut defined: Vec<_> = command.get_subcommands().map(clap::Command::get_name).collect();
        let mut listed = TASKS.map(|(_, names)| names).concat();
        defined.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, defined);
    }
}
