//! Rebuilds the values of a companion, and decides whether they are those that a head describes.
//! `hardlog-raft-engine` and `wal-tool` both judge a companion with this.

use std::{
    borrow::Borrow,
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
};

use twox_hash::XxHash3_64;

use super::{CompanionLink, Contents, Record, Records, Trailer, take_varint};

/// About what the log adds to a record that has its own batch. If this were less, the log would find
/// its directory too large first, and rewrite the obsolete records too.
const ENTRY_OVERHEAD: u64 = 96;

/// The visible puts of a companion, ordered by key.
pub type Map = BTreeSet<Put>;

/// A put and its place in a companion. It compares like its key.
#[derive(Clone, Debug)]
pub struct Put {
    /// The first 15 bytes of the key, padded with zeros, and its length up to 16. They decide most
    /// comparisons without a cache miss.
    prefix: [u64; 2],
    encoded: Arc<[u8]>,
    /// Its term of [`Totals::digest`].
    hash: u64,
    /// The index of its entry.
    pub index: u64,
}

impl Put {
    /// Copies a valid record.
    #[must_use]
    pub fn new(encoded: &[u8], index: u64) -> Self {
        let key = key_of(encoded);
        let mut prefix = [0; 16];
        let prefix_len = key.len().min(15);
        prefix[..prefix_len].copy_from_slice(&key[..prefix_len]);
        prefix[15] = key.len().min(16).to_le_bytes()[0];
        #[expect(clippy::big_endian_bytes, reason = "the numbers must compare like the bytes")]
        let number = u128::from_be_bytes(prefix);
        #[expect(clippy::cast_possible_truncation, reason = "these are its halves")]
        let prefix = [(number >> 64) as u64, number as u64];
        Self { prefix, encoded: encoded.into(), hash: XxHash3_64::oneshot(encoded), index }
    }

    /// Its key.
    #[must_use]
    #[inline]
    pub fn key(&self) -> &[u8] {
        key_of(&self.encoded)
    }

    /// Its key and value.
    #[must_use]
    #[inline]
    pub fn record(&self) -> Record<'_> {
        Records(&self.encoded).next().expect("a record is validated before it is stored")
    }

    /// What it adds to [`Totals::len`].
    #[must_use]
    #[inline]
    pub fn stored_len(&self) -> u64 {
        self.encoded.len() as u64 + ENTRY_OVERHEAD
    }
}

#[inline]
fn key_of(mut encoded: &[u8]) -> &[u8] {
    let len = take_varint(&mut encoded).and_then(|len| usize::try_from(len).ok());
    &encoded[..len.expect("a record is validated before it is stored")]
}

impl Borrow<[u8]> for Put {
    #[inline]
    fn borrow(&self) -> &[u8] {
        self.key()
    }
}

impl Ord for Put {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        let number = |[high, low]: [u64; 2]| u128::from(high) << 64 | u128::from(low);
        match number(self.prefix).cmp(&number(other.prefix)) {
            Ordering::Equal if self.prefix[1] & 0xff == 16 => self.key().cmp(other.key()),
            order => order,
        }
    }
}

impl PartialOrd for Put {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Put {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}

impl Eq for Put {}

/// The running sums over the entries of a companion.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
    /// About the bytes of all entries.
    pub len: u64,
    /// The part of that which the visible puts take.
    pub live_len: u64,
    /// The sum of their hashes.
    pub digest: u64,
}

impl Totals {
    /// Accounts for an entry with this record, and for its put if that is visible.
    #[inline]
    pub fn add(&mut self, encoded: &[u8], visible: Option<&Put>) {
        self.len += encoded.len() as u64 + ENTRY_OVERHEAD;
        if let Some(put) = visible {
            self.live_len += put.stored_len();
            self.digest = self.digest.wrapping_add(put.hash);
        }
    }

    /// Accounts for a visible put that is replaced or deleted.
    #[inline]
    pub fn hide(&mut self, put: &Put) {
        self.live_len -= put.stored_len();
        self.digest = self.digest.wrapping_sub(put.hash);
    }
}

/// The entries of a companion that have been read so far.
#[derive(Debug)]
pub struct Replay {
    /// The head's reference to the companion.
    pub link: CompanionLink,
    /// The readable puts that neither a later entry nor the head overrides.
    pub map: Map,
    /// The sums over the entries.
    pub totals: Totals,
    /// The indexes of the entries.
    pub indexes: Range<u64>,
    /// The number of entries that could not be read.
    pub skipped_count: u64,
    /// The last of those with each recorded CRC, or without one.
    last_skipped: BTreeMap<Option<u32>, u64>,
    /// The keys in the head.
    overridden: BTreeSet<Box<[u8]>>,
    /// That of the last entry.
    trailer: Option<Trailer>,
    /// The sum for [`Contents::Legacy`], while the entries can be as old as such a link.
    crc_sum: Option<u64>,
    /// The last end at which the values matched the link, and their digest.
    matched: Option<(u64, u64)>,
    /// Whether different values have matched it.
    is_ambiguous: bool,
}

