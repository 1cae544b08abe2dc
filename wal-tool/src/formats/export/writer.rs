//! Writes the rows of an export, and maintains their checksum.

use std::io::{self, Write};

use crc32fast::Hasher;
use hardlog::EntryId;
use serde_json::{Value, json};

use crate::base::number;

/// Size of the output buffer, in bytes.
const BUFFER: usize = 256 << 10;

/// Buffers the lines of an export and maintains their checksum.
pub(crate) struct LineWriter<'a> {
    to: Box<dyn Write + 'a>,
    line: Vec<u8>,
    checksum: Hasher,
    written: u64,
}

impl<'a> LineWriter<'a> {
    pub(crate) fn new(to: Box<dyn Write + 'a>) -> Self {
        Self { to, line: Vec::with_capacity(BUFFER), checksum: Hasher::new(), written: 0 }
    }

    pub(crate) fn object(&mut self, object: &Value) -> io::Result<()> {
        writeln!(self.line, "{object}")?;
        self.flush_if_full(BUFFER)
    }

    pub(crate) fn entry(&mut self, id: EntryId, payload: &[u8]) -> io::Result<()> {
        self.line.extend_from_slice(b"{\"base64\":\"");
        number::base64_into(&mut self.line, payload);
        let (index, tag, term) = (id.index, id.tag, id.term);
        writeln!(
            self.line,
            "\",\"index\":{index},\"row\":\"entry\",\"tag\":{tag},\"term\":{term}}}"
        )?;
        self.flush_if_full(BUFFER)
    }

    /// Flushes the buffer if it contains at least `threshold` bytes.
    fn flush_if_full(&mut self, threshold: usize) -> io::Result<()> {
        if self.line.len() < threshold {
            return Ok(());
        }
        self.checksum.update(&self.line);
        self.written += self.line.len() as u64;
        self.to.write_all(&self.line)?;
        self.line.clear();
        Ok(())
    }

    /// Writes the final line, with the entry count (if given) and the checksum of all earlier
    /// lines.
    pub(crate) fn end(&mut self, schema: &str, entries: Option<u64>, code: u8) -> io::Result<()> {
        self.flush_if_full(0)?;
        let crc = self.checksum.clone().finalize();
        let mut end = json!({
            "schema": schema,
            "row": "end",
            "exit": code,
            "bytes": self.written,
            "crc": format!("{crc:08x}"),
        });
        if let Some(entries) = entries {
            end["entries"] = json!(entries);
        }
        self.object(&end)?;
        self.flush_if_full(0)?;
        self.to.flush()
    }
}
