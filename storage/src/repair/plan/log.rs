//! Plans the new contents of one group's log: the entries to keep and to fetch, the state, and the
//! snapshot. The rules are the same for a single log and for each group of a multi-group store.

mod companion;
mod fallback;
mod rewind;
mod snapshot;
mod strategies;
mod trim;
mod without_snapshot;

use std::borrow::Cow;

use bytes::Bytes;

use self::strategies::Scope;
use crate::{
    assess::{AssessedLog, ledger::Ledger},
    batch::{Class, Slot, SnapshotMark, groups::GroupNumber, state::LogState},
    clients::records_stale_slots,
    entry::{EntryId, Index},
    error::Result,
    hard_state::data_loss::DataLoss,
    inspect::{SnapshotReport, VerifyReport},
    layout::SnapshotName,
    repair::{
        Loss, Refusal, RepairError, RepairOptions, Step,
        peer_entries::accept,
        replica::{MergedEntries, Source},
        salvage::{LogPair, LogSource},
    },
    snapshot::continuity::leaves_gap,
};

/// The result of a strategy.
type Planned<T = LogPlan> = Result<T, RepairError>;

/// The planned contents of one log. For the undocumented fields, see the fields of the same name in
/// [`Plan`](crate::repair::Plan).
#[derive(Clone, Debug, Default)]
pub(crate) struct LogPlan {
    pub(crate) number: GroupNumber,
    /// The group's number in the new segment. A recovered group becomes group 0.
    pub(crate) new_number: GroupNumber,
    pub(crate) key: Option<u64>,
    /// The number of the replica's group with the same key.
    pub(crate) replica_number: Option<GroupNumber>,
    /// See [`MergedEntries::confirmed_suspect`].
    pub(crate) confirmed_suspect: Option<EntryId>,
    /// The state after the repair.
    pub(crate) state: LogState,
    /// The index of the first entry to write. Earlier entries stay in older segments.
    pub(crate) write_from: Index,
    /// The entries to write, in order.
    pub(crate) sources: Vec<Source>,
    /// The entries that no source has, and that get an empty payload; see `companion`.
    pub(crate) emptied_count: u64,
    /// One past the last of those, or 0.
    pub(crate) emptied_end: Index,
    /// The snapshot files that the log keeps.
    pub(crate) usable_snapshots: Vec<SnapshotReport>,
    /// The snapshot files that are corrupt or cover dropped entries.
    pub(crate) unusable_snapshots: Vec<String>,
    /// The step that returns to the log before a lost batch, if any.
    pub(super) rewind_step: Option<Step>,
    /// The step that changes the snapshot, if any.
    pub(crate) snapshot_step: Option<Step>,
    pub(crate) loss: Option<Loss>,
    pub(crate) trimmed: Option<Loss>,
    pub(crate) unproven: Option<Index>,
    pub(crate) differing_entries: u64,
    pub(crate) vows_doubtful: bool,
    pub(crate) slots_doubtful: bool,
    /// See [`GroupPlan::replaced_from`](crate::repair::GroupPlan::replaced_from).
    pub(crate) replaced_from: Option<Index>,
    /// The log or the replica shows that the application trims entries that no snapshot covers.
    pub(super) trims_without_snapshot: bool,
    pub(crate) hopeless: Option<String>,
}

impl LogPlan {
    /// Returns the steps that concern only this log.
    pub(super) fn steps(&self) -> impl Iterator<Item = Step> {
        let runs = self.sources.chunk_by(|a, b| a.theirs == b.theirs).filter(|run| run[0].theirs);
        let fetches = runs.map(|run| Step::Fetch(run[0].first, run[run.len() - 1].last));
        let changes = self.rewind_step.iter().chain(&self.snapshot_step).cloned();
        self.key.map(Step::RebuildGroup).into_iter().chain(changes).chain(fetches)
    }

    /// Returns the first and last index of the entries to write.
    pub(crate) fn written(&self) -> Option<(Index, Index)> {
        Some((self.sources.first()?.first, self.sources.last()?.last))
    }

    /// Returns one past the last index of the repaired log.
    pub(crate) fn end(&self) -> Index {
        self.sources.last().map_or(self.write_from, |source| source.last + 1).max(self.emptied_end)
    }

    /// Like `state.next`, without the entries that a lost batch may have replaced.
    const fn certain_end(&self) -> Index {
        if let Some(Step::Rewind(first, ..)) = self.rewind_step { first } else { self.state.next }
    }

