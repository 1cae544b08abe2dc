//! Reads an export for `import` and `snapshot import`, tolerating the formatting changes that
//! editors and mail programs make. Only one line is held in memory at a time.

use std::{
    fs,
    io::{self, BufRead, BufReader, Read},
    path::Path,
};

use crc32fast::Hasher;
use hardlog::{Entry, EntryId};
use serde_json::Value;

use crate::{exit::Failure, number};

/// The longest line, in bytes. The largest entry that an import can write, 32 MiB, takes 43 MiB.
const LINE_MAX: u64 = 48 << 20;
/// The most JSON values in a line. A parsed value takes far more memory than its text.
const VALUES_MAX: usize = 4096;
/// The UTF-8 byte order mark.
const UTF8_BOM: &[u8] = b"\xEF\xBB\xBF";

/// Converts UTF-16 input, which PowerShell redirection produces, to UTF-8, and passes other input
/// through unchanged. Exports are ASCII, so each UTF-16 code unit becomes one byte.
struct Utf16Reader<R> {
    from: R,
    /// For UTF-16, the position of the low byte in each code unit, as given by the byte order mark.
    /// `None` for UTF-8.
    low_byte: Option<usize>,
    /// Bytes that were read but not yet returned.
    pending: Vec<u8>,
    started: bool,
}

impl<R: Read> Utf16Reader<R> {
    const fn new(from: R) -> Self {
        Self { from, low_byte: None, pending: Vec::new(), started: false }
    }

    fn fill(&mut self, want: usize) -> io::Result<()> {
        while self.pending.len() < want {
            let missing = (want - self.pending.len()) as u64;
            if Read::take(&mut self.from, missing).read_to_end(&mut self.pending)? == 0 {
                break;
            }
        }
        Ok(())
    }
}

impl<R: Read> Read for Utf16Reader<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if !std::mem::replace(&mut self.started, true) {
            self.fill(2)?;
            self.low_byte = match *self.pending {
                [0xFF, 0xFE] => Some(0),
                [0xFE, 0xFF] => Some(1),
                _ => None,
            };
            if self.low_byte.is_some() {
                self.pending.clear();
            }
        }
        let Some(low) = self.low_byte else {
            if self.pending.is_empty() {
                return self.from.read(buf);
            }
            let len = self.pending.len().min(buf.len());
            buf[..len].copy_from_slice(&self.pending[..len]);
            self.pending.drain(..len);
            return Ok(len);
        };
        self.fill(2 * buf.len().min(32 << 10))?;
        let units = self.pending.as_chunks::<2>().0;
        for (to, pair) in buf.iter_mut().zip(units) {
            if pair[1 - low] != 0 || !pair[low].is_ascii() {
                let text = "the UTF-16 input contains non-ASCII characters, so it is not an export";
                return Err(io::Error::new(io::ErrorKind::InvalidData, text));
            }
            *to = pair[low];
        }
        let count = units.len();
        self.pending.clear();
        Ok(count)
    }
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
            Box::new(BufReader::new(Utf16Reader::new(io::stdin().lock())))
        } else {
            let file = fs::File::open(path);
            let file = file.map_err(|e| Failure::Io(format!("open {}: {e}", path.display())))?;
            Box::new(BufReader::with_capacity(1 << 20, Utf16Reader::new(file)))
        };
        Ok(Self { input, line: Vec::new(), checksum: Hasher::new(), number: 0, bytes: 0 })
    }

    pub(crate) fn next(&mut self) -> Result<Value, Failure> {
        self.checksum.update(&self.line);
        self.bytes += self.line.len() as u64;
        let has_newline = loop {
            self.line.clear();
            self.number += 1;
            let mut input = Read::take(&mut self.input, LINE_MAX + 1);
            let read = input.read_until(b'\n', &mut self.line);
            let read = read.map_err(|e| Failure::Io(format!("read the export: {e}")))?;
            if read == 0 {
                return Err(self.invalid("the export is truncated"));
            }
            if read as u64 > LINE_MAX {
                return Err(self.over_limit(&format!("{} MiB", LINE_MAX >> 20)));
            }
            let has_newline = self.line.last() == Some(&b'\n');
            self.line.truncate(self.line.trim_ascii_end().len());
            if self.line.starts_with(UTF8_BOM) {
                self.line.drain(..UTF8_BOM.len());
            }
            if !self.line.is_empty() {
                break has_newline;
            }
        };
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

    pub(crate) fn number(&self, of: &Value, name: &str) -> Result<u64, Failure> {
        of[name].as_u64().ok_or_else(|| self.invalid(&format!("{name} is missing or not a number")))
    }

    pub(crate) fn id(&self, of: &Value) -> Result<Option<EntryId>, Failure> {
        if of.is_null() {
            return Ok(None);
        }
        let (index, term) = (self.number(of, "index")?, self.number(of, "term")?);
        Ok(Some(EntryId { index, term, tag: self.number(of, "tag")? }))
    }

    pub(crate) fn entry(&self, row: &Value) -> Result<Entry, Failure> {
        let id = self.id(row)?.ok_or_else(|| self.invalid("the entry has no id"))?;
        let payload = row["base64"].as_str().and_then(number::decode_base64);
        let payload =
            payload.ok_or_else(|| self.invalid("the entry has no valid base64 payload"))?;
        Ok(Entry { id, payload: payload.into() })
    }

    /// Checks the checksum, byte count and entry count in the final line.
    pub(crate) fn check_end(&self, end: &Value, entries: Option<u64>) -> Result<(), Failure> {
        let crc = format!("{:08x}", self.checksum.clone().finalize());
        if end["crc"] != crc || end["bytes"] != self.bytes || entries != end["entries"].as_u64() {
            return Err(self.invalid("checksum mismatch: the export was modified or damaged"));
        }
        Ok(())
    }
}
