//! Streams a snapshot into a temporary file, and renames the file once it is durable.
//!
//! After a failed write the file's contents are unknown, so all later writes and the commit fail.
//!
//! On Linux, the writer waits for the writeback of each step before it starts the next. That keeps
//! the device's queue short for the log's syncs, even if the application produces data faster than
//! the disk accepts it. Short writes also keep the writer from occupying a core that a committing
//! thread is waiting for. In return, the device's latency limits the speed: at 5 ms per step, to
//! about 25 MiB/s. A failed step fails the snapshot, because the final sync may not report the
//! error again.
//!
//! INVARIANT: memory use is one chunk, regardless of the size of the snapshot.
//!
//! INVARIANT: in an encrypted directory, each chunk is encrypted before it is written, so the
//! temporary file never holds plaintext.
//!
//! INVARIANT: a snapshot is complete and synced before it gets its final name. A writer that fails
//! or is dropped before that leaves at most a temporary file, which the next open deletes.

use std::{
    fmt,
    io::{self, Write},
    path::PathBuf,
    sync::Arc,
};

use bytes::Bytes;
use crc32fast::Hasher;

use super::{
    SnapshotReader, SnapshotStore,
    format::{
        CHUNK_HEADER_LEN, FileLayout, SNAPSHOT_META_MAX, SnapshotHeader, Trailer, encode_closing,
    },
    space::Claim,
};
use crate::{
    batch::SnapshotMark,
    entry::{EntryId, INDEX_MAX},
    envelope::{self, Codec, Mode, SnapshotPart},
    error::{Error, InvalidBatch, Result},
    fs::{File, SyncPoint, is_full, paced::write_in_steps_with, write_full},
};

/// Writes the payload of a snapshot; see [`SnapshotStore::begin`].
///
/// Use [`Write`] to supply the payload. After one write error, all later writes fail. `flush` does
/// nothing; only [`SnapshotWriter::commit`] makes the data durable. Dropping the writer without
/// calling `commit` deletes the partial file.
pub struct SnapshotWriter {
    store: SnapshotStore,
    file: Arc<dyn File>,
    unfinished: String,
    claim: Claim,
    /// A call has failed for lack of space, and was repeated.
    has_repeated: bool,
    codec: Codec,
    header: SnapshotHeader,
    header_crc: u32,
    /// Space for a chunk header and any envelope prefix, then the payload of the current chunk.
    buf: Vec<u8>,
    /// The file offset at which the chunk in `buf` will be written.
    offset: u64,
    chunk_count: u64,
    /// The stored length of the chunks written so far.
    stored_len: u64,
    payload_len: u64,
    /// Hashes the stored bytes of the chunks written so far.
    stored_hasher: Hasher,
    /// Hashes their payload if the file is encrypted. Otherwise that is the stored bytes.
    payload_hasher: Hasher,
    file_hasher: Hasher,
    /// The message of the first write error.
    failed: Option<String>,
    /// Whether the file has been renamed to its final name.
    renamed: bool,
}

impl SnapshotWriter {
    pub(super) fn begin(store: SnapshotStore, id: EntryId, meta: &[u8]) -> Result<Self> {
        if id.index > INDEX_MAX {
            return Err(Error::Invalid(InvalidBatch::IndexSpace));
        }
        if meta.len() > SNAPSHOT_META_MAX {
            return Err(Error::TooLarge { len: meta.len() as u64, max: SNAPSHOT_META_MAX as u64 });
        }
        let codec = store.codec_for_writing()?;
        let (header, meta) = Self::header_and_meta(&store, &codec, id, meta)?;
        let (raw, header_crc) = header.encode();
        let front = [&raw[..], &meta].concat();
        let mut claim = store.files.claim(store.group, true);
        let (file, unfinished) = store.files.create(store.name(id), &mut claim)?;
        let chunk_size = store.chunk_size as usize;
        let mut writer = Self {
            store,
            file,
            unfinished,
            claim,
            has_repeated: false,
            codec,
            header,
            header_crc,
            buf: Vec::with_capacity(CHUNK_HEADER_LEN + chunk_size),
            offset: 0,
            chunk_count: 0,
            stored_len: 0,
            payload_len: 0,
            stored_hasher: Hasher::new(),
            payload_hasher: Hasher::new(),
            file_hasher: Hasher::new(),
            failed: None,
            renamed: false,
        };
        writer.file_hasher.update(&front);
        writer.append(&front).map_err(|e| Error::io("write", writer.path(), e))?;
        writer.reset_buf();
        Ok(writer)
    }

