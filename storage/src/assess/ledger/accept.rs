//! Applies committed data from outside the damaged log, such as a snapshot, to a ledger.

use super::{EntryStatus, Ledger};
use crate::{
    batch::{SnapshotMark, change::Change},
    entry::{EntryId, Index},
    snapshot::continuity::{Continuation, KnownId},
};

impl Ledger {
    /// Applies changes that no batch holds. They must not append or refill entries.
    pub(crate) fn edit(&mut self, changes: &[Change]) {
        let is_consistent = self.replay(changes, 0, 0);
        debug_assert!(is_consistent, "only an append or a refill can contradict a ledger");
    }
}

/// Returns the first entry at or after `from` whose id is known and cannot have been replaced.
pub(crate) fn anchor(ours: &Ledger, from: Index) -> Option<EntryId> {
    ours.certain_ranges(from).find_map(|range| range.status.id(range.first))
}

/// Returns the id of the last entry, if that entry is missing and a later State records its id.
pub(crate) fn missing_last_id(ours: &Ledger) -> Option<EntryId> {
    let last = ours.state.last?;
    let is_missing = ours.range_at(last.index)?.status == EntryStatus::Missing;
    (is_missing && !ours.is_end_lost && !ours.may_be_replaced(last.index)).then_some(last)
}

/// Applies a snapshot and trims the entries that it covers.
pub(crate) fn accept_snapshot(ours: &mut Ledger, mark: SnapshotMark) {
    accept_entry(ours, KnownId::Covered(mark.id));
    let trim = Change::Trim(mark.id.index.saturating_add(1), Some(mark.id));
    ours.edit(&[trim, Change::Mark(mark)]);
}

/// Truncates `ours` at the index of `id` if it contradicts that entry. This is safe because a peer
/// supplies a conflicting entry only if that is committed.
pub(crate) fn accept_entry(ours: &mut Ledger, id: KnownId) {
    let index = id.id().index;
    let next = anchor(ours, index).map(KnownId::Stored);
    if ours.tags().continuation(id, next) == Continuation::Contradicted {
        truncate(ours, index);
    }
}

/// Drops all entries from `from` on. This is not a loss: the cluster committed other entries there.
pub(crate) fn truncate(ours: &mut Ledger, from: Index) {
    ours.edit(&[Change::Truncate(from.max(ours.state.first))]);
}
