//! Converts between raft-rs's types and their stored form. Performs no I/O.
//!
//! ```text
//!  entry       tag     = type (0, 1, 2) | 0x100 has a context | 0x200 sync_log
//!              payload = data                                    without a context (no copy)
//!                      = context length (u32) · context · data   with a context
//!  membership  index (u64) · ConfState (protobuf)                in a slot and in each snapshot
//! ```
//!
//! The index and term are stored in the entry id. Integers are little-endian.

mod membership;

use byteorder::{ByteOrder, LittleEndian as LE};
use bytes::{BufMut, Bytes, BytesMut};
use hardlog::{Entry, EntryId, HardState};
use tikv_raft::eraftpb::{self, EntryType};

pub(crate) use self::membership::{decode_membership, encode_membership};
use crate::error::{Error, Result};

const HAS_CONTEXT: u64 = 0x100;
const SYNC_LOG: u64 = 0x200;

/// Returns the id under which the log stores a raft-rs entry.
pub(crate) fn id(entry: &eraftpb::Entry) -> EntryId {
    let kind = match entry.get_entry_type() {
        EntryType::EntryNormal => 0,
        EntryType::EntryConfChange => 1,
        EntryType::EntryConfChangeV2 => 2,
    };
    let context = if entry.context.is_empty() { 0 } else { HAS_CONTEXT };
    let sync_log = if entry.sync_log { SYNC_LOG } else { 0 };
    EntryId { index: entry.index, term: entry.term, tag: kind | context | sync_log }
}

/// Whether the entry with this id changes the membership.
pub(crate) fn is_conf_change(id: EntryId) -> bool {
    id.tag & !(HAS_CONTEXT | SYNC_LOG) != 0
}

/// Converts a raft-rs entry to a log entry.
pub(crate) fn to_log(entry: &eraftpb::Entry) -> Entry {
    let payload = if entry.context.is_empty() {
        shared(entry.data.clone())
    } else {
        let mut payload = BytesMut::with_capacity(4 + entry.context.len() + entry.data.len());
        // A context over 4 GiB exceeds every batch, so the log rejects the entry anyway.
        payload.put_u32_le(u32::try_from(entry.context.len()).unwrap_or(u32::MAX));
        payload.put_slice(&entry.context);
        payload.put_slice(&entry.data);
        payload.freeze()
    };
    Entry { id: id(entry), payload }
}

/// Converts a log entry to a raft-rs entry.
///
/// # Errors
/// `ForeignEntry` for a tag or payload that [`to_log`] never produces.
pub(crate) fn to_raft(entry: Entry) -> Result<eraftpb::Entry> {
    let Entry { id, payload } = entry;
    let foreign = || Error::ForeignEntry(id.index);
    let kind = match id.tag & !(HAS_CONTEXT | SYNC_LOG) {
        0 => EntryType::EntryNormal,
        1 => EntryType::EntryConfChange,
        2 => EntryType::EntryConfChangeV2,
        _ => return Err(foreign()),
    };
    let mut converted = eraftpb::Entry::default();
    converted.set_entry_type(kind);
    (converted.index, converted.term) = (id.index, id.term);
    converted.sync_log = id.tag & SYNC_LOG != 0;
    if id.tag & HAS_CONTEXT == 0 {
        converted.data = field(payload);
        return Ok(converted);
    }
    let len = payload.get(..4).map(LE::read_u32).ok_or_else(foreign)?;
    let end = usize::try_from(len).ok().and_then(|len| len.checked_add(4)).ok_or_else(foreign)?;
    if payload.len() < end {
        return Err(foreign());
    }
    converted.context = field(payload.slice(4..end));
    converted.data = field(payload.slice(end..));
    Ok(converted)
}

/// Converts raft-rs's hard state, in which a vote of 0 means no vote, to the log's.
pub(crate) fn hard_state(hs: &eraftpb::HardState) -> HardState {
    HardState { term: hs.term, vote: (hs.vote != 0).then_some(hs.vote), commit: hs.commit }
}

/// Converts the log's hard state to raft-rs's.
pub(crate) fn raft_hard_state(hs: HardState) -> eraftpb::HardState {
    let mut converted = eraftpb::HardState::default();
    (converted.term, converted.vote, converted.commit) = (hs.term, hs.vote.unwrap_or(0), hs.commit);
    converted
}

/// Converts a protobuf bytes field, which is `Bytes` or `Vec<u8>` depending on raft-rs's codec.
fn shared(field: impl Into<Bytes>) -> Bytes {
    field.into()
}

/// The reverse of [`shared`].
pub(crate) fn field<T: From<Bytes>>(bytes: Bytes) -> T {
    bytes.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(kind: EntryType, data: &'static str, context: &'static str) -> eraftpb::Entry {
        let mut original = eraftpb::Entry::default();
        original.set_entry_type(kind);
        (original.index, original.term) = (7, 3);
        (original.data, original.context) = (data.into(), context.into());
        original
    }

    #[test]
    fn an_entry_round_trips() {
        for kind in
            [EntryType::EntryNormal, EntryType::EntryConfChange, EntryType::EntryConfChangeV2]
        {
            for (data, context) in [("", ""), ("set x 1", ""), ("", "c"), ("set x 1", "context")] {
                for sync_log in [false, true] {
                    let mut original = entry(kind, data, context);
                    original.sync_log = sync_log;
                    let stored = to_log(&original);
                    assert_eq!((stored.index(), stored.term()), (7, 3));
                    assert_eq!(to_raft(stored).unwrap(), original);
                }
            }
        }
    }

    #[test]
    fn data_without_a_context_is_the_payload() {
        let stored = to_log(&entry(EntryType::EntryNormal, "set x 1", ""));
        assert_eq!((stored.id.tag, &stored.payload[..]), (0, &b"set x 1"[..]));
    }

    #[test]
    fn foreign_entries_and_memberships_are_rejected() {
        let with = |tag, payload: &'static [u8]| {
            let id = EntryId { index: 7, term: 3, tag };
            to_raft(Entry { id, payload: Bytes::from_static(payload) })
        };
        for (tag, payload) in
            [(3, &b""[..]), (0x400, b""), (0x100, b"\x01\0\0"), (0x100, b"\x02\0\0\0c")]
        {
            assert!(matches!(with(tag, payload), Err(Error::ForeignEntry(7))), "{tag:#x}");
        }
        assert!(with(0x100, b"\x01\0\0\0c").is_ok());
        assert!(matches!(decode_membership(b"1234567"), Err(Error::ForeignConfState(_))));
        assert!(matches!(decode_membership(b"12345678\xFF"), Err(Error::ForeignConfState(_))));
    }
}