    /// Returns whether entries are missing between the marked snapshot and the log.
    pub(super) fn has_snapshot_gap(&self) -> bool {
        self.state.mark.is_some_and(|mark| leaves_gap(mark.id, self.state.first))
    }

    /// Returns whether no state remains from which the log could be replayed.
    pub(super) fn lacks_base(&self) -> bool {
        let is_uncovered = self.has_snapshot_gap() && !self.trims_without_snapshot;
        self.hopeless.is_some() || is_uncovered || self.trims_uncovered()
    }

    /// Returns whether the plan drops entries at the start that the snapshot does not cover.
    pub(super) fn trims_uncovered(&self) -> bool {
        self.trimmed.is_some() && (self.state.mark.is_none() || self.has_snapshot_gap())
    }

    /// Completes a plan whose ledger was edited to have the new `mark`: adds the step that sets it,
    /// and commits the entries that it covers.
    fn with_new_mark(mut self, mark: Option<SnapshotMark>) -> Self {
        self.snapshot_step.get_or_insert(Step::FallBack(mark.map(|mark| mark.id)));
        let commit = &mut self.state.hard_state.commit;
        *commit = mark.map_or(0, |mark| mark.id.index).max(*commit);
        self
    }

    /// Returns the snapshot to copy from the replica, and its payload length.
    pub(crate) const fn fetched_snapshot(&self) -> Option<(EntryId, u64)> {
        let Some(Step::FetchSnapshot(id, len)) = self.snapshot_step else { return None };
        Some((id, len))
    }

    /// Returns the snapshot files to remove. A snapshot fetched from the replica takes the name of
    /// the corrupt file that it replaces, so the file with that name is not removed.
    pub(super) fn removed_snapshots(&self) -> impl Iterator<Item = String> {
        let fetched = self.fetched_snapshot().map(|(id, _)| SnapshotName::new(self.number, id));
        let names = self.unusable_snapshots.iter();
        names.filter(move |name| SnapshotName::parse(name) != fetched).cloned()
    }
}

/// The inputs from which a [`LogPlan`] is made.
pub(super) struct LogPlanner<'a> {
    pub(super) ours: LogSource<'a>,
    /// The same group in the replica, if there is one.
    pub(super) theirs: Option<LogSource<'a>>,
    pub(super) repair_options: RepairOptions<'a>,
    pub(super) report: &'a VerifyReport,
    /// The newest segment was truncated externally.
    pub(super) is_truncated: bool,
    /// See [`RepairRequest::peer_slots`](crate::repair::RepairRequest::peer_slots).
    pub(super) peer_slots: Option<&'a [(u64, Bytes)]>,
}

