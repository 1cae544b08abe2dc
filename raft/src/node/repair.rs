//! Whether a node heals, and what it gives to others.
//!
//! Above: the connections for healing, each on a thread of its own. Below: [`RepairServer`], which reads the
//! log and snapshots, and the node's thread, which alone knows where a leader's log ends.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        mpsc::{SyncSender, sync_channel},
    },
    time::{Duration, Instant},
};

use super::Handle;
use crate::{
    config::Config,
    driver::admin::AdminRequest,
    inbox::Inbox,
    message::NodeId,
    metrics,
    repair::{RepairData, RepairRate, RepairRequest, RepairResponse, RepairServer},
    status::StatusCell,
    tasks::Report,
};

/// How long the node's thread may take to answer.
const PATIENCE: Duration = Duration::from_secs(1);
/// A node that lacks something asks each of the others at least so often.
const ASKS_EVERY: Duration = Duration::from_secs(5);

/// How a node gets back what its disk has damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Healing {
    /// Bytes in a second that it fetches from the others at most, 16 MiB by default. With 0 it fetches
    /// nothing, and does not start on a damaged log.
    pub bytes_per_second: u64,
}

impl Default for Healing {
    fn default() -> Self {
        Self { bytes_per_second: 16 << 20 }
    }
}

impl Healing {
    /// Nothing is healed.
    #[must_use]
    pub const fn off() -> Self {
        Self { bytes_per_second: 0 }
    }

    pub(super) fn is_on(self) -> bool {
        self.bytes_per_second > 0
    }

    pub(super) fn rate(self, raft: &Config) -> Option<RepairRate> {
        let ticks = Duration::from_secs(1).as_nanos().div_ceil(raft.tick.as_nanos().max(1));
        let second = u64::try_from(ticks).unwrap_or(u64::MAX);
        self.is_on().then_some(RepairRate {
            ticks_per_second: second,
            bytes_per_second: self.bytes_per_second,
        })
    }
}

/// Answers what others ask for. One reads the disk at a time.
pub(super) struct RepairService {
    server: Mutex<RepairServer>,
    inbox: Arc<Inbox>,
    status_cell: Arc<StatusCell>,
    /// Those whose question the node's thread answers.
    waiting: Mutex<BTreeMap<NodeId, SyncSender<RepairResponse>>>,
    /// When somebody last asked for what it lacks.
    asked: Mutex<BTreeMap<NodeId, Instant>>,
}

impl RepairService {
    pub(super) fn new(giver: RepairServer, handle: &Handle) -> Self {
        let (inbox, board) = (Arc::clone(&handle.inbox), Arc::clone(&handle.status_cell));
        let (waiting, asked) = Default::default();
        Self { server: Mutex::new(giver), inbox, status_cell: board, waiting, asked }
    }

    /// Those who lack something, as their questions say.
    pub(super) fn peers_under_repair(&self) -> BTreeSet<NodeId> {
        let mut asked = self.asked.lock().unwrap_or_else(PoisonError::into_inner);
        asked.retain(|_, at| at.elapsed() < ASKS_EVERY);
        asked.keys().copied().collect()
    }

    pub(super) fn answer(&self, from: NodeId, ask: RepairRequest) -> RepairResponse {
        if !matches!(ask, RepairRequest::End { .. }) {
            let mut asked = self.asked.lock().unwrap_or_else(PoisonError::into_inner);
            asked.insert(from, Instant::now());
            drop(asked);
            // A giver that panicked has at most forgotten which snapshot was open.
            let give = self.server.lock().unwrap_or_else(PoisonError::into_inner).answer(&ask);
            // The snapshot may have rotted, or be too old. The state itself can do better.
            if let (RepairRequest::Snapshot { reaches, id: None, .. }, RepairData::Nothing) =
                (&ask, &give.given)
                && self.status_cell.applied() >= *reaches
            {
                self.inbox.admin_request(AdminRequest::Snapshot);
            }
            if let RepairData::Entries { entries, .. } = &give.given {
                metrics::entries_served(entries.len());
            }
            return give;
        }
        let (sender, answer) = sync_channel(1);
        self.waiting().insert(from, sender);
        self.inbox.report(Report::RepairRequest { from, ask });
        answer
            .recv_timeout(PATIENCE)
            .unwrap_or(RepairResponse { commit: 0, given: RepairData::Nothing })
    }

    /// The node's thread has answered.
    pub(super) fn complete(&self, to: NodeId, give: RepairResponse) {
        if let Some(sender) = self.waiting().remove(&to) {
            // Who waited too long has gone.
            let _late = sender.try_send(give);
        }
    }

    fn waiting(&self) -> MutexGuard<'_, BTreeMap<NodeId, SyncSender<RepairResponse>>> {
        // Each change of it is one step.
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
