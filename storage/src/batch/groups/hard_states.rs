//! Who lives, and what each group promised: the newest that the heads of a segment say, read in their order.
//!
//! Both are never forgotten in favour of something older. So heads behind the end of the log count as well,
//! while nothing else that they say does.
//!
//! Above: `segment::walk`. Below: `batch::promises`. Pure.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    GroupNumber, NewGroup, SharedState,
    changes::{GroupChange, GroupChanges},
    rows::StateRow,
    summary::MarkerSummary,
};
use crate::batch::{
    Class,
    change::{Change, Changes},
    hard_state::GroupHardState,
    state::LogState,
};

/// What was heard of all groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LatestHardStates {
    /// The promises of group 0, which every directory has.
    pub(crate) group0: GroupHardState,
    /// All other groups that live.
    pub(crate) others: BTreeMap<GroupNumber, LiveGroup>,
    pub(crate) shared: SharedState,
    /// Groups that wrote behind the end of the log, as far as anything there says so.
    pub(crate) wrote_after_end: BTreeSet<GroupNumber>,
}

/// A group that lives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LiveGroup {
    pub(crate) created: NewGroup,
    pub(crate) hard_state: GroupHardState,
}

impl LatestHardStates {
    /// Takes rows of State. A later row of a group replaces the one before.
    pub(crate) fn apply_rows(&mut self, rows: &[StateRow<LogState>], shared: Option<SharedState>) {
        for StateRow { number, key, state, .. } in rows {
            let promises = GroupHardState::of(state);
            if *number == 0 {
                self.group0 = promises;
            } else {
                let created = NewGroup { key: *key, first: state.first };
                self.others.insert(*number, LiveGroup { created, hard_state: promises });
            }
        }
        self.share(shared.unwrap_or_default());
    }

    /// Takes what a batch says. True where its marker is due: it is none, and changed who lives or what
    /// somebody promised.
    pub(crate) fn observe(&mut self, deeds: &GroupChanges, is_marker: bool) -> bool {
        if let GroupChanges::Marker(summary) = deeds {
            self.sum_up(summary);
        }
        let mut is_due = false;
        for done in deeds.per_group() {
            is_due |= self.done(done, is_marker);
        }
        is_due
    }

    /// Takes what a batch says that was written again behind State. That has the newest promises, so those in
    /// the batch count for nothing.
    pub(crate) fn observe_copied(&mut self, deeds: &GroupChanges) {
        for GroupChange { number, created, is_destroyed, .. } in deeds.per_group() {
            if let Some(created) = created {
                self.create(*number, **created);
            }
            if *is_destroyed {
                self.others.remove(number);
            }
        }
    }

    fn done(&mut self, done: &GroupChange, is_marker: bool) -> bool {
        let GroupChange { number, created, changes, is_destroyed, .. } = done;
        if *number == 0 {
            return self.group0.observe(changes, is_marker);
        }
        let is_new = created.as_ref().is_some_and(|created| self.create(*number, **created));
        // What stands behind P is written again, also of a group that was destroyed since.
        let Some(member) = self.others.get_mut(number) else { return false };
        let changed = member.hard_state.observe(changes, is_marker);
        if *is_destroyed {
            self.others.remove(number);
        }
        is_new || changed || *is_destroyed
    }

    /// False where it lives already: its row stands in State, and its beginning behind that.
    fn create(&mut self, number: GroupNumber, created: NewGroup) -> bool {
        self.share(SharedState { next_group: number.saturating_add(1), ..self.shared });
        let is_new = !self.others.contains_key(&number);
        // An empty log is in term 0 and gave no vote: to say so again changes nothing.
        let promises = GroupHardState::of(&LogState::default());
        let member = || LiveGroup { created, hard_state: promises };
        self.others.entry(number).or_insert_with(member);
        is_new
    }

    fn sum_up(&mut self, summary: &MarkerSummary<GroupHardState>) {
        let MarkerSummary { since, shared, created, destroyed, hard_states: promises, .. } =
            summary;
        self.share(*shared);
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
        for (number, newer) in promises {
            match self.others.get_mut(number) {
                Some(member) => member.hard_state.merge(newer),
                None if *number == 0 => self.group0.merge(newer),
                None => {}
            }
        }
    }

    /// Neither number ever goes back.
    fn share(&mut self, said: SharedState) {
        self.shared.next_group = self.shared.next_group.max(said.next_group);
        self.shared.oldest_segment = self.shared.oldest_segment.max(said.oldest_segment);
    }
}

impl GroupChanges {
    /// What of it is to be [heard](LatestHardStates::observe) behind the end of a log, if anything is. The value of a slot
    /// counts only where all bodies of the batch check.
    pub(crate) fn hard_state_changes(mut self, bodies_check: bool) -> Option<Self> {
        let is_vow = |change: &Change| match change {
            Change::HardState(_) => true,
            Change::Meta(_, slot) => bodies_check && slot.class == Class::Promise,
            _ => false,
        };
        let keep = |done: &mut GroupChange| {
            let vows: Vec<Change> = done.changes.iter().filter(|c| is_vow(c)).cloned().collect();
            done.changes = Changes::Many(vows);
            done.created.is_some() || done.is_destroyed || !done.changes.is_empty()
        };
        let says_any = match &mut self {
            Self::One(done) => keep(done),
            Self::Many(all) => {
                all.retain_mut(keep);
                !all.is_empty()
            }
            Self::Rewritten(_) => false,
            Self::Marker(summary) => {
                if !bodies_check {
                    summary.hard_states.iter_mut().for_each(|(_, promises)| promises.slots.clear());
                }
                true
            }
        };
        says_any.then_some(self)
    }
}
