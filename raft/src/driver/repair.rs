//! Repairs faulty entries: reports them to the core, requests them from peers and handles the
//! responses.
//!
//! - If the peers have trimmed an entry, their snapshot is fetched instead, provided that this log
//!   holds the snapshot's last entry and the leader is not sending its own.
//! - If no peer supplies an entry that is already applied, a local snapshot replaces it.
//! - A node with a voting restriction asks the leader for its last index.
//!
//! [`RepairClient`] decides which peer to ask, and the core restricts what a node with faulty
//! entries may do. This module writes nothing itself: refills are part of the next save.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use hardlog::{EntryId, Index, SnapshotMark, types::FaultyEntry};

use super::{Driver, Output};
use crate::{
    apply_queue::Requester,
    core::Lookup,
    error::Error,
    message::{NodeId, SnapshotChunk},
    metrics,
    repair::{
        RepairClient, RepairData, RepairGoal, RepairRate, RepairRequest, RepairResponse,
        Unavailable, logging,
    },
    status::StatusCell,
};

/// Seconds without progress after which a snapshot replaces an applied faulty entry.
const SNAPSHOT_AFTER_SECS: u64 = 10;
/// Seconds without a chunk after which the leader's snapshot no longer delays a repair's download.
const LEADER_SNAPSHOT_SECS: u64 = 10;
/// Listing this many faulty entries takes about 100 µs. The log is normally polled on every tick,
/// and one tick is skipped between polls for each multiple of this number that is faulty.
const FAULTY_PER_TICK: usize = 1000;

pub(super) struct RepairState {
    client: RepairClient,
    rate: RepairRate,
    /// Provides the applied index.
    status_cell: Arc<StatusCell>,
    /// The faulty entries, in index order.
    faulty: Vec<FaultyEntry>,
    /// A log message has reported the faulty entries, and none has reported their repair yet.
    logged: bool,
    /// Ticks until the log is polled again.
    poll_delay: usize,
    /// A peer has responded, so it can be sent another request.
    answered: bool,
    /// Ticks since the repair started.
    ticks: u64,
    /// Ticks since an entry was last refilled.
    idle: u64,
    /// The number of entries refilled in this repair, and the peers that supplied them.
    repaired: u64,
    sources: BTreeSet<NodeId>,
    /// The download of a snapshot that covers a faulty entry.
    fetch: Option<SnapshotFetch>,
    /// The index of the snapshot that the leader last sent a chunk of, and the tick until which
    /// that transfer counts as running.
    leader_snapshot: (Index, u64),
}

#[derive(Debug)]
struct SnapshotFetch {
    /// The faulty index that the snapshot must cover.
    min_index: Index,
    /// The peer that reported a usable snapshot, until it has answered the request for it.
    first_peer: Option<NodeId>,
    /// The snapshot being downloaded, or `None` before its first chunk.
    id: Option<EntryId>,
    /// The byte offset of the next chunk to request.
    offset: u64,
}

/// The state of repair, for the node's status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RepairStatus {
    /// The number of faulty entries.
    pub(crate) faulty_count: u64,
    /// The first and last faulty index.
    pub(crate) range: Option<(Index, Index)>,
    /// The first entry that no peer can supply.
    pub(crate) waits_for: Option<EntryId>,
}

impl RepairState {
    pub(super) fn new(rate: RepairRate, status_cell: Arc<StatusCell>) -> Self {
        Self {
            client: RepairClient::new(rate),
            rate,
            status_cell,
            faulty: Vec::new(),
            logged: false,
            poll_delay: 0,
            answered: false,
            ticks: 0,
            idle: 0,
            repaired: 0,
            sources: BTreeSet::new(),
            fetch: None,
            leader_snapshot: (0, 0),
        }
    }

    fn is_unapplied(&self, index: Index) -> bool {
        index > self.status_cell.applied()
    }
}

