//! Plans the trim that a request names. It precedes all other planning, so damage among the trimmed
//! entries costs no later one.

use super::{LogPlan, LogPlanner, Planned, not_in_log};
use crate::{
    assess::ledger::EntryStatus,
    batch::state::LogState,
    entry::{EntryId, Index},
    repair::Refusal,
    snapshot::continuity::{KnownId, leaves_gap},
};

impl LogPlanner<'_> {
    /// Like [`Self::plan_with_trim`], without the entries that the request drops at the start.
    pub(super) fn plan_requested(&self) -> Planned {
        let old = self.ours.log.ledger.state.first;
        let Some(first) = self.repair_options.keep_from.filter(|first| *first != old) else {
            return self.plan_from_start();
        };
        let mut log = self.ours.log.clone();
        log.ledger.repeat_trim(first, Some(self.last_trimmed(first)?));
        let plan = self.with_log(&log).plan_with_trim()?;
        Ok(LogPlan { trimmed: Some(self.loss(old, Some(plan.state.first - 1))), ..plan })
    }

    /// Like [`Self::plan_with_trim`], but from entry 0 if the replica has that, and the local log may
    /// have lost it together with its reset. The same damage may have destroyed the client's mark.
    fn plan_from_start(&self) -> Planned {
        let ours = &self.ours.log.ledger;
        let may_lack_it = ours.may_lack_reset && ours.state.first == 1 && ours.state.prev.is_none();
        if !may_lack_it || !self.theirs.is_some_and(|it| it.log.ledger.is_usable(0)) {
            return self.plan_with_trim();
        }
        let mut log = self.ours.log.clone();
        log.ledger.lower_start_to(0);
        self.with_log(&log).plan_with_trim()
    }

    /// Returns the lowest index to which a trim would remove the first entries that are gone, or else
    /// all damage, if such a trim is allowed.
    pub(in crate::repair::plan) fn first_after_damage(&self) -> Option<Index> {
        let ledger = &self.ours.log.ledger;
        let damaged = ledger.certain_ranges(0).filter(|range| !range.is_intact());
        let last_damaged = damaged.last().map(|it| it.last).filter(|_| !ledger.is_end_lost);
        let last = self.last_released().or(last_damaged)?;
        let is_possible = |first| !self.report.is_raft_node() && self.last_trimmed(first).is_ok();
        (last + 1..=last.saturating_add(2)).find(|&first| is_possible(first))
    }

    /// Returns the last of the first entries, if a lost batch may have trimmed them and released
    /// their segment.
    fn last_released(&self) -> Option<Index> {
        let ledger = &self.ours.log.ledger;
        let ranges = ledger.parts(ledger.state.first..ledger.state.next);
        let gone = ranges.take_while(|range| range.status == EntryStatus::Missing).last()?;
        (self.is_truncated || ledger.is_end_lost || self.ours.log.slots_doubtful)
            .then_some(gone.last)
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
        let may_be_trimmed = self.last_released().is_some() && !self.report.is_raft_node();
        let needed = mark.filter(|_| !may_be_trimmed && !self.trims_without_snapshot());
        if let Some(last) = needed.filter(|it| leaves_gap(it.id, from)).map(|it| it.id.index) {
            return Err(Refusal::Hopeless(format!(
                "the newest snapshot ends with entry {last}: later entries are still needed"
            )));
        }
        let last = from - 1;
        let termless = ledger.id(last).or(ledger.anchor(from)).filter(|id| id.term == 0);
        let known = ledger.known_id(last).map(KnownId::id);
        known.or(termless.map(|_| EntryId::new(last, 0))).ok_or_else(|| {
            Refusal::Hopeless(format!("the term of entry {last} is lost: trim further, or repair"))
        })
    }
}
