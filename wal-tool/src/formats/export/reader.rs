//! Reads an export for `import` and `snapshot import`, tolerating the formatting changes that
//! editors and mail programs make. Only one line is held in memory at a time.
//!
//! It accepts LF, CRLF and CR line endings, a byte order mark and UTF-16, and ignores key order and
//! spacing within a line. It limits the length of a line and of its fields, and the number of its
//! values.

use std::{
    borrow::Cow,
    fs,
    io::{self, BufRead, Read, Write},
    path::Path,
};

use crc32fast::Hasher;
use hardlog::{EntryId, snapshot::SnapshotWriter};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;

use super::{End, Opening, Row, writer::push_entry};
use crate::{
    base::{exit::Failure, number},
    formats::{abridged, check_strings, decoded},
    report::json::{Base64, Crc},
};

/// The longest line that holds no entry, in bytes.
const LINE_MAX: u64 = 48 << 20;
/// The longest line that may hold an entry: the engine's limit of 512 MiB, in base64.
const ENTRY_LINE_MAX: u64 = 684 << 20;
/// The most JSON values in a line. A parsed value takes far more memory than its text.
const VALUES_MAX: usize = 4096;
/// The keys whose strings are stored data, and so have no limit of their own. In an opening, `meta`
/// is an array.
const DATA_KEYS: [&str; 2] = ["base64", "meta"];
/// The UTF-8 byte order mark.
const UTF8_BOM: &[u8] = b"\xEF\xBB\xBF";

