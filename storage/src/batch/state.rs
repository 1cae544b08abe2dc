//! The state of a log apart from its entries, and the effect of each change on it.
//!
//! Writes and recovery both use [`LogState::apply`], so they cannot interpret a batch differently.
//! Entry locations are tracked separately, in `group::index`.
//!
//! This code is not part of `group`, because markers, inspection and repair also apply changes, and
//! they have no open group.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;

use crate::{
    batch::{Class, Slot, SnapshotMark, change::Change},
    entry::{EntryId, Index, LogId, Term},
    envelope::Codec,
    error::Result,
    hard_state::{
        HardState,
        slots::{self, ABSTAIN_SLOT, FIRST_MEMBERS_SLOT, NODE_SLOT, REPAIRED_SLOT, VOTE_IN_DOUBT},
    },
};

/// The `Ordered` slot in which the openraft and raft-rs adapters record what a node may have lost.
/// It is empty for nothing, and otherwise holds [`TAIL_IN_DOUBT`] or [`VOTE_IN_DOUBT`].
pub(crate) const RECOVERY_SLOT: u64 = u64::MAX;
/// The value of [`RECOVERY_SLOT`] if entries may be lost, but no vote.
const TAIL_IN_DOUBT: &[u8] = &[1];

/// Returns whether [`LogState::mark_vote_in_doubt`] has left its record. `slot` returns the
/// plaintext of the slot with this key and class.
pub(crate) fn records_lost_vote<'a>(slot: impl Fn(u64, Class) -> Option<&'a [u8]>) -> bool {
    let is_repaired = slot(REPAIRED_SLOT, Class::Promise).is_some();
    let is_raft_node = slot(FIRST_MEMBERS_SLOT, Class::Ordered).is_some()
        && slot(NODE_SLOT, Class::Ordered).map_or(is_repaired, slots::is_identity);
    is_raft_node && slot(ABSTAIN_SLOT, Class::Promise) == Some(VOTE_IN_DOUBT)
        || slot(RECOVERY_SLOT, Class::Ordered) == Some(VOTE_IN_DOUBT)
}

/// The contents of a State section. See "State" in `docs/format.md`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogState {
    /// The first index of the log.
    pub(crate) first: Index,
    /// One past the last index. It equals `first` if the log is empty.
    pub(crate) next: Index,
    /// The id of the entry before `first`, if known.
    pub(crate) prev: Option<EntryId>,
    /// The id of the last entry, if known. Always `None` if the log is empty.
    pub(crate) last: Option<EntryId>,
    pub(crate) hard_state: HardState,
    pub(crate) slots: Arc<BTreeMap<u64, Slot>>,
    pub(crate) mark: Option<SnapshotMark>,
    pub(crate) maybe_lost: Option<Index>,
}

impl LogState {
    /// Returns the state of a new log that starts at index `first`.
    pub(crate) fn new(first: Index) -> Self {
        Self { first, next: first, ..Self::default() }
    }

    /// Returns whether the log has no entries.
    pub(crate) fn is_empty(&self) -> bool {
        self.first == self.next
    }

    /// Returns one past the last index, or 0 if the log is empty.
    pub(crate) fn end(&self) -> Index {
        if self.is_empty() { 0 } else { self.next }
    }

    /// Returns the id of the last entry or, if the log is empty, of the entry before `first`.
    pub(crate) fn last_id(&self) -> Option<EntryId> {
        if self.is_empty() { self.prev } else { self.last }
    }

    /// Returns the term of [`Self::last_id`], or 0 if there is none.
    pub(crate) fn last_term(&self) -> Term {
        self.last_id().map_or(0, |id| id.term)
    }

    /// Returns the lowest index that a lost batch could have changed. Committed entries are never
    /// replaced.
    pub(crate) fn first_uncommitted(&self) -> Index {
        // Commit index 0 means that nothing is committed, so entry 0 may be lost too.
        let commit = self.hard_state.commit;
        if commit == 0 { 0 } else { commit.saturating_add(1) }.max(self.first)
    }

    /// Records in `maybe_lost` that recovery discarded a tail that may have been durable.
    pub(crate) fn mark_tail_lost(&mut self) {
        let low = self.first_uncommitted();
        self.maybe_lost = Some(self.maybe_lost.map_or(low, |older| older.min(low)));
    }

