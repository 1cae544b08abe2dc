//! A node that takes no part yet: it fetches what it cannot start without, and gives what it has.
//!
//! Above: `start`, which has it run on the node's own thread. Below: a transport that drops every
//! message, and the [`RepairClient`]. To the others such a node is silent, as if it were down. Its clients
//! are told that nobody is known to lead.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use hardlog::{
    Batch, EntryId, Error as LogError, HardState, Index, Log, SnapshotMark, SnapshotReceiver,
};

use super::{Handle, RepairService};
use crate::{
    boot::{self, configuration_of},
    error::Error,
    identity,
    inbox::Input,
    membership::Configuration,
    message::NodeId,
    metrics,
    repair::{
        RepairClient, RepairData, RepairGoal, RepairRequest, RepairResponse, logging, store_chunk,
    },
    rollback::RollbackCounters,
    tasks::Report,
    transport::Transport,
};

/// If nobody has given anything for so long, only nodes that are down can have it.
const IN_VAIN: Duration = Duration::from_secs(5);

/// The part of such a node that others see.
pub(super) struct RecoveryMode {
    pub(super) handle: Handle,
    pub(super) transport: Transport,
    pub(super) counters: Arc<RollbackCounters>,
    pub(super) repair_service: Arc<RepairService>,
    pub(super) client: RepairClient,
    pub(super) tick: Duration,
    pub(super) started: Instant,
    /// It never takes part again, whatever peers say of it.
    pub(super) retired: bool,
    /// The first entry that is wanted now.
    pub(super) first_missing: Index,
    /// When somebody last gave something.
    pub(super) last_progress: Instant,
}

impl RecoveryMode {
    pub(super) fn id(&self) -> NodeId {
        self.handle.status().id
    }

    /// Those who can be asked.
    pub(super) fn peers(&self) -> BTreeSet<NodeId> {
        self.counters.connected_peers()
    }

    /// Shows how much is lacking, and from where on.
    pub(super) fn publish_missing(&mut self, count: u64, first: Index) {
        self.first_missing = first;
        self.handle.status_cell.update(|status| status.lacks = count);
    }

    fn came_round(&self) {
        let board = &self.handle.status_cell;
        board.record_iteration(false);
        let waits = if self.retired { Duration::ZERO } else { self.started.elapsed() };
        metrics::set_faulty_entries(board.read().lacks, waits);
        let in_vain = self.first_missing > 0 && self.last_progress.elapsed() > IN_VAIN;
        board.update(|status| status.waits_for = in_vain.then_some(self.first_missing));
    }

    /// Gives what the node has, until it is to end.
    pub(super) fn serve(&mut self) {
        while self.serve_for(Duration::MAX) {}
    }

    /// The same for some time. False if the node is to end.
    pub(super) fn serve_for(&mut self, time: Duration) -> bool {
        let begun = Instant::now();
        loop {
            if begun.elapsed() >= time {
                return true;
            }
            let input = self.handle.inbox.take(Instant::now() + self.tick, false);
            if input.closed {
                return false;
            }
            self.came_round();
            // Whatever the others think of this disk, what it gives is checked.
            let _refused = self.hear(input);
        }
    }

