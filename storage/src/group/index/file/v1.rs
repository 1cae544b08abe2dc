//! The byte layout of index files for a single log. One checksum covers the whole file, so the
//! prefix includes the rows.
//!
//! ```text
//!   identity │ next, truncation, counts │ rows │ term runs │ refills │ CRC
//! ```

use super::{
    CRC_LEN, GroupListing, IDENTITY, IndexFile, ROW_LEN, RUN_LEN, RowsInfo, SegmentIdentity,
    SegmentIndex, append_crc, are_ordered, decode_rows, decode_runs_and_refills, encode_start,
    extend_crc, read_u64s, take_table, u32s, u64s,
};

pub(super) const VERSION: u32 = 1;
/// Length of the fixed part that precedes the tables.
pub(super) const FIXED_LEN: usize = 112;

/// Encodes a complete version 1 file.
pub(crate) fn encode(identity: &SegmentIdentity, index: &SegmentIndex) -> Vec<u8> {
    let SegmentIndex { rows, runs, refills, next, lowest_truncation, .. } = index;
    let mut out = encode_start(VERSION, 0, identity);
    u64s(&mut out, &[*next, lowest_truncation.is_some().into(), lowest_truncation.unwrap_or(0)]);
    u64s(&mut out, &[rows.len(), runs.len(), refills.len()].map(|len| len as u64));
    out.reserve(ROW_LEN * rows.len());
    for row in rows {
        u64s(&mut out, &[row.first]);
        u32s(&mut out, &[row.offset, row.bytes]);
    }
    for run in runs {
        u64s(&mut out, &[run.first, run.term, run.tag]);
    }
    for &(index, offset) in refills {
        u64s(&mut out, &[index]);
        u32s(&mut out, &[offset, 0]);
    }
    append_crc(&mut out);
    out
}

/// Returns the file length that the counts in the fixed part imply.
pub(super) fn file_len(start: &[u8]) -> Option<u64> {
    let [rows, runs, refills] = read_u64s(start.get(88..FIXED_LEN)?);
    let rows_len = rows.checked_add(refills)?.checked_mul(ROW_LEN as u64)?;
    let tables_len = rows_len.checked_add(runs.checked_mul(RUN_LEN as u64)?)?;
    tables_len.checked_add((FIXED_LEN + CRC_LEN) as u64)
}

/// Verifies and decodes `content`, which is the file without its checksum `crc`.
pub(super) fn decode(identity: SegmentIdentity, content: &[u8], crc: u32) -> Option<IndexFile> {
    let (fixed, mut tables) = content.split_at_checked(FIXED_LEN)?;
    let [next, is_truncated, truncation, count, runs, refills] = read_u64s(&fixed[IDENTITY.end..]);
    let rows = take_table(&mut tables, count, ROW_LEN)?;
    let crc_before = crc32fast::hash(fixed);
    let crc_after = extend_crc(crc_before, rows);
    if extend_crc(crc_after, tables) != crc || !are_ordered(decode_rows(rows), next) {
        return None;
    }
    let index = decode_runs_and_refills(&mut tables, runs, refills)?;
    let lowest_truncation = (is_truncated == 1).then_some(truncation);
    let index = SegmentIndex { next, lowest_truncation, ..index };
    let last = decode_rows(rows).next_back().map_or(0, |row| row.offset.into());
    let at = FIXED_LEN.try_into().ok()?;
    let len = rows.len().try_into().ok()?;
    let rows = RowsInfo { at, len, crc_before, crc_after, ..RowsInfo::of(decode_rows(rows), next) };
    Some(IndexFile { identity, last, groups: vec![GroupListing { number: 0, index, rows }] })
}
