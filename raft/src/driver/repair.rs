//! Has the holes of the log filled: tells the core what is lacking, asks the other nodes for it, and
//! takes what they give.
//!
//! - An entry that the others have trimmed comes with their snapshot, where this log holds the last
//!   entry of that.
//! - An applied entry that nobody gives goes with a snapshot of this node's own.
//! - A log that lost its end hears from the leader where that one's ends.
//!
//! Above: the round of the driver. Below: [`RepairClient`], which decides whom to ask, and the core, which knows
//! what a node with holes may do. It writes nothing itself: refills go with the next save.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use hardlog::{EntryId, Index, Lack, SnapshotMark};

use super::{Driver, Output};
use crate::{
    core::Slot,
    message::{NodeId, SnapshotChunk},
    metrics,
    repair::{
        RepairClient, RepairData, RepairGoal, RepairRate, RepairRequest, RepairResponse,
        Unavailable, logging,
    },
    status::StatusCell,
    tasks::{ApplyTask, TransferTask},
};

/// Seconds without an answer after which an applied entry is left to a snapshot.
const PATIENCE: u64 = 10;
/// To list so many holes takes the log some 100 µs. Where there are more, it is asked less often.
const HOLES_A_TICK: usize = 1000;

pub(super) struct RepairState {
    client: RepairClient,
    rate: RepairRate,
    /// Says how far entries are applied.
    status_cell: Arc<StatusCell>,
    /// What the log lacks, in the order of indexes.
    faulty: Vec<Lack>,
    /// It was said that something is lacking, and not yet that nothing is.
    told: bool,
    /// Ticks until the log is asked again.
    rest: usize,
    /// Somebody answered, and can be asked again.
    answered: bool,
    /// Ticks for which something has been lacking.
    ticks: u64,
    /// Ticks since an entry came.
    idle: u64,
    /// Entries that came since then, and from whom.
    repaired: u64,
    sources: BTreeSet<NodeId>,
    /// A snapshot that is to cover an entry: which entry, and what is known of the snapshot.
    fetch: Option<Fetch>,
}

#[derive(Debug)]
struct Fetch {
    reaches: Index,
    id: Option<EntryId>,
    offset: u64,
}

/// What a node lacks, for those who look at it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RepairStatus {
    /// Entries whose bytes are bad.
    pub(crate) faulty_count: u64,
    /// The first and the last of them.
    pub(crate) range: Option<(Index, Index)>,
    /// The log lost its end, and has not got everything again.
    pub(crate) tail_lost: bool,
    /// The first entry that nobody gives.
    pub(crate) waits_for: Option<EntryId>,
}

impl RepairState {
    pub(super) fn new(pace: RepairRate, board: Arc<StatusCell>) -> Self {
        Self {
            client: RepairClient::new(pace),
            rate: pace,
            status_cell: board,
            faulty: Vec::new(),
            told: false,
            rest: 0,
            answered: false,
            ticks: 0,
            idle: 0,
            repaired: 0,
            sources: BTreeSet::new(),
            fetch: None,
        }
    }

    fn is_unapplied(&self, index: Index) -> bool {
        index > self.status_cell.applied()
    }
}

impl Driver {
    /// What the node lacks.
    pub(crate) fn repair_status(&self) -> RepairStatus {
        let forgetful = self.core.tail_lost_term().is_some();
        let Some(healing) = &self.repair else {
            return RepairStatus { tail_lost: forgetful, ..RepairStatus::default() };
        };
        let (first, last) = (healing.faulty.first(), healing.faulty.last());
        RepairStatus {
            faulty_count: healing.faulty.len() as u64,
            range: first.zip(last).map(|(first, last)| (first.id.index, last.id.index)),
            tail_lost: forgetful,
            waits_for: healing.client.waits_for(),
        }
    }

    /// The log is asked what it lacks, and the core is told.
    pub(super) fn refresh_faulty_entries(&mut self) {
        let Some(healing) = &mut self.repair else { return };
        healing.faulty = self.log.lacks();
        healing.rest = healing.faulty.len() / HOLES_A_TICK;
        let told = std::mem::replace(&mut healing.told, !healing.faulty.is_empty());
        if !told && healing.faulty.is_empty() {
            return;
        }
        self.core.set_faulty_entries(&healing.faulty, healing.status_cell.applied());
        let id = self.core.id();
        if let (Some(first), Some(last), true) =
            (healing.faulty.first(), healing.faulty.last(), !told)
        {
            let range = (first.id.index, last.id.index);
            let members = self.core.membership().members().keys().copied();
            let others = members.filter(|member| *member != id).collect();
            tracing::info!(
                "{}",
                logging::faulty_entries(id, healing.faulty.len() as u64, range, &others)
            );
        } else if healing.faulty.is_empty() {
            healing.is_healthy(id);
        }
    }

