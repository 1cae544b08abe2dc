//! The settings for repair from peers, and the service that answers peers' repair requests.
//!
//! Each repair connection has a thread that calls [`RepairService`]. Requests for entries and
//! snapshots go to [`RepairServer`]. Requests for a leader's last index go to the Raft thread.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        mpsc::{SyncSender, sync_channel},
    },
    time::{Duration, Instant},
};

use super::{Handle, recovery_steps::peer_needs_new_snapshot};
use crate::{
    call::AdminRequest,
    config::Config,
    inbox::Inbox,
    message::NodeId,
    metrics,
    repair::{RepairData, RepairRate, RepairRequest, RepairResponse, RepairServer},
    status::StatusCell,
    tasks::Report,
};

/// How long to wait for the Raft thread's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// A peer counts as under repair for this long after its last request. A peer that still lacks data
/// repeats a refused request after one second, which is well within this period.
const UNDER_REPAIR_FOR: Duration = Duration::from_secs(5);

/// A snapshot stays open for its next chunk until no peer has sent a request for this long.
const SNAPSHOT_OPEN_FOR: Duration = Duration::from_secs(60);

/// The settings for repairing corrupt data from peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RepairConfig {
    /// The maximum rate at which the node fetches data, 16 MiB/s by default. 0 disables repair, and
    /// the node then does not start on a damaged log.
    pub bytes_per_second: u64,
}

impl Default for RepairConfig {
    fn default() -> Self {
        Self { bytes_per_second: 16 << 20 }
    }
}

impl RepairConfig {
    /// Disables repair from peers.
    #[must_use]
    pub const fn off() -> Self {
        Self { bytes_per_second: 0 }
    }

    pub(super) fn is_on(self) -> bool {
        self.bytes_per_second > 0
    }

    pub(super) fn rate(self, raft: &Config) -> Option<RepairRate> {
        let ticks = Duration::from_secs(1).as_nanos().div_ceil(raft.tick.as_nanos().max(1));
        let ticks_per_second = u64::try_from(ticks).unwrap_or(u64::MAX);
        self.is_on()
            .then_some(RepairRate { ticks_per_second, bytes_per_second: self.bytes_per_second })
    }
}

/// Answers peers' repair requests. Only one request reads from disk at a time.
pub(super) struct RepairService {
    server: Mutex<RepairServer>,
    inbox: Arc<Inbox>,
    status_cell: Arc<StatusCell>,
    /// The peers that are waiting for a response from the Raft thread.
    waiting: Mutex<BTreeMap<NodeId, SyncSender<RepairResponse>>>,
    /// When each peer last requested entries or a snapshot.
    last_requests: Mutex<BTreeMap<NodeId, Instant>>,
}

impl RepairService {
    pub(super) fn new(server: RepairServer, handle: &Handle) -> Self {
        let (inbox, status_cell) = (Arc::clone(&handle.inbox), Arc::clone(&handle.status_cell));
        let (waiting, last_requests) = Default::default();
        Self { server: Mutex::new(server), inbox, status_cell, waiting, last_requests }
    }

    /// The peers that have recently requested entries or a snapshot.
    pub(super) fn peers_under_repair(&self) -> BTreeSet<NodeId> {
        let last_requests = self.last_requests.lock().unwrap_or_else(PoisonError::into_inner);
        let recent = last_requests.iter().filter(|(_, at)| at.elapsed() < UNDER_REPAIR_FOR);
        recent.map(|(id, _)| *id).collect()
    }

    /// Forgets the peers that have stopped sending requests, and closes the snapshot after the last.
    pub(super) fn tick(&self) {
        let mut last_requests = self.last_requests.lock().unwrap_or_else(PoisonError::into_inner);
        last_requests.retain(|_, at| at.elapsed() < SNAPSHOT_OPEN_FOR);
        if last_requests.is_empty()
            && let Ok(mut server) = self.server.try_lock()
        {
            server.close_snapshot();
        }
    }

    /// Answers a request from peer `from`. A request for the leader's last index
    /// ([`RepairRequest::End`]) is passed to the Raft thread. All others are served from disk on
    /// the calling thread.
    pub(super) fn answer(&self, from: NodeId, request: RepairRequest) -> RepairResponse {
        if !matches!(request, RepairRequest::End { .. }) {
            let mut last_requests =
                self.last_requests.lock().unwrap_or_else(PoisonError::into_inner);
            last_requests.insert(from, Instant::now());
            drop(last_requests);
            let applied = self.status_cell.applied();
            // Poisoning is harmless: a panic can only lose the cached snapshot reader.
            let response = self
                .server
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .answer(&request, applied);
            if peer_needs_new_snapshot(&request, &response, applied) {
                self.inbox.admin_request(AdminRequest::Snapshot);
            }
            if let RepairData::Entries { entries, .. } = &response.data {
                metrics::entries_served(entries.len());
            }
            return response;
        }
        let (sender, answer) = sync_channel(1);
        self.waiting().insert(from, sender);
        self.inbox.report(Report::RepairRequest { from, request });
        answer
            .recv_timeout(RESPONSE_TIMEOUT)
            .unwrap_or(RepairResponse { commit: 0, data: RepairData::Nothing })
    }

    /// Delivers the Raft thread's response to the waiting connection.
    pub(super) fn complete(&self, to: NodeId, response: RepairResponse) {
        if let Some(sender) = self.waiting().remove(&to) {
            // The connection may have timed out already.
            let _late = sender.try_send(response);
        }
    }

    fn waiting(&self) -> MutexGuard<'_, BTreeMap<NodeId, SyncSender<RepairResponse>>> {
        // Every update is a single map operation, so poisoning is harmless.
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
