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
    fs::{Access, Dir, File, Fs},
    layout::{SegmentId, segment_name},
    segment::{
        file::SegmentFile,
        header::{BATCHES_OFFSET, HEADER_LEN, SEGMENT_MAGIC},
        read_up_to, segment_path,
        walk::{WalkChecks, WalkEvent},
    },
};

/// The description of a salt.
const SALT: &str = "never shown: the checksums are seeded with it";

/// One annotated field.
#[derive(Clone, Debug, Default)]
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
    /// Whether the field is valid, or `None` if it cannot be validated in isolation.
    pub good: Option<bool>,
}

impl Field {
    fn title(offset: u64, name: impl Into<String>) -> Self {
        Self { offset, name: name.into(), ..Self::default() }
    }
}

/// Annotates the segment header or, if `offset` is given, the batch that contains that offset. If
/// no valid batch does, the bytes at the offset are interpreted as a batch anyway.
///
/// # Errors
/// `Io`. Damage is not an error; it is shown in the fields.
pub fn hex(fs: &dyn Fs, segment: SegmentId, offset: Option<u64>) -> Result<Vec<Field>> {
    let path = segment_path(fs, segment);
    let io = |op, e| Error::io(op, &path, e);
    let name = segment_name(segment);
    let file = fs.open(Dir::Root, &name, Access::Read).map_err(|e| io("open", e))?;
    let front = read_front(&*file).map_err(|e| io("read", e))?;
    let Some(offset) = offset.filter(|offset| *offset >= BATCHES_OFFSET) else {
        return Ok([header(&front, 0), header(second_copy(&front), PAGE)].concat());
    };
    let found = match SegmentFile::open(fs, segment) {
        Err(Error::NewerFormat { .. }) => None,
        found => unless_lost(found)?,
    };
    let Some(found) = found else {
        // Batch checksums cannot be computed without the salt from the segment header.
        return batch::fields(&*file, None, offset).map_err(|e| io("read", e));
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
    batch::fields(&*found.file, Some(found.read_context(None)), at).map_err(|e| io("read", e))
}

/// Annotates one copy of the segment header.
fn header(copy: &[u8], base: u64) -> Vec<Field> {
    let mut at = FieldCollector { bytes: copy, offset: base, ..FieldCollector::default() };
    at.out.push(Field::title(base, format!("segment header, copy {}", base / PAGE + 1)));
    let computed = copy.get(..HEADER_LEN).map(|copy| crc32fast::hash(&copy[..128]));
    at.push(8, "magic", "", Some(copy.starts_with(&SEGMENT_MAGIC)));
    at.numbers(2, &["format major", "format minor", "checksum id", "reserved"]);
    at.number(8, "features, compatible");
    let incompatible = at.number(8, "features, incompatible");
    at.number(8, "features, read-only");
    at.raw(16, "log id");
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
        let computed = at.bytes.get(..KEY_BLOCK_LEN - 4).map(crc32fast::hash);
        at.raw(8, "master key id");
        // The nonce, the encrypted key and the authentication tag.
        at.secret(KEY_BLOCK_LEN - 8 - 4, "wrapped data key", "never shown");
        at.crc("CRC of the key block", computed);
    }
    let is_secret = |field: &&Field| field.name.ends_with("salt") || field.name.ends_with("key");
    for field in at.out.iter().filter(is_secret) {
        debug_assert!(field.bytes.is_empty(), "the field `{}` is shown", field.name);
    }
    at.out
}

/// Consumes fields from the front of a byte slice and collects their annotations.
#[derive(Default)]
struct FieldCollector<'a> {
    bytes: &'a [u8],
    offset: u64,
    out: Vec<Field>,
    /// The bodies that the sections so far have declared.
    bodies: Vec<DeclaredBody>,
}

/// A payload or slot value declared by a section.
struct DeclaredBody {
    name: String,
    len: u64,
    crc: u64,
}

