//! Encodes and decodes the `.idx` file of a sealed segment. Does no I/O; `load` reads the files.
//!
//! Every index file starts with a *prefix* that ends in a checksum and is verified on open. The
//! rows of each group are read later, on first use. `v1` has the byte layout for segments of a
//! single log, and `v3` for segments with groups, for which releases up to 0.1.4 wrote `v2`. All
//! decode to the same [`IndexFile`].
//!
//! An index file is only a cache. If it is missing, corrupt or belongs to another segment, the
//! segment is scanned instead. It is used only if it matches the segment's header and the sealed
//! length recorded by the successor. See "Index file" in docs/format.md.

mod v1;
mod v2;
mod v3;

use std::ops::Range;

use byteorder::{ByteOrder, LittleEndian as LE};
use crc32fast::Hasher;

use super::{IndexRow, SegmentIndex, TermRun};
use crate::{
    batch::{Format, groups::GroupNumber},
    entry::{Index, LogId},
    layout::SegmentId,
    segment::header::SegmentHeader,
};

#[cfg(test)]
pub(crate) use self::v1::encode;

const MAGIC: [u8; 8] = *b"hlindex\n";
/// The position of the format version.
const VERSION: Range<usize> = 8..12;
/// The position of the [`SegmentIdentity`], which is the same in all versions.
const IDENTITY: Range<usize> = 16..64;
/// The number of bytes that [`prefix_len`] needs from the start of a file.
pub(super) const START_LEN: usize = v1::FIXED_LEN;
/// Maximum length of an index file. Larger files are ignored. A row is shorter than its section, so
/// this suffices for the largest segment, however well it is compressed.
const FILE_MAX: u64 = 1 << 30;
/// Maximum length of the prefix, which is allocated before it can be verified.
const PREFIX_MAX: u64 = 256 << 20;
const CRC_LEN: usize = 4;
/// The encoded length of a row or a refill.
const ROW_LEN: usize = 16;
/// The encoded length of a term run.
const RUN_LEN: usize = 24;

/// The verified contents of an index file, except for the rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct IndexFile {
    pub(crate) identity: SegmentIdentity,
    /// Highest offset of any row, or 0 if there are no rows.
    pub(crate) last: u64,
    /// Sorted by group number. The file of a single log lists only group 0.
    pub(crate) groups: Vec<GroupListing>,
}

impl IndexFile {
    /// Verifies and decodes the `prefix` of a file of `len` bytes.
    pub(crate) fn decode(prefix: &[u8], len: u64) -> Option<Self> {
        let (content, crc) = prefix.split_at_checked(prefix_len(prefix, len)? - CRC_LEN)?;
        let crc = u32::from_le_bytes(crc.try_into().ok()?);
        let identity = SegmentIdentity::decode(&content[IDENTITY])?;
        match LE::read_u32(&content[VERSION]) {
            v1::VERSION => v1::decode(identity, content, crc),
            _ if crc32fast::hash(content) != crc => None,
            v2::VERSION => v2::decode(identity, content, len),
            _ => v3::decode(identity, content, len),
        }
    }

    /// Returns whether the file can replace a scan of the segment `identity`.
    pub(crate) fn describes(&self, identity: &SegmentIdentity) -> bool {
        self.identity == *identity && self.groups.first().is_some_and(|group| group.number == 0)
    }
}

/// Returns the prefix length of a file of `len` bytes that begins with `start`, or `None` if it
/// cannot be an index file. Call this before allocating a buffer for the prefix.
pub(crate) fn prefix_len(start: &[u8], len: u64) -> Option<usize> {
    let version = start.strip_prefix(&MAGIC)?.first_chunk()?;
    let prefix = match u32::from_le_bytes(*version) {
        v1::VERSION => v1::file_len(start).filter(|&expected| expected == len)?,
        v2::VERSION | v3::VERSION => v2::prefix_len(start)?,
        _ => return None,
    };
    usize::try_from(prefix).ok().filter(|_| prefix <= len.min(PREFIX_MAX) && len <= FILE_MAX)
}

/// An index file without its identity, whose damage flag can change until the file is written.
#[derive(Debug)]
pub(crate) enum IndexContents {
    SingleLog(SegmentIndex),
    /// Each group is encoded at once, because keeping and freeing the indexes of many is slow.
    Groups(v3::Encoder),
}

