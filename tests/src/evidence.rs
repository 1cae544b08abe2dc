//! An independent parser for segment files, which finds the valid batch headers.
//!
//! It was written from `docs/format.md` and shares no code with the engine, so that the tests do
//! not rely on the engine to tell what a disk proves durable. It reads only headers;
//! [`crate::view`] models the effect of a batch.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use hardlog::fs::{Dir, sim::SimFs};

/// The incompatible feature bit of a segment whose batches have digests.
pub const DIGESTS: u64 = 16;

const BATCHES_AT: usize = 8192;
const SEGMENT_HEADER_LEN: usize = 132;
const BATCH_HEADER_LEN: usize = 40;
const MAGIC: u32 = 0x4C47_4F48;
const SECTION_LEN: usize = 16;
const KIND_ENTRIES: u16 = 1;
const KIND_META: u16 = 3;
const KIND_REFILL: u16 = 8;
const KIND_STATE: u16 = 9;
const KIND_CREATE: u16 = 11;
const KIND_REWRITE: u16 = 13;
const KIND_PACKED: u16 = 16;

/// A batch header whose checksum is valid for its segment and offset.
#[derive(Clone, Debug)]
pub struct BatchHeader {
    /// The offset of the batch.
    pub at: usize,
    /// Where its batch ends, padding included.
    pub end: usize,
    /// The batch's sequence number.
    pub seq: u64,
    /// The highest sequence number that it records as durable.
    pub durable: u64,
    /// Whether it is a marker.
    pub marker: bool,
    /// Its digest, or 0 if the segment has none.
    pub digest: u64,
    /// Whether its first section is State.
    pub state: bool,
    /// The numbers of the groups that its sections belong to, with their keys if it records them.
    pub groups: BTreeMap<u32, Option<u64>>,
    /// Whether it has an unpacked section of the default log without a link.
    pub is_unlinked: bool,
}

/// A segment's header fields and valid batch headers.
#[derive(Clone, Debug)]
pub struct Segment {
    /// Name of the file.
    pub name: String,
    /// The last sequence number that was durable when this segment was renamed into the log.
    pub pred_seq: u64,
    /// The initial synced length: the bytes that were synced before the rename.
    pub initial_synced_len: u64,
    /// All valid batch headers, including those past the end of valid data.
    pub headers: Vec<BatchHeader>,
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?))
}

/// Returns the segment number from the first valid copy of the segment header.
#[must_use]
pub fn number(bytes: &[u8]) -> Option<u64> {
    u64_at(header(bytes)?, 56)
}

/// Whether the segment header marks the file as recycled.
#[must_use]
pub fn is_recycled(bytes: &[u8]) -> bool {
    header(bytes).and_then(|header| u64_at(header, 16)).is_some_and(|features| features & 1 == 1)
}

/// Whether the State of a multi-group segment records a corrupt group or lost synced data.
#[must_use]
pub fn records_damage(bytes: &[u8]) -> bool {
    let has_groups = incompatible_features(bytes).is_some_and(|features| features & 1 == 1);
    let compatible = header(bytes).and_then(|header| u64_at(header, 16));
    has_groups && compatible.is_some_and(|features| features & 2 == 0)
}

/// The segments of a disk, oldest first; those without a valid header are left out.
#[must_use]
pub fn segments(fs: &SimFs) -> Vec<Segment> {
    let names = fs.names(Dir::Root).into_iter().filter(|name| name.ends_with(".wal"));
    names.filter_map(|name| segment(&fs.read_file(Dir::Root, &name)?, name)).collect()
}

fn header(bytes: &[u8]) -> Option<&[u8]> {
    [0, 4096].into_iter().find_map(|at| {
        let copy = bytes.get(at..at + SEGMENT_HEADER_LEN)?;
        let valid = copy.starts_with(b"hardlog\n")
            && u32_at(copy, 128)? == crc32fast::hash(copy.get(..128)?);
        valid.then_some(copy)
    })
}

fn segment(bytes: &[u8], name: String) -> Option<Segment> {
    let header = header(bytes)?;
    let salt = u64_at(header, 64)?;
    let mut headers = Vec::new();
    for at in (BATCHES_AT..bytes.len()).step_by(8) {
        headers.extend(parse_header(bytes, salt, at));
    }
    let (pred_seq, initial_synced_len) = (u64_at(header, 112)?, u64_at(header, 120)?);
    Some(Segment { name, pred_seq, initial_synced_len, headers })
}

