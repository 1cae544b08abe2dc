//! Encodes and decodes the `.idx` file of a segment in a multi-group store. Does no I/O.
//!
//! ```text
//!   identity │ group list │ term runs, refills, rewrites │ CRC │ rows of a group │ …
//!   ╰──────────────── prefix: read on open ───────────────────╯ ╰─ read on first use
//! ```
//!
//! This is version 2 of the format. Like version 1 (`file`), which single logs use, it is only a
//! cache and must match the identity of its segment.

use std::ops::Range;

use byteorder::{ByteOrder, LittleEndian as LE};

use super::{
    IndexRow, SegmentIndex,
    file::{INDEX_FILE_MAX, INDEX_MAGIC, IndexTables, SegmentIdentity, u32s, u64s, write_tables},
    rewritten::RewrittenRun,
};
use crate::{
    batch::groups::GroupNumber,
    entry::{EntryId, Index, LogId},
};

const VERSION: u32 = 2;
/// Length of the fixed part that precedes the group list.
pub(crate) const FIXED_LEN: usize = 80;
/// Length of one element of the group list.
const LISTING_LEN: usize = 60;
/// Encoded length of a run of rewritten entries.
const REWRITTEN_RUN_LEN: usize = 40;

/// The decoded prefix of an index file: everything except the rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct IndexPrefix {
    pub(crate) identity: SegmentIdentity,
    /// Highest offset of any row, or 0 if there are no rows.
    pub(crate) last: u64,
    /// Sorted by group number.
    pub(crate) groups: Vec<GroupListing>,
}

/// The part of the prefix that describes one group with changes in the segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GroupListing {
    pub(crate) number: GroupNumber,
    /// Everything but the rows.
    pub(crate) index: SegmentIndex,
    pub(crate) rows: RowsInfo,
}

/// A summary of a group's rows, and their position in the index file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RowsInfo {
    /// The rows cover `first..next`, which is empty if there are no rows.
    pub(crate) first: Index,
    pub(crate) next: Index,
    /// Total payload size of the rows that were not partly truncated.
    pub(crate) bytes: u64,
    count: u32,
    crc: u32,
    at: u64,
}

impl SegmentIndex {
    /// Returns whether the segment leaves the group's index unchanged.
    pub(crate) fn is_empty(&self) -> bool {
        let Self { rows, refills, rewritten, lowest_truncation, .. } = self;
        rows.is_empty() && refills.is_empty() && rewritten.is_empty() && lowest_truncation.is_none()
    }
}

/// Encodes a complete index file. `groups` must be sorted by group number.
pub(crate) fn encode(
    identity: &SegmentIdentity,
    groups: &[(GroupNumber, SegmentIndex)],
) -> Vec<u8> {
    let count = |len: usize| u32::try_from(len).expect("bounded by what a segment holds");
    let group_lens = groups.iter().map(|(_, summary)| {
        let SegmentIndex { runs, refills, rewritten, .. } = summary;
        LISTING_LEN + 24 * runs.len() + 16 * refills.len() + REWRITTEN_RUN_LEN * rewritten.len()
    });
    let prefix = FIXED_LEN + group_lens.sum::<usize>() + 4;
    let last = groups.iter().filter_map(|(_, summary)| summary.rows.last());
    let last = last.map(|row| row.offset).max().unwrap_or(0);
    let mut out = Vec::with_capacity(prefix);
    out.extend_from_slice(&INDEX_MAGIC);
    u32s(&mut out, &[VERSION, count(groups.len())]);
    out.extend_from_slice(&identity.log_id.0);
    u64s(&mut out, &words(identity));
    u64s(&mut out, &[last.into(), u64::try_from(prefix).expect("a usize fits 64 bits")]);
    let mut rows = Vec::new();
    for (number, summary) in groups {
        let begin = rows.len();
        write_tables(
            &mut rows,
            &SegmentIndex { rows: summary.rows.clone(), ..SegmentIndex::default() },
        );
        let first = summary.rows.first().map_or(summary.next, |row| row.first);
        u32s(&mut out, &[*number, summary.lowest_truncation.is_some().into()]);
        let bytes = summary.rows.iter().filter_map(IndexRow::payload_bytes).sum();
        u64s(&mut out, &[first, summary.next, summary.lowest_truncation.unwrap_or(0), bytes]);
        let SegmentIndex { rows: own, runs, refills, rewritten, .. } = summary;
        let counts = [own.len(), runs.len(), refills.len(), rewritten.len()].map(count);
        u32s(&mut out, &counts);
        u32s(&mut out, &[crc32fast::hash(&rows[begin..])]);
    }
    for (_, summary) in groups {
        write_tables(&mut out, &SegmentIndex { rows: Vec::new(), ..summary.clone() });
        for RewrittenRun { first, next, offset, bytes } in &summary.rewritten {
            u64s(&mut out, &[first.index, first.term, first.tag, *next]);
            u32s(&mut out, &[*offset, *bytes]);
        }
    }
    let crc = crc32fast::hash(&out);
    u32s(&mut out, &[crc]);
    out.extend_from_slice(&rows);
    out
}

