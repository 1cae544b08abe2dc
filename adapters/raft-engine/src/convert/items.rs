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

use std::ops::Range;

/// One change to a region.
pub(super) enum Item<'a> {
    Entries(Range<u64>),
    Clean,
    Compact(u64),
    Put { key: &'a [u8], value: &'a [u8] },
    Delete { key: &'a [u8] },
}

/// Calls `each` with the region and the change of every item. Returns `None` if one is malformed.
pub(super) fn decode<'a>(mut rest: &'a [u8], mut each: impl FnMut(u64, Item<'a>)) -> Option<()> {
    let rest = &mut rest;
    for _ in 0..take_number(rest)? {
        let region = take_number(rest)?;
        let item = match (take_number(rest)?, take_number(rest)?) {
            (1, 0) => continue,
            (1, count) => {
                let first = take_number(rest)?;
                for _ in 0..count {
                    take_number(rest)?;
                }
                Item::Entries(first..first.checked_add(count)?)
            }
            (2, 1) => Item::Clean,
            (2, 2) => Item::Compact(take_number(rest)?),
            (3, 1) => Item::Put { key: take_bytes(rest)?, value: take_bytes(rest)? },
            (3, 2) => Item::Delete { key: take_bytes(rest)? },
            _ => return None,
        };
        each(region, item);
    }
    Some(())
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
