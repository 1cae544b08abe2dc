//! Chooses the snapshot that a repaired or truncated log marks.
//!
//! The marked snapshot is replaced if its file is corrupt, or if it covers entries that the
//! operator asked to drop: the state machine would otherwise start from the later state.
//!
//! A truncation then moves it to `quarantine/`, and marks the newest older snapshot from which the
//! log can be replayed. A log that was never trimmed needs no snapshot.

use super::{LogPlan, LogPlanner, Planned};
use crate::{
    batch::{SnapshotMark, state::LogState},
    clients::openraft::OpenraftSlots,
    entry::{EntryId, Index},
    error::Result,
    inspect::SnapshotReport,
    layout::SnapshotName,
    repair::{Refusal, Step, replica::MergedEntries},
    snapshot::continuity::{Base, Continuation::Contradicted, KnownId, is_past_log},
};

impl LogPlanner<'_> {
    /// Updates the mark in `plan`, and lists the snapshots to fetch and to remove.
    pub(super) fn choose_snapshot(&self, plan: &mut LogPlan) -> Result<()> {
        self.choose_mark(plan)?;
        let LogState { next, mark, .. } = plan.state;
        for file in self.snapshots() {
            let is_dropped = self.is_truncated(file.id) || is_past_log(file.id.index, next, mark);
            if file.sound && !is_dropped {
                plan.usable_snapshots.push(file.clone());
            } else {
                plan.unusable_snapshots.push(file.name.clone());
            }
        }
        Ok(())
    }

    /// Updates the mark in `plan`, and adds the step that changes the snapshot, if any.
    fn choose_mark(&self, plan: &mut LogPlan) -> Result<()> {
        if let Some(id) = self.find_lost_mark(plan) {
            if id.index < plan.state.first && plan.state.mark.is_none() {
                plan.state.prev.get_or_insert(id);
            }
            return self.mark(plan, Some(id));
        }
        let Some(mark) = plan.state.mark else { return Ok(()) };
        if !self.is_truncated(mark.id) {
            let name = SnapshotName::new(plan.number, mark.id).file_name();
            if self.snapshots().any(|file| file.sound && file.name == name) {
                return Ok(());
            }
            if let Some(theirs) = self.theirs
                && let Some(reader) = theirs.intact_snapshot(mark.id)?
            {
                plan.snapshot_step = Some(Step::FetchSnapshot(mark.id, reader.len()));
                return Ok(());
            }
        }
        let mut bases = self.bases(plan.state.first).into_iter().map(Base::id);
        if let Some(older) = bases.find(|id| !id.is_some_and(|id| self.is_truncated(id))) {
            return self.mark(plan, older);
        }
        // A lost batch may have marked a newer snapshot, which released the file of this one.
        let mut newer = self.replayable_snapshots(plan.state.first);
        if let Some(id) = newer.find(|&id| id.index < plan.state.next && self.continues(id)) {
            return self.mark(plan, Some(id));
        }
        if plan.has_snapshot_gap() && plan.trims_without_snapshot {
            // The log could not be replayed from the lost snapshot either.
            return self.mark(plan, None);
        }
        plan.hopeless = Some(format!(
            "the snapshot of entry {} is lost and the entries it covers were trimmed, \
             so the state machine cannot be rebuilt; only a replica or a backup can help",
            mark.id.index
        ));
        Ok(())
    }

    /// Returns the snapshot to mark if no marked one covers the trimmed entries, and the damage may
    /// have destroyed its mark. This is the oldest snapshot from which the log can be replayed.
    /// Without terms, the caller must still check the later entries ([`Self::confirm_new_mark`]).
    fn find_lost_mark(&self, plan: &LogPlan) -> Option<EntryId> {
        let LogState { first, next, prev, mark, .. } = &plan.state;
        let log = self.ours.log;
        let mut oldest_first = self.replayable_snapshots(*first);
        if mark.is_none() && prev.is_none() {
            // The mark was lost with the only State, so only the first entry can contradict a file.
            let source = plan.sources.first().and_then(|source| self.log_of(source));
            let entry = log.ledger.id(*first).or_else(|| source?.log.ledger.id(*first));
            let verdict = |id| {
                log.ledger.tags().continuation(KnownId::Covered(id), entry.map(KnownId::Stored))
            };
            return oldest_first.find(|&id| id.index < *first && verdict(id) != Contradicted);
        }
        let may_be_lost = log.slots_doubtful && (mark.is_none() || plan.has_snapshot_gap());
        oldest_first.find(|id| id.index < *next && (may_be_lost || log.is_gap_closed_by(*id)))
    }

    /// Returns the mark of a snapshot past the end of `plan` that a lost batch may have marked.
    pub(super) fn find_lost_install(&self, plan: &LogPlan) -> Result<Option<SnapshotMark>> {
        // A node that repairs from its peers gets a later snapshot from its leader.
        let files = self.intact_snapshots().filter(|_| self.peer_slots.is_none());
        let confirmed = files.filter(|&id| {
            is_past_log(id.index, plan.certain_end(), plan.state.mark) && self.continues(id)
        });
        confirmed.last().map(|id| Ok(self.ours.open_snapshot(id)?.mark())).transpose()
    }

    /// Returns `own`, unless it marks a newer local snapshot that the log may contradict. Such a
    /// file may never have been installed, and then the later entries are a deposed leader's.
    pub(super) fn confirm_new_mark(&self, own: LogPlan) -> Planned {
        let ours = self.ours.log;
        let marked = ours.ledger.state.mark.map(|mark| mark.id.index);
        let is_unconfirmed =
            |mark: &SnapshotMark| marked < Some(mark.id.index) && ours.may_contradict(mark.id);
        let Some(mark) = own.state.mark.filter(is_unconfirmed) else { return Ok(own) };
        // A replica that has not committed that far may have followed the same deposed leader.
        match self.offline_replica().filter(|it| it.log.has_committed_or_marked(mark.id.index)) {
            Some(theirs) if self.pair(theirs).is_shown_to_continue(mark.id)? => Ok(own),
            Some(theirs) => self.plan_replacing(mark, theirs),
            None => self.plan_snapshot_alone(mark),
        }
    }

    /// Returns `own`, unless it cannot rebuild the state of a snapshot whose mark may be lost, and
    /// no other log can help. The later entries are dropped unless they are shown to continue that
    /// snapshot.
    pub(super) fn offer_local_snapshot(&self, own: LogPlan) -> Planned {
        let ours = self.ours.log;
        let has_other_log = self.theirs.is_some() || self.peer_slots.is_some();
        let may_lack_mark = self.is_cut_short() || ours.slots_doubtful;
        if has_other_log || !may_lack_mark || self.repair_options.is_manual_edit() {
            return Ok(own);
        }
        let is_better = |id: &EntryId| {
            let LogState { first, next, mark, maybe_lost, .. } = own.state;
            // A snapshot is certain, unlike the entries of a log that was cut back to the same end.
            let is_in_doubt = id.term == 0 && maybe_lost.is_some_and(|from| from < next);
            let is_other = id.term > 0 && ours.ledger.entry_of(*id).is_none();
            let end = if is_other { own.certain_end() } else { next - u64::from(is_in_doubt) };
            let rebuilt_end = if own.lacks_base() { first } else { end };
            // The lost end may have replaced surviving entries with those of a later leader.
            let may_be_cut_off = self.is_cut_short() && id.term > ours.ledger.state.last_term();
            is_past_log(id.index, rebuilt_end, mark)
                && (may_be_cut_off || ours.ledger.may_have_held(*id))
        };
        let Some(id) = self.intact_snapshots().filter(is_better).last() else { return Ok(own) };
        let mark = self.ours.open_snapshot(id)?.mark();
        if !self.continues(id) {
            return self.plan_snapshot_alone(mark);
        }
        Ok(self.plan_after_snapshot(ours.clone(), mark, |it| it.plan())?.with_new_mark(Some(mark)))
    }

    /// Plans an empty log after the local snapshot `mark`, and reports the later entries as lost.
    fn plan_snapshot_alone(&self, mark: SnapshotMark) -> Planned {
        let ours = self.ours.log;
        self.plan_after_snapshot(ours.clone(), mark, |planner| {
            let plan = planner.plan_up_to(ours.ledger.state.next, MergedEntries::default())?;
            planner.assert_invariants(&plan);
            Ok(plan.with_new_mark(Some(mark)))
        })
    }

    /// Returns whether the local entries after the snapshot `id` are shown to continue it. A file
    /// holds committed state, but it can exist without ever having been installed.
    fn continues(&self, id: EntryId) -> bool {
        let log = self.ours.log;
        let next = log.ledger.anchor(id.index).map(KnownId::Stored);
        let is_in_replica = |id: KnownId| {
            id.id().term > 0 && self.theirs.and_then(|it| it.log.ledger.has_entry(id)) == Some(true)
        };
        let is_shown_locally = log.is_shown_to_continue(id) || log.has_committed(id.index);
        // Unless a batch is lost, the log itself shows that it never marked the file.
        let is_cut_short = self.is_cut_short();
        let may_be_marked =
            is_cut_short || log.slots_doubtful || log.indexed_loss_in.is_some() || !log.has_state();
        let state = &log.ledger.state;
        let may_be_cut_off = is_cut_short && id.index >= state.next && id.term >= state.last_term();
        (may_be_cut_off || log.ledger.may_have_held(id))
            && !self.is_truncated(id)
            && (may_be_marked && is_shown_locally
                || is_in_replica(KnownId::Covered(id)) && next.is_none_or(is_in_replica))
    }

    /// Returns whether the plan must make up for a shortened segment, which leaves no gap in the
    /// ledger. A trim or truncation changes only what the operator has asked for.
    pub(super) fn is_cut_short(&self) -> bool {
        let is_recorded = self.report.log_with_lost_end(self.ours.log.number).is_some();
        (self.is_truncated || is_recorded) && !self.repair_options.is_manual_edit()
    }

    /// Makes `id` the current snapshot, or clears the mark if it is `None`.
    fn mark(&self, plan: &mut LogPlan, id: Option<EntryId>) -> Result<()> {
        let reader = id.map(|id| self.ours.open_snapshot(id)).transpose()?;
        plan.state.mark = reader.map(|reader| reader.mark());
        plan.snapshot_step = Some(Step::FallBack(id));
        Ok(())
    }

    /// Refuses to truncate after `last` if the state as of that entry cannot be rebuilt.
    pub(super) fn check_reachable(&self, last: Index) -> Result<(), Refusal> {
        let state = &self.ours.log.ledger.state;
        let first = self.repair_options.keep_from.unwrap_or(0).max(state.first);
        let oldest = self.bases(first).pop().map(Base::id);
        let snapshot = state.mark.and_then(|mark| oldest.unwrap_or(Some(mark.id)));
        let earliest = snapshot.map_or(state.first.saturating_sub(1), |id| id.index);
        if last >= earliest {
            return Ok(());
        }
        Err(Refusal::Hopeless(format!(
            "cannot truncate after entry {last}: the log starts at entry {first}, and no snapshot \
             can rebuild the state as of entry {last}; the earliest reachable index is {earliest}; \
             to go further back, restore an older backup"
        )))
    }

    /// Returns whether the operator asked to drop the entry `id`.
    fn is_truncated(&self, id: EntryId) -> bool {
        self.repair_options.keep_to.is_some_and(|last| id.index > last)
    }

    /// The group's snapshot files, oldest first.
    fn snapshots(&self) -> impl Iterator<Item = &SnapshotReport> {
        self.report.snapshots_of(self.ours.log.number)
    }

    /// The intact snapshots, oldest first.
    fn intact_snapshots(&self) -> impl Iterator<Item = EntryId> {
        let ids = self.snapshots().filter(|file| file.sound).map(|file| file.id);
        ids.filter(|id| *id != OpenraftSlots::STAGED_SNAPSHOT)
    }

    /// The states from which a log that starts at `first` can be replayed, newest first.
    fn bases(&self, first: Index) -> Vec<Base> {
        self.ours.log.ledger.start(first).bases(&self.intact_snapshots().collect::<Vec<_>>())
    }

    /// The intact snapshots that a log that starts at `first` follows, even if they are unmarked.
    fn replayable_snapshots(&self, first: Index) -> impl Iterator<Item = EntryId> {
        let ledger = &self.ours.log.ledger;
        let start = ledger.start(first);
        // Unlike a base, an unmarked file may meet a deposed leader's entry.
        let is_other = |id: EntryId| ledger.has_entry(KnownId::Covered(id)) == Some(false);
        self.intact_snapshots().filter(move |id| start.follows(*id) && !is_other(*id))
    }
}
