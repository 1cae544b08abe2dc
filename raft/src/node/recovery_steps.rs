//! The steps of recovery mode, without threads, sockets or clocks. The simulator runs them too.

use bytes::Bytes;
use hardlog::{
    Index, Log, LogId, LogReader, RecoveryReport, SnapshotStore,
    repair::{DamagedLog, RepairError},
};

use crate::{
    boot::{self, configuration_of},
    config::Config,
    error::Error,
    identity,
    incoming_snapshot::IncomingSnapshot,
    membership::Membership,
    message::NodeId,
    origin::{self, Origin},
    repair::{LogRepair, RepairData, RepairRequest, RepairResponse, RepairServer},
    restriction,
    rollback::{self, CounterConfig, RollbackCounters},
    status::VotingRestriction,
    transport::{Admission, History},
};

/// The parts of an open or damaged log that are needed to connect to peers and serve repairs.
pub(crate) struct LogInfo {
    pub(crate) log_id: LogId,
    pub(crate) incarnation: u64,
    /// The encoded log id and incarnation of each known peer.
    pub(crate) seen_peers: Bytes,
    pub(crate) origin: Option<Origin>,
    history: History,
    /// The encoded rollback counters.
    counters: Bytes,
    /// The recovered state is not known to be durable.
    in_doubt: bool,
    pub(super) members: Membership,
    past_members: Vec<NodeId>,
    founders: Membership,
    /// Whether the addresses of `members` are ignored.
    pub(super) relocated: bool,
    reader: LogReader,
    snapshots: SnapshotStore,
}

impl LogInfo {
    pub(crate) fn of(log: &Log) -> Result<Self, Error> {
        let identity = (log.log_id(), log.incarnation());
        let info = Self::new(
            identity,
            log.hard_state().commit,
            |slot| log.meta(slot),
            log.reader(),
            log.snapshots(),
        )?;
        Ok(Self { in_doubt: log.durable() < log.written(), ..info })
    }

    pub(crate) fn of_damaged_log(damaged: &DamagedLog) -> Result<Self, Error> {
        let identity = (damaged.log_id(), damaged.incarnation());
        let reader = damaged.reader().map_err(Error::Log)?;
        let info = Self::new(
            identity,
            damaged.hard_state().commit,
            |slot| damaged.meta(slot),
            reader,
            damaged.snapshots(),
        )?;
        Ok(Self { members: boot::salvaged_members(damaged)?, ..info })
    }

    fn new(
        (log_id, incarnation): (LogId, u64),
        commit: Index,
        slot: impl Fn(u64) -> Option<Bytes>,
        reader: LogReader,
        snapshots: SnapshotStore,
    ) -> Result<Self, Error> {
        // A repair can lose the stored commit index and keep the mark.
        let has_commit = commit > 0 || reader.snapshot_mark().is_some();
        Ok(Self {
            log_id,
            incarnation,
            seen_peers: slot(boot::SEEN_SLOT).unwrap_or_default(),
            origin: Origin::stored(&slot),
            history: History { has_commit, identity: origin::stored_identity(&slot) },
            counters: slot(rollback::SLOT).unwrap_or_default(),
            in_doubt: false,
            members: boot::members(&slot)?,
            past_members: boot::past_members(&slot)?.unwrap_or_default(),
            founders: boot::founders(&slot)?.unwrap_or_default(),
            relocated: false,
            reader,
            snapshots,
        })
    }

    pub(crate) fn counters(&self, config: CounterConfig) -> Result<RollbackCounters, Error> {
        RollbackCounters::from_slot(&self.counters, config, self.in_doubt)
    }

    /// The admission in recovery mode. `configured` are the peers that the node was started with.
    pub(crate) fn recovery_admission(&self, configured: impl Iterator<Item = NodeId>) -> Admission {
        let admission =
            Admission::for_recovery(&self.members, &self.past_members, configured, &self.founders);
        Admission { history: self.history, ..admission }
    }

