//! Counts the I/O for which a write waits, and checks it against the bound in "Threads and blocking"
//! in docs/library.md.
//!
//! The test has one thread. A write therefore waits for the I/O of its own call, and `try_write` for
//! that of the request thread, which the test runs between its attempts.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use hardlog::{Batch, Error, GroupBatch, Ticket, fs::sim::Call};

use super::{Check, tolerance::Tolerance, world::World};
use crate::history::Key;

/// A write waits for at most this multiple of its own length, plus [`SEGMENTS_MAX`] segments.
const LEN_FACTOR: u64 = 8;
const SEGMENTS_MAX: u64 = 4;
/// What the deletion of a file counts as.
const DELETION_LEN: u64 = 4096;

impl World {
    /// Whether the bound applies. It needs a worker, and a disk that works and has room.
    pub(super) const fn bounds_waits(&self) -> bool {
        self.config.has_worker && !self.disk.is_faulty && self.disk.capacity.is_none()
    }

    /// Runs `write`, which writes `batches` as one, and checks its I/O.
    pub(super) fn with_bounded_wait(
        &mut self,
        batches: &[Batch],
        write: impl FnOnce(&mut Self) -> Result<Ticket, Error>,
    ) -> Check<Result<Ticket, Error>> {
        if !self.config.has_worker || !self.checks_bounds() {
            return Ok(write(self));
        }
        let total = Arc::new(AtomicU64::new(0));
        let counted = Arc::clone(&total);
        self.disk.fs.on_step(move |_, step| {
            let len = match step.call {
                Call::Write => step.len,
                Call::Unlink => DELETION_LEN,
                _ => 0,
            };
            counted.fetch_add(len, Ordering::Relaxed);
        });
        let result = write(self);
        self.disk.fs.clear_hook();
        let waited = total.load(Ordering::Relaxed);
        let len: u64 = batches.iter().map(encoded_len).sum();
        // The first test is only a shortcut, because the second one visits the whole history.
        if waited > LEN_FACTOR * len + SEGMENTS_MAX * self.features.segment_size_min() {
            let limit = LEN_FACTOR * len + SEGMENTS_MAX * self.segment_len_max();
            ensure!(waited <= limit, "a write of {len} bytes waited for {waited}, above {limit}");
        }
        self.count("waits checked");
        Ok(result)
    }

    /// Calls `try_write` until it has an answer.
    pub(super) fn try_until_answered(&mut self, key: Key, batch: &Batch) -> Result<Ticket, Error> {
        const ROUNDS_MAX: usize = 200;
        let mut result = Err(Error::WouldBlock);
        for round in 0..ROUNDS_MAX {
            result = self.store().log(key).try_write(batch);
            // The first call that needs a rotation may return the failure of one that an earlier
            // write requested. That is the second call if the first had to request a sync.
            let is_outdated = self.bounds_waits() && matches!(result, Err(Error::Full { .. }));
            let may_retry = round == 0 || round == 1 && is_outdated;
            if result.is_ok() || !may_retry && !matches!(result, Err(Error::WouldBlock)) {
                break;
            }
            if !matches!(result, Err(Error::WouldBlock)) {
                self.tolerate(Tolerance::EarlierError);
            }
            if self.bounds_waits() {
                self.store().log(key).serve_requests();
            } else {
                self.run_worker();
            }
        }
        result
    }
}

pub(super) fn encoded_len(batch: &Batch) -> u64 {
    let mut all = GroupBatch::new();
    *all.group(0) = batch.clone();
    all.size()
}
