//! Determines which groups lost batches in a gap, an unreadable range of a segment.
//!
//! ```text
//!   State: group 7 last wrote 20 │ batch 21, group 8 │▒▒ 22, 23 ▒▒│ batch 24, group 7 │ marker
//!
//!   batch 24 has link 2                    ─▶ group 7 lost batch 22
//!   the marker lists 23 for group 8        ─▶ group 8 lost batch 23
//! ```
//!
//! A batch links to each of its groups' previous write, a marker lists the groups that wrote since
//! the previous marker, and State records every group's last write. A gap is *attributed* once a
//! later marker or State covers all of it, because the set of affected groups is then complete.
//!
//! `open`, `inspect` and `repair` report what they read in file order, across consecutive segments.

use std::collections::{BTreeMap, BTreeSet};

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
    wrote: BTreeMap<GroupNumber, u64>,
    /// The groups that have a row in the latest State or were created after it.
    rows: BTreeSet<GroupNumber>,
    gaps: Vec<LostRange>,
    /// The number of gaps at the start of `gaps` that are attributed.
    told: usize,
    affected: BTreeMap<GroupNumber, LostRange>,
    /// The groups known not to have written in any unattributed gap.
    sure: BTreeSet<GroupNumber>,
}

impl GapAttribution {
    /// Starts a new segment.
    pub(crate) fn begin_segment(&mut self) {
        self.rows.clear();
    }

    /// Records a State row, which holds the sequence number of the group's last write.
    pub(crate) fn observe_row(&mut self, number: GroupNumber, wrote: u64) {
        match self.wrote.get(&number) {
            Some(&known) if known != wrote => self.hit(number, known),
            // An unknown group was created inside a gap, unless this is the first State read.
            None if self.gaps.iter().any(|gap| gap.prev_seq.is_some()) => self.hit(number, 0),
            _ => {}
        }
        self.wrote.insert(number, wrote);
        self.rows.insert(number);
    }

    /// Records the end of State. If none of it was lost, this attributes all earlier gaps.
    pub(crate) fn end_state(&mut self) {
        if self.lost_rows().is_none() {
            let rows = std::mem::take(&mut self.rows);
            self.only(|number| rows.contains(&number));
            self.tell_all();
        }
    }

    /// Returns the first unattributed gap that covers part of a State.
    fn lost_rows(&self) -> Option<LostRange> {
        self.gaps[self.told..].iter().find(|gap| gap.prev_seq.is_none()).copied()
    }

    /// Records a gap at the current position.
    pub(crate) fn add_gap(&mut self, gap: LostRange) {
        self.gaps.push(gap);
        self.sure.clear();
    }

    /// Records the batch or marker with sequence number `seq`.
    pub(crate) fn observe(&mut self, seq: u64, deeds: &GroupChanges) {
        if let GroupChanges::Marker(summary) = deeds {
            return self.marker(seq, summary);
        }
        for done in deeds.per_group() {
            let (number, link) = (done.number, done.link);
            if done.created.is_some() {
                // A group created after State needs no row.
                self.rows.insert(number);
            }
            match self.wrote.get(&number).copied() {
                // This is the group's first batch, or it was written in the single-log format.
                Some(_) if link == 0 => {}
                Some(known) if back(seq, known) == link => drop(self.sure.insert(number)),
                Some(known) => self.hit(number, known),
                None if done.created.is_some() => drop(self.sure.insert(number)),
                // The group was destroyed, or its Create is lost and the next marker will name it.
                None => continue,
            }
            self.wrote.insert(number, seq);
            if done.is_destroyed {
                self.forget(number);
            }
        }
    }

    fn marker(&mut self, seq: u64, summary: &MarkerSummary<GroupHardState>) {
        let MarkerSummary { since, writers: wrote, created, destroyed, .. } = summary;
        let lost_rows = self.lost_rows().filter(|_| since.is_none());
        for &(number, ago) in wrote {
            if let Some(gap) = lost_rows.filter(|_| !self.rows.contains(&number)) {
                self.affected.entry(number).or_insert(gap);
            }
            match self.wrote.get(&number).copied() {
                Some(known) if back(seq, known) == ago => {
                    self.sure.insert(number);
                    continue;
                }
                Some(known) => self.hit(number, known),
                None => self.hit(number, 0),
            }
            self.wrote.insert(number, seq.saturating_sub(ago.into()));
        }
        destroyed.iter().for_each(|&number| self.forget(number));
        match since {
            None => {
                let all: BTreeSet<GroupNumber> =
                    created.iter().map(|(number, _)| *number).collect();
                self.only(|number| all.contains(&number));
                self.tell_all();
            }
            Some(since) => {
                // This marker covers only the batches since the previous marker.
                let is_told = |gap: &LostRange| gap.prev_seq.is_some_and(|before| *since <= before);
                if self.gaps[self.told..].iter().all(is_told) {
                    self.tell_all();
                }
            }
        }
    }

    fn tell_all(&mut self) {
        self.told = self.gaps.len();
        self.sure.clear();
    }

    /// Forgets all groups except group 0 and those that the predicate accepts.
    fn only(&mut self, lives: impl Fn(GroupNumber) -> bool) {
        let lives = |number: GroupNumber| number == 0 || lives(number);
        self.wrote.retain(|&number, _| lives(number));
        self.affected.retain(|&number, _| lives(number));
    }

    fn forget(&mut self, number: GroupNumber) {
        self.wrote.remove(&number);
        self.affected.remove(&number);
    }

    /// Records that a group lost a write later than sequence number `known`.
    fn hit(&mut self, number: GroupNumber, known: u64) {
        let may_hold = |gap: &&LostRange| gap.prev_seq.is_none_or(|before| before >= known);
        if let Some(gap) = self.gaps[self.told..].iter().find(may_hold) {
            self.affected.entry(number).or_insert(*gap);
        }
    }

    /// Returns the groups known to have lost data, each with the first gap that could have held it.
    pub(crate) const fn affected_groups(&self) -> &BTreeMap<GroupNumber, LostRange> {
        &self.affected
    }

    /// Returns the first gap for which the set of affected groups is unknown.
    pub(crate) fn first_unattributed(&self) -> Option<LostRange> {
        self.gaps.get(self.told).copied()
    }

    /// Returns the impact on each live group.
    pub(crate) fn impacts(&self) -> impl Iterator<Item = (GroupNumber, GapImpact)> {
        self.wrote.keys().map(|&number| (number, self.impact_on(number)))
    }

    /// Returns the impact on one group.
    pub(crate) fn impact_on(&self, number: GroupNumber) -> GapImpact {
        match (self.affected.get(&number), self.first_unattributed()) {
            (Some(gap), _) => GapImpact::Affected(*gap),
            (None, Some(gap)) if !self.sure.contains(&number) => GapImpact::Unknown(gap),
            _ => GapImpact::Unaffected,
        }
    }
}

/// Like [`seq_distance`], but tolerates untrusted input in which the write is later than `now`.
fn back(now: u64, wrote: u64) -> u32 {
    seq_distance(now, wrote.min(now))
}

#[cfg(test)]
mod tests;
