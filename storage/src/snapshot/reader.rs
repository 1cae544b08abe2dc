//! Reads a snapshot at any position, verifying each chunk before returning any of its bytes.
//!
//! The file is never memory-mapped: a snapshot is usually read once and sequentially, and a bad
//! sector must produce an error instead of a signal. Errors are not cached, so the next read
//! retries the disk.
//!
//! INVARIANT: memory use is one chunk plus the metadata, both bounded by the format's limits.

use std::{
    io::{self, Read, Seek, SeekFrom},
    path::PathBuf,
    sync::Arc,
};

use bytes::Bytes;
use crc32fast::Hasher;

use super::{
    SnapshotInfo, SnapshotOffer,
    format::{
        CHUNK_HEADER_LEN, Geometry, HEADER_LEN, MAJOR, MINOR, SnapshotHeader, SnapshotHeaderError,
        TRAILER_LEN, Trailer, chunk_header,
    },
};
use crate::{
    batch::SnapshotMark,
    entry::{EntryId, LogId},
    error::{Error, Evidence, Reason, Result},
    fs::{Access, Dir, File, Fs, read_full},
};

/// Reads the payload of a snapshot; see [`SnapshotStore::open`](super::SnapshotStore::open).
///
/// [`Read`] and [`Seek`] operate on the payload bytes. An `io::Error` from `read` wraps an
/// [`Error`], which [`SnapshotReader::read_at`] returns directly. If the snapshot is replaced or
/// deleted, the reader continues with the file that it opened.
#[derive(Debug)]
pub struct SnapshotReader {
    file: Arc<dyn File>,
    path: PathBuf,
    header: SnapshotHeader,
    header_crc: u32,
    meta: Bytes,
    trailer: Trailer,
    geometry: Geometry,
    /// The verified header and payload of the chunk whose number is in `loaded`.
    buf: Vec<u8>,
    loaded: Option<u64>,
    position: u64,
}

impl SnapshotReader {
    /// Opens the file `name` and verifies everything except the chunks.
    pub(crate) fn open(fs: &dyn Fs, log_id: LogId, name: &str) -> Result<Self> {
        let path = fs.root().join(Dir::Snapshots.name()).join(name);
        let io = |op| {
            let path = path.clone();
            move |e| Error::io(op, path, e)
        };
        let file = fs.open(Dir::Snapshots, name, Access::Read).map_err(io("open"))?;
        let file_len = file.len().map_err(io("stat"))?;
        let damage = |offset, reason| damage(path.clone(), offset, reason);

        let mut front = [0; HEADER_LEN];
        let got = read_full(&*file, &mut front, 0).map_err(io("read"))?;
        let (header, header_crc) =
            SnapshotHeader::decode(&front[..got]).map_err(|bad| match bad {
                SnapshotHeaderError::Damaged => damage(0, Reason::Snapshot),
                SnapshotHeaderError::Malformed => damage(0, Reason::Meaning),
                SnapshotHeaderError::Newer { major, minor, incompat } => Error::NewerFormat {
                    path: path.clone(),
                    found: format!("{major}.{minor}, features {incompat:#x}"),
                    supported: format!("{MAJOR}.{MINOR}"),
                },
            })?;
        if header.log_id != log_id {
            return Err(damage(40, Reason::ForeignLog));
        }

        // Decoding the header checked that this is at most 64 KiB.
        let mut meta = vec![0; header.meta_len as usize];
        let got = read_full(&*file, &mut meta, HEADER_LEN as u64).map_err(io("read"))?;
        if got < meta.len() || crc32fast::hash(&meta) != header.meta_crc {
            return Err(damage(HEADER_LEN as u64, Reason::Snapshot));
        }

        let mut raw = [0; TRAILER_LEN];
        let at = file_len.saturating_sub(TRAILER_LEN as u64);
        let got = read_full(&*file, &mut raw, at).map_err(io("read"))?;
        let trailer = Trailer::decode(&raw[..got], header_crc);
        let geometry = trailer.and_then(|t| Geometry::new(&header, t.byte_count));
        let (Some(trailer), Some(geometry)) = (trailer, geometry) else {
            return Err(damage(at, Reason::Snapshot));
        };
        if geometry.file_len != file_len || geometry.chunk_count != trailer.chunk_count {
            return Err(damage(at, Reason::Snapshot));
        }
        let meta = Bytes::from(meta);
        let (buf, loaded, position) = (Vec::new(), None, 0);
        Ok(Self { file, path, header, header_crc, meta, trailer, geometry, buf, loaded, position })
    }

