//! Reads the slots of the openraft adapter, for the tools and for a repair.

use bytes::Bytes;

use super::Client;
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
    /// The id under which releases up to 0.2.0 stored an unverified transfer, which no log may mark.
    pub const STAGED_SNAPSHOT: EntryId = EntryId::new(0, u64::MAX);

    /// Returns `None` unless the adapter has marked a log, and has not left it to another writer,
    /// which a term in the hard state would show. `slot` returns a slot by its key.
    pub fn detect(
        hard_state: HardState,
        slot: impl Fn(u64) -> Option<(Class, Bytes)>,
    ) -> Option<Self> {
        let value = |key| slot(key).map(|(_, value)| value);
        if Client::of(value) != Some(Client::Openraft) || hard_state.term > 0 {
            return None;
        }
        let committed = match value(Self::COMMITTED).unwrap_or_default().as_chunks() {
            (&[index, term, tag], []) => {
                let [index, term, tag] = [index, term, tag].map(u64::from_le_bytes);
                Some(EntryId { index, term, tag })
            }
            _ => None,
        };
        Some(Self { committed })
    }

    /// Whether every replica's entry with this id is the same entry, whatever its bytes.
    ///
    /// Each node encodes an entry itself, so the order of a map or the node's release can change the
    /// payload. An entry of term 0 has no leader, and holds the members that its node was given.
    pub(crate) fn id_decides(slots: Option<Self>, id: EntryId) -> bool {
        slots.is_some() && id.term > 0
    }

    /// Removes the checksum from `faulty` if a peer's copy need not have it.
    pub(crate) fn for_peers(slots: Option<Self>, faulty: FaultyEntry) -> FaultyEntry {
        if Self::id_decides(slots, faulty.id) { FaultyEntry::new(faulty.id, None) } else { faulty }
    }
}
