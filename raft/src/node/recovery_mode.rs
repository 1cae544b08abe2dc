//! Recovery mode: the node fetches the data that it needs in order to start, and serves repairs to
//! its peers, but does not participate in Raft.
//!
//! This runs on the Raft thread. The transport drops all Raft messages, so peers see the node as
//! down. Client requests fail with `NotLeader`, without a leader hint.
//!
//! A node that lacks only a usable snapshot waits here too. Its log is intact, so it could safely
//! vote and acknowledge entries. It does not, because it has no state to apply them to, and the
//! wait lasts only until a peer has sent its snapshot.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use hardlog::{Index, Log};

use super::{
    Handle, RepairService,
    peers::{add_fallback, prefer},
    recovery_steps::SnapshotFetch,
};
use crate::{
    error::Error,
    identity,
    inbox::Input,
    member::Member,
    message::NodeId,
    metrics,
    repair::{RepairClient, RepairData, RepairGoal, RepairRequest, RepairResponse, logging},
    rollback::RollbackCounters,
    tasks::Report,
    transport::{Endpoint, Notice, Transport},
};

/// After this long without progress, assume that only an unreachable node has the data.
const NO_PROGRESS_TIMEOUT: Duration = Duration::from_secs(5);
/// How often to retry a repair that failed because the disk is full.
pub(super) const DISK_FULL_RETRY: Duration = Duration::from_secs(2);

/// The state of a node in recovery mode.
pub(super) struct RecoveryMode {
    pub(super) handle: Handle,
    pub(super) transport: Transport,
    /// The addresses of the peers.
    pub(super) endpoints: BTreeMap<NodeId, Vec<Endpoint>>,
    /// The address that each peer has announced last.
    pub(super) announced: BTreeMap<NodeId, SocketAddr>,
    /// The address that each peer's own log holds for it.
    pub(super) stored_addresses: BTreeMap<NodeId, SocketAddr>,
    pub(super) counters: Arc<RollbackCounters>,
    pub(super) repair_service: Arc<RepairService>,
    pub(super) client: RepairClient,
    pub(super) tick: Duration,
    pub(super) started: Instant,
    /// The node will never participate again, so rejections by peers are ignored.
    pub(super) retired: bool,
    /// The index of the first entry that is currently missing.
    pub(super) first_missing: Index,
    /// When a peer last supplied data.
    pub(super) last_progress: Instant,
}

impl RecoveryMode {
    pub(super) fn id(&self) -> NodeId {
        self.handle.status().id
    }

    /// The connected peers that support repair requests.
    pub(super) fn peers(&self) -> BTreeSet<NodeId> {
        self.counters.connected_peers()
    }

    /// Records the number of missing entries and the first missing index for the status.
    pub(super) fn publish_missing(&mut self, count: u64, first: Index) {
        self.first_missing = first;
        self.handle.status_cell.update(|status| status.lacks = count);
    }

    /// Updates the status and the metrics after one iteration of the event loop.
    fn record_iteration(&self) {
        let status_cell = &self.handle.status_cell;
        status_cell.record_iteration(false);
        let waits = if self.retired { Duration::ZERO } else { self.started.elapsed() };
        metrics::set_faulty_entries(status_cell.read().lacks, waits);
        let stuck = self.first_missing > 0 && self.last_progress.elapsed() > NO_PROGRESS_TIMEOUT;
        status_cell.update(|status| status.waits_for = stuck.then_some(self.first_missing));
    }

    /// Serves repairs until the node shuts down.
    pub(super) fn serve(&mut self) {
        while self.serve_for(Duration::MAX) {}
    }

    /// Serves repairs until a step that failed on a full disk is due again. Returns false if the
    /// node is shutting down.
    pub(super) fn wait_for_space(&mut self, error: &Error) -> bool {
        tracing::warn!(%error, "waiting for space, descriptors, threads or memory to repair the log");
        self.serve_for(DISK_FULL_RETRY)
    }

