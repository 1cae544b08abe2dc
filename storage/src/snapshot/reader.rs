//! Reads a snapshot at any position, verifying each chunk before returning any of its bytes.
//!
//! The file is never memory-mapped: a snapshot is usually read once and sequentially, and a bad
//! sector must produce an error instead of a signal. Errors are not cached, so the next read
//! retries the disk.
//!
//! INVARIANT: memory use is one chunk plus the metadata, both bounded by the format's limits.

use std::{
    fmt,
    io::{self, Read, Seek, SeekFrom},
    path::PathBuf,
    sync::Arc,
};

use bytes::Bytes;
use crc32fast::Hasher;
use twox_hash::XxHash3_64;

use super::{
    SnapshotInfo, SnapshotOffer,
    format::{
        CHUNK_HEADER_LEN, FileLayout, HEADER_LEN, SnapshotHeader, TRAILER_LEN, Trailer,
        decode_closing, header_field,
    },
};
use crate::{
    batch::SnapshotMark,
    entry::{EntryId, LogId},
    envelope::{
        Codec, Encoding, InvalidEnvelope, KEY_BLOCK_LEN, KeyBlock, MasterKey, Mode, Settings,
        SnapshotPart,
    },
    error::{Error, Evidence, KeyError, Reason, Result},
    fs::{Access, Dir, File, Fs, read_full},
    layout::SnapshotName,
    segment::read_up_to,
};

/// Reads the payload of a snapshot; see [`SnapshotStore::open`](super::SnapshotStore::open).
///
/// [`Read`] and [`Seek`] operate on the payload bytes. An `io::Error` from `read` wraps an
/// [`Error`], which [`SnapshotReader::read_at`] returns directly. If the snapshot is replaced or
/// deleted, the reader continues with the file that it opened.
pub struct SnapshotReader {
    file: Arc<dyn File>,
    path: PathBuf,
    header: SnapshotHeader,
    header_crc: u32,
    /// The metadata field as it is stored.
    stored_meta: Bytes,
    /// The closing envelope. Empty if the file is not encrypted.
    closing: Bytes,
    /// `Plain`, or `Encrypted` with the file's key block.
    pub(crate) encoding: Encoding,
    /// `None` while the file is encrypted and has not been unlocked.
    plaintext: Option<Plaintext>,
    trailer: Trailer,
    layout: FileLayout,
    /// The verified header and payload of the chunk whose number is in `loaded`.
    buf: Vec<u8>,
    loaded: Option<u64>,
    position: u64,
}

/// The parts of a reader that need the key if the file is encrypted.
struct Plaintext {
    codec: Codec,
    meta: Bytes,
    payload_crc: u32,
}

impl SnapshotReader {
    /// Opens the file `name` and verifies its header, metadata and trailer. This needs no key, but
    /// an encrypted file has empty metadata and an unreadable payload until [`Self::unlock`]. The
    /// file is corrupt if its header has another index or term than its name.
    pub(crate) fn open(fs: &dyn Fs, log_id: LogId, name: &str) -> Result<Self> {
        Self::open_in(fs, Dir::Snapshots, name, Some(log_id))
    }

    /// Opens the snapshot file `name` in the root of `fs` without its log, for example because the
    /// segments are lost. A group's snapshot must have its original name.
    ///
    /// An encrypted file needs the master key that the log had when the file was written. `keys` is
    /// ignored for other files.
    ///
    /// # Errors
    /// As for [`SnapshotStore::open`](super::SnapshotStore::open).
    pub fn open_file(fs: &dyn Fs, name: &str, keys: &[MasterKey]) -> Result<Self> {
        let mut reader = Self::open_in(fs, Dir::Root, name, None)?;
        if reader.header.is_encrypted {
            // The data key is bound to the directory's id. `of_group` is its own inverse.
            let group = SnapshotName::parse(name).map_or(0, |name| name.group);
            let directory_id = reader.header.log_id.of_group(group);
            let settings = Settings { keys: keys.into(), ..Settings::default() };
            let codec = Codec::open(&settings, &reader.encoding, directory_id, &reader.path)?;
            reader.unlock(&codec)?;
        }
        Ok(reader)
    }

