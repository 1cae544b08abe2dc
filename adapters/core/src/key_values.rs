//! The stored form of a region's key-values, which `hardlog-raft-engine` writes and `wal-tool`
//! reads.
//!
//! A region is a group. Its *head* is stored in its metadata slots, and holds the latest changes of
//! its keys. Earlier changes are the entries of a second group, its *companion*, one record each.
//!
//! ```text
//!  head   = flags (u8) · [region id] · [companion's key · digest] · records, sorted by key
//!  record = key length · key · 0                           a deletion
//!         | key length · key · value length + 1 · value    a put
//! ```
//!
//! Lengths are LEB128, and the other numbers are little-endian `u64`. Bit 0 of the flags is always
//! set. Bit 1 announces the id, which is stored only if it differs from the group's key, and bit 2
//! the companion. A group whose head is empty is not a region.
//!
//! INVARIANT: the digest is the sum of [`digest`] over the companion's current puts, except those
//! whose keys have a record in the head. A replay that does not match it has missed a current
//! record, or found that of another node. A match alone proves little, because values that end in
//! their own CRC-32 have the same digest. The companion must also have lost no synced data, and
//! none of its [`UnreadableEntries`] may hide a newer value.

use std::collections::BTreeMap;

use hardlog::types::{META_LEN_MAX, META_SLOTS_MAX};

/// The slot with the first 4 KiB of a head. The next slots hold the rest.
pub const HEAD_SLOT: u64 = u64::from_le_bytes(*b"\0regions");
/// The longest head. One slot stays free for a repair.
pub const HEAD_LEN_MAX: usize = (META_SLOTS_MAX - 1) * META_LEN_MAX;
/// The slot in which a companion that has records stores its region's id.
pub const OWNER_SLOT: u64 = HEAD_SLOT - 1;

const EXISTS: u8 = 1;
const HAS_ID: u8 = 2;
const HAS_COMPANION: u8 = 4;

/// Joins the slots of a head. `slot` returns a slot by its key.
pub fn join_head<V: AsRef<[u8]>>(slot: impl Fn(u64) -> Option<V>) -> Vec<u8> {
    let mut head = Vec::new();
    for part in (HEAD_SLOT..).map_while(slot) {
        head.extend_from_slice(part.as_ref());
        if part.as_ref().len() < META_LEN_MAX {
            break;
        }
    }
    head
}

/// What a record adds to the digest of its companion.
#[must_use]
pub fn digest(record: &[u8]) -> u64 {
    (1 << 32) | u64::from(crc32fast::hash(record))
}

/// The entries that the replay of a companion has skipped.
#[derive(Debug, Default)]
pub struct UnreadableEntries {
    /// The last index with each recorded CRC, or without one.
    last_by_crc: BTreeMap<Option<u32>, u64>,
}

impl UnreadableEntries {
    /// Adds an entry after all others, with the CRC of its payload if the log still knows that.
    pub fn push(&mut self, index: u64, crc: Option<u32>) {
        self.last_by_crc.insert(crc, index);
    }

    /// Whether a replay that has skipped these entries has the current values that `link` describes.
    /// `visible` has the index and the record of each put that the head does not override, and `sum`
    /// the sum of their digests.
    pub fn is_current<'a>(
        &self,
        link: CompanionLink,
        sum: u64,
        mut visible: impl Iterator<Item = (u64, &'a [u8])>,
    ) -> bool {
        // A skipped entry with the same checksum would have replaced a put without changing the sum.
        let may_be_replaced = |(index, put)| {
            let is_later = |crc| self.last_by_crc.get(&crc).is_some_and(|last| *last > index);
            is_later(None) || is_later(Some(crc32fast::hash(put)))
        };
        sum == link.digest && (self.last_by_crc.is_empty() || !visible.any(may_be_replaced))
    }
}

/// The fields that precede the records of a head.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// The region's id, if it differs from the key of its group.
    pub id: Option<u64>,
    /// The companion, if it has records.
    pub companion: Option<CompanionLink>,
}

/// A region's reference to its companion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompanionLink {
    /// The key of the companion's group.
    pub key: u64,
    /// The sum of [`digest`] over its current puts that the head does not override.
    pub digest: u64,
}

impl Header {
    /// Appends the encoded header to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let id_flag = self.id.map_or(0, |_| HAS_ID);
        out.push(EXISTS | id_flag | self.companion.map_or(0, |_| HAS_COMPANION));
        if let Some(id) = self.id {
            out.extend_from_slice(&id.to_le_bytes());
        }
        if let Some(CompanionLink { key, digest }) = self.companion {
            out.extend_from_slice(&key.to_le_bytes());
            out.extend_from_slice(&digest.to_le_bytes());
        }
    }

    /// Splits a head into its header and its records, which are not validated. Returns `None` if
    /// it is empty, malformed or from a later release.
    #[must_use]
    #[inline]
    pub fn split(head: &[u8]) -> Option<(Self, Records<'_>)> {
        let (&flags, mut rest) = head.split_first()?;
        if flags & !(HAS_ID | HAS_COMPANION) != EXISTS {
            return None;
        }
        let mut header = Self::default();
        if flags & HAS_ID != 0 {
            header.id = Some(take_u64(&mut rest)?);
        }
        if flags & HAS_COMPANION != 0 {
            let key = take_u64(&mut rest)?;
            header.companion = Some(CompanionLink { key, digest: take_u64(&mut rest)? });
        }
        Some((header, Records(rest)))
    }

    /// Like [`Self::split`], but also returns `None` unless the records are valid and sorted.
    #[must_use]
    pub fn decode(head: &[u8]) -> Option<(Self, Records<'_>)> {
        let (header, records) = Self::split(head)?;
        let mut rest = records.clone();
        let is_sorted = rest.by_ref().is_sorted_by(|a, b| a.key < b.key);
        (is_sorted && rest.0.is_empty()).then_some((header, records))
    }
}

