//! Tracks which saves are written and which are durable.
//!
//! The core numbers its saves, and the driver reports their progress by number. This module derives
//! what Raft needs: the index up to which the *current* log is durable. A truncation lowers that
//! index, because earlier saves no longer cover the replaced entries.

use std::collections::VecDeque;

use hardlog::{HardState, Index, Term};

use super::{Core, LogView, RoleName};
use crate::{durable::SaveNumber, trace::EventKind};

/// Election timeouts for which a node does not campaign after a full disk.
const PAUSE_TIMEOUTS: u32 = 10;
/// A sync that spans this many ticks is slow. A fast one can span a single tick by chance.
pub(super) const SLOW_TICKS: u32 = 2;

#[derive(Clone, Debug)]
pub(super) struct Saves {
    /// The number of the next save.
    next: SaveNumber,
    /// The last hard state that was written.
    hard_state: HardState,
    /// Saves that are written but not yet durable.
    pending: VecDeque<Pending>,
    durable_number: SaveNumber,
    durable_index: Index,
    /// Ticks for which changes have been waiting to be written.
    dirty_ticks: u32,
    durable_term: Term,
    /// Ticks for which saves have been waiting without any of them becoming durable.
    stalled_ticks: u32,
    /// A decaying maximum of recent sync times. Zero after a fast sync.
    sync_ticks: u32,
    /// Whether a tick passed during the last completed sync.
    last_spanned_tick: bool,
    throughput: Throughput,
    /// The time that the running sync should take for its size. It is set in the sync's first tick,
    /// so that the saves which pile up behind a stalled disk do not raise it.
    expected_ticks: u32,
}

/// Decaying sums of the size and the duration of completed syncs.
#[derive(Clone, Copy, Debug, Default)]
struct Throughput {
    bytes: u64,
    ticks: u32,
}

impl Throughput {
    /// The time that the disk has recently needed for `bytes`. It does not extrapolate beyond twice
    /// the measured bytes, because a few small syncs say nothing about bandwidth.
    fn ticks_for(self, bytes: u64) -> u32 {
        let ticks = u64::from(self.ticks).saturating_mul(bytes) / self.bytes.max(1);
        u32::try_from(ticks).unwrap_or(u32::MAX).min(self.ticks.saturating_mul(2))
    }
}

/// A save that is written but not yet durable.
#[derive(Clone, Debug)]
struct Pending {
    number: SaveNumber,
    /// The log's last index after this save, lowered by any later truncation.
    last: Index,
    term: Term,
    bytes: u64,
    /// Ticks since the save's oldest change was made.
    ticks: u32,
}

impl Saves {
    /// Assumes that the recovered log is durable. Otherwise call [`Saves::mark_log_unsynced`].
    pub(super) fn new(hard_state: HardState, last: Index) -> Self {
        Self {
            next: 1,
            hard_state,
            pending: VecDeque::new(),
            durable_number: 0,
            durable_index: last,
            dirty_ticks: 0,
            durable_term: hard_state.term,
            stalled_ticks: 0,
            sync_ticks: 0,
            last_spanned_tick: false,
            throughput: Throughput::default(),
            expected_ticks: 0,
        }
    }

    /// Treats the recovered log as a first, pending save, because it is not known to be durable.
    pub(super) fn mark_log_unsynced(&mut self) -> SaveNumber {
        let (number, last) = (self.next, std::mem::take(&mut self.durable_index));
        let term = std::mem::take(&mut self.durable_term);
        self.pending.push_back(Pending { number, last, term, bytes: 0, ticks: 0 });
        self.next += 1;
        number
    }

    pub(super) fn next_number(&self) -> SaveNumber {
        self.next
    }

    pub(super) fn hard_state(&self) -> HardState {
        self.hard_state
    }

    /// The index up to which the current log is durable.
    pub(super) fn durable_index(&self) -> Index {
        self.durable_index
    }

    pub(super) fn durable_number(&self) -> SaveNumber {
        self.durable_number
    }

    pub(super) fn durable_term(&self) -> Term {
        self.durable_term
    }

    pub(super) fn stalled_ticks(&self) -> u32 {
        self.stalled_ticks
    }

    pub(super) fn sync_ticks(&self) -> u32 {
        self.sync_ticks
    }

    pub(super) fn expected_ticks(&self) -> u32 {
        self.expected_ticks
    }

    /// Whether a tick passed during the running sync or the one before it.
    pub(super) fn spans_tick(&self) -> bool {
        self.stalled_ticks > 0 || self.last_spanned_tick
    }

    /// Records that the next save was written, with `bytes` of entries.
    pub(super) fn accepted(&mut self, hard_state: HardState, last: Index, bytes: u64) {
        self.hard_state = hard_state;
        let (term, ticks) = (hard_state.term, self.dirty_ticks);
        self.pending.push_back(Pending { number: self.next, last, term, bytes, ticks });
        self.next += 1;
        self.dirty_ticks = 0;
    }

