//! Runs a pass on a full disk, and records whether another one could help.

use std::time::Instant;

use super::{
    Proof, Reclaimer,
    execute::{Budget, Runner, Stop},
    rewrite::{describe_blocking_entry, trial::Repeat},
    usage::Trims,
};
use crate::{
    core::reserve::SpaceReserve,
    error::{Error, Result},
    space::{
        Usage,
        disk::Obstacle,
        plan::{Action, Free, FullDisk, Goal, small_len_max},
    },
    stream::Stream,
};

/// A concurrent trim can outdate a plan, which ends the executor's run. A pass has this many runs.
const RUNS_MAX: u32 = 16;
/// A scan must be able to shorten the rewrite pool by the live data divided by this number.
const SCAN_GAIN_DIVISOR: u64 = 16;

/// The advice for the writes that are refused after a pass.
const HELD: &str = "a hold prevents reclamation, so drop it";
const UNDELETED: &str = "an obsolete segment cannot be deleted, so check the disk";
const NO_GARBAGE: &str = "too little can be reclaimed, so trim more or add space";

impl Reclaimer<'_> {
    /// Runs a pass before the application can write, if an earlier process has used the margin of
    /// the rewrite pool. The votes of a crash loop would otherwise use up the rest.
    pub(crate) fn resume_pass(mut self, now: Instant) {
        let core = self.core;
        let pool_len = core.writer().space.ballast.pool_len();
        let usage = || Usage::measure(core).worst_case(core, &Trims::new(), 0);
        if core.is_full() && pool_len < usage().pool_len_after(0, false) {
            core.report("reclaim space", self.run_pass(now));
            core.with_space(SpaceReserve::resume_if_room);
        }
    }

    /// Frees what can be freed for the writes that wait for a pass. Returns `None` if none does.
    pub(super) fn run_requested_pass(&mut self, now: Instant) -> Option<Result<()>> {
        // The first test spares `try_write` the lock for slow I/O.
        let may_be_requested = self.core.writer().space.waiters.is_pass_requested;
        (may_be_requested && self.core.with_space(SpaceReserve::enter_requested_pass))
            .then(|| self.delete_and_run_pass(now))
    }

    pub(super) fn needs_pass(&self, retries_errors: bool) -> bool {
        let writer = self.core.writer();
        writer.space.needs_pass(&writer.stream, self.deleter.is_held(), retries_errors)
    }

    /// Deletes the released segments and snapshots, which the planner does not see, before a pass.
    pub(super) fn delete_and_run_pass(&mut self, now: Instant) -> Result<()> {
        let proven = self.delete_released(Proof::Marker);
        self.run_pass(now).and(proven)
    }

    /// Holds back entries and lets rewrites use the ballast. `begin` changes the state of the disk.
    pub(super) fn begin_pass(&mut self, begin: fn(&mut SpaceReserve, &mut Stream)) {
        self.rotation.indexes.finish_rotations();
        self.rewriter.source = None;
        self.core.with_space(begin);
    }

    /// Frees segments using the ballast until there is ample room or nothing is left to gain.
    pub(super) fn run_pass(&mut self, now: Instant) -> Result<()> {
        self.begin_pass(SpaceReserve::begin_complete_pass);
        self.rewriter.writes_at_pass = self.core.write_count();
        let mut basis = Err(Obstacle::Error);
        let mut runs = (0..RUNS_MAX).map(|_| {
            self.run(&mut Budget::unlimited(Runner::Pass), now, |it| it.plan_resumption(&mut basis))
        });
        let stop = runs.find(|stop| !matches!(stop, Ok(Stop::Paused))).unwrap_or(Ok(Stop::Paused));
        let (result, advice) = match stop {
            Ok(Stop::Planned(Action::Held)) => (Err(Obstacle::Hold), Some(HELD.to_owned())),
            _ if self.deleter.has_failed() => (Err(Obstacle::Error), Some(UNDELETED.to_owned())),
            Ok(Stop::Planned(Action::TooLittleGarbage)) => (basis, Some(NO_GARBAGE.to_owned())),
            Ok(Stop::Planned(_)) => (basis, None),
            Ok(Stop::Unreadable(id)) => {
                (Err(Obstacle::Error), describe_blocking_entry(self.core, id))
            }
            Ok(Stop::Paused) | Err(_) => (Err(Obstacle::Error), None),
        };
        let is_small = self.core.writer().throttle.live <= small_len_max(&self.core.options);
        self.core.with_space(|space, stream| {
            if is_small {
                // Otherwise the next growth step could take all the space that the pass has freed.
                stream.restart_growth();
            }
            // What the pass has freed returns to the ballast, even if that stays short.
            let is_short = space.restock(stream).is_err();
            // A complete ballast does not grow, so it could not show that space was freed.
            let awaits_space =
                is_short && advice.is_none() && matches!(stop, Err(Error::Full { .. }));
            let result =
                if awaits_space { Err(Obstacle::Space(space.spare_len(stream))) } else { result };
            space.end_pass(stream, result, advice);
        });
        match stop {
            // Running out of space does not fail the call, because the trims are durable. A later
            // pass may succeed after more trims, or after a reader closes a deleted file.
            Ok(_) | Err(Error::Full { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Plans the next step. Sets `basis` to the free space that the plan assumes, or to an obstacle
    /// if the measurement was incomplete.
    fn plan_resumption(&mut self, basis: &mut Result<Free, Obstacle>) -> Action {
        self.deleter.await_closes();
        match self.plan_from(&Usage::measure(self.core), basis) {
            (Action::Done | Action::TooLittleGarbage, true) => {
                // An estimate that is too high must not keep the disk full, or the pool long.
                let mut usage = Usage::measure_exactly(self.core, &mut self.rewriter.row_lens);
                usage.has_failed_read |= !self.limit_pool(&usage);
                self.rewriter.trials.apply(self.core, &mut usage, Repeat::AfterDrops);
                self.plan_from(&usage, basis).0
            }
            (action, _) => action,
        }
    }

    /// Also returns whether an exact measurement could give another plan.
    fn plan_from(&self, usage: &Usage, basis: &mut Result<Free, Obstacle>) -> (Action, bool) {
        let disk = self.full_disk(self.core.with_space(SpaceReserve::probe));
        *basis = if usage.has_failed_read { Err(Obstacle::Error) } else { Ok(disk.free) };
        (usage.plan(Goal::Resume(disk)), usage.layout.can_rewrite && disk.free != Free::Ample)
    }

    /// Lets the rewrite pool shrink to what the live entries need. Returns false if a read failed.
    fn limit_pool(&mut self, usage: &Usage) -> bool {
        let core = self.core;
        let live = usage.live();
        let excess = || core.writer().space.entry_len().saturating_sub(live);
        self.rewriter.scanned_excess = self.rewriter.scanned_excess.min(excess());
        let gain = excess().saturating_sub(self.rewriter.scanned_excess);
        // More live entries than this hardly limit the pool, so they are not worth a scan.
        let len = usage.layout.first_release_len();
        let scans = live <= len && gain >= live / SCAN_GAIN_DIVISOR;
        let worst = usage.clone().worst_case(core, &Trims::new(), if scans { 2 * len } else { 0 });
        core.writer().space.limit_entries(worst.live());
        if scans && !worst.has_failed_read {
            self.rewriter.scanned_excess = excess();
        }
        !worst.has_failed_read
    }

    pub(super) fn full_disk(&self, free: Free) -> FullDisk {
        let writer = self.core.writer();
        let spare = writer.space.spare_len(&writer.stream).max(0).unsigned_abs();
        FullDisk { free, spare, is_held: self.deleter.is_held() }
    }
}
