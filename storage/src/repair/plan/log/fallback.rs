//! The last resort of a repair with a replica: keep the local vote and metadata, and continue the
//! replica's snapshot instead of the local one.
//!
//! This helps if the local snapshot is lost and the replica has another, or if the replica has
//! trimmed the entries that the local log lacks. Each step only edits the ledger. The ordinary
//! planning then copies and checks whatever the edited log is missing.
//!
//! INVARIANT: the fallback keeps at least the entries that the plan without it keeps, apart from
//! those that the new snapshot covers or contradicts.

use std::ops::RangeInclusive;

use super::{LogPlan, LogPlanner, Planned, Scope};
use crate::{
    assess::{AssessedLog, ledger::Ledger},
    batch::SnapshotMark,
    entry::{EntryId, Index},
    error::Result,
    repair::{
        Refusal,
        salvage::{LogPair, LogSource},
    },
    snapshot::{Base, continuity::KnownId},
};

impl LogPlanner<'_> {
    /// Returns `own`, or a better plan that continues the replica's snapshot.
    pub(super) fn fall_back(&self, own: LogPlan) -> Planned {
        let is_needed = own.lacks_base() || own.loss.is_some();
        let Some(theirs) = self.offline_replica().filter(|_| is_needed) else { return Ok(own) };
        let Some(base) = base_of(theirs)? else { return self.plan_without_snapshot(own, theirs) };
        let first = self.ours.log.ledger.state.first;
        let start = base.id().map_or(theirs.log.ledger.state.first, |id| id.index + 1);
        let mark = if base == Base::Empty { None } else { theirs.log.ledger.state.mark };
        let plan = match mark {
            Some(mark) if start > own.state.next => self.plan_replacing(mark, theirs),
            _ if start > own.state.next || !own.lacks_base() => return Ok(own),
            Some(mark) if self.ours.log.may_contradict(mark.id) => {
                self.plan_replacing(mark, theirs)
            }
            // The log reaches the snapshot, which therefore only needs to be marked.
            _ => self.plan_marking(mark, start.min(first)),
        }?;
        let is_better = plan.state.next > own.state.next
            || plan.state.next == own.state.next && own.lacks_base();
        Ok(if is_better && !plan.lacks_base() { plan } else { own })
    }

    /// Plans the log with `mark` in place of its own, and with the replica's entries from `first`
    /// up to its own first one.
    fn plan_marking(&self, mark: Option<SnapshotMark>, first: Index) -> Planned {
        let mut log = self.ours.log.clone();
        if first < log.ledger.state.first {
            // In an empty log, only `prev` can confirm the replica's entries.
            log.ledger.state.last = log.ledger.state.last_id();
            log.ledger.lower_start_to(first);
            log.ledger.state.prev = mark.map(|mark| mark.id);
        }
        log.ledger.state.mark = mark;
        if !log.has_state() {
            log.restore_prev();
        }
        Ok(self.with_log(&log).plan()?.with_new_mark(mark))
    }

    /// Plans the log after the snapshot `mark`, which is of the replica's history, without the
    /// entries that it covers.
    pub(super) fn plan_replacing(&self, mark: SnapshotMark, theirs: LogSource<'_>) -> Planned {
        check_may_follow(self.ours.log, mark.id)?;
        let mut log = self.ours.log.clone();
        if !self.pair(theirs).is_shown_to_continue(mark.id)? {
            log.ledger.mark_missing(mark.id.index + 1..Index::MAX);
        }
        let mut plan = self.plan_after_snapshot(log, mark, |it| it.plan())?;
        // Entries that were only marked as missing are still readable.
        plan.loss = plan.loss.map(|loss| self.loss(loss.first, loss.last));
        Ok(plan.with_new_mark(Some(mark)))
    }

    /// Returns whether the local entries from `index` on are those of a deposed leader: the logs
    /// agree on the entry before, and the replica has committed another one at `index`.
    pub(super) fn is_deposed_from(&self, index: Index) -> Result<bool> {
        let Some(theirs) = self.offline_replica() else { return Ok(false) };
        let ours = self.ours.log;
        Ok(ours.commit_seen > 0
            && index >= ours.ledger.state.first
            && !ours.has_committed(index)
            && theirs.log.has_committed(index)
            && self.pair(theirs).diverges_at(index)?)
    }

    /// Plans the log without its entries from `index` on.
    pub(super) fn plan_without_replaced(&self, index: Index) -> Planned {
        let mut log = self.ours.log.clone();
        // A lost end stays lost, because it may have held the entries that replaced these.
        log.ledger.truncate(index);
        let mut plan = self.with_log(&log).plan_improved()?;
        plan.trimmed = plan.trimmed.map(|loss| self.loss(loss.first, loss.last));
        self.report_shortened(&mut plan);
        Ok(plan)
    }

    /// Returns the indexes of the local entries that only the replica has committed.
    fn committed_by_replica(&self) -> RangeInclusive<Index> {
        let ours = self.ours.log;
        let state = &ours.ledger.state;
        let committed = ours.commit_seen.max(state.mark.map_or(0, |mark| mark.id.index));
        let last = self.offline_replica().map_or(0, |theirs| theirs.log.commit());
        committed.saturating_add(1).max(state.first)..=last.min(state.next.saturating_sub(1))
    }

    /// Returns whether only the replica has committed `index`, with another leader's entry.
    pub(super) fn is_replaced_by_committed(&self, index: Index) -> bool {
        let Some(theirs) = self.offline_replica() else { return false };
        let ours = self.ours.log;
        ours.commit_seen > 0
            && self.committed_by_replica().contains(&index)
            && !is_same_write(&ours.ledger, &theirs.log.ledger, index)
            // The entries of a lost end may be newer than the replica's.
            && !ours.ledger.is_end_lost
    }

    /// Plans the log with the replica's committed entries in place of its uncommitted ones.
    ///
    /// This loses nothing: the entries before the conflict are replaced by committed ones, and those
    /// from there on can never be committed. It need not be known where the logs begin to differ.
    pub(super) fn plan_with_committed_tail(&self) -> Planned {
        let (from, last) = self.committed_by_replica().into_inner();
        let mut log = self.ours.log.clone();
        log.ledger.accept_truncation(from);
        // The planning copies the committed entries that a log lacks.
        log.ledger.state.hard_state.commit = last;
        Ok(LogPlan { replaced_from: Some(from), ..self.with_log(&log).plan_improved()? })
    }

    /// Returns whether the logs diverge at the uncommitted `index`, after all damage.
    pub(super) fn diverges_after_damage(&self, index: Index) -> Result<bool> {
        let Some(theirs) = self.offline_replica() else { return Ok(false) };
        let ours = self.ours.log;
        let Ledger { state, is_end_lost, .. } = &ours.ledger;
        Ok(ours.ledger.first_unusable() < index
            && ours.ledger.are_usable(index - 1, state.next.saturating_sub(1))
            && !is_end_lost
            && !ours.has_committed_or_marked(index)
            && self.pair(theirs).diverges_at(index)?)
    }

    /// Plans the log as if the replica ended before `index`, unless that loses data. The local
    /// entries from `index` on stay until a leader replaces them.
    pub(super) fn plan_before_divergence(&self, index: Index) -> Planned<Option<LogPlan>> {
        let Some(theirs) = self.offline_replica() else { return Ok(None) };
        let mut log = theirs.log.clone();
        log.ledger.accept_truncation(index);
        let planner = LogPlanner { theirs: Some(LogSource { log: &log, ..theirs }), ..*self };
        let own = planner.plan_direct()?;
        // Only a snapshot of shared entries leaves the local ones from `index` on in place.
        let is_snapshot_shared = log.ledger.state.mark.is_some_and(|mark| mark.id.index < index);
        let plan = if is_snapshot_shared { planner.improve(Scope::Any, own)? } else { own };
        Ok(Some(plan).filter(|plan| plan.loss.is_none() && !plan.lacks_base()))
    }

    /// Returns the replica of an offline repair. A node that repairs from its peers asks them for a
    /// snapshot itself, and a trim or truncation must drop nothing else.
    pub(super) fn offline_replica(&self) -> Option<LogSource<'_>> {
        self.theirs.filter(|_| self.peer_slots.is_none() && !self.repair_options.is_manual_edit())
    }
}