/// A put or a deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The value, or `None` for a deletion.
    pub value: Option<&'a [u8]>,
}

impl<'a> Record<'a> {
    /// The number of bytes that [`Self::encode`] appends.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        let value = self.value.map_or(1, |value| length_len(value.len() + 1) + value.len());
        length_len(self.key.len()) + self.key.len() + value
    }

    /// Appends the encoded record to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_length(out, self.key.len());
        out.extend_from_slice(self.key);
        put_length(out, self.value.map_or(0, |value| value.len() + 1));
        out.extend_from_slice(self.value.unwrap_or_default());
    }

    /// Returns the place in `head` of the value that this put replaces, if it has the same length.
    #[inline]
    #[must_use]
    pub fn replaced_in(&self, head: &[u8]) -> Option<std::ops::Range<usize>> {
        let (_, mut records) = Header::split(head)?;
        let old = records.find(|record| record.key == self.key)?.value?;
        let end = head.len() - records.0.len();
        (old.len() == self.value?.len()).then(|| end - old.len()..end)
    }

    /// Decodes the payload of a companion's entry.
    #[must_use]
    pub fn decode(payload: &'a [u8]) -> Option<Self> {
        let mut records = Records(payload);
        let first = records.next()?;
        if records.0.is_empty() { Some(first) } else { None }
    }
}

/// An iterator over encoded records. It ends at the first malformed one.
#[derive(Clone, Debug, Default)]
pub struct Records<'a>(&'a [u8]);

impl<'a> Iterator for Records<'a> {
    type Item = Record<'a>;

    #[inline]
    fn next(&mut self) -> Option<Record<'a>> {
        let mut rest = self.0;
        let key_len = take_length(&mut rest)?;
        let key = rest.split_off(..key_len)?;
        let value = match take_length(&mut rest)? {
            0 => None,
            len => Some(rest.split_off(..len - 1)?),
        };
        self.0 = rest;
        Some(Record { key, value })
    }
}

fn take_u64(rest: &mut &[u8]) -> Option<u64> {
    let (bytes, after) = rest.split_first_chunk()?;
    *rest = after;
    Some(u64::from_le_bytes(*bytes))
}

const fn length_len(len: usize) -> usize {
    (len | 1).ilog2() as usize / 7 + 1
}

fn put_length(out: &mut Vec<u8>, mut len: usize) {
    while len >= 0x80 {
        out.push(len.to_le_bytes()[0] | 0x80);
        len >>= 7;
    }
    out.push(len.to_le_bytes()[0]);
}

/// Five bytes are enough for any length within a batch.
#[inline]
fn take_length(rest: &mut &[u8]) -> Option<usize> {
    let mut len = 0;
    for shift in [0, 7, 14, 21, 28] {
        let byte = *rest.split_off_first()?;
        len |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return usize::try_from(len).ok();
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_head_has_the_documented_bytes_and_no_prefix_of_a_record_is_valid() {
        let header = Header { id: Some(7), companion: Some(CompanionLink { key: 8, digest: 9 }) };
        let records =
            [Record { key: b"a", value: None }, Record { key: b"b", value: Some(&[5; 127]) }];
        let mut head = Vec::new();
        header.encode(&mut head);
        records.iter().for_each(|record| record.encode(&mut head));
        let numbers = [7, 8, 9].map(u64::to_le_bytes).concat();
        assert_eq!(head, [&[7][..], &numbers, b"\x01a\0\x01b\x80\x01", &[5; 127]].concat());
        assert_eq!(records.map(|record| record.encoded_len()), [3, 131]);
        let (decoded, found) = Header::decode(&head).unwrap();
        assert_eq!((decoded, found.collect()), (header, records.to_vec()));
        let valid = (0..head.len()).filter(|len| Header::decode(&head[..*len]).is_some());
        assert_eq!(valid.collect::<Vec<_>>(), [25, 28]);
    }

    #[test]
    fn only_a_put_of_the_same_key_and_length_is_overwritten() {
        let values = [None, Some(&b""[..]), Some(b"1"), Some(b"2"), Some(b"33")];
        let head_with = |value| {
            let mut head = Vec::new();
            Header { id: Some(7), companion: None }.encode(&mut head);
            for (key, value) in [(b"a", Some(&b"8"[..])), (b"b", value), (b"d", Some(b"9"))] {
                Record { key, value }.encode(&mut head);
            }
            head
        };
        for (old, new) in values.into_iter().flat_map(|old| values.map(|new| (old, new))) {
            let mut head = head_with(old);
            assert_eq!(Record { key: b"c", value: new }.replaced_in(&head), None);
            let fits = old.is_some() && old.map(<[u8]>::len) == new.map(<[u8]>::len);
            let range = Record { key: b"b", value: new }.replaced_in(&head);
            assert_eq!(range.is_some(), fits);
            range.zip(new).into_iter().for_each(|(range, new)| head[range].copy_from_slice(new));
            assert_eq!(head, head_with(if fits { new } else { old }));
        }
    }

    #[test]
    fn unknown_flags_unsorted_keys_and_endless_lengths_are_rejected() {
        for head in [&b"\x09"[..], b"\x00", b"\x01\x01b\0\x01a\0", b"\x01\xff\xff\xff\xff\xff\x01"]
        {
            assert!(Header::decode(head).is_none(), "{head:?}");
        }
    }
}
