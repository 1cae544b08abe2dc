//! The promises among what batches say: term and vote, and the slots of class 1. A marker repeats them.

use std::collections::BTreeMap;

use crate::batch::{Class, Slot, change::Change, state::LogState};

/// The newest promises found: term and vote, and the slots of class 1.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GroupHardState {
    pub(crate) term_and_vote: Option<(u64, Option<u64>)>,
    pub(crate) slots: BTreeMap<u64, Slot>,
}

impl GroupHardState {
    /// Those of a state.
    pub(crate) fn of(state: &LogState) -> Self {
        let mut promises = Self::default();
        promises.apply_state(state);
        promises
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

    /// Takes what a batch says of promises. True where its marker is due: it changed one, and is no
    /// marker itself.
    pub(crate) fn observe(&mut self, changes: &[Change], marker: bool) -> bool {
        if !changes.iter().any(|s| matches!(s, Change::HardState(_) | Change::Meta(..))) {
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

    /// Takes those that somebody else heard later.
    pub(crate) fn merge(&mut self, newer: &Self) {
        self.term_and_vote = newer.term_and_vote.or(self.term_and_vote);
        self.slots.extend(newer.slots.iter().map(|(&key, slot)| (key, slot.clone())));
    }

    pub(crate) fn apply_state(&mut self, state: &LogState) {
        self.term_and_vote = Some((state.hard_state.term, state.hard_state.vote));
        self.slots.extend(state.promise_slots().map(|(key, slot)| (key, slot.clone())));
    }

    /// Replaces the promises of `state`.
    pub(crate) fn copy_to(&self, state: &mut LogState) {
        if let Some((term, vote)) = self.term_and_vote {
            (state.hard_state.term, state.hard_state.vote) = (term, vote);
        }
        for (&key, slot) in &self.slots {
            if state.slots.get(&key) != Some(slot) {
                state.set_slot(key, slot.clone());
            }
        }
    }
}
