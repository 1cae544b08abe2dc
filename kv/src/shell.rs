//! Formats commands so that they can be pasted into a shell.

use std::path::PathBuf;

/// Returns the program's name as it was invoked, so that printed commands work from the same
/// directory.
pub(crate) fn program() -> String {
    let called = std::env::args_os().next().filter(|name| !name.is_empty());
    let called = called.map_or_else(|| "hardlog-kv".into(), PathBuf::from);
    quoted(&called.to_string_lossy())
}

/// Quotes an argument if the shell would otherwise interpret it.
pub(crate) fn quoted(word: &str) -> String {
    let more = if cfg!(windows) { r"_-+=:./\" } else { "_-+=:,./@%" };
    let plain = |c: char| c.is_ascii_alphanumeric() || more.contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        return word.to_owned();
    }
    if cfg!(windows) {
        // This works in cmd and PowerShell. Paths and node arguments never contain a double quote.
        return format!("\"{word}\"");
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::quoted;

    #[cfg(unix)]
    #[test]
    fn quoted_arguments_pass_through_a_shell_unchanged() {
        for word in ["", "plain/path-1", "two words", "it's", "$HOME", "a;b", "\"", "ü"] {
            let script = format!("printf %s {}", quoted(word));
            let shell = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
            assert_eq!(String::from_utf8(shell.stdout).unwrap(), word);
        }
        assert_eq!(quoted("target/debug/hardlog-kv"), "target/debug/hardlog-kv");
    }

    #[cfg(windows)]
    #[test]
    fn a_path_with_a_space_is_quoted() {
        assert_eq!(quoted(r"--dir=C:\data\n1"), r"--dir=C:\data\n1");
        assert_eq!(quoted(r"C:\my data"), r#""C:\my data""#);
    }
}
