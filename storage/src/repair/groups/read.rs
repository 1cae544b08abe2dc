//! Reads the newest segment of a multi-group store, continuing past damage. For each group, it
//! determines the state at the start and at the end of the segment, and the effect of the damage.
//!
//! [`GapAttribution`] decides which groups a gap affects. This module only reads, and its memory
//! use grows with the number of groups.

use std::{collections::BTreeMap, ops::ControlFlow};

use super::{SalvagedGroup, SalvagedGroups};
use crate::{
    batch::{
        PAGE,
        change::Change,
        groups::{
            GroupNumber, NewGroup,
            attribution::{GapAttribution, GapImpact, LostRange},
            changes::{GroupChange, GroupChanges},
            corruption::GroupCorruption,
            hard_states::{self, LatestHardStates},
            rows::StateRow,
        },
        hard_state::GroupHardState,
        state::LogState,
    },
    error::{Reason, Result},
    fs::Fs,
    segment::{
        file::SegmentFile,
        header::SegmentHeader,
        scan::FoundBatch,
        verdict::Verdict,
        walk::{Gap, WalkEnd, WalkEvent},
    },
};

/// How many group numbers to skip if a segment is lost. Groups may have been added in that segment,
/// and their numbers must not be reused.
const NUMBERS_LOST: GroupNumber = 1 << 24;

/// Reads the segment with this header, up to the length `sealed` if that is known. `is_newest` is
/// false if a later segment existed and is lost.
pub(super) fn read(
    fs: &dyn Fs,
    header: SegmentHeader,
    (sealed, is_newest): (Option<u64>, bool),
) -> Result<SalvagedGroups> {
    let segment = SegmentFile::open_any(fs, header.id)?;
    let (whose, members, hides) = (GapAttribution::default(), BTreeMap::new(), None);
    let mut reading = GroupsReader { header, members, whose, hides };
    reading.whose.begin_segment();
    let (ending, heard) = segment.walk(sealed, true, |met| {
        met.report_to(header.id, &mut reading.whose);
        reading.met(met);
        ControlFlow::Continue(())
    })?;
    let mut shared = heard.shared;
    if !is_newest {
        let (from, before) = (ending.valid_end, Some(ending.seq));
        reading.whose.add_gap(LostRange {
            segment: header.id,
            from,
            to: u64::MAX,
            prev_seq: before,
        });
        reading.hides = Some(from);
        shared.next_group = shared.next_group.saturating_add(NUMBERS_LOST);
    }
    reading.settle(&ending, &heard);
    let is_refused = reading.whose.first_unattributed().is_some();
    let (members, hits) = (reading.members, BTreeMap::new());
    Ok(SalvagedGroups { header, sealed, shared, groups: members, lost_in_older: hits, is_refused })
}

impl SalvagedGroup {
    /// Returns a newly created, empty group.
    fn new(NewGroup { key, first }: NewGroup) -> Self {
        let now = LogState::new(first);
        Self {
            key,
            initial: (now.clone(), 0),
            current: now,
            corruption: None,
            is_marked_corrupt: false,
            may_hide_hard_state: false,
            tail_may_be_lost: false,
        }
    }

    /// Applies `changes`. If `is_again`, the batch was copied from the previous segment's tail and
    /// predates State, so the newer hard state from State is kept.
    fn apply(&mut self, changes: &[Change], is_again: bool) {
        let promises = is_again.then(|| GroupHardState::of(&self.current));
        for change in changes {
            let before = if let Change::Trim(_, prev) = change { *prev } else { None };
            self.current.apply(change, before);
        }
        if let Some(promises) = promises {
            promises.copy_to(&mut self.current);
        }
    }
}

struct GroupsReader {
    header: SegmentHeader,
    members: BTreeMap<GroupNumber, SalvagedGroup>,
    whose: GapAttribution,
    /// The start offset of the last gap that may hide a hard state update.
    hides: Option<u64>,
}

impl GroupsReader {
    fn met(&mut self, met: WalkEvent<'_>) {
        match met {
            WalkEvent::State(_, stated) => stated.rows.into_iter().for_each(|row| self.row(row)),
            WalkEvent::Batch(at, _, deeds) => self.batch(at, &deeds),
            WalkEvent::BadBody(bad) => {
                self.batch(bad.at, &bad.changes);
                // A slot value is corrupt, and the slot may have been part of the hard state.
                let (segment, offset) = (self.header.id, bad.at.offset);
                let harm = GroupCorruption { segment, offset, reason: Reason::Meaning };
                for number in bad.slots.iter().filter(|_| !bad.at.header.is_marker()) {
                    if let Some(member) = self.members.get_mut(number) {
                        member.corruption.get_or_insert(harm);
                        member.may_hide_hard_state = true;
                    }
                }
            }
            WalkEvent::Gap(gap) => self.gap(&gap),
            WalkEvent::MarkersMissing { .. } | WalkEvent::NotZero { .. } => {}
        }
    }

