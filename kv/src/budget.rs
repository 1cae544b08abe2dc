//! The memory budget that all clients share.
//!
//! Connections buffer incomplete requests, unanswered requests and unsent replies. Beyond
//! [`crate::limits::CLIENT_FREE`] bytes, a connection needs a [`Reservation`] from the
//! [`MemoryBudget`]. A reservation fails immediately instead of waiting, so a client that never
//! releases its memory cannot block others.
//!
//! INVARIANT: `used` is the sum of all reservations and never exceeds `max`.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

/// A memory budget in bytes.
#[derive(Debug)]
pub(crate) struct MemoryBudget {
    used: AtomicUsize,
    max: usize,
}

impl MemoryBudget {
    pub(crate) fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { used: AtomicUsize::new(0), max })
    }

    /// Returns the bytes reserved.
    pub(crate) fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }
}

/// A part of the budget, released on drop.
#[derive(Debug)]
pub(crate) struct Reservation {
    budget: Arc<MemoryBudget>,
    bytes: usize,
}

impl Reservation {
    /// Creates an empty reservation.
    pub(crate) fn of(budget: &Arc<MemoryBudget>) -> Self {
        Self { budget: Arc::clone(budget), bytes: 0 }
    }

    /// Resizes the reservation. Returns false and changes nothing if that would exceed the budget.
    #[must_use]
    pub(crate) fn resize(&mut self, bytes: usize) -> bool {
        if let Some(less) = self.bytes.checked_sub(bytes) {
            self.budget.used.fetch_sub(less, Ordering::Relaxed);
        } else {
            let (more, max) = (bytes - self.bytes, self.budget.max);
            let grow = |used: usize| used.checked_add(more).filter(|used| *used <= max);
            if self.budget.used.try_update(Ordering::Relaxed, Ordering::Relaxed, grow).is_err() {
                return false;
            }
        }
        self.bytes = bytes;
        true
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservations_never_exceed_the_budget_and_are_released_on_drop() {
        let budget = MemoryBudget::new(100);
        let (mut one, mut other) = (Reservation::of(&budget), Reservation::of(&budget));
        assert!(one.resize(60) && !other.resize(41) && other.resize(40));
        assert!(!one.resize(61) && !one.resize(usize::MAX) && one.resize(60));
        assert_eq!(budget.used(), 100);
        assert!(one.resize(10) && other.resize(90));
        drop(one);
        assert_eq!(budget.used(), 90);
        drop(other);
        assert_eq!(budget.used(), 0);
    }
}
