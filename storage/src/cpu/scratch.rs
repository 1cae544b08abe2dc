//! Temporary vectors whose memory a thread keeps for its next batch.
//!
//! Only hardlog-raft-engine uses them. In the engine, they gain less than 1%.

use std::{
    cell::Cell,
    mem,
    ops::{Deref, DerefMut},
    thread::LocalKey,
};

/// A thread keeps no longer vector. This is enough for a batch of a hundred groups.
const KEPT_LEN_MAX: usize = 64 << 10;

/// Holds the memory of a [`Scratch`] between its uses.
pub type Spare<T> = Cell<Vec<T>>;

/// A vector that returns its memory to a thread-local [`Spare`] when it is dropped.
#[derive(Debug)]
pub struct Scratch<T: 'static> {
    items: Vec<T>,
    spare: &'static LocalKey<Spare<T>>,
}

impl<T> Scratch<T> {
    /// Returns an empty vector with room for `capacity` items. If that is 0, `spare` is left alone.
    #[inline(always)]
    pub fn new(spare: &'static LocalKey<Spare<T>>, capacity: usize) -> Self {
        let mut items = Vec::new();
        if capacity > 0 {
            items = spare.try_with(Cell::take).unwrap_or_default();
            items.reserve_exact(capacity);
        }
        Self { items, spare }
    }

    #[inline(never)]
    fn release(&mut self) {
        self.items.clear();
        if self.items.capacity() * size_of::<T>() <= KEPT_LEN_MAX {
            // This fails only while the thread exits.
            let _ = self.spare.try_with(|spare| spare.set(mem::take(&mut self.items)));
        }
    }
}

impl<T> Drop for Scratch<T> {
    #[inline(always)]
    fn drop(&mut self) {
        if self.items.capacity() > 0 {
            self.release();
        }
    }
}

impl<T> Deref for Scratch<T> {
    type Target = Vec<T>;

    fn deref(&self) -> &Vec<T> {
        &self.items
    }
}

impl<T> DerefMut for Scratch<T> {
    fn deref_mut(&mut self) -> &mut Vec<T> {
        &mut self.items
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;

    #[test]
    fn a_thread_keeps_the_memory_of_a_short_vector_but_none_of_its_items() {
        thread_local!(static SPARE: Spare<Rc<()>> = Spare::default());
        let item = Rc::new(());
        for (capacity, kept) in [(100, 100), (KEPT_LEN_MAX, 1)] {
            Scratch::new(&SPARE, capacity).push(Rc::clone(&item));
            assert_eq!(Rc::strong_count(&item), 1);
            assert_eq!(Scratch::new(&SPARE, 1).capacity(), kept);
        }
    }
}
