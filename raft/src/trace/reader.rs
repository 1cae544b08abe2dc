//! Reads a trace one event at a time, even while it is still being written.
//!
//! A line longer than [`LINE_MAX`] is an error, and is never fully buffered.

use std::io::{self, BufRead, Read};

use serde::Deserialize;

use super::{Event, EventKind, Header, NAME, VERSION};

/// The maximum length of a line, in bytes.
pub const LINE_MAX: u64 = 1 << 20;

/// An error from reading a trace or one of its lines.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The underlying reader failed.
    #[error("cannot be read: {0}")]
    Io(#[from] io::Error),
    /// The first line is not a trace header.
    #[error("not a hardlog trace: the first line does not contain \"{NAME}{VERSION}\"")]
    NotATrace,
    /// The trace has a newer format version.
    #[error(
        "trace version {0} is newer than the supported version {VERSION}; upgrade this program"
    )]
    Newer(u32),
    /// A line is malformed or too long.
    #[error("line {line}: {why}")]
    Line {
        /// The line number, starting at 1.
        line: u64,
        /// A description of the problem.
        why: String,
    },
}

/// An iterator over the events of a trace.
///
/// It returns `None` at the end of the input, but resumes if it is called again after more has been
/// written. After an error in one line, it continues with the next.
#[derive(Debug)]
pub struct Reader<R> {
    from: R,
    header: Header,
    line: u64,
    /// The start of a line whose newline has not been read yet.
    partial: Vec<u8>,
}

/// The header's format field alone, so that the version can be checked before parsing the rest.
#[derive(Deserialize)]
struct Name {
    trace: String,
}

impl<R: BufRead> Reader<R> {
    /// Reads the header.
    ///
    /// # Errors
    /// Fails if the header is incomplete, malformed or of an unsupported version.
    pub fn new(mut from: R) -> Result<Self, ReadError> {
        let mut first = Vec::new();
        if !read_line(&mut from, &mut first, 1)? {
            return Err(ReadError::NotATrace);
        }
        let name: Name = serde_json::from_slice(&first).map_err(|_| ReadError::NotATrace)?;
        let version = name.trace.strip_prefix(NAME).and_then(|version| version.parse().ok());
        match version {
            Some(VERSION) => {}
            Some(newer) if newer > VERSION => return Err(ReadError::Newer(newer)),
            _ => return Err(ReadError::NotATrace),
        }
        let header = serde_json::from_slice(&first);
        let header = header.map_err(|why| ReadError::Line { line: 1, why: why.to_string() })?;
        Ok(Self { from, header, line: 1, partial: Vec::new() })
    }

    /// Returns the trace's header.
    #[must_use]
    pub fn header(&self) -> &Header {
        &self.header
    }

    fn read(&mut self) -> Result<Option<Event>, ReadError> {
        loop {
            let number = self.line + 1;
            match read_line(&mut self.from, &mut self.partial, number) {
                Ok(false) => return Ok(None),
                Ok(true) => self.line = number,
                Err(error) => {
                    self.line = number;
                    return Err(error);
                }
            }
            let event = serde_json::from_slice::<Event>(&self.partial);
            self.partial.clear();
            match event {
                Ok(Event { what: EventKind::Unknown, .. }) => {}
                Ok(event) => return Ok(Some(event)),
                Err(why) => {
                    return Err(ReadError::Line { line: number, why: why.to_string() });
                }
            }
        }
    }
}

impl<R: BufRead> Iterator for Reader<R> {
    type Item = Result<Event, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.read().transpose()
    }
}

/// Appends to `line` up to the next newline, which is dropped. Returns `false` if none is found.
fn read_line(from: &mut impl BufRead, line: &mut Vec<u8>, number: u64) -> Result<bool, ReadError> {
    let limit = (LINE_MAX + 1).saturating_sub(line.len() as u64);
    from.by_ref().take(limit).read_until(b'\n', line)?;
    if line.last() == Some(&b'\n') {
        line.pop();
        return Ok(true);
    }
    if line.len() as u64 <= LINE_MAX {
        return Ok(false);
    }
    line.clear();
    from.skip_until(b'\n')?;
    Err(ReadError::Line { line: number, why: format!("longer than {LINE_MAX} bytes") })
}
