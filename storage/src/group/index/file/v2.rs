//! The byte layout of index files for segments with groups.
//!
//! ```text
//!   identity │ group list │ term runs, refills, rewrites │ CRC │ rows of a group │ …
//!   ╰──────────────── prefix: read on open ───────────────────╯ ╰─ read on first use
//! ```

use std::ops::Range;

use byteorder::{ByteOrder, LittleEndian as LE};

use super::{
    CRC_LEN, GroupListing, IDENTITY, IndexFile, ROW_LEN, RUN_LEN, RowsInfo, SegmentIdentity,
    SegmentIndex, append_crc, decode_runs_and_refills, encode_rows, encode_runs_and_refills,
    encode_start, read_u64s, take_table, u32s, u64s,
};
use crate::{batch::groups::GroupNumber, entry::EntryId, group::index::rewritten::RewrittenRun};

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
const PREFIX_LEN: Range<usize> = 72..FIXED_LEN;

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

/// Encodes a complete version 2 file. `groups` must be sorted by group number.
pub(super) fn encode(
    identity: &SegmentIdentity,
    groups: &[(GroupNumber, SegmentIndex)],
) -> Vec<u8> {
    let count = |len: usize| u32::try_from(len).expect("bounded by the size of a segment");
    // An allocator may hold a lock while it moves a long vector, and stall the writers with it.
    let total = |len: fn(&SegmentIndex) -> usize| groups.iter().map(|(_, index)| len(index)).sum();
    let mut list = Vec::with_capacity(LISTING_LEN * groups.len());
    let mut tables = Vec::with_capacity(total(|index| {
        let SegmentIndex { runs, refills, rewritten, .. } = index;
        RUN_LEN * runs.len() + ROW_LEN * refills.len() + REWRITTEN_RUN_LEN * rewritten.len()
    }));
    let mut all_rows = Vec::with_capacity(total(|index| ROW_LEN * index.rows.len()));
    for (number, index) in groups {
        let SegmentIndex { rows, runs, next, lowest_truncation, refills, rewritten } = index;
        let RowsInfo { first, bytes, .. } = RowsInfo::of(rows.iter().copied(), *next);
        let start = all_rows.len();
        encode_rows(&mut all_rows, rows);
        u32s(&mut list, &[*number, lowest_truncation.is_some().into()]);
        u64s(&mut list, &[first, *next, lowest_truncation.unwrap_or(0), bytes]);
        u32s(&mut list, &[rows.len(), runs.len(), refills.len(), rewritten.len()].map(count));
        u32s(&mut list, &[crc32fast::hash(&all_rows[start..])]);
        encode_runs_and_refills(&mut tables, index);
        for RewrittenRun { first, next, offset, bytes } in rewritten {
            u64s(&mut tables, &[first.index, first.term, first.tag, *next]);
            u32s(&mut tables, &[*offset, *bytes]);
        }
    }
    let last = groups.iter().filter_map(|(_, index)| index.rows.last()).map(|row| row.offset).max();
    let prefix_len = FIXED_LEN + list.len() + tables.len() + CRC_LEN;
    let mut out = encode_start(VERSION, count(groups.len()), identity);
    out.reserve_exact(prefix_len + all_rows.len());
    u64s(&mut out, &[last.unwrap_or(0).into(), prefix_len as u64]);
    out.extend(list);
    out.extend(tables);
    append_crc(&mut out);
    out.extend(all_rows);
    out
}

/// Returns the prefix length that the fixed part records.
pub(super) fn prefix_len(start: &[u8]) -> Option<u64> {
    Some(LE::read_u64(start.get(PREFIX_LEN)?)).filter(|&len| len >= (FIXED_LEN + CRC_LEN) as u64)
}

/// Verifies and decodes `content`, which is the prefix without its checksum `crc`. The rows must
/// fill the rest of the file's `len` bytes exactly.
pub(super) fn decode(
    identity: SegmentIdentity,
    content: &[u8],
    crc: u32,
    len: u64,
) -> Option<IndexFile> {
    let (fixed, mut tables) = content.split_at_checked(FIXED_LEN)?;
    if crc32fast::hash(content) != crc {
        return None;
    }
    let list = take_table(&mut tables, LE::read_u32(&fixed[GROUP_COUNT]).into(), LISTING_LEN)?;
    let mut at = (content.len() + CRC_LEN) as u64;
    let mut groups = Vec::with_capacity(list.len() / LISTING_LEN);
    for record in list.as_chunks().0 {
        let listing = decode_listing(record, &mut tables, at.try_into().ok()?)?;
        at = listing.rows.byte_range().end;
        groups.push(listing);
    }
    let is_ordered = groups.is_sorted_by(|a, b| a.number < b.number);
    let last = LE::read_u64(&fixed[IDENTITY.end..]);
    (is_ordered && tables.is_empty() && at == len).then_some(IndexFile { identity, last, groups })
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
    let is_valid = first <= next
        && (count > 0) == (first < next)
        && rewritten.iter().all(|run| run.first.index < run.next);
    is_valid.then(|| GroupListing {
        number: LE::read_u32(&record[listing_field::NUMBER]),
        index: SegmentIndex { next, lowest_truncation, rewritten, ..index },
        rows: RowsInfo { first, next, bytes, at, count, crc_before: 0, crc_after },
    })
}

pub(super) fn decode_rewritten_run(bytes: &[u8; REWRITTEN_RUN_LEN]) -> RewrittenRun {
    let [index, term, tag, next] = read_u64s(bytes);
    let offset = LE::read_u32(&bytes[run_field::OFFSET]);
    let bytes = LE::read_u32(&bytes[run_field::BYTES]);
    RewrittenRun { first: EntryId { index, term, tag }, next, offset, bytes }
}
