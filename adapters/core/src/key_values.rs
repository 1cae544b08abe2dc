//! The stored form of a region's key-values, which `hardlog-raft-engine` writes and `wal-tool`
//! reads.
//!
//! A region is a group. Its *head* is stored in its metadata slots, and holds a few short changes of
//! its keys. The others are the entries of a second group, its *companion*, one record each. A put
//! there is *visible* unless a later entry or the head has the same key.
//!
//! ```text
//!  head   = flags · [region id] · [link to the companion] · records, sorted by key
//!  entry  = record · [trailer, in the last entry of each batch]
//!  record = key length · key · 0                           a deletion
//!         | key length · key · value length + 1 · value    a put
//! ```
//!
//! `docs/format.md` specifies the bytes. A group whose head is empty is not a region.
//!
//! INVARIANT: the link or the last trailer has the digest of the visible puts. A [`Replay`] that does
//! not match it has missed a current record, or found that of another node.

mod replay;

use std::borrow::Cow;

use hardlog::types::{META_LEN_MAX, META_SLOTS_MAX};

pub use self::replay::{Map, Put, Replay, Totals};

/// The slot with the first 4 KiB of a head. The next slots hold the rest.
pub const HEAD_SLOT: u64 = u64::from_le_bytes(*b"\0regions");
/// The longest head. One slot stays free for a repair.
pub const HEAD_LEN_MAX: usize = (META_SLOTS_MAX - 1) * META_LEN_MAX;
/// The slot in which a companion that is in use stores its region's id.
pub const OWNER_SLOT: u64 = HEAD_SLOT - 1;

const EXISTS: u8 = 1;
const HAS_ID: u8 = 2;
/// The two bits that give the kind of link, and their values.
const LINK: u8 = 12;
const LEGACY: u8 = 4;
const LATEST: u8 = 8;
const EXACT: u8 = 12;

/// Joins the slots of a head. `slot` returns a slot by its key.
#[inline]
pub fn join_head<'a>(slot: impl Fn(u64) -> Option<Cow<'a, [u8]>>) -> Cow<'a, [u8]> {
    let mut head = slot(HEAD_SLOT).unwrap_or_default();
    for count in 1.. {
        let is_full = head.len() == count * META_LEN_MAX;
        let Some(part) = is_full.then(|| slot(HEAD_SLOT + count as u64)).flatten() else { break };
        head.to_mut().extend_from_slice(&part);
    }
    head
}

/// The fields that precede the records of a head.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// The region's id, if it differs from the key of its group.
    pub id: Option<u64>,
    /// The companion, if the region uses one.
    pub companion: Option<CompanionLink>,
}

/// A region's reference to its companion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompanionLink {
    /// The key of the companion's group.
    pub key: u64,
    /// How often the region has replaced entries, or was cleaned, since it has had this companion.
    pub replacements: u64,
    /// What the companion holds.
    pub contents: Contents,
}

/// How a link describes the visible puts of a companion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contents {
    /// Every write to the companion updates this link. A region that has entries needs it, to return
    /// to the values of the time before a lost batch.
    Exact {
        /// The index of the first entry.
        first: u64,
        /// One past the index of the last entry.
        end: u64,
        /// See [`Totals::digest`].
        digest: u64,
    },
    /// The last entry has the digest, so a put need not change the head.
    Latest,
    /// The link of releases up to 0.1.7. It proves less, because values that end in their own CRC-32
    /// add the same to it.
    Legacy {
        /// The sum of 2³² and the CRC-32 of each record.
        crc_sum: u64,
    },
}

/// The state of a companion after a batch, which follows the last record of that batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trailer {
    /// See [`Totals::digest`].
    pub digest: u64,
    /// See [`CompanionLink::replacements`].
    pub replacements: u64,
}

impl Trailer {
    /// The number of bytes that [`Self::encode`] appends.
    #[must_use]
    pub const fn encoded_len(&self) -> usize {
        size_of::<u64>() + varint_len(self.replacements)
    }

    /// Appends the encoded trailer to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.digest.to_le_bytes());
        put_varint(out, self.replacements);
    }
}