    /// Returns whether the file is encrypted.
    #[must_use]
    pub const fn is_encrypted(&self) -> bool {
        self.header.is_encrypted
    }

    /// Like [`Self::open`], in any directory. Without a `log_id`, the file may belong to any log.
    pub(crate) fn open_in(
        fs: &dyn Fs,
        dir: Dir,
        name: &str,
        log_id: Option<LogId>,
    ) -> Result<Self> {
        let path = fs.file_path(dir, name);
        let file = fs.open(dir, name, Access::Read).map_err(|e| Error::io("open", &path, e))?;
        // Outside `snapshots/`, an operator may have given the file any name.
        let name = SnapshotName::parse(name).filter(|_| dir == Dir::Snapshots);
        Self::from_file(file, path, log_id, name)
    }

    /// Like [`Self::open_in`], for a file that is already open.
    pub(super) fn from_file(
        file: Arc<dyn File>,
        path: PathBuf,
        log_id: Option<LogId>,
        name: Option<SnapshotName>,
    ) -> Result<Self> {
        let file_len = file.len().map_err(|e| Error::io("stat", &path, e))?;
        let read = |at, len| read_up_to(&*file, at, len).map_err(|e| Error::io("read", &path, e));
        let damage = |offset, reason| Error::corrupt(&path, offset, reason, Evidence::WholeFile);

        let (header, header_crc) = SnapshotHeader::decode(&read(0, HEADER_LEN)?, &path)?;
        if log_id.is_some_and(|log_id| header.log_id != log_id) {
            return Err(damage(header_field::LOG_ID.start as u64, Reason::ForeignLog));
        }
        if name.is_some_and(|name| name != SnapshotName::new(name.group, header.id)) {
            return Err(damage(header_field::ID_AND_SALT.start as u64, Reason::Snapshot));
        }

        // Decoding the header checked that this is at most about 64 KiB.
        let meta = read(HEADER_LEN as u64, header.meta_len as usize)?;
        if meta.len() < header.meta_len as usize
            || header.checksum_of_meta(&meta) != header.meta_crc
        {
            return Err(damage(HEADER_LEN as u64, Reason::Snapshot));
        }
        let encoding = match header.is_encrypted.then(|| KeyBlock::decode(&meta)) {
            None => Encoding::Plain,
            Some(Some(block)) => Encoding::Encrypted(block),
            Some(None) => return Err(damage(HEADER_LEN as u64, Reason::Meaning)),
        };

        let tail_len = header.closing_len() + TRAILER_LEN;
        let at = file_len.saturating_sub(tail_len as u64);
        let raw = read(at, tail_len)?;
        let (closing, raw) = raw.split_at_checked(header.closing_len()).unwrap_or_default();
        let incomplete = || damage(at, Reason::Snapshot);
        let trailer = Trailer::decode(raw, header_crc).ok_or_else(incomplete)?;
        let layout = FileLayout::new(&header, trailer.byte_count)
            .filter(|it| it.file_len == file_len && it.chunk_count == trailer.chunk_count)
            .ok_or_else(incomplete)?;
        let stored_meta = Bytes::from(meta);
        let plaintext = (!header.is_encrypted).then(|| Plaintext {
            codec: Codec::default(),
            meta: stored_meta.clone(),
            payload_crc: trailer.payload_crc,
        });
        Ok(Self {
            file,
            path,
            header,
            header_crc,
            stored_meta,
            closing: Bytes::copy_from_slice(closing),
            encoding,
            plaintext,
            trailer,
            layout,
            buf: Vec::new(),
            loaded: None,
            position: 0,
        })
    }

