//! Decodes the index files that releases up to 0.1.4 wrote for segments with groups. Version 3 has
//! the same fixed part, and the same rules for its contents.
//!
//! ```text
//!   identity │ group list │ term runs, refills, rewrites │ CRC │ rows of a group │ …
//!   ╰──────────────── prefix: read on open ───────────────────╯ ╰─ read on first use
//! ```

use std::{array, ops::Range};

use byteorder::{ByteOrder, LittleEndian as LE};
use bytes::Buf;

use super::{
    CRC_LEN, GroupListing, IDENTITY, IndexFile, ROW_LEN, RowsInfo, SegmentIdentity, SegmentIndex,
    decode_runs_and_refills, take_table,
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
    let mut fields = &record[..];
    let number = fields.get_u32_le();
    let has_truncation = fields.get_u32_le() == 1;
    let [first, next, truncation, bytes] = array::from_fn(|_| fields.get_u64_le());
    let [count, runs, refills, rewritten, crc_after] = array::from_fn(|_| fields.get_u32_le());
    let index = decode_runs_and_refills(tables, runs.into(), refills.into())?;
    let rewritten = take_table(tables, rewritten.into(), REWRITTEN_RUN_LEN)?;
    let rewritten: Vec<_> = rewritten.as_chunks().0.iter().map(decode_rewritten_run).collect();
    let lowest_truncation = has_truncation.then_some(truncation);
    let len = (count as usize).checked_mul(ROW_LEN)?.try_into().ok()?;
    let index = SegmentIndex { next, lowest_truncation, rewritten, ..index };
    let rows = RowsInfo { first, next, bytes, at, len, crc_after, ..RowsInfo::default() };
    Some(GroupListing { number, index, rows })
}

pub(super) fn decode_rewritten_run(bytes: &[u8; REWRITTEN_RUN_LEN]) -> RewrittenRun {
    let mut fields = &bytes[..];
    let [index, term, tag, next] = array::from_fn(|_| fields.get_u64_le());
    let [offset, bytes] = array::from_fn(|_| fields.get_u32_le());
    RewrittenRun { first: EntryId { index, term, tag }, next, offset, bytes }
}
