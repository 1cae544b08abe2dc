//! What the engine knows about the slots of hardlog-raft and of the adapters.
//!
//! Other modules treat slots as opaque, and ask this one. `hard_state::slots` has hardlog-raft's keys.
//!
//! INVARIANT: only [`Client::of`] says who wrote a log, and it reads only the client's own mark. Any
//! application may use the same keys, classes and lengths as a client does.

pub(crate) mod losses;
pub(crate) mod openraft;

use crate::hard_state::slots::REPAIRED_SLOT;

/// The slot in which a group of key-values of hardlog-raft-engine names its region.
pub(crate) const COMPANION_OWNER_SLOT: u64 = u64::from_le_bytes(*b"\0regions") - 1;

/// A crate of this repository that has marked a log as its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Client {
    /// hardlog-openraft.
    Openraft,
    /// hardlog-raft-rs.
    RaftRs,
    /// hardlog-raft.
    Node,
    /// hardlog-raft-engine, in a group of key-values. Its mark is a slot with a reserved key.
    Companion,
}

impl Client {
    /// The slot of the mark: a byte that is 1 during a recovery and otherwise 0, and then the crate's
    /// name. The adapters have no slot to spare, so this is the one that records their recovery.
    pub const SLOT: u64 = losses::RECOVERY_SLOT;

    const NAMES: &[(Self, &[u8])] = &[
        (Self::Openraft, b"hardlog-openraft"),
        (Self::RaftRs, b"hardlog-raft-rs"),
        (Self::Node, b"hardlog-raft"),
    ];

    /// Returns the client whose mark a log has. `slot` returns the plaintext of a slot.
    pub fn of<V: AsRef<[u8]>>(slot: impl Fn(u64) -> Option<V>) -> Option<Self> {
        let mark = slot(Self::SLOT);
        if let Some([0 | 1, name @ ..]) = mark.as_ref().map(V::as_ref)
            && let Some((client, _)) = Self::NAMES.iter().find(|(_, known)| *known == name)
        {
            return Some(*client);
        }
        // A released companion keeps an empty slot, and its key may become that of a region.
        slot(COMPANION_OWNER_SLOT).filter(|it| !it.as_ref().is_empty()).map(|_| Self::Companion)
    }

    /// Returns the value of [`Self::SLOT`] that marks a log as this client's.
    #[must_use]
    pub fn mark(self, is_recovering: bool) -> Vec<u8> {
        let names = Self::NAMES.iter().filter(|(client, _)| *client == self);
        let name = names.flat_map(|(_, name)| name.iter().copied());
        std::iter::once(is_recovering.into()).chain(name).collect()
    }
}

/// Whether a group holds key-values of hardlog-raft-engine. `slot` returns the plaintext of a slot.
pub fn is_companion<V: AsRef<[u8]>>(slot: impl Fn(u64) -> Option<V>) -> bool {
    Client::of(slot) == Some(Client::Companion)
}

/// Whether this `Promise` slot of a repair from peers is hardlog-raft's record that its other slots
/// may be stale. The damage may have destroyed the log's mark, so the value repeats it.
pub(crate) fn records_stale_slots(key: u64, value: &[u8]) -> bool {
    key == REPAIRED_SLOT && value == Client::Node.mark(true)
}
