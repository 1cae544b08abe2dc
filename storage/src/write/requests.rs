//! Runs the steps that `try_write` cannot wait for: a sync, an extension, a rotation, the record of
//! damage, and the reclamation that a throttled write owes.
//!
//! They have a thread of their own, so that no task of the background worker can delay them, however
//! long it takes. That thread starts with the first request or the first `GroupWriter`, and also
//! takes over `flush`. The worker serves the requests before each round too, which covers a thread
//! that could not be started.

use std::{
    sync::{Weak, atomic::Ordering},
    time::{Duration, Instant},
};

use crate::{
    error::{Error, Result},
    group::SpaceClass,
    write::{Wal, full::SpaceRequest, tasks::Conditions, throttle::Backlog},
};

/// Each request wakes the thread, so this only has to be finite.
const SLEEP_MAX: Duration = Duration::from_secs(3600);

/// The request thread.
pub(crate) fn run(wal: &Weak<Wal>) {
    let Some(wal) = wal.upgrade() else { return };
    wal.has_request_thread.store(true, Ordering::Relaxed);
    // A write may have woken only the worker just before.
    wal.request_wake.now();
    while wal.request_wake.wait(SLEEP_MAX) {
        wal.serve_requests(Instant::now());
        wal.flush();
    }
}

impl Wal {
    /// Wakes the threads that serve requests.
    pub(super) fn announce_request(&self) {
        self.request_wake.now();
        self.worker_wake.now();
    }

    /// Runs all requested steps.
    pub(crate) fn serve_requests(&self, now: Instant) {
        self.report("unblock try_write", self.make_requested_room());
        self.report("reclaim space", self.reduce_requested_backlogs(now));
    }

    pub(super) fn make_requested_room(&self) -> Result<()> {
        let requests = self.writer().tasks.take_requests();
        // If the sync fails, the segment is halted, and the next `try_write` asks for a rotation.
        let synced = if requests.sync { self.sync() } else { Ok(()) };
        if requests.rotation_step {
            self.step_rotation();
        }
        for (segment, class) in requests.rotations {
            self.record_attempt(class, None, self.rotator().rotate_if_active(segment, class));
        }
        for (class, request) in requests.extensions {
            let extended = self.with_space(|space, stream| space.extend_for(stream, request));
            self.record_attempt(class, Some(request), extended);
        }
        if requests.damage_record {
            let failure = self.record_urgent_damage().err();
            self.writer().tasks.damage_failure = failure;
        }
        synced
    }

    fn record_attempt(
        &self,
        class: SpaceClass,
        extension: Option<SpaceRequest>,
        result: Result<()>,
    ) {
        let result = match result {
            // The worker is about to free space, and `try_write` then asks again.
            Err(Error::Full { .. }) if self.has_deletable_segment() => Ok(()),
            result => result,
        };
        let mut writer = self.writer();
        let conditions = Conditions::of(&writer, extension.is_none());
        writer.tasks.record_attempt(class, extension, result.map_err(|e| (conditions, e)));
    }

    fn reduce_requested_backlogs(&self, now: Instant) -> Result<()> {
        if !self.writer().tasks.has_backlog_request() {
            return Ok(());
        }
        // Other requests must not wait for the lock. If the worker has it, that yields it and then
        // serves these requests itself.
        let Some(mut reclaimer) = self.try_reclaimer() else { return Ok(()) };
        self.health.check_poison()?;
        let backlogs = self.writer().tasks.take_backlogs();
        let mut result = Ok(());
        for backlog in backlogs {
            let Backlog::Segments(cost) = backlog else {
                result = result.and(reclaimer.reduce_backlog(backlog, now));
                continue;
            };
            let missing = self.writer().throttle.missing_credit(cost);
            result = result.and(reclaimer.reduce_backlog(Backlog::Segments(missing), now));
            self.writer().throttle.add_credit(missing);
        }
        result
    }
}
