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

    /// Returns the first entry at or after `from` whose id is known and cannot have been replaced.
    pub(crate) fn anchor(&self, from: Index) -> Option<EntryId> {
        self.certain_ranges(from).find_map(|range| range.status.id(range.first))
    }

    /// Returns the id of the last entry, if that entry is missing and a later State records its id.
    pub(crate) fn missing_last_id(&self) -> Option<EntryId> {
        let last = self.state.last?;
        let is_missing = self.range_at(last.index)?.status == EntryStatus::Missing;
        (is_missing && !self.is_end_lost && !self.may_be_replaced(last.index)).then_some(last)
    }

    /// Applies a snapshot and trims the entries that it covers.
    pub(crate) fn accept_snapshot(&mut self, mark: SnapshotMark) {
        self.accept_entry(KnownId::Covered(mark.id));
        let trim = Change::Trim(mark.id.index.saturating_add(1), Some(mark.id));
        self.edit(&[trim, Change::Mark(mark)]);
    }

    /// Truncates the log at the index of `id` if it contradicts that entry. This is safe because a
    /// peer supplies a conflicting entry only if that is committed.
    pub(crate) fn accept_entry(&mut self, id: KnownId) {
        let index = id.id().index;
        let next = self.anchor(index).map(KnownId::Stored);
        if self.tags().continuation(id, next) == Continuation::Contradicted {
            self.accept_truncation(index);
        }
    }

    /// Drops all entries from `from` on. This is not a loss: the cluster committed other entries
    /// there.
    pub(crate) fn accept_truncation(&mut self, from: Index) {
        self.edit(&[Change::Truncate(from.max(self.state.first))]);
    }
}