    /// Records a commit index that was written outside a save.
    pub(super) fn commit_accepted(&mut self, commit: Index) {
        self.hard_state.commit = self.hard_state.commit.max(commit);
    }

    /// Records a truncation. Indexes from `from` onward no longer count as durable.
    pub(super) fn truncated(&mut self, from: Index) {
        let last = from.saturating_sub(1);
        self.durable_index = self.durable_index.min(last);
        for pending in &mut self.pending {
            pending.last = pending.last.min(last);
        }
    }

    /// Records a reset. No index counts as durable until the next save is.
    pub(super) fn reset(&mut self) {
        self.truncated(0);
    }

    pub(super) fn durable(&mut self, number: SaveNumber) {
        assert!(number < self.next, "save {number} was never taken");
        while let Some(pending) = self.pending.front() {
            if pending.number > number {
                break;
            }
            self.durable_index = self.durable_index.max(pending.last);
            self.durable_term = pending.term;
            self.throughput.bytes = self.throughput.bytes.saturating_add(pending.bytes);
            self.pending.pop_front();
        }
        if number > self.durable_number {
            let ticks = std::mem::take(&mut self.stalled_ticks);
            self.last_spanned_tick = ticks > 0;
            self.throughput.ticks = self.throughput.ticks.saturating_add(ticks);
            // A short sync may only have had a small batch, so it lowers the maximum by no more than
            // its own duration. Otherwise the timeouts would be too short for the next large batch.
            let decayed = self.sync_ticks.saturating_sub(ticks);
            self.sync_ticks = if ticks < SLOW_TICKS { 0 } else { ticks.max(decayed) };
        }
        self.durable_number = self.durable_number.max(number);
    }

    /// Advances by one tick. `dirty` is whether the core has changes that are not written yet.
    fn tick(&mut self, dirty: bool, unsaved_bytes: u64) {
        if self.stalled_ticks == 0 {
            let written: u64 = self.pending.iter().map(|pending| pending.bytes).sum();
            self.expected_ticks = self.throughput.ticks_for(written + unsaved_bytes);
        }
        let waits = dirty || !self.pending.is_empty();
        self.stalled_ticks = if waits { self.stalled_ticks.saturating_add(1) } else { 0 };
        self.dirty_ticks = if dirty { self.dirty_ticks.saturating_add(1) } else { 0 };
        for pending in &mut self.pending {
            pending.ticks = pending.ticks.saturating_add(1);
        }
    }

    /// Ticks for which the oldest save has not been durable.
    pub(super) fn oldest_age(&self) -> u32 {
        self.pending.front().map_or(self.dirty_ticks, |pending| pending.ticks)
    }
}

impl<L: LogView> Core<L> {
    pub(super) fn tick_saves(&mut self) {
        self.saves.tick(self.is_dirty() && !self.waits_for_space(), self.unsaved_bytes());
        // The maximum would otherwise take as long to decay as the disk was frozen.
        self.saves.sync_ticks = self.saves.sync_ticks.min(self.sync_ticks_max());
        if self.ticks.is_multiple_of(self.config.disk_ticks_max.into()) {
            self.saves.throughput.bytes /= 2;
            self.saves.throughput.ticks /= 2;
        }
    }

    /// Whether there are changes that must be made durable. A new commit index alone waits for the
    /// next batch, unless it commits this node's removal, after which there may be no next batch.
    pub(super) fn is_dirty(&self) -> bool {
        let saved = self.saves.hard_state();
        let term_or_vote_changed = saved.term != self.term || saved.vote != self.vote;
        !self.log.is_clean()
            || self.faulty.has_pending_refills()
            || term_or_vote_changed
            || self.is_removed_since(saved.commit)
    }

    /// The number of the save that covers the current state.
    pub(super) fn covering_save(&self) -> SaveNumber {
        self.saves.next_number() - u64::from(!self.is_dirty())
    }

    /// Discards all unwritten changes, as if the node had crashed and restarted. This is how a node
    /// continues on a full disk; `why` is the reason for the trace.
    ///
    /// Deferred replies that depend on the changes are dropped. A leader steps down, because it
    /// cannot lead a term whose entries it has discarded. The node still votes, but for a while
    /// leaves campaigning to nodes that have disk space.
    pub fn abandon_unsaved(&mut self, why: &'static str) {
        let abandoned = self.saves.next_number();
        self.out.promises.retain(|promise| promise.needs() < abandoned);
        self.out.send.clear();
        let last_unchanged = self.log.abandon().unwrap_or(0);
        self.configurations.abandon();
        self.faulty.abandon();
        self.forget_match_progress();
        self.saves.truncated(self.log.last_index() + 1);
        // The discarded changes began after `last_unchanged`, so the log no longer holds the
        // committed entries after that index.
        self.commit = self.commit.min(last_unchanged).max(self.saves.hard_state().commit);
        // The restored list of configurations may include some that a committed one has superseded.
        self.configurations.committed(self.commit);
        self.record_event(|core| EventKind::Recover {
            verdict: "abandoned".into(),
            first: core.log.first_index(),
            last: core.log.last_index(),
            detail: Some(format!("{why}: back to what the log holds").into()),
        });
        self.record_commit();
        self.record_membership();
        // A follower keeps its leader, to which it redirects clients.
        if self.role() != RoleName::Follower {
            self.become_follower(self.term, None, why);
        }
        self.note_backpressure();
        self.pause();
    }

