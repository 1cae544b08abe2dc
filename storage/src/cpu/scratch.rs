//! Names that hardlog-raft-engine 0.1.5 imports. Nothing else uses them, because keeping temporary
//! vectors between batches gains less than 3%.

use std::{
    cell::Cell,
    ops::{Deref, DerefMut},
    thread::LocalKey,
};

/// A thread-local vector.
pub type Spare<T> = Cell<Vec<T>>;

/// An ordinary vector.
#[derive(Debug)]
pub struct Scratch<T>(Vec<T>);

impl<T> Scratch<T> {
    /// Returns an empty vector with room for `capacity` items.
    #[must_use]
    pub fn new(_spare: &'static LocalKey<Spare<T>>, capacity: usize) -> Self {
        Self(Vec::with_capacity(capacity))
    }
}

impl<T> Deref for Scratch<T> {
    type Target = Vec<T>;

    fn deref(&self) -> &Vec<T> {
        &self.0
    }
}

impl<T> DerefMut for Scratch<T> {
    fn deref_mut(&mut self) -> &mut Vec<T> {
        &mut self.0
    }
}
