//! Plans the trim that a request names. It precedes all other planning, so damage among the trimmed
//! entries costs no later one.

use super::{LogPlan, LogPlanner, not_in_log};
use crate::{
    assess::ledger::accept::anchor,
    batch::state::LogState,
    entry::{EntryId, Index},
    repair::{Refusal, RepairError},
    snapshot::continuity::{KnownId, leaves_gap},
};

impl LogPlanner<'_> {
    /// Like [`Self::plan_with_trim`], without the entries that the request drops at the start.
    pub(super) fn plan_requested(&self) -> Result<LogPlan, RepairError> {
        let old = self.ours.log.ledger.state.first;
        let Some(first) = self.repair_options.keep_from.filter(|first| *first != old) else {
            return self.plan_with_trim();
        };
        let mut log = self.ours.log.clone();
        log.ledger.repeat_trim(first, Some(self.last_trimmed(first)?));
        let plan = self.with_log(&log).plan_with_trim()?;
        Ok(LogPlan { trimmed: Some(self.loss(old, Some(plan.state.first - 1))), ..plan })
    }

    /// Returns the lowest index to which a trim would leave only usable entries, if one is allowed.
    pub(in crate::repair::plan) fn first_after_damage(&self) -> Option<Index> {
        let ledger = &self.ours.log.ledger;
        let last = ledger.certain_ranges(0).filter(|range| !range.is_intact()).last()?.last;
        let is_possible = !ledger.is_end_lost && !self.report.is_raft_node();
        (last + 1..=last.saturating_add(2)).find(|&it| is_possible && self.last_trimmed(it).is_ok())
    }

    /// Returns whether the application trims entries that its marked snapshot does not cover.
    pub(super) fn trims_without_snapshot(&self) -> bool {
        self.ours.log.trims_past_snapshots() && !self.report.is_raft_node()
    }

    /// Returns the id of the entry before `from`, if the log may be trimmed that far.
    fn last_trimmed(&self, from: Index) -> Result<EntryId, Refusal> {
        let ledger = &self.ours.log.ledger;
        let LogState { first, next, mark, .. } = ledger.state;
        if from <= first || from > next {
            return Err(not_in_log(from, first, next));
        }
        // The cut-off end of the log may have trimmed the first entries, and released their segment.
        let is_start_gone = self.is_truncated && ledger.first_unusable() == first && first < next;
        let needed = mark.filter(|it| leaves_gap(it.id, from) && !self.trims_without_snapshot());
        let needed = needed.filter(|_| !is_start_gone || self.report.is_raft_node());
        if let Some(last) = needed.map(|mark| mark.id.index) {
            return Err(Refusal::Hopeless(format!(
                "the newest snapshot ends with entry {last}: later entries are still needed"
            )));
        }
        let last = from - 1;
        let termless = ledger.id(last).or(anchor(ledger, from)).filter(|id| id.term == 0);
        let known = ledger.known_id(last).map(KnownId::id);
        known.or(termless.map(|_| EntryId::new(last, 0))).ok_or_else(|| {
            Refusal::Hopeless(format!("the term of entry {last} is lost: trim further, or repair"))
        })
    }
}
