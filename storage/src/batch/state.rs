//! The state of a log apart from its entries, and the effect of each change on it.
//!
//! Writes and recovery both use [`LogState::apply`], so they cannot interpret a batch differently.
//! Entry locations are tracked separately, in `group::index`.
//!
//! This code is not part of `group`, because markers, inspection and repair also apply changes, and
//! they have no open group.

use crate::{
    batch::{Class, Slot, SnapshotMark, change::Change, slots::Slots},
    entry::{EntryId, Index, LogId, Term},
    envelope::Codec,
    hard_state::{HardState, data_loss::DataLoss},
};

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
    pub(crate) slots: Slots,
    pub(crate) mark: Option<SnapshotMark>,
    pub(crate) maybe_lost: Option<Index>,
    /// The part of [`Self::data_loss`] that `maybe_lost` does not imply.
    pub(crate) loss: Option<DataLoss>,
}

impl LogState {
    /// Returns the state of a new log that starts at index `first`.
    pub(crate) const fn new(first: Index) -> Self {
        Self {
            first,
            next: first,
            prev: None,
            last: None,
            hard_state: HardState { term: 0, vote: None, commit: 0 },
            slots: Slots::EMPTY,
            mark: None,
            maybe_lost: None,
            loss: None,
        }
    }

    /// Returns a copy that has no slots. The changes that are applied to it form an *update*.
    #[inline(always)]
    pub(crate) const fn without_slots(&self) -> Self {
        Self { slots: Slots::EMPTY, ..*self }
    }

    /// Takes the slots that `update` has, and all of its other fields.
    #[inline(always)]
    pub(crate) fn take_from(&mut self, update: &mut Self) {
        let Self { first, next, prev, last, hard_state, slots: _, mark, maybe_lost, loss } =
            *update;
        (self.first, self.next, self.prev, self.last) = (first, next, prev, last);
        (self.hard_state, self.mark, self.maybe_lost, self.loss) =
            (hard_state, mark, maybe_lost, loss);
        self.slots.take_from(&mut update.slots);
    }

    /// Returns whether the log has no entries.
    pub(crate) fn is_empty(&self) -> bool {
        self.first == self.next
    }

    /// Returns one past the last index, or 0 if the log is empty.
    pub(crate) fn end(&self) -> Index {
        if self.is_empty() { 0 } else { self.next }
    }

    /// Returns the id of the entry before `first`. If the log was trimmed past its end, only the
    /// snapshot has that id.
    pub(crate) fn prev_id(&self) -> Option<EntryId> {
        let is_prev = |id: &EntryId| id.term > 0 && id.index.checked_add(1) == Some(self.first);
        self.prev.or_else(|| self.mark.map(|mark| mark.id).filter(is_prev))
    }

    /// Returns the id of the last entry or, if the log is empty, of the entry before `first`.
    pub(crate) fn last_id(&self) -> Option<EntryId> {
        if self.is_empty() { self.prev_id() } else { self.last }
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

    /// Returns the most severe loss since the last acknowledgement, apart from those in slots.
    pub(crate) fn data_loss(&self) -> Option<DataLoss> {
        self.loss.max(self.maybe_lost.map(|_| DataLoss::UnprovenTail))
    }

    /// Records a loss, unless a more severe one is recorded.
    pub(crate) fn record_loss(&mut self, loss: DataLoss) {
        self.loss = self.loss.max(Some(loss));
    }

    /// Replaces the record of losses with that of `newer`.
    pub(crate) fn copy_losses_from(&mut self, newer: &Self) {
        self.maybe_lost = newer.maybe_lost;
        self.loss = newer.loss;
    }

    /// Applies a change that the caller has validated.
    ///
    /// For a truncation or trim, `before` is the id of the entry before the given index, if known.
    /// Other changes ignore it.
    #[inline(always)]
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
            Change::Meta(key, slot) => self.slots.insert(*key, slot.clone()),
            Change::Mark(mark) => self.mark = Some(*mark),
            Change::AcknowledgeLoss => {
                self.maybe_lost = None;
                self.loss = None;
            }
            // A refill only replaces the payload of an existing entry.
            Change::Refill(_) => {}
        }
        if self.is_empty() {
            self.last = None;
        }
        if self.maybe_lost.is_some_and(|lost| lost < self.first) {
            // Entries after the new first index may be lost too.
            self.record_loss(DataLoss::UnprovenTail);
            self.maybe_lost = None;
        }
    }

    pub(crate) fn set_slot(&mut self, key: u64, slot: Slot) {
        self.slots.insert(key, slot);
    }

    /// Returns the keys of the slots whose values fail authentication. `log_id` is that of the
    /// group.
    pub(crate) fn invalid_slots(&self, codec: &Codec, log_id: LogId) -> impl Iterator<Item = u64> {
        let is_invalid =
            move |(key, slot): &(&u64, &Slot)| slot.decode(codec, log_id, **key).is_err();
        self.slots.iter().filter(is_invalid).map(|(key, _)| *key)
    }

    /// Returns the slots of [`Class::Promise`].
    pub(crate) fn promise_slots(&self) -> impl Iterator<Item = (u64, &Slot)> {
        let slots = self.slots.iter().map(|(&key, slot)| (key, slot));
        slots.filter(|(_, slot)| slot.class == Class::Promise)
    }

    /// Returns whether `update` keeps the term, the vote and the promise slots.
    #[inline(always)]
    pub(crate) fn has_same_hard_state(&self, update: &Self) -> bool {
        self.hard_state.same_promise(&update.hard_state)
            && update.promise_slots().all(|(key, slot)| self.slots.get(&key) == Some(slot))
    }
}