    /// Checks that the file fits the directory's mode. If it is encrypted, also authenticates its
    /// metadata and length, and makes the payload readable.
    ///
    /// # Errors
    /// `Corrupt`. The directory's data key is known to be right, so a failure means damage.
    pub(crate) fn unlock(&mut self, codec: &Codec) -> Result<()> {
        if self.header.is_encrypted != (codec.mode() == Mode::Encrypted) {
            let at = header_field::INCOMPAT.start as u64;
            return Err(Error::corrupt(&self.path, at, Reason::MixedModes, Evidence::WholeFile));
        }
        if !self.header.is_encrypted {
            return Ok(());
        }
        let envelope = self.stored_meta.slice(KEY_BLOCK_LEN..);
        let meta = codec.decrypt(self.header.context(SnapshotPart::Meta), &envelope);
        let meta = meta.map_err(|InvalidEnvelope| self.damage_at(HEADER_LEN as u64))?;
        let closing = codec.decrypt(self.header.context(SnapshotPart::Closing), &self.closing);
        let closing = closing.ok().and_then(|content| decode_closing(&content));
        let Some((_, payload_crc)) = closing.filter(|(len, _)| *len == self.len()) else {
            let tail_len = (self.closing.len() + TRAILER_LEN) as u64;
            return Err(self.damage_at(self.layout.file_len - tail_len));
        };
        self.plaintext = Some(Plaintext { codec: codec.clone(), meta, payload_crc });
        self.loaded = None;
        Ok(())
    }

    /// Returns the id of the last entry that the snapshot covers.
    #[must_use]
    pub fn id(&self) -> EntryId {
        self.header.id
    }

    /// Returns the metadata that was passed to `begin`.
    #[must_use]
    pub fn meta(&self) -> &Bytes {
        static UNKNOWN: Bytes = Bytes::new();
        self.plaintext.as_ref().map_or(&UNKNOWN, |plaintext| &plaintext.meta)
    }