impl CompanionLink {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.key.to_le_bytes());
        match self.contents {
            Contents::Exact { first, end, digest } => {
                for number in [self.replacements, first, end - first] {
                    put_varint(out, number);
                }
                out.extend_from_slice(&digest.to_le_bytes());
            }
            Contents::Latest => put_varint(out, self.replacements),
            Contents::Legacy { crc_sum } => out.extend_from_slice(&crc_sum.to_le_bytes()),
        }
    }

    fn take(rest: &mut &[u8], kind: u8) -> Option<Self> {
        let key = take_u64(rest)?;
        let replacements = if kind == LEGACY { 0 } else { take_varint(rest)? };
        let contents = match kind {
            LEGACY => Contents::Legacy { crc_sum: take_u64(rest)? },
            LATEST => Contents::Latest,
            _ => {
                let first = take_varint(rest)?;
                let end = first.checked_add(take_varint(rest)?)?;
                Contents::Exact { first, end, digest: take_u64(rest)? }
            }
        };
        Some(Self { key, replacements, contents })
    }
}

impl Header {
    /// Appends the encoded header to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let kind = self.companion.map_or(0, |link| match link.contents {
            Contents::Exact { .. } => EXACT,
            Contents::Latest => LATEST,
            Contents::Legacy { .. } => LEGACY,
        });
        out.push(EXISTS | self.id.map_or(0, |_| HAS_ID) | kind);
        if let Some(id) = self.id {
            out.extend_from_slice(&id.to_le_bytes());
        }
        if let Some(link) = self.companion {
            link.encode(out);
        }
    }

    /// Splits a head into its header and its records, which are not validated. Returns `None` if
    /// it is empty, malformed or from a later release.
    #[must_use]
    #[inline]
    pub fn split(head: &[u8]) -> Option<(Self, Records<'_>)> {
        let (&flags, mut rest) = head.split_first()?;
        if flags & !(HAS_ID | LINK) != EXISTS {
            return None;
        }
        let mut header = Self::default();
        if flags & HAS_ID != 0 {
            header.id = Some(take_u64(&mut rest)?);
        }
        if flags & LINK != 0 {
            header.companion = Some(CompanionLink::take(&mut rest, flags & LINK)?);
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
    #[inline]
    pub fn encoded_len(&self) -> usize {
        let value = self.value.map_or(1, |it| varint_len(it.len() as u64 + 1) + it.len());
        varint_len(self.key.len() as u64) + self.key.len() + value
    }

    /// Appends the encoded record to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.key.len() as u64);
        out.extend_from_slice(self.key);
        put_varint(out, self.value.map_or(0, |value| value.len() as u64 + 1));
        out.extend_from_slice(self.value.unwrap_or_default());
    }

    /// Splits the payload of a companion's entry into its record, the bytes of that, and its trailer.
    #[must_use]
    pub fn split_entry(payload: &'a [u8]) -> Option<(Self, &'a [u8], Option<Trailer>)> {
        let mut records = Records(payload);
        let record = records.next()?;
        let (encoded, mut rest) = payload.split_at(payload.len() - records.0.len());
        let mut trailer = None;
        if !rest.is_empty() {
            let digest = take_u64(&mut rest)?;
            trailer = Some(Trailer { digest, replacements: take_varint(&mut rest)? });
        }
        rest.is_empty().then_some((record, encoded, trailer))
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
        let key_len = usize::try_from(take_varint(&mut rest)?).ok()?;
        let key = rest.split_off(..key_len)?;
        let value = match usize::try_from(take_varint(&mut rest)?).ok()? {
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

const fn varint_len(number: u64) -> usize {
    (number | 1).ilog2() as usize / 7 + 1
}

fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    out.push(number.to_le_bytes()[0]);
}

#[inline]
fn take_varint(rest: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    let mut shift = 0;
    loop {
        let byte = *rest.split_off_first()?;
        number |= u64::from(byte & 0x7f).checked_shl(shift)?;
        if byte < 0x80 {
            return Some(number);
        }
        shift += 7;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_head_has_the_documented_bytes_and_no_prefix_of_a_record_is_valid() {
        let nine = 9_u64.to_le_bytes();
        for (contents, replacements, flags, link) in [
            (Contents::Legacy { crc_sum: 9 }, 0, 7, nine.to_vec()),
            (Contents::Latest, 2, 11, vec![2]),
            (
                Contents::Exact { first: 3, end: 7, digest: 9 },
                2,
                15,
                [&[2, 3, 4], &nine[..]].concat(),
            ),
        ] {
            let companion = Some(CompanionLink { key: 8, replacements, contents });
            let header = Header { id: Some(7), companion };
            let records =
                [Record { key: b"a", value: None }, Record { key: b"b", value: Some(&[5; 127]) }];
            let mut head = Vec::new();
            header.encode(&mut head);
            records.iter().for_each(|record| record.encode(&mut head));
            let start = [&[flags][..], &[7, 8].map(u64::to_le_bytes).concat(), &link].concat();
            assert_eq!(head, [&start[..], b"\x01a\0\x01b\x80\x01", &[5; 127]].concat());
            assert_eq!(records.map(|record| record.encoded_len()), [3, 131]);
            let (decoded, found) = Header::decode(&head).unwrap();
            assert_eq!((decoded, found.collect()), (header, records.to_vec()));
            let valid = (0..head.len()).filter(|len| Header::decode(&head[..*len]).is_some());
            assert_eq!(valid.collect::<Vec<_>>(), [start.len(), start.len() + 3]);
        }
    }

    #[test]
    fn an_entry_has_a_record_and_no_trailer_or_a_whole_one() {
        let trailer = Trailer { digest: 9, replacements: 300 };
        let mut entry = b"\x01a\x02b".to_vec();
        trailer.encode(&mut entry);
        assert_eq!(entry[4..], [9, 0, 0, 0, 0, 0, 0, 0, 0xac, 2]);
        assert_eq!(Record::split_entry(&entry).unwrap().2, Some(trailer));
        entry.push(0);
        let valid = (0..=entry.len()).filter(|len| Record::split_entry(&entry[..*len]).is_some());
        assert_eq!(valid.collect::<Vec<_>>(), [4, 4 + trailer.encoded_len()]);
    }

    #[test]
    fn puts_compare_like_their_keys() {
        let ends = [&b""[..], b"\0", b"\0\0", b"\x01", b"\xff"];
        let keys = [0, 7, 13, 14, 15, 16, 200]
            .map(|len| ends.map(|end| [&vec![1; len][..], end].concat()));
        let put = |key: &[u8]| {
            let mut encoded = Vec::new();
            Record { key, value: Some(b"\xff") }.encode(&mut encoded);
            Put::new(&encoded, 1)
        };
        for a in keys.as_flattened() {
            for b in keys.as_flattened() {
                assert_eq!((put(a).key(), put(a).cmp(&put(b))), (&a[..], a.cmp(b)));
            }
        }
    }

    /// Values with equal CRCs must not make a later state pass for that of a head of 0.1.7.
    #[test]
    fn a_legacy_link_matches_only_one_state_without_trailers() {
        let records = [1, 2].map(|id| {
            let value = hardlog_effort::payloads::Payloads::colliding(1).distinct(id, 40);
            [&b"\x01a\x29"[..], &value].concat()
        });
        let crc_sum = (1 << 32) | u64::from(crc32fast::hash(&records[0]));
        let link =
            CompanionLink { key: 1, replacements: 0, contents: Contents::Legacy { crc_sum } };
        let replay = |entries: &[&[u8]]| {
            let mut replay = Replay::new(link, Records::default(), 1);
            (1..).zip(entries).for_each(|(index, entry)| replay.push(index, entry));
            (replay.is_current(), replay.linked_end(), replay.may_follow_replacement())
        };
        let with_trailer = [&records[1][..], &[0; 9]].concat();
        assert_eq!(replay(&[&records[0]]), (true, Some((2, true)), false));
        assert_eq!(replay(&[&records[0], &records[1]]), (true, None, true));
        assert_eq!(replay(&[&records[0], b""]), (false, None, true));
        assert_eq!(replay(&[&records[0], &with_trailer]), (false, Some((2, true)), false));
        assert_eq!(replay(&[&with_trailer]), (false, None, true));
    }

    #[test]
    fn unknown_flags_unsorted_keys_and_endless_lengths_are_rejected() {
        let endless = [&[1][..], &[0x80; 10], &[0, 0]].concat();
        for head in [&b"\x11"[..], b"\x00", b"\x01\x01b\0\x01a\0", &endless] {
            assert!(Header::decode(head).is_none(), "{head:?}");
        }
    }
}
