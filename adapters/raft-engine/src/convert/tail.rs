//! Finds the batches in raft-engine's files, and checks what it has cut from the last file of a queue.
//!
//! raft-engine truncates that file at the first batch that it cannot read. That is harmless for a
//! torn write and for the old contents of a recycled file, but corruption loses synced batches.
//!
//! ```text
//!  batch  = length << 8 | compression (u64) · offset of the footer (u64) · entries · footer
//!  footer = items · CRC-32 of the items (u32)
//! ```
//!
//! Only the checksum is little-endian. In format 2 it is XORed with the file's number, so the old
//! batches of a recycled file are not intact.

use std::{
    fs::File,
    io::{self, Read, Seek, SeekFrom},
    path::Path,
};

use super::error::{Result, SourceError, io_error};

/// The start of every file. The format version, 1 or 2, follows as a big-endian `u64`.
pub(super) const MAGIC: &[u8] = b"RAFT-LOG-FILE-HEADER-9986AB3E47F320B394C8E84916EB0ED5";
pub(super) const HEADER_LEN: usize = MAGIC.len() + 8;
/// In format 2, a field of this length follows.
const ALIGNMENT_LEN: usize = 8;
const BATCH_HEADER_LEN: usize = 16;
const CHECKSUM_LEN: usize = 4;

/// Fails if the data from `offset` on in the file with this `number` may include a synced batch.
///
/// # Errors
/// `Corrupt`, `LastBatchDamaged`; `Io`.
pub(super) fn check(path: &Path, number: u64, offset: u64) -> Result<()> {
    let tail = Tail::read(path, number, offset).map_err(|e| io_error(path, e))?;
    let file = path.to_owned();
    if (1..tail.bytes.len()).any(|start| tail.has_intact_footer(start)) {
        return Err(SourceError::Corrupt { file, offset });
    }
    if tail.has_intact_footer(0) || tail.is_one_whole_batch() {
        return Err(SourceError::LastBatchDamaged { file, offset });
    }
    Ok(())
}

/// Calls `each` with the items of every batch in the file with this `number`, until one is not intact
/// or `each` returns false. Returns whether that covers the whole file.
///
/// # Errors
/// `Io`.
pub(super) fn read_footers(
    path: &Path,
    number: u64,
    mut each: impl FnMut(&[u8]) -> bool,
) -> Result<bool> {
    let file = Tail::read(path, number, HEADER_LEN as u64).map_err(|e| io_error(path, e))?;
    let mut start = if file.is_signed { ALIGNMENT_LEN } else { 0 };
    while let Some((len, footer)) = file.header(start)
        && file.is_footer_intact(start, footer, len)
        && each(&file.bytes[start + footer..start + len - CHECKSUM_LEN])
    {
        start += len;
    }
    Ok(start == file.bytes.len())
}

/// The end of a file, such as the part that raft-engine does not read.
struct Tail {
    bytes: Vec<u8>,
    /// Whether the file has format 2.
    is_signed: bool,
    /// The value that is XORed into each footer's checksum.
    signature: u64,
}

impl Tail {
    fn read(path: &Path, number: u64, offset: u64) -> io::Result<Self> {
        let mut file = File::open(path)?;
        let mut header = Vec::new();
        file.by_ref().take(HEADER_LEN as u64).read_to_end(&mut header)?;
        let is_signed = header.strip_prefix(MAGIC) == Some(&2u64.to_be_bytes()[..]);
        let signature = if is_signed { number & u64::from(u32::MAX) } else { 0 };
        let mut bytes = Vec::new();
        file.seek(SeekFrom::Start(offset))?;
        file.read_to_end(&mut bytes)?;
        Ok(Self { bytes, is_signed, signature })
    }

    /// The length and the footer's offset of a batch at `start`, without validating them.
    fn header(&self, start: usize) -> Option<(usize, usize)> {
        let (len, rest) = self.bytes.get(start..)?.split_first_chunk()?;
        let footer = rest.first_chunk()?;
        let size = |value: u64| usize::try_from(value).unwrap_or(usize::MAX);
        Some((size(u64::from_be_bytes(*len) >> 8), size(u64::from_be_bytes(*footer))))
    }

    fn has_intact_footer(&self, start: usize) -> bool {
        self.header(start).is_some_and(|(len, footer)| self.is_footer_intact(start, footer, len))
    }

    /// Whether a batch at `start` of length `len` has an intact footer at its offset `footer`.
    fn is_footer_intact(&self, start: usize, footer: usize, len: usize) -> bool {
        let found = self.bytes.get(start..).and_then(|batch| batch.get(footer..len));
        let Some((items, checksum)) = found.and_then(<[u8]>::split_last_chunk) else {
            return false;
        };
        footer >= BATCH_HEADER_LEN
            && !items.is_empty()
            && u64::from(crc32fast::hash(items) ^ u32::from_le_bytes(*checksum)) == self.signature
    }

    /// Whether the data ends where its first batch ends, judging by either field of the header. A
    /// write that was cut short ends earlier, and the old contents of a recycled file end later.
    fn is_one_whole_batch(&self) -> bool {
        let Some((len, footer)) = self.header(0) else { return false };
        let Some(last) = self.bytes.iter().rposition(|byte| *byte != 0) else { return false };
        // Preallocated zeros may follow, and the checksum may end in zeros too.
        let mut ends = last + 1..=self.bytes.len().min(last + CHECKSUM_LEN);
        ends.any(|end| end == len || self.is_footer_intact(0, footer, end))
    }
}
