//! The metadata slots of one log.

use std::fmt;

use smallvec::SmallVec;

use super::Slot;

/// At most a few slots, sorted by key. Many applications have one, which needs no allocation.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Slots(SmallVec<(u64, Slot), 1>);

impl Slots {
    pub(crate) const EMPTY: Self = Self(SmallVec::new());

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn get(&self, key: &u64) -> Option<&Slot> {
        self.iter().find(|(found, _)| *found == key).map(|(_, slot)| slot)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&u64, &Slot)> + Clone {
        self.0.iter().map(|(key, slot)| (key, slot))
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &u64> {
        self.iter().map(|(key, _)| key)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &Slot> {
        self.iter().map(|(_, slot)| slot)
    }

    /// Adds a slot, or replaces the one with the same key.
    #[inline(always)]
    pub(crate) fn insert(&mut self, key: u64, slot: Slot) {
        match self.0.iter().position(|(other, _)| *other >= key) {
            Some(at) if self.0[at].0 == key => self.0[at].1 = slot,
            at => {
                self.0.reserve_exact(1);
                self.0.insert(at.unwrap_or(self.0.len()), (key, slot));
            }
        }
    }

    /// Moves all of `newer` into this list.
    #[inline(always)]
    pub(crate) fn take_from(&mut self, newer: &mut Self) {
        while let Some((key, slot)) = newer.0.pop() {
            self.insert(key, slot);
        }
    }

    pub(crate) fn remove(&mut self, key: &u64) {
        self.0.retain(|(other, _)| other != key);
    }

    /// Estimates the memory of the list and its values, outside of `Self`.
    #[inline]
    pub(crate) fn allocated_len(&self) -> usize {
        let list_len = if self.len() > 1 { size_of_val(&*self.0) } else { 0 };
        list_len + self.values().map(|slot| slot.value.allocated_len()).sum::<usize>()
    }
}

impl FromIterator<(u64, Slot)> for Slots {
    #[inline(always)]
    fn from_iter<I: IntoIterator<Item = (u64, Slot)>>(items: I) -> Self {
        let mut slots = Self::default();
        for (key, slot) in items {
            slots.insert(key, slot);
        }
        slots
    }
}

impl fmt::Debug for Slots {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::batch::{Class, slot_value::SlotValue};

    #[test]
    fn every_short_sequence_of_changes_agrees_with_a_map_and_leaves_clones_alone() {
        for sequence in 0..6_u32.pow(5) {
            let (mut slots, mut model) = (Slots::default(), BTreeMap::new());
            for step in 0..5 {
                let choice = sequence / 6_u32.pow(step) % 6;
                let key = u64::from(choice % 3);
                let (clone, model_before) = (slots.clone(), model.clone());
                if choice < 3 {
                    let slot = Slot {
                        class: Class::Ordered,
                        value: SlotValue::copy_of(&step.to_le_bytes()),
                    };
                    slots.insert(key, slot.clone());
                    model.insert(key, slot);
                } else {
                    slots.remove(&key);
                    model.remove(&key);
                }
                assert!(slots.iter().eq(&model) && clone.iter().eq(&model_before));
                assert_eq!(slots == clone, model == model_before);
            }
        }
    }
}