    pub(crate) fn repair_server(&self, raft: &Config) -> RepairServer {
        let log = self.reader.clone();
        let snapshots = self.snapshots.clone();
        RepairServer::new(log, snapshots, raft.entries_bytes_max(), raft.snapshot_chunk_bytes)
    }
}

/// The download of a snapshot from which an open log can continue.
pub(crate) struct SnapshotFetch {
    /// The snapshot must cover at least the index just before the log's first entry.
    pub(super) min_index: Index,
    open: IncomingSnapshot,
}

impl SnapshotFetch {
    pub(crate) fn new(log: &Log) -> Self {
        Self {
            min_index: log.first_log_index().saturating_sub(1),
            open: IncomingSnapshot::default(),
        }
    }

    pub(crate) fn next_request(&self) -> RepairRequest {
        RepairRequest::Snapshot {
            min_index: self.min_index,
            id: self.open.id(),
            offset: self.open.offset(),
        }
    }

    /// Stores a chunk. Returns true once the snapshot is complete and the log continues from it.
    pub(crate) fn on_response(
        &mut self,
        log: &mut Log,
        from: NodeId,
        response: RepairResponse,
    ) -> Result<bool, Error> {
        let RepairData::Snapshot(chunk) = response.data else {
            self.open.abandon(); // Peers may have a newer snapshot by now.
            return Ok(false);
        };
        // Check this before storing anything: a snapshot without a configuration is unusable.
        configuration_of(&chunk.meta(), chunk.offer.id.index)?;
        let begin = |offer| log.snapshots().receive(offer);
        let complete = self.open.store(from, &chunk, begin).map_err(Error::Log)?;
        let Some(complete) = complete else { return Ok(false) };
        // DURABILITY: the file is synced and renamed before the log records its mark.
        let mark = complete.commit().map_err(Error::Log)?;
        // Start-up falls back to an older snapshot than the marked one without a new mark.
        if log.snapshot_mark().is_none_or(|marked| marked.id.index < mark.id.index) {
            boot::adopt_snapshot(log, mark.id, Some(mark))?;
        }
        Ok(true)
    }
}

/// Repairs a log that lacks no more data. `refused_by` is the peer, if any, that has rejected this
/// node as rolled back; the rejection is recorded in the repaired log.
pub(crate) fn finish_log_repair(
    damaged: DamagedLog,
    repair: &LogRepair,
    refused_by: Option<NodeId>,
) -> Result<(Log, RecoveryReport), Error> {
    let tail_lost_term = damaged.lost_end().then(|| damaged.hard_state().term);
    let mut slots = boot::slots_after_repair(|slot| damaged.meta(slot), tail_lost_term);
    slots.extend(refused_by.map(identity::rejected_slot));
    match damaged.repair(&slots) {
        // Participating could resurrect entries that the cluster has overwritten.
        Ok((mut log, _)) if !repair.is_applied_to(&log) => {
            restriction::record(&mut log, VotingRestriction::LostVote).map_err(Error::Log)?;
            tracing::error!("the repaired log does not hold the entries fetched from peers");
            Err(Error::VoteInDoubt)
        }
        Ok(repaired) => Ok(repaired),
        Err(RepairError::Log(error)) => Err(Error::Log(error)),
        Err(refused) => Err(Error::NotMended(refused.to_string())),
    }
}

/// Whether a node that has applied `applied` should take a snapshot for a peer's next request,
/// because it had none to offer: its own is missing, corrupt or too old.
pub(crate) fn peer_needs_new_snapshot(
    request: &RepairRequest,
    response: &RepairResponse,
    applied: Index,
) -> bool {
    let is_covered = matches!(
        request,
        RepairRequest::Snapshot { min_index, id: None, .. } if applied >= *min_index
    );
    is_covered && response.data == RepairData::Nothing
}
