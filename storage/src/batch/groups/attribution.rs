//! Determines which groups lost batches in a gap, an unreadable range of a segment.
//!
//! ```text
//!   State: group 7 last wrote 20 │ batch 21, group 8 │▒▒ 22, 23 ▒▒│ batch 24, group 7 │ marker
//!
//!   batch 24 has link 2                    ─▶ group 7 lost batch 22
//!   the marker lists 23 for group 8        ─▶ group 8 lost batch 23
//! ```
//!
//! For each group that it changes, a batch stores a *link*: the distance in sequence numbers to
//! that group's previous write. A marker lists the groups that wrote since the previous marker, and
//! State records every group's last write. A gap is *attributed* once a later marker or State
//! covers all of it, because the set of affected groups is then complete.
//!
//! `assess` passes the State rows, batches and gaps that it reads to a [`GapAttribution`] in file
//! order, across consecutive segments.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::{GroupNumber, changes::GroupChanges, seq_distance, summary::MarkerSummary};
use crate::{batch::hard_state::GroupHardState, layout::SegmentId};

/// A byte range of a segment that was durable and is now unreadable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LostRange {
    pub(crate) segment: SegmentId,
    pub(crate) from: u64,
    pub(crate) to: u64,
    /// The sequence number of the last batch before the range, or `None` if part of State is lost.
    pub(crate) prev_seq: Option<u64>,
}

/// The effect of the gaps on one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GapImpact {
    /// The group lost nothing.
    Unaffected,
    /// The group lost a batch or its State row. The range is the first one that could have held it.
    Affected(LostRange),
    /// There is no evidence of whether the group wrote in this range.
    Unknown(LostRange),
}

/// Tracks each group's writes during a scan to find the groups that each gap affected.
#[derive(Clone, Debug, Default)]
pub(crate) struct GapAttribution {
    /// The sequence number of each live group's last write.
    last_write: HashMap<GroupNumber, u64, foldhash::fast::FixedState>,
    /// The groups that have a row in the latest State or were created after it.
    rows: BTreeSet<GroupNumber>,
    gaps: Vec<LostRange>,
    /// The number of gaps at the start of `gaps` that are attributed.
    attributed: usize,
    affected: BTreeMap<GroupNumber, LostRange>,
    /// The groups known not to have written in any unattributed gap.
    unaffected: BTreeSet<GroupNumber>,
    /// Whether a group other than group 0 is known to have written. A Create is a write.
    has_added_group_written: bool,
    /// The number of gaps in earlier segments.
    earlier_gap_count: usize,
    /// An unattributed gap in the previous segment's State, and the groups whose rows survived it.
    earlier_state_gap: Option<(LostRange, BTreeSet<GroupNumber>)>,
}

impl GapAttribution {
    /// Starts a new segment.
    pub(crate) fn begin_segment(&mut self) {
        // A segment can be sealed before its first marker. If part of its State is lost, only the
        // next State then shows which groups lost their rows.
        self.earlier_state_gap = self.gap_in_state().zip(Some(std::mem::take(&mut self.rows)));
        self.earlier_gap_count = self.gaps.len();
    }

    /// Records a State row, which holds the sequence number of the group's last write.
    pub(crate) fn observe_row(&mut self, number: GroupNumber, last_write: u64) {
        if let Some((gap, rows)) = &self.earlier_state_gap
            && !rows.contains(&number)
        {
            self.affected.entry(number).or_insert(*gap);
        }
        match self.last_write.get(&number) {
            Some(&known) if known != last_write => self.mark_affected(number, known),
            // An unknown group was created inside a gap, unless this is the first State read.
            None if self.gaps.iter().any(|gap| gap.prev_seq.is_some()) => {
                self.mark_affected(number, 0);
            }
            _ => {}
        }
        self.has_added_group_written |= number > 0 && last_write > 0;
        self.last_write.insert(number, last_write);
        self.rows.insert(number);
    }

    /// Records the end of State. If none of it was lost, this attributes all earlier gaps.
    pub(crate) fn end_state(&mut self) {
        if self.gap_in_state().is_none() {
            let rows = std::mem::take(&mut self.rows);
            self.retain_groups(&rows);
            self.attribute_all();
        }
    }

    /// Returns the first unattributed gap that covers part of this segment's State.
    fn gap_in_state(&self) -> Option<LostRange> {
        let gaps = &self.gaps[self.attributed.max(self.earlier_gap_count)..];
        gaps.iter().find(|gap| gap.prev_seq.is_none()).copied()
    }

    /// Records a gap at the current position.
    pub(crate) fn add_gap(&mut self, gap: LostRange) {
        self.gaps.push(gap);
        self.unaffected.clear();
    }

