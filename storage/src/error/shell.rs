//! Quotes paths for the commands that messages suggest.

use std::{fmt::Write, path::Path};

/// Formats a path as one argument for the system's shell. A leading dash is hidden behind `./`, so
/// that the path is not parsed as an option.
#[must_use]
pub fn shell_quote(path: &Path) -> String {
    if cfg!(windows) {
        quote_windows(&path.to_string_lossy())
    } else {
        quote_unix(path.as_os_str().as_encoded_bytes())
    }
}

/// Quotes for cmd and PowerShell. Windows file names cannot contain a double quote.
fn quote_windows(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || r"\/._-+:=".contains(c);
    let front = if text.starts_with('-') { r".\" } else { "" };
    if !text.is_empty() && text.chars().all(is_plain) {
        return format!("{front}{text}");
    }
    // A final backslash would escape the closing quote.
    let back = if text.ends_with('\\') { "." } else { "" };
    format!("\"{front}{text}{back}\"")
}

fn quote_unix(path: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/._-+:@%=,".contains(byte);
    let front = if path.starts_with(b"-") { "./" } else { "" };
    match str::from_utf8(path).ok().filter(|text| !text.contains(char::is_control)) {
        // zsh expands a leading `=`.
        Some(text) if text.starts_with(|c| c != '-' && c != '=') && path.iter().all(is_plain) => {
            text.to_owned()
        }
        Some(text) => format!("'{front}{}'", text.replace('\'', r"'\''")),
        // These bytes would not survive a terminal and a clipboard.
        None => {
            let mut word = format!("$'{front}");
            for byte in path {
                if is_plain(byte) {
                    word.push(char::from(*byte));
                } else {
                    write!(word, "\\{byte:03o}").expect("writing to a string cannot fail");
                }
            }
            word + "'"
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_quoted_for_the_shell() {
        let unix: [(&[u8], &str); 7] = [
            (b"data/n1", "data/n1"),
            (b"my logs/n1", "'my logs/n1'"),
            (b"it's", r"'it'\''s'"),
            (b"-n", "'./-n'"),
            (b"=n", "'=n'"),
            (b"a;b", "'a;b'"),
            (b"-a\n\xff1", r"$'./-a\012\3771'"),
        ];
        for (path, word) in unix {
            assert_eq!(quote_unix(path), word);
        }
        let windows = [
            (r"C:\data\n1", r"C:\data\n1"),
            (r"my logs\n1", r#""my logs\n1""#),
            (r"my logs\", r#""my logs\.""#),
            ("it's", r#""it's""#),
            ("-n", r".\-n"),
        ];
        for (path, word) in windows {
            assert_eq!(quote_windows(path), word);
        }
    }
}