const fn words(identity: &SegmentIdentity) -> [u64; 4] {
    [identity.id, identity.salt, identity.end, identity.last_seq]
}

/// Returns the prefix length of a file of `len` bytes that starts with `fixed`, or `None` if it
/// cannot be a version 2 index file. Call this before allocating a buffer for the prefix.
pub(crate) fn prefix_len(fixed: &[u8], len: u64) -> Option<usize> {
    let fixed = fixed.get(..FIXED_LEN).filter(|_| len <= INDEX_FILE_MAX)?;
    let is_ours = fixed[..8] == INDEX_MAGIC && LE::read_u32(&fixed[8..12]) == VERSION;
    let prefix = LE::read_u64(&fixed[72..80]);
    let is_valid = is_ours && prefix <= len && prefix >= FIXED_LEN as u64 + 4;
    usize::try_from(prefix).ok().filter(|_| is_valid)
}

/// Verifies and decodes the prefix of a file of `len` bytes. The rows must fill the rest exactly.
pub(crate) fn decode_prefix(bytes: &[u8], len: u64) -> Option<IndexPrefix> {
    let (content, crc) = bytes.split_at_checked(prefix_len(bytes, len)? - 4)?;
    if crc.len() != 4 || LE::read_u32(crc) != crc32fast::hash(content) {
        return None;
    }
    let (fixed, rest) = content.split_at(FIXED_LEN);
    let mut log_id = LogId([0; 16]);
    log_id.0.copy_from_slice(&fixed[16..32]);
    let mut words = [0; 5];
    LE::read_u64_into(&fixed[32..72], &mut words);
    let [id, salt, end, last_seq, last] = words;
    let count = usize::try_from(LE::read_u32(&fixed[12..16])).ok()?;
    let (list, mut rest) = rest.split_at_checked(count.checked_mul(LISTING_LEN)?)?;
    let mut at = bytes.len() as u64;
    let mut groups = Vec::with_capacity(count);
    for row in list.as_chunks::<LISTING_LEN>().0 {
        let (listing, remainder) = listing(row, rest, at)?;
        at = listing.rows.byte_range().end;
        rest = remainder;
        groups.push(listing);
    }
    let is_ordered = groups.is_sorted_by(|a, b| a.number < b.number);
    let identity = SegmentIdentity { log_id, id, salt, end, last_seq };
    (is_ordered && rest.is_empty() && at == len).then_some(IndexPrefix { identity, last, groups })
}