impl Driver {
    /// Summarizes the data that the node is missing.
    pub(crate) fn repair_status(&self) -> RepairStatus {
        let Some(state) = &self.repair else { return RepairStatus::default() };
        let (first, last) = (state.faulty.first(), state.faulty.last());
        RepairStatus {
            faulty_count: state.faulty.len() as u64,
            range: first.zip(last).map(|(first, last)| (first.id.index, last.id.index)),
            waits_for: state.client.waits_for(),
        }
    }

    /// Fails if the state machine needs a faulty entry and no other member could supply it.
    pub(super) fn check_repairable(&self) -> Result<(), Error> {
        let Some(state) = &self.repair else { return Ok(()) };
        let last = state.faulty.last().map(|faulty| faulty.id.index);
        let Some(index) = last.filter(|index| state.is_unapplied(*index)) else { return Ok(()) };
        let mut configurations = self.core.configurations().iter();
        match configurations.all(|c| c.membership.has_only(self.core.id())) {
            true => self.log.at(index).map(drop).map_err(Error::Log),
            false => Ok(()),
        }
    }

    /// Gets the current faulty entries from the log and passes them to the core.
    pub(super) fn refresh_faulty_entries(&mut self) {
        let Some(state) = &mut self.repair else { return };
        state.faulty = self.log.faulty_entries();
        state.poll_delay = state.faulty.len() / FAULTY_PER_TICK;
        let logged = std::mem::replace(&mut state.logged, !state.faulty.is_empty());
        if !logged && state.faulty.is_empty() {
            return;
        }
        self.core.set_faulty_entries(&state.faulty, state.status_cell.applied());
        let id = self.core.id();
        if let (Some(first), Some(last), true) =
            (state.faulty.first(), state.faulty.last(), !logged)
        {
            let range = first.id.index..=last.id.index;
            let members = self.core.membership().members().keys().copied();
            let others = members.filter(|member| *member != id).collect();
            tracing::info!(
                "{}",
                logging::faulty_entries(id, state.faulty.len() as u64, range, &others)
            );
        } else if state.faulty.is_empty() {
            state.finish(id);
        }
    }

    /// Records that refills for `indexes` were written.
    pub(super) fn on_refilled(&mut self, indexes: &BTreeSet<Index>) {
        if indexes.is_empty() {
            return;
        }
        let Some(state) = &mut self.repair else { return };
        state.faulty.retain(|wanted| !indexes.contains(&wanted.id.index));
        if state.faulty.is_empty() {
            self.refresh_faulty_entries();
        }
    }

    /// Polls the log for faulty entries and sends the requests that are due.
    pub(super) fn tick_repair(&mut self, out: &mut Output) {
        let Some(state) = &mut self.repair else { return };
        state.client.tick();
        if state.poll_delay > 0 {
            state.poll_delay -= 1;
            self.core.set_applied(state.status_cell.applied());
        } else {
            self.refresh_faulty_entries();
        }
        let Some(state) = &mut self.repair else { return };
        if state.faulty.is_empty() {
            state.fetch = None;
        } else {
            state.ticks += 1;
            state.idle += 1;
            self.snapshot_past_faulty();
        }
        self.send_repair_requests(out);
    }

    /// Sends further requests to the peers that have responded. Their refills are written by now,
    /// so the same entries are not requested twice.
    pub(super) fn send_next_repair_requests(&mut self, out: &mut Output) {
        let state = self.repair.as_mut();
        let answered = state.is_some_and(|state| std::mem::take(&mut state.answered));
        if answered && self.full_ticks.is_none() {
            self.send_repair_requests(out);
        }
    }

