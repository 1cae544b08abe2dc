//! Writes the rows of an export, and maintains their checksum.

use std::io::{self, Read, Write};

use crc32fast::Hasher;
use hardlog::{EntryId, SnapshotReader};
use serde::Serialize;

use super::{End, Opening, Row};
use crate::{
    base::{exit::Failure, json_value::to_json, number},
    report::json::{Base64, Crc},
};

/// Snapshot payload bytes per line.
const PIECE_LEN: u64 = 192 << 10;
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

    pub(crate) fn opening(&mut self, opening: &Opening) -> io::Result<()> {
        self.object(opening)
    }

    pub(crate) fn row(&mut self, row: &Row) -> io::Result<()> {
        self.object(row)
    }

    fn object(&mut self, object: &impl Serialize) -> io::Result<()> {
        writeln!(self.line, "{}", to_json(object))?;
        self.flush_if_full(BUFFER)
    }

    /// Writes the metadata and the payload of a snapshot.
    pub(crate) fn snapshot(&mut self, reader: &mut SnapshotReader) -> Result<(), Failure> {
        self.row(&Row::Snapshot { len: reader.len(), meta: Base64(reader.meta().to_vec()) })?;
        while let Some(piece) = read_piece(reader)? {
            self.row(&Row::Piece { base64: Base64(piece) })?;
        }
        Ok(())
    }

    /// Writes a [`Row::Entry`]. This is the hot path, so it avoids building a JSON value.
    pub(crate) fn entry(&mut self, id: EntryId, payload: &[u8]) -> io::Result<()> {
        push_entry(&mut self.line, id, payload)?;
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

    /// Writes the final line, with the checksum of all earlier lines. Only a log has `entries`.
    pub(crate) fn end(&mut self, entries: Option<u64>, exit: u8) -> io::Result<()> {
        self.flush_if_full(0)?;
        let crc = self.checksum.clone().finalize();
        let schema = match entries {
            Some(_) => "wal-tool.export.end/1".to_owned(),
            None => "wal-tool.snapshot.export.end/1".to_owned(),
        };
        self.row(&Row::End(End { schema, exit, bytes: self.written, crc: Crc(crc), entries }))?;
        self.flush_if_full(0)?;
        self.to.flush()
    }
}

/// Appends the line of a [`Row::Entry`].
pub(super) fn push_entry(
    line: &mut Vec<u8>,
    EntryId { index, term, tag }: EntryId,
    payload: &[u8],
) -> io::Result<()> {
    line.extend_from_slice(b"{\"base64\":\"");
    number::base64_into(line, payload);
    writeln!(line, "\",\"index\":{index},\"row\":\"entry\",\"tag\":{tag},\"term\":{term}}}")
}

/// Reads the next part of a snapshot's payload. Returns `None` at its end.
pub(crate) fn read_piece(reader: &mut SnapshotReader) -> Result<Option<Vec<u8>>, Failure> {
    let mut piece = Vec::new();
    match reader.take(PIECE_LEN).read_to_end(&mut piece) {
        Ok(len) => Ok((len > 0).then_some(piece)),
        Err(e) if e.kind() == io::ErrorKind::InvalidData => Err(Failure::Damaged(e.to_string())),
        Err(e) => Err(Failure::Log(e.into())),
    }
}
