//! Applies the rewrites of reclamation to a ledger.

use super::{EntryLocation, EntryRange, Ledger, Origin, SuspectRange};
use crate::{
    batch::{change::AppendedRun, state::LogState},
    layout::SegmentId,
};

impl Ledger {
    /// Records that entries were rewritten to a new location, which supersedes the old one.
    pub(crate) fn record_rewrite(&mut self, run: &AppendedRun, segment: SegmentId, offset: u64) {
        self.extend_to_cover(run);
        let LogState { first, next, .. } = self.state;
        let from = run.first.index.max(first);
        let to = run.last().index.min(next.saturating_sub(1));
        if from <= to && first < next {
            self.start_new_range = true;
            let location = EntryLocation { segment, offset, origin: Origin::Rewrite };
            self.put(EntryRange::stored(run, location).part(from, to));
        }
        self.assert_bounds();
    }

    /// Widens the log's index range to include the rewritten entries `run`, at each end that is only
    /// inferred. Only live entries are rewritten, so the log must have held `run`.
    fn extend_to_cover(&mut self, run: &AppendedRun) {
        let from = run.first.index;
        let last = run.last();
        if self.start_unknown {
            self.reset_as_lost(from);
        }
        if self.state.prev.is_none() {
            self.lower_start_to(from);
        }
        if self.is_end_lost && last.index >= self.state.next {
            self.move_end_to(last.index.saturating_add(1));
            self.state.last = Some(last);
        }
    }

    /// Records that `run` was rewritten after a gap. Only live entries are rewritten, so the lost
    /// batches did not replace these entries. A suspect range that starts within `run` therefore
    /// now starts after it.
    pub(crate) fn confirm_rewritten(&mut self, run: &AppendedRun) {
        let rewritten = run.first.index..=run.last().index;
        for suspect in self.suspects.iter_mut().filter(|suspect| rewritten.contains(&suspect.low)) {
            suspect.low = rewritten.end() + 1;
        }
        self.prune_suspects();
    }

    /// Makes `run` suspect unless the ledger confirms its ids. Call it before recording a rewrite
    /// of a corrupt group, whose index may point to entries that a lost batch replaced.
    pub(crate) fn distrust_moved(&mut self, run: &AppendedRun) {
        let last = run.last();
        // By Log Matching, the last entry confirms the whole run.
        if self.certain_id(last.index) == Some(last) {
            return;
        }
        self.extend_to_cover(run);
        let low = run.first.index;
        let high = last.index.saturating_add(1);
        // Each leader needs its own range, because these leaders may come from different histories.
        let before = low.checked_sub(1).and_then(|index| self.id(index));
        let continues_leader = before.is_some_and(|id| self.have_same_leader(id, last));
        match self.suspects.last_mut() {
            Some(suspect) if continues_leader && suspect.high == low => suspect.high = high,
            _ => self.suspects.push(SuspectRange { low, high, ..SuspectRange::default() }),
        }
        self.prune_suspects();
    }
}