    /// Fetches a snapshot that the log can go on from, and has the log know it. False if the node is
    /// to end before.
    pub(super) fn fetch_snapshot(&mut self, log: &mut Log) -> Result<bool, Error> {
        let (id, begun) = (self.id(), Instant::now());
        let reaches = log.first_log_index().saturating_sub(1);
        tracing::info!("{}", logging::faulty_snapshot(id));
        self.publish_missing(0, reaches.max(1));
        let mut open: Option<SnapshotReceiver> = None;
        loop {
            let (known, offset) =
                open.as_ref().map(|open| (open.offer().id, open.accepted())).unzip();
            let ask = RepairRequest::Snapshot { reaches, id: known, offset: offset.unwrap_or(0) };
            let answer = self.request(ask).inspect_err(|error| {
                if let Error::Disowned { by } = error {
                    identity::mark_rejected(log, *by);
                }
            });
            let Some((from, _, give)) = answer? else { return Ok(false) };
            let RepairData::Snapshot(chunk) = give.given else {
                open = None; // The others may have a newer one by now.
                continue;
            };
            // Before a byte is stored: without it the snapshot is of no use.
            let configuration = configuration_of(&chunk.offer.meta, chunk.offer.id.index)?;
            let begin = |offer| log.snapshots().receive(offer);
            let whole = store_chunk(&mut open, &chunk, begin).map_err(Error::Log)?;
            let Some(whole) = whole else { continue };
            // DURABILITY: the file is synced and has its name before the log marks it.
            let mark = whole.commit().map_err(Error::Log)?;
            adopt(log, mark, configuration).map_err(Error::Log)?;
            let givers = BTreeSet::from([from]);
            tracing::info!("{}", logging::repaired(id, begun.elapsed(), 0, &givers));
            return Ok(true);
        }
    }

    /// Asks one member after the other until one answers this question or an earlier one; none if the node
    /// is to end before.
    pub(super) fn request(
        &mut self,
        ask: RepairRequest,
    ) -> Result<Option<(NodeId, RepairRequest, RepairResponse)>, Error> {
        let errands = [RepairGoal { request: ask, only_peer: None }];
        let mut next_tick = Instant::now() + self.tick;
        loop {
            for (peer, ask) in
                self.client.next_requests(&self.counters.connected_peers(), &[], &errands)
            {
                self.transport.send_repair_request(peer, ask).map_err(Error::Thread)?;
            }
            let input = self.handle.inbox.take(next_tick, false);
            if input.closed {
                return Ok(None);
            }
            while Instant::now() >= next_tick {
                next_tick += self.tick;
                self.client.tick();
                self.came_round();
            }
            if let Some((from, ask, give)) = self.hear(input)? {
                let is_empty = match &give.given {
                    RepairData::Entries { entries, .. } => entries.is_empty(),
                    given => *given == RepairData::Nothing,
                };
                if !is_empty {
                    self.last_progress = Instant::now();
                }
                return Ok(Some((from, ask, give)));
            }
        }
    }

    fn hear(
        &mut self,
        mut input: Input,
    ) -> Result<Option<(NodeId, RepairRequest, RepairResponse)>, Error> {
        input.redirect(None);
        self.handle.inbox.take_requests().redirect(None);
        let mut answer = None;
        for report in input.reports {
            match report {
                Report::RepairResponse { from, give } => {
                    let found = self.client.on_response(from, give);
                    answer = found.map(|(ask, give)| (from, ask, give)).or(answer);
                }
                Report::RepairRequest { from, .. } => {
                    self.repair_service
                        .complete(from, RepairResponse { commit: 0, given: RepairData::Nothing });
                }
                Report::RejectedByPeer { by } if !self.retired => {
                    return Err(Error::Disowned { by });
                }
                Report::Failed(error) => return Err(error),
                _ => {}
            }
        }
        Ok(answer)
    }
}

/// Has the log go on from a snapshot of another member. It holds nothing but what is committed, so
/// entries that it contradicts, or that it reaches beyond, may go.
fn adopt(log: &mut Log, mark: SnapshotMark, configuration: Configuration) -> Result<(), LogError> {
    let id: EntryId = mark.id;
    if log.snapshot_mark().is_some_and(|marked| marked.id.index >= id.index) {
        return Ok(()); // It serves in place of the marked one as it is.
    }
    let mut batch = Batch::new();
    if log.id_at(id.index).ok() != Some(id) {
        batch.reset(id.index + 1, Some(id));
        boot::put_configurations(&mut batch, &[configuration]);
    }
    let hard_state = log.hard_state();
    let commit = hard_state.commit.max(id.index);
    batch.hard_state(HardState { commit, ..hard_state }).snapshot_mark(mark);
    log.write(&batch)?;
    // DURABILITY: before the machine holds more than a restart would find.
    log.sync()
}
