//! Produces an annotated hex dump of a segment header or a batch.
//!
//! ```text
//! 0x2000  31 bf 0b c1   magic        valid for this offset
//! 0x2004  9b 88 6b 65   head CRC     stored 656b889b computed 656b889b
//! ```
//!
//! The purpose is to show damage, so no field is trusted and every length is bounded by the bytes
//! that were read. Field names appear in JSON output and must stay stable.
//!
//! INVARIANT: segment salts and wrapped data keys are never included in the output.

mod batch;
mod packed;

use std::ops::ControlFlow;

use crate::{
    batch::PAGE,
    envelope::{ENCRYPTED, KEY_BLOCK_LEN},
    error::{Error, Result, unless_lost},
    fs::{Access, Dir, File, Fs, read_full},
    layout::{SegmentId, segment_name},
    segment::{
        file::SegmentFile,
        header::{BATCHES_OFFSET, HEADER_LEN, SEGMENT_MAGIC},
        segment_path,
        walk::{WalkChecks, WalkEvent},
    },
};

/// The description of a salt.
const SALT: &str = "never shown: the checksums are seeded with it";

/// Whether a field is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FieldValidity {
    /// The field is valid.
    Yes,
    /// The field is invalid.
    No,
    /// The field cannot be validated in isolation.
    Unknown,
}

impl FieldValidity {
    const fn from_valid(is_valid: bool) -> Self {
        if is_valid { Self::Yes } else { Self::No }
    }
}

/// One annotated field.
#[derive(Clone, Debug)]
pub struct Field {
    /// The offset of the field in the file.
    pub offset: u64,
    /// The length of the field in bytes, or 0 for a heading.
    pub len: u64,
    /// Up to 16 leading bytes of the field. Empty for secret fields.
    pub bytes: Vec<u8>,
    /// The name of the field.
    pub name: String,
    /// The decoded value or an explanation.
    pub says: String,
    /// Whether the field is valid.
    pub good: FieldValidity,
}

impl Field {
    fn title(offset: u64, name: impl Into<String>) -> Self {
        let bytes = Vec::new();
        let says = String::new();
        Self { offset, len: 0, bytes, name: name.into(), says, good: FieldValidity::Unknown }
    }
}

/// Annotates the segment header or, if `offset` is given, the batch that contains that offset. If
/// no valid batch does, the bytes at the offset are interpreted as a batch anyway.
///
/// # Errors
/// `Io`. Damage is not an error; it is shown in the fields.
pub fn hex(fs: &dyn Fs, segment: SegmentId, offset: Option<u64>) -> Result<Vec<Field>> {
    let path = segment_path(fs, segment);
    let io = |op| {
        let path = path.clone();
        move |e| Error::io(op, path, e)
    };
    let name = segment_name(segment);
    let file = fs.open(Dir::Root, &name, Access::Read).map_err(io("open"))?;
    let front = read_front(&*file).map_err(io("read"))?;
    let Some(offset) = offset.filter(|offset| *offset >= BATCHES_OFFSET) else {
        return Ok([header(&front, 0), header(second_copy(&front), PAGE)].concat());
    };
    let found = match SegmentFile::open(fs, segment) {
        Err(Error::NewerFormat { .. }) => None,
        found => unless_lost(found)?,
    };
    let Some(found) = found else {
        // Batch checksums cannot be computed without the salt from the segment header.
        return batch::fields(&*file, None, offset).map_err(io("read"));
    };
    let mut at = offset & !7;
    found.walk(None, WalkChecks::Thorough, |event| {
        if let WalkEvent::State(batch, _) | WalkEvent::Batch(batch, ..) = event {
            if batch.offset > offset {
                return ControlFlow::Break(());
            } else if offset < batch.end() {
                at = batch.offset;
            }
        }
        ControlFlow::Continue(())
    })?;
    batch::fields(&*found.file, Some(found.read_context(None)), at).map_err(io("read"))
}

/// Annotates one copy of the segment header.
fn header(copy: &[u8], base: u64) -> Vec<Field> {
    let mut at = FieldCollector { bytes: copy, offset: base, out: Vec::new() };
    at.out.push(Field::title(base, format!("segment header, copy {}", base / PAGE + 1)));
    let computed = copy.get(..HEADER_LEN).map(|copy| crc32fast::hash(&copy[..128]));
    at.raw(8, "magic", FieldValidity::from_valid(copy.starts_with(&SEGMENT_MAGIC)));
    at.numbers(2, &["format major", "format minor", "checksum id", "reserved"]);
    at.number(8, "features, compatible");
    let incompatible = at.number(8, "features, incompatible");
    at.number(8, "features, read-only");
    at.raw(16, "log id", FieldValidity::Unknown);
    at.number(8, "segment id");
    at.secret(8, "salt", SALT);
    at.numbers(8, &["created, ns since 1970", "batch_max", "predecessor: segment id"]);
    at.secret(8, "predecessor: salt", SALT);
    at.file_offset("predecessor: P");
    at.number(8, "predecessor: sequence");
    at.file_offset("born_end");
    at.crc("CRC of bytes 0..128", computed);
    at.number(4, "reserved");
    if incompatible & ENCRYPTED != 0 {
        key_block(&mut at);
    }
    let is_secret = |field: &&Field| field.name.ends_with("salt") || field.name.ends_with("key");
    for field in at.out.iter().filter(is_secret) {
        debug_assert!(field.bytes.is_empty(), "the field `{}` is shown", field.name);
    }
    at.out
}

