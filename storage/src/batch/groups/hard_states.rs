//! Tracks the set of live groups and their hard state while `segment::walk` reads a segment.
//!
//! Recovery must never revert the set of groups or a hard state to an older value. Both are
//! therefore also taken from valid batch headers past the end of valid data, although the rest of
//! those batches is discarded.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    GroupNumber, NewGroup, SharedState,
    changes::{GroupChange, GroupChanges},
    rows::StateRow,
    summary::MarkerSummary,
};
use crate::batch::{Class, change::Change, hard_state::GroupHardState, state::LogState};

/// The live groups and the newest hard state found for each.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LatestHardStates {
    /// The hard state of group 0, which exists in every directory.
    pub(crate) group0: GroupHardState,
    /// All other live groups.
    pub(crate) others: BTreeMap<GroupNumber, LiveGroup>,
    pub(crate) shared: SharedState,
    /// The groups that batches or markers past the end of valid data show to have written.
    pub(crate) wrote_after_end: BTreeSet<GroupNumber>,
}

/// A group that has been created and not destroyed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LiveGroup {
    pub(crate) created: NewGroup,
    pub(crate) hard_state: GroupHardState,
}

impl LatestHardStates {
    /// Applies State rows. A later row for a group replaces an earlier one.
    pub(crate) fn apply_rows(&mut self, rows: &[StateRow<LogState>], shared: Option<SharedState>) {
        for StateRow { number, key, state, .. } in rows {
            let hard_state = GroupHardState::of(state);
            if *number == 0 {
                self.group0 = hard_state;
            } else {
                let created = NewGroup { key: *key, first: state.first };
                self.others.insert(*number, LiveGroup { created, hard_state });
            }
        }
        self.merge_shared(shared.unwrap_or_default());
    }

    /// Applies a batch or marker. Returns whether a marker must follow, which is the case after a
    /// batch that creates or destroys a group or changes a hard state.
    pub(crate) fn observe(&mut self, changes: &GroupChanges, is_marker: bool) -> bool {
        if let GroupChanges::Marker(summary) = changes {
            self.observe_marker(summary);
        }
        let mut needs_marker = false;
        for group in changes.per_group() {
            needs_marker |= self.observe_group(group, is_marker);
        }
        needs_marker
    }

    /// Applies a batch that was copied from the predecessor segment. Its hard state is ignored,
    /// because this segment's State has the newest one.
    pub(crate) fn observe_copied(&mut self, changes: &GroupChanges) {
        for GroupChange { number, created, is_destroyed, .. } in changes.per_group() {
            if let Some(created) = created {
                self.create(*number, **created);
            }
            if *is_destroyed {
                self.others.remove(number);
            }
        }
    }

    fn observe_group(&mut self, group: &GroupChange, is_marker: bool) -> bool {
        let GroupChange { number, created, changes, is_destroyed, .. } = group;
        if *number == 0 {
            return self.group0.observe(changes, is_marker);
        }
        let is_new = created.as_ref().is_some_and(|created| self.create(*number, **created));
        // Batches copied from the predecessor may belong to a group that was destroyed later.
        let Some(live) = self.others.get_mut(number) else { return false };
        let changed = live.hard_state.observe(changes, is_marker);
        if *is_destroyed {
            self.others.remove(number);
        }
        is_new || changed || *is_destroyed
    }

    /// Adds a group and returns whether it is new. A Create copied from the predecessor follows a
    /// State that already has a row for the group.
    fn create(&mut self, number: GroupNumber, created: NewGroup) -> bool {
        self.merge_shared(SharedState { next_group: number.saturating_add(1), ..self.shared });
        let is_new = !self.others.contains_key(&number);
        // A new log has term 0 and no vote, so saving those values does not count as a change.
        let hard_state = GroupHardState::of(&LogState::default());
        self.others.entry(number).or_insert(LiveGroup { created, hard_state });
        is_new
    }

    fn observe_marker(&mut self, summary: &MarkerSummary<GroupHardState>) {
        let MarkerSummary { since, shared, created, destroyed, hard_states, .. } = summary;
        self.merge_shared(*shared);
        if since.is_none() {
            let all: BTreeSet<GroupNumber> = created.iter().map(|(number, _)| *number).collect();
            self.others.retain(|number, _| all.contains(number));
        }
        for &(number, created) in created {
            self.create(number, created);
        }
        for number in destroyed {
            self.others.remove(number);
        }
        for (number, newer) in hard_states {
            match self.others.get_mut(number) {
                Some(live) => live.hard_state.merge(newer),
                None if *number == 0 => self.group0.merge(newer),
                None => {}
            }
        }
    }

    /// Merges the shared state. Neither `next_group` nor `oldest_segment` ever decreases.
    fn merge_shared(&mut self, newer: SharedState) {
        self.shared.next_group = self.shared.next_group.max(newer.next_group);
        self.shared.oldest_segment = self.shared.oldest_segment.max(newer.oldest_segment);
    }
}

impl GroupChanges {
    /// Keeps only the changes that [`LatestHardStates::observe`] needs from a batch past the end of
    /// valid data, or returns `None` if there are none. Slot values are kept only if all bodies of
    /// the batch are valid.
    pub(crate) fn hard_state_changes(mut self, bodies_valid: bool) -> Option<Self> {
        let is_hard_state = |change: &Change| match change {
            Change::HardState(_) => true,
            Change::Meta(_, slot) => bodies_valid && slot.class == Class::Promise,
            _ => false,
        };
        let keep = |group: &mut GroupChange| {
            group.changes.retain(|change| is_hard_state(change));
            group.created.is_some() || group.is_destroyed || !group.changes.is_empty()
        };
        match &mut self {
            Self::Writes(groups) => groups.retain_mut(keep),
            Self::Marker(summary) if !bodies_valid => {
                summary.hard_states.iter_mut().for_each(|(_, hard_state)| hard_state.slots.clear());
            }
            Self::Marker(_) | Self::Rewritten(_) => {}
        }
        let has_changes = matches!(self, Self::Marker(_)) || !self.per_group().is_empty();
        has_changes.then_some(self)
    }
}