/// Decodes one element of the group list. `tables` starts with the group's term runs, refills and
/// rewritten runs, and the remainder is returned. `at` is the file offset of the group's rows.
fn listing<'a>(
    row: &[u8; LISTING_LEN],
    tables: &'a [u8],
    at: u64,
) -> Option<(GroupListing, &'a [u8])> {
    let (mut words, mut counts) = ([0; 4], [0; 5]);
    LE::read_u64_into(&row[8..40], &mut words);
    LE::read_u32_into(&row[40..60], &mut counts);
    let ([first, next, cut, bytes], [count, runs, refills, rewritten, crc]) = (words, counts);
    let (runs, refills) = (u64::from(runs), u64::from(refills));
    let (own, remainder) =
        tables.split_at_checked(usize::try_from(24 * runs + 16 * refills).ok()?)?;
    let tables = IndexTables::split(own, [0, runs, refills])?;
    let len = usize::try_from(rewritten).ok()?.checked_mul(REWRITTEN_RUN_LEN)?;
    let (rewritten, remainder) = remainder.split_at_checked(len)?;
    let rewritten: Vec<RewrittenRun> =
        rewritten.as_chunks::<REWRITTEN_RUN_LEN>().0.iter().map(rewritten_run).collect();
    let cut = (LE::read_u32(&row[4..8]) == 1).then_some(cut);
    let is_valid = tables.is_ordered(next)
        && first <= next
        && (count > 0) == (first < next)
        && rewritten.iter().all(|rewritten_run| rewritten_run.first.index < rewritten_run.next);
    let listing = GroupListing {
        number: LE::read_u32(&row[..4]),
        index: SegmentIndex { rewritten, ..tables.without_rows(next, cut) },
        rows: RowsInfo { first, next, bytes, count, crc, at },
    };
    is_valid.then_some((listing, remainder))
}

fn rewritten_run(bytes: &[u8; REWRITTEN_RUN_LEN]) -> RewrittenRun {
    let mut words = [0; 4];
    LE::read_u64_into(&bytes[..32], &mut words);
    let [index, term, tag, next] = words;
    let (offset, bytes) = (LE::read_u32(&bytes[32..36]), LE::read_u32(&bytes[36..]));
    RewrittenRun { first: EntryId { index, term, tag }, next, offset, bytes }
}

/// Replaces the segment identity in an encoded file. Returns `None` if its prefix is invalid.
pub(crate) fn set_identity(bytes: &mut [u8], identity: &SegmentIdentity) -> Option<()> {
    let len = bytes.len() as u64;
    let end = prefix_len(bytes, len)? - 4;
    decode_prefix(bytes.get(..end + 4)?, len)?;
    LE::write_u64_into(&words(identity), &mut bytes[32..64]);
    let crc = crc32fast::hash(&bytes[..end]);
    LE::write_u32(&mut bytes[end..end + 4], crc);
    Some(())
}

impl RowsInfo {
    /// Describes rows that have no byte range of their own: those of a single log, or in memory.
    pub(crate) const fn of_log((first, next): (Index, Index), bytes: u64) -> Self {
        Self { first, next, bytes, count: 0, crc: 0, at: 0 }
    }

    pub(crate) fn byte_range(&self) -> Range<u64> {
        self.at..self.at + 16 * u64::from(self.count)
    }

