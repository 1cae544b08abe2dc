//! The interactive prompt of `play`, with completion and history.

use std::{
    io::{self, Write},
    path::Path,
};

use rustyline::{
    Config, Context, Editor, Helper, completion::Completer, config::CompletionType,
    error::ReadlineError, highlight::Highlighter, hint::Hinter, history::FileHistory,
    validate::Validator,
};

use super::{Session, command};
use crate::Failure;

/// The maximum number of history entries.
const HISTORY_MAX: usize = 1000;

/// Completes command names in the first position and node names after it.
struct Completions {
    nodes: Vec<String>,
}

impl Completer for Completions {
    type Candidate = String;

    fn complete(
        &self,
        line: &str,
        pos: usize,
        _: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<String>)> {
        Ok(complete(line.get(..pos).unwrap_or_default(), &self.nodes))
    }
}

impl Helper for Completions {}
impl Hinter for Completions {
    type Hint = String;
}
impl Highlighter for Completions {}
impl Validator for Completions {}

/// Returns the offset of the last word in `line` and its possible completions.
pub(super) fn complete(line: &str, nodes: &[String]) -> (usize, Vec<String>) {
    let start = line.rfind(char::is_whitespace).map_or(0, |at| at + 1);
    let (before, begun) = line.split_at(start);
    let fits = |word: &&str| word.starts_with(begun);
    let words: Vec<&str> = match before.split_whitespace().next() {
        None => command::COMMANDS.iter().map(|(word, ..)| *word).collect(),
        Some("create") => vec!["classic", "seed", "snapshot"],
        Some("set" | "get" | "wait" | "pace" | "say" | "w") => Vec::new(),
        Some(_) => nodes.iter().map(String::as_str).collect(),
    };
    let more = words.iter().filter(|word| fits(word)).map(|word| format!("{word} ")).collect();
    (start, more)
}

/// Returns all valid ways to refer to a node: numbers, assigned names and `leader`.
pub(super) fn nodes(session: &Session) -> Vec<String> {
    let numbers = (1..=session.interpreter.size()).map(|node| node.to_string());
    numbers.chain(session.interpreter.names().cloned()).chain(["leader".to_owned()]).collect()
}

/// Runs the prompt until `stop`, Ctrl-C or Ctrl-D.
pub(super) fn play(session: &mut Session, history: Option<&Path>) -> Result<(), Failure> {
    let config = Config::builder()
        .completion_type(CompletionType::List)
        .max_history_size(HISTORY_MAX)
        .and_then(|builder| builder.history_ignore_dups(true));
    let config = config.map_err(failed)?.auto_add_history(true).build();
    let mut editor = Editor::<Completions, FileHistory>::with_config(config).map_err(failed)?;
    if let Some(path) = history {
        // The history file does not exist on first use.
        let _none_yet = editor.load_history(path);
    }
    let mut out = io::stdout();
    writeln!(out, "Type `create 3` to start a cluster, or `help` to list the commands.")?;
    loop {
        editor.set_helper(Some(Completions { nodes: nodes(session) }));
        match editor.readline("raft> ") {
            Ok(line) => {
                if !session.line(Ok(&line), &mut out)? {
                    break;
                }
            }
            Err(ReadlineError::Interrupted | ReadlineError::Eof) => break,
            Err(error) => return Err(failed(error)),
        }
    }
    if let Some(path) = history {
        editor.save_history(path).map_err(failed)?;
    }
    writeln!(out, "stopped")?;
    Ok(())
}

fn failed(error: ReadlineError) -> Failure {
    Failure::Invalid(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_and_nodes_are_completed() {
        let nodes = ["1", "2", "leader", "old"].map(str::to_owned);
        assert_eq!(complete("disc", &nodes), (0, vec!["disconnect ".to_owned()]));
        assert_eq!(complete("crash le", &nodes), (6, vec!["leader ".to_owned()]));
        assert_eq!(complete("crash 1 ", &nodes).1.len(), 4);
        assert_eq!(complete("create 3 cl", &nodes), (9, vec!["classic ".to_owned()]));
        assert_eq!(complete("set k", &nodes), (4, Vec::new()));
        assert_eq!(complete("", &nodes).1.len(), command::COMMANDS.len());
    }
}