impl Replay {
    /// Starts before the entry `first`. `head` has the records that follow `link`.
    #[must_use]
    pub fn new(link: CompanionLink, head: Records<'_>, first: u64) -> Self {
        let mut replay = Self {
            link,
            map: Map::new(),
            totals: Totals::default(),
            indexes: first..first,
            skipped_count: 0,
            last_skipped: BTreeMap::new(),
            overridden: head.map(|record| record.key.into()).collect(),
            trailer: None,
            crc_sum: matches!(link.contents, Contents::Legacy { .. }).then_some(0),
            matched: None,
            is_ambiguous: false,
        };
        replay.advance(first);
        replay
    }

    /// Applies the next entry. One that holds no record counts as unreadable.
    pub fn push(&mut self, index: u64, payload: &[u8]) {
        let Some((record, encoded, trailer)) = Record::split_entry(payload) else {
            return self.skip(index, None);
        };
        let is_visible = record.value.is_some() && !self.overridden.contains(record.key);
        let put = is_visible.then(|| Put::new(encoded, index));
        self.totals.add(encoded, put.as_ref());
        let old = match put {
            Some(put) => self.map.replace(put),
            None => self.map.take(record.key),
        };
        old.iter().for_each(|old| self.totals.hide(old));
        self.crc_sum = self.crc_sum.filter(|_| trailer.is_none()).map(|sum| {
            let term = |encoded| (1 << 32) | u64::from(crc32fast::hash(encoded));
            let sum = sum.wrapping_add(if is_visible { term(encoded) } else { 0 });
            sum.wrapping_sub(old.as_ref().map_or(0, |old| term(&old.encoded)))
        });
        self.trailer = trailer;
        self.advance(index.saturating_add(1));
    }

    /// Skips the entries up to `last`. `crc` is that of a single payload, if the log still knows it.
    pub fn skip(&mut self, last: u64, crc: Option<u32>) {
        let end = last.saturating_add(1);
        self.skipped_count += end.saturating_sub(self.indexes.end);
        self.last_skipped.insert(crc, last);
        self.totals.len += ENTRY_OVERHEAD;
        self.trailer = None;
        self.advance(end);
    }

    fn advance(&mut self, end: u64) {
        self.indexes.end = end;
        let digest = self.totals.digest;
        let is_match = match self.link.contents {
            Contents::Exact { end: linked_end, digest: linked, .. } => {
                (linked_end, linked) == (end, digest)
            }
            Contents::Latest => self.trailer.is_some_and(|trailer| trailer.digest == digest),
            Contents::Legacy { crc_sum } => self.crc_sum == Some(crc_sum),
        };
        if is_match {
            self.is_ambiguous |= self.matched.is_some_and(|(_, other)| other != digest);
            self.matched = Some((end, digest));
        }
    }

    /// The last entry that could not be read.
    #[must_use]
    pub fn last_skipped(&self) -> Option<u64> {
        self.last_skipped.values().copied().max()
    }

    /// Whether the values are those that the link describes, so that no skipped entry matters. The
    /// caller must also check that neither group has lost synced data.
    #[must_use]
    pub fn is_current(&self) -> bool {
        // A skipped entry with the same CRC would have replaced a put without changing their sum.
        let may_be_replaced = |put: &Put| {
            let is_later = |crc| self.last_skipped.get(&crc).is_some_and(|last| *last > put.index);
            is_later(None) || is_later(Some(crc32fast::hash(&put.encoded)))
        };
        let is_doubtful = self.crc_sum.is_some() && self.skipped_count > 0;
        self.matched.is_some_and(|(end, _)| end == self.indexes.end)
            && !(is_doubtful && self.map.iter().any(may_be_replaced))
    }

    /// Where the companion ended when the head was written, and whether all values of that time are
    /// readable. `None` if that is unknown, or if some of them have been trimmed.
    #[must_use]
    pub fn linked_end(&self) -> Option<(u64, bool)> {
        let matched = self.matched.map(|(end, _)| (end, true));
        match self.link.contents {
            Contents::Exact { first, end, .. } => {
                let has_all = self.indexes.start <= first && end <= self.indexes.end;
                matched.or(has_all.then_some((end, false)))
            }
            Contents::Latest => None,
            Contents::Legacy { .. } => matched.filter(|(end, _)| {
                !self.is_ambiguous && self.last_skipped.values().all(|last| last >= end)
            }),
        }
    }

    /// Whether a value may have been written after the region replaced entries that it had when the
    /// head was written.
    #[must_use]
    pub fn may_follow_replacement(&self) -> bool {
        let is_unchanged = |trailer: Trailer| trailer.replacements == self.link.replacements;
        let may_follow = match self.link.contents {
            Contents::Exact { end, .. } => {
                end < self.indexes.end && !self.trailer.is_some_and(is_unchanged)
            }
            Contents::Latest => false,
            Contents::Legacy { .. } => self.linked_end().is_none(),
        };
        may_follow && !self.map.is_empty()
    }
}