/// Appends the next line and its end to `line`. Returns whether the line has an end. It stops early
/// at a zero byte, which no JSON contains.
///
/// LF and CRLF end a line. So does CR, unless it is spacing within a JSON object. No string in an
/// export contains a brace, so counting them is enough to tell.
fn read_line(input: &mut impl BufRead, line: &mut Vec<u8>) -> io::Result<bool> {
    let mut depth = 0_u64;
    let mut is_after_cr = false;
    loop {
        let buffer = match input.fill_buf() {
            Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
            buffer => buffer?,
        };
        if buffer.is_empty() || is_after_cr && buffer[0] != b'\n' {
            return Ok(is_after_cr);
        }
        let at = find_special(buffer);
        let len = at.map_or(buffer.len(), |at| at + 1);
        if line.capacity() - line.len() < len {
            // Doubling would take the longest line to 1 GiB.
            line.try_reserve_exact(len + line.len() / 8)?;
        }
        line.extend_from_slice(&buffer[..len]);
        input.consume(len);
        match line.last() {
            Some(0) => return Ok(false),
            Some(b'\n') => return Ok(true),
            Some(b'\r') => is_after_cr = depth == 0,
            Some(b'{') => depth += 1,
            Some(b'}') => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
}

/// The position of the first byte that [`read_line`] has to look at.
fn find_special(bytes: &[u8]) -> Option<usize> {
    let is_special = |byte: &u8| b"\n\r{}\0".iter().fold(false, |any, it| any | (it == byte));
    // Without an early exit, the compiler tests a whole chunk at once.
    let is_plain =
        |chunk: &&[u8; 32]| !chunk.iter().fold(false, |any, byte| any | is_special(byte));
    let start = 32 * bytes.as_chunks().0.iter().take_while(is_plain).count();
    bytes[start..].iter().position(is_special).map(|at| start + at)
}

/// Parses the lines of an export and maintains their checksum.
///
/// Line endings, a missing final newline, blank lines and byte order marks are ignored. The
/// checksum covers each line as `export` formats it, so key order, spacing and escapes do not
/// matter either.
pub(crate) struct Lines<'a> {
    input: Box<dyn BufRead + 'a>,
    line: Vec<u8>,
    /// Checksum of all lines before the current one.
    checksum: Hasher,
    /// Total length of the lines that `checksum` covers.
    bytes: u64,
    /// The number of the current line, for error messages.
    number: u64,
}

impl Lines<'_> {
    /// Opens a file, or standard input for `-`.
    pub(crate) fn open(path: &Path) -> Result<Self, Failure> {
        let input: Box<dyn BufRead> = if path == Path::new("-") {
            Box::new(decoded(io::stdin().lock()))
        } else {
            let file = fs::File::open(path);
            let file = file.map_err(|e| Failure::Io(format!("open {}: {e}", path.display())))?;
            Box::new(decoded(file))
        };
        Ok(Self { input, line: Vec::new(), checksum: Hasher::new(), number: 0, bytes: 0 })
    }

    pub(crate) fn opening(&mut self) -> Result<Opening, Failure> {
        match self.next(&DATA_KEYS[..1])? {
            row if row["schema"].is_string() => self.parse(row),
            _ => Ok(Opening::Unknown),
        }
    }

    pub(crate) fn row(&mut self) -> Result<Row, Failure> {
        let row = self.next(&DATA_KEYS)?;
        self.parse(row)
    }

    /// Like [`Self::row`], where an entry may follow.
    pub(crate) fn row_of_log(&mut self) -> Result<Row, Failure> {
        let has_newline = self.read(ENTRY_LINE_MAX, &DATA_KEYS)?;
        if let Some(entry) = self.plain_entry() {
            return Ok(entry);
        }
        if self.line.len() as u64 > LINE_MAX {
            return Err(match has_newline {
                true => self.over_limit(&format!("{} MiB and is no valid entry", LINE_MAX >> 20)),
                false => self.invalid("the export is truncated"),
            });
        }
        let row = self.value(has_newline)?;
        self.parse(row)
    }

    /// Parses the line if it is an entry without other keys. That needs no JSON value.
    fn plain_entry(&mut self) -> Option<Row> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Line<'a> {
            #[serde(borrow)]
            base64: Cow<'a, str>,
            index: u64,
            row: String,
            tag: u64,
            term: u64,
        }
        // serde would also take an array for the struct.
        let object = Some(self.line.trim_ascii_start()).filter(|line| line.starts_with(b"{"))?;
        let Line { base64: text, index, row, tag, term } = serde_json::from_slice(object).ok()?;
        let text = (row == "entry").then_some(text);
        let base64 = Base64(text.and_then(|text| number::decode_base64(&text))?);
        self.line.clear();
        let id = EntryId { index, term, tag };
        push_entry(&mut self.line, id, &base64.0).ok()?;
        Some(Row::Entry { index, term, tag, base64 })
    }

    fn parse<T: DeserializeOwned>(&self, row: Value) -> Result<T, Failure> {
        T::deserialize(row).map_err(|e| self.invalid(&abridged(&e)))
    }

    /// Copies the `len` bytes of the following pieces into an uncommitted snapshot file.
    pub(crate) fn copy_pieces(&mut self, len: u64, to: &mut SnapshotWriter) -> Result<(), Failure> {
        while to.len() < len {
            let piece = match self.row()? {
                Row::Piece { base64: Base64(piece) } if !piece.is_empty() => piece,
                _ => return Err(self.invalid("the snapshot payload is truncated")),
            };
            to.write_all(&piece).map_err(|e| Failure::Io(e.to_string()))?;
        }
        Ok(())
    }

    fn next(&mut self, data_keys: &[&str]) -> Result<Value, Failure> {
        let has_newline = self.read(LINE_MAX, data_keys)?;
        self.value(has_newline)
    }

    /// Reads the next line that is not blank, and returns whether it has an end.
    fn read(&mut self, len_max: u64, data_keys: &[&str]) -> Result<bool, Failure> {
        self.checksum.update(&self.line);
        self.bytes += self.line.len() as u64;
        loop {
            self.line.clear();
            self.number += 1;
            let mut input = Read::take(&mut self.input, len_max + 1);
            let read = read_line(&mut input, &mut self.line);
            let has_newline = read.map_err(|e| Failure::Io(format!("read the export: {e}")))?;
            if self.line.is_empty() {
                return Err(self.invalid("the export is truncated"));
            }
            if self.line.ends_with(&[0]) {
                return Err(self.invalid(
                    "the export contains a zero byte, so it is incomplete or not in UTF-8; copy it again",
                ));
            }
            if self.line.len() as u64 > len_max {
                return Err(self.over_limit(&format!("{} MiB", len_max >> 20)));
            }
            self.line.truncate(self.line.trim_ascii_end().len());
            if self.line.starts_with(UTF8_BOM) {
                self.line.drain(..UTF8_BOM.len());
            }
            if !self.line.is_empty() {
                let text = str::from_utf8(&self.line).map_err(|e| e.to_string());
                let checked = text.and_then(|text| check_strings(text, data_keys));
                return checked.map(|()| has_newline).map_err(|why| self.invalid(&why));
            }
        }
    }

    /// Parses the line, and gives it the form that the checksum covers.
    fn value(&mut self, has_newline: bool) -> Result<Value, Failure> {
        // One of the characters counted here precedes every nested JSON value, and none of them
        // occurs in base64. Their number is therefore an upper bound on the number of nested
        // values.
        if self.line.iter().filter(|byte| matches!(byte, b',' | b'[' | b'{')).count() > VALUES_MAX {
            return Err(self.over_limit(&format!("{VALUES_MAX} JSON values")));
        }
        let row: Value = serde_json::from_slice(&self.line).map_err(|e| {
            // Invalid JSON in an unterminated last line indicates truncation.
            if has_newline {
                self.invalid(&e.to_string())
            } else {
                self.invalid("the export is truncated")
            }
        })?;
        self.line.clear();
        serde_json::to_writer(&mut self.line, &row).map_err(|e| self.invalid(&e.to_string()))?;
        self.line.push(b'\n');
        Ok(row)
    }

    fn over_limit(&self, limit: &str) -> Failure {
        self.invalid(&format!(
            "cannot import a line that exceeds the limit of {limit}; check that the input is an \
             export, with one JSON object per line"
        ))
    }

    pub(crate) fn invalid(&self, what: &str) -> Failure {
        Failure::Refused(format!("line {}: {what}", self.number))
    }

    /// Checks the checksum, byte count and entry count in the final line.
    pub(crate) fn check_end(&self, end: &End, entries: Option<u64>) -> Result<(), Failure> {
        let crc = Crc(self.checksum.clone().finalize());
        if end.crc != crc || end.bytes != self.bytes || end.entries != entries {
            return Err(self.invalid("checksum mismatch: the export was modified or damaged"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::BufReader;

    use super::*;

    #[test]
    fn a_line_ends_at_lf_or_crlf_or_at_a_cr_outside_an_object() {
        let expected = ["{}\r\n", "{{}\r,\r}\r", "\r", "{\n", "}\r", "{}"];
        let text = expected.concat();
        for capacity in [1, 2, 64] {
            let mut input = BufReader::with_capacity(capacity, text.as_bytes());
            for expected in expected {
                let mut line = Vec::new();
                let has_end = read_line(&mut input, &mut line).unwrap();
                assert_eq!((&line[..], has_end), (expected.as_bytes(), expected != "{}"));
            }
        }
    }
}
