//! Decodes the index files that releases up to 0.1.4 wrote for segments with groups. Version 3 has
//! the same fixed part, and the same rules for its contents.
//!
//! ```text
//!   identity │ group list │ term runs, refills, rewrites │ CRC │ rows of a group │ …
//!   ╰──────────────── prefix: read on open ───────────────────╯ ╰─ read on first use
//! ```

use std::ops::Range;

use byteorder::{ByteOrder, LittleEndian as LE};

use super::{
    CRC_LEN, GroupListing, IDENTITY, IndexFile, ROW_LEN, RowsInfo, SegmentIdentity, SegmentIndex,
    decode_runs_and_refills, read_u64s, take_table,
};
use crate::{entry::EntryId, group::index::rewritten::RewrittenRun};

pub(super) const VERSION: u32 = 2;
/// Length of the fixed part that precedes the group list.
pub(super) const FIXED_LEN: usize = 80;
/// Length of one element of the group list.
const LISTING_LEN: usize = 60;
/// Encoded length of a run of rewritten entries.
const REWRITTEN_RUN_LEN: usize = 40;

/// The position of the number of groups in the fixed part.
const GROUP_COUNT: Range<usize> = 12..16;
/// The position of the prefix length in the fixed part.
pub(super) const PREFIX_LEN: Range<usize> = 72..FIXED_LEN;

/// The positions of the fields in an element of the group list.
mod listing_field {
    use std::ops::Range;

    pub(super) const NUMBER: Range<usize> = 0..4;
    pub(super) const HAS_TRUNCATION: Range<usize> = 4..8;
    /// The first and the next index, the lowest truncation, and the number of bytes.
    pub(super) const WORDS: Range<usize> = 8..40;
    /// The numbers of rows, term runs, refills and rewritten runs, and the rows' CRC.
    pub(super) const COUNTS_AND_CRC: Range<usize> = 40..60;
}

/// The positions of the fields that follow the four words of a rewritten run.
mod run_field {
    use std::ops::Range;

    pub(super) const OFFSET: Range<usize> = 32..36;
    pub(super) const BYTES: Range<usize> = 36..40;
}

/// Returns the prefix length that the fixed part records.
pub(super) fn prefix_len(start: &[u8]) -> Option<u64> {
    Some(LE::read_u64(start.get(PREFIX_LEN)?)).filter(|&len| len >= (FIXED_LEN + CRC_LEN) as u64)
}

/// Decodes `content`, the verified prefix of a file of `len` bytes without its checksum.
pub(super) fn decode(identity: SegmentIdentity, content: &[u8], len: u64) -> Option<IndexFile> {
    let (fixed, mut tables) = content.split_at_checked(FIXED_LEN)?;
    let list = take_table(&mut tables, LE::read_u32(&fixed[GROUP_COUNT]).into(), LISTING_LEN)?;
    let mut records = list.as_chunks().0.iter();
    let next = |at| decode_listing(records.next()?, &mut tables, at);
    collect_listings(identity, content, len, next).filter(|_| tables.is_empty())
}

/// Validates the listings that `next` decodes, given the file offset of the group's rows. The rows
/// must fill the rest of the file exactly.
pub(super) fn collect_listings(
    identity: SegmentIdentity,
    content: &[u8],
    len: u64,
    mut next: impl FnMut(u32) -> Option<GroupListing>,
) -> Option<IndexFile> {
    /// No listing is shorter, in either version.
    const LISTING_LEN_MIN: usize = 13;
    let count = LE::read_u32(content.get(GROUP_COUNT)?) as usize;
    let mut groups = Vec::with_capacity(count.min(content.len() / LISTING_LEN_MIN));
    let mut at = (content.len() + CRC_LEN) as u64;
    for _ in 0..count {
        let listing = next(at.try_into().ok()?).filter(is_valid)?;
        at = listing.rows.byte_range().end;
        groups.push(listing);
    }
    let is_ordered = groups.is_sorted_by(|a, b| a.number < b.number);
    let last = LE::read_u64(content.get(IDENTITY.end..PREFIX_LEN.start)?);
    (is_ordered && at == len).then_some(IndexFile { identity, last, groups })
}

fn is_valid(GroupListing { index, rows, .. }: &GroupListing) -> bool {
    rows.first <= rows.next
        && (rows.len > 0) == (rows.first < rows.next)
        && index.runs.is_sorted_by(|a, b| a.first < b.first)
        && index.rewritten.iter().all(|run| run.first.index < run.next)
}

/// Decodes one element of the group list, and takes the group's term runs, refills and rewritten
/// runs from `tables`. `at` is the file offset of the group's rows.
fn decode_listing(record: &[u8; LISTING_LEN], tables: &mut &[u8], at: u32) -> Option<GroupListing> {
    let [first, next, truncation, bytes] = read_u64s(&record[listing_field::WORDS]);
    let mut values = [0; 5];
    LE::read_u32_into(&record[listing_field::COUNTS_AND_CRC], &mut values);
    let [count, runs, refills, rewritten, crc_after] = values;
    let index = decode_runs_and_refills(tables, runs.into(), refills.into())?;
    let rewritten = take_table(tables, rewritten.into(), REWRITTEN_RUN_LEN)?;
    let rewritten: Vec<_> = rewritten.as_chunks().0.iter().map(decode_rewritten_run).collect();
    let lowest_truncation =
        (LE::read_u32(&record[listing_field::HAS_TRUNCATION]) == 1).then_some(truncation);
    let len = (count as usize).checked_mul(ROW_LEN)?.try_into().ok()?;
    Some(GroupListing {
        number: LE::read_u32(&record[listing_field::NUMBER]),
        index: SegmentIndex { next, lowest_truncation, rewritten, ..index },
        rows: RowsInfo { first, next, bytes, at, len, is_compact: false, crc_before: 0, crc_after },
    })
}

pub(super) fn decode_rewritten_run(bytes: &[u8; REWRITTEN_RUN_LEN]) -> RewrittenRun {
    let [index, term, tag, next] = read_u64s(bytes);
    let offset = LE::read_u32(&bytes[run_field::OFFSET]);
    let bytes = LE::read_u32(&bytes[run_field::BYTES]);
    RewrittenRun { first: EntryId { index, term, tag }, next, offset, bytes }
}