    /// Serves repairs for `time`. Returns false if the node is shutting down.
    fn serve_for(&mut self, time: Duration) -> bool {
        let started = Instant::now();
        loop {
            if started.elapsed() >= time {
                return true;
            }
            let input = self.handle.inbox.take(Instant::now() + self.tick, false);
            if input.closed {
                return false;
            }
            self.record_iteration();
            // Serving is safe even if peers reject this node, because they verify what it sends.
            let _refused = self.handle_input(input);
        }
    }

    /// Fetches a snapshot from which the log can continue, and marks it in the log. Returns false
    /// if the node shuts down first.
    pub(super) fn fetch_snapshot(&mut self, log: &mut Log) -> Result<bool, Error> {
        let (id, started) = (self.id(), Instant::now());
        let mut fetch = SnapshotFetch::new(log);
        tracing::info!("{}", logging::faulty_snapshot(id));
        self.publish_missing(0, fetch.min_index.max(1));
        loop {
            let answer = self.request(fetch.next_request()).inspect_err(|error| {
                if let Error::Disowned { by } = error {
                    identity::mark_rejected(log, *by);
                }
            });
            let Some((from, _, response)) = answer? else { return Ok(false) };
            match fetch.on_response(log, from, response) {
                Ok(false) => {}
                Ok(true) => {
                    let sources = BTreeSet::from([from]);
                    tracing::info!("{}", logging::repaired(id, started.elapsed(), 0, &sources));
                    return Ok(true);
                }
                Err(error) if error.is_shortage() => {
                    if !self.wait_for_space(&error) {
                        return Ok(false);
                    }
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends `request` to one peer after another. Returns the first response, which may belong to
    /// an earlier request, or `None` if the node shuts down first.
    pub(super) fn request(
        &mut self,
        request: RepairRequest,
    ) -> Result<Option<(NodeId, RepairRequest, RepairResponse)>, Error> {
        let goals = [RepairGoal { request, only_peer: None }];
        let mut next_tick = Instant::now() + self.tick;
        loop {
            for (peer, request) in
                self.client.next_requests(&self.counters.connected_peers(), &[], &goals)
            {
                self.transport.send_repair_request(peer, request);
            }
            let input = self.handle.inbox.take(next_tick, false);
            if input.closed {
                return Ok(None);
            }
            while Instant::now() >= next_tick {
                next_tick += self.tick;
                self.client.tick();
                self.record_iteration();
            }
            if let Some((from, request, response)) = self.handle_input(input)? {
                let is_empty = match &response.data {
                    RepairData::Entries { entries, .. } => entries.is_empty(),
                    data => *data == RepairData::Nothing,
                };
                if !is_empty {
                    self.last_progress = Instant::now();
                }
                return Ok(Some((from, request, response)));
            }
        }
    }

    /// Dials a peer at the address that it has announced, as well as at the known ones.
    fn on_notice(&mut self, from: NodeId, notice: &Notice) {
        let (addresses, address) = match notice {
            Notice::Place(Member { address: Some(address), .. }) => (&mut self.announced, *address),
            Notice::StoredAddress(address) => (&mut self.stored_addresses, *address),
            _ => return,
        };
        if addresses.insert(from, address) == Some(address) {
            return;
        }
        let mut endpoints = self.endpoints.clone();
        for (id, address) in &self.announced {
            prefer(endpoints.entry(*id).or_default(), Some(*address));
        }
        for (id, address) in &self.stored_addresses {
            add_fallback(endpoints.entry(*id).or_default(), *address);
        }
        self.transport.set_endpoints(&endpoints);
    }

    fn handle_input(
        &mut self,
        mut input: Input,
    ) -> Result<Option<(NodeId, RepairRequest, RepairResponse)>, Error> {
        input.redirect(None);
        self.handle.inbox.take_requests().redirect(None);
        for ((from, _), notice) in &input.notices {
            self.on_notice(*from, notice);
        }
        self.transport.retry_senders();
        let mut answer = None;
        for report in input.reports {
            match report {
                Report::RepairResponse { from, response } => {
                    let found = self.client.on_response(from, response);
                    answer = found.map(|(request, response)| (from, request, response)).or(answer);
                }
                Report::RepairRequest { from, .. } => {
                    self.repair_service
                        .complete(from, RepairResponse { commit: 0, data: RepairData::Nothing });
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