impl LogPlanner<'_> {
    /// Plans the log that the request selects, which may lose entries at both ends.
    ///
    /// # Errors
    /// `Refused` if the replica conflicts with the log, or a trim or truncation is invalid; `Io`.
    pub(super) fn plan_selected(&self) -> Planned {
        let mut plan = match self.plan_requested() {
            Ok(own) => self.improve(Scope::Selected, own)?,
            refused => self.resolve(Scope::Selected, refused)?,
        };
        self.name_dropped(&mut plan);
        // A trim that the caller requests loses nothing that the application needs.
        let is_start_lost = plan.lacks_base() && self.repair_options.keep_from.is_none();
        if plan.loss.is_some() || is_start_lost {
            plan.state.record_loss(DataLoss::SyncedData);
        }
        self.keep_companion(plan)
    }

    /// Plans another group. The caller must reject a plan that loses data.
    ///
    /// # Errors
    /// As [`Self::plan_selected`].
    pub(super) fn plan_unselected(&self) -> Planned {
        let mut plan = self.resolve(Scope::Unselected, self.plan_improved())?;
        self.name_dropped(&mut plan);
        Ok(plan)
    }

    /// Names the usable local entries that `plan` does not keep, because they do not continue its
    /// snapshot. No strategy can then shorten a log without the caller's consent.
    fn name_dropped(&self, plan: &mut LogPlan) {
        let ledger = &self.ours.log.ledger;
        let first_usable = |from| ledger.certain_ranges(from).find(|range| range.is_intact());
        let mut dropped = first_usable(plan.state.next).map(|range| range.first);
        // A node that repairs itself drops only what its peers have replaced.
        if dropped.is_some() && plan.replaced_from.is_none() && self.peer_slots.is_none() {
            self.report_shortened(plan);
            dropped = None;
        }
        let mut copies = plan.sources.iter().filter(|source| source.theirs);
        let replaced = copies
            .find_map(|it| first_usable(it.first).map(|own| own.first).filter(|at| *at <= it.last));
        plan.replaced_from = [plan.replaced_from, replaced, dropped].into_iter().flatten().min();
    }

    /// Reports the local entries after the end of `plan` as lost.
    fn report_shortened(&self, plan: &mut LogPlan) {
        let Ledger { state: old, is_end_lost, .. } = &self.ours.log.ledger;
        let next = plan.state.next;
        if next < old.next {
            // The commit index may show that the log had further entries.
            let last = plan.loss.map_or(Some(0), |loss| loss.last).filter(|_| !is_end_lost);
            plan.loss = Some(self.loss(next, last.map(|last| last.max(old.next - 1))));
            plan.state.maybe_lost = plan.state.maybe_lost.into_iter().chain([next]).min();
        }
    }

    /// Plans with every strategy that needs no consent to a loss.
    fn plan_improved(&self) -> Planned {
        self.improve(Scope::Any, self.plan_with_trim()?)
    }

    fn plan(&self) -> Planned {
        self.confirm_new_mark(self.resolve(Scope::Any, self.plan_direct())?)
    }

    /// Returns a planner for an edited copy of the salvaged local log.
    const fn with_log<'b>(&'b self, log: &'b AssessedLog) -> LogPlanner<'b> {
        LogPlanner { ours: LogSource { log, ..self.ours }, ..*self }
    }

    const fn pair<'b>(&'b self, replica: LogSource<'b>) -> LogPair<'b> {
        LogPair { local: self.ours, replica }
    }

    /// Keeps the usable local entries, and copies the others from the replica.
    fn plan_direct(&self) -> Planned {
        let mut log = Cow::Borrowed(self.ours.log);
        // In a repair from peers, the replica holds the entries that the node has staged.
        let staged = self.theirs.filter(|_| self.peer_slots.is_some()).map(|it| &it.log.ledger);
        if let Some(staged) = staged {
            accept(&mut log.to_mut().ledger, staged);
        }
        let start = self.theirs.map(|it| (it.log.ledger.state.first, it.log.ledger.state.prev));
        if start == Some((1, None)) && log.ledger.lacks_entry_zero() {
            // The replica shows that this log has never had an entry 0.
            log.to_mut().ledger.raise_start_to(1);
        }
        let rewind_step = self.rewind(&mut log);
        let Ledger { state, is_end_lost, .. } = &log.ledger;
        let committed_end = if *is_end_lost { 0 } else { state.first_uncommitted() };
        let mut end = state.next.max(staged.map_or(committed_end, |staged| staged.state.next));
        let mut merged = self.with_log(&log).merge(end)?;
        if let Some(Step::Rewind(first, last, _)) = rewind_step {
            (merged.unproven, merged.end) = (Some(first), last + 1);
        }
        let confirmed_suspect = merged.confirmed_suspect;
        if let Some(id) = confirmed_suspect {
            log.to_mut().ledger.confirm_through(id);
            merged = self.with_log(&log).merge(end)?;
        }
        let replaced_from = self.find_lost_truncation(&log.ledger, &merged);
        if replaced_from.is_some() {
            end = merged.end;
            log.to_mut().ledger.truncate(end);
        }
        let planner = self.with_log(&log);
        let plan = planner.plan_up_to(end, merged)?;
        let plan = LogPlan { confirmed_suspect, replaced_from, rewind_step, ..plan };
        planner.assert_invariants(&plan);
        Ok(plan)
    }

    /// Returns the index at which the copies begin that end `merged`, if they contradict the local
    /// entries after them. A copy takes the place of another entry only if that was not committed.
    /// If a vote may be lost, so may a later leader's entries, and the caller must accept the loss.
    fn find_lost_truncation(&self, ours: &Ledger, merged: &MergedEntries) -> Option<Index> {
        let theirs = &self.offline_replica().filter(|_| !self.ours.log.hidden.vote)?.log.ledger;
        let last = merged.end.checked_sub(1)?;
        let id = ours.known_id(last).or_else(|| theirs.known_id(last))?;
        let copies = merged.sources.iter().rev().take_while(|source| source.theirs);
        let from = copies.last().map_or(merged.end, |source| source.first).min(merged.end);
        ours.ends_with_replaced(id).then_some(from)
    }

    /// Chooses the source of each entry from the first unusable one up to, but excluding, `end`.
    fn merge(&self, end: Index) -> Result<MergedEntries, RepairError> {
        let ledger = &self.ours.log.ledger;
        let Some(theirs) = self.theirs else {
            let end = ledger.first_unusable();
            // The peers have supplied nothing that shows where the log ended.
            let unproven = (self.peer_slots.is_some() && ledger.is_end_lost).then_some(end);
            return Ok(MergedEntries { end, unproven, ..MergedEntries::default() });
        };
        let mut merged = self.pair(theirs).merge(end)?;
        if self.peer_slots.is_some() {
            // Each entry from a peer was already confirmed by an anchor, which is a later entry
            // that both logs hold (see `peer_entries`). Only a lost end remains unproven.
            merged.unproven = ledger.is_end_lost.then_some(merged.end);
            merged.confirmed_suspect = None;
        } else if let Some(index) = merged.maybe_stale {
            merged.end = index;
            merged.unproven = merged.unproven.map(|unproven| unproven.min(index));
        }
        Ok(merged)
    }

    /// Like [`Self::plan`]. If the log would end before its snapshot does, trims the entries that
    /// the snapshot covers instead, so that damage among them costs no later entry.
    fn plan_with_trim(&self) -> Planned {
        let untrimmed = self.plan()?;
        let old = &self.ours.log.ledger;
        if untrimmed.loss.is_none() && !old.is_end_lost && !self.is_cut_short() {
            return Ok(untrimmed);
        }
        let installed = self.find_lost_install(&untrimmed)?;
        let marked = untrimmed.state.mark.filter(|_| untrimmed.hopeless.is_none());
        let marked = marked.filter(|mark| mark.id.index >= untrimmed.state.next);
        let Some(mark) = installed.or(marked) else { return Ok(untrimmed) };
        // Without terms, a replica whose copies were rejected may not continue the snapshot either.
        let is_rejected = |it: &AssessedLog| {
            it.ledger.is_usable(untrimmed.state.next) && !it.has_committed_or_marked(mark.id.index)
        };
        let theirs = self.theirs.filter(|it| mark.id.term > 0 || !is_rejected(it.log));
        let planner = LogPlanner { theirs, ..*self };
        let mut plan = planner.plan_after_snapshot(self.ours.log.clone(), mark, |it| it.plan())?;
        if installed.is_some_and(|it| it.id.term == 0) && untrimmed.state.next > plan.state.next {
            // Nothing shows that the snapshot is of another history than the entries that are kept.
            return Ok(untrimmed);
        } else if installed.is_some() {
            // As in the lost batch, the installation commits the entries that it covers.
            plan = plan.with_new_mark(installed);
        }
        plan.differing_entries = plan.differing_entries.max(untrimmed.differing_entries);
        plan.snapshot_step = plan.snapshot_step.or(untrimmed.snapshot_step);
        Ok(plan)
    }

    /// Plans `log` with `mark` as its snapshot, and without the entries that this covers.
    /// `plan_rest` plans the entries after it.
    fn plan_after_snapshot(
        &self,
        mut log: AssessedLog,
        mark: SnapshotMark,
        plan_rest: impl FnOnce(&LogPlanner<'_>) -> Planned,
    ) -> Planned {
        let old = &self.ours.log.ledger.state;
        log.ledger.accept_snapshot(mark);
        // Unlike the application's trim, this one does not clear `maybe_lost`.
        log.ledger.state.copy_losses_from(old);
        let mut plan = plan_rest(&self.with_log(&log))?;
        plan.trimmed = Some(self.loss(old.first, Some(mark.id.index)));
        Ok(plan)
    }

    /// Asserts that `plan` copies only usable entries, reports every entry that it drops, and keeps
    /// the local vote.
    fn assert_invariants(&self, plan: &LogPlan) {
        let is_usable = |source: &Source| {
            self.log_of(source)
                .is_some_and(|from| from.log.ledger.are_usable(source.first, source.last))
        };
        debug_assert_eq!(
            plan.sources.iter().find(|source| !is_usable(source)),
            None,
            "the plan copies entries that are corrupt, missing or suspect"
        );
        debug_assert_eq!(
            plan.sources.windows(2).find(|pair| pair[0].last + 1 != pair[1].first),
            None,
            "the copied entries are not consecutive"
        );
        let old = &self.ours.log.ledger.state;
        let new = &plan.state;
        debug_assert!(
            plan.written().map_or(new.is_empty(), |(_, last)| last + 1 == new.next),
            "the plan copies {:?} into a log of {:?}",
            plan.written(),
            new.first..new.next
        );
        debug_assert!(
            (new.first <= old.first || plan.trimmed.is_some())
                && (new.next >= old.next || plan.loss.is_some()),
            "the plan shrinks {:?} to {:?} without reporting it",
            old.first..old.next,
            new.first..new.next
        );
        debug_assert!(
            new.hard_state.same_promise(&old.hard_state)
                || (new.hard_state.term > old.hard_state.term && new.hard_state.vote.is_none()),
            "the plan replaces {:?} with {:?}",
            old.hard_state,
            new.hard_state
        );
    }

    /// Returns the log from which the entries of `source` are copied.
    const fn log_of(&self, source: &Source) -> Option<LogSource<'_>> {
        if source.theirs { self.theirs } else { Some(self.ours) }
    }

    /// Plans a log that is known to have had entries up to, but excluding, the index `end`.
    fn plan_up_to(&self, end: Index, merged: MergedEntries) -> Planned {
        let log = self.ours.log;
        let ledger = &log.ledger;
        let next = self.next_index(&merged)?;
        let first = ledger.state.first;
        let mut plan = self.empty_plan();
        plan.replica_number = self.theirs.map(|theirs| theirs.log.number);
        plan.trims_without_snapshot = self.trims_without_snapshot();
        // A replica makes up for a lost end only if it has all the entries known to be committed,
        // has not trimmed the next one, and was copied to its end.
        let continues = self.theirs.is_some_and(|theirs| {
            let state = &theirs.log.ledger.state;
            let is_exhausted =
                merged.replica_end.is_some_and(|end| (end..=state.next).contains(&next));
            state.first <= next && (is_exhausted || self.peer_slots.is_some())
        });
        let lacks_committed = log.has_committed(next);
        if next < end || (ledger.is_end_lost && (!continues || lacks_committed)) {
            let last = if ledger.is_end_lost { None } else { Some(end - 1) };
            plan.loss = Some(self.loss(next, last));
        }
        plan.differing_entries = merged.differing_entries;
        plan.unproven = log.unproven.into_iter().chain(merged.unproven).min();
        let last_intact = ledger.first_unusable().checked_sub(1);
        let intact = last_intact.map(|last| Source { first, last, theirs: false });
        let sources = intact.into_iter().chain(merged.sources).filter(|source| source.first < next);
        let sources = sources.map(|source| Source { last: source.last.min(next - 1), ..source });
        plan.sources = sources.filter(|source| source.first <= source.last).collect();
        plan.state = LogState { next, ..ledger.state.clone() };
        self.update_state(&mut plan, merged.confirmed)?;
        if merged.unproven.is_some() {
            // Synced batches are destroyed, and nothing shows that the replica has their entries.
            plan.state.record_loss(DataLoss::SyncedData);
        }
        self.choose_snapshot(&mut plan)?;
        // If no State survives, only a snapshot or a trim explains why the log starts this late.
        let is_start_unexplained =
            !log.has_state() && first > 1 && plan.state.mark.is_none() && plan.state.prev.is_none();
        if is_start_unexplained && self.peer_slots.is_none() {
            plan.trimmed = Some(self.loss(1, Some(first - 1)));
        }
        Ok(plan)
    }

    /// Returns a plan that only identifies the log.
    fn empty_plan(&self) -> LogPlan {
        let AssessedLog { number, key, .. } = *self.ours.log;
        LogPlan { number, new_number: number, key, ..LogPlan::default() }
    }

    /// Returns one past the last index to keep.
    fn next_index(&self, merged: &MergedEntries) -> Result<Index, Refusal> {
        let LogState { first, next, .. } = self.ours.log.ledger.state;
        let usable_end = merged.end.max(first);
        let Some(to) = self.repair_options.keep_to else { return Ok(usable_end) };
        self.check_reachable(to)?;
        if to.saturating_add(1) < first || to >= next {
            return Err(not_in_log(to, first, next));
        }
        Ok(usable_end.min(to + 1))
    }

    /// Describes the loss of the entries `first..=last`. `None` means an unknown end.
    fn loss(&self, first: Index, last: Option<Index>) -> Loss {
        let log = self.ours.log;
        let end = last.unwrap_or(Index::MAX).saturating_add(1);
        let intact = log.ledger.parts(first..end).filter(|range| range.is_intact());
        let complete = intact.map(|range| range.count()).sum();
        let committed = end.min(log.commit_seen.saturating_add(1)).saturating_sub(first);
        let committed = if log.has_committed(first) { committed } else { 0 };
        Loss { first, last, complete, committed }
    }

    /// Returns whether a repair from peers may leave an ordered slot at an older value, and the
    /// caller does not record that itself. State repeats the slots of all older segments.
    fn has_unreported_stale_slots(&self) -> bool {
        let LogSource { store, log, .. } = self.ours;
        let damaged = log.lost_in.max(log.corruption().map(|cause| cause.segment));
        let is_recorded =
            |all: &[(u64, Bytes)]| all.iter().any(|(key, value)| records_stale_slots(*key, value));
        damaged == Some(store.newest().header.id) && !self.peer_slots.is_none_or(is_recorded)
    }

    /// Adapts `prev`, the hard state, the slots and `maybe_lost` to the new index range. The hard
    /// state is never taken from the replica. For `confirmed`, see [`MergedEntries::confirmed`].
    fn update_state(&self, plan: &mut LogPlan, confirmed: Index) -> Result<()> {
        let codec = &self.ours.store.codec;
        let log_id = self.ours.log_id();
        let ours = self.ours.log;
        let state = &mut plan.state;
        let hs = &mut state.hard_state;
        hs.commit = hs.commit.min(state.next.saturating_sub(1));
        let last_source = plan.sources.last().and_then(|source| self.log_of(source));
        // The copies at the end of the log have one source for each term and segment.
        if let Some(copied) = plan.sources.iter().rev().take_while(|source| source.theirs).last()
            && self.peer_slots.is_none()
        {
            // The local commit index covered the lost entries, and the copies may differ from them.
            hs.commit = hs.commit.min(confirmed.max(copied.first.saturating_sub(1)));
        }
        let last_entry_ledger = &last_source.unwrap_or(self.ours).log.ledger;
        let last = state.next.checked_sub(1).and_then(|index| last_entry_ledger.id(index));
        let last = last.or(state.prev);
        plan.vows_doubtful = ours.hidden.any;
        plan.slots_doubtful = ours.slots_doubtful;
        if let Some(last) = last.filter(|last| hs.term > 0 && last.term > hs.term) {
            // A node that holds an entry of some term must have seen that term. If its hard state is
            // intact, it has not voted in it.
            hs.term = last.term;
            hs.vote = None;
        }
        let dropped = plan.loss.map(|loss| loss.first);
        let may_be_unrecorded = ours.is_stateless()
            || (self.peer_slots.is_none() && (plan.vows_doubtful || plan.slots_doubtful));
        // A lost State may have recorded an earlier `maybe_lost`.
        let unrecorded = may_be_unrecorded.then_some(hs.commit.saturating_add(1));
        // No entry need be missing, but the application must learn that a slot may be stale.
        let stale = self.has_unreported_stale_slots().then_some(state.next);
        let all = [state.maybe_lost, dropped, plan.unproven, unrecorded, stale];
        state.maybe_lost = all.into_iter().flatten().min().map(|low| low.max(state.first));
        if plan.slots_doubtful && ours.key.is_some() && has_only_ordered_state(state) {
            // Its application could not tell `maybe_lost` alone from the torn tail of a power cut.
            state.record_loss(DataLoss::SyncedData);
        }
        for (key, value) in self.peer_slots.unwrap_or_default() {
            state.set_slot(*key, Slot::encode(codec, log_id, *key, Class::Promise, value)?);
        }
        // A repair from peers announces nothing, and refuses a log whose vote may be lost.
        let is_announced = plan.vows_doubtful && self.peer_slots.is_none();
        // The ledger ignores the slots in the rows that follow a group's corruption.
        let is_in_row =
            ours.is_marked_corrupt() && ours.initial.has_lost_vote_in_slot(codec, log_id);
        if is_announced || ours.hidden.vote || self.is_truncated || is_in_row {
            state.record_loss(DataLoss::Vote);
        }
        plan.vows_doubtful |= ours.is_marked_corrupt() && state.loss == Some(DataLoss::Vote);
        Ok(())
    }
}

/// Returns whether a log has neither terms nor `Promise` slots. Any vote is then in an `Ordered`
/// slot, as under `hardlog-raft-engine`.
fn has_only_ordered_state(state: &LogState) -> bool {
    state.hard_state.term == 0
        && state.last_term() == 0
        && state.slots.values().all(|slot| slot.class == Class::Ordered)
}

fn not_in_log(index: Index, first: Index, next: Index) -> Refusal {
    let last = next.saturating_sub(1);
    Refusal::Hopeless(format!("entry {index} is not in the log, which holds {first}..{last}"))
}
