//! The metadata slots of one log.

use std::{fmt, sync::Arc};

use super::{Class, Slot, slot_value::SlotValue};
use crate::cpu::prefetch::prefetch_shared_at;

/// At most a few slots, sorted by key.
///
/// Each group has such a list and every write clones it. Some applications also replace one short
/// slot in every write. Neither case needs an allocation or a reference count.
#[derive(Default, Eq)]
pub(crate) struct Slots(List);

#[derive(Default, PartialEq, Eq)]
enum List {
    #[default]
    Empty,
    /// One slot with an inline value.
    Short((u64, Slot)),
    /// A clone shares these slots, and a change copies them.
    Shared(Arc<[(u64, Slot)]>),
}

impl Slots {
    pub(crate) const EMPTY: Self = Self(List::Empty);

    #[inline]
    fn as_slice(&self) -> &[(u64, Slot)] {
        match &self.0 {
            List::Empty => &[],
            List::Short(only) => std::slice::from_ref(only),
            List::Shared(slots) => slots,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.as_slice().len()
    }

    pub(crate) fn get(&self, key: &u64) -> Option<&Slot> {
        self.iter().find(|(found, _)| *found == key).map(|(_, slot)| slot)
    }

    pub(crate) fn contains_key(&self, key: &u64) -> bool {
        self.get(key).is_some()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&u64, &Slot)> + Clone {
        self.as_slice().iter().map(|(key, slot)| (key, slot))
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &u64> {
        self.iter().map(|(key, _)| key)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &Slot> {
        self.iter().map(|(_, slot)| slot)
    }

    /// Adds a slot, or replaces the one with the same key.
    pub(crate) fn insert(&mut self, key: u64, slot: Slot) {
        let all = self.as_slice();
        if matches!(slot.value, SlotValue::Inline(..)) && all.iter().all(|(old, _)| *old == key) {
            self.0 = List::Short((key, slot));
            return;
        }
        let before = &all[..all.partition_point(|(other, _)| *other < key)];
        let after = &all[all.partition_point(|(other, _)| *other <= key)..];
        let slots = before.iter().cloned().chain([(key, slot)]).chain(after.iter().cloned());
        self.0 = List::Shared(slots.collect());
    }

    /// Like [`Self::insert`], but faster for a short value that replaces the only slot.
    #[inline(always)]
    pub(crate) fn insert_copy(&mut self, key: u64, slot: &Slot) {
        if let List::Short((only, Slot { class, value: SlotValue::Inline(old) })) = &mut self.0
            && let SlotValue::Inline(new) = &slot.value
            && (*only, *class) == (key, slot.class)
        {
            *old = *new;
        } else {
            self.insert(key, slot.clone());
        }
    }

    pub(crate) fn remove(&mut self, key: &u64) {
        *self = self.as_slice().iter().filter(|(other, _)| other != key).cloned().collect();
    }

    /// Returns the address of the first slot if the list is shared, and otherwise 0.
    #[inline(always)]
    pub(crate) fn shared_address(&self) -> usize {
        if let List::Shared(slots) = &self.0 { slots.as_ptr().addr() } else { 0 }
    }

    /// Starts to load the first slot and the reference count at a [`Self::shared_address`].
    #[inline(always)]
    pub(crate) fn prefetch(address: usize) {
        if address != 0 {
            prefetch_shared_at(address, size_of::<(u64, Slot)>());
        }
    }

    /// A quick test of equality. It holds if one list is an unchanged clone of the other.
    #[inline(always)]
    pub(crate) fn is_clone_of(&self, other: &Self) -> bool {
        match (&self.0, &other.0) {
            (List::Empty, List::Empty) => true,
            (List::Short(own), List::Short(other)) => own == other,
            (List::Shared(own), List::Shared(other)) => Arc::ptr_eq(own, other),
            _ => false,
        }
    }

    /// A quick test that the lists take the same space in State, and have the same promise slots.
    #[inline(always)]
    pub(crate) fn has_shape_of(&self, other: &Self) -> bool {
        match (&self.0, &other.0) {
            (List::Short((_, own)), List::Short((_, other))) if own.class == Class::Ordered => {
                (own.class, own.value.len()) == (other.class, other.value.len())
            }
            _ => self.is_clone_of(other),
        }
    }

    /// Estimates the allocated memory that this list does not share with `newer`.
    #[inline]
    pub(crate) fn bytes_replaced_by(&self, newer: &Self) -> usize {
        /// The reference counts and the allocator's overhead, of the list or of a value.
        const OVERHEAD: usize = 48;
        if !matches!(self.0, List::Shared(_)) || self.is_clone_of(newer) {
            return 0;
        }
        let is_shared = |key, slot: &Slot| {
            newer.get(key).is_some_and(|new| new.value.as_ptr() == slot.value.as_ptr())
        };
        let allocated = self.iter().filter(|(_, slot)| matches!(slot.value, SlotValue::Shared(_)));
        let replaced = allocated.filter(|(key, slot)| !is_shared(key, slot));
        let values: usize = replaced.map(|(_, slot)| OVERHEAD + slot.value.len()).sum();
        OVERHEAD + size_of_val(self.as_slice()) + values
    }
}

impl Clone for Slots {
    #[inline(always)]
    fn clone(&self) -> Self {
        Self(match self.0 {
            List::Empty => List::Empty,
            List::Short((key, Slot { class, value: SlotValue::Inline(value) })) => {
                List::Short((key, Slot { class, value: SlotValue::Inline(value) }))
            }
            List::Short(_) => unreachable!("a short slot has an inline value"),
            List::Shared(ref slots) => List::Shared(Arc::clone(slots)),
        })
    }
}

impl PartialEq for Slots {
    fn eq(&self, other: &Self) -> bool {
        self.is_clone_of(other) || self.as_slice() == other.as_slice()
    }
}

impl FromIterator<(u64, Slot)> for Slots {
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
    use crate::batch::Class;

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
                    assert!(!slots.is_clone_of(&clone));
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
