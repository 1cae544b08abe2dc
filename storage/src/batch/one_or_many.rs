//! A list that stores a single item without an allocation.

use std::{
    ops::{Deref, DerefMut},
    slice,
};

/// The room for items in the first allocation. An open holds the two changes of each Ready in the
/// newest segment.
const FIRST_CAPACITY: usize = 2;

/// A list that usually has exactly one item, such as the changes of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum OneOrMany<T> {
    One(T),
    Many(Vec<T>),
}

impl<T> Default for OneOrMany<T> {
    fn default() -> Self {
        Self::Many(Vec::new())
    }
}

impl<T> OneOrMany<T> {
    /// Creates an empty list with room for `capacity` items.
    #[inline(always)]
    pub(crate) fn with_capacity(capacity: usize) -> Self {
        Self::Many(if capacity > 1 { Vec::with_capacity(capacity) } else { Vec::new() })
    }

    #[inline(always)]
    pub(crate) fn push(&mut self, item: T) {
        match self {
            Self::Many(items) if items.capacity() == 0 => *self = Self::One(item),
            Self::Many(items) if items.len() < items.capacity() => items.push(item),
            _ => self.push_another(item),
        }
    }

    fn push_another(&mut self, item: T) {
        match self {
            Self::Many(items) => items.push(item),
            Self::One(_) => {
                let mut items = Vec::with_capacity(FIRST_CAPACITY);
                if let Self::One(first) = std::mem::take(self) {
                    items.extend([first, item]);
                }
                *self = Self::Many(items);
            }
        }
    }

    /// Removes the items for which `keep` returns false.
    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&mut T) -> bool) {
        match self {
            Self::One(item) => {
                if !keep(item) {
                    *self = Self::default();
                }
            }
            Self::Many(items) => items.retain_mut(keep),
        }
    }
}

impl<T> FromIterator<T> for OneOrMany<T> {
    #[inline(always)]
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        let mut items = items.into_iter();
        if items.size_hint() == (1, Some(1))
            && let Some(only) = items.next()
        {
            return Self::One(only);
        }
        Self::Many(items.collect())
    }
}

impl<T> Deref for OneOrMany<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        match self {
            Self::One(item) => slice::from_ref(item),
            Self::Many(items) => items,
        }
    }
}

impl<T> DerefMut for OneOrMany<T> {
    fn deref_mut(&mut self) -> &mut [T] {
        match self {
            Self::One(item) => slice::from_mut(item),
            Self::Many(items) => items,
        }
    }
}
