//! Encodes and decodes the `.idx` file of a sealed segment in a single-log store. Does no I/O.
//!
//! An index file is only a cache. If it is missing, corrupt or belongs to another segment, the
//! segment is scanned instead. It is used only if it matches the segment's header and the sealed
//! length recorded by the successor. See "Index file" in docs/format.md.

use byteorder::{ByteOrder, LittleEndian as LE};

use super::{IndexRow, SegmentIndex, TermRun};
use crate::{
    entry::{Index, LogId},
    layout::SegmentId,
    segment::header::SegmentHeader,
};

pub(super) const INDEX_MAGIC: [u8; 8] = *b"hlindex\n";
const VERSION: u32 = 1;
/// Length of the fixed part that precedes the tables.
pub(crate) const FIXED_LEN: usize = 112;
/// Maximum length of an index file. Larger files are ignored.
pub(super) const INDEX_FILE_MAX: u64 = 256 << 20;

/// Identifies the segment that an index file describes, and the point at which it was sealed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentIdentity {
    pub(crate) log_id: LogId,
    pub(crate) id: SegmentId,
    pub(crate) salt: u64,
    /// The sealed length of the segment.
    pub(crate) end: u64,
    pub(crate) last_seq: u64,
}

impl SegmentIdentity {
    /// Returns the identity of a segment that was sealed at offset `end`, after batch `last_seq`.
    pub(crate) const fn of(header: &SegmentHeader, (end, last_seq): (u64, u64)) -> Self {
        Self { log_id: header.log_id, id: header.id, salt: header.salt, end, last_seq }
    }

    /// Returns the identity to record for a segment with corrupt payloads. It matches no successor,
    /// so every open scans the segment and finds the corruption again.
    pub(crate) const fn damaged(self) -> Self {
        Self { last_seq: 0, ..self }
    }
}

/// Encodes a complete index file.
pub(crate) fn encode(identity: &SegmentIdentity, segment_index: &SegmentIndex) -> Vec<u8> {
    let (rows, runs, refills) = (&segment_index.rows, &segment_index.runs, &segment_index.refills);
    let mut out =
        Vec::with_capacity(FIXED_LEN + 16 * rows.len() + 24 * runs.len() + 16 * refills.len() + 4);
    out.extend_from_slice(&INDEX_MAGIC);
    u32s(&mut out, &[VERSION, 0]);
    out.extend_from_slice(&identity.log_id.0);
    u64s(
        &mut out,
        &[identity.id, identity.salt, identity.end, identity.last_seq, segment_index.next],
    );
    u64s(
        &mut out,
        &[
            u64::from(segment_index.lowest_truncation.is_some()),
            segment_index.lowest_truncation.unwrap_or(0),
        ],
    );
    let count = |len: usize| u64::try_from(len).expect("a usize fits 64 bits");
    u64s(&mut out, &[count(rows.len()), count(runs.len()), count(refills.len())]);
    write_tables(&mut out, segment_index);
    let crc = crc32fast::hash(&out);
    u32s(&mut out, &[crc]);
    out
}

/// Appends the tables of rows, term runs and refills to `out`.
pub(super) fn write_tables(out: &mut Vec<u8>, segment_index: &SegmentIndex) {
    for row in &segment_index.rows {
        u64s(out, &[row.first]);
        u32s(out, &[row.offset, row.bytes]);
    }
    for run in &segment_index.runs {
        u64s(out, &[run.first, run.term, run.tag]);
    }
    for &(index, offset) in &segment_index.refills {
        u64s(out, &[index]);
        u32s(out, &[offset, 0]);
    }
}

/// Returns whether a file of `len` bytes that starts with `prefix` could be an index file. Call
/// this before allocating a buffer for it.
pub(crate) fn is_plausible(prefix: &[u8], len: u64) -> bool {
    let Some(fixed) = prefix.get(..FIXED_LEN).filter(|_| len <= INDEX_FILE_MAX) else {
        return false;
    };
    let count = |at: usize, each: u64| LE::read_u64(&fixed[at..at + 8]).checked_mul(each);
    let tables = [count(88, 16), count(96, 24), count(104, 16)];
    let sum = tables.into_iter().try_fold(FIXED_LEN as u64 + 4, |sum, one| sum.checked_add(one?));
    fixed[..8] == INDEX_MAGIC && sum == Some(len)
}

/// An index file with a valid checksum, consistent lengths, and sorted rows and runs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct VerifiedIndexFile<'a> {
    pub(crate) identity: SegmentIdentity,
    next: Index,
    lowest_truncation: Option<Index>,
    tables: IndexTables<'a>,
}

/// The tables of an index file. Untrusted until [`IndexTables::is_ordered`] has accepted them.
#[derive(Clone, Copy, Debug)]
pub(super) struct IndexTables<'a> {
    rows: &'a [[u8; 16]],
    runs: &'a [[u8; 24]],
    refills: &'a [[u8; 16]],
}

