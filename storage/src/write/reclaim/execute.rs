//! The executor: carries out the actions of the planner (`space::plan`) within a budget.
//!
//! All live entries move here. Its callers differ only in their goal and their [`Budget`].

use std::time::Instant;

use super::{Proof, Reclaimer, relocate::SealedEntries, rewrite::has_live_entries};
use crate::{
    error::{Error, Result},
    layout::SegmentId,
    space::{SegmentUsage, plan::Action},
};

/// One round of the worker rewrites at most this many bytes and one more batch, so that its other
/// tasks do not wait for long.
const ROUND_LEN: u64 = 1 << 20;
/// No plan needs more rotations in a row, but concurrent writes could keep giving it new reasons.
const ROTATIONS_MAX: u32 = 4;

/// Who runs the executor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Runner {
    /// A pass on a full disk. All other runners stop when the disk is full.
    Pass,
    /// A call to `Log::reclaim`.
    Caller,
    /// The background worker, which also has other tasks.
    Worker,
    /// A throttled write. The garbage that it passes counts as work too.
    Write,
}

/// The work that one run may do.
#[derive(Clone, Copy, Debug)]
pub(super) struct Budget {
    pub(super) runner: Runner,
    /// The bytes to rewrite, also in a trial. The last batch can make this negative.
    pub(super) len: i64,
}

impl Budget {
    pub(super) const fn unlimited(runner: Runner) -> Self {
        Self { runner, len: i64::MAX }
    }
}

/// Why a run has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stop {
    /// The planner has returned this action, which needs no work.
    Planned(Action),
    /// Another run may continue.
    Paused,
    /// The remaining entries of this segment cannot be read.
    Unreadable(SegmentId),
}

impl Reclaimer<'_> {
    /// Carries out the actions that `plan` returns. It finishes a segment before it asks again,
    /// because a measurement visits every group.
    pub(super) fn run(
        &mut self,
        budget: &mut Budget,
        now: Instant,
        mut plan: impl FnMut(&mut Self) -> Action,
    ) -> Result<Stop> {
        let core = self.core;
        let runner = budget.runner;
        let writes = core.write_count();
        let mut rewritten = 0;
        let mut rotations = 0;
        let mut has_lacked_space = false;
        let mut is_just_planned = false;
        while !core.worker_wake.is_stopped() && (runner == Runner::Pass || !core.is_full()) {
            // Only a rewrite costs the worker's budget, so it can still rotate without one.
            if budget.len <= 0 && (runner == Runner::Write || self.rewriter.source.is_some()) {
                break;
            }
            let Some(source) = self.rewriter.source.take() else {
                match plan(self) {
                    Action::Rewrite(source) => self.rewriter.source = Some(source),
                    action @ (Action::Seal | Action::Release) => {
                        rotations += 1;
                        if rotations > ROTATIONS_MAX || !self.rotate(action, runner)? {
                            break;
                        }
                        has_lacked_space = false;
                    }
                    Action::Measure(segment) => {
                        if !self.run_trial(segment, budget)? {
                            break;
                        }
                    }
                    action => return Ok(Stop::Planned(action)),
                }
                is_just_planned = true;
                continue;
            };
            let len = match self.move_batch(source, now) {
                // The planner may be able to free the segments that are dead by now.
                Err(Error::Full { .. }) if runner == Runner::Pass && !has_lacked_space => {
                    has_lacked_space = true;
                    continue;
                }
                Ok(None) => return Ok(Stop::Unreadable(source.id)),
                // A write has emptied the segment since it was measured.
                Ok(Some(0)) if is_just_planned => break,
                Ok(Some(len)) => len,
                Err(e) => return Err(e),
            };
            is_just_planned = false;
            rotations = 0;
            rewritten += len;
            self.charge(budget, source, len);
            if runner == Runner::Worker && self.ends_round(rewritten, writes) {
                core.worker_wake.now();
                break;
            }
        }
        Ok(Stop::Paused)
    }

    /// Moves one batch of a segment's live entries. Returns its length, which is 0 if the segment
    /// is empty, or `None` if the remaining entries are unreadable.
    fn move_batch(&mut self, source: SegmentUsage, now: Instant) -> Result<Option<u64>> {
        let core = self.core;
        if !core.writer().format().can_rewrite() {
            let Some(entries) = SealedEntries::read(core) else { return Ok(None) };
            return Ok(Some(if entries.append_again(self.rotation)? { source.live } else { 0 }));
        }
        let len = match self.rewriter.rewrite_readable(self.rotation, source.id, source.live)? {
            0 if has_live_entries(core, source.id) => {
                self.rewriter.abandon(self.rotation, source.id, now)?
            }
            len => len,
        };
        self.rewriter.source = (len > 0).then_some(source);
        Ok((len > 0 || !has_live_entries(core, source.id)).then_some(len))
    }

    /// Continues the trial of a segment within the budget. Returns whether the run continues.
    fn run_trial(&mut self, segment: SegmentUsage, budget: &mut Budget) -> Result<bool> {
        while budget.len > 0 {
            let len = self.rewriter.trials.advance(self.core, segment)?;
            if len == 0 {
                return Ok(true);
            }
            budget.len = budget.len.saturating_sub_unsigned(len);
            if budget.runner == Runner::Worker {
                self.core.worker_wake.now();
                break;
            }
        }
        Ok(false)
    }

    /// Accounts for `len` rewritten bytes of `source`, or for its end if that is 0.
    fn charge(&self, budget: &mut Budget, source: SegmentUsage, len: u64) {
        let mut work = len;
        match budget.runner {
            Runner::Write if len == 0 => work = source.len.saturating_sub(source.live),
            // The write keeps what exceeds its own cost.
            Runner::Write | Runner::Pass => {}
            Runner::Worker | Runner::Caller => self.core.writer().throttle.add_credit(len),
        }
        budget.len = budget.len.saturating_sub_unsigned(work);
    }

    /// Seals the active segment or releases the dead ones. Returns whether the run continues.
    fn rotate(&self, action: Action, runner: Runner) -> Result<bool> {
        // A single log has already released the segments that a batch has emptied.
        let is_released = self.core.writer().retention.has_unproven_segments();
        let needs_marker = action == Action::Release && is_released;
        self.prove_releases(if needs_marker { Proof::Marker } else { Proof::Rotation })?;
        self.rotation.indexes.finish_rotations();
        if runner == Runner::Pass {
            self.deleter.delete_segments(|_| true);
        }
        Ok(runner != Runner::Worker)
    }

    /// Whether the worker should run its other tasks before it continues to rewrite. That is the
    /// case after enough `rewritten` bytes, or if the application has woken it since it had written
    /// `writes` batches.
    fn ends_round(&self, rewritten: u64, writes: u64) -> bool {
        let is_needed = || self.core.worker_wake.is_woken() && self.core.write_count() != writes;
        self.core.options.background
            && (rewritten >= ROUND_LEN || is_needed() || self.owner.should_yield())
    }
}
