//! Reads the slots in which hardlog-raft and the adapters record a loss.
//!
//! State has its own record of losses. The logs of the first releases have theirs only in these slots.

use bytes::Bytes;

use super::Client;
use crate::{
    batch::{Batch, Class, state::LogState},
    entry::LogId,
    envelope::Codec,
    hard_state::{
        data_loss::DataLoss,
        slots::{
            ABSTAIN_SLOT, FIRST_MEMBERS_SLOT, MAYBE_LOST_SLOT, NODE_SLOT, REPAIRED_SLOT,
            VOTE_IN_DOUBT,
        },
    },
};

/// The `Ordered` slot in which the openraft and raft-rs adapters record what a node may have lost.
/// It holds their [mark](Client::SLOT). In an unmarked log it is empty for nothing, and otherwise
/// holds [`TAIL_IN_DOUBT`] or [`VOTE_IN_DOUBT`].
pub(crate) const RECOVERY_SLOT: u64 = u64::MAX;
/// The value of [`RECOVERY_SLOT`] if entries may be lost, but no vote.
const TAIL_IN_DOUBT: &[u8] = &[1];

/// Adds to `batch` what the adapters' `accept_lost_vote` writes, if their slot records a lost vote.
/// `in_slots` is the result of [`DataLoss::in_slots`].
pub(crate) fn clear_lost_vote(
    in_slots: Option<DataLoss>,
    slot: impl Fn(u64) -> Option<Bytes>,
    batch: &mut Batch,
) {
    if in_slots == Some(DataLoss::Vote) && slot(RECOVERY_SLOT).is_some_and(|it| it == VOTE_IN_DOUBT)
    {
        batch.save_meta(RECOVERY_SLOT, Class::Ordered, TAIL_IN_DOUBT);
    }
}

impl DataLoss {
    /// Returns the loss that the slots of `hardlog-raft` or of an adapter record. `ordered` and
    /// `promise` return the plaintext of the slot with a key, if it has that class.
    pub(crate) fn in_slots<V: AsRef<[u8]>>(
        ordered: impl Fn(u64) -> Option<V>,
        promise: impl Fn(u64) -> Option<V>,
    ) -> Option<Self> {
        let record = ordered(RECOVERY_SLOT);
        let record = record.as_ref().map(V::as_ref);
        let client = Client::of(|key| record.filter(|_| key == RECOVERY_SLOT));
        if client.is_some_and(|client| client != Client::Node) {
            return record.filter(|it| it.starts_with(TAIL_IN_DOUBT)).map(|_| Self::UnprovenTail);
        }
        // An earlier release may have written an unmarked log. What could be its record counts,
        // whoever wrote it, because a missed loss is worse than a false one.
        let of_adapter = match record {
            Some(VOTE_IN_DOUBT) => Some(Self::Vote),
            Some(TAIL_IN_DOUBT) => Some(Self::UnprovenTail),
            _ => None,
        };
        let may_be_node = match ordered(NODE_SLOT) {
            Some(identity) => matches!(identity.as_ref(), [1, ids @ ..] if ids.len() == 16),
            None => promise(REPAIRED_SLOT).is_some(),
        };
        if !may_be_node || ordered(FIRST_MEMBERS_SLOT).is_none() {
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
}

impl LogState {
    /// Returns whether [`RECOVERY_SLOT`] records that a vote may have been lost.
    pub(crate) fn has_lost_vote_in_slot(&self, codec: &Codec, log_id: LogId) -> bool {
        let slot = self.slots.get(&RECOVERY_SLOT).filter(|slot| slot.class == Class::Ordered);
        let value = slot.and_then(|slot| slot.decode(codec, log_id, RECOVERY_SLOT).ok());
        value.is_some_and(|value| value == VOTE_IN_DOUBT)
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
    fn in_an_adapters_log_only_its_own_slot_counts() {
        for client in [Client::Openraft, Client::RaftRs] {
            for (is_recovering, loss) in [(false, None), (true, Some(UnprovenTail))] {
                let mark = client.mark(is_recovering);
                let ordered: [(u64, &[u8]); 3] =
                    [(NODE_SLOT, &[1; 17]), (FIRST_MEMBERS_SLOT, b"own"), (RECOVERY_SLOT, &mark)];
                assert_eq!(in_slots(&ordered, &[(ABSTAIN_SLOT, &[2])]), loss);
            }
        }
    }

    #[test]
    fn the_same_keys_of_another_application_do_not_count() {
        let ordered: [(u64, &[u8]); 2] = [(NODE_SLOT, b"own"), (FIRST_MEMBERS_SLOT, b"own")];
        assert_eq!(in_slots(&ordered, &[(ABSTAIN_SLOT, &[2]), (RECOVERY_SLOT, &[2])]), None);
    }
}
