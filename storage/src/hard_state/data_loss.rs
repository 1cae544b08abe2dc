//! The record that a log keeps of its own losses.
//!
//! State stores the record beside `maybe_lost`. Earlier releases had none, and noted a loss only in
//! the metadata slots of `hardlog-raft` and of the adapters. [`DataLoss::in_slots`] reads those.

use super::slots::{
    ABSTAIN_SLOT, FIRST_MEMBERS_SLOT, MAYBE_LOST_SLOT, NODE_SLOT, RECOVERY_SLOT, REPAIRED_SLOT,
    TAIL_IN_DOUBT, VOTE_IN_DOUBT, is_identity,
};
use crate::entry::Index;

/// What a log may have lost, in order of severity. A more severe loss includes the lesser ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum DataLoss {
    /// The last writes were dropped, and nothing shows that they had been synced. Any power cut can
    /// cause this. A repair also records it if it cannot show that the metadata slots are current,
    /// except in an added group without terms and `Promise` slots, where that is `SyncedData`.
    UnprovenTail,
    /// Synced data was destroyed or dropped, and no replica has made up for it. The vote is intact.
    SyncedData,
    /// A synced term or vote may be lost, so the node could vote twice in one term.
    Vote,
}

/// The record of losses that a log takes over from the one that it was copied from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InheritedLoss {
    /// See [`Log::data_loss`](crate::Log::data_loss).
    pub loss: DataLoss,
    /// See [`Log::maybe_lost`](crate::Log::maybe_lost).
    pub maybe_lost: Option<Index>,
}

impl DataLoss {
    /// Returns the loss that the slots of `hardlog-raft` or of an adapter record. `ordered` and
    /// `promise` return the plaintext of the slot with a key, if it has that class.
    pub(crate) fn in_slots<V: AsRef<[u8]>>(
        ordered: impl Fn(u64) -> Option<V>,
        promise: impl Fn(u64) -> Option<V>,
    ) -> Option<Self> {
        let of_adapter = match ordered(RECOVERY_SLOT).as_ref().map(V::as_ref) {
            Some(VOTE_IN_DOUBT) => Some(Self::Vote),
            Some(TAIL_IN_DOUBT) => Some(Self::UnprovenTail),
            _ => None,
        };
        let has_identity = match ordered(NODE_SLOT) {
            Some(value) => is_identity(value.as_ref()),
            None => promise(REPAIRED_SLOT).is_some(),
        };
        if !has_identity || ordered(FIRST_MEMBERS_SLOT).is_none() {
            return of_adapter;
        }
        let has_tail = promise(MAYBE_LOST_SLOT).is_some_and(|value| !value.as_ref().is_empty());
        let of_node = match promise(ABSTAIN_SLOT).as_ref().map(V::as_ref) {
            Some(VOTE_IN_DOUBT) => Some(Self::Vote),
            Some([_, ..]) => Some(Self::SyncedData),
            Some([]) | None => has_tail.then_some(Self::UnprovenTail),
        };
        of_adapter.max(of_node)
    }

    /// Returns the code in State. See "State" in `docs/format.md`.
    pub(crate) const fn encode(loss: Option<Self>) -> u8 {
        match loss {
            None => 0,
            Some(Self::UnprovenTail) => 1,
            Some(Self::SyncedData) => 2,
            Some(Self::Vote) => 3,
        }
    }

    /// A code of a later release counts as the most severe loss.
    pub(crate) const fn decode(code: u8) -> Option<Self> {
        match code {
            0 => None,
            1 => Some(Self::UnprovenTail),
            2 => Some(Self::SyncedData),
            3.. => Some(Self::Vote),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        DataLoss::{SyncedData, UnprovenTail, Vote},
        *,
    };

    fn in_slots(ordered: &[(u64, &[u8])], promise: &[(u64, &[u8])]) -> Option<DataLoss> {
        let find = |slots: &[(u64, &[u8])], key| {
            slots.iter().find(|(found, _)| *found == key).map(|(_, value)| value.to_vec())
        };
        DataLoss::in_slots(|key| find(ordered, key), |key| find(promise, key))
    }

    #[test]
    fn the_slots_of_earlier_releases_count() {
        let node: [(u64, &[u8]); 2] = [(NODE_SLOT, &[1; 17]), (FIRST_MEMBERS_SLOT, b"members")];
        assert_eq!(in_slots(&node, &[(ABSTAIN_SLOT, &[])]), None);
        assert_eq!(in_slots(&node, &[(MAYBE_LOST_SLOT, &[7; 8])]), Some(UnprovenTail));
        assert_eq!(in_slots(&node, &[(ABSTAIN_SLOT, &[1])]), Some(SyncedData));
        assert_eq!(in_slots(&node, &[(ABSTAIN_SLOT, &[2])]), Some(Vote));
        assert_eq!(in_slots(&[(RECOVERY_SLOT, &[])], &[]), None);
        assert_eq!(in_slots(&[(RECOVERY_SLOT, &[1])], &[]), Some(UnprovenTail));
        assert_eq!(in_slots(&[(RECOVERY_SLOT, &[2])], &[]), Some(Vote));
    }

    #[test]
    fn the_same_keys_of_another_application_do_not_count() {
        let ordered: [(u64, &[u8]); 2] = [(NODE_SLOT, b"own"), (FIRST_MEMBERS_SLOT, b"own")];
        assert_eq!(in_slots(&ordered, &[(ABSTAIN_SLOT, &[2]), (RECOVERY_SLOT, &[2])]), None);
    }
}