    /// Decodes the rows from the bytes at [`Self::byte_range`]. Returns `None` if they are invalid.
    pub(crate) fn read(&self, bytes: &[u8]) -> Option<Vec<IndexRow>> {
        let tables = IndexTables::split(bytes, [self.count.into(), 0, 0])?;
        let is_valid = crc32fast::hash(bytes) == self.crc
            && tables.first().unwrap_or(self.next) == self.first
            && tables.is_ordered(self.next);
        is_valid.then(|| tables.rows())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::group::index::TermRun;

    const IDENTITY: SegmentIdentity =
        SegmentIdentity { log_id: LogId([7; 16]), id: 1, salt: 2, end: 3, last_seq: 4 };

    /// Builds group indexes with the given numbers of rows, runs and refills.
    fn summaries(groups: &[(u32, [u8; 3], bool)]) -> Vec<(GroupNumber, SegmentIndex)> {
        let summary = |&(number, [rows, runs, refills], is_cut): &(u32, [u8; 3], bool)| {
            let row = |i: u8| IndexRow { first: i.into(), offset: 9000 + u32::from(i), bytes: 5 };
            let run = |i: u8| TermRun { first: i.into(), term: number.into(), tag: 0 };
            let summary = SegmentIndex {
                rows: (0..rows).map(row).collect(),
                runs: (0..runs).map(run).collect(),
                next: 300,
                lowest_truncation: is_cut.then_some(number.into()),
                refills: (0..refills).map(|i| (i.into(), 77)).collect(),
                rewritten: (0..refills)
                    .map(|i| rewritten_run(&[i / 2 + 1; REWRITTEN_RUN_LEN]))
                    .map(in_order)
                    .collect(),
            };
            (number, summary)
        };
        groups.iter().map(summary).collect()
    }

    fn in_order(rewritten_run: RewrittenRun) -> RewrittenRun {
        RewrittenRun { next: rewritten_run.first.index + 1, ..rewritten_run }
    }

    fn bytes_of(groups: &[(GroupNumber, SegmentIndex)]) -> Vec<u8> {
        encode(&IDENTITY, groups)
    }

    /// The decoded index of each group, or `None` if its rows are invalid.
    type Found = Vec<(GroupNumber, Option<SegmentIndex>)>;

    fn decode(bytes: &[u8]) -> Option<(SegmentIdentity, Found)> {
        let len = bytes.len() as u64;
        let found = decode_prefix(&bytes[..prefix_len(bytes, len)?], len)?;
        let whole = |GroupListing { number, index: summary, rows }: GroupListing| {
            let Range { start, end } = rows.byte_range();
            let place =
                usize::try_from(start).expect("in the file")..usize::try_from(end).expect("too");
            (number, rows.read(&bytes[place]).map(|rows| SegmentIndex { rows, ..summary }))
        };
        Some((found.identity, found.groups.into_iter().map(whole).collect()))
    }

    #[test]
    fn the_identity_of_an_encoded_file_can_be_replaced() {
        let groups = summaries(&[(0, [3, 1, 0], false), (5, [2, 2, 1], true)]);
        let mut bytes = bytes_of(&groups);
        let before = decode(&bytes).expect("an index");
        set_identity(&mut bytes, &IDENTITY.damaged()).expect("an index");
        assert_eq!(decode(&bytes), Some((IDENTITY.damaged(), before.1)));
        bytes[100] ^= 1;
        assert_eq!(set_identity(&mut bytes, &IDENTITY), None);
    }

    #[test]
    fn corrupt_rows_of_one_group_do_not_affect_other_groups() {
        let groups =
            summaries(&[(0, [3, 1, 0], false), (5, [2, 2, 1], true), (9, [1, 1, 0], false)]);
        let good = bytes_of(&groups);
        let table = prefix_len(&good, good.len() as u64).expect("an index");
        for at in 0..good.len() {
            let mut corrupted = good.clone();
            corrupted[at] ^= 1;
            let found = decode(&corrupted);
            assert_eq!(found.is_none(), at < table, "byte {at}");
            let lost =
                found.iter().flat_map(|(_, groups)| groups).filter(|group| group.1.is_none());
            assert_eq!(lost.count(), usize::from(at >= table), "byte {at}");
        }
        for len in 0..good.len() {
            assert_eq!(decode(&good[..len]), None, "cut to {len}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_groups_round_trip(
            groups in prop::collection::btree_map(any::<u32>(), (any::<[u8; 3]>(), any::<bool>()), 0..9),
        ) {
            let groups: Vec<_> = groups.into_iter().map(|(n, (counts, cut))| (n, counts, cut)).collect();
            let groups = summaries(&groups);
            let wanted = groups.iter().map(|(n, summary)| (*n, Some(summary.clone()))).collect();
            prop_assert_eq!(decode(&bytes_of(&groups)), Some((IDENTITY, wanted)));
        }

        #[test]
        fn arbitrary_bytes_with_a_valid_checksum_do_not_panic(
            words in prop::collection::vec(prop_oneof![Just(0), 0..4u32, any::<u32>()], 0..80),
        ) {
            let mut bytes = bytes_of(&[]);
            bytes.truncate(FIXED_LEN);
            LE::write_u32(&mut bytes[12..16], u32::try_from(words.len() / 20).expect("few"));
            u32s(&mut bytes, &words);
            let prefix = bytes.len() as u64 + 4;
            LE::write_u64(&mut bytes[72..80], prefix);
            let crc = crc32fast::hash(&bytes);
            u32s(&mut bytes, &[crc]);
            let _ = decode(&bytes);
        }
    }
}
