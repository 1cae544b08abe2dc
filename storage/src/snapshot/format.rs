//! Encodes and decodes snapshot files. It does no I/O and never allocates from an unchecked length.
//!
//! ```text
//!  0        104      104+M                                                    file length - 36
//!  ┌────────┬────────┬──────────────┬──────────────┬─────┬─────────────────────┬─────────┐
//!  │ header │ meta-  │ chunk 0      │ chunk 1      │ …   │ last chunk, may be  │ trailer │
//!  │        │ data   │ len CRC bytes│ len CRC bytes│     │ shorter             │         │
//!  └────────┴────────┴──────────────┴──────────────┴─────┴─────────────────────┴─────────┘
//! ```
//!
//! In an encrypted file, the metadata field holds the key block and an envelope, and each chunk is
//! one envelope. A *closing envelope* between the last chunk and the trailer authenticates the
//! payload's length and CRC. The header and trailer describe the stored bytes, so a file can be
//! verified and copied without a key.
//!
//! See "Snapshot file" in `docs/format.md`.
//!
//! INVARIANT: the checksums of the chunks and the trailer are seeded with the header CRC, which covers
//! a random salt for this file. That of a chunk also covers its number, so a chunk is valid at only
//! one offset of one file.
//!
//! INVARIANT: the header and trailer determine the offset and length of every chunk. A reader can
//! seek directly to any byte, and only compares a chunk's length field with the expected value.

use std::path::Path;

use byteorder::{ByteOrder, LittleEndian as LE};
use crc32fast::Hasher;
use twox_hash::XxHash3_64;

use crate::{
    entry::{EntryId, INDEX_MAX, LogId},
    envelope::{
        Context, ENCRYPTED, ENCRYPTED_OVERHEAD, ENCRYPTED_PREFIX_LEN, KEY_BLOCK_LEN,
        SUPPORTED_FEATURES, SnapshotPart,
    },
    error::{Error, Evidence, Reason, Result},
};

/// The length of the file header.
pub(crate) const HEADER_LEN: usize = 104;
/// The length of a chunk header, which holds the chunk's length and CRC.
pub(crate) const CHUNK_HEADER_LEN: usize = 8;
/// The length of the trailer.
pub(crate) const TRAILER_LEN: usize = 36;
/// The maximum length of a snapshot's metadata, in bytes.
pub const SNAPSHOT_META_MAX: usize = 64 * 1024;
/// The bytes that encryption adds to the metadata field.
pub(crate) const META_OVERHEAD: usize = KEY_BLOCK_LEN + ENCRYPTED_OVERHEAD;
/// The length of the closing envelope.
const CLOSING_LEN: usize = ENCRYPTED_OVERHEAD + 12;
/// The minimum chunk size, in bytes.
pub(crate) const CHUNK_MIN: u32 = 4096;
/// The maximum chunk size, in bytes.
pub(crate) const CHUNK_MAX: u32 = 16 << 20;
/// The first bytes of a snapshot file.
pub(crate) const MAGIC: [u8; 8] = *b"HLSNAP\n\0";
/// The first bytes of the trailer. They cannot start a chunk, because no chunk has length 0.
pub(crate) const TRAILER_MAGIC: [u8; 8] = *b"\0\0\0\0HLSE";
/// The major format version that this release writes.
pub(crate) const MAJOR: u16 = 1;
/// The minor format version that this release writes. Readers accept any minor version.
pub(crate) const MINOR: u16 = 0;
/// CRC-32/IEEE.
const CHECKSUM_CRC32: u16 = 1;
/// As [`CHECKSUM_CRC32`], but the metadata and the chunks have a [`digest`] in place of their CRCs.
const CHECKSUM_DIGESTS: u16 = 2;

/// The positions of the fields in the header. The CRC covers all bytes before it.
pub(crate) mod header_field {
    use std::ops::Range;

    pub(crate) const MAGIC: Range<usize> = 0..8;
    pub(crate) const MAJOR: Range<usize> = 8..10;
    pub(crate) const MINOR: Range<usize> = 10..12;
    pub(crate) const CHECKSUM_KIND: Range<usize> = 12..14;
    pub(crate) const INCOMPAT: Range<usize> = 24..32;
    pub(crate) const LOG_ID: Range<usize> = 40..56;
    /// The index, term and tag of the last entry, and the salt.
    pub(crate) const ID_AND_SALT: Range<usize> = 56..88;
    /// The chunk size, and the metadata's length and CRC.
    pub(crate) const CHUNK_SIZE_AND_META: Range<usize> = 88..100;
    pub(crate) const CRC: Range<usize> = 100..104;
}

