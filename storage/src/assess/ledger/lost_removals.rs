//! Recognizes the truncations and trims that a lost batch made, so that a repair does not ask a
//! replica for entries that the log no longer held, or returns to the log before that batch.

use std::ops::Range;

use super::{EntryRange, EntryStatus, Ledger, SuspectRange};
use crate::{
    assess::site::Site,
    batch::{BATCH_HEADER_LEN, change::Change, entry_len, slots::Slots},
    entry::{EntryId, Index},
    hard_state::data_loss::DataLoss,
    layout::SegmentId,
    snapshot::continuity::KnownId,
};

impl Ledger {
    /// Returns whether the log ends with suspect entries that cannot follow `id`. They are then a
    /// deposed leader's, if the repaired log holds `id`.
    pub(crate) fn ends_with_replaced(&self, known: KnownId) -> bool {
        let id = known.id();
        let last = self.state.next.checked_sub(1).filter(|last| *last > id.index);
        // The truncation may have released the last entry's segment, but State still has its id.
        let recorded = |last| self.state.last.filter(|id| id.index == last);
        let last = last.and_then(|last| self.id(last).or_else(|| recorded(last)));
        let Some(last) = last else { return false };
        let is_replaced = |own| {
            !self.tags().is_same_entry(known, KnownId::Stored(own))
                && self.have_same_leader(own, last)
        };
        self.is_end_lost
            && self.anchor(id.index).is_none()
            && (last.term < id.term || self.id(id.index).is_some_and(is_replaced))
    }

    /// Returns the intact suspect entries with which the log ended at its first gap, and its slots
    /// at that time. Returns `None` if a later snapshot may be of a history that replaced them.
    pub(crate) fn before_gap(&self) -> Option<(Range<Index>, &Slots)> {
        let from = self.first_unusable();
        let end = |it: &&SuspectRange| if it.slots.is_some() { it.high } else { it.low };
        let gap = self.suspects.iter().min_by_key(end)?;
        let last = self.parts(from..end(&gap)).take_while(EntryRange::is_intact).last()?.last;
        let follows =
            |at: Index| at < from && (Some(at) <= gap.continues || from > self.state.first);
        let is_continued = self.state.mark.is_none_or(|mark| follows(mark.id.index));
        gap.slots.as_ref().filter(|_| is_continued).map(|slots| (from..last + 1, slots))
    }

    /// Makes the suspect `entries` usable but uncommitted, and records that they may be outdated.
    pub(crate) fn keep_suspects(&mut self, entries: Range<Index>) {
        self.suspects.iter_mut().for_each(|suspect| suspect.low = suspect.low.max(entries.end));
        self.prune_suspects();
        let state = &mut self.state;
        state.hard_state.commit = state.hard_state.commit.min(entries.start.saturating_sub(1));
        state.maybe_lost = state.maybe_lost.into_iter().chain([entries.start]).min();
        state.record_loss(DataLoss::SyncedData);
    }

    /// Returns whether the log starts with an entry 0 that may be lost together with its reset.
    pub(crate) fn lacks_entry_zero(&self) -> bool {
        self.may_lack_reset && self.range_at(0).is_some_and(|it| it.status == EntryStatus::Missing)
    }

    /// Returns the slots at the first gap that makes entries suspect.
    pub(crate) fn slots_before_gap(&self) -> Option<&Slots> {
        self.suspects.iter().find_map(|suspect| suspect.slots.as_ref())
    }

    /// Records that a single log has lost batches of at most `len` bytes in all.
    pub(crate) fn record_lost_len(&mut self, len: u64) {
        self.lost_len_max = self.lost_len_max.max(Some(len));
    }

    /// Returns an entry through which a lost batch has trimmed the log, given that a batch is lost
    /// and that a replica has trimmed through `theirs`. `oldest` is the oldest segment that exists.
    ///
    /// The evidence is that the segments with the first entries are gone, although no leader can
    /// have replaced those entries, and no lost batch can have moved them. The trim may have gone
    /// further, but nothing shows how far.
    pub(crate) fn find_lost_trim(&self, oldest: SegmentId, theirs: EntryId) -> Option<EntryId> {
        let gone = self.ranges.first()?;
        // A single log moves all of its entries in one batch. With groups, any batch may be a rewrite.
        let holds_all =
            |len: u64| len.saturating_sub(BATCH_HEADER_LEN as u64) / entry_len(0) >= gone.count();
        let may_be_moved = self.lost_len_max.is_none_or(holds_all);
        if gone.status != EntryStatus::Missing || gone.home.segment >= oldest || may_be_moved {
            return None;
        }
        let last_gone = self.last_before_chain.filter(|id| id.index == gone.last);
        let through = if theirs.index <= gone.last { theirs } else { last_gone? };
        // If one leader wrote both entries, the log had the earlier one, which is committed.
        let is_committed = last_gone.is_some_and(|id| {
            self.tags().may_have_same_leader(KnownId::Covered(theirs), KnownId::Stored(id))
        });
        let is_certain = is_committed || !self.may_be_replaced(through.index);
        (is_certain && through.index >= gone.first).then_some(through)
    }

    /// Returns the last gap, unless a later batch shows that the log had an entry before `first`.
    pub(crate) fn gap_after_entries_before(&self, first: Index) -> Option<Site> {
        let mut locations = self.parts(0..first).filter_map(|range| range.status.location());
        let is_shown = self.replaced_from.is_some_and(|from| from < first)
            || locations.any(|location| location.site() > self.last_gap);
        (!is_shown).then_some(self.last_gap)
    }

    /// Repeats a lost trim to `first`. Unlike the application's, it keeps the record of losses.
    pub(crate) fn repeat_trim(&mut self, first: Index, prev: Option<EntryId>) {
        let before = self.state.clone();
        self.edit(&[Change::Trim(first, prev)]);
        self.state.copy_losses_from(&before);
    }
}
