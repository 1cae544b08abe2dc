//! The state that recovery must never roll back: the term, the vote and the promise slots (metadata
//! slots of [`Class::Promise`]). Markers store a second copy of it.

use std::collections::BTreeMap;

use crate::batch::{Class, Slot, change::Change, state::LogState};

/// The newest term, vote and promise slots found for one group. It excludes the commit index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GroupHardState {
    pub(crate) term_and_vote: Option<(u64, Option<u64>)>,
    pub(crate) slots: BTreeMap<u64, Slot>,
}

impl GroupHardState {
    /// Extracts the hard state from a log state.
    pub(crate) fn of(state: &LogState) -> Self {
        Self {
            term_and_vote: Some((state.hard_state.term, state.hard_state.vote)),
            slots: state.promise_slots().map(|(key, slot)| (key, slot.clone())).collect(),
        }
    }

    pub(crate) fn apply(&mut self, changes: &[Change]) {
        for change in changes {
            match change {
                Change::HardState(hs) => self.term_and_vote = Some((hs.term, hs.vote)),
                Change::Meta(key, slot) if slot.class == Class::Promise => {
                    self.slots.insert(*key, slot.clone());
                }
                _ => {}
            }
        }
    }

    /// Applies the changes of a batch. Returns whether a marker must follow, which is the case if
    /// the batch changed the hard state and is not itself a marker.
    pub(crate) fn observe(&mut self, changes: &[Change], marker: bool) -> bool {
        if !changes.iter().any(|change| matches!(change, Change::HardState(_) | Change::Meta(..))) {
            return false;
        }
        if marker {
            self.apply(changes);
            return false;
        }
        let before = self.clone();
        self.apply(changes);
        before != *self
    }

    /// Overwrites this hard state with the values that are present in `newer`.
    pub(crate) fn merge(&mut self, newer: &Self) {
        self.term_and_vote = newer.term_and_vote.or(self.term_and_vote);
        self.slots.extend(newer.slots.iter().map(|(&key, slot)| (key, slot.clone())));
    }

    /// Overwrites the term, vote and promise slots of `state` with the values present here.
    pub(crate) fn copy_to(&self, state: &mut LogState) {
        if let Some((term, vote)) = self.term_and_vote {
            state.hard_state.term = term;
            state.hard_state.vote = vote;
        }
        for (&key, slot) in &self.slots {
            if state.slots.get(&key) != Some(slot) {
                state.set_slot(key, slot.clone());
            }
        }
    }
}
