//! Builds the suggested commands that are printed after `next:`, quoted so that they can be pasted
//! into a shell.

use std::{
    path::{Path, PathBuf},
    sync::OnceLock,
};

use hardlog::inspect::{Code, Finding, Outcome, Severity, VerifyReport};

use crate::number::columns;

/// The `--key-file` options of this invocation, each preceded by a space.
static KEY_OPTIONS: OnceLock<String> = OnceLock::new();

/// Makes the suggested commands that use a key repeat these key files.
pub(crate) fn set_key_files(files: &[PathBuf]) {
    let option = |file: &PathBuf| format!(" --key-file {}", shell_quote(file));
    KEY_OPTIONS.get_or_init(|| files.iter().map(option).collect());
}

/// Formats a log's directory as an argument, followed by the `--key-file` options.
pub(crate) fn log_arguments(dir: &Path) -> String {
    format!("{}{}", shell_quote(dir), KEY_OPTIONS.get().map_or("", String::as_str))
}

/// Returns the name by which this program was invoked. Suggestions use it because `wal-tool` may
/// not be in `PATH`, for example after `cargo run`.
pub(crate) fn program() -> String {
    let called = std::env::args_os().next().map(PathBuf::from);
    called
        .filter(|name| !name.as_os_str().is_empty())
        .map_or("wal-tool".to_owned(), |p| shell_quote(&p))
}

/// `wal-tool DIR`.
pub(crate) fn status(dir: &Path) -> String {
    format!("{} {}", program(), log_arguments(dir))
}

/// Formats a path as one shell word, quoting it if it contains special characters.
pub(crate) fn shell_quote(path: &Path) -> String {
    let text = path.display().to_string();
    if cfg!(windows) { quote_windows(text) } else { quote_unix(text) }
}

/// Quotes for cmd and PowerShell. Windows file names cannot contain a double quote.
fn quote_windows(text: String) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || r"\/._-+:=".contains(c);
    let front = if text.starts_with('-') { r".\" } else { "" };
    if text.is_empty() || !text.chars().all(plain) {
        return format!("\"{front}{text}\"");
    }
    format!("{front}{text}")
}

fn quote_unix(text: String) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-+:@%=,".contains(c);
    if !text.is_empty() && !text.starts_with('-') && text.chars().all(plain) {
        return text;
    }
    // A leading dash would be parsed as an option.
    let front = if text.starts_with('-') { "./" } else { "" };
    format!("'{front}{}'", text.replace('\'', r"'\''"))
}

/// `wal-tool verify DIR`.
pub(crate) fn verify(dir: &Path) -> String {
    format!("{} verify {}", program(), log_arguments(dir))
}

/// `wal-tool groups DIR`.
pub(crate) fn groups(dir: &Path) -> String {
    format!("{} groups {}", program(), log_arguments(dir))
}

/// `wal-tool repair DIR`, or `None` if the path is a single file, which cannot be repaired.
pub(crate) fn repair(dir: &Path) -> Option<String> {
    (!dir.is_file()).then(|| format!("{} repair {}", program(), log_arguments(dir)))
}

/// Like [`repair`], with a note for human readers. Empty for a single file.
pub(crate) fn repair_with_note(dir: &Path) -> String {
    repair(dir)
        .map_or(String::new(), |command| format!("{command}   (shows a plan, changes nothing)"))
}

/// Wraps a command at `width` columns using backslash continuations. Does not wrap on Windows,
/// whose shells have no common continuation character.
pub(crate) fn broken(parts: &[String], width: usize) -> Vec<String> {
    let width = if cfg!(windows) { usize::MAX } else { width };
    let mut lines: Vec<String> = Vec::new();
    for part in parts {
        match lines.last_mut() {
            // Reserve columns for the separating space and a possible trailing backslash.
            Some(line) if columns(line) + columns(part) + 3 <= width => {
                line.push(' ');
                line.push_str(part);
            }
            Some(line) => {
                line.push_str(" \\");
                lines.push(format!("  {part}"));
            }
            None => lines.push(part.clone()),
        }
    }
    lines
}

/// Returns whether all errors are of kinds that a node may repair from its peers. With any other
/// error, an operator should investigate before starting the node.
pub(crate) fn may_heal(report: &VerifyReport) -> bool {
    use Code::{W201, W202, W203, W205, W301, W304, W501, W502, W503, W504};
    let repairable_from_peers = [W201, W202, W203, W205, W301, W304, W501, W502, W503, W504];
    let mut errors = report.findings.iter().filter(|f| f.severity == Severity::Error);
    report.outcome() == Outcome::Damaged
        && errors.all(|finding| repairable_from_peers.contains(&finding.code))
}

/// Suggests commands for a finding. For an error, the repair plan comes first.
pub(crate) fn about(finding: &Finding, dir: &Path) -> Vec<String> {
    let error = finding.severity == Severity::Error;
    // A difference between replicas cannot be fixed by repairing one directory.
    let replicas = matches!(finding.code, Code::W601 | Code::W602);
    let mut commands: Vec<String> =
        repair(dir).filter(|_| error && !replicas).into_iter().collect();
    commands.push(format!("{} explain {}", program(), finding.code));
    let name = finding.file_name();
    let number = name.strip_suffix(".wal").and_then(|number| number.parse::<u64>().ok());
    if let Some(id) = number.filter(|_| error && finding.len > 0) {
        commands.push(format!("{} hex {} {id}@{:#x}", program(), shell_quote(dir), finding.offset));
    }
    commands
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(unix)]
    #[test]
    fn a_long_command_is_wrapped_with_backslashes() {
        let parts = ["wal-tool repair n1", "--apply", "--accept-loss 1..2"].map(str::to_owned);
        assert_eq!(broken(&parts, 80), ["wal-tool repair n1 --apply --accept-loss 1..2"]);
        let lines = broken(&parts, 30);
        assert_eq!(lines, ["wal-tool repair n1 --apply \\", "  --accept-loss 1..2"]);
        assert!(lines.iter().all(|line| line.len() <= 30));
        assert_eq!(lines.join("\n").replace("\\\n  ", ""), parts.join(" "));
    }

    #[test]
    fn paths_are_quoted_for_the_shell() {
        let all = [
            ("data/n1", "data/n1"),
            ("my logs/n1", "'my logs/n1'"),
            ("it's", r"'it'\''s'"),
            ("-n", "'./-n'"),
            ("a;b", "'a;b'"),
        ];
        for (path, word) in all {
            assert_eq!(quote_unix(path.to_owned()), word);
        }
        let all = [
            (r"C:\data\n1", r"C:\data\n1"),
            (r"my logs\n1", r#""my logs\n1""#),
            ("it's", r#""it's""#),
            ("-n", r".\-n"),
        ];
        for (path, word) in all {
            assert_eq!(quote_windows(path.to_owned()), word);
        }
    }
}
