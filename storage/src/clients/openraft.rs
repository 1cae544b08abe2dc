//! Recognizes the log of the openraft adapter, for the tools and for a repair.

use bytes::Bytes;

use crate::{
    batch::Class,
    entry::{EntryId, FaultyEntry},
    hard_state::HardState,
};

/// What can be read of the openraft adapter's state without the application's types. The adapter
/// leaves the hard state empty, and keeps its vote and the committed id in two slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenraftSlots {
    /// The id that was last saved as committed.
    pub committed: Option<EntryId>,
}

impl OpenraftSlots {
    /// The `Promise` slot of the vote.
    pub const VOTE: u64 = 1;
    /// The `Ordered` slot of the committed id: empty, or index, term and tag as little-endian `u64`.
    pub const COMMITTED: u64 = 2;
    /// The id under which the adapter stores an unverified transfer, which no log may mark.
    pub(crate) const STAGED_SNAPSHOT: EntryId = EntryId::new(0, u64::MAX);

    /// Returns `None` unless a log has the adapter's layout. `slot` returns a slot by its key.
    pub fn detect(
        hard_state: HardState,
        slot: impl Fn(u64) -> Option<(Class, Bytes)>,
    ) -> Option<Self> {
        if !Self::has_vote(hard_state, |key| Some(slot(key)?.0)) {
            return None;
        }
        let (Class::Ordered, id) = slot(Self::COMMITTED).unwrap_or((Class::Ordered, Bytes::new()))
        else {
            return None;
        };
        let committed = match id.as_chunks() {
            ([], []) => None,
            (&[index, term, tag], []) => {
                let [index, term, tag] = [index, term, tag].map(u64::from_le_bytes);
                Some(EntryId { index, term, tag })
            }
            _ => return None,
        };
        Some(Self { committed })
    }

    /// Whether a log keeps its vote as the adapter does. `class_of` returns the class of a slot.
    pub(crate) fn has_vote(hard_state: HardState, class_of: impl Fn(u64) -> Option<Class>) -> bool {
        matches!(hard_state, HardState { term: 0, vote: None, .. })
            && class_of(Self::VOTE) == Some(Class::Promise)
    }

    /// Whether every replica's entry with this id is the same entry, whatever its bytes.
    ///
    /// Each node encodes an entry itself, so the order of a map or the node's release can change the
    /// payload. An entry of term 0 has no leader, and holds the members that its node was given.
    ///
    /// Any application may have a `Promise` slot 1, so the log must also hold a committed id.
    pub(crate) const fn id_decides(self, id: EntryId) -> bool {
        self.committed.is_some() && id.term > 0
    }

    /// Removes the checksum from `faulty` if a peer's copy need not have it.
    pub(crate) fn for_peers(slots: Option<Self>, faulty: FaultyEntry) -> FaultyEntry {
        let id_decides = slots.is_some_and(|slots| slots.id_decides(faulty.id));
        if id_decides { FaultyEntry::new(faulty.id, None) } else { faulty }
    }
}
