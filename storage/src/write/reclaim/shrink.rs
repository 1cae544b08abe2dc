//! Frees the space that a small log has left over, once it is no longer busy or the disk is
//! nearly full.

use std::time::Instant;

use super::{
    Pacer, Proof, Reclaimer,
    execute::{Budget, Runner, Stop},
    pacer::WriterPosition,
    usage::RowLens,
};
use crate::{
    core::Writer,
    directory::lacks_space,
    error::Result,
    space::{
        Usage,
        plan::{Action, Goal, small_len_max},
    },
};

/// The unneeded bytes of files that a small log tolerates before it shrinks.
const SLACK: u64 = 1 << 20;
/// No shorter segment is sealed early.
const TIGHT_LEN_MIN: u64 = 8 << 20;

impl Reclaimer<'_> {
    /// Starts to shrink the log at the end of a quiet period if that is due, or continues to.
    pub(in crate::write) fn shrink(&mut self, pacer: &mut Pacer, now: Instant) -> Result<()> {
        let core = self.core;
        let mut writer = core.writer();
        let position = WriterPosition { position: writer.stream.position(), at: now };
        let writes = Some(writer.activity.write_count());
        let Writer { space, stream, .. } = &mut *writer;
        // A busy log could otherwise fill a small disk with one segment, which no trim frees.
        let is_tight = space.take_tightness(stream);
        drop(writer);
        let rate = pacer.end_period(position).filter(|_| pacer.shrunk_after != writes);
        let rate = if is_tight { Some(0) } else { rate };
        if rate.is_none() && !pacer.is_shrinking {
            return Ok(());
        }
        if !core.writer().allows_upkeep() || self.deleter.is_held_or_pinned() {
            pacer.is_shrinking = false;
            return Ok(());
        }
        if let Some(rate) = rate {
            pacer.is_shrinking = rate <= core.options.segment_size && self.starts_shrinking(rate);
            // The files are checked once more when the writes have stopped.
            pacer.shrunk_after = writes.filter(|_| rate == 0);
        }
        if !pacer.is_shrinking {
            return if is_tight { self.seal_early() } else { Ok(()) };
        }
        let _span = tracing::debug_span!("shrink").entered();
        let runner = if core.options.background { Runner::Worker } else { Runner::Caller };
        let stop = self.run(&mut Budget::unlimited(runner), now, |it| {
            // An estimate that is too low would find a gain in every move.
            let usage = Usage::measure_exactly(it.core, &mut RowLens::new());
            if usage.live() > small_len_max(&core.options) {
                return Action::Done;
            }
            usage.plan(Goal::Shrink { has_room: !lacks_space(&*core.fs, usage.copies_len()) })
        });
        pacer.is_shrinking = matches!(stop, Ok(Stop::Paused));
        if matches!(stop, Err(_) | Ok(Stop::Planned(Action::NoRoomForCopy))) {
            pacer.shrunk_after = None;
        }
        stop.map(drop)
    }

    /// Keeps the segments of a single log short while the disk has no room for a whole one. Its
    /// entries cannot be rewritten, so one live entry keeps all of its segment.
    fn seal_early(&self) -> Result<()> {
        let writer = self.core.writer();
        let (layout, end) = (writer.space.layout(&writer.stream), writer.stream.offsets().end());
        drop(writer);
        let is_long = !layout.can_rewrite && end >= TIGHT_LEN_MIN.max(layout.segment_len / 8);
        // A failed rotation would make the disk count as full.
        if is_long && !lacks_space(&*self.core.fs, layout.resume_len()) {
            self.prove_releases(Proof::Rotation)?;
        }
        Ok(())
    }

    /// Whether a quiet log is small, and has files that it should free. `rate` is per minute.
    fn starts_shrinking(&self, rate: u64) -> bool {
        let usage = Usage::measure(self.core);
        if usage.live() > small_len_max(&self.core.options) {
            return false;
        }
        self.core.with_space(|space, stream| {
            // Without this, the files of a slow writer would soon look like those after a burst.
            stream.restart_growth();
            let spare_len = space.file_pool.disk_len() + space.ballast.pool_len();
            let spare_len = spare_len.saturating_sub(space.ballast.rename_len);
            let slack = self.core.options.test_switches.shrink_slack.unwrap_or(SLACK);
            let is_due = usage.should_shrink(spare_len, slack, rate);
            if is_due {
                space.file_pool.release_all();
            }
            is_due
        })
    }
}

#[cfg(test)]
mod tests;
