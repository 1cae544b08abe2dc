//! Whose the batches were that damaged files have lost.
//!
//! ```text
//!   State  7 wrote at 20 │ batch 21 of 8 │▒▒ 22, 23 ▒▒│ batch 24 of 7: "I wrote 2 before"  ─▶ 22 was of 7
//!                                                     │ marker: "8 wrote last at 23"       ─▶ 23 was of 8
//! ```
//!
//! Each batch says when its groups wrote before, each marker who wrote since the marker before it, and State when
//! each group wrote last. So a gap is told once a marker or a State stands behind it that speaks of all of it.
//!
//! Above: `open`, `inspect` and `repair`, which tell what they read, in its order, also of one segment after
//! the other. Below: `deeds`, `summary`. Pure.

use std::collections::{BTreeMap, BTreeSet};

use super::{GroupNumber, changes::GroupChanges, seq_distance, summary::MarkerSummary};
use crate::{batch::hard_state::GroupHardState, layout::SegmentId};

/// A stretch of a segment that was durable and is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LostRange {
    pub(crate) segment: SegmentId,
    pub(crate) from: u64,
    pub(crate) to: u64,
    /// Sequence of the last batch before it; None where a part of State is lost.
    pub(crate) prev_seq: Option<u64>,
}

/// What is known of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GapImpact {
    /// It lost nothing.
    Unaffected,
    /// It lost a batch, or its row. This is the first place where it may have.
    Affected(LostRange),
    /// Nothing tells whether it wrote there.
    Unknown(LostRange),
}

/// Hears what segments say, and knows whom each gap hit.
#[derive(Clone, Debug, Default)]
pub(crate) struct GapAttribution {
    /// Sequence at which each group that lives wrote last.
    wrote: BTreeMap<GroupNumber, u64>,
    /// Groups that have a row in the State that was read last, or began behind it.
    rows: BTreeSet<GroupNumber>,
    gaps: Vec<LostRange>,
    /// So many of them are told.
    told: usize,
    affected: BTreeMap<GroupNumber, LostRange>,
    /// Groups that wrote nothing in the gaps that are not told.
    sure: BTreeSet<GroupNumber>,
}

impl GapAttribution {
    /// A segment begins.
    pub(crate) fn begin_segment(&mut self) {
        self.rows.clear();
    }

    /// A row of its State says when a group wrote last.
    pub(crate) fn observe_row(&mut self, number: GroupNumber, wrote: u64) {
        match self.wrote.get(&number) {
            Some(&known) if known != wrote => self.hit(number, known),
            // It began in a gap, unless this is the first State that is read.
            None if self.gaps.iter().any(|gap| gap.prev_seq.is_some()) => self.hit(number, 0),
            _ => {}
        }
        self.wrote.insert(number, wrote);
        self.rows.insert(number);
    }

    /// State was read to its end.
    pub(crate) fn end_state(&mut self) {
        if self.lost_rows().is_none() {
            let rows = std::mem::take(&mut self.rows);
            self.only(|number| rows.contains(&number));
            self.tell_all();
        }
    }

    /// The gap in State that is not told.
    fn lost_rows(&self) -> Option<LostRange> {
        self.gaps[self.told..].iter().find(|gap| gap.prev_seq.is_none()).copied()
    }

    /// Here something is missing.
    pub(crate) fn add_gap(&mut self, gap: LostRange) {
        self.gaps.push(gap);
        self.sure.clear();
    }

    /// A batch or marker of this sequence.
    pub(crate) fn observe(&mut self, seq: u64, deeds: &GroupChanges) {
        if let GroupChanges::Marker(summary) = deeds {
            return self.marker(seq, summary);
        }
        for done in deeds.per_group() {
            let (number, link) = (done.number, done.link);
            if done.created.is_some() {
                // It needs no row.
                self.rows.insert(number);
            }
            match self.wrote.get(&number).copied() {
                // Its first batch, or one that was written while there was a single log.
                Some(_) if link == 0 => {}
                Some(known) if back(seq, known) == link => drop(self.sure.insert(number)),
                Some(known) => self.hit(number, known),
                None if done.created.is_some() => drop(self.sure.insert(number)),
                // It is gone by now, or its beginning is lost: the next marker names it then.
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
                // It speaks of all behind the marker before it.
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

    /// Only these groups live, and group 0.
    fn only(&mut self, lives: impl Fn(GroupNumber) -> bool) {
        let lives = |number: GroupNumber| number == 0 || lives(number);
        self.wrote.retain(|&number, _| lives(number));
        self.affected.retain(|&number, _| lives(number));
    }

    fn forget(&mut self, number: GroupNumber) {
        self.wrote.remove(&number);
        self.affected.remove(&number);
    }

    /// A group has lost something behind the batch of sequence `known`.
    fn hit(&mut self, number: GroupNumber, known: u64) {
        let may_hold = |gap: &&LostRange| gap.prev_seq.is_none_or(|before| before >= known);
        if let Some(gap) = self.gaps[self.told..].iter().find(may_hold) {
            self.affected.entry(number).or_insert(*gap);
        }
    }

    /// The groups that were hit, and where.
    pub(crate) const fn affected_groups(&self) -> &BTreeMap<GroupNumber, LostRange> {
        &self.affected
    }

    /// The first gap of which nothing tells whose batches stood there.
    pub(crate) fn first_unattributed(&self) -> Option<LostRange> {
        self.gaps.get(self.told).copied()
    }

    /// What is known of each group that lives.
    pub(crate) fn impacts(&self) -> impl Iterator<Item = (GroupNumber, GapImpact)> {
        self.wrote.keys().map(|&number| (number, self.impact_on(number)))
    }

    /// What is known of a group.
    pub(crate) fn impact_on(&self, number: GroupNumber) -> GapImpact {
        match (self.affected.get(&number), self.first_unattributed()) {
            (Some(gap), _) => GapImpact::Affected(*gap),
            (None, Some(gap)) if !self.sure.contains(&number) => GapImpact::Unknown(gap),
            _ => GapImpact::Unaffected,
        }
    }
}

/// As [`seq_distance`], of numbers that come from files.
fn back(now: u64, wrote: u64) -> u32 {
    seq_distance(now, wrote.min(now))
}

#[cfg(test)]
mod tests;
