//! Reads settings from a TOML file in UTF-8, or in UTF-16 with a byte order mark, and with LF, CR LF
//! or CR line endings.

use std::{fs::File, io::Read, path::Path};

use toml::de::{DeTable, DeValue};

use super::{Settings, parse};

/// Quotes and spaces that web pages and word processors substitute, and that are not TOML syntax.
const LOOK_ALIKES: [char; 6] = ['\u{a0}', '“', '”', '„', '‘', '’'];
/// The maximum file size in bytes.
pub(super) const FILE_MAX: u64 = 1 << 20;

/// Reads a settings file.
pub(super) fn read(path: &Path) -> Result<Settings, String> {
    // TOML allows a CR only before an LF.
    settings(&text(path, FILE_MAX)?.replace("\r\n", "\n").replace('\r', "\n"))
}

/// Reads a text file of up to `len_max` bytes. An error never includes the file's contents.
pub(crate) fn text(path: &Path, len_max: u64) -> Result<String, String> {
    decode(&bytes(path, len_max).map_err(|error| error.to_string())?, len_max)
}

/// Reads a file, and stops once it has proved longer than `len_max`.
pub(crate) fn bytes(path: &Path, len_max: u64) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(len_max + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Converts the result of [`bytes`] to text.
pub(crate) fn decode(bytes: &[u8], len_max: u64) -> Result<String, String> {
    if bytes.len() as u64 > len_max {
        return Err(format!("the file is longer than {len_max} bytes"));
    }
    let (text, _, is_invalid) = encoding_rs::UTF_8.decode(bytes);
    // The decoder replaces what is invalid, and passes the zeros of UTF-16 without a mark.
    let Some(at) = text.find(|c| c == '\0' || is_invalid && c == '\u{fffd}') else {
        return Ok(text.into_owned());
    };
    let line = text[..at].matches('\n').count() + 1;
    Err(format!("line {line}: a control character or invalid text: save the file as UTF-8"))
}

fn settings(text: &str) -> Result<Settings, String> {
    let table = DeTable::parse(text).map_err(|error| {
        let hint = match text.contains(LOOK_ALIKES) {
            true => "the file has curly quotes or non-breaking spaces: use ASCII instead",
            false => "strings need quotes, as in dir = \"data\"",
        };
        // The rest of the report quotes the line, which may hold a password: one that was put there
        // by mistake, or that of a password file that was given as the settings file.
        let report = error.to_string();
        let place = report.lines().next().unwrap_or_default();
        format!("{place}: {}\n{hint}", error.message())
    })?;
    let mut settings = Settings::default();
    for (name, value) in table.get_ref() {
        let before = text.get(..name.span().start).unwrap_or_default();
        let line = before.matches('\n').count() + 1;
        let found = value_text(name.get_ref(), value.get_ref())
            .and_then(|value| parse(name.get_ref(), value))
            .map_err(|why| format!("line {line}: {why}"))?;
        settings = settings.or(found);
    }
    Ok(settings)
}

/// Converts a TOML value to the equivalent flag argument.
fn value_text(name: &str, value: &DeValue<'_>) -> Result<String, String> {
    match value {
        DeValue::String(text) => Ok(text.clone().into_owned()),
        DeValue::Boolean(boolean) => Ok(boolean.to_string()),
        DeValue::Integer(number) => {
            let decimal = i64::from_str_radix(number.as_str(), number.radix())
                .map_err(|error| format!("{name}: {error}"))?;
            if name == "cluster" && number.radix() != 10 {
                return Err(ambiguous_cluster_id(&number.to_string(), decimal));
            }
            Ok(decimal.to_string())
        }
        // `peers` may be written as an array.
        DeValue::Array(items) => {
            let items: Option<Vec<&str>> =
                items.iter().map(|item| item.get_ref().as_str()).collect();
            Ok(items.ok_or_else(|| format!("{name} is not a list of strings"))?.join(","))
        }
        _ => Err(format!("{name} must be a string, integer, boolean or list")),
    }
}

/// Explains why a value such as `cluster = 0x2a` is rejected. TOML parses it as 42, and earlier
/// versions then read those digits as hexadecimal. Existing logs may have that id, so neither
/// interpretation is safe.
fn ambiguous_cluster_id(written: &str, decimal: i64) -> String {
    let digits = written.get(2..).unwrap_or_default();
    let meant = if written.starts_with("0x") { digits.to_owned() } else { format!("{decimal:x}") };
    format!(
        "cluster = {written} is ambiguous. For a new cluster write cluster = \"{meant}\". \
         A log that was created with this line belongs to cluster \"{decimal}\" and opens with \
         cluster = \"{decimal}\""
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn saved(bytes: &[u8]) -> Result<Settings, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.toml");
        std::fs::write(&path, bytes).unwrap();
        read(&path)
    }

    #[test]
    fn a_file_is_the_same_however_an_editor_saves_it() {
        let text = "# für Knoten 1\ndir = \"größe\"\ntick = 20\n";
        let expected = saved(text.as_bytes()).unwrap();
        assert_eq!(expected.dir.as_deref(), Some(Path::new("größe")));
        let windows = text.replace('\n', "\r\n");
        let marked = format!("\u{feff}{windows}");
        let little = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big = |text: &str| {
            text.encode_utf16().flat_map(|unit| unit.swap_bytes().to_le_bytes()).collect()
        };
        let forms: [Vec<u8>; 5] = [
            text.replace('\n', "\r").into_bytes(),
            windows.clone().into_bytes(),
            marked.clone().into_bytes(),
            little(&marked),
            big(&marked),
        ];
        for (number, form) in forms.iter().enumerate() {
            assert_eq!(saved(form).as_ref(), Ok(&expected), "form {number}");
        }
    }

    #[test]
    fn curly_quotes_and_non_breaking_spaces_get_a_hint() {
        for line in ["dir = “data”", "dir\u{a0}= \"data\""] {
            let error = saved(line.as_bytes()).unwrap_err();
            assert!(error.contains("curly quotes or non-breaking"), "{error}");
        }
        assert!(saved("dir = \"“data”\"".as_bytes()).is_ok(), "they are valid in a string");
    }

    #[test]
    fn invalid_encodings_and_oversized_files_are_rejected() {
        assert!(saved("# Gr\u{fffd}e is valid UTF-8\n".as_bytes()).is_ok());
        let error = saved(b"tick = 20\ndir = \"gr\xf6\xdfe\"\n").unwrap_err();
        assert!(error.contains("line 2") && error.contains("UTF-8"), "{error}");
        for utf_16 in [&b"\xff\xfe#\0i"[..], b"\xff\xfe#\0\0\xd8c\0", b"#\0a\0"] {
            assert!(saved(utf_16).unwrap_err().contains("save the file as UTF-8"));
        }
        assert!(saved(&vec![b'\n'; 2 << 20]).unwrap_err().contains("longer"));
    }

    #[test]
    fn an_ambiguous_cluster_id_is_rejected_with_both_interpretations() {
        for (line, new, old) in [
            ("cluster = 0x2a", "\"2a\"", "\"42\""),
            ("cluster = 0b101010", "\"2a\"", "\"42\""),
            ("cluster = 0o52", "\"2a\"", "\"42\""),
        ] {
            let error = saved(line.as_bytes()).unwrap_err();
            assert!(error.contains(new) && error.contains(old), "{error}");
        }
        for (line, number) in [
            ("cluster = 42", 0x42),
            ("cluster = \"42\"", 0x42),
            ("cluster = \"2a\"", 0x2a),
            ("cluster = \"0x2a\"", 0x2a),
        ] {
            assert_eq!(saved(line.as_bytes()).unwrap().cluster, Some(number), "{line}");
        }
    }
}
