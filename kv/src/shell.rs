//! Formats commands so that they can be pasted into a shell.

use std::path::{Path, PathBuf};

/// Returns the program's name as it was invoked, so that printed commands work from the same
/// directory.
pub(crate) fn program() -> String {
    let called = std::env::args_os().next().filter(|name| !name.is_empty());
    let called = called.map_or_else(|| "hardlog-kv".into(), PathBuf::from);
    let word = path(&called);
    // A shell takes an unquoted first word with an equals sign for an assignment.
    if cfg!(unix) && word.contains('=') && !word.starts_with(['\'', '"']) {
        format!("'{word}'")
    } else {
        word
    }
}

/// Formats a path as an argument that neither the shell nor the program misreads.
pub(crate) fn path(path: &Path) -> String {
    let bytes = path.as_os_str().as_encoded_bytes();
    // A flag starts with a hyphen, and zsh expands a word that starts with an equals sign.
    if matches!(bytes, [b'-' | b'=', ..]) {
        return self::path(&Path::new(".").join(path));
    }
    if cfg!(windows) || path.to_str().is_some() {
        return quoted(&path.to_string_lossy());
    }
    // Bytes that are not UTF-8 do not survive a terminal, so the shell has to produce them.
    let mut word = String::new();
    for chunk in bytes.utf8_chunks() {
        word.push_str(&quoted(chunk.valid()));
        word.extend(chunk.invalid().iter().map(|byte| format!(r#""$(printf '\{byte:o}')""#)));
    }
    word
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

    #[cfg(unix)]
    #[test]
    fn any_path_passes_through_a_shell_and_is_no_flag() {
        use std::{ffi::OsStr, os::unix::ffi::OsStrExt};

        let cases: [(&[u8], &[u8]); 3] =
            [(b"-d", b"./-d"), (b"a\nb", b"a\nb"), (b"gr\xf6\xdfe '1", b"gr\xf6\xdfe '1")];
        for (name, expected) in cases {
            let script = format!("printf %s {}", super::path(OsStr::from_bytes(name).as_ref()));
            let shell = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
            assert_eq!(shell.stdout, expected);
        }
    }

    #[cfg(windows)]
    #[test]
    fn a_path_with_a_space_is_quoted() {
        assert_eq!(quoted(r"--dir=C:\data\n1"), r"--dir=C:\data\n1");
        assert_eq!(quoted(r"C:\my data"), r#""C:\my data""#);
    }
}
