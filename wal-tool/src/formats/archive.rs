//! Writes the tar archive of `bundle`: regular files under one root directory.

use std::{
    io::{self, Read, Write},
    time::Duration,
};

use tar::{Builder, EntryType, Header};

use crate::base::exit::Failure;

/// An archive being written.
pub(crate) struct Archive<'a> {
    builder: Builder<Counted<'a>>,
    /// The directory that contains all files of the archive.
    root: String,
    /// The modification time of all files, since the Unix epoch.
    time: Duration,
}

impl<'a> Archive<'a> {
    pub(crate) fn new(to: &'a mut dyn Write, root: &str, time: Duration) -> Self {
        Self { builder: Builder::new(Counted { to, len: 0 }), root: root.to_owned(), time }
    }

    /// Adds a file from memory.
    pub(crate) fn file(&mut self, name: &str, bytes: &[u8]) -> Result<(), Failure> {
        self.copy(name, bytes.len() as u64, bytes)
    }

    /// Adds a file of exactly `len` bytes. If `contents` ends earlier, the rest is zeros.
    pub(crate) fn copy(
        &mut self,
        name: &str,
        len: u64,
        contents: impl Read,
    ) -> Result<(), Failure> {
        let mut header = Header::new_ustar();
        header.set_entry_type(EntryType::Regular);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(self.time.as_secs());
        header.set_size(len);
        let contents = contents.chain(io::repeat(0)).take(len);
        Ok(self.builder.append_data(&mut header, format!("{}/{name}", self.root), contents)?)
    }

    /// Writes the end-of-archive marker and returns the archive's size in bytes.
    pub(crate) fn end(self) -> Result<u64, Failure> {
        let mut counted = self.builder.into_inner()?;
        counted.flush()?;
        Ok(counted.len)
    }
}

/// Counts the bytes that are written.
struct Counted<'a> {
    to: &'a mut dyn Write,
    len: u64,
}

impl Write for Counted<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.to.write(bytes)?;
        self.len += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_has_its_announced_length_and_its_whole_path() {
        let long = format!("log/snapshots/{}.snap", "7".repeat(90));
        let mut bytes = Vec::new();
        let mut archive = Archive::new(&mut bytes, "root", Duration::ZERO);
        archive.copy("shrunk", 4, &b"ab"[..]).ok().unwrap();
        archive.copy(&long, 1, &b"cd"[..]).ok().unwrap();
        assert_eq!(archive.end().ok(), Some(bytes.len() as u64));
        let mut files = Vec::new();
        for file in tar::Archive::new(&bytes[..]).entries().unwrap() {
            let file = file.unwrap();
            let path = file.path().unwrap().display().to_string();
            files.push((path, io::read_to_string(file).unwrap()));
        }
        let expected = [("root/shrunk".to_owned(), "ab\0\0"), (format!("root/{long}"), "c")];
        assert_eq!(files, expected.map(|(path, text)| (path, text.to_owned())));
    }
}