    /// Sends the requests that are due.
    fn send_repair_requests(&mut self, out: &mut Output) {
        let Some(state) = &mut self.repair else { return };
        // A full disk cannot store responses. One request per second detects when space is free.
        let ticks_per_second = state.rate.ticks_per_second;
        if self.full_ticks.is_some_and(|ticks| !u64::from(ticks).is_multiple_of(ticks_per_second)) {
            return;
        }
        let mut goals = Vec::new();
        if self.core.needs_leader_last()
            && let Some(leader) = self.core.leader()
        {
            let request =
                RepairRequest::End { term: self.core.term(), last: self.core.trusted_index() };
            goals.push(RepairGoal { request, only_peer: Some(leader) });
        }
        let connected_peers = || self.rollback_guard.counters.connected_peers();
        if let Some(SnapshotFetch { min_index, first_peer, id, offset }) = state.fetch {
            goals.push(RepairGoal {
                request: RepairRequest::Snapshot { min_index, id, offset },
                only_peer: first_peer.filter(|peer| connected_peers().contains(peer)),
            });
        }
        if !goals.is_empty() || !state.faulty.is_empty() {
            let peers = connected_peers();
            out.repair_requests.extend(state.client.next_requests(&peers, &state.faulty, &goals));
        }
    }

    /// Handles a peer's response.
    pub(super) fn on_repair_response(
        &mut self,
        from: NodeId,
        response: RepairResponse,
        out: &mut Output,
    ) {
        let Some(state) = &mut self.repair else {
            if let RepairData::End { term, last } = response.data {
                self.core.on_leader_last_index(term, last);
            }
            return;
        };
        let Some((request, response)) = state.client.on_response(from, response) else { return };
        state.answered = true;
        match response.data {
            RepairData::Entries { entries, unavailable } => {
                let taken = entries.iter().filter(|entry| self.core.refill(entry)).count();
                if taken > 0 {
                    metrics::entries_repaired(taken);
                    state.repaired += taken as u64;
                    state.idle = 0;
                    state.sources.insert(from);
                }
                self.maybe_fetch_snapshot(from, &unavailable);
            }
            RepairData::Snapshot(chunk) => self.on_snapshot_chunk_fetched(from, chunk, out),
            RepairData::End { term, last } => self.core.on_leader_last_index(term, last),
            // The peers may have a newer snapshot by now.
            RepairData::Nothing => {
                if let (Some(fetch), RepairRequest::Snapshot { .. }) = (&mut state.fetch, request) {
                    (fetch.first_peer, fetch.id, fetch.offset) = (None, None, 0);
                }
            }
        }
    }

    /// Answers a request for the last index, which only the leader can serve.
    pub(super) fn on_repair_request(
        &mut self,
        from: NodeId,
        request: &RepairRequest,
    ) -> RepairResponse {
        let end = match *request {
            RepairRequest::End { term, last } => {
                self.core.answer_last_index_request(from, term, last)
            }
            _ => None,
        };
        let term = self.core.term();
        let data = end.map_or(RepairData::Nothing, |last| RepairData::End { term, last });
        RepairResponse { commit: self.core.commit(), data }
    }

    // ---- snapshots in place of entries

    /// Abandons the download of a snapshot, because the leader is sending its own, at `index`. The
    /// node can store only one at a time, and needs the leader's in any case.
    pub(super) fn yield_to_leader_snapshot(&mut self, index: Index) {
        let Some(state) = &mut self.repair else { return };
        let until = self.core.ticks() + LEADER_SNAPSHOT_SECS * state.rate.ticks_per_second;
        state.leader_snapshot = (index, until);
        state.fetch = None;
    }

    /// Starts fetching a snapshot if a peer has trimmed an entry that this node has not applied,
    /// and this log holds the last entry of the peer's snapshot. `unavailable` lists the entries
    /// that the peer could not supply.
    fn maybe_fetch_snapshot(&mut self, from: NodeId, unavailable: &[(Index, Unavailable)]) {
        let Some(state) = &mut self.repair else { return };
        let (leader_index, until) = state.leader_snapshot;
        let leader_is_sending = leader_index > self.core.commit() && self.core.ticks() < until;
        if leader_is_sending || state.fetch.as_ref().is_some_and(|fetch| fetch.id.is_some()) {
            return;
        }
        let covers = |(index, why): &(Index, Unavailable)| match why {
            Unavailable::Trimmed(Some(id)) if state.is_unapplied(*index) => Some((*index, *id)),
            _ => None,
        };
        let holds = |id: EntryId| self.core.term_at(id.index) == Lookup::Present(id.term);
        let found = unavailable.iter().filter_map(covers).find(|(_, id)| holds(*id));
        if let Some((min_index, _)) = found {
            state.fetch =
                Some(SnapshotFetch { min_index, first_peer: Some(from), id: None, offset: 0 });
        }
    }