impl IndexContents {
    /// Starts the file of a segment in the given format, for about `group_count` groups.
    pub(crate) fn new(format: Format, group_count: usize) -> Self {
        match format {
            Format::SingleLog => Self::SingleLog(SegmentIndex::default()),
            Format::Groups => Self::Groups(v3::Encoder::with_capacity(group_count)),
        }
    }

    /// Collects `groups`, which must be sorted by number.
    pub(crate) fn of(format: Format, groups: Vec<(GroupNumber, SegmentIndex)>) -> Self {
        let mut contents = Self::new(format, groups.len());
        for (number, index) in groups {
            contents.add(number, index);
        }
        contents
    }

    /// Adds a group, whose number must be higher than those before it.
    pub(crate) fn add(&mut self, number: GroupNumber, index: SegmentIndex) {
        match self {
            Self::SingleLog(only) if number == 0 => *only = index,
            // No other group can have written to such a segment.
            Self::SingleLog(_) => {}
            Self::Groups(encoder) => encoder.add(number, &index),
        }
    }

    /// Returns the complete file.
    pub(crate) fn encode(&self, identity: &SegmentIdentity) -> Vec<u8> {
        match self {
            Self::SingleLog(index) => v1::encode(identity, index),
            Self::Groups(encoder) => encoder.file(identity),
        }
    }
}

/// Replaces the segment identity in an encoded file. Returns `None` if its prefix is invalid, or
/// if the identities differ in more than the damage flag.
pub(super) fn set_identity(bytes: &mut [u8], identity: &SegmentIdentity) -> Option<()> {
    let len = bytes.len() as u64;
    let end = prefix_len(bytes, len)?;
    let prefix = &mut bytes[..end];
    IndexFile::decode(prefix, len).filter(|file| file.identity.damaged() == identity.damaged())?;
    let (content, crc) = prefix.split_at_mut(end - CRC_LEN);
    content[IDENTITY].copy_from_slice(&identity.encode());
    LE::write_u32(crc, crc32fast::hash(content));
    Some(())
}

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
    pub(crate) const fn new(header: &SegmentHeader, end: u64, last_seq: u64) -> Self {
        Self { log_id: header.log_id, id: header.id, salt: header.salt, end, last_seq }
    }

    /// Returns the identity with the *damage flag*, for a segment that holds faulty entries. An open
    /// reads the live entries of such a segment, and so finds the faulty ones again.
    pub(crate) const fn damaged(self) -> Self {
        Self { last_seq: 0, ..self }
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = self.log_id.0.to_vec();
        u64s(&mut out, &[self.id, self.salt, self.end, self.last_seq]);
        out
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (log_id, words) = bytes.split_first_chunk()?;
        let [id, salt, end, last_seq] = read_u64s(words);
        Some(Self { log_id: LogId(*log_id), id, salt, end, last_seq })
    }
}

/// The part of an index file that describes one group with changes in the segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GroupListing {
    pub(crate) number: GroupNumber,
    /// Everything but the rows.
    pub(crate) index: SegmentIndex,
    pub(crate) rows: RowsInfo,
}

/// A summary of a group's rows, and their position in the index file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RowsInfo {
    /// The rows cover `first..next`, which is empty if there are no rows.
    pub(crate) first: Index,
    pub(crate) next: Index,
    /// Total payload size of the rows that were not partly truncated.
    pub(crate) bytes: u64,
    at: u32,
    /// The length of the encoded rows, and whether they are those of version 3.
    len: u32,
    is_compact: bool,
    /// The CRC before and after the encoded rows. Version 1 has no separate checksum for them, so
    /// these are two intermediate values of the file's checksum.
    crc_before: u32,
    crc_after: u32,
}

impl RowsInfo {
    /// Summarizes `rows`, which end before the index `next`, without a position in a file.
    pub(crate) fn of(rows: impl IntoIterator<Item = IndexRow>, next: Index) -> Self {
        let mut rows = rows.into_iter().peekable();
        let first = rows.peek().map_or(next, |row| row.first);
        let bytes = rows.filter_map(|row| row.payload_bytes()).sum();
        Self { first, next, bytes, ..Self::default() }
    }