    /// Records the batch or marker with sequence number `seq`.
    pub(crate) fn observe(&mut self, seq: u64, changes: &GroupChanges) {
        if let GroupChanges::Marker(summary) = changes {
            return self.marker(seq, summary);
        }
        self.has_added_group_written |= changes.per_group().iter().any(|group| group.number > 0);
        for group in changes.per_group() {
            let number = group.number;
            let link = group.link;
            if group.created.is_some() {
                // A group created after State needs no row.
                self.rows.insert(number);
            }
            match self.last_write.get(&number).copied() {
                // A batch that was written in the single-log format has no link. Any gap before it
                // held batches of the same log.
                Some(known) if link == 0 && number == 0 && self.may_follow_unlinked_gap(seq) => {
                    self.mark_affected(number, known);
                }
                // This is the group's first batch.
                Some(_) if link == 0 => {}
                Some(known) if seq_distance(seq, known) == link => self.mark_unaffected(number),
                Some(known) => self.mark_affected(number, known),
                None if group.created.is_some() => self.mark_unaffected(number),
                // The group was destroyed, or its Create is lost and the next marker will name it.
                None => continue,
            }
            self.last_write.insert(number, seq);
            if group.is_destroyed {
                self.forget(number);
            }
        }
    }

    fn marker(&mut self, seq: u64, summary: &MarkerSummary<GroupHardState>) {
        let MarkerSummary { since, writers, created, destroyed, .. } = summary;
        let gap_in_state = self.gap_in_state().filter(|_| since.is_none());
        for &(number, distance) in writers {
            if let Some(gap) = gap_in_state.filter(|_| !self.rows.contains(&number)) {
                self.affected.entry(number).or_insert(gap);
            }
            match self.last_write.get(&number).copied() {
                Some(known) if seq_distance(seq, known) == distance => {
                    self.mark_unaffected(number);
                    continue;
                }
                Some(known) => self.mark_affected(number, known),
                None => self.mark_affected(number, 0),
            }
            self.last_write.insert(number, seq.saturating_sub(distance.into()));
        }
        for &number in destroyed.iter() {
            self.forget(number);
        }
        if since.is_none() {
            self.retain_groups(&created.iter().map(|(number, _)| *number).collect());
        }
        // Unless it is a full marker, it covers only the batches since the previous one.
        let is_covered = |gap: &LostRange| since.is_none_or(|since| gap.prev_seq >= Some(since));
        if self.gaps[self.attributed..].iter().all(is_covered) {
            self.attribute_all();
        }
    }

    /// Returns whether batches are missing before the batch `seq`, and may date from the single log
    /// because no added group is known to have written.
    fn may_follow_unlinked_gap(&self, seq: u64) -> bool {
        let held_batches =
            |gap: &LostRange| gap.prev_seq.is_none_or(|before| before.saturating_add(1) < seq);
        !self.has_added_group_written && self.gaps.last().is_some_and(held_batches)
    }

    fn attribute_all(&mut self) {
        self.attributed = self.gaps.len();
        self.unaffected.clear();
    }

    /// Forgets all groups except group 0 and the `live` ones.
    fn retain_groups(&mut self, live: &BTreeSet<GroupNumber>) {
        self.last_write.retain(|number, _| *number == 0 || live.contains(number));
        self.affected.retain(|number, _| *number == 0 || live.contains(number));
    }

    fn forget(&mut self, number: GroupNumber) {
        self.last_write.remove(&number);
        self.affected.remove(&number);
    }

    /// Records that a group has not written in any unattributed gap, if there is one.
    fn mark_unaffected(&mut self, number: GroupNumber) {
        if self.attributed < self.gaps.len() {
            self.unaffected.insert(number);
        }
    }

    /// Records that a group lost a write later than sequence number `known`.
    fn mark_affected(&mut self, number: GroupNumber, known: u64) {
        let may_contain_write =
            |gap: &&LostRange| gap.prev_seq.is_none_or(|before| before >= known);
        if let Some(gap) = self.gaps[self.attributed..].iter().find(may_contain_write) {
            self.affected.entry(number).or_insert(*gap);
        }
    }

    /// Returns the groups known to have lost data, each with the first gap that could have held it.
    #[cfg(test)]
    pub(crate) const fn affected_groups(&self) -> &BTreeMap<GroupNumber, LostRange> {
        &self.affected
    }

    /// Returns the first gap for which the set of affected groups is unknown.
    pub(crate) fn first_unattributed(&self) -> Option<LostRange> {
        self.gaps.get(self.attributed).copied()
    }

    /// Returns the live groups whose first known or possible loss is in the gap at `offset`, in no
    /// particular order.
    pub(crate) fn writers_in(&self, offset: u64) -> impl Iterator<Item = GroupNumber> {
        self.last_write.keys().copied().filter(move |&number| match self.impact_on(number) {
            GapImpact::Affected(gap) | GapImpact::Unknown(gap) => gap.from == offset,
            GapImpact::Unaffected => false,
        })
    }

    /// Returns the impact on one group.
    pub(crate) fn impact_on(&self, number: GroupNumber) -> GapImpact {
        match (self.affected.get(&number), self.first_unattributed()) {
            (Some(gap), _) => GapImpact::Affected(*gap),
            (None, Some(gap)) if !self.unaffected.contains(&number) => GapImpact::Unknown(gap),
            _ => GapImpact::Unaffected,
        }
    }
}

#[cfg(test)]
mod tests;