    fn on_snapshot_chunk_fetched(&mut self, from: NodeId, chunk: SnapshotChunk, out: &mut Output) {
        let Some(state) = &mut self.repair else { return };
        let id = chunk.offer.id;
        if self.core.term_at(id.index) != Lookup::Present(id.term) {
            state.fetch = None; // Installing this snapshot would discard the later entries.
            return;
        }
        if let Some(fetch) = &mut state.fetch {
            (fetch.first_peer, fetch.id) = (None, Some(id));
            self.store_chunk(from, chunk, out);
        }
    }

    pub(super) fn fetches_snapshot(&self) -> bool {
        self.repair.as_ref().is_some_and(|state| state.fetch.is_some())
    }

    /// Requests the snapshot chunk at `offset`, now that the previous one is stored.
    pub(super) fn on_repair_chunk_stored(&mut self, id: EntryId, offset: u64, out: &mut Output) {
        let fetch = self.repair.as_mut().and_then(|state| state.fetch.as_mut());
        if let Some(fetch) = fetch.filter(|fetch| fetch.id == Some(id)) {
            fetch.offset = offset;
            self.send_repair_requests(out);
        }
    }

    /// Handles a peer's complete snapshot whose entries the log already holds. If it covers an
    /// unapplied faulty entry, the next batch marks it and trims the log past that entry.
    pub(super) fn mark_repair_snapshot(&mut self, mark: SnapshotMark) {
        let marked = self.snapshot_index();
        let Some(state) = &mut self.repair else { return };
        state.fetch = None;
        let covers = |index| state.is_unapplied(index) && index <= mark.id.index;
        let covers_faulty = state.faulty.iter().any(|wanted| covers(wanted.id.index));
        let newest = self.log.snapshot_mark().map_or(0, |newest| newest.id.index);
        if covers_faulty && marked < mark.id.index && newest <= mark.id.index {
            self.corrupt_snapshot.take_if(|id| *id == mark.id);
            self.unmarked_snapshot = Some(mark);
            self.trace_snapshot("installed", mark.id);
        }
    }

    /// If no peer supplies a faulty entry that is already applied, takes a snapshot and trims the
    /// log past the entry. Only followers still need such an entry, and they can be sent the
    /// snapshot instead.
    fn snapshot_past_faulty(&mut self) {
        let Some(state) = &self.repair else { return };
        let (rate, ticks) = (state.rate, state.ticks);
        let timed_out = state.idle >= SNAPSHOT_AFTER_SECS * rate.ticks_per_second;
        let last_faulty = state.faulty.iter().map(|wanted| wanted.id.index);
        let Some(last_faulty) = last_faulty.filter(|index| !state.is_unapplied(*index)).max()
        else {
            return;
        };
        if !(timed_out || self.core.wants_snapshot())
            || !ticks.is_multiple_of(rate.ticks_per_second)
        {
            return;
        }
        if self.snapshot_index() >= last_faulty {
            self.trim_to_snapshot();
        } else {
            self.applier.request_snapshot(Requester::Node);
        }
    }

    /// The last faulty index at or before `index`, if any.
    pub(super) fn last_faulty(&self, index: Index) -> Option<Index> {
        let entries = self.repair.iter().flat_map(|state| &state.faulty);
        entries.map(|wanted| wanted.id.index).filter(|faulty| *faulty <= index).max()
    }
}

impl RepairState {
    fn finish(&mut self, id: NodeId) {
        let (ticks, repaired) =
            (std::mem::take(&mut self.ticks), std::mem::take(&mut self.repaired));
        self.idle = 0;
        let took = Duration::from_millis(ticks * 1000 / self.rate.ticks_per_second.max(1));
        tracing::info!(
            "{}",
            logging::repaired(id, took, repaired, &std::mem::take(&mut self.sources))
        );
    }
}
