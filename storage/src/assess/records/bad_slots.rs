//! Finds the corrupt slot values of a segment that a later value has replaced. Does no I/O.
//!
//! The header's checksum covers all other changes of their batch, so such damage costs nothing.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    assess::{
        chain::Writers,
        defect::{Defect, Scope},
    },
    batch::{
        Class, SlotId,
        change::Change,
        groups::{GroupNumber, changes::GroupChanges},
        state::LogState,
    },
};

/// The corrupt slot values in State and in the batches.
#[derive(Clone, Debug, Default)]
pub(in crate::assess) struct BadSlots {
    /// The batch offset of each slot's latest value, if that may be corrupt.
    latest: BTreeMap<SlotId, u64>,
    /// The positions of the defects that report such batches.
    pub(super) defects: Vec<usize>,
    /// The groups in which an `Ordered` value has replaced a corrupt one.
    pub(in crate::assess) replaced_in: BTreeSet<GroupNumber>,
}

impl BadSlots {
    pub(super) fn observe_damaged_state(&mut self, offset: u64, bad: &[SlotId]) {
        self.latest.extend(bad.iter().map(|&slot| (slot, offset)));
    }

    /// Observes the intact slots of a State row, which may replace an earlier row.
    pub(super) fn observe_row(&mut self, number: GroupNumber, state: &LogState) {
        for &key in state.slots.keys() {
            self.latest.remove(&(number, key));
        }
    }

    /// Observes the batch at `offset`, in which the slots `bad` have a corrupt value. If it
    /// `is_copied` from the predecessor, State has the latest values of its `Promise` slots.
    pub(super) fn observe(
        &mut self,
        offset: u64,
        is_copied: bool,
        changes: &GroupChanges,
        bad: &[SlotId],
    ) {
        if self.latest.is_empty() && bad.is_empty() {
            return;
        }
        for group in changes.per_group() {
            for change in group.changes.iter() {
                let &Change::Meta(key, ref slot) = change else { continue };
                if is_copied && slot.class == Class::Promise {
                    continue;
                }
                if bad.contains(&(group.number, key)) {
                    self.latest.insert((group.number, key), offset);
                } else if self.latest.remove(&(group.number, key)).is_some()
                    && slot.class == Class::Ordered
                {
                    self.replaced_in.insert(group.number);
                }
            }
        }
    }

    /// Returns whether the damaged batch at `offset` has the latest value of a slot of the group.
    pub(in crate::assess) fn is_latest(&self, number: GroupNumber, offset: u64) -> bool {
        self.latest.range((number, 0)..=(number, u64::MAX)).any(|(_, &at)| at == offset)
    }

    /// Limits each of the defects to the groups that still need its values. None does if a later
    /// State repeats all slots.
    pub(super) fn excuse_replaced(&self, defects: &mut [Defect], has_later_state: bool) {
        for &at in &self.defects {
            let Defect { site, scope, finding, .. } = &mut defects[at];
            let Some(mut groups) = scope.writers().and_then(Writers::known).cloned() else {
                continue;
            };
            groups.retain(|&number| !has_later_state && self.is_latest(number, site.offset));
            if groups.is_empty() {
                *scope = Scope::Nothing;
                *finding = finding.clone().into_obsolete();
            } else {
                *scope = Scope::Changes(Writers::of(groups));
            }
        }
    }
}
