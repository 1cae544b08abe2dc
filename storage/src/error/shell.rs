//! Formats names and stored text for a terminal, and quotes the words of suggested commands.

use std::{ffi::OsStr, path::Path};

/// Returns whether a terminal shows `c` as text. It obeys control characters, and a few invisible
/// ones that break a line or change its direction.
#[must_use]
pub fn is_printable(c: char) -> bool {
    let is_mark = matches!(c, '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{feff}');
    !c.is_control() && !is_mark && !matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Formats a path or other foreign text as one line, with escapes for what is not printable.
#[must_use]
pub fn printable(text: impl AsRef<OsStr>) -> String {
    let mut line = String::new();
    for c in text.as_ref().to_string_lossy().chars() {
        if is_printable(c) { line.push(c) } else { line.extend(c.escape_default()) }
    }
    line
}

/// Formats a path as one argument for the system's shell. A leading dash is hidden behind `./`, so
/// that the path is not parsed as an option.
#[must_use]
pub fn shell_quote(path: &Path) -> String {
    let is_option = path.as_os_str().as_encoded_bytes().starts_with(b"-");
    if is_option { shell_word(Path::new(".").join(path)) } else { shell_word(path) }
}

/// Returns this program as it was invoked, or else `name`, as the first word of a command.
#[must_use]
pub fn invoked_as(name: &str) -> String {
    let called = std::env::args_os().next().filter(|called| !called.is_empty());
    let word = shell_quote(called.as_deref().unwrap_or(name.as_ref()).as_ref());
    // A shell takes an unquoted first word with an equals sign for an assignment.
    let is_assignment = cfg!(unix) && word.contains('=') && !word.ends_with('\'');
    if is_assignment { format!("'{word}'") } else { word }
}

/// Formats any word as one argument for the system's shell.
#[must_use]
pub fn shell_word(word: impl AsRef<OsStr>) -> String {
    let word = word.as_ref();
    if cfg!(windows) {
        quote_windows(&printable(word))
    } else {
        quote_unix(word.as_encoded_bytes())
    }
}

/// Quotes for cmd and PowerShell. Windows file names cannot contain a double quote.
fn quote_windows(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || r"\/._-+:=".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_owned();
    }
    // A final backslash would escape the closing quote.
    let back = if text.ends_with('\\') { "." } else { "" };
    format!("\"{text}{back}\"")
}

fn quote_unix(bytes: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/._-+:@%=,".contains(byte);
    match str::from_utf8(bytes).ok().filter(|text| text.chars().all(is_printable)) {
        // zsh expands a leading `=`.
        Some(text) if text.starts_with(|c| c != '=') && bytes.iter().all(is_plain) => {
            text.to_owned()
        }
        Some(text) => format!("'{}'", text.replace('\'', r"'\''")),
        // These bytes would not survive a terminal and a clipboard.
        None => {
            let escape = |byte: &u8| match is_plain(byte) {
                true => char::from(*byte).to_string(),
                false => format!("\\{byte:03o}"),
            };
            format!("$'{}'", bytes.iter().map(escape).collect::<String>())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_a_terminal_obeys_is_escaped() {
        assert_eq!(printable("it's → é\\"), "it's → é\\");
        assert_eq!(printable("\x1b[2J\n\u{9b}\u{202e}x"), r"\u{1b}[2J\n\u{9b}\u{202e}x");
    }

    #[test]
    fn paths_are_quoted_for_the_shell() {
        let unix: [(&[u8], &str); 7] = [
            (b"data/n1", "data/n1"),
            (b"my logs/n1", "'my logs/n1'"),
            (b"it's", r"'it'\''s'"),
            (b"", "''"),
            (b"=n", "'=n'"),
            (b"a;b", "'a;b'"),
            (b"a\n\xff1", r"$'a\012\3771'"),
        ];
        for (path, word) in unix {
            assert_eq!(quote_unix(path), word);
        }
        assert_eq!(quote_unix("\u{202e}".as_bytes()), r"$'\342\200\256'");
        assert_eq!(shell_word("-n"), "-n");
        assert_eq!(shell_quote(Path::new("-n")), if cfg!(windows) { r".\-n" } else { "./-n" });
        let windows = [
            (r"C:\data\n1", r"C:\data\n1"),
            (r"my logs\n1", r#""my logs\n1""#),
            (r"my logs\", r#""my logs\.""#),
            ("it's", r#""it's""#),
        ];
        for (path, word) in windows {
            assert_eq!(quote_windows(path), word);
        }
    }
}