    /// Builds the header and the metadata field of a new file.
    fn header_and_meta(
        store: &SnapshotStore,
        codec: &Codec,
        id: EntryId,
        meta: &[u8],
    ) -> Result<(SnapshotHeader, Bytes)> {
        let fs = &store.files.fs;
        let key_block = codec.encoding().key_block();
        let salt = match key_block {
            // The salt ties the envelopes to this file, and `Fs::random` may repeat.
            Some(_) => u64::from_le_bytes(envelope::random()?),
            None => fs.random().map_err(|e| Error::io("random", fs.root(), e))?,
        };
        let mut header = SnapshotHeader {
            log_id: store.log_id,
            id,
            salt,
            chunk_size: store.chunk_size,
            meta_len: 0,
            meta_crc: 0,
            is_encrypted: key_block.is_some(),
            // No two ciphertexts have the same CRC by their structure.
            has_digests: key_block.is_none(),
        };
        let mut field =
            codec.encrypt(header.context(SnapshotPart::Meta), Bytes::copy_from_slice(meta))?;
        if let Some(block) = key_block {
            field = [&block.as_bytes()[..], &field].concat().into();
        }
        header.meta_len = u32::try_from(field.len()).expect("the caller has checked the length");
        header.meta_crc = header.checksum_of_meta(&field);
        Ok((header, field))
    }

    /// Allocates the complete file for a payload of `len` bytes. If a write extended an allocated
    /// file, XFS would reserve as much again past its end, and keep that.
    pub(super) fn allocate(&mut self, len: u64) -> Result<()> {
        let (before, after) = self.header.chunk_margins();
        let margins = (before + after) as u64;
        let chunk_count = len.div_ceil(u64::from(self.header.chunk_size) - margins);
        let stored_len = len.saturating_add(chunk_count.saturating_mul(margins));
        let len = FileLayout::new(&self.header, stored_len).map_or(len, |layout| layout.file_len);
        let keep = || {
            self.has_repeated = true;
            Some((&*self.file, len))
        };
        let allocated = self.claim.run(len, || self.file.allocate(len), keep);
        allocated.map_err(|e| Error::io("receive a snapshot into", self.path(), e))
    }

    /// Returns the id of the last entry that the snapshot covers.
    #[must_use]
    pub fn id(&self) -> EntryId {
        self.header.id
    }