    /// Returns the id of the last entry that the snapshot covers.
    #[must_use]
    pub fn id(&self) -> EntryId {
        self.header.id
    }

    /// Returns the metadata that was passed to `begin`.
    #[must_use]
    pub fn meta(&self) -> &Bytes {
        &self.meta
    }

    /// Returns the payload length in bytes.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.geometry.byte_count
    }

    /// Returns whether the payload is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the mark that `commit` returned for this file.
    #[must_use]
    pub fn mark(&self) -> SnapshotMark {
        let (size, crc) = (self.geometry.file_len, self.trailer.file_crc);
        SnapshotMark { id: self.header.id, size, crc }
    }

    /// Returns the description that a peer needs to start receiving this snapshot.
    #[must_use]
    pub fn offer(&self) -> SnapshotOffer {
        let (len, crc) = (self.len(), self.trailer.payload_crc);
        SnapshotOffer { id: self.header.id, meta: self.meta.clone(), len, crc: Some(crc) }
    }

    /// Reads payload bytes starting at `position`, at most to the end of that chunk. Returns the
    /// number of bytes read, which is 0 only at the end of the payload or if `buf` is empty.
    ///
    /// # Errors
    /// `Corrupt`, with the chunk's file offset, if the chunk fails its checksum; `Io`.
    pub fn read_at(&mut self, buf: &mut [u8], position: u64) -> Result<usize> {
        if position >= self.len() || buf.is_empty() {
            return Ok(0);
        }
        let (number, within) = self.geometry.locate(position);
        self.load(number)?;
        let chunk = self.buf.get(CHUNK_HEADER_LEN + within..).unwrap_or_default();
        let n = chunk.len().min(buf.len());
        buf[..n].copy_from_slice(&chunk[..n]);
        Ok(n)
    }

    /// Verifies every chunk, the payload CRC and the file CRC.
    pub(crate) fn verify(&mut self) -> Result<()> {
        let (front, _) = self.header.encode();
        let (mut payload, mut file) = (Hasher::new(), Hasher::new());
        file.update(&front);
        file.update(&self.meta);
        for number in 0..self.geometry.chunk_count {
            self.loaded = None;
            let body = self.load(number)?.expect("a chunk that was not loaded is hashed");
            file.update(&self.buf[..CHUNK_HEADER_LEN]);
            file.combine(&body);
            payload.combine(&body);
        }
        let sums = (payload.finalize(), file.finalize());
        if sums != (self.trailer.payload_crc, self.trailer.file_crc) {
            let at = self.geometry.chunk_offset(self.geometry.chunk_count);
            return Err(damage(self.path.clone(), at, Reason::Snapshot));
        }
        Ok(())
    }

    pub(super) fn info(&self) -> SnapshotInfo {
        SnapshotInfo {
            id: self.header.id,
            meta: self.meta.clone(),
            len: self.len(),
            file_len: self.geometry.file_len,
            mark: Some(self.mark()),
            damage: None,
        }
    }

    /// Reads chunk `number` into `buf` and verifies it. Returns the hasher of its payload, or
    /// `None` if the chunk was already loaded.
    fn load(&mut self, number: u64) -> Result<Option<Hasher>> {
        if self.loaded == Some(number) {
            return Ok(None);
        }
        self.loaded = None;
        let (len, offset) = (self.geometry.chunk_len(number), self.geometry.chunk_offset(number));
        // `open` checked the chunk size against its limit and the layout against the file length.
        self.buf.resize(CHUNK_HEADER_LEN + len as usize, 0);
        let got = read_full(&*self.file, &mut self.buf, offset)
            .map_err(|e| Error::io("read", &self.path, e))?;
        let mut body = Hasher::new();
        body.update(&self.buf[CHUNK_HEADER_LEN..]);
        let header = chunk_header(self.header_crc, number, len, &body);
        if got < self.buf.len() || self.buf[..CHUNK_HEADER_LEN] != header {
            return Err(damage(self.path.clone(), offset, Reason::Snapshot));
        }
        self.loaded = Some(number);
        Ok(Some(body))
    }
}

impl Read for SnapshotReader {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let n = self.read_at(buf, self.position)?;
        self.position += n as u64;
        Ok(n)
    }
}

impl Seek for SnapshotReader {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let target = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::End(by) => self.len().checked_add_signed(by),
            SeekFrom::Current(by) => self.position.checked_add_signed(by),
        };
        self.position = target.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}

pub(super) fn damage(file: PathBuf, offset: u64, reason: Reason) -> Error {
    Error::corrupt(file, offset, reason, Evidence::WholeFile)
}
