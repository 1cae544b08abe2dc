//! The tasks that the writer leaves to the background threads, and when to wake the worker.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem::discriminant,
};

use crate::{
    error::Error,
    group::SpaceClass,
    layout::SegmentId,
    write::{Writer, full::SpaceRequest, index_files::Rotation, throttle::Backlog},
};

/// While there is space to zero-fill, the worker is woken this many times per segment, but after no
/// fewer and no more written bytes than the limits below.
const FILL_WAKES_PER_SEGMENT: u64 = 16;
const FILL_STRIDE_MIN: u64 = 16 << 10;
const FILL_STRIDE_MAX: u64 = 64 << 10;
/// The worker is woken at least once per this many written bytes.
const STRIDE: u64 = 1 << 20;
/// From this many failed writes in a row, their error is a lasting one.
const LASTING_FAILURES: u32 = 2;

/// Work that must precede a write. A blocking write runs it, and `try_write` leaves it to
/// `requests`, which runs the steps in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    /// The write window is full.
    Sync,
    /// The write is ahead of the staged rotation.
    Staging,
    /// This segment is full or unwritable. Each class has its own request, because a full disk
    /// allows only some of them.
    Rotation(SegmentId, SpaceClass),
    /// The active segment must be extended for this write.
    Extension(SpaceRequest),
    /// A refill waits for urgent damage to be recorded.
    DamageRecord,
}

/// The conditions under which a requested step ran. Its error is outdated once any of them changes,
/// because another thread has then completed the step or freed space for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Conditions {
    oldest: SegmentId,
    active: SegmentId,
    preallocated_len: u64,
    is_full: bool,
}

impl Conditions {
    pub(super) fn of(writer: &Writer) -> Self {
        let Writer { stream, space, .. } = writer;
        Self {
            oldest: stream.chain()[0].id(),
            active: stream.active().id(),
            preallocated_len: stream.active().preallocated_len(),
            is_full: space.is_full(),
        }
    }
}

/// A requested rotation or extension that has failed, and has not succeeded since.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) step: Step,
    pub(super) conditions: Conditions,
    pub(super) error: Error,
}

/// Work for the background threads. The writer lock protects it.
#[derive(Debug, Default)]
pub(super) struct PendingTasks {
    /// Rotations after which the groups have not been moved to the new segment.
    pub(super) rotations: Vec<Rotation>,
    pub(super) steps: BTreeSet<Step>,
    /// The reclamation that throttled calls of `try_write` wait for.
    pub(super) backlogs: BTreeSet<Backlog>,
    /// Every `try_write` of a class that needs the same step under the same conditions returns its
    /// error, until another attempt succeeds.
    pub(super) failures: BTreeMap<SpaceClass, Failure>,
    /// The error of the last attempt to record damage for a refill.
    pub(super) damage_failure: Option<Error>,
    /// The number of batches in a row whose write has failed, and the error of the last one.
    failed_writes: u32,
    write_failure: Option<Error>,
    /// The number of writes so far, from which the worker detects an idle log.
    pub(super) writes: u64,
    /// The write offset at which the writer last woke the worker.
    last_wake: u64,
}

impl PendingTasks {
    /// Requests a step, and returns the error for the caller of `try_write`: that of the last
    /// attempt if it has failed, and otherwise `WouldBlock`.
    pub(super) fn request(&mut self, step: Step, now: Conditions) -> Error {
        if let Step::Extension(new) = step {
            // Only the last write of each class counts, which bounds the set on a stalled disk.
            self.steps.retain(|it| !matches!(it, Step::Extension(old) if old.class == new.class));
        }
        self.steps.insert(step);
        let class = match step {
            Step::Sync | Step::Staging => return Error::WouldBlock,
            Step::DamageRecord => {
                return self.damage_failure.as_ref().map_or(Error::WouldBlock, Error::duplicate);
            }
            Step::Rotation(_, class) | Step::Extension(SpaceRequest { class, .. }) => class,
        };
        let failure = self.failures.get(&class).filter(|failure| failure.conditions == now);
        let failure = failure.filter(|failure| discriminant(&failure.step) == discriminant(&step));
        match (failure, &self.write_failure) {
            (Some(failure), _) => failure.error.duplicate(),
            // Each rotation succeeds, and the first write after it fails again.
            (None, Some(error)) if self.failed_writes >= LASTING_FAILURES => error.duplicate(),
            (None, _) => Error::WouldBlock,
        }
    }

    /// Requests the failed steps again, so that no error outlives its cause for long. For a full
    /// disk, the conditions already show whether it still is.
    pub(super) fn retry_failures(&mut self, now: Conditions) {
        self.failures.retain(|_, failure| failure.conditions == now);
        let retried = self.failures.values().filter(|it| !matches!(it.error, Error::Full { .. }));
        self.steps.extend(retried.map(|failure| failure.step));
        if self.damage_failure.is_some() {
            self.steps.insert(Step::DamageRecord);
        }
    }

    pub(super) fn record_failed_write(&mut self, error: &Error) {
        self.failed_writes = self.failed_writes.saturating_add(1);
        self.write_failure = Some(error.duplicate());
    }

    /// Counts a write that ends at offset `at` in a segment of `size` bytes. Returns whether to
    /// wake the worker.
    pub(super) fn record_write(&mut self, at: u64, size: u64, needs_zeros: bool) -> bool {
        self.writes += 1;
        self.failed_writes = 0;
        let step = if needs_zeros {
            (size / FILL_WAKES_PER_SEGMENT).clamp(FILL_STRIDE_MIN, FILL_STRIDE_MAX)
        } else {
            STRIDE
        };
        // A lower offset means that the log has rotated.
        let due = at.checked_sub(self.last_wake).is_none_or(|written| written >= step);
        if due {
            self.last_wake = at;
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worker_is_woken_more_often_while_there_is_space_to_zero_fill() {
        let mut tasks = PendingTasks::default();
        let mut wakes = |at, needs_zeros| tasks.record_write(at, 64 << 20, needs_zeros);
        let at = 2 * STRIDE;
        assert!(wakes(at, true), "far enough for anything");
        assert!(!wakes(at + FILL_STRIDE_MAX - 8, true) && wakes(at + FILL_STRIDE_MAX, true));
        assert!(wakes(8192, true), "another segment");
        assert!(!wakes(8184 + STRIDE, false) && wakes(8192 + STRIDE, false));
    }
}
