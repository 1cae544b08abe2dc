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

use std::{mem, num::NonZeroU64, ops::Range};

/// One change to a region.
#[derive(Debug)]
pub(super) enum Item {
    /// At least one entry.
    Entries {
        first: u64,
        places: Vec<Place>,
    },
    Clean,
    Compact(u64),
    Put {
        key: Vec<u8>,
        value: Vec<u8>,
    },
    Delete {
        key: Vec<u8>,
    },
}

/// An entry in the block of its batch.
#[derive(Debug)]
pub(super) struct Place {
    pub(super) range: Range<u32>,
    /// A hash of its bytes. A replay sets this if they are readable and both queues may have them.
    pub(super) fingerprint: Option<NonZeroU64>,
}

/// Returns every item with its region, or `None` unless `rest` consists of well-formed items.
pub(super) fn decode(mut rest: &[u8]) -> Option<Vec<(u64, Item)>> {
    let rest = &mut rest;
    let mut items = Vec::new();
    let mut offset = 0;
    for _ in 0..take_number(rest)? {
        let region = take_number(rest)?;
        let item = match (take_number(rest)?, take_number(rest)?) {
            // Like this compaction, an item without entries only creates its region.
            (1, 0) => Item::Compact(0),
            (1, count) => take_entries(rest, count, &mut offset)?,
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

fn take_entries(rest: &mut &[u8], count: u64, offset: &mut u32) -> Option<Item> {
    let first = take_number(rest).filter(|first| first.checked_add(count).is_some())?;
    let take_place = |_| {
        let end = u32::try_from(take_number(rest)?).ok().filter(|end| end >= offset)?;
        Some(Place { range: mem::replace(offset, end)..end, fingerprint: None })
    };
    Some(Item::Entries { first, places: (0..count).map(take_place).collect::<Option<_>>()? })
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

fn take_bytes(rest: &mut &[u8]) -> Option<Vec<u8>> {
    let len = usize::try_from(take_number(rest)?).ok()?;
    rest.split_off(..len).map(<[u8]>::to_vec)
}