/// The positions of the fields in the trailer. The CRC covers all bytes before it.
mod trailer_field {
    use std::ops::Range;

    pub(super) const MAGIC: Range<usize> = 0..8;
    pub(super) const CHUNK_COUNT: Range<usize> = 8..16;
    pub(super) const BYTE_COUNT: Range<usize> = 16..24;
    pub(super) const PAYLOAD_CRC: Range<usize> = 24..28;
    pub(super) const FILE_CRC: Range<usize> = 28..32;
    pub(super) const CRC: Range<usize> = 32..36;
}

/// The header of a snapshot file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotHeader {
    pub(crate) log_id: LogId,
    /// The last entry that the snapshot covers.
    pub(crate) id: EntryId,
    /// A random value for each file. It is never printed or sent to peers.
    pub(crate) salt: u64,
    /// The stored length of every chunk except the last.
    pub(crate) chunk_size: u32,
    pub(crate) meta_len: u32,
    /// See [`Self::checksum_of_meta`].
    pub(crate) meta_crc: u32,
    pub(crate) is_encrypted: bool,
    /// A CRC [does not show](crate::batch::digest) a lost sector among records that have their own.
    pub(crate) has_digests: bool,
}

impl SnapshotHeader {
    pub(crate) fn checksum_of_meta(&self, meta: &[u8]) -> u32 {
        if self.has_digests { digest(self.salt, meta) } else { crc32fast::hash(meta) }
    }

    /// Encodes the header of chunk `number`, and returns it with a hasher of the `stored` bytes.
    ///
    /// Combining hashers lets the chunk, payload and file CRCs share one pass over the payload.
    pub(crate) fn chunk_header(
        &self,
        header_crc: u32,
        number: u64,
        stored: &[u8],
    ) -> ([u8; CHUNK_HEADER_LEN], Hasher) {
        let len = u32::try_from(stored.len()).expect("a chunk is at most 16 MiB");
        let mut body = Hasher::new();
        body.update(stored);
        let checksum = if self.has_digests {
            digest(u64::from(header_crc) << 32 ^ number, stored)
        } else {
            let mut crc = seeded(header_crc, &number.to_le_bytes());
            crc.update(&len.to_le_bytes());
            crc.combine(&body);
            crc.finalize()
        };
        let mut out = [0; CHUNK_HEADER_LEN];
        LE::write_u32_into(&[len, checksum], &mut out);
        (out, body)
    }

    /// Returns the associated data for one of this file's envelopes.
    pub(crate) fn context(&self, part: SnapshotPart) -> Context {
        Context::snapshot(self.log_id, self.id, self.salt, part)
    }

    /// Returns the number of bytes before and after the payload in a chunk's stored bytes.
    pub(crate) const fn chunk_margins(&self) -> (usize, usize) {
        if self.is_encrypted {
            (ENCRYPTED_PREFIX_LEN, ENCRYPTED_OVERHEAD - ENCRYPTED_PREFIX_LEN)
        } else {
            (0, 0)
        }
    }

    /// Returns the number of bytes between the last chunk and the trailer.
    pub(crate) const fn closing_len(&self) -> usize {
        if self.is_encrypted { CLOSING_LEN } else { 0 }
    }

    /// Returns the encoded header and its CRC, which seeds the chunk and trailer CRCs.
    pub(crate) fn encode(&self) -> ([u8; HEADER_LEN], u32) {
        let mut out = [0; HEADER_LEN];
        out[header_field::MAGIC].copy_from_slice(&MAGIC);
        LE::write_u16(&mut out[header_field::MAJOR], MAJOR);
        LE::write_u16(&mut out[header_field::MINOR], MINOR);
        let checksum_kind = if self.has_digests { CHECKSUM_DIGESTS } else { CHECKSUM_CRC32 };
        LE::write_u16(&mut out[header_field::CHECKSUM_KIND], checksum_kind);
        // Bytes 14..16 are zero. Bytes 16..40 are feature flags.
        let features = if self.is_encrypted { ENCRYPTED } else { 0 };
        LE::write_u64(&mut out[header_field::INCOMPAT], features);
        out[header_field::LOG_ID].copy_from_slice(&self.log_id.0);
        let words = [self.id.index, self.id.term, self.id.tag, self.salt];
        LE::write_u64_into(&words, &mut out[header_field::ID_AND_SALT]);
        let lens = [self.chunk_size, self.meta_len, self.meta_crc];
        LE::write_u32_into(&lens, &mut out[header_field::CHUNK_SIZE_AND_META]);
        let crc = crc32fast::hash(&out[..header_field::CRC.start]);
        LE::write_u32(&mut out[header_field::CRC], crc);
        (out, crc)
    }

