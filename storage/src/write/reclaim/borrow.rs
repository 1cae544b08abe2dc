//! Lets a batch that frees space borrow from the rewrite pool on a full disk.
//!
//! Such a batch has entries that must be atomic with its trims. Refusing it would keep the disk full
//! forever, and trimming first would lose both the old and the new data in a crash. The batch is
//! therefore written in a pass of its own, like a rewrite, and later passes return the space.
//!
//! INVARIANT: the pool keeps enough to rewrite every segment as the batch leaves it. If earlier
//! batches have taken the rest, the pass first rewrites the segments in which those freed space,
//! however little of each segment that is.

use std::{sync::Arc, time::Instant};

use super::{
    Reclaimer,
    execute::{Budget, Runner, Stop},
    usage::{RowLens, Trims},
};
use crate::{
    core::{Core, reserve::SpaceReserve},
    error::Result,
    group::{Effect, PlannedBatch},
    space::{
        Usage,
        plan::{Action, Free, Goal},
    },
    write::batch::BatchWrite,
};

/// What a batch does to the use of the disk.
struct Request {
    len: u64,
    /// Whether it appends more than it drops.
    adds_data: bool,
    /// The first index that each of its groups keeps.
    firsts: Trims,
}

impl Reclaimer<'_> {
    /// Calls `append` in a pass if the pool can spare the space for `batch`, and returns its result.
    pub(in crate::write) fn lend(
        mut self,
        write: BatchWrite<'_>,
        batch: PlannedBatch,
        append: impl FnOnce() -> Result<u64>,
    ) -> Result<Option<u64>> {
        self.core.health.check_poison()?;
        // Under the lock, so that no rewrite moves the entries while they are measured.
        let request = Request::of(self.core, write, &batch);
        drop(batch);
        self.begin_pass(SpaceReserve::begin_pass);
        let written =
            self.restock_pool_for(&request).and_then(|fits| fits.then(append).transpose());
        self.core.with_space(SpaceReserve::end_partial_pass);
        written
    }

    /// Prepares the ballast for a batch. Returns whether it can spare the space.
    fn restock_pool_for(&mut self, request: &Request) -> Result<bool> {
        // Each of many groups may write such a batch, so most of them must not measure all groups.
        let bound = self.rewriter.borrowing_usage.as_ref().and_then(|it| it.upper_bound(self.core));
        let is_covered = bound.is_some_and(|bound| self.shortfall(request, &bound) == 0);
        // A new standby file comes last, because votes may fill it.
        Ok((is_covered || self.free_segments_for(request)?)
            && self.core.with_space(SpaceReserve::complete_standby))
    }

    /// Frees segments until the pool can spare the space for a batch. Returns whether it can.
    fn free_segments_for(&mut self, request: &Request) -> Result<bool> {
        let stop = self.run(&mut Budget::unlimited(Runner::Pass), Instant::now(), |it| {
            let usage = Usage::measure_exactly(it.core, &mut RowLens::new());
            let scan_len = usage.layout.first_release_len();
            let untrimmed = usage.clone().worst_case(it.core, &Trims::new(), scan_len);
            it.rewriter.borrowing_usage = Some(untrimmed);
            let empty = Usage::without_live_data(it.core);
            let trimmed = empty.with_entries(&it.core.logs(), &request.firsts, &mut RowLens::new());
            let trimmed = trimmed.worst_case(it.core, &request.firsts, scan_len);
            let mut shortfall = it.shortfall(request, &trimmed);
            if request.adds_data && shortfall > 0 {
                // A rewrite that gains less would cost the margin of the batches that free space.
                shortfall += usage.rewrite_risk();
            }
            usage.plan(Goal::Borrow(it.full_disk(Free::TooLittle), shortfall))
        })?;
        Ok(stop == Stop::Planned(Action::Done))
    }

    /// Moves free space into the pool as far as a batch needs it, and returns the missing bytes.
    /// `usage` includes at least the data that is live after the batch's trims.
    fn shortfall(&self, request: &Request, usage: &Usage) -> u64 {
        let needed = usage.pool_len_after(request.len, request.adds_data) + request.len;
        self.core.with_space(|space, stream| {
            let missing =
                |space: &SpaceReserve| needed.saturating_add_signed(-space.spare_len(stream));
            let len = space.ballast.pool_len() + missing(space);
            space.ballast.grow_pool_toward(len);
            missing(space)
        })
    }
}

impl Request {
    fn of(core: &Core, write: BatchWrite<'_>, batch: &PlannedBatch) -> Self {
        let groups = write.parts.iter().zip(&batch.effects);
        let firsts = groups.map(|(part, effect)| (part.number, effect.after.first)).collect();
        let logs: Vec<_> = write.logs.iter().copied().map(Arc::clone).collect();
        let empty = Usage::without_live_data(core);
        let live = |trims| empty.clone().with_entries(&logs, trims, &mut RowLens::new()).live();
        let untrimmed = Trims::new();
        let dropped_len = live(&untrimmed).saturating_sub(live(&firsts));
        let adds_data = batch.effects.iter().map(Effect::payload_len).sum::<u64>() > dropped_len;
        Self { len: batch.bytes.len() as u64, adds_data, firsts }
    }
}

#[cfg(test)]
mod tests;