    /// Returns the number of payload bytes written so far.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.payload_len
    }

    /// Returns whether no payload has been written.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.payload_len == 0
    }

    /// Returns the CRC-32 of the payload written so far.
    pub(super) fn payload_crc(&self) -> u32 {
        let crc = if self.header.is_encrypted { &self.payload_hasher } else { &self.stored_hasher };
        let mut crc = crc.clone();
        crc.update(self.buffered());
        crc.finalize()
    }

    /// Completes and syncs the file, then renames it to its final name. This atomically replaces
    /// any existing snapshot with the same index and term.
    ///
    /// Write the returned mark to the log next. The log ignores a snapshot until it is marked.
    ///
    /// # Errors
    /// `Io` or `Full`. The store is then unchanged, except that after a failed rename or directory
    /// sync it may hold the complete new file. `Poisoned` if an earlier write failed.
    pub fn commit(mut self) -> Result<SnapshotMark> {
        let path = self.path();
        self.check_not_failed()?;
        if !self.buffered().is_empty() {
            self.write_chunk().map_err(|e| Error::io("write", &path, e))?;
        }
        if self.header.is_encrypted {
            let content = encode_closing(self.payload_len, self.payload_crc()).into();
            let closing =
                self.codec.encrypt(self.header.context(SnapshotPart::Closing), content)?;
            self.file_hasher.update(&closing);
            self.append(&closing).map_err(|e| Error::io("write", &path, e))?;
        }
        let trailer = Trailer {
            chunk_count: self.chunk_count,
            byte_count: self.stored_len,
            payload_crc: self.stored_hasher.clone().finalize(),
            file_crc: self.file_hasher.clone().finalize(),
        };
        let raw = trailer.encode(self.header_crc);
        self.append(&raw).map_err(|e| Error::io("write", &path, e))?;
        let layout = FileLayout::new(&self.header, self.stored_len);
        let expected = layout.map(|it| (it.file_len, it.chunk_count, it.payload_len()));
        let written = (self.offset, self.chunk_count, self.payload_len);
        assert_eq!(expected, Some(written), "a reader would find the snapshot incomplete");
        let files = &self.store.files;
        let name = self.store.name(self.id());
        if self.has_repeated {
            // The file may be too long, or have space past its end; see `allocate`.
            let shortened = files.permit.run(|| self.file.truncate(self.offset));
            shortened.map_err(|e| Error::io("write", &path, e))?;
        }
        // DURABILITY: sync the contents before the rename. Otherwise a power loss could leave an
        // incomplete file under the name of a snapshot that the log depends on.
        if !self.store.omitted_sync.is(SyncPoint::Snapshot) {
            files.permit.run(|| self.file.sync()).map_err(|e| Error::io("sync", &path, e))?;
        }
        if self.has_repeated {
            self.read_back()?;
        }
        let path = self.store.path(name);
        let renamed = files.rename(&self.unfinished, name, self.offset, &mut self.claim);
        renamed.map_err(|e| Error::io("rename", &path, e))?;
        self.renamed = true;
        // DURABILITY: the rename must be durable before the caller writes the mark to the log.
        self.store.sync_name(name)?;
        Ok(SnapshotMark { id: self.id(), size: self.offset, crc: trailer.file_crc })
    }

    /// Verifies the file. On NFS, the error of a write can be the only report that earlier ones were
    /// lost.
    fn read_back(&self) -> Result<()> {
        let reader = SnapshotReader::from_file(Arc::clone(&self.file), self.path(), None, None);
        let why = "the file system lost data while it was full; take the snapshot again";
        let lost = Error::io("write", self.path(), io::Error::new(io::ErrorKind::StorageFull, why));
        let verified = reader.and_then(|mut reader| reader.verify());
        verified.map_err(|e| if matches!(e, Error::Io { .. }) { e } else { lost })
    }

    /// Fails with `Poisoned` if an earlier write has failed.
    pub(super) fn check_not_failed(&self) -> Result<()> {
        self.failed.clone().map_or(Ok(()), |why| Err(Error::Poisoned { why }))
    }

    /// Returns the path of the temporary file, for error messages.
    pub(super) fn path(&self) -> PathBuf {
        self.store.files.path(&self.unfinished)
    }

    /// Returns the payload of the current chunk.
    fn buffered(&self) -> &[u8] {
        &self.buf[CHUNK_HEADER_LEN + self.header.chunk_margins().0..]
    }

    /// Turns the payload in `buf` into an envelope.
    fn encrypt_chunk(&mut self) -> io::Result<()> {
        let (before, after) = self.header.chunk_margins();
        self.payload_hasher.update(&self.buf[CHUNK_HEADER_LEN + before..]);
        self.buf.resize(self.buf.len() + after, 0);
        let context = self.header.context(SnapshotPart::Chunk(self.chunk_count));
        let encrypted = self.codec.encrypt_in_place(context, &mut self.buf[CHUNK_HEADER_LEN..]);
        Ok(encrypted.inspect_err(|e| self.failed = Some(e.to_string()))?)
    }

    /// Writes the chunk in `buf`, which must not be empty, and resets the buffer.
    fn write_chunk(&mut self) -> io::Result<()> {
        debug_assert_eq!(
            self.header.is_encrypted,
            self.codec.mode() == Mode::Encrypted,
            "the snapshot does not match its directory's mode"
        );
        if self.header.is_encrypted {
            self.encrypt_chunk()?;
        }
        let stored = &self.buf[CHUNK_HEADER_LEN..];
        let len = stored.len();
        debug_assert!(
            (1..=self.header.chunk_size as usize).contains(&len),
            "a chunk has {len} bytes, but the chunk size is {}",
            self.header.chunk_size
        );
        let (header, body) = self.header.chunk_header(self.header_crc, self.chunk_count, stored);
        self.buf[..CHUNK_HEADER_LEN].copy_from_slice(&header);
        self.file_hasher.update(&header);
        self.file_hasher.combine(&body);
        self.stored_hasher.combine(&body);
        self.stored_len += len as u64;
        self.chunk_count += 1;
        let chunk = std::mem::take(&mut self.buf);
        let result = self.append(&chunk);
        self.buf = chunk;
        self.reset_buf();
        result
    }

    fn reset_buf(&mut self) {
        self.buf.clear();
        self.buf.resize(CHUNK_HEADER_LEN + self.header.chunk_margins().0, 0);
    }

    /// Appends `bytes` to the file, and records any error in `failed`.
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let end = self.offset + bytes.len() as u64;
        let Self { store, file, claim, has_repeated, .. } = self;
        let done = write_in_steps_with(&**file, bytes, self.offset, |piece, offset| {
            let write = || write_full(&**file, piece, offset);
            claim.run(piece.len() as u64, write, || {
                *has_repeated = true;
                Some((&**file, store.newest_len()))
            })
        });
        if done.as_ref().is_err_and(is_full) {
            // The file has the log's spare space now.
            claim.give_back(file);
        }
        match &done {
            Ok(()) => self.offset = end,
            Err(e) => self.failed = Some(format!("write {}: {e}", self.unfinished)),
        }
        done
    }
}

impl fmt::Debug for SnapshotWriter {
    /// Omits the payload, the metadata and their checksums, which may be secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotWriter")
            .field("path", &self.path())
            .field("id", &self.id())
            .field("len", &self.len())
            .field("failed", &self.failed)
            .finish_non_exhaustive()
    }
}

impl Write for SnapshotWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Some(why) = &self.failed {
            return Err(io::Error::other(why.clone()));
        }
        let full_len = CHUNK_HEADER_LEN + self.header.chunk_size as usize;
        let available = full_len - self.header.chunk_margins().1 - self.buf.len();
        let taken = bytes.get(..available).unwrap_or(bytes);
        self.buf.extend_from_slice(taken);
        self.payload_len += taken.len() as u64;
        if taken.len() == available {
            self.write_chunk()?;
        }
        Ok(taken.len())
    }

    /// Does nothing: a chunk is written when it is full, or by [`SnapshotWriter::commit`].
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for SnapshotWriter {
    fn drop(&mut self) {
        if !self.renamed {
            // DURABILITY: no directory sync. If the unlink fails or a power loss undoes it, the
            // next open of the log deletes the file.
            let _ = self.store.files.unlink(&self.unfinished);
            // A rename that has failed may still have given the file its final name.
            if self.claim.taken_len > 0 && self.file.is_deleted().unwrap_or(false) {
                self.claim.give_back(&self.file);
            }
        }
    }
}
