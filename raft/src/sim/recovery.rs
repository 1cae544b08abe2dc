//! A process in recovery mode. It runs the production steps, and `cluster` supplies its network.

use std::sync::Arc;

use hardlog::{Log, repair::DamagedLog};

use super::process::{NodeParams, REPAIR_RATE};
use crate::{
    error::Error,
    inbox::Inbox,
    message::NodeId,
    node::recovery_steps::{self, LogInfo, SnapshotFetch},
    repair::{LogRepair, RepairClient, RepairGoal, RepairRequest, RepairResponse, RepairServer},
    restriction::Restriction,
    transport::Handshaker,
};

/// What the node has to fetch before it can start.
enum Goal {
    Log { damaged: Box<DamagedLog>, repair: LogRepair },
    Snapshot { log: Log, fetch: SnapshotFetch, is_complete: bool },
}

/// A process in recovery mode.
pub(super) struct Recovery {
    goal: Goal,
    /// The restriction of an open log when recovery mode began.
    pub(super) restriction: Option<Restriction>,
    pub(super) client: RepairClient,
    pub(super) server: RepairServer,
    pub(super) handshaker: Handshaker,
}

impl Recovery {
    pub(super) fn of_damaged_log(
        params: &NodeParams,
        damaged: Box<DamagedLog>,
    ) -> Result<Box<Self>, Error> {
        if damaged.vote_maybe_lost() {
            return Err(Error::VoteInDoubt);
        }
        let info = LogInfo::of_damaged_log(&damaged)?;
        Self::new(params, &info, Goal::Log { damaged, repair: LogRepair::default() })
    }

    pub(super) fn of_corrupt_snapshot(params: &NodeParams, log: Log) -> Result<Box<Self>, Error> {
        let info = LogInfo::of(&log)?;
        let fetch = SnapshotFetch::new(&log);
        Self::new(params, &info, Goal::Snapshot { log, fetch, is_complete: false })
    }

    fn new(params: &NodeParams, info: &LogInfo, goal: Goal) -> Result<Box<Self>, Error> {
        let admission = info.recovery_admission(params.configured.iter().copied());
        let restriction = match &goal {
            Goal::Log { .. } => None,
            Goal::Snapshot { log, .. } => Restriction::of(log),
        };
        Ok(Box::new(Self {
            goal,
            restriction,
            client: RepairClient::new(REPAIR_RATE),
            server: info.repair_server(&params.config),
            // The cluster itself handles a rejection, so nothing reads these reports.
            handshaker: params.handshaker(info, admission, &Arc::new(Inbox::new(0)))?,
        }))
    }

    /// Returns the requests to send now, or `None` if the node has all the data that it needs.
    pub(super) fn next_requests(&mut self) -> Result<Option<Vec<(NodeId, RepairRequest)>>, Error> {
        let request = match &self.goal {
            Goal::Log { damaged, repair } => {
                damaged.missing().map(|want| repair.next_request(&want)).transpose()?
            }
            Goal::Snapshot { fetch, is_complete, .. } => {
                (!is_complete).then(|| fetch.next_request())
            }
        };
        let Some(request) = request else { return Ok(None) };
        let peers = self.handshaker.counters.connected_peers();
        Ok(Some(self.client.next_requests(&peers, &[], &[RepairGoal { request, only_peer: None }])))
    }

    /// Stores a peer's response to `request`.
    pub(super) fn store(
        &mut self,
        from: NodeId,
        request: &RepairRequest,
        response: RepairResponse,
    ) -> Result<(), Error> {
        match &mut self.goal {
            Goal::Log { damaged, repair } => {
                repair.on_response(damaged, from, request, response).map_err(Error::Log)
            }
            Goal::Snapshot { log, fetch, is_complete } => {
                *is_complete = fetch.on_response(log, from, response)?;
                Ok(())
            }
        }
    }

    /// Completes the repair, and returns the log's voting restriction.
    pub(super) fn finish(self) -> Result<Option<Restriction>, Error> {
        let log = match self.goal {
            Goal::Log { damaged, repair } => {
                recovery_steps::finish_log_repair(*damaged, &repair, None)?.0
            }
            Goal::Snapshot { log, .. } => log,
        };
        Ok(Restriction::of(&log))
    }
}
