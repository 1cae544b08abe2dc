//! The format of an entry's payload: one byte for the kind of entry, followed by its data.
//!
//! The kind byte ensures that no application command can be mistaken for one of Raft's own entries.
//! An unknown kind must come from a newer version, and is an error.

use bytes::{BufMut, Bytes, BytesMut};
use hardlog::Entry;

use crate::membership::Membership;

const NO_OP: u8 = 0;
const COMMAND: u8 = 1;
const MEMBERSHIP: u8 = 2;

/// A decoded entry payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payload {
    /// The first entry of a leader's term. The state machine does not see it.
    NoOp,
    /// An application command.
    Command(Bytes),
    /// The membership from this entry on.
    Membership(Membership),
}

/// An entry that this version cannot read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("entry {index} is of kind {kind:?}, which this version does not know")]
pub struct UnknownKind {
    /// The entry's index.
    pub index: u64,
    /// Its first byte, if it has one.
    pub kind: Option<u8>,
}

impl Payload {
    /// Encodes a no-op.
    #[must_use]
    pub fn no_op() -> Bytes {
        Bytes::from_static(&[NO_OP])
    }

    /// Encodes a no-op that states the identity of the cluster. Every release reads it as a no-op.
    pub(crate) fn no_op_with_cluster_identity(number: u64) -> Bytes {
        [&[NO_OP][..], &number.to_le_bytes()].concat().into()
    }

    /// The identity of the cluster, if the entry states it.
    pub(crate) fn cluster_identity(entry: &Entry) -> Option<u64> {
        Some(u64::from_le_bytes(*entry.payload.strip_prefix(&[NO_OP])?.first_chunk()?))
    }

    /// Encodes a command, which copies `data`.
    #[must_use]
    pub fn command(data: &[u8]) -> Bytes {
        let mut bytes = BytesMut::with_capacity(data.len() + 1);
        bytes.put_u8(COMMAND);
        bytes.extend_from_slice(data);
        bytes.freeze()
    }

    /// Encodes a membership change.
    ///
    /// # Panics
    /// If the membership is invalid.
    #[must_use]
    pub fn membership(membership: &Membership) -> Bytes {
        let mut bytes = vec![MEMBERSHIP];
        bytes.extend(membership.encode());
        bytes.into()
    }

    /// Whether the entry changes the membership, by its first byte alone.
    #[must_use]
    pub fn is_membership(entry: &Entry) -> bool {
        entry.payload.first() == Some(&MEMBERSHIP)
    }

    pub(crate) fn is_command(entry: &Entry) -> bool {
        entry.payload.first() == Some(&COMMAND)
    }

    /// Decodes an entry's payload. A command shares the entry's buffer.
    ///
    /// # Errors
    /// If the kind is unknown or the membership cannot be decoded.
    pub fn of(entry: &Entry) -> Result<Self, UnknownKind> {
        match entry.payload.first().copied() {
            Some(NO_OP) => Ok(Self::NoOp),
            Some(COMMAND) => Ok(Self::Command(entry.payload.slice(1..))),
            Some(MEMBERSHIP) => {
                let unknown = UnknownKind { index: entry.index(), kind: Some(MEMBERSHIP) };
                let bytes = entry.payload.slice(1..);
                Membership::decode(&bytes).map(Self::Membership).ok_or(unknown)
            }
            kind => Err(UnknownKind { index: entry.index(), kind }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_round_trips_and_an_unknown_kind_is_an_error() {
        let entry = |payload: Bytes| Entry::new(7, 1, payload);
        assert_eq!(
            Payload::of(&entry(Payload::command(b"set x"))),
            Ok(Payload::Command(Bytes::from_static(b"set x")))
        );
        assert_eq!(
            Payload::of(&entry(Payload::command(b""))),
            Ok(Payload::Command(Bytes::new())),
            "an empty command is still a command"
        );
        assert_eq!(Payload::of(&entry(Payload::no_op())), Ok(Payload::NoOp));
        let unknown = Payload::of(&entry(Bytes::from_static(&[9, 1])));
        assert_eq!(unknown, Err(UnknownKind { index: 7, kind: Some(9) }));
        assert_eq!(Payload::of(&entry(Bytes::new())), Err(UnknownKind { index: 7, kind: None }));
    }
}
