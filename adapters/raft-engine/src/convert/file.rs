//! Reads the batches of one of raft-engine's files.
//!
//! ```text
//!  file   = magic · version (u64) · [alignment (u64), in format 2] · batch…
//!  batch  = length << 8 | compression (u64) · offset of the footer (u64) · [block] · footer
//!  block  = entries · CRC-32 (u32)
//!         | length of the entries (u32) · the entries in LZ4 · CRC-32 (u32)
//!  footer = items · CRC-32 (u32)
//! ```
//!
//! A `u64` is big-endian, and a `u32` little-endian. In format 2, the checksum of a footer is XORed
//! with the file's *signature*, its number, so the old batches of a recycled file are not intact.

use std::{
    fs::File,
    io::{self, BufReader, Read},
    path::PathBuf,
};

use super::{
    error::{Result, SourceError, io_error},
    items::{self, Item},
};

const MAGIC: &[u8] = b"RAFT-LOG-FILE-HEADER-9986AB3E47F320B394C8E84916EB0ED5";
const BATCH_HEADER_LEN: u64 = 16;
pub(super) const CHECKSUM_LEN: usize = 4;
/// A scan reads this much at a time, and so skips most of a long block.
const BUFFER_LEN: usize = 4096;
/// No LZ4 block expands by more than this factor.
const EXPANSION_MAX: usize = 255;

/// A file of one of the two queues.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct QueueFile {
    pub(super) number: u64,
    pub(super) path: PathBuf,
}

/// The header of a batch. No checksum covers it.
#[derive(Clone, Copy)]
pub(super) struct Header {
    pub(super) len: u64,
    pub(super) footer_offset: u64,
    compression: u8,
}

impl Header {
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (first, rest) = bytes.split_first_chunk()?;
        let footer_offset = u64::from_be_bytes(*rest.first_chunk()?);
        Some(Self { len: u64::from_be_bytes(*first) >> 8, footer_offset, compression: first[7] })
    }

    /// Whether it can describe a batch of at most `len_max` bytes.
    pub(super) fn is_valid(&self, len_max: u64) -> bool {
        self.len <= len_max
            && self.compression <= 1
            && (BATCH_HEADER_LEN..self.len).contains(&self.footer_offset)
    }
}

/// Returns the items of a footer, and the signature with which its checksum is right.
pub(super) fn decode_footer(footer: &[u8]) -> Option<(Vec<(u64, Item<'_>)>, u64)> {
    let (encoded, checksum) = footer.split_last_chunk()?;
    // This rejects arbitrary bytes after a few of them, whereas the checksum reads all.
    let items = items::decode(encoded)?;
    Some((items, u64::from(crc32fast::hash(encoded) ^ u32::from_le_bytes(*checksum))))
}

/// A batch with an intact footer.
pub(super) struct Batch<'a> {
    pub(super) offset: u64,
    pub(super) items: Vec<(u64, Item<'a>)>,
}

impl Batch<'_> {
    /// The bytes of all entries.
    pub(super) fn block_len(&self) -> u32 {
        let end = |(_, item): &(u64, Item<'_>)| match item {
            Item::Entries(entries) => entries.places().last().map(|place| place.end),
            _ => None,
        };
        self.items.iter().rev().find_map(end).unwrap_or(0)
    }
}

/// An open file.
pub(super) struct Reader {
    pub(super) path: PathBuf,
    input: BufReader<File>,
    position: u64,
    len: u64,
    /// 0 in format 1.
    pub(super) signature: u64,
    /// The end of the batches that [`Self::next_batch`] has returned.
    pub(super) end: u64,
}

