//! Finds the corrupt slot values of a segment that a later value has replaced. Does no I/O.
//!
//! The header's checksum covers all other changes of their batch, so such damage costs nothing.

use std::collections::BTreeMap;

use crate::{
    assess::{
        chain::Writers,
        defect::{Defect, Scope},
    },
    batch::{
        change::Change,
        groups::{GroupNumber, changes::GroupChanges},
    },
};

/// The corrupt slot values in the batches that follow State.
#[derive(Clone, Debug, Default)]
pub(in crate::assess) struct BadSlots {
    /// The batch offset of each slot's latest value, by group and key, if that may be corrupt.
    latest: BTreeMap<(GroupNumber, u64), u64>,
    /// The positions of the defects that report such batches.
    pub(super) defects: Vec<usize>,
}

impl BadSlots {
    /// Observes the batch at `offset`, in which the groups `bad` have a corrupt value.
    pub(super) fn observe(&mut self, offset: u64, changes: &GroupChanges, bad: &[GroupNumber]) {
        if self.latest.is_empty() && bad.is_empty() {
            return;
        }
        for group in changes.per_group() {
            for change in group.changes.iter() {
                let &Change::Meta(key, _) = change else { continue };
                if bad.contains(&group.number) {
                    self.latest.insert((group.number, key), offset);
                } else {
                    self.latest.remove(&(group.number, key));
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
