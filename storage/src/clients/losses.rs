//! Reads and writes the slots in which hardlog-raft and the adapters record a loss.
//!
//! State has its own record of losses. Earlier releases look for a loss only in these slots, and
//! their logs record it nowhere else.

use bytes::Bytes;

use super::{is_identity, is_raft_node};
use crate::{
    batch::{Batch, Class, Slot, state::LogState},
    entry::LogId,
    envelope::Codec,
    error::Result,
    hard_state::{
        data_loss::DataLoss,
        slots::{
            ABSTAIN_SLOT, FIRST_MEMBERS_SLOT, MAYBE_LOST_SLOT, NODE_SLOT, REPAIRED_SLOT,
            VOTE_IN_DOUBT,
        },
    },
};

/// The `Ordered` slot in which the openraft and raft-rs adapters record what a node may have lost.
/// It is empty for nothing, and otherwise holds [`TAIL_IN_DOUBT`] or [`VOTE_IN_DOUBT`].
pub(crate) const RECOVERY_SLOT: u64 = u64::MAX;
/// The value of [`RECOVERY_SLOT`] if entries may be lost, but no vote.
const TAIL_IN_DOUBT: &[u8] = &[1];

/// Whether [`LogState::mark_vote_in_doubt`] may set the `Ordered` slot `key`. A later batch could
/// then replace that record.
pub(crate) const fn is_ordered_loss_slot(key: u64) -> bool {
    key == RECOVERY_SLOT
}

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
        let of_adapter = match ordered(RECOVERY_SLOT).as_ref().map(V::as_ref) {
            Some(VOTE_IN_DOUBT) => Some(Self::Vote),
            Some(TAIL_IN_DOUBT) => Some(Self::UnprovenTail),
            _ => None,
        };
        let is_repaired = ordered(NODE_SLOT).is_none() && promise(REPAIRED_SLOT).is_some();
        if !(is_raft_node(&ordered) || is_repaired && ordered(FIRST_MEMBERS_SLOT).is_some()) {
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
    /// Records that a vote may have been lost. If the log is that of a `hardlog-raft` node or of an
    /// adapter, also sets the slot that earlier releases read. `log_id` is that of the group.
    ///
    /// # Errors
    /// As [`Slot::encode`].
    pub(crate) fn mark_vote_in_doubt(&mut self, codec: &Codec, log_id: LogId) -> Result<()> {
        self.record_loss(DataLoss::Vote);
        if self.belongs_to_raft_node(codec, log_id)
            && self.slot_class(ABSTAIN_SLOT) != Some(Class::Ordered)
        {
            let value = VOTE_IN_DOUBT.into();
            let slot = Slot::encode(codec, log_id, ABSTAIN_SLOT, Class::Promise, &value)?;
            self.set_slot(ABSTAIN_SLOT, slot);
        }
        let recovery = self.recovery_value(codec, log_id);
        if recovery.is_some_and(|value| value.is_empty() || value == TAIL_IN_DOUBT) {
            self.mark_ordered_loss_slot(codec, log_id)?;
        }
        Ok(())
    }

    /// Stores [`VOTE_IN_DOUBT`] in [`RECOVERY_SLOT`].
    ///
    /// # Errors
    /// As [`Slot::encode`].
    pub(crate) fn mark_ordered_loss_slot(&mut self, codec: &Codec, log_id: LogId) -> Result<()> {
        let value = VOTE_IN_DOUBT.into();
        let slot = Slot::encode(codec, log_id, RECOVERY_SLOT, Class::Ordered, &value)?;
        self.set_slot(RECOVERY_SLOT, slot);
        Ok(())
    }

    /// Returns whether [`RECOVERY_SLOT`] records that a vote may have been lost.
    pub(crate) fn is_ordered_loss_slot_marked(&self, codec: &Codec, log_id: LogId) -> bool {
        self.recovery_value(codec, log_id).is_some_and(|value| value == VOTE_IN_DOUBT)
    }

    /// Returns the slot for which [`is_ordered_loss_slot`] holds, if the log has it.
    pub(crate) fn ordered_loss_slot(&self) -> Option<(u64, &Slot)> {
        self.slots.get(&RECOVERY_SLOT).map(|slot| (RECOVERY_SLOT, slot))
    }

    fn recovery_value(&self, codec: &Codec, log_id: LogId) -> Option<Bytes> {
        let slot = self.slots.get(&RECOVERY_SLOT).filter(|slot| slot.class == Class::Ordered)?;
        slot.decode(codec, log_id, RECOVERY_SLOT).ok()
    }

    /// Returns whether the slots are those of a `hardlog-raft` node.
    fn belongs_to_raft_node(&self, codec: &Codec, log_id: LogId) -> bool {
        if self.slot_class(FIRST_MEMBERS_SLOT) != Some(Class::Ordered) {
            return false;
        }
        let Some(slot) = self.slots.get(&NODE_SLOT) else {
            // A node that lost its identity starts only after a repair from peers.
            return self.slot_class(REPAIRED_SLOT) == Some(Class::Promise);
        };
        // A value that cannot be decrypted may be an identity.
        let value = slot.decode(codec, log_id, NODE_SLOT).ok();
        slot.class == Class::Ordered && value.is_none_or(|value| is_identity(&value))
    }

    fn slot_class(&self, key: u64) -> Option<Class> {
        self.slots.get(&key).map(|slot| slot.class)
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
