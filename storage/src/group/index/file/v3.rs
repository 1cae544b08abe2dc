//! The byte layout of index files for segments with groups.
//!
//! ```text
//!   identity │ listing of a group │ … │ CRC │ rows of a group │ …
//!   ╰──────── prefix: read on open ────────╯ ╰─ read on first use
//! ```
//!
//! Interleaved groups have a row for each entry, so the numbers are variable-length integers, and a
//! row stores its distance from the previous one.

use std::num::NonZeroU32;

use byteorder::{ByteOrder, LittleEndian as LE};

use super::{
    CRC_LEN, GroupListing, IndexFile, IndexRow, RowsInfo, SegmentIdentity, SegmentIndex, TermRun,
    append_crc, encode_start, u32s, u64s,
    v2::{FIXED_LEN, collect_listings},
};
use crate::{
    batch::{
        compact::{push_varint, read_varint},
        groups::GroupNumber,
        lone::LoneEntry,
    },
    entry::{EntryId, Index},
    group::index::rewritten::RewrittenRun,
};

pub(super) const VERSION: u32 = 3;
/// Few encoded listings are longer.
const USUAL_LISTING_LEN: usize = 48;
/// An allocator may hold a lock while it moves a long vector, and stall the writers with it. The
/// rows are therefore collected in chunks of about this length.
const CHUNK_LEN: usize = 60 << 10;

/// The encoded listings and rows of the groups so far.
#[derive(Debug, Default)]
pub(crate) struct Encoder {
    group_count: u32,
    /// The highest offset of any row.
    last: u32,
    listings: Vec<u8>,
    full_chunks: Vec<Vec<u8>>,
    chunk: Vec<u8>,
}

impl Encoder {
    pub(super) fn with_capacity(group_count: usize) -> Self {
        Self { listings: Vec::with_capacity(USUAL_LISTING_LEN * group_count), ..Self::default() }
    }

    pub(super) fn add(&mut self, number: GroupNumber, index: &SegmentIndex) {
        self.group_count += 1;
        self.last = self.last.max(index.rows.last().map_or(0, |row| row.offset));
        let start = self.chunk.len();
        encode_rows(&mut self.chunk, &index.rows);
        encode_listing(&mut self.listings, number, index, &self.chunk[start..]);
        if self.chunk.len() >= CHUNK_LEN {
            self.full_chunks.push(std::mem::take(&mut self.chunk));
        }
    }

    /// Returns the complete file.
    pub(super) fn file(&self, identity: &SegmentIdentity) -> Vec<u8> {
        let chunks = self.full_chunks.iter().chain([&self.chunk]);
        let prefix_len = FIXED_LEN + self.listings.len() + CRC_LEN;
        let mut out = encode_start(VERSION, self.group_count, identity);
        out.reserve_exact(prefix_len + chunks.clone().map(Vec::len).sum::<usize>());
        u64s(&mut out, &[self.last.into(), prefix_len as u64]);
        out.extend_from_slice(&self.listings);
        append_crc(&mut out);
        debug_assert_eq!(out.len(), prefix_len);
        for chunk in chunks {
            out.extend_from_slice(chunk);
        }
        out
    }
}

fn encode_listing(out: &mut Vec<u8>, number: GroupNumber, index: &SegmentIndex, rows: &[u8]) {
    let SegmentIndex { runs, next, lowest_truncation, refills, rewritten, .. } = index;
    let RowsInfo { first, bytes, .. } = RowsInfo::of(index.rows.iter().copied(), *next);
    varints(out, [number.into(), first, *next, bytes, rows.len() as u64]);
    u32s(out, &[crc32fast::hash(rows)]);
    encode_list(out, lowest_truncation.as_slice(), |&index| [index]);
    encode_list(out, runs, |run| [run.first, run.term, run.tag]);
    encode_list(out, refills, |&(index, offset)| [index, offset.into()]);
    encode_list(out, rewritten, |&RewrittenRun { first, next, offset, bytes }| {
        [first.index, first.term, first.tag, next, offset.into(), bytes.into()]
    });
}

fn encode_list<T, const N: usize>(out: &mut Vec<u8>, items: &[T], fields: fn(&T) -> [u64; N]) {
    push_varint(out, items.len() as u64);
    for item in items {
        varints(out, fields(item));
    }
}