    /// Returns the payload length in bytes.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.layout.payload_len()
    }

    /// Returns whether the payload is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the mark that `commit` returned for this file.
    #[must_use]
    pub fn mark(&self) -> SnapshotMark {
        let size = self.layout.file_len;
        let crc = self.trailer.file_crc;
        SnapshotMark { id: self.header.id, size, crc }
    }

    /// Returns a value that tells this file from other snapshots, even of the same entry and with
    /// the same CRCs. Continue a transfer only while it stays the same.
    ///
    /// It is a 64-bit hash that covers the file's random salt, which every release has written. A
    /// restart and a byte-for-byte copy keep it. A newly written file gets another one, even if
    /// it has the same payload.
    #[must_use]
    pub fn file_id(&self) -> u64 {
        // The seed separates most files even if `Fs::random` has repeated a salt.
        XxHash3_64::oneshot_with_seed(self.trailer.file_crc.into(), &self.header.encode().0)
    }

    /// Returns the description that a peer needs to start receiving this snapshot.
    #[must_use]
    pub fn offer(&self) -> SnapshotOffer {
        let crc = self.plaintext.as_ref().map(|plaintext| plaintext.payload_crc);
        SnapshotOffer { id: self.header.id, meta: self.meta().clone(), len: self.len(), crc }
    }

    /// Reads payload bytes starting at `position`, at most to the end of that chunk. Returns the
    /// number of bytes read, which is 0 only at the end of the payload or if `buf` is empty.
    ///
    /// # Errors
    /// `Corrupt`, with the chunk's file offset, if the chunk fails its checksum or
    /// authentication; `Io`.
    pub fn read_at(&mut self, buf: &mut [u8], position: u64) -> Result<usize> {
        if let (None, Some(needed)) = (&self.plaintext, self.encoding.key_id()) {
            let why = KeyError::Missing { needed, given: Vec::new() };
            return Err(Error::Key { path: self.path.clone(), why });
        }
        if position >= self.len() || buf.is_empty() {
            return Ok(0);
        }
        let (number, within) = self.layout.locate(position);
        if self.loaded != Some(number) {
            self.load_in_steps(number, usize::MAX, |_| {})?;
        }
        let (before, after) = self.header.chunk_margins();
        let range = CHUNK_HEADER_LEN + before + within..self.buf.len() - after;
        let chunk = self.buf.get(range).unwrap_or_default();
        let n = chunk.len().min(buf.len());
        buf[..n].copy_from_slice(&chunk[..n]);
        Ok(n)
    }

    /// Verifies every chunk, the payload CRC and the file CRC. If the file has been unlocked, this
    /// also authenticates the chunks.
    pub(crate) fn verify(&mut self) -> Result<()> {
        let (front, _) = self.header.encode();
        let mut payload = Hasher::new();
        let mut file = Hasher::new();
        file.update(&front);
        file.update(&self.stored_meta);
        for number in 0..self.layout.chunk_count {
            let body = self.load_in_steps(number, usize::MAX, |_| {})?;
            file.update(&self.buf[..CHUNK_HEADER_LEN]);
            file.combine(&body);
            payload.combine(&body);
        }
        file.update(&self.closing);
        let sums = (payload.finalize(), file.finalize());
        if sums != (self.trailer.payload_crc, self.trailer.file_crc) {
            return Err(self.damage_at(self.layout.file_len - TRAILER_LEN as u64));
        }
        Ok(())
    }

    pub(super) fn verified_info(mut self) -> Result<SnapshotInfo> {
        self.verify()?;
        Ok(self.info())
    }

    pub(super) fn info(&self) -> SnapshotInfo {
        SnapshotInfo {
            id: self.header.id,
            meta: self.meta().clone(),
            len: self.len(),
            file_len: self.layout.file_len,
            mark: Some(self.mark()),
            damage: None,
        }
    }

    pub(crate) const fn chunk_count(&self) -> u64 {
        self.layout.chunk_count
    }

    /// Reads chunk `number` into `buf` and verifies it, then decrypts it if the file has been
    /// unlocked. Returns the hasher of its stored bytes.
    ///
    /// Reads at most `step_len` bytes at once, and passes the length of each read to `after_step`.
    pub(crate) fn load_in_steps(
        &mut self,
        number: u64,
        step_len: usize,
        mut after_step: impl FnMut(u64),
    ) -> Result<Hasher> {
        self.loaded = None;
        let len = self.layout.chunk_len(number);
        let offset = self.layout.chunk_offset(number);
        // `open` checked the chunk size against its limit and the layout against the file length.
        debug_assert!(len <= self.header.chunk_size, "chunk {number} has {len} bytes");
        self.buf.resize(CHUNK_HEADER_LEN + len as usize, 0);
        let mut got = 0;
        for step in self.buf.chunks_mut(step_len) {
            let at = offset + got as u64;
            got +=
                read_full(&*self.file, step, at).map_err(|e| Error::io("read", &self.path, e))?;
            after_step(step.len() as u64);
        }
        let stored = &self.buf[CHUNK_HEADER_LEN..];
        let (header, body) = self.header.chunk_header(self.header_crc, number, stored);
        if got < self.buf.len() || self.buf[..CHUNK_HEADER_LEN] != header {
            return Err(self.damage_at(offset));
        }
        if let Some(Plaintext { codec, .. }) = &self.plaintext {
            let context = self.header.context(SnapshotPart::Chunk(number));
            let decrypted = codec.decrypt_in_place(context, &mut self.buf[CHUNK_HEADER_LEN..]);
            decrypted.map_err(|InvalidEnvelope| self.damage_at(offset))?;
        }
        self.loaded = Some(number);
        Ok(body)
    }

    fn damage_at(&self, offset: u64) -> Error {
        Error::corrupt(&self.path, offset, Reason::Snapshot, Evidence::WholeFile)
    }
}

impl fmt::Debug for SnapshotReader {
    /// Omits the payload, the metadata and their checksums, which may be secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotReader")
            .field("path", &self.path)
            .field("id", &self.id())
            .field("len", &self.len())
            .field("position", &self.position)
            .finish_non_exhaustive()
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
