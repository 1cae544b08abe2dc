//! Decodes the items in the footer of one of raft-engine's batches. Numbers are LEB128.
//!
//! ```text
//!  items = count · item…
//!  item  = region · 1 · count · [first index] · end offset…    entries
//!        | region · 2 · 1                                      Clean
//!        | region · 2 · 2 · index                              Compact
//!        | region · 3 · 1 · length · key · length · value      a put
//!        | region · 3 · 2 · length · key                       a deletion
//! ```
//!
//! An end offset is that of an entry in the batch's block, which holds the entries of all items.

use std::{iter, mem, ops::Range};

/// One change to a region.
pub(super) enum Item<'a> {
    Entries(Entries<'a>),
    Clean,
    Compact(u64),
    Put { key: &'a [u8], value: &'a [u8] },
    Delete { key: &'a [u8] },
}

/// At least one entry.
pub(super) struct Entries<'a> {
    pub(super) indexes: Range<u64>,
    /// The offset of the first entry, and the encoded end offsets, which do not decrease.
    start: u32,
    ends: &'a [u8],
}

impl Entries<'_> {
    /// The place of each entry in the block.
    pub(super) fn places(&self) -> impl Iterator<Item = Range<u32>> {
        let Self { mut start, mut ends, .. } = *self;
        iter::from_fn(move || take_offset(&mut ends).map(|end| mem::replace(&mut start, end)..end))
    }
}

/// Returns every item with its region, or `None` unless `rest` consists of well-formed items.
pub(super) fn decode(mut rest: &[u8]) -> Option<Vec<(u64, Item<'_>)>> {
    let rest = &mut rest;
    let mut items = Vec::new();
    let mut offset = 0;
    for _ in 0..take_number(rest)? {
        let region = take_number(rest)?;
        let item = match (take_number(rest)?, take_number(rest)?) {
            // Like this compaction, an item without entries only creates its region.
            (1, 0) => Item::Compact(0),
            (1, count) => Item::Entries(take_entries(rest, count, &mut offset)?),
            (2, 1) => Item::Clean,
            (2, 2) => Item::Compact(take_number(rest)?),
            (3, 1) => Item::Put { key: take_bytes(rest)?, value: take_bytes(rest)? },
            (3, 2) => Item::Delete { key: take_bytes(rest)? },
            _ => return None,
        };
        items.push((region, item));
    }
    rest.is_empty().then_some(items)
}

fn take_entries<'a>(rest: &mut &'a [u8], count: u64, offset: &mut u32) -> Option<Entries<'a>> {
    let first = take_number(rest)?;
    let start = *offset;
    let ends = *rest;
    for _ in 0..count {
        *offset = take_offset(rest).filter(|end| end >= offset)?;
    }
    let indexes = first..first.checked_add(count)?;
    Some(Entries { indexes, start, ends: &ends[..ends.len() - rest.len()] })
}

fn take_offset(rest: &mut &[u8]) -> Option<u32> {
    u32::try_from(take_number(rest)?).ok()
}

fn take_number(rest: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = *rest.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

fn take_bytes<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::try_from(take_number(rest)?).ok()?;
    rest.split_off(..len)
}
