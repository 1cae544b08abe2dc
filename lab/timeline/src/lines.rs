//! Reads lines of arbitrary bytes from a file, from standard input, or from a growing file.
//!
//! UTF-16 input is transcoded to UTF-8. Memory use is bounded: for a line longer than `LINE_MAX`,
//! only its first `LINE_MAX` bytes and its full length are kept.
//!
//! A followed file is polled at its end. If it has become shorter, it was truncated or replaced,
//! and reading restarts from the beginning. An unterminated last line is returned only if the file
//! is not being followed.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, Cursor, Seek, SeekFrom},
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use crate::decode::Decoded;

/// The maximum number of bytes kept per line.
pub const LINE_MAX: usize = 256 << 10;
/// The polling interval for a followed file.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// One line, without its terminator.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Line {
    /// The line number, starting at 1.
    pub number: u64,
    /// The line's content, truncated to `LINE_MAX` bytes.
    pub bytes: Vec<u8>,
    /// The line's full length in bytes.
    pub len: u64,
}

impl Line {
    /// Returns the line as text, or a message if it is too long, is not UTF-8 or contains NUL.
    pub fn text(&self) -> Result<&str, String> {
        if self.len > self.bytes.len() as u64 {
            return Err(format!("a line of {} bytes is not shown", self.len));
        }
        match std::str::from_utf8(&self.bytes) {
            Ok(text) if !text.contains('\0') => Ok(text),
            _ => Err(format!("{} bytes of non-text data", self.len)),
        }
    }
}

/// A source of lines.
pub struct Lines {
    from: Decoded<Box<dyn BufRead>>,
    /// The path to poll for more data, if the file is being followed.
    follow: Option<PathBuf>,
    line: Line,
}

impl Lines {
    /// Opens `path`, or standard input for `-`. If `follow` is set, reads wait for the file to
    /// grow.
    pub fn open(path: &Path, follow: bool) -> io::Result<Self> {
        let stdin = path.as_os_str() == "-";
        let from: Box<dyn BufRead> = if stdin {
            Box::new(BufReader::new(io::stdin()))
        } else {
            Box::new(BufReader::with_capacity(LINE_MAX, File::open(path)?))
        };
        let follow = (follow && !stdin).then(|| path.to_owned());
        Ok(Self { from: Decoded::new(from), follow, line: Line::default() })
    }

    /// Reads lines from a buffer in memory.
    pub fn of(bytes: impl AsRef<[u8]> + 'static) -> Self {
        let from: Box<dyn BufRead> = Box::new(Cursor::new(bytes));
        Self { from: Decoded::new(from), follow: None, line: Line::default() }
    }

    /// Returns the next line, or `None` at the end of input. A followed file has no end: the method
    /// waits for more data, and calls `idle` before each wait.
    pub fn next(&mut self, mut idle: impl FnMut() -> io::Result<()>) -> io::Result<Option<Line>> {
        loop {
            if self.fill()? {
                let number = self.line.number + 1;
                let line = std::mem::take(&mut self.line);
                self.line.number = number;
                return Ok(Some(Line { number, ..line }));
            }
            if self.follow.is_none() {
                if self.line.len == 0 {
                    return Ok(None);
                }
                let line = std::mem::take(&mut self.line);
                return Ok(Some(Line { number: line.number + 1, ..line }));
            }
            idle()?;
            thread::sleep(POLL_INTERVAL);
            self.reopen()?;
        }
    }

    /// Reads more of the current line. Returns whether it reached the line terminator.
    fn fill(&mut self) -> io::Result<bool> {
        loop {
            let buffer = match self.from.fill_buf() {
                Ok(buffer) => buffer,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            };
            if buffer.is_empty() {
                return Ok(false);
            }
            let end = buffer.iter().position(|byte| *byte == b'\n');
            let part = buffer.get(..end.unwrap_or(buffer.len())).unwrap_or_default();
            let room = LINE_MAX.saturating_sub(self.line.bytes.len()).min(part.len());
            self.line.bytes.extend_from_slice(part.get(..room).unwrap_or_default());
            self.line.len += part.len() as u64;
            let consumed = part.len() + usize::from(end.is_some());
            self.from.consume(consumed);
            if end.is_some() {
                if self.line.bytes.last() == Some(&b'\r') && self.line.len <= LINE_MAX as u64 {
                    self.line.bytes.pop();
                    self.line.len -= 1;
                }
                return Ok(true);
            }
        }
    }

    /// Reopens the followed file. Restarts from the beginning if the file is now shorter than the
    /// number of bytes already read.
    fn reopen(&mut self) -> io::Result<()> {
        let Some(path) = &self.follow else { return Ok(()) };
        // The file may be missing while it is being replaced. Retry on the next poll.
        let Ok(meta) = std::fs::metadata(path) else { return Ok(()) };
        let mut file = File::open(path)?;
        let truncated = meta.len() < self.from.consumed();
        if !truncated {
            file.seek(SeekFrom::Start(self.from.consumed()))?;
        }
        let from: Box<dyn BufRead> = Box::new(BufReader::with_capacity(LINE_MAX, file));
        if truncated {
            (self.from, self.line) = (Decoded::new(from), Line::default());
        } else {
            self.from.replace_source(from);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn all(mut lines: Lines) -> Vec<Line> {
        let mut found = Vec::new();
        while let Some(line) = lines.next(|| Ok(())).unwrap() {
            found.push(line);
        }
        found
    }

    #[test]
    fn lines_split_at_lf_and_crlf_and_the_last_needs_no_terminator() {
        let found = all(Lines::of(b"one\r\n\ntwo"));
        let texts: Vec<_> = found.iter().map(|line| line.text().unwrap()).collect();
        assert_eq!(texts, ["one", "", "two"]);
        assert_eq!(found.iter().map(|line| line.number).collect::<Vec<_>>(), [1, 2, 3]);
    }

    #[test]
    fn an_overlong_line_is_truncated_and_reports_its_length() {
        let bytes: &'static [u8] = vec![b'x'; 3 * LINE_MAX].leak();
        let found = all(Lines::of(bytes));
        assert_eq!((found.len(), found[0].bytes.len()), (1, LINE_MAX));
        assert!(found[0].text().unwrap_err().contains("786432 bytes"));
    }

    #[test]
    fn binary_lines_are_reported_as_errors() {
        let found = all(Lines::of(b"\xff\xff\nok\n\0\n"));
        assert!(found[0].text().is_err() && found[1].text().is_ok() && found[2].text().is_err());
    }

    #[test]
    fn a_file_is_followed_through_growth_and_truncation() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(b"one\ntw").unwrap();
        let path = file.path().to_owned();
        let mut lines = Lines::open(&path, true).unwrap();
        let text = |line: Option<Line>| line.unwrap().text().unwrap().to_owned();
        assert_eq!(text(lines.next(|| Ok(())).unwrap()), "one");
        let line = lines.next(|| {
            file.write_all(b"o\n")?;
            file.flush()
        });
        assert_eq!(text(line.unwrap()), "two");
        let line = lines.next(|| std::fs::write(&path, "new\n"));
        let line = line.unwrap().unwrap();
        assert_eq!((line.number, line.text().unwrap()), (1, "new"));
    }
}