impl LogPair<'_> {
    /// Returns whether the logs, which conflict at `index`, hold entries of different leaders there
    /// and are shown to share the entry before.
    fn diverges_at(self, index: Index) -> Result<bool> {
        let ledgers = [&self.local.log.ledger, &self.replica.log.ledger];
        let differs = ledgers.iter().all(|ledger| ledger.known_id(index).is_some())
            && !is_same_write(ledgers[0], ledgers[1], index);
        match index.checked_sub(1).and_then(|at| ledgers[0].known_id(at)) {
            Some(shared) if differs => self.is_in_replica(shared),
            _ => Ok(false),
        }
    }

    /// Returns whether the local entries after the committed snapshot `id`, if any, belong to its
    /// history.
    pub(super) fn is_shown_to_continue(self, id: EntryId) -> Result<bool> {
        let ledger = &self.local.log.ledger;
        let unconfirmed =
            ledger.anchor(id.index).filter(|_| !self.local.log.is_shown_to_continue(id));
        let Some(next) = unconfirmed else { return Ok(true) };
        if next.term == 0
            && let Some(later) = ledger.anchor(id.index.saturating_add(1))
        {
            // The replica may have trimmed the snapshot's last entry, and then has no payload for
            // it.
            return self.is_in_replica(KnownId::Stored(later));
        }
        self.is_in_replica(KnownId::Stored(next))
    }
}

/// Returns whether one leader wrote the entry at `index` of both logs. If they conflict there, the
/// replica belongs to another cluster. Without terms, the payloads of two leaders' entries differ.
fn is_same_write(ours: &Ledger, theirs: &Ledger, index: Index) -> bool {
    let ids = ours.id(index).map(KnownId::Stored).zip(theirs.known_id(index));
    ids.is_some_and(|(own, other)| theirs.tags().have_same_leader(own, other))
}

/// Returns the newest state from which the replica's log can be replayed.
fn base_of(theirs: LogSource<'_>) -> Result<Option<Base>> {
    let ledger = &theirs.log.ledger;
    let intact = match ledger.state.mark {
        Some(mark) => theirs.intact_snapshot(mark.id)?.map(|_| mark.id),
        None => None,
    };
    Ok(ledger.start(ledger.state.first).bases(intact.as_slice()).first().copied())
}

/// Checks that the snapshot `id` is not of an earlier term than a committed entry that it covers.
/// Nothing else can be compared if the two logs do not overlap.
pub(super) fn check_may_follow(ours: &AssessedLog, id: EntryId) -> Result<(), Refusal> {
    let before_damage = ours.ledger.first_unusable().saturating_sub(1);
    let ends = [ours.commit_seen, before_damage].map(|index| index.min(id.index));
    let committed = ends.into_iter().filter(|index| ours.has_committed(*index));
    let known = committed.filter_map(|index| ours.ledger.known_id(index));
    match known.map(|own| own.id().term).max() {
        Some(term) if term > id.term => Err(Refusal::ReplicaConflicts {
            index: id.index,
            ours: format!("of term {term} or higher"),
            theirs: format!("of term {}", id.term),
        }),
        _ => Ok(()),
    }
}
