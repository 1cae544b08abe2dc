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
    layout::SegmentId,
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

/// Returns whether a segment has lost both the end of its State and its first marker.
pub(crate) fn lacks_state(fs: &dyn Fs, id: SegmentId) -> Result<bool> {
    let (_, found) = SegmentFile::open_any(fs, id)?.walk(None, true, |event| match event {
        WalkEvent::State(_, state) if state.shared.is_some() => ControlFlow::Break(()),
        _ => ControlFlow::Continue(()),
    })?;
    // Both record the next group number, which is at least 1.
    Ok(found.shared.next_group == 0)
}

/// Reads the segment with this header, up to the length `sealed` if that is known. `is_newest` is
/// false if a later segment existed and is lost.
pub(super) fn read(
    fs: &dyn Fs,
    header: SegmentHeader,
    (sealed, is_newest): (Option<u64>, bool),
) -> Result<SalvagedGroups> {
    let segment = SegmentFile::open_any(fs, header.id)?;
    let (attribution, groups, hides) = (GapAttribution::default(), BTreeMap::new(), None);
    let mut reader = GroupsReader { header, groups, attribution, hides };
    reader.attribution.begin_segment();
    let (ending, latest) = segment.walk(sealed, true, |event| {
        event.report_to(header.id, &mut reader.attribution);
        reader.on_event(event);
        ControlFlow::Continue(())
    })?;
    let mut shared = latest.shared;
    if !is_newest {
        let (from, before) = (ending.valid_end, Some(ending.seq));
        reader.attribution.add_gap(LostRange {
            segment: header.id,
            from,
            to: u64::MAX,
            prev_seq: before,
        });
        reader.hides = Some(from);
    }
    if !is_newest || shared.next_group == 0 {
        shared.next_group = shared.next_group.saturating_add(NUMBERS_LOST);
    }
    reader.finish(&ending, &latest);
    let is_refused = reader.attribution.first_unattributed().is_some();
    let (groups, lost_in_older) = (reader.groups, BTreeMap::new());
    Ok(SalvagedGroups { header, sealed, shared, groups, lost_in_older, is_refused })
}

impl SalvagedGroup {
    /// Returns a newly created, empty group.
    fn new(NewGroup { key, first }: NewGroup) -> Self {
        let current = LogState::new(first);
        Self {
            key,
            initial: (current.clone(), 0),
            current,
            corruption: None,
            is_marked_corrupt: false,
            may_hide_hard_state: false,
            tail_may_be_lost: false,
        }
    }

    /// Applies `changes`. If `is_copied`, the batch was copied from the previous segment's tail and
    /// predates State, so the newer hard state from State is kept.
    fn apply(&mut self, changes: &[Change], is_copied: bool) {
        let hard_state = is_copied.then(|| GroupHardState::of(&self.current));
        for change in changes {
            let before = if let Change::Trim(_, prev) = change { *prev } else { None };
            self.current.apply(change, before);
        }
        if let Some(hard_state) = hard_state {
            hard_state.copy_to(&mut self.current);
        }
    }
}

struct GroupsReader {
    header: SegmentHeader,
    groups: BTreeMap<GroupNumber, SalvagedGroup>,
    attribution: GapAttribution,
    /// The start offset of the last gap that may hide a hard state update.
    hides: Option<u64>,
}

impl GroupsReader {
    fn on_event(&mut self, event: WalkEvent<'_>) {
        match event {
            WalkEvent::State(_, stated) => stated.rows.into_iter().for_each(|row| self.row(row)),
            WalkEvent::Batch(at, _, group_changes) => self.batch(at, &group_changes),
            WalkEvent::BadBody(bad) => {
                self.batch(bad.at, &bad.changes);
                // A slot value is corrupt, and the slot may have been part of the hard state.
                let (segment, offset) = (self.header.id, bad.at.offset);
                let corruption = GroupCorruption { segment, offset, reason: Reason::Meaning };
                for number in bad.slots.iter().filter(|_| !bad.at.header.is_marker()) {
                    if let Some(group) = self.groups.get_mut(number) {
                        group.corruption.get_or_insert(corruption);
                        group.may_hide_hard_state = true;
                    }
                }
            }
            WalkEvent::Gap(gap) => self.gap(&gap),
            WalkEvent::MarkersMissing { .. } | WalkEvent::NotZero { .. } => {}
        }
    }