    fn row(
        &mut self,
        StateRow { number, key, last_write_seq: wrote, corruption: harm, state }: StateRow<
            LogState,
        >,
    ) {
        let begins = (state.clone(), wrote);
        // The corruption record does not say whether hard state was lost, so assume that it was.
        let (is_noted, hides_promise) = (harm.is_some(), harm.is_some());
        let (now, is_doubtful) = (state, false);
        let row = SalvagedGroup {
            key,
            initial: begins,
            current: now,
            corruption: harm,
            is_marked_corrupt: is_noted,
            may_hide_hard_state: hides_promise,
            tail_may_be_lost: is_doubtful,
        };
        self.members.insert(number, row);
    }

    fn batch(&mut self, at: &FoundBatch, deeds: &GroupChanges) {
        if let GroupChanges::Marker(summary) = deeds {
            for &(number, created) in &summary.created {
                // The group's State row, or the batch that created it, may be lost.
                self.members.entry(number).or_insert_with(|| SalvagedGroup::new(created));
            }
        }
        let is_again = at.end() <= self.header.initial_synced_len;
        for GroupChange { number, created, changes, .. } in deeds.per_group() {
            if let Some(created) = created {
                self.members.entry(*number).or_insert_with(|| SalvagedGroup::new(**created));
            }
            // The copied tail of the previous segment can hold batches of a group destroyed since.
            let is_hit = self.whose.affected_groups().contains_key(number);
            let member = self.members.get_mut(number).filter(|member| member.corruption.is_none());
            if let Some(member) = member.filter(|_| !is_hit) {
                member.apply(changes, is_again);
            }
        }
    }

    fn gap(&mut self, gap: &Gap) {
        // A hard state update and its marker are written together but never share a page, so a gap
        // within one page cannot hide both.
        let last = gap.to.saturating_sub(1).max(gap.from);
        let is_small = gap.next_seq.is_some() && gap.from / PAGE == last / PAGE;
        if gap.in_state || !is_small {
            self.hides = Some(gap.from);
        }
    }

    /// Determines each group's final hard state and corruption after the whole segment is read.
    fn settle(&mut self, ending: &WalkEnd, heard: &LatestHardStates) {
        for (&number, hard_states::LiveGroup { created, .. }) in &heard.others {
            self.members.entry(number).or_insert_with(|| {
                // The group appears only after the end of valid data, so its log is empty.
                let mut member = SalvagedGroup::new(*created);
                member.current.mark_tail_lost();
                SalvagedGroup { tail_may_be_lost: true, ..member }
            });
        }
        // Drop destroyed groups, unless the damage hides which groups exist.
        let is_told = self.whose.first_unattributed().is_none_or(|gap| gap.prev_seq.is_some());
        self.members
            .retain(|number, _| *number == 0 || !is_told || heard.others.contains_key(number));
        // Group 0 always exists.
        let own = || SalvagedGroup::new(NewGroup { key: 0, first: 1 });
        self.members.entry(0).or_insert_with(own);
        let untold = self.whose.first_unattributed();
        for (number, member) in &mut self.members {
            let other = heard.others.get(number).map(|other| &other.hard_state);
            if let Some(newest) = if *number == 0 { Some(&heard.group0) } else { other } {
                newest.copy_to(&mut member.current);
            }
            // If a later marker or State attributes the gap, it also repeats the hard state.
            let hides = |gap: &LostRange| {
                let is_untold = untold.is_some_and(|first| first.from <= gap.from);
                is_untold && self.hides.is_some_and(|from| from >= gap.from)
            };
            let fate = self.whose.impact_on(*number);
            if matches!(fate, GapImpact::Unknown(_)) || ending.verdict == Verdict::Unproven {
                member.current.mark_tail_lost();
                member.tail_may_be_lost = true;
            }
            let lost = match fate {
                GapImpact::Affected(gap) => Some(gap),
                GapImpact::Unknown(gap) => Some(gap).filter(hides),
                GapImpact::Unaffected => None,
            };
            if let Some(gap) = lost {
                member.corruption.get_or_insert(GroupCorruption::of_gap(&gap));
                member.may_hide_hard_state |= hides(&gap);
            }
        }
    }
}
