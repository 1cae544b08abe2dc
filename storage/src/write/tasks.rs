//! The tasks that the writer leaves to the background worker, and when to wake the worker.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    error::Error,
    group::SpaceClass,
    layout::SegmentId,
    stream::Room,
    write::{Writer, full::SpaceRequest, index_files::Rotation},
};

/// While there is space to zero-fill, the worker is woken this many times per segment, but after no
/// fewer and no more written bytes than the limits below.
const FILL_WAKES_PER_SEGMENT: u64 = 16;
const FILL_STRIDE_MIN: u64 = 16 << 10;
const FILL_STRIDE_MAX: u64 = 64 << 10;
/// The worker is woken at least once per this many written bytes.
const STRIDE: u64 = 1 << 20;
/// A long read by the worker runs the urgent tasks whenever it has read this many bytes.
pub(super) const URGENT_INTERVAL: u64 = 1 << 20;

/// The steps that `try_write` could not wait for, and that the worker runs instead.
#[derive(Debug, Default)]
pub(super) struct RoomRequests {
    /// The write window is full.
    pub(super) sync: bool,
    /// The segments that were found full or unwritable. Each class has its own request, because a
    /// full disk allows only some of them.
    pub(super) rotations: BTreeSet<(SegmentId, SpaceClass)>,
    /// The last write of each class for which the active segment must be extended.
    pub(super) extensions: BTreeMap<SpaceClass, SpaceRequest>,
    /// A refill waits for urgent damage to be recorded.
    pub(super) damage_record: bool,
}

/// The conditions under which a requested step ran. Its error is outdated once any of them changes,
/// because another thread has then completed the step or freed space for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Conditions {
    /// Whether the step is a rotation, as opposed to an extension.
    rotates: bool,
    oldest: SegmentId,
    active: SegmentId,
    preallocated_len: u64,
    is_full: bool,
}

impl Conditions {
    pub(super) fn of(writer: &Writer, rotates: bool) -> Self {
        let Writer { stream, space, .. } = writer;
        Self {
            rotates,
            oldest: stream.chain()[0].id(),
            active: stream.active().id(),
            preallocated_len: stream.active().preallocated_len(),
            is_full: space.is_full(),
        }
    }
}

/// Work for the background worker. The writer lock protects it.
#[derive(Debug, Default)]
pub(super) struct PendingTasks {
    /// Rotations after which the groups have not been moved to the new segment.
    rotations: Vec<Rotation>,
    requests: RoomRequests,
    /// The error of a request that failed in the worker. The next `try_write` of its class that
    /// needs the same step under the same conditions returns it.
    failures: BTreeMap<SpaceClass, (Conditions, Error)>,
    /// The error with which the worker failed to record damage for a refill.
    pub(super) damage_failure: Option<Error>,
    /// The number of writes so far, from which the worker detects an idle log.
    writes: u64,
    /// The write offset at which the writer last woke the worker.
    last_wake: u64,
}

impl PendingTasks {
    /// Returns the error for the caller of `try_write`. Asks the worker to make room, unless that
    /// error reports a failed attempt: the caller may give up, and would not see another failure.
    pub(super) fn request_room(
        &mut self,
        room: Room,
        request: SpaceRequest,
        now: Conditions,
    ) -> Error {
        let class = request.class;
        if matches!(room, Room::AfterExtension(_) | Room::InSuccessor)
            && let Some((then, error)) = self.failures.remove(&class)
            && then == now
        {
            return error;
        }
        match room {
            Room::Here | Room::AfterReclaim => {}
            Room::AfterSync => self.requests.sync = true,
            Room::AfterExtension(_) => {
                self.requests.extensions.insert(class, request);
            }
            Room::InSuccessor => {
                self.requests.rotations.insert((now.active, class));
            }
        }
        Error::WouldBlock
    }

    /// Asks the worker to record urgent damage, or returns the error of its last attempt.
    pub(super) fn request_damage_record(&mut self) -> Option<Error> {
        self.requests.damage_record = self.damage_failure.is_none();
        self.damage_failure.take()
    }

    pub(super) fn take_requests(&mut self) -> RoomRequests {
        std::mem::take(&mut self.requests)
    }

    pub(super) fn record_failure(&mut self, class: SpaceClass, then: Conditions, error: Error) {
        self.failures.insert(class, (then, error));
    }

    pub(super) fn record_rotation(&mut self, rotation: Rotation) {
        self.rotations.push(rotation);
    }

    pub(super) const fn has_rotations(&self) -> bool {
        !self.rotations.is_empty()
    }

    pub(super) fn take_rotations(&mut self) -> Vec<Rotation> {
        std::mem::take(&mut self.rotations)
    }

    pub(super) const fn writes(&self) -> u64 {
        self.writes
    }

    /// Counts a write that ends at offset `at` in a segment of `size` bytes. Returns whether to
    /// wake the worker.
    pub(super) fn record_write(&mut self, at: u64, size: u64, needs_zeros: bool) -> bool {
        self.writes += 1;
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