    /// Records in the log of a `hardlog-raft` node or of an adapter that a vote may have been lost,
    /// so that the node does not vote again. Logs of other applications lack the identifying slots
    /// and are left unchanged. `log_id` is that of the group.
    ///
    /// # Errors
    /// As [`Slot::encode`].
    pub(crate) fn mark_vote_in_doubt(&mut self, codec: &Codec, log_id: LogId) -> Result<()> {
        if self.belongs_to_raft_node(codec, log_id)
            && self.slot_class(ABSTAIN_SLOT) != Some(Class::Ordered)
        {
            let value = VOTE_IN_DOUBT.into();
            let slot = Slot::encode(codec, log_id, ABSTAIN_SLOT, Class::Promise, &value)?;
            self.set_slot(ABSTAIN_SLOT, slot);
        }
        let recovery = self.recovery_value(codec, log_id);
        if recovery.is_some_and(|value| value.is_empty() || value == TAIL_IN_DOUBT) {
            self.mark_recovery_slot(codec, log_id)?;
        }
        Ok(())
    }

    /// Stores [`VOTE_IN_DOUBT`] in [`RECOVERY_SLOT`].
    ///
    /// # Errors
    /// As [`Slot::encode`].
    pub(crate) fn mark_recovery_slot(&mut self, codec: &Codec, log_id: LogId) -> Result<()> {
        let value = VOTE_IN_DOUBT.into();
        let slot = Slot::encode(codec, log_id, RECOVERY_SLOT, Class::Ordered, &value)?;
        self.set_slot(RECOVERY_SLOT, slot);
        Ok(())
    }

    /// Returns whether [`RECOVERY_SLOT`] records that a vote may have been lost.
    pub(crate) fn is_recovery_slot_marked(&self, codec: &Codec, log_id: LogId) -> bool {
        self.recovery_value(codec, log_id).is_some_and(|value| value == VOTE_IN_DOUBT)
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
        slot.class == Class::Ordered && value.is_none_or(|value| slots::is_identity(&value))
    }

    fn slot_class(&self, key: u64) -> Option<Class> {
        self.slots.get(&key).map(|slot| slot.class)
    }

    /// Applies a change that the caller has validated.
    ///
    /// For a truncation or trim, `before` is the id of the entry before the given index, if known.
    /// Other changes ignore it.
    pub(crate) fn apply(&mut self, change: &Change, before: Option<EntryId>) {
        match change {
            Change::Entries(run) => {
                let last = run.last();
                self.last = Some(last);
                self.next = last.index + 1;
            }
            Change::Truncate(from) => {
                self.next = *from;
                self.last = before;
            }
            Change::Trim(first, _) => {
                self.first = *first;
                self.prev = before;
                self.next = self.next.max(*first);
            }
            Change::Reset(first, prev) => {
                self.first = *first;
                self.next = *first;
                self.prev = *prev;
                let covered = prev.map_or(0, |id| id.index);
                self.hard_state.commit = self.hard_state.commit.max(covered);
            }
            Change::HardState(hard_state) => self.hard_state = *hard_state,
            Change::Meta(key, slot) => self.set_slot(*key, slot.clone()),
            Change::Mark(mark) => self.mark = Some(*mark),
            Change::AcknowledgeLoss => self.maybe_lost = None,
            // A refill only replaces the payload of an existing entry.
            Change::Refill(_) => {}
        }
        if self.is_empty() {
            self.last = None;
        }
        if self.maybe_lost.is_some_and(|lost| lost < self.first) {
            self.maybe_lost = None;
        }
    }

    pub(crate) fn set_slot(&mut self, key: u64, slot: Slot) {
        Arc::make_mut(&mut self.slots).insert(key, slot);
    }

    /// Returns the slots of [`Class::Promise`].
    pub(crate) fn promise_slots(&self) -> impl Iterator<Item = (u64, &Slot)> {
        let slots = self.slots.iter().map(|(&key, slot)| (key, slot));
        slots.filter(|(_, slot)| slot.class == Class::Promise)
    }

    /// Returns whether both states have the same term, vote and promise slots.
    #[inline(always)]
    pub(crate) fn has_same_hard_state(&self, other: &Self) -> bool {
        self.hard_state.same_promise(&other.hard_state)
            && (Arc::ptr_eq(&self.slots, &other.slots)
                || self.promise_slots().eq(other.promise_slots()))
    }
}
