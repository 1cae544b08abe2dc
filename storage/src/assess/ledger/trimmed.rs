//! Remembers the trimmed entries that the replayed segments still hold. They can rebuild the state
//! of a lost snapshot.

use super::{EntryRange, Ledger};
use crate::entry::{EntryId, Index};

/// Consecutive entries that were trimmed.
#[derive(Clone, Debug, Default)]
pub(super) struct TrimmedEntries {
    /// The id of the entry before them, if it is known.
    prev: Option<EntryId>,
    ranges: Vec<EntryRange>,
}

impl Ledger {
    /// Returns the ledger as it would be without its trims. Returns `None` if a batch is lost,
    /// because that may have replaced the trimmed entries.
    pub(crate) fn untrimmed(&self) -> Option<Self> {
        if self.commit_before_gap.is_some() || !self.follows_trimmed() {
            return None;
        }
        let mut ledger = self.clone();
        let TrimmedEntries { prev, ranges } = std::mem::take(&mut ledger.trimmed);
        ledger.state.last = ledger.state.last_id();
        ledger.state.first = ranges.first()?.first;
        ledger.state.prev = prev;
        ledger.ranges.splice(..0, ranges);
        ledger.assert_coverage();
        Some(ledger)
    }

    /// Records the entries before `to`, which the caller is about to trim.
    pub(super) fn remember_trimmed(&mut self, to: Index) {
        if !self.follows_trimmed() {
            self.forget_trimmed();
            self.trimmed.prev = self.state.prev;
        }
        for range in self.ranges.iter().take_while(|range| range.first < to) {
            let last = range.last.min(to - 1);
            match self.trimmed.ranges.last_mut() {
                // Frequent trims must not cost a range each.
                Some(older) if older.is_intact() && older.status == range.status => {
                    older.last = last;
                }
                _ => self.trimmed.ranges.push(range.part(range.first, last)),
            }
        }
    }

    pub(super) fn forget_trimmed(&mut self) {
        self.trimmed.ranges.clear();
    }

    /// Returns whether the log continues the remembered entries. After a reset it may not, and
    /// without terms nothing shows that it does.
    fn follows_trimmed(&self) -> bool {
        let last = self.trimmed.ranges.last().and_then(|range| range.status.id(range.last));
        last == self.state.prev
            && last.is_some_and(|id| id.term > 0 && id.index + 1 == self.state.first)
    }
}