    fn row(
        &mut self,
        StateRow { number, key, last_write_seq, corruption, state }: StateRow<LogState>,
    ) {
        let initial = (state.clone(), last_write_seq);
        // The corruption record does not say whether hard state was lost, so assume that it was.
        let (is_marked_corrupt, may_hide_hard_state) = (corruption.is_some(), corruption.is_some());
        let (current, tail_may_be_lost) = (state, false);
        let row = SalvagedGroup {
            key,
            initial,
            current,
            corruption,
            is_marked_corrupt,
            may_hide_hard_state,
            tail_may_be_lost,
        };
        self.groups.insert(number, row);
    }

    fn batch(&mut self, at: &FoundBatch, group_changes: &GroupChanges) {
        if let GroupChanges::Marker(summary) = group_changes {
            for &(number, created) in &summary.created {
                // The group's State row, or the batch that created it, may be lost.
                self.groups.entry(number).or_insert_with(|| SalvagedGroup::new(created));
            }
        }
        let is_copied = at.end() <= self.header.initial_synced_len;
        for GroupChange { number, created, changes, .. } in group_changes.per_group() {
            if let Some(created) = created {
                self.groups.entry(*number).or_insert_with(|| SalvagedGroup::new(**created));
            }
            // The copied tail of the previous segment can hold batches of a group destroyed since.
            let is_affected = self.attribution.affected_groups().contains_key(number);
            let group = self.groups.get_mut(number).filter(|group| group.corruption.is_none());
            if let Some(group) = group.filter(|_| !is_affected) {
                group.apply(changes, is_copied);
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
    fn finish(&mut self, ending: &WalkEnd, latest: &LatestHardStates) {
        for (&number, hard_states::LiveGroup { created, .. }) in &latest.others {
            self.groups.entry(number).or_insert_with(|| {
                // The group appears only after the end of valid data, so its log is empty.
                let mut group = SalvagedGroup::new(*created);
                group.current.mark_tail_lost();
                SalvagedGroup { tail_may_be_lost: true, ..group }
            });
        }
        // Drop destroyed groups, unless the damage hides which groups exist.
        let are_groups_known =
            self.attribution.first_unattributed().is_none_or(|gap| gap.prev_seq.is_some());
        self.groups.retain(|number, _| {
            *number == 0 || !are_groups_known || latest.others.contains_key(number)
        });
        // Group 0 always exists.
        let new_group0 = || SalvagedGroup::new(NewGroup { key: 0, first: 1 });
        self.groups.entry(0).or_insert_with(new_group0);
        let unattributed = self.attribution.first_unattributed();
        for (number, group) in &mut self.groups {
            let other = latest.others.get(number).map(|other| &other.hard_state);
            if let Some(newest) = if *number == 0 { Some(&latest.group0) } else { other } {
                newest.copy_to(&mut group.current);
            }
            // If a later marker or State attributes the gap, it also repeats the hard state.
            let hides = |gap: &LostRange| {
                let is_unattributed = unattributed.is_some_and(|first| first.from <= gap.from);
                is_unattributed && self.hides.is_some_and(|from| from >= gap.from)
            };
            let impact = self.attribution.impact_on(*number);
            if matches!(impact, GapImpact::Unknown(_)) || ending.verdict == Verdict::Unproven {
                group.current.mark_tail_lost();
                group.tail_may_be_lost = true;
            }
            let lost = match impact {
                GapImpact::Affected(gap) => Some(gap),
                GapImpact::Unknown(gap) => Some(gap).filter(hides),
                GapImpact::Unaffected => None,
            };
            if let Some(gap) = lost {
                group.corruption.get_or_insert(GroupCorruption::of_gap(&gap));
                group.may_hide_hard_state |= hides(&gap);
            }
        }
    }
}