impl FieldCollector<'_> {
    /// Decodes the little-endian integer of at most 8 bytes that starts `skip` bytes ahead, or 0 if
    /// it is cut off.
    fn peek(&self, skip: usize, len: usize) -> u64 {
        let bytes = self.bytes.get(skip..skip + len).unwrap_or_default();
        bytes.iter().rev().take(8).fold(0, |sum, byte| sum << 8 | u64::from(*byte))
    }

    /// Adds a field. `says` and `good` apply only if all of its bytes are there.
    fn push(&mut self, len: usize, name: &str, says: &str, good: Option<bool>) {
        let offset = self.offset;
        let (bytes, rest) = self.bytes.split_at(len.min(self.bytes.len()));
        self.bytes = rest;
        self.offset += bytes.len() as u64;
        let (says, good) = if bytes.len() < len { ("cut off", Some(false)) } else { (says, good) };
        let shown = bytes.get(..16).unwrap_or(bytes).to_vec();
        let (name, says) = (name.to_owned(), says.to_owned());
        self.out.push(Field { offset, len: bytes.len() as u64, bytes: shown, name, says, good });
    }

    /// Adds a field that is neither decoded nor validated.
    fn raw(&mut self, len: usize, name: &str) {
        self.push(len, name, "", None);
    }

    /// Adds the remaining bytes, if there are any.
    fn rest(&mut self, name: &str) {
        if !self.bytes.is_empty() {
            self.raw(self.bytes.len(), name);
        }
    }

    fn secret(&mut self, len: usize, name: &str, says: &str) {
        self.push(len, name, says, None);
        if let Some(field) = self.out.last_mut() {
            field.bytes.clear();
        }
    }

    fn number(&mut self, len: usize, name: &str) -> u64 {
        let value = self.peek(0, len);
        self.push(len, name, &value.to_string(), None);
        value
    }

    /// Adds consecutive integers of `len` bytes each.
    fn numbers(&mut self, len: usize, names: &[&str]) {
        for name in names {
            self.number(len, name);
        }
    }

    fn file_offset(&mut self, name: &str) {
        self.push(8, name, &format!("{:#x}", self.peek(0, 8)), None);
    }

    /// Adds a CRC of bytes that are stored elsewhere, and returns it.
    fn declared_crc(&mut self, name: &str) -> u64 {
        let crc = self.peek(0, 4);
        self.push(4, name, &format!("{crc:08x}"), None);
        crc
    }

    /// Adds a stored checksum and compares it with `computed`, if available.
    fn crc(&mut self, name: &str, computed: Option<u32>) {
        let stored = self.peek(0, 4);
        match computed {
            Some(computed) => self.compare_crc(4, name, stored, computed),
            None => self.push(4, name, &format!("stored {stored:08x}, cannot be computed"), None),
        }
    }

    /// Adds bytes whose `crc` was declared earlier, and compares them with it.
    fn body(&mut self, len: usize, name: &str, crc: u64) {
        let computed = crc32fast::hash(self.bytes.get(..len).unwrap_or_default());
        self.compare_crc(len, name, crc, computed);
    }

    fn compare_crc(&mut self, len: usize, name: &str, stored: u64, computed: u32) {
        let says = format!("stored {stored:08x} computed {computed:08x}");
        self.push(len, name, &says, Some(stored == u64::from(computed)));
    }
}

/// Reads the pages with the two copies of a segment's header, as far as the file has them.
pub(crate) fn read_front(file: &dyn File) -> std::io::Result<Vec<u8>> {
    read_up_to(file, 0, usize::try_from(BATCHES_OFFSET).expect("two pages fit in usize"))
}

/// Returns the second page of `front`.
pub(super) fn second_copy(front: &[u8]) -> &[u8] {
    front.get(usize::try_from(PAGE).expect("a page fits in usize")..).unwrap_or_default()
}