fn header_crc(bytes: &[u8], salt: u64, at: usize) -> Option<u32> {
    let sections = usize::try_from(u32_at(bytes, at + 8)?).ok()?;
    let mut crc = crc32fast::Hasher::new();
    crc.update(&salt.to_le_bytes());
    crc.update(&(at as u64).to_le_bytes());
    crc.update(bytes.get(at + 8..at + BATCH_HEADER_LEN + sections)?);
    Some(crc.finalize())
}

/// Turns a segment into one of a release before digests, so that only its CRCs are checked.
///
/// # Panics
/// If it has no valid header.
pub fn remove_digests(bytes: &mut [u8]) {
    let salt = header(bytes).and_then(|header| u64_at(header, 64)).expect("the header is valid");
    let found = segment(bytes, String::new()).expect("the header is valid");
    for BatchHeader { at, .. } in found.headers {
        bytes[at + 33..at + BATCH_HEADER_LEN].fill(0);
        let crc = header_crc(bytes, salt, at).expect("the batch header was valid");
        bytes[at + 4..at + 8].copy_from_slice(&crc.to_le_bytes());
    }
    for copy in bytes[..BATCHES_AT].chunks_mut(4096) {
        copy[24] &= !DIGESTS.to_le_bytes()[0];
        let crc = crc32fast::hash(&copy[..128]);
        copy[128..SEGMENT_HEADER_LEN].copy_from_slice(&crc.to_le_bytes());
    }
}

fn parse_header(bytes: &[u8], salt: u64, at: usize) -> Option<BatchHeader> {
    let mixed = (salt ^ at as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    let high = u32::try_from(mixed >> 32).ok()?;
    if u32_at(bytes, at)? != MAGIC ^ high {
        return None;
    }
    let sections = usize::try_from(u32_at(bytes, at + 8)?).ok()?;
    let body = usize::try_from(u32_at(bytes, at + 12)?).ok()?;
    if header_crc(bytes, salt, at)? != u32_at(bytes, at + 4)? {
        return None;
    }
    let (mut kind, mut groups) = (None, BTreeMap::new());
    let mut is_unlinked = false;
    let (mut section, end) = (at + BATCH_HEADER_LEN, at + BATCH_HEADER_LEN + sections);
    while section < end {
        let word = u32_at(bytes, section)?;
        kind = kind.or(Some(word));
        let (len, group) = (u32_at(bytes, section + 4)?, u32_at(bytes, section + 8)?);
        let content = section + SECTION_LEN;
        if word == u32::from(KIND_PACKED) {
            groups = packed_groups(bytes.get(content..end)?)?;
            break;
        }
        is_unlinked |= group == 0 && u32_at(bytes, section + 12)? == 0;
        let key = match u16::try_from(word) {
            Ok(KIND_STATE) if group > 0 => u64_at(bytes, content + 128),
            Ok(KIND_CREATE) => u64_at(bytes, content),
            _ => None,
        };
        let known = groups.entry(group).or_default();
        *known = key.or(*known);
        section = content + usize::try_from(len).ok()?;
    }
    Some(BatchHeader {
        at,
        end: at + (BATCH_HEADER_LEN + sections + body).next_multiple_of(8),
        seq: u64_at(bytes, at + 16)?,
        durable: u64_at(bytes, at + 24)?,
        marker: u64_at(bytes, at + 32)? & 1 == 1,
        digest: u64_at(bytes, at + 32)? >> 8,
        state: kind == Some(KIND_STATE.into()),
        groups,
        is_unlinked,
    })
}

/// Removes an unsigned LEB128 integer from the start of `bytes`.
fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let len = bytes.iter().position(|byte| byte & 0x80 == 0)? + 1;
    let digits = bytes.split_off(..len)?.iter().rev();
    Some(digits.fold(0, |value, byte| value << 7 | u64::from(byte & 0x7f)))
}

