//! Names this program in the commands that it prints.

use std::path::PathBuf;

use hardlog::internal::shell_quote;

/// Returns the program's name as it was invoked, so that printed commands work from the same
/// directory.
pub(crate) fn program() -> String {
    let called = std::env::args_os().next().filter(|name| !name.is_empty());
    let word = shell_quote(&called.map_or_else(|| "hardlog-kv".into(), PathBuf::from));
    // A shell takes an unquoted first word with an equals sign for an assignment.
    if cfg!(unix) && word.contains('=') && !word.ends_with('\'') {
        format!("'{word}'")
    } else {
        word
    }
}