    /// The log took these entries again.
    pub(super) fn on_refilled(&mut self, indexes: &BTreeSet<Index>) {
        let Some(healing) = self.repair.as_mut().filter(|_| !indexes.is_empty()) else { return };
        healing.faulty.retain(|wanted| !indexes.contains(&wanted.id.index));
        if healing.faulty.is_empty() {
            self.refresh_faulty_entries();
        }
    }

    /// Time passes.
    pub(super) fn tick_repair(&mut self, out: &mut Output) {
        let Some(healing) = &mut self.repair else { return };
        healing.client.tick();
        if healing.rest > 0 {
            healing.rest -= 1;
            self.core.set_applied(healing.status_cell.applied());
        } else {
            self.refresh_faulty_entries();
        }
        let Some(healing) = &mut self.repair else { return };
        if healing.faulty.is_empty() {
            healing.fetch = None;
        } else {
            healing.ticks += 1;
            healing.idle += 1;
            self.snapshot_past_faulty(out);
        }
        self.ask(out);
    }

    /// Asks those again who answered. By now the log has what they gave, so nobody is asked for it twice.
    pub(super) fn send_next_repair_requests(&mut self, out: &mut Output) {
        let healing = self.repair.as_mut();
        let answered = healing.is_some_and(|healing| std::mem::take(&mut healing.answered));
        if answered && self.full_ticks.is_none() {
            self.ask(out);
        }
    }

    /// Asks whom it is time to ask.
    fn ask(&mut self, out: &mut Output) {
        let Some(healing) = &mut self.repair else { return };
        // A full disk takes nothing that comes. One question a second shows whether there is room.
        let second = healing.rate.ticks_per_second;
        if self.full_ticks.is_some_and(|ticks| !u64::from(ticks).is_multiple_of(second)) {
            return;
        }
        let mut errands = Vec::new();
        if (self.core.tail_lost_term().is_some() || self.core.needs_leader_last())
            && let Some(leader) = self.core.leader()
        {
            let ask =
                RepairRequest::End { term: self.core.term(), last: self.core.trusted_index() };
            errands.push(RepairGoal { request: ask, only_peer: Some(leader) });
        }
        if let Some(Fetch { reaches, id, offset }) = healing.fetch {
            errands.push(RepairGoal {
                request: RepairRequest::Snapshot { reaches, id, offset },
                only_peer: None,
            });
        }
        if !errands.is_empty() || !healing.faulty.is_empty() {
            let peers = self.rollback_guard.counters.connected_peers();
            out.repair_requests.extend(healing.client.next_requests(
                &peers,
                &healing.faulty,
                &errands,
            ));
        }
    }

    /// Another node answers.
    pub(super) fn on_repair_response(
        &mut self,
        from: NodeId,
        give: RepairResponse,
        out: &mut Output,
    ) {
        let Some(healing) = &mut self.repair else {
            if let RepairData::End { term, last } = give.given {
                self.core.on_leader_last_index(term, last);
            }
            return;
        };
        let Some((_, give)) = healing.client.on_response(from, give) else { return };
        healing.answered = true;
        match give.given {
            RepairData::Entries { entries, without } => {
                let taken = entries.iter().filter(|entry| self.core.refill(entry)).count();
                if taken > 0 {
                    metrics::entries_repaired(taken);
                    healing.repaired += taken as u64;
                    healing.idle = 0;
                    healing.sources.insert(from);
                }
                self.look_for_snapshot(&without);
            }
            RepairData::Snapshot(chunk) => self.take_piece(from, chunk, out),
            RepairData::End { term, last } => self.core.on_leader_last_index(term, last),
            // The others may have a newer snapshot by now.
            RepairData::Nothing => {
                if let Some(fetch) = &mut healing.fetch {
                    (fetch.id, fetch.offset) = (None, 0);
                }
            }
        }
    }

    /// Answers what only a leader knows.
    pub(super) fn on_repair_request(
        &mut self,
        from: NodeId,
        ask: &RepairRequest,
    ) -> RepairResponse {
        let end = match *ask {
            RepairRequest::End { term, last } => {
                self.core.answer_last_index_request(from, term, last)
            }
            _ => None,
        };
        let term = self.core.term();
        let given = end.map_or(RepairData::Nothing, |last| RepairData::End { term, last });
        RepairResponse { commit: self.core.commit(), given }
    }

