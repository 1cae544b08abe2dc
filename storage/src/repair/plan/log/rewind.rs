//! Returns a log to its state before a lost batch, if no replica can show what that batch replaced.
//!
//! INVARIANT: nothing in the repaired log shows the suspect entries that it keeps as committed.

use std::borrow::Cow;

use super::{LogPlan, LogPlanner};
use crate::{
    assess::AssessedLog,
    batch::{Class, slots::Slots},
    clients::losses::RECOVERY_SLOT,
    repair::Step,
};

impl LogPlan {
    /// Returns whether a slot may have an older value, through the damage or through the rewind.
    pub(in crate::repair::plan) const fn may_have_older_slots(&self) -> bool {
        self.slots_doubtful || matches!(self.rewind_step, Some(Step::Rewind(_, _, 1..)))
    }
}

impl LogPlanner<'_> {
    /// Keeps the suspect entries that precede the first gap in `log`, if that is possible.
    pub(super) fn rewind(&self, log: &mut Cow<'_, AssessedLog>) -> Option<Step> {
        if self.repair_options.replica.is_some() || self.peer_slots.is_some() {
            return None;
        }
        let (entries, earlier) = log.ledger.before_gap()?;
        let last = entries.end - 1;
        let current = &log.ledger.state.slots;
        // Otherwise the commit index may be in a slot, and may cover the entries' replacements.
        let has_commit_index = log.commit_seen > 0 && log.ledger.id(last)?.term > 0;
        let slots = if has_commit_index { current.clone() } else { self.revert(current, earlier)? };
        let reverted = current.iter().filter(|(key, slot)| slots.get(key) != Some(slot)).count();
        let step = Step::Rewind(entries.start, last, reverted as u64);
        let ledger = &mut log.to_mut().ledger;
        ledger.state.slots = slots;
        ledger.keep_suspects(entries);
        Some(step)
    }

    /// Returns `current` with the `earlier` values of its `Ordered` slots, unless those are unusable.
    fn revert(&self, current: &Slots, earlier: &Slots) -> Option<Slots> {
        let (codec, log_id) = (&self.ours.store.codec, self.ours.log_id());
        let mut slots = Slots::EMPTY;
        for (&key, slot) in current.iter() {
            if slot.class == Class::Promise || key == RECOVERY_SLOT {
                slots.insert(key, slot.clone());
            } else if let Some(before) = earlier.get(&key) {
                before.decode(codec, log_id, key).ok()?;
                slots.insert(key, before.clone());
            }
        }
        Some(slots)
    }
}
