//! Runs the steps that `try_write` cannot wait for: a sync, an extension, a rotation, the record of
//! damage, and the reclamation that a throttled write owes.
//!
//! They have a thread of their own, so that no task of the background worker can delay them, however
//! long it takes. That thread starts with the first request or the first `GroupWriter`, and also
//! takes over `flush`. The worker serves the requests before each round too, which covers a thread
//! that could not be started.

use std::{
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use crate::{
    error::{Error, Result},
    group::SpaceClass,
    write::{
        Reclaimer, Wal, Writer, if_free,
        tasks::{Conditions, Failure, Step},
        throttle::Backlog,
    },
};

/// Each request wakes the thread, so this only has to be finite.
const SLEEP_MAX: Duration = Duration::from_secs(3600);

/// The request thread.
pub(crate) fn run(wal: &Wal) {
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

    /// Leaves a step to those threads, and returns the error for the caller of `try_write`.
    pub(super) fn request(&self, writer: &mut Writer, step: Step) -> Error {
        self.announce_request();
        writer.tasks.request(step, Conditions::of(writer))
    }

    /// Runs a step on this thread, which must not hold the writer lock.
    pub(super) fn run_step(&self, step: Step) -> Result<()> {
        match step {
            Step::Sync => self.sync(),
            Step::Staging => {
                self.step_rotation();
                Ok(())
            }
            Step::Rotation(segment, class) => self.rotator().rotate_if_active(segment, class),
            Step::Extension(write) => self.with_space(|it, stream| it.extend_for(stream, write)),
            Step::DamageRecord => self.record_urgent_damage(),
        }
    }

    /// Runs all requested steps.
    pub(crate) fn serve_requests(&self, now: Instant) {
        self.report("unblock try_write", self.make_requested_room());
        self.report("reclaim space", self.reduce_requested_backlogs(now));
    }

    pub(super) fn make_requested_room(&self) -> Result<()> {
        let mut synced = Ok(());
        let steps = std::mem::take(&mut self.writer().tasks.steps);
        for step in steps {
            let result = self.run_step(step);
            match step {
                // A failed sync halts the segment, and the next `try_write` asks for a rotation.
                Step::Sync | Step::Staging => synced = synced.and(result),
                Step::Rotation(_, class) => self.record_attempt(step, class, result),
                Step::Extension(write) => self.record_attempt(step, write.class, result),
                Step::DamageRecord => self.writer().tasks.damage_failure = result.err(),
            }
        }
        synced
    }

    fn record_attempt(&self, step: Step, class: SpaceClass, result: Result<()>) {
        // If the worker is about to free space, `try_write` then asks again.
        let will_pass = matches!(result, Err(Error::Full { .. })) && self.has_deletable_segment();
        let mut writer = self.writer();
        let conditions = Conditions::of(&writer);
        match result.err().filter(|_| !will_pass) {
            Some(error) => writer.tasks.failures.insert(class, Failure { step, conditions, error }),
            None => writer.tasks.failures.remove(&class),
        };
    }

    fn reduce_requested_backlogs(&self, now: Instant) -> Result<()> {
        if self.writer().tasks.backlogs.is_empty() {
            return Ok(());
        }
        // Other requests must not wait for the lock. If the worker has it, that yields it and then
        // serves these requests itself.
        let Some(rewriter) = if_free(self.rewriter.try_lock()) else { return Ok(()) };
        let mut reclaimer = Reclaimer::new(self, rewriter);
        self.health.check_poison()?;
        let backlogs = std::mem::take(&mut self.writer().tasks.backlogs);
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