/// Returns [`BatchHeader::groups`] from the content of a Packed section.
fn packed_groups(content: &[u8]) -> Option<BTreeMap<u32, Option<u64>>> {
    let block_count = usize::try_from(u32_at(content, 4)?).ok()?;
    let mut rest = content.get(8 + 12 * block_count..)?;
    let mut groups = BTreeMap::new();
    let mut group = 0;
    while let Some(&tag) = rest.split_off_first() {
        if tag % 2 == 1 {
            group = u32::try_from(take_varint(&mut rest)?).ok()?;
            let _link = rest.split_off(..4)?;
        }
        let len = usize::try_from(take_varint(&mut rest)?).ok()?;
        let mut fields = rest.split_off(..len)?;
        let key = groups.entry(group).or_default();
        if u16::from(tag / 2) == KIND_CREATE {
            *key = take_varint(&mut fields);
        }
    }
    Some(groups)
}

/// The groups that a damaged byte range may affect.
#[derive(Clone, Debug, Default)]
pub struct AffectedGroups {
    /// The numbers of the groups that have a batch or a State row in the range.
    pub numbers: BTreeSet<u32>,
    /// Their keys, with `None` for the default log.
    pub keys: BTreeSet<Option<u64>>,
    /// Whether a marker follows the range.
    pub is_marked: bool,
}

/// The groups of the batches that touch the bytes `from..to` of a segment.
#[must_use]
pub fn affected(segments: &[Segment], name: &str, (from, to): (usize, usize)) -> AffectedGroups {
    let headers = || segments.iter().flat_map(|segment| &segment.headers);
    let named = headers().flat_map(|header| &header.groups);
    let keys: BTreeMap<u32, u64> =
        named.filter_map(|(number, key)| Some((*number, (*key)?))).collect();
    let mut found = AffectedGroups::default();
    for header in segments.iter().filter(|segment| segment.name == name).flat_map(|s| &s.headers) {
        found.is_marked |= header.marker && header.at >= to;
        if !header.marker && header.at < to && header.end > from {
            found.numbers.extend(header.groups.keys());
        }
    }
    let key = |number: &u32| keys.get(number).copied();
    found.keys =
        found.numbers.iter().filter(|n| **n == 0 || keys.contains_key(n)).map(key).collect();
    found
}

/// The highest sequence number that any valid header on the disk records as durable.
#[must_use]
pub fn proven(fs: &SimFs) -> u64 {
    let durable_seq = |s: Segment| s.headers.iter().map(|h| h.durable).chain([s.pred_seq]).max();
    segments(fs).into_iter().filter_map(durable_seq).max().unwrap_or(0)
}

/// End of the last batch or marker of the newest segment.
#[must_use]
pub fn end_of_log(fs: &SimFs) -> usize {
    let last = segments(fs).pop();
    last.and_then(|s| s.headers.iter().map(|h| h.end).max()).unwrap_or(BATCHES_AT)
}

/// The byte ranges of the entry payloads and slot values of a batch, in order. In an encrypted
/// segment each of them is an envelope. Returns `None` if the sections are malformed.
#[must_use]
pub fn bodies(bytes: &[u8], header: &BatchHeader) -> Option<Vec<Range<usize>>> {
    let len_at = |at| usize::try_from(u32_at(bytes, at)?).ok();
    let mut section = header.at + BATCH_HEADER_LEN;
    let sections_end = section + len_at(header.at + 8)?;
    let mut ends = vec![sections_end];
    while section < sections_end {
        let (content, start) = (section + SECTION_LEN, *ends.last()?);
        match u16::try_from(u32_at(bytes, section)?).ok()? {
            KIND_ENTRIES | KIND_REWRITE => {
                for nth in 0..len_at(content + 24)? {
                    ends.push(start + len_at(content + 32 + 8 * nth)?);
                }
            }
            KIND_META => ends.push(start + len_at(content + 16)?),
            KIND_REFILL => ends.push(start + len_at(content + 28)?),
            KIND_STATE => {
                for nth in 0..len_at(content + 160)? {
                    ends.push(ends.last()? + len_at(content + 168 + 24 * nth + 16)?);
                }
            }
            _ => {}
        }
        section = content + len_at(section + 4)?;
    }
    Some(ends.windows(2).map(|pair| pair[0]..pair[1]).collect())
}

/// The incompatible feature bits in the first valid copy of the segment header.
#[must_use]
pub fn incompatible_features(bytes: &[u8]) -> Option<u64> {
    u64_at(header(bytes)?, 24)
}
