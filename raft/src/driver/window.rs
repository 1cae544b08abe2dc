//! Estimates how much work a leader can finish within its *horizon*, half the request timeout.
//!
//! Each applied command is a sample: the work that was unfinished when it was appended took that
//! command's latency. This gives a lower bound of the capacity, whether a disk, a link or the state
//! machine is the bottleneck. A light load or a slow sync makes the bound low, so a sample shrinks
//! the window only if the command itself was late.
//!
//! The window aims at two thirds of the horizon, so that a full one makes no command late. If even
//! a light load has a high latency, it needs the whole horizon in order to grow.

use std::collections::VecDeque;

use hardlog::Index;

use crate::state_machine::APPLY_BATCH_COMMANDS;

/// The most that one sample is scaled up. The sync of a larger batch counts as a stalled disk if it
/// takes eight times as long as the previous one.
const GROWTH_MAX: u64 = 6;

/// An amount of commands. Either their number or their size may be what takes the time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Work {
    pub(super) count: u64,
    pub(super) bytes: u64,
}

impl Work {
    fn scaled(self, numerator: u64, denominator: u64) -> Self {
        let scale = |amount: u64| amount.saturating_mul(numerator).div_ceil(denominator);
        Self { count: scale(self.count), bytes: scale(self.bytes) }
    }

    fn max(self, other: Self) -> Self {
        Self { count: self.count.max(other.count), bytes: self.bytes.max(other.bytes) }
    }
}

/// A command that is appended but not applied.
struct Appended {
    index: Index,
    tick: u64,
    len: u64,
    /// The unfinished work up to and including this command, at that tick.
    ahead: Work,
    /// The `progress_tick` at that time. Part of that work was done since, but not yet seen.
    start_tick: u64,
    /// The time over which that work was appended. If acknowledgements arrive in a bunch, it seems to
    /// finish faster than that.
    append_ticks: u64,
}

#[derive(Default)]
pub(super) struct Window {
    /// The work that may be unfinished at a time.
    pub(super) size: Work,
    /// The committed entries of earlier leaders that wait to be applied.
    pub(super) inherited_count: u64,
    /// Oldest first.
    appended: VecDeque<Appended>,
    appended_bytes: u64,
    /// When a command was last applied, or appended to an empty window.
    progress_tick: u64,
    /// When that command was appended.
    progress_append_tick: u64,
    /// The latency under a light load, which no smaller window would lower.
    pub(super) light_ticks: u64,
}

impl Window {
    pub(super) fn unfinished(&self) -> Work {
        let count = self.inherited_count + self.appended.len() as u64;
        Work { count, bytes: self.appended_bytes }
    }

    /// When the unfinished commands were appended, if they are a single batch.
    pub(super) fn sole_batch_tick(&self) -> Option<u64> {
        let tick = self.appended.front()?.tick;
        (self.appended.back()?.tick == tick).then_some(tick)
    }

    /// Whether one more command would finish within `ticks`, if a full window takes `target`. An
    /// empty window has room for any command.
    pub(super) fn has_room(&self, ticks: u64, target: u64) -> bool {
        let room = self.size.scaled(ticks, target);
        let Work { count, bytes } = self.unfinished();
        count == 0 || count < room.count && bytes <= room.bytes
    }

    pub(super) fn record_append(&mut self, index: Index, len: u64, tick: u64) {
        let Work { count, bytes } = self.unfinished();
        if self.appended.is_empty() {
            self.progress_tick = tick;
            self.progress_append_tick = tick;
        }
        let ahead = Work { count: count + 1, bytes: bytes + len };
        self.appended_bytes = ahead.bytes;
        self.appended.push_back(Appended {
            index,
            tick,
            len,
            ahead,
            start_tick: self.progress_tick,
            append_ticks: tick - self.progress_append_tick,
        });
    }

    /// Removes the commands up to `index`, and returns the sample of the last one.
    pub(super) fn take_applied(&mut self, index: Index, now: u64) -> Option<Sample> {
        let count = self.appended.partition_point(|entry| entry.index <= index);
        let mut last = None;
        for entry in self.appended.drain(..count) {
            self.appended_bytes -= entry.len;
            last = Some(entry);
        }
        let last = last?;
        self.progress_tick = now;
        self.progress_append_tick = last.tick;
        let ends_batch = self.appended.front().is_none_or(|next| next.tick != last.tick);
        Some(Sample {
            work: last.ahead,
            ticks: (now - last.start_tick).max(last.append_ticks) + 1,
            latency: now - last.tick,
            is_small: ends_batch && last.ahead.count <= APPLY_BATCH_COMMANDS as u64,
        })
    }

    /// The time that a full window should take.
    pub(super) fn target_ticks(&self, horizon: u64) -> u64 {
        (GROWTH_MAX * self.light_ticks).clamp(horizon - horizon / 3, horizon)
    }

    /// Returns whether the sample has changed the size.
    pub(super) fn resize(&mut self, sample: Sample, horizon: u64) -> bool {
        let target = self.target_ticks(horizon);
        let estimate = sample.work.scaled(target.min(GROWTH_MAX * sample.ticks), sample.ticks);
        let size = if sample.latency > horizon { estimate } else { estimate.max(self.size) };
        std::mem::replace(&mut self.size, size) != size
    }
}

/// Some work, and the time that it took at most.
#[derive(Clone, Copy)]
pub(super) struct Sample {
    work: Work,
    ticks: u64,
    /// The ticks that its last command took.
    pub(super) latency: u64,
    /// The work needed only one call to the state machine, and was not part of a larger batch.
    pub(super) is_small: bool,
}