    /// Decodes the header at the start of the file `path`, and returns it with its CRC.
    ///
    /// # Errors
    /// `Corrupt`, `NewerFormat`.
    pub(crate) fn decode(front: &[u8], path: &Path) -> Result<(Self, u32)> {
        let damage = |reason| Error::corrupt(path, 0, reason, Evidence::WholeFile);
        let raw = front.get(..HEADER_LEN).ok_or_else(|| damage(Reason::Snapshot))?;
        let crc = crc32fast::hash(&raw[..header_field::CRC.start]);
        if raw[header_field::MAGIC] != MAGIC || LE::read_u32(&raw[header_field::CRC]) != crc {
            return Err(damage(Reason::Snapshot));
        }
        let major = LE::read_u16(&raw[header_field::MAJOR]);
        let minor = LE::read_u16(&raw[header_field::MINOR]);
        let features = LE::read_u64(&raw[header_field::INCOMPAT]);
        let incompat = features & !(ENCRYPTED & SUPPORTED_FEATURES);
        let checksum_kind = LE::read_u16(&raw[header_field::CHECKSUM_KIND]);
        let has_digests = checksum_kind == CHECKSUM_DIGESTS;
        if major != MAJOR || incompat != 0 || !has_digests && checksum_kind != CHECKSUM_CRC32 {
            let found = format!("{major}.{minor}, features {incompat:#x}");
            let supported = format!("{MAJOR}.{MINOR}");
            return Err(Error::NewerFormat { path: path.into(), found, supported });
        }
        let mut log_id = LogId([0; 16]);
        log_id.0.copy_from_slice(&raw[header_field::LOG_ID]);
        let mut words = [0; 4];
        LE::read_u64_into(&raw[header_field::ID_AND_SALT], &mut words);
        let [index, term, tag, salt] = words;
        let mut lens = [0; 3];
        LE::read_u32_into(&raw[header_field::CHUNK_SIZE_AND_META], &mut lens);
        let [chunk_size, meta_len, meta_crc] = lens;
        let is_encrypted = features & ENCRYPTED != 0;
        let meta_min = if is_encrypted { META_OVERHEAD } else { 0 };
        let is_valid = (CHUNK_MIN..=CHUNK_MAX).contains(&chunk_size)
            && (meta_min..=meta_min + SNAPSHOT_META_MAX).contains(&(meta_len as usize))
            && index <= INDEX_MAX;
        if !is_valid {
            return Err(damage(Reason::Meaning));
        }
        let id = EntryId { index, term, tag };
        Ok((
            Self { log_id, id, salt, chunk_size, meta_len, meta_crc, is_encrypted, has_digests },
            crc,
        ))
    }
}

/// Encodes the content of the closing envelope.
pub(crate) fn encode_closing(payload_len: u64, payload_crc: u32) -> Vec<u8> {
    [&payload_len.to_le_bytes()[..], &payload_crc.to_le_bytes()].concat()
}

/// Decodes the content of the closing envelope into the payload's length and CRC.
pub(crate) fn decode_closing(content: &[u8]) -> Option<(u64, u32)> {
    let (len, crc) = content.split_first_chunk()?;
    Some((u64::from_le_bytes(*len), u32::from_le_bytes(crc.try_into().ok()?)))
}

/// The last bytes of a snapshot file. A file without a valid trailer is incomplete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Trailer {
    pub(crate) chunk_count: u64,
    /// The total stored length of all chunks.
    pub(crate) byte_count: u64,
    /// The CRC of the chunks' stored bytes.
    pub(crate) payload_crc: u32,
    /// The CRC of all bytes before the trailer.
    pub(crate) file_crc: u32,
}

impl Trailer {
    pub(crate) fn encode(&self, header_crc: u32) -> [u8; TRAILER_LEN] {
        let mut out = [0; TRAILER_LEN];
        out[trailer_field::MAGIC].copy_from_slice(&TRAILER_MAGIC);
        LE::write_u64(&mut out[trailer_field::CHUNK_COUNT], self.chunk_count);
        LE::write_u64(&mut out[trailer_field::BYTE_COUNT], self.byte_count);
        LE::write_u32(&mut out[trailer_field::PAYLOAD_CRC], self.payload_crc);
        LE::write_u32(&mut out[trailer_field::FILE_CRC], self.file_crc);
        let crc = seeded(header_crc, &out[..trailer_field::CRC.start]).finalize();
        LE::write_u32(&mut out[trailer_field::CRC], crc);
        out
    }

