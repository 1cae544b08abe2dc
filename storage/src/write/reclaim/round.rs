//! Decides what the background worker reclaims in one of its rounds.

use std::time::Instant;

use super::{
    Pacer, Proof, Reclaimer,
    execute::{Budget, Runner, Stop},
    pacer::WriterPosition,
    usage::current_budget,
};
use crate::{
    batch::groups::GroupNumber,
    core::{Core, Writer, reserve::SpaceReserve},
    error::Result,
    space::plan::{AMPLE_FREE_SEGMENTS, Action, Goal},
};

/// A pass that only may have become worthwhile waits for this many scan intervals.
const RETRY_SCANS: u32 = 25;
/// The worker stops deleting when it is this far ahead of its rate.
const DELETION_BURST: i64 = 16 << 20;

/// One round of the worker deletes snapshots in at most this many steps.
const ROUND_SNAPSHOT_STEPS: u32 = 8;

impl Reclaimer<'_> {
    /// Runs one round. A part that fails does not stop the others.
    pub(in crate::write) fn reclaim_paced(mut self, pacer: &mut Pacer, now: Instant) -> Result<()> {
        let writer = self.core.writer();
        let Writer { stream, groups, space, .. } = &*writer;
        let position = WriterPosition { position: stream.position(), at: now };
        let is_scan_due = pacer.advance(position, stream.segment_len(), groups.count());
        let is_pool_short = space.is_pool_short(stream);
        drop(writer);

        if is_pool_short {
            // If this fails, the write that needs the space finds the disk full.
            let _ = self.core.with_space(SpaceReserve::restock);
        }
        let deleted = self.delete_paced(pacer, now);
        let continues_trial = pacer.is_in_trial && pacer.budget > 0;
        let rewritten = if let Some(result) = self.run_requested_pass(now) {
            pacer.last_pass = Some(now);
            result
        } else if self.core.is_full() {
            // Without a waiting write, the trims of a scan interval share one pass.
            if is_scan_due { self.run_pass_if_needed(pacer, now) } else { Ok(()) }
        } else if is_scan_due || self.rewriter.source.is_some() || continues_trial {
            self.tidy_unless_settled(pacer, now)
        } else {
            Ok(())
        };
        let shrunk = self.shrink(pacer, now);
        let has_unscanned = pacer.last_scan.is_some_and(|scan| scan.position != position.position);
        pacer.has_work = has_unscanned
            || pacer.is_busy
            || pacer.is_shrinking
            || pacer.is_paused && !self.core.is_full()
            || self.deleter.has_deletable_segment();
        deleted.and(rewritten).and(shrunk)
    }

    /// Deletes obsolete files at the pacer's rate.
    fn delete_paced(&self, pacer: &mut Pacer, now: Instant) -> Result<()> {
        let needs_proof = self.core.writer().retention.has_unproven_segments();
        let mut result = if needs_proof { self.prove_releases(Proof::Marker) } else { Ok(()) };
        // Deleting snapshots lists their directory, which is slow with many groups.
        if pacer.last_snapshot_check.is_none_or(|last| now - last >= pacer.scan_interval) {
            pacer.last_snapshot_check = Some(now);
            result = result.and(self.delete_snapshots_paced(pacer));
        }
        self.deleter.delete_segments(|len| {
            pacer.deletion_debt = pacer.deletion_debt.saturating_add_unsigned(len);
            // The first call precedes any deletion, and each round may make one.
            (pacer.deletion_debt < DELETION_BURST || self.core.is_full())
                && (len == 0 || !self.owner.should_yield())
        });
        result
    }

    /// Runs a pass on a full disk, unless nothing has changed since the last one.
    fn run_pass_if_needed(&mut self, pacer: &mut Pacer, now: Instant) -> Result<()> {
        let pause = RETRY_SCANS * pacer.scan_interval;
        let has_paused = pacer.last_pass.is_none_or(|last| now - last >= pause);
        // Votes and slots make earlier ones garbage, but too slowly for a pass after each.
        let has_writes = self.core.write_count() != self.rewriter.writes_at_pass;
        if !(self.needs_pass(has_paused) || has_paused && has_writes) {
            return Ok(());
        }
        pacer.last_pass = Some(now);
        self.delete_and_run_pass(now)
    }

    /// Rewrites old segments, unless the last scan found nothing to do and nothing has changed.
    fn tidy_unless_settled(&mut self, pacer: &mut Pacer, now: Instant) -> Result<()> {
        // Other programs can fill the volume while the log is idle.
        let budget = current_budget(self.core) / self.core.segment_len();
        let writer = self.core.writer();
        let active = writer.stream.active().id();
        let state = Some((writer.stream.position(), writer.retention.oldest()..=active, budget));
        let has_sealed = writer.stream.chain().len() > 1;
        drop(writer);
        pacer.is_paused = false;
        // A shrinking log is already moving all of its entries.
        if !has_sealed || pacer.settled_at == state || pacer.is_shrinking {
            return Ok(());
        }
        self.rewriter.is_behind = pacer.behind_from.is_some_and(|first| active >= first);
        let stop = self.tidy(pacer, now);
        pacer.is_paused = matches!(stop, Ok(Stop::Paused));
        // Only a busy log leaves work for a later scan.
        let is_settled = matches!(stop, Ok(Stop::Planned(Action::Done))) && !pacer.is_busy;
        pacer.settled_at = state.filter(|_| is_settled);
        stop.map(drop)
    }

    /// Keeps the segments in proportion to the live data, as far as the pacer's budget allows.
    fn tidy(&mut self, pacer: &mut Pacer, now: Instant) -> Result<Stop> {
        pacer.scan_count += 1;
        let _span = tracing::trace_span!("scan", number = pacer.scan_count).entered();
        let mut budget = Budget { runner: Runner::Worker, len: pacer.budget };
        let stop = self.run(&mut budget, now, |it| {
            let usage = it.measure();
            let Core { fs, options, .. } = it.core;
            let size = usage.layout.segment_len;
            // A scan then still precedes each rotation of segments that many groups have lengthened.
            pacer.stride_max = (size - options.segment_size / 2).max(usage.room().unwrap_or(0) / 2);
            pacer.behind_from = Some(usage.behind_from());
            let can_wait = pacer.is_busy
                && fs.free_space().is_ok_and(|free| free >= AMPLE_FREE_SEGMENTS * size);
            let action = usage.plan(Goal::Tidy { can_wait, postponed: pacer.postponed.take() });
            pacer.is_in_trial = matches!(action, Action::Measure(_));
            action
        });
        pacer.budget = budget.len;
        pacer.is_in_trial &= stop.is_ok();
        if let Ok(Stop::Planned(Action::Postpone(due))) = stop {
            pacer.postponed = Some(due);
        }
        stop
    }

    /// Deletes the obsolete snapshots of some groups. The next round continues with the others.
    fn delete_snapshots_paced(&self, pacer: &mut Pacer) -> Result<()> {
        let mut steps = 1..ROUND_SNAPSHOT_STEPS;
        let continues = || steps.next().is_some() && !self.owner.should_yield();
        let groups = pacer.next_snapshot_group..=GroupNumber::MAX;
        let (next, result) = self.delete_snapshots(groups, continues);
        pacer.next_snapshot_group = next.unwrap_or(0);
        if next.is_some() {
            pacer.last_snapshot_check = None;
            self.core.worker_wake.now();
        }
        result
    }
}
