//! A minimal writer for POSIX ustar archives, which every tar implementation can read.
//!
//! ```text
//!   ┌────────────┬──────────────────────┬────────────┬─────┬────────────┐
//!   │ header 512 │ data, padded to 512  │ header 512 │  …  │ 1024 zeros │
//!   └────────────┴──────────────────────┴────────────┴─────┴────────────┘
//! ```
//!
//! It supports only what `bundle` needs: regular files smaller than 8 GiB under one root directory,
//! with paths of at most 100 bytes.

use std::{io::Write, time::Duration};

use crate::exit::Failure;

/// Headers and file data are padded to a multiple of this size.
const BLOCK: usize = 512;
/// Largest file whose length fits eleven octal digits.
const FILE_MAX: u64 = (1 << 33) - 1;

/// An archive being written.
pub(crate) struct Writer<'a> {
    to: &'a mut dyn Write,
    /// The directory that contains all files of the archive.
    root: String,
    /// The modification time of all files, since the Unix epoch.
    time: Duration,
    written: u64,
}

/// Receives the data of one file.
pub(crate) struct Body<'a, 'b> {
    archive: &'a mut Writer<'b>,
    left: u64,
    len: u64,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(to: &'a mut dyn Write, root: &str, time: Duration) -> Self {
        Self { to, root: root.to_owned(), time, written: 0 }
    }

    /// Adds a file from memory.
    pub(crate) fn file(&mut self, name: &str, bytes: &[u8]) -> Result<(), Failure> {
        let mut body = self.begin(name, bytes.len() as u64)?;
        body.write_bytes(bytes)?;
        body.end()
    }

    /// Starts a file. The caller must write exactly `len` bytes to the returned body.
    pub(crate) fn begin(&mut self, name: &str, len: u64) -> Result<Body<'_, 'a>, Failure> {
        let path = format!("{}/{name}", self.root);
        let header = header(&path, len, self.time);
        let header =
            header.ok_or_else(|| Failure::Refused(format!("{name} exceeds the limits of tar")))?;
        self.write_bytes(&header)?;
        Ok(Body { archive: self, left: len, len })
    }

    /// Writes the end-of-archive marker and returns the archive's size in bytes.
    pub(crate) fn end(mut self) -> Result<u64, Failure> {
        self.write_bytes(&[0; 2 * BLOCK])?;
        self.to.flush()?;
        Ok(self.written)
    }

    fn write_bytes(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        self.to.write_all(bytes)?;
        self.written += bytes.len() as u64;
        Ok(())
    }
}

impl Body<'_, '_> {
    /// Appends to the file. Panics if this exceeds the declared length.
    pub(crate) fn write_bytes(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        assert!(bytes.len() as u64 <= self.left, "{} of {} bytes", bytes.len(), self.left);
        self.left -= bytes.len() as u64;
        self.archive.write_bytes(bytes)
    }

    /// Pads the file to a block boundary. Panics if it is shorter than declared.
    pub(crate) fn end(self) -> Result<(), Failure> {
        assert_eq!(self.left, 0, "bytes are missing");
        let over = usize::try_from(self.len % BLOCK as u64).unwrap_or(0);
        let padding = [0; BLOCK];
        self.archive.write_bytes(&padding[..(BLOCK - over) % BLOCK])
    }
}

/// Encodes a file header. Returns `None` if the path is too long or the file too large.
fn header(path: &str, len: u64, time: Duration) -> Option<[u8; BLOCK]> {
    if path.len() > 100 || len > FILE_MAX {
        return None;
    }
    let mut header = [0; BLOCK];
    let mut set_field =
        |at: usize, text: &str| header[at..at + text.len()].copy_from_slice(text.as_bytes());
    set_field(0, path);
    set_field(100, "0000644\0");
    set_field(108, "0000000\0");
    set_field(116, "0000000\0");
    set_field(124, &format!("{len:011o}\0"));
    set_field(136, &format!("{:011o}\0", time.as_secs().min(FILE_MAX)));
    // The checksum is computed with its own field set to spaces.
    set_field(148, "        ");
    set_field(156, "0");
    set_field(257, "ustar\x0000");
    let sum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
    header[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
    Some(header)
}
