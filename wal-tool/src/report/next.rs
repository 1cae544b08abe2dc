//! Builds the suggested commands that are printed after `next:`, quoted so that they can be pasted
//! into a shell.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{Mutex, OnceLock, PoisonError},
};

use hardlog::{
    Error,
    fs::DiskFs,
    inspect::{Code, Finding, Severity},
    internal,
};

use crate::{base::number::columns, input::options::GroupSelector};

pub(crate) use hardlog::internal::shell_quote;

/// The placeholder for a key file that only the operator can name.
const UNKNOWN_KEY_OPTION: &str = " --key-file KEY-FILE";

/// The `--key-file` options of this invocation, each preceded by a space.
static KEY_OPTIONS: OnceLock<String> = OnceLock::new();

/// Makes the suggested commands that use a key repeat these key files.
pub(crate) fn set_key_files(files: &[PathBuf]) {
    let option = |file: &PathBuf| {
        // A pipe or an inherited descriptor is gone by then, and a name without a file may be a key.
        let is_descriptor =
            ["/dev/fd", "/dev/stdin", "/proc"].iter().any(|at| file.starts_with(at));
        match file.is_file() && !is_descriptor {
            true => format!(" --key-file {}", shell_quote(file)),
            false => UNKNOWN_KEY_OPTION.to_owned(),
        }
    };
    KEY_OPTIONS.get_or_init(|| files.iter().map(option).collect());
}

/// Formats a log's directory as an argument, followed by the `--key-file` options.
pub(crate) fn log_arguments(dir: &Path) -> String {
    format!("{}{}", shell_quote(dir), KEY_OPTIONS.get().map_or("", String::as_str))
}

/// Returns a placeholder for the key option if the log needs a key and none was given.
fn missing_key_option(dir: &Path) -> &'static str {
    // A command is suggested for each finding, so remember the answers.
    static NEEDS_KEY: Mutex<BTreeMap<PathBuf, bool>> = Mutex::new(BTreeMap::new());
    if KEY_OPTIONS.get().is_some_and(|options| !options.is_empty()) {
        return "";
    }
    let check = || matches!(internal::check_keys(&DiskFs::new(dir), &[]), Err(Error::Key { .. }));
    let mut known = NEEDS_KEY.lock().unwrap_or_else(PoisonError::into_inner);
    if *known.entry(dir.to_path_buf()).or_insert_with(check) { UNKNOWN_KEY_OPTION } else { "" }
}

/// `wal-tool NAME DIR`, for the selected group.
pub(crate) fn command(name: &str, dir: &Path, selector: GroupSelector) -> String {
    let group = selector.key.map_or_else(String::new, |key| format!(" --group {key}"));
    format!("{} {name} {}{group}", program(), log_arguments(dir))
}

/// Like [`command`], for a command that needs the key of an encrypted log.
pub(crate) fn with_key(name: &str, dir: &Path, selector: GroupSelector) -> String {
    command(name, dir, selector) + missing_key_option(dir)
}

/// `wal-tool explain CODE`.
pub(crate) fn explain(code: impl std::fmt::Display) -> String {
    format!("{} explain {code}", program())
}

/// Returns the name by which this program was invoked. Suggestions use it because `wal-tool` may
/// not be in `PATH`, for example after `cargo run`.
pub(crate) fn program() -> String {
    hardlog::internal::invoked_as("wal-tool")
}

/// `wal-tool status DIR`. The short form takes no `--group`, and no directory named like a command.
pub(crate) fn status(dir: &Path) -> String {
    format!("{} status {}", program(), log_arguments(dir))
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
    if dir.is_file() {
        return None;
    }
    Some(with_key("repair", dir, GroupSelector::default()))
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

/// Suggests commands for a finding. For an error, the repair plan comes first.
pub(crate) fn about(finding: &Finding, dir: &Path) -> Vec<String> {
    let error = finding.severity == Severity::Error;
    // A difference between replicas cannot be fixed by repairing one directory.
    let replicas = matches!(finding.code, Code::W601 | Code::W602);
    let mut commands = Vec::new();
    if error && !replicas {
        commands.extend(repair(dir));
    }
    commands.extend(to_understand(finding, dir));
    commands
}

/// Suggests the commands that explain a finding and show its bytes.
pub(crate) fn to_understand(finding: &Finding, dir: &Path) -> Vec<String> {
    let error = finding.severity == Severity::Error;
    let mut commands = vec![explain(finding.code)];
    let name = finding.file_name();
    let number = name.strip_suffix(".wal").and_then(|number| number.parse::<u64>().ok());
    if error
        && finding.len > 0
        && let Some(id) = number
    {
        commands.push(format!("{} hex {} {id}@{:#x}", program(), shell_quote(dir), finding.offset));
    }
    commands
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn a_long_command_is_wrapped_with_backslashes() {
        let parts = ["wal-tool repair n1", "--apply", "--accept-loss 1..2"].map(str::to_owned);
        assert_eq!(broken(&parts, 80), ["wal-tool repair n1 --apply --accept-loss 1..2"]);
        let lines = broken(&parts, 30);
        assert_eq!(lines, ["wal-tool repair n1 --apply \\", "  --accept-loss 1..2"]);
        assert!(lines.iter().all(|line| line.len() <= 30));
        assert_eq!(lines.join("\n").replace("\\\n  ", ""), parts.join(" "));
    }
}