fn key_block(at: &mut FieldCollector<'_>) {
    let computed = at.bytes.get(..KEY_BLOCK_LEN - 4).map(crc32fast::hash);
    at.raw(8, "master key id", FieldValidity::Unknown);
    // The nonce, the encrypted key and the authentication tag.
    at.secret(KEY_BLOCK_LEN - 8 - 4, "wrapped data key", "never shown");
    at.crc("CRC of the key block", computed);
}

/// Consumes fields from the front of a byte slice and collects their annotations.
struct FieldCollector<'a> {
    bytes: &'a [u8],
    offset: u64,
    out: Vec<Field>,
}

impl<'a> FieldCollector<'a> {
    /// Decodes the integer of `len` bytes that starts `skip` bytes ahead, or 0 if it is cut off.
    fn peek(&self, skip: usize, len: usize) -> u64 {
        read_le(self.bytes.get(skip..skip + len).unwrap_or_default())
    }

    fn take(&mut self, len: usize) -> &'a [u8] {
        let (front, rest) = self.bytes.split_at(len.min(self.bytes.len()));
        self.bytes = rest;
        self.offset += front.len() as u64;
        front
    }

    fn push(
        &mut self,
        len: usize,
        name: &str,
        describe: impl FnOnce(&[u8]) -> (String, FieldValidity),
    ) {
        let offset = self.offset;
        let bytes = self.take(len);
        let (says, good) = if bytes.len() < len {
            ("cut off".to_owned(), FieldValidity::No)
        } else {
            describe(bytes)
        };
        let shown = bytes.get(..16).unwrap_or(bytes).to_vec();
        let name = name.to_owned();
        self.out.push(Field { offset, len: bytes.len() as u64, bytes: shown, name, says, good });
    }

    /// Adds a field without a decoded value.
    fn raw(&mut self, len: usize, name: &str, good: FieldValidity) {
        self.push(len, name, |_| (String::new(), good));
    }

    fn secret(&mut self, len: usize, name: &str, says: &str) {
        self.push(len, name, |_| (says.to_owned(), FieldValidity::Unknown));
        if let Some(field) = self.out.last_mut() {
            field.bytes.clear();
        }
    }

    fn number(&mut self, len: usize, name: &str) -> u64 {
        let value = self.peek(0, len);
        self.push(len, name, |_| (value.to_string(), FieldValidity::Unknown));
        value
    }

    /// Adds consecutive integers of `len` bytes each.
    fn numbers(&mut self, len: usize, names: &[&str]) {
        for name in names {
            self.number(len, name);
        }
    }

    fn file_offset(&mut self, name: &str) {
        self.push(8, name, |bytes| (format!("{:#x}", read_le(bytes)), FieldValidity::Unknown));
    }

    /// Adds a CRC of bytes that are stored elsewhere, and returns it.
    fn declared_crc(&mut self, name: &str) -> u64 {
        let crc = self.peek(0, 4);
        self.push(4, name, |_| (format!("{crc:08x}"), FieldValidity::Unknown));
        crc
    }

    /// Adds a stored checksum and compares it with `computed`, if available.
    fn crc(&mut self, name: &str, computed: Option<u32>) {
        self.push(4, name, |stored| match (read_le(stored), computed) {
            (stored, Some(computed)) => compare_crc(stored, computed),
            (stored, None) => {
                (format!("stored {stored:08x}, cannot be computed"), FieldValidity::Unknown)
            }
        });
    }
}

/// Describes a stored CRC and the one that was computed.
fn compare_crc(stored: u64, computed: u32) -> (String, FieldValidity) {
    let good = FieldValidity::from_valid(stored == u64::from(computed));
    (format!("stored {stored:08x} computed {computed:08x}"), good)
}

/// Decodes a little-endian integer of at most 8 bytes.
fn read_le(bytes: &[u8]) -> u64 {
    bytes.iter().rev().take(8).fold(0, |sum, byte| sum << 8 | u64::from(*byte))
}

/// Reads the pages with the two copies of a segment's header, as far as the file has them.
pub(crate) fn read_front(file: &dyn File) -> std::io::Result<Vec<u8>> {
    let mut front = vec![0; usize::try_from(BATCHES_OFFSET).expect("two pages fit in usize")];
    let len = read_full(file, &mut front, 0)?;
    front.truncate(len);
    Ok(front)
}

/// Returns the second page of `front`.
pub(super) fn second_copy(front: &[u8]) -> &[u8] {
    front.get(usize::try_from(PAGE).expect("a page fits in usize")..).unwrap_or_default()
}

/// Reads up to `len` bytes at `offset`, stopping at the end of the file.
fn read(file: &dyn File, offset: u64, len: usize) -> std::io::Result<Vec<u8>> {
    let available = file.len()?.saturating_sub(offset);
    let mut bytes = vec![0; usize::try_from(available).unwrap_or(usize::MAX).min(len)];
    let got = read_full(file, &mut bytes, offset)?;
    bytes.truncate(got);
    Ok(bytes)
}