fn encode_rows(out: &mut Vec<u8>, rows: &[IndexRow]) {
    let Some(start) = rows.first() else { return };
    push_varint(out, rows.len() as u64);
    let mut previous = IndexRow::truncated(start.first, 0);
    for &row in rows {
        let bytes = u64::from(row.bytes) << 1 | u64::from(row.lone.is_some());
        varints(out, [row.first - previous.first, (row.offset - previous.offset).into(), bytes]);
        if let Some(LoneEntry { position, crc }) = row.lone {
            u32s(out, &[position.get(), crc]);
        }
        previous = row;
    }
}

fn varints<const N: usize>(out: &mut Vec<u8>, values: [u64; N]) {
    for value in values {
        push_varint(out, value);
    }
}

/// Decodes `content`, the verified prefix of a file of `len` bytes without its checksum.
pub(super) fn decode(identity: SegmentIdentity, content: &[u8], len: u64) -> Option<IndexFile> {
    let mut fields = Fields(content.get(FIXED_LEN..)?);
    collect_listings(identity, content, len, |at| fields.listing(at))
        .filter(|_| fields.0.is_empty())
}

/// Decodes the rows of a group, which start at the index `first`.
pub(super) fn decode_rows(bytes: &[u8], first: Index) -> Option<Vec<IndexRow>> {
    if bytes.is_empty() {
        return Some(Vec::new());
    }
    let mut fields = Fields(bytes);
    let mut previous = IndexRow::truncated(first, 0);
    let rows = fields.list(|fields| fields.row(&previous).inspect(|&row| previous = row))?;
    fields.0.is_empty().then_some(rows)
}

/// Reads fields in order. Methods return `None` on short or invalid input.
struct Fields<'a>(&'a [u8]);

impl Fields<'_> {
    fn number<T: TryFrom<u64>>(&mut self) -> Option<T> {
        read_varint(&mut self.0)?.try_into().ok()
    }

    fn fixed(&mut self) -> Option<u32> {
        self.0.split_off(..4).map(LE::read_u32)
    }

    fn list<T>(&mut self, mut item: impl FnMut(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        /// The count is not trusted for a larger allocation.
        const RESERVED_MAX: usize = 4096;
        let count: usize = self.number()?;
        let mut items = Vec::with_capacity(count.min(RESERVED_MAX));
        for _ in 0..count {
            items.push(item(self)?);
        }
        Some(items)
    }

    fn id(&mut self) -> Option<EntryId> {
        Some(EntryId { index: self.number()?, term: self.number()?, tag: self.number()? })
    }

    /// `at` is the file offset of the group's rows.
    fn listing(&mut self, at: u32) -> Option<GroupListing> {
        let number = self.number()?;
        let rows = RowsInfo {
            first: self.number()?,
            next: self.number()?,
            bytes: self.number()?,
            len: self.number()?,
            crc_after: self.fixed()?,
            crc_before: 0,
            at,
            is_compact: true,
        };
        let index = SegmentIndex {
            lowest_truncation: self.list(Self::number)?.into_iter().min(),
            runs: self.list(|it| it.id().map(TermRun::of))?,
            refills: self.list(|it| Some((it.number()?, it.number()?)))?,
            rewritten: self.list(Self::rewritten_run)?,
            next: rows.next,
            rows: Vec::new(),
        };
        Some(GroupListing { number, index, rows })
    }

    fn rewritten_run(&mut self) -> Option<RewrittenRun> {
        Some(RewrittenRun {
            first: self.id()?,
            next: self.number()?,
            offset: self.number()?,
            bytes: self.number()?,
        })
    }

    fn row(&mut self, previous: &IndexRow) -> Option<IndexRow> {
        let first = previous.first.checked_add(self.number()?)?;
        let offset = previous.offset.checked_add(self.number()?)?;
        let bytes: u64 = self.number()?;
        let lone = match bytes & 1 {
            0 => None,
            _ => Some(LoneEntry { position: NonZeroU32::new(self.fixed()?)?, crc: self.fixed()? }),
        };
        Some(IndexRow { first, offset, bytes: (bytes >> 1).try_into().ok()?, lone })
    }
}