    /// The index up to which the current log is durable on this node.
    #[must_use]
    pub fn durable_index(&self) -> Index {
        self.saves.durable_index()
    }

    /// Whether no sync has completed for so long that the disk counts as stalled.
    pub(crate) fn disk_hangs(&self) -> bool {
        self.config.disk_ticks_max > 0 && self.saves.stalled_ticks() > self.stall_ticks_max()
    }

    /// Stops campaigning for a while, unless this node is the only voter.
    fn pause(&mut self) {
        let alone = self.voters().is_empty();
        self.pause_ticks = if alone { 0 } else { PAUSE_TIMEOUTS * self.config.election_ticks_max };
    }

    /// Lets the node campaign again within one election timeout. Called when the cause of
    /// [`Self::pause`] is about to end, because the other nodes may not be campaigning either.
    pub(crate) fn shorten_pause(&mut self) {
        self.pause_ticks = self.pause_ticks.min(self.config.election_ticks_max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn saves() -> Saves {
        Saves::new(HardState::default(), 3)
    }

    #[test]
    fn a_truncation_lowers_the_durable_index_of_pending_saves() {
        let mut saves = saves();
        saves.accepted(HardState::default(), 9, 0);
        saves.truncated(6);
        saves.accepted(HardState::default(), 7, 0);
        saves.durable(1);
        assert_eq!(saves.durable_index(), 5, "entries 6 to 9 of save 1 are no longer the log's");
        saves.durable(2);
        assert_eq!(saves.durable_index(), 7);
    }

    #[test]
    fn after_a_reset_no_entry_is_durable_until_the_reset_is() {
        let mut saves = saves();
        saves.accepted(HardState::default(), 9, 0);
        saves.reset();
        saves.accepted(HardState::default(), 50, 0);
        saves.durable(1);
        assert_eq!(saves.durable_index(), 0);
        saves.durable(2);
        assert_eq!(saves.durable_index(), 50);
    }

    #[test]
    fn recovered_entries_are_not_durable_until_they_are_synced() {
        let mut saves = saves();
        let number = saves.mark_log_unsynced();
        assert_eq!((saves.durable_index(), saves.oldest_age()), (0, 0));
        saves.tick(false, 0);
        assert_eq!(saves.oldest_age(), 1, "a full disk counts as stalled");
        saves.accepted(HardState::default(), 4, 0);
        saves.durable(number);
        assert_eq!(saves.durable_index(), 3);
    }

    #[test]
    fn a_short_sync_lowers_the_sync_time_by_at_most_its_duration() {
        let mut saves = saves();
        for (number, (ticks, expected)) in (1..).zip([(61, 61), (8, 53), (40, 40), (1, 0)]) {
            saves.accepted(HardState::default(), 3, 0);
            (0..ticks).for_each(|_| saves.tick(false, 0));
            saves.durable(number);
            assert_eq!(saves.sync_ticks(), expected);
        }
    }

    #[test]
    fn the_expected_time_of_a_sync_follows_its_size_and_ignores_later_saves() {
        for (bytes, expected) in [(100, 1), (3000, 30), (1 << 20, 100)] {
            let mut saves = saves();
            for number in 1..=50 {
                saves.accepted(HardState::default(), 3, 100);
                saves.tick(false, 0);
                saves.durable(number);
            }
            for _ in 0..3 {
                saves.accepted(HardState::default(), 3, bytes);
                saves.tick(false, 0);
                assert_eq!(saves.expected_ticks(), expected);
            }
        }
    }

    #[test]
    fn the_age_of_a_save_includes_the_ticks_before_it_was_written() {
        let mut saves = saves();
        saves.tick(false, 0);
        assert_eq!(saves.oldest_age(), 0);
        saves.tick(true, 0);
        saves.tick(true, 0);
        assert_eq!(saves.oldest_age(), 2);
        saves.accepted(HardState::default(), 4, 0);
        saves.tick(false, 0);
        assert_eq!(saves.oldest_age(), 3);
        saves.durable(1);
        assert_eq!(saves.oldest_age(), 0);
    }
}