    pub(crate) fn byte_range(&self) -> Range<u64> {
        self.at.into()..u64::from(self.at) + u64::from(self.len)
    }

    /// Decodes the rows from the bytes at [`Self::byte_range`]. Returns `None` if they are invalid.
    pub(crate) fn read(&self, bytes: &[u8]) -> Option<Vec<IndexRow>> {
        if bytes.len() != self.len as usize || extend_crc(self.crc_before, bytes) != self.crc_after
        {
            return None;
        }
        let rows: Vec<_> = match self.is_compact {
            true => v3::decode_rows(bytes, self.first)?,
            false => decode_rows(bytes).collect(),
        };
        let is_valid = rows.first().map_or(self.next, |row| row.first) == self.first
            && are_ordered(rows.iter().copied(), self.next);
        is_valid.then_some(rows)
    }

    /// Like [`Self::read`], given the whole index file.
    #[cfg(any(test, all(feature = "sim", feature = "tools")))]
    pub(crate) fn read_from_file(&self, file: &[u8]) -> Option<Vec<IndexRow>> {
        let end = usize::try_from(self.byte_range().end).ok()?;
        self.read(file.get(self.at as usize..end)?)
    }
}

/// Encodes the first 64 bytes of a file. `count` is the field that follows the version.
fn encode_start(version: u32, count: u32, identity: &SegmentIdentity) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    u32s(&mut out, &[version, count]);
    out.extend(identity.encode());
    out
}

fn decode_rows(bytes: &[u8]) -> impl DoubleEndedIterator<Item = IndexRow> + Clone {
    bytes.as_chunks::<ROW_LEN>().0.iter().map(|bytes| IndexRow {
        first: LE::read_u64(&bytes[..8]),
        offset: LE::read_u32(&bytes[8..12]),
        bytes: LE::read_u32(&bytes[12..]),
        lone: None,
    })
}

/// Returns whether `rows` increase strictly, as binary search requires, and precede `next`.
fn are_ordered(mut rows: impl DoubleEndedIterator<Item = IndexRow> + Clone, next: Index) -> bool {
    rows.clone().is_sorted_by(|a, b| a.first < b.first && a.offset < b.offset)
        && rows.next_back().is_none_or(|last| last.first < next)
}

/// Takes the given numbers of term runs and refills from `bytes`. Fails unless the runs are sorted.
fn decode_runs_and_refills(bytes: &mut &[u8], runs: u64, refills: u64) -> Option<SegmentIndex> {
    let runs = take_table(bytes, runs, RUN_LEN)?.chunks(RUN_LEN).map(read_u64s);
    let runs: Vec<_> = runs.map(|[first, term, tag]| TermRun { first, term, tag }).collect();
    let refills = decode_rows(take_table(bytes, refills, ROW_LEN)?);
    let refills = refills.map(|row| (row.first, row.offset)).collect();
    let is_ordered = runs.is_sorted_by(|a, b| a.first < b.first);
    is_ordered.then(|| SegmentIndex { runs, refills, ..SegmentIndex::default() })
}

/// Splits a table of `count` items of `item_len` bytes off the front of `bytes`.
fn take_table<'a>(bytes: &mut &'a [u8], count: u64, item_len: usize) -> Option<&'a [u8]> {
    bytes.split_off(..usize::try_from(count).ok()?.checked_mul(item_len)?)
}

/// Returns the CRC of earlier data with the checksum `crc`, followed by `bytes`.
fn extend_crc(crc: u32, bytes: &[u8]) -> u32 {
    let mut hasher = Hasher::new_with_initial(crc);
    hasher.update(bytes);
    hasher.finalize()
}

fn append_crc(out: &mut Vec<u8>) {
    out.extend(crc32fast::hash(out).to_le_bytes());
}

/// Reads the first `N` words of `bytes`.
fn read_u64s<const N: usize>(bytes: &[u8]) -> [u64; N] {
    std::array::from_fn(|i| LE::read_u64(&bytes[8 * i..]))
}

fn u32s(out: &mut Vec<u8>, values: &[u32]) {
    out.extend(values.iter().flat_map(|value| value.to_le_bytes()));
}

fn u64s(out: &mut Vec<u8>, values: &[u64]) {
    out.extend(values.iter().flat_map(|value| value.to_le_bytes()));
}

#[cfg(test)]
pub(super) mod tests;