impl Reader {
    /// Opens a file. The last one of a queue may be only preallocated, and then has no batches.
    ///
    /// # Errors
    /// `Unreadable`, `Io`.
    pub(super) fn open(file: &QueueFile, is_last: bool) -> Result<Self> {
        let path = file.path.clone();
        let input = File::open(&path).map_err(|e| io_error(&path, e))?;
        let len = input.metadata().map_err(|e| io_error(&path, e))?.len();
        let input = BufReader::with_capacity(BUFFER_LEN, input);
        let mut reader = Self { path, input, position: 0, len, signature: 0, end: 0 };
        let magic_len = MAGIC.len() as u64;
        let header = reader.read(0, magic_len + 16)?;
        let (fields, _) = header.strip_prefix(MAGIC).unwrap_or_default().as_chunks();
        match fields.iter().copied().map(u64::from_be_bytes).collect::<Vec<_>>()[..] {
            [1, ..] => reader.end = magic_len + 8,
            // Only raft-engine's own tests use an alignment.
            [2, 0] => {
                reader.end = magic_len + 16;
                reader.signature = file.number & u64::from(u32::MAX);
            }
            _ if is_last && reader.read(0, len)?.iter().all(|byte| *byte == 0) => reader.end = len,
            _ => return Err(SourceError::Unreadable(reader.path)),
        }
        Ok(reader)
    }

    /// Returns the next batch, unless it is missing or damaged. `footer` receives its bytes.
    pub(super) fn next_batch<'a>(&mut self, footer: &'a mut Vec<u8>) -> Result<Option<Batch<'a>>> {
        let offset = self.end;
        let Some(header) = self.header(offset)? else { return Ok(None) };
        *footer = self.read(offset + header.footer_offset, header.len - header.footer_offset)?;
        match decode_footer(footer) {
            Some((items, signature)) if signature == self.signature => {
                self.end += header.len;
                Ok(Some(Batch { offset, items }))
            }
            _ => Ok(None),
        }
    }

    pub(super) const fn is_at_end(&self) -> bool {
        self.end == self.len
    }

    /// Returns the entries of the batch at `offset`, or `None` if they are damaged. Only their
    /// length, [`Batch::block_len`], reveals damage to the header's compression.
    pub(super) fn block(&mut self, offset: u64, len: u32) -> Result<Option<Vec<u8>>> {
        let Some(header) = self.header(offset)? else { return Ok(None) };
        let stored =
            self.read(offset + BATCH_HEADER_LEN, header.footer_offset - BATCH_HEADER_LEN)?;
        let block = decode_block(stored, header.compression == 1);
        Ok(block.filter(|block| block.len() == len as usize))
    }

    fn header(&mut self, offset: u64) -> Result<Option<Header>> {
        let header = Header::decode(&self.read(offset, BATCH_HEADER_LEN)?);
        Ok(header.filter(|header| header.is_valid(self.len - offset)))
    }

    /// Reads `len` bytes, or fewer at the end of the file.
    pub(super) fn read(&mut self, offset: u64, len: u64) -> Result<Vec<u8>> {
        let len = len.min(self.len.saturating_sub(offset));
        self.read_exactly(offset, len).map_err(|e| io_error(&self.path, e))
    }

    fn read_exactly(&mut self, offset: u64, len: u64) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; usize::try_from(len).map_err(io::Error::other)?];
        self.input.seek_relative(offset.wrapping_sub(self.position).cast_signed())?;
        self.input.read_exact(&mut bytes)?;
        self.position = offset + len;
        Ok(bytes)
    }
}

fn decode_block(mut block: Vec<u8>, is_compressed: bool) -> Option<Vec<u8>> {
    if block.is_empty() {
        return Some(block);
    }
    let (stored, checksum) = block.split_last_chunk()?;
    if crc32fast::hash(stored) != u32::from_le_bytes(*checksum) {
        return None;
    }
    if !is_compressed {
        block.truncate(stored.len());
        return Some(block);
    }
    let (len, compressed) = stored.split_first_chunk()?;
    let len = usize::try_from(u32::from_le_bytes(*len)).ok()?;
    if len / EXPANSION_MAX > compressed.len() {
        return None;
    }
    lz4_flex::block::decompress(compressed, len).ok().filter(|entries| entries.len() == len)
}