/// Verifies a complete index file.
pub(crate) fn check(bytes: &[u8]) -> Option<VerifiedIndexFile<'_>> {
    let (content, crc) = bytes.split_at_checked(bytes.len().checked_sub(4)?)?;
    let fixed = content.get(..FIXED_LEN)?;
    if fixed[..8] != INDEX_MAGIC
        || LE::read_u32(crc) != crc32fast::hash(content)
        || LE::read_u32(&fixed[8..12]) != VERSION
    {
        return None;
    }
    let mut log_id = LogId([0; 16]);
    log_id.0.copy_from_slice(&fixed[16..32]);
    let mut words = [0; 10];
    LE::read_u64_into(&fixed[32..112], &mut words);
    let [id, salt, end, last_seq, next, cut_present, cut, rows, runs, refills] = words;
    let tables = IndexTables::split(&content[FIXED_LEN..], [rows, runs, refills])?;
    let checked = VerifiedIndexFile {
        identity: SegmentIdentity { log_id, id, salt, end, last_seq },
        next,
        lowest_truncation: (cut_present == 1).then_some(cut),
        tables,
    };
    tables.is_ordered(next).then_some(checked)
}

impl VerifiedIndexFile<'_> {
    /// Decodes the whole file.
    pub(crate) fn segment_index(&self) -> (SegmentIdentity, SegmentIndex) {
        (self.identity, SegmentIndex { rows: self.rows(), ..self.without_rows() })
    }

    /// Decodes everything except the rows, which make up most of the file.
    pub(crate) fn without_rows(&self) -> SegmentIndex {
        self.tables.without_rows(self.next, self.lowest_truncation)
    }

    pub(crate) fn rows(&self) -> Vec<IndexRow> {
        self.tables.rows()
    }

    /// Returns the half-open range of indexes that the rows cover, or `None` if there are no rows.
    pub(crate) fn entries(&self) -> Option<(Index, Index)> {
        self.tables.first().map(|first| (first, self.next))
    }

    /// Returns the offset of the last row.
    pub(crate) fn last_offset(&self) -> Option<u64> {
        self.tables.rows.last().map(|last| row(last).offset.into())
    }
}

impl<'a> IndexTables<'a> {
    /// Splits `bytes` into tables with the given counts. Fails unless they fill it exactly.
    pub(super) fn split(bytes: &'a [u8], [rows, runs, refills]: [u64; 3]) -> Option<Self> {
        let len = |count: u64, each: usize| usize::try_from(count).ok()?.checked_mul(each);
        let (rows, bytes) = bytes.split_at_checked(len(rows, 16)?)?;
        let (runs, bytes) = bytes.split_at_checked(len(runs, 24)?)?;
        (bytes.len() == len(refills, 16)?).then_some(Self {
            rows: rows.as_chunks::<16>().0,
            runs: runs.as_chunks::<24>().0,
            refills: bytes.as_chunks::<16>().0,
        })
    }

    /// The first index of the first row.
    pub(super) fn first(&self) -> Option<Index> {
        self.rows.first().map(|first| row(first).first)
    }

    pub(super) fn rows(&self) -> Vec<IndexRow> {
        self.rows.iter().map(row).collect()
    }

    pub(super) fn without_rows(
        &self,
        next: Index,
        lowest_truncation: Option<Index>,
    ) -> SegmentIndex {
        SegmentIndex {
            rows: Vec::new(),
            runs: self.runs.iter().map(run).collect(),
            next,
            lowest_truncation,
            refills: self.refills.iter().map(|r| (row(r).first, row(r).offset)).collect(),
            rewritten: Vec::new(),
        }
    }

    /// Returns whether rows and runs are strictly increasing, as binary search requires.
    pub(super) fn is_ordered(&self, next: Index) -> bool {
        let (rows, runs) = (self.rows.iter().map(row), self.runs.iter().map(run));
        rows.is_sorted_by(|a, b| a.first < b.first && a.offset < b.offset)
            && runs.is_sorted_by(|a, b| a.first < b.first)
            && self.rows.last().is_none_or(|last| row(last).first < next)
    }
}

fn row(bytes: &[u8; 16]) -> IndexRow {
    IndexRow {
        first: LE::read_u64(&bytes[..8]),
        offset: LE::read_u32(&bytes[8..12]),
        bytes: LE::read_u32(&bytes[12..]),
    }
}

fn run(bytes: &[u8; 24]) -> TermRun {
    TermRun {
        first: LE::read_u64(&bytes[..8]),
        term: LE::read_u64(&bytes[8..16]),
        tag: LE::read_u64(&bytes[16..]),
    }
}

pub(super) fn u32s(out: &mut Vec<u8>, values: &[u32]) {
    values.iter().for_each(|value| out.extend_from_slice(&value.to_le_bytes()));
}

pub(super) fn u64s(out: &mut Vec<u8>, values: &[u64]) {
    values.iter().for_each(|value| out.extend_from_slice(&value.to_le_bytes()));
}