    // ---- snapshots in place of entries

    /// A peer has trimmed an entry that is to be applied here: a snapshot covers it.
    fn look_for_snapshot(&mut self, without: &[(Index, Unavailable)]) {
        let Some(healing) = self.repair.as_mut().filter(|healing| healing.fetch.is_none()) else {
            return;
        };
        let covers = |(index, why): &(Index, Unavailable)| match why {
            Unavailable::Trimmed(Some(id)) if healing.is_unapplied(*index) => Some((*index, *id)),
            _ => None,
        };
        let holds = |id: EntryId| self.core.term_at(id.index) == Slot::Present(id.term);
        let found = without.iter().filter_map(covers).find(|(_, id)| holds(*id));
        healing.fetch = found.map(|(reaches, _)| Fetch { reaches, id: None, offset: 0 });
    }

    fn take_piece(&mut self, from: NodeId, chunk: SnapshotChunk, out: &mut Output) {
        let Some(healing) = &mut self.repair else { return };
        let id = chunk.offer.id;
        if self.core.term_at(id.index) != Slot::Present(id.term) {
            healing.fetch = None; // Whatever this log holds behind it would have to go.
            return;
        }
        if let Some(fetch) = &mut healing.fetch {
            fetch.id = Some(id);
            out.transfer_tasks.push(TransferTask::Received { from, chunk });
        }
    }

    /// A piece of a snapshot is stored, and the next one begins at `offset`.
    pub(super) fn on_repair_chunk_stored(&mut self, id: EntryId, offset: u64, out: &mut Output) {
        let fetch = self.repair.as_mut().and_then(|healing| healing.fetch.as_mut());
        if let Some(fetch) = fetch.filter(|fetch| fetch.id == Some(id)) {
            fetch.offset = offset;
            self.ask(out);
        }
    }

    /// A snapshot of another node is whole, and the log holds everything behind it. If it covers an
    /// entry that is lacking and not applied, it takes the place of the log up to there.
    pub(super) fn adopt_repair_snapshot(&mut self, mark: SnapshotMark, out: &mut Output) {
        let Some(healing) = &mut self.repair else { return };
        healing.fetch = None;
        let covers = |index| healing.is_unapplied(index) && index <= mark.id.index;
        let marked = self.log.snapshot_mark().map_or(0, |mark| mark.id.index);
        let lacks = healing.faulty.iter().any(|wanted| covers(wanted.id.index));
        if !lacks || marked >= mark.id.index || self.restore.is_some() {
            return;
        }
        // The applier passes the hole now. What it holds is committed, so that may be before the log
        // marks the snapshot.
        self.installed.store(mark.id.index, Ordering::Release);
        self.unmarked_snapshot = Some(mark);
        self.dispatched = mark.id.index;
        self.trace_snapshot("installed", mark.id);
        out.apply.push(ApplyTask::Restore(mark.id));
    }

    /// An applied entry that nobody gives is of use only to followers, and a snapshot serves these too.
    fn snapshot_past_faulty(&mut self, out: &mut Output) {
        let Some(healing) = &self.repair else { return };
        let (pace, ticks) = (healing.rate, healing.ticks);
        let late = healing.idle >= PATIENCE * pace.ticks_per_second;
        let hole = healing.faulty.iter().map(|wanted| wanted.id.index);
        let Some(hole) = hole.filter(|index| !healing.is_unapplied(*index)).max() else { return };
        if !(late || self.core.wants_snapshot()) || !ticks.is_multiple_of(pace.ticks_per_second) {
            return;
        }
        if self.log.snapshot_mark().is_some_and(|mark| mark.id.index >= hole) {
            self.trim_to_snapshot();
        } else {
            out.apply.push(ApplyTask::Snapshot);
        }
    }

    /// The last entry up to `index` that is lacking, if there is one.
    pub(super) fn last_faulty(&self, index: Index) -> Option<Index> {
        let lacks = self.repair.iter().flat_map(|healing| &healing.faulty);
        lacks.map(|wanted| wanted.id.index).filter(|hole| *hole <= index).max()
    }
}

impl RepairState {
    fn is_healthy(&mut self, id: NodeId) {
        let (ticks, healed) = (std::mem::take(&mut self.ticks), std::mem::take(&mut self.repaired));
        self.idle = 0;
        let took = Duration::from_millis(ticks * 1000 / self.rate.ticks_per_second.max(1));
        tracing::info!(
            "{}",
            logging::repaired(id, took, healed, &std::mem::take(&mut self.sources))
        );
    }
}
