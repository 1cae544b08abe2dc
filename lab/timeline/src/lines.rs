//! Reads lines of arbitrary bytes from a file, from standard input, or from a growing file.
//!
//! UTF-16 with a byte order mark is transcoded to UTF-8. Memory use is bounded: for a line longer
//! than `LINE_MAX`, only its first `LINE_MAX` bytes and its full length are kept.
//!
//! A followed file is polled at its end. If it has become shorter, it was truncated or replaced,
//! and reading restarts from the beginning. An unterminated last line is returned only if the file
//! is not being followed.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, Cursor, ErrorKind, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use encoding_rs_io::DecodeReaderBytesBuilder;

/// The maximum number of bytes kept per line.
pub const LINE_MAX: usize = 256 << 10;
/// The polling interval for a followed file.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The decoder looks for a byte order mark only once, in this many bytes.
const MARK_LEN: u64 = 3;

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
    from: BufReader<Box<dyn Read>>,
    /// The path to poll for more data, if the file is being followed.
    follow: Option<PathBuf>,
    line: Line,
}

impl Lines {
    /// Opens `path`, or standard input for `-`. If `follow` is set, reads wait for the file to
    /// grow.
    pub fn open(path: &Path, follow: bool) -> io::Result<Self> {
        if path.as_os_str() == "-" {
            return Ok(Self::new(io::stdin(), None));
        }
        let file = File::open(path)?;
        if !follow {
            return Ok(Self::new(file, None));
        }
        let followed = Followed { path: path.to_owned(), file: Some(file), offset: 0 };
        Ok(Self::new(followed, Some(path.to_owned())))
    }

    /// Reads lines from a buffer in memory.
    pub fn of(bytes: impl AsRef<[u8]> + 'static) -> Self {
        Self::new(Cursor::new(bytes), None)
    }

    fn new(from: impl Read + 'static, follow: Option<PathBuf>) -> Self {
        let text = DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(from);
        Self {
            from: BufReader::with_capacity(LINE_MAX, Box::new(text)),
            follow,
            line: Line::default(),
        }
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
        }
    }

    /// Reads more of the current line. Returns whether it reached the line terminator.
    fn fill(&mut self) -> io::Result<bool> {
        loop {
            let buffer = match self.from.fill_buf() {
                Ok(buffer) => buffer,
                Err(error) => match (error.kind(), &self.follow) {
                    (ErrorKind::Interrupted, _) => continue,
                    (ErrorKind::WouldBlock | ErrorKind::NotFound, Some(_)) => return Ok(false),
                    (ErrorKind::UnexpectedEof, Some(path)) => {
                        *self = Self::open(path, true)?;
                        continue;
                    }
                    _ => return Err(error),
                },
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
}

/// A growing file. At its end, a read fails with `WouldBlock`, so that the decoder keeps an
/// incomplete character. The next read opens the file again, because it may have been replaced,
/// and fails with `UnexpectedEof` if reading must restart.
struct Followed {
    path: PathBuf,
    file: Option<File>,
    offset: u64,
}

impl Read for Followed {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let Some(file) = &mut self.file else {
            let mut file = File::open(&self.path)?;
            if !(MARK_LEN..=file.metadata()?.len()).contains(&self.offset) {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            file.seek(SeekFrom::Start(self.offset))?;
            self.file = Some(file);
            return self.read(buf);
        };
        let len = file.read(buf)?;
        if len == 0 {
            self.file = None;
            return Err(ErrorKind::WouldBlock.into());
        }
        self.offset += len as u64;
        Ok(len)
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
    fn a_followed_file_may_end_within_its_mark_or_a_character() {
        let bytes: Vec<u8> = "\u{feff}a🙂\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        let mut pieces = [0..1, 1..5, 5..7, 7..10].into_iter();
        let mut file = tempfile::NamedTempFile::new().unwrap();
        let mut lines = Lines::open(file.path(), true).unwrap();
        let line = lines.next(|| file.write_all(&bytes[pieces.next().unwrap()]));
        assert_eq!(line.unwrap().unwrap().text(), Ok("a🙂"));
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
