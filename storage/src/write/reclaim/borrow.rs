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
};
use crate::{
    error::{Error, Result},
    group::{Effect, PlannedBatch, SpaceClass},
    space::{
        Usage,
        plan::{Action, Free, Goal},
    },
    write::{Wait, Wal, append::BatchWrite, full::SpaceReserve, usage::Trims},
};

/// What a batch does to the use of the disk.
struct Request {
    len: u64,
    /// Whether it appends more than it drops.
    adds_data: bool,
    /// The first index that each of its groups keeps.
    firsts: Trims,
}

impl Wal {
    /// Writes a batch that was refused with the error `full`, and returns its sequence number.
    ///
    /// # Errors
    /// `full` if the pool cannot spare the space; otherwise as [`Self::write_groups`].
    #[cold]
    pub(crate) fn write_borrowing(&self, write: BatchWrite<'_>, full: Error) -> Result<u64> {
        // A mark takes locks that precede the reclaimer's, and a hold prevents every pass.
        if write.marks().next().is_some() || self.deleter.is_held() {
            return Err(full);
        }
        let max = self.options.batch_max;
        self.with_stored_ops(write, max, |write| {
            let plan_as = |space_class| Ok(PlannedBatch { space_class, ..self.plan(write, max)? });
            if write.parts.iter().all(|part| part.created.is_some()) {
                // The trims that the new groups prepare for would count in the batch's favour, but
                // are not known yet. A standby file usually has room, and costs the pool nothing.
                match self.write_planned(write, Wait::Yes, None, || plan_as(SpaceClass::Trim)) {
                    Err(Error::Full { .. }) => {}
                    written => return written,
                }
            }
            let plan = || plan_as(SpaceClass::Borrowing);
            let batch = plan()?;
            let mut reclaimer = self.reclaimer();
            self.health.check_poison()?;
            // Under the lock, so that no rewrite moves the entries while they are measured.
            let request = Request::of(self, write, &batch);
            drop(batch);
            reclaimer.begin_pass();
            let written = match reclaimer.refill_pool_for(&request) {
                Ok(true) => self.write_planned(write, Wait::Yes, None, plan),
                Ok(false) => Err(full),
                Err(error) => Err(error),
            };
            self.with_space(|space, stream| space.end_pass(stream, false));
            written
        })
    }
}

impl Reclaimer<'_> {
    /// Prepares the ballast for a batch. Returns whether it can spare the space.
    fn refill_pool_for(&mut self, request: &Request) -> Result<bool> {
        // Each of many groups may write such a batch, so most of them must not measure all groups.
        let bound = self.rewriter.borrowing_usage.as_ref().and_then(|it| it.upper_bound(self.wal));
        let is_covered = bound.is_some_and(|bound| self.shortfall(request, &bound) == 0);
        // A new standby file comes last, because votes may fill it.
        Ok((is_covered || self.free_segments_for(request)?)
            && self.wal.with_space(SpaceReserve::complete_standby))
    }

    /// Frees segments until the pool can spare the space for a batch. Returns whether it can.
    fn free_segments_for(&mut self, request: &Request) -> Result<bool> {
        let stop = self.run(&mut Budget::unlimited(Runner::Pass), Instant::now(), |it| {
            let usage = Usage::measure_exactly(it.wal);
            let scan_len = usage.layout.first_release_len();
            let untrimmed = usage.clone().worst_case(it.wal, &Trims::new(), scan_len);
            it.rewriter.borrowing_usage = Some(untrimmed);
            let trimmed = Usage::measure_after_trims(it.wal, &request.firsts);
            let trimmed = trimmed.worst_case(it.wal, &request.firsts, scan_len);
            let shortfall = it.shortfall(request, &trimmed);
            usage.plan(Goal::Borrow(it.full_disk(Free::TooLittle), shortfall))
        })?;
        Ok(stop == Stop::Planned(Action::Done))
    }

    /// Moves free space into the pool as far as a batch needs it, and returns the missing bytes.
    /// `usage` includes at least the data that is live after the batch's trims.
    fn shortfall(&self, request: &Request, usage: &Usage) -> u64 {
        let needed = usage.pool_len_after(request.len, request.adds_data) + request.len;
        self.wal.with_space(|space, stream| {
            let missing =
                |space: &SpaceReserve| needed.saturating_add_signed(-space.spare_len(stream));
            let len = space.ballast.pool_len() + missing(space);
            space.ballast.grow_pool_toward(len);
            missing(space)
        })
    }
}

impl Request {
    fn of(wal: &Wal, write: BatchWrite<'_>, batch: &PlannedBatch) -> Self {
        let groups = write.parts.iter().zip(batch.effects());
        let firsts = groups.map(|(part, effect)| (part.number, effect.after.first)).collect();
        let logs: Vec<_> = write.logs.iter().copied().map(Arc::clone).collect();
        let dropped_len = Usage::dropped_by_trims(wal, &logs, &firsts);
        let adds_data = batch.effects().map(Effect::payload_len).sum::<u64>() > dropped_len;
        Self { len: batch.bytes.len() as u64, adds_data, firsts }
    }
}

#[cfg(test)]
mod tests;
