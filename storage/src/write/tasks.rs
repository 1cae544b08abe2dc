//! The tasks that the writer leaves to the background worker, and when to wake the worker.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    error::{Error, Result},
    group::SpaceClass,
    layout::SegmentId,
    segment::FILL_STEP,
    stream::Room,
    write::{full::SpaceRequest, index_files::Rotation},
};

/// While the next file is being prepared, the worker is woken every [`FILL_STEP`] bytes, but only
/// after this many writes. With large writes, most syncs then have no zeros to flush.
const STEP_WRITES: u64 = 16;
/// The worker is woken at least once per this many written bytes.
const STRIDE: u64 = 1 << 20;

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
}

/// Work for the background worker. The writer lock protects it.
#[derive(Debug, Default)]
pub(super) struct PendingTasks {
    /// Rotations after which the groups have not been moved to the new segment.
    rotations: Vec<Rotation>,
    requests: RoomRequests,
    /// The error of a request that failed in the worker. The next `try_write` of its class that
    /// needs room returns it.
    failures: BTreeMap<SpaceClass, Error>,
    /// The number of writes so far, from which the worker detects an idle log.
    writes: u64,
    /// The write offset and the number of writes when the writer last woke the worker.
    last_wake: (u64, u64),
}

impl PendingTasks {
    /// Asks the worker to make room in or after the `active` segment. Returns the error for the
    /// caller of `try_write`.
    pub(super) fn request_room(
        &mut self,
        room: Room,
        active: SegmentId,
        request: SpaceRequest,
    ) -> Error {
        let class = request.class;
        match room {
            Room::Here | Room::AfterReclaim => {}
            Room::AfterSync => self.requests.sync = true,
            Room::AfterExtension(_) => _ = self.requests.extensions.insert(class, request),
            Room::InSuccessor => _ = self.requests.rotations.insert((active, class)),
        }
        self.failures.remove(&class).unwrap_or(Error::WouldBlock)
    }

    pub(super) fn take_requests(&mut self) -> RoomRequests {
        std::mem::take(&mut self.requests)
    }

    pub(super) fn record_failure(&mut self, class: SpaceClass, error: Error) {
        self.failures.insert(class, error);
    }

    pub(super) fn record_rotation(&mut self, rotation: Rotation) {
        self.rotations.push(rotation);
        self.failures.clear();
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

    /// Counts a write that ends at offset `at`. Returns whether to wake the worker.
    pub(super) fn record_write(&mut self, at: u64, has_next_file: bool) -> bool {
        self.writes += 1;
        let (offset, writes) = self.last_wake;
        let many = self.writes - writes >= STEP_WRITES;
        let step = if !has_next_file && many { FILL_STEP } else { STRIDE };
        // A lower offset means that the log has rotated.
        let due = at.checked_sub(offset).is_none_or(|written| written >= step);
        if due {
            self.last_wake = (at, self.writes);
        }
        due
    }
}

/// Logs a failed background task. The worker's next round retries it.
pub(super) fn report(task: &str, result: Result<()>) {
    if let Err(e) = result {
        tracing::debug!(task, error = %e, "a background task failed; retrying later");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worker_is_woken_more_often_while_the_next_file_is_not_ready() {
        let mut tasks = PendingTasks::default();
        let mut wakes = |at: u64, writes: u64, has_next_file| {
            tasks.writes += writes - 1;
            tasks.record_write(at, has_next_file)
        };
        let at = 2 * STRIDE;
        assert!(wakes(at, 1, false), "far enough for anything");
        assert!(!wakes(at + FILL_STEP - 8, STEP_WRITES, false) && wakes(at + FILL_STEP, 1, false));
        let at = at + 9 * FILL_STEP;
        assert!(!wakes(at, STEP_WRITES - 1, false), "a few large writes");
        assert!(wakes(at, 1, false));
        assert!(wakes(8192, 1, false), "another segment");
        assert!(!wakes(8184 + STRIDE, 1000, true) && wakes(8192 + STRIDE, 1, true));
    }
}