    /// Decodes the trailer, if it is valid for the file with this header CRC.
    pub(crate) fn decode(raw: &[u8], header_crc: u32) -> Option<Self> {
        let raw = raw.get(..TRAILER_LEN)?;
        let crc = seeded(header_crc, &raw[..trailer_field::CRC.start]).finalize();
        let has_magic = raw[trailer_field::MAGIC] == TRAILER_MAGIC;
        (has_magic && LE::read_u32(&raw[trailer_field::CRC]) == crc).then(|| Self {
            chunk_count: LE::read_u64(&raw[trailer_field::CHUNK_COUNT]),
            byte_count: LE::read_u64(&raw[trailer_field::BYTE_COUNT]),
            payload_crc: LE::read_u32(&raw[trailer_field::PAYLOAD_CRC]),
            file_crc: LE::read_u32(&raw[trailer_field::FILE_CRC]),
        })
    }
}

/// Returns a hasher that has processed the header CRC and then `bytes`.
fn seeded(header_crc: u32, bytes: &[u8]) -> Hasher {
    let mut hasher = Hasher::new();
    hasher.update(&header_crc.to_le_bytes());
    hasher.update(bytes);
    hasher
}

#[expect(clippy::cast_possible_truncation, reason = "the fields have room for the low 32 bits")]
fn digest(seed: u64, bytes: &[u8]) -> u32 {
    XxHash3_64::oneshot_with_seed(seed, bytes) as u32
}

/// The layout of a snapshot file, computed from its header and the stored length of its chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileLayout {
    /// The offset of chunk 0.
    base: u64,
    chunk_size: u64,
    /// The bytes of each chunk that are not payload.
    chunk_overhead: u64,
    /// The total stored length of all chunks.
    byte_count: u64,
    pub(crate) chunk_count: u64,
    pub(crate) file_len: u64,
}

impl FileLayout {
    /// Returns `None` if the file length would exceed `i64::MAX`, or if the last chunk is too short
    /// to hold any payload.
    pub(crate) fn new(header: &SnapshotHeader, byte_count: u64) -> Option<Self> {
        let base = HEADER_LEN as u64 + u64::from(header.meta_len);
        let chunk_size = u64::from(header.chunk_size);
        let chunk_count = byte_count.div_ceil(chunk_size);
        let (before, after) = header.chunk_margins();
        let chunk_overhead = (before + after) as u64;
        if (1..=chunk_overhead).contains(&(byte_count % chunk_size)) {
            return None;
        }
        let file_len = chunk_count
            .checked_mul(CHUNK_HEADER_LEN as u64)?
            .checked_add(byte_count)?
            .checked_add(base + (header.closing_len() + TRAILER_LEN) as u64)?;
        i64::try_from(file_len).ok()?;
        let layout = Self { base, chunk_size, chunk_overhead, byte_count, chunk_count, file_len };
        if let Some(last) = chunk_count.checked_sub(1) {
            let rest = (CHUNK_HEADER_LEN + header.closing_len() + TRAILER_LEN) as u64;
            debug_assert_eq!(
                layout.chunk_offset(last) + u64::from(layout.chunk_len(last)) + rest,
                file_len,
                "the chunks do not fill the file: {layout:?}"
            );
            debug_assert_eq!(
                layout.locate(layout.payload_len() - 1).0,
                last,
                "the payload does not end in the last chunk: {layout:?}"
            );
        }
        Some(layout)
    }

    pub(crate) const fn payload_len(&self) -> u64 {
        self.byte_count - self.chunk_count * self.chunk_overhead
    }

    /// Returns the offset of chunk `number`, which must exist.
    pub(crate) fn chunk_offset(&self, number: u64) -> u64 {
        self.base + number * (self.chunk_size + CHUNK_HEADER_LEN as u64)
    }

    /// Returns the stored length of chunk `number`.
    pub(crate) fn chunk_len(&self, number: u64) -> u32 {
        let rest = self.byte_count.saturating_sub(number.saturating_mul(self.chunk_size));
        u32::try_from(rest.min(self.chunk_size)).expect("a chunk is at most 16 MiB")
    }

    /// Returns the chunk that holds payload byte `position`, and the byte's offset in that chunk's
    /// payload.
    pub(crate) fn locate(&self, position: u64) -> (u64, usize) {
        let per_chunk = self.chunk_size - self.chunk_overhead;
        let within = position % per_chunk;
        (position / per_chunk, usize::try_from(within).expect("a chunk is at most 16 MiB"))
    }
}
