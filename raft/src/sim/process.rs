//! A node process without threads: the production core, driver, log, applier and snapshot transfer
//! worker on a simulated disk.
//!
//! A real node runs these on four threads. Here `cluster` calls each unit of work explicitly: a
//! round of the Raft thread, a pass of the applier, a transfer task or the writing of a snapshot.

mod start;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
        mpsc::Receiver,
    },
    time::Instant,
};

use bytes::Bytes;
use hardlog::{EntryId, Index, Log, SnapshotMark, fs::sim::SimFs};

pub(super) use self::start::{NodeParams, Start};
use crate::{
    applier::{Applier, SnapshotJob},
    boot,
    call::{AdminRequest, Call, Proposal, ProposalKind, ProposeError},
    config::Config,
    core::{Configuration, Core, Membership, PeerState, RoleName},
    driver::{Driver, Output},
    error::Error,
    inbox::Inbox,
    message::{HandoverNotice, Message, NodeId},
    node::recovery_steps::peer_needs_new_snapshot,
    repair::{self, RepairRequest, RepairResponse, RepairServer},
    snapshot_transfer::SnapshotTransferWorker,
    state_machine::{APPLY_BATCH_COMMANDS, StateMachine},
    status::{Status, StatusCell},
    tasks::{Report, TransferTask},
    transport::{Admission, Handshaker, History},
    view::View,
};

/// The repair rate. Ten ticks count as a second, so that a run covers more repair activity.
pub(super) const REPAIR_RATE: repair::RepairRate =
    repair::RepairRate { ticks_per_second: 10, bytes_per_second: 1 << 20 };

/// Identifies one process of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ProcessId {
    /// The node that the process runs.
    pub(super) node: NodeId,
    /// Distinguishes the process from earlier and later processes of the same node.
    pub(super) generation: u64,
}

/// A client's request that waits for the Raft thread.
enum QueuedRequest {
    Proposals(Vec<Proposal>),
    Read(Call<()>),
}

/// Outgoing repair messages and peer states.
#[derive(Default)]
struct PeerOutbox {
    /// Repair requests, with their receivers.
    repair_requests: Vec<(NodeId, RepairRequest)>,
    /// This node's state, with the peers to send it to.
    states: Vec<(NodeId, PeerState)>,
    /// The leader, if it must be told of backpressure.
    backpressure: Option<NodeId>,
    handover: Vec<(NodeId, HandoverNotice)>,
    /// Repair responses, with their receivers.
    repair_responses: Vec<(ProcessId, RepairResponse)>,
    /// For each peer, the generation of the process that sent its latest request.
    requesters: BTreeMap<NodeId, u64>,
}

/// A background thread of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Worker {
    Applier,
    SnapshotTransfer,
    SnapshotWriter,
    /// The part of the log's own worker that deletes old snapshots.
    SnapshotDeleter,
}

impl Worker {
    pub(super) const ALL: [Self; 4] =
        [Self::Applier, Self::SnapshotTransfer, Self::SnapshotWriter, Self::SnapshotDeleter];
}

/// A running node process.
pub(super) struct NodeProcess {
    disk: SimFs,
    config: Config,
    driver: Driver,
    applier: Applier<Box<dyn StateMachine>>,
    transfer_worker: SnapshotTransferWorker,
    inbox: Arc<Inbox>,
    /// The last index of the newest snapshot received from a peer.
    installed: Index,
    jobs: Receiver<SnapshotJob>,
    transfer_tasks: VecDeque<TransferTask>,
    snapshot_jobs: VecDeque<SnapshotJob>,
    /// The node's identity, and its record of its peers' identities.
    pub(super) handshaker: Handshaker,
    /// The peers that the node was started with.
    configured: Vec<NodeId>,
    founders: Membership,
    /// The configurations, departing nodes and history from which the admission was last computed.
    admitted: (Vec<Configuration>, BTreeSet<NodeId>, History),
    repair_server: RepairServer,
    snapshots_kept: Option<usize>,
    /// The marked snapshot whose predecessors were last deleted.
    cleaned_up_to: Option<EntryId>,
    /// Present while the Raft thread is stalled.
    queued_requests: Option<Vec<QueuedRequest>>,
    /// A snapshot that this process wrote, although it names no members.
    pub(super) snapshot_without_members: Option<EntryId>,
    /// New rollback counter values, with the peers to send them to.
    counters: Vec<(NodeId, u64)>,
    /// The entries known to be faulty when the log was opened. Reads may discover more.
    pub(super) faulty_at_open: BTreeSet<EntryId>,
    outbox: PeerOutbox,
    /// Whether the applier is blocked on a faulty entry. It retries at the next tick.
    applier_waits: bool,
    /// Whether a disk fault, such as a full disk or a short write, was injected. If so, the node
    /// may have discarded unwritten entries, and its commit index may have moved back with them.
    pub(super) had_io_fault: bool,
    /// The states that saves would have produced which the log has refused since its last write,
    /// each with that write's ticket.
    pub(super) refused_saves: Vec<(hardlog::Ticket, (hardlog::HardState, EntryId))>,
    failed: Option<Error>,
}

impl NodeProcess {
    // ---- accessors

    pub(super) fn core(&self) -> &Core<View> {
        self.driver.core()
    }

    pub(super) fn log(&self) -> &Log {
        self.driver.log()
    }

    pub(super) fn ops(&self) -> u64 {
        self.disk.ops()
    }

    pub(super) fn applied(&self) -> Index {
        self.applier.status_cell.applied()
    }

    pub(super) fn status_cell(&self) -> Arc<StatusCell> {
        Arc::clone(&self.applier.status_cell)
    }

    /// Returns the applied index, or the index of a snapshot being installed if that is higher.
    pub(super) fn applied_or_installed(&self) -> Index {
        self.applied().max(self.installed())
    }

    /// The index of the last snapshot that this process installed, or 0.
    pub(super) fn installed(&self) -> Index {
        self.installed
    }

    /// Returns the error that stopped the process, if any.
    pub(super) fn failed(&self) -> Option<&Error> {
        self.failed.as_ref()
    }

    pub(super) fn is_leader(&self) -> bool {
        self.core().role() == RoleName::Leader
    }

    /// Returns whether the log has writes that it does not yet know to be durable.
    pub(super) fn wants_sync(&self) -> bool {
        self.log().written() > self.log().durable()
    }

    pub(super) fn has_work(&self, worker: Worker) -> bool {
        match worker {
            Worker::Applier => self.applier.queue.has_work() && !self.applier_waits,
            Worker::SnapshotTransfer => !self.transfer_tasks.is_empty(),
            Worker::SnapshotWriter => !self.snapshot_jobs.is_empty(),
            Worker::SnapshotDeleter => self.due_deletion().is_some(),
        }
    }

    /// Returns a durable mark whose predecessors have not been deleted, and how many files to keep.
    fn due_deletion(&self) -> Option<(EntryId, usize)> {
        let kept = self.snapshots_kept?;
        let marked = self.log().snapshot_mark()?.id;
        (self.cleaned_up_to != Some(marked) && !self.wants_sync()).then_some((marked, kept))
    }

    // ---- the Raft thread

    /// Returns whether so much data is unwritten that a round should precede the next message.
    pub(super) fn has_write_backlog(&self) -> bool {
        self.driver.has_write_backlog(self.config.unsaved_bytes_max)
    }

    /// Handles an incoming message.
    pub(super) fn step(&mut self, message: Message) {
        self.driver.step(message);
    }

    pub(super) fn tick(&mut self) -> Vec<Message> {
        let mut out = Output::default();
        self.applier_waits = false;
        if !self.faulty_at_open.is_empty() {
            // Forget repaired entries. If one is corrupted again, the node cannot know until it
            // reads it.
            let faults = self.log().faulty_entries();
            self.faulty_at_open.retain(|id| faults.iter().any(|fault| fault.id == *id));
        }
        self.driver.tick(&mut out);
        self.route_output(out)
    }

    pub(super) fn propose(
        &mut self,
        data: &Bytes,
        done: impl FnOnce(Result<Bytes, ProposeError>) + Send + 'static,
    ) {
        let call = Call::new(&Arc::new(AtomicUsize::new(0)), done);
        self.propose_all(vec![Proposal { data: data.clone(), call, kind: ProposalKind::First }]);
    }

    pub(super) fn propose_all(&mut self, proposals: Vec<Proposal>) {
        self.submit(QueuedRequest::Proposals(proposals));
    }

    pub(super) fn read(&mut self, done: impl FnOnce(Result<(), ProposeError>) + Send + 'static) {
        self.submit(QueuedRequest::Read(Call::new(&Arc::new(AtomicUsize::new(0)), done)));
    }

    fn submit(&mut self, request: QueuedRequest) {
        match (&mut self.queued_requests, request) {
            (Some(queue), request) => queue.push(request),
            (None, QueuedRequest::Proposals(proposals)) => self.driver.propose_all(proposals),
            (None, QueuedRequest::Read(call)) => self.driver.read(call),
        }
    }

    /// Makes clients' requests wait until [`Self::handle_queued_requests`].
    pub(super) fn queue_requests(&mut self) {
        self.queued_requests.get_or_insert_default();
    }

    pub(super) fn handle_queued_requests(&mut self) {
        self.queued_requests.take().into_iter().flatten().for_each(|request| self.submit(request));
    }

    /// Updates the admission if the membership has changed. Returns the peers whose connections
    /// must then be closed.
    pub(super) fn update_admission(&mut self) -> Option<BTreeSet<NodeId>> {
        let core = self.driver.core();
        let departing = Admission::departing(core);
        let history = History::of(core);
        if core.configurations() == self.admitted.0
            && departing == self.admitted.1
            && history == self.admitted.2
        {
            return None;
        }
        self.admitted = (core.configurations().to_vec(), departing, history);
        let admission = Admission::of(core, self.configured.iter().copied(), &self.founders);
        let mut closed = admission.removed.clone();
        closed.extend(self.handshaker.set_admission(admission));
        Some(closed)
    }

    pub(super) fn admin_request(&mut self, request: AdminRequest) {
        self.driver.admin_request(request);
    }

    /// Tells the driver that more time has passed than its ticks account for.
    pub(super) fn ticks_missed(&mut self) {
        self.driver.ticks_missed();
    }

    /// Handles the reports of the other threads, and returns the messages to send.
    pub(super) fn handle_reports(&mut self) -> Vec<Message> {
        self.drive(Self::report_all)
    }

    /// Runs one iteration of the Raft thread, and returns the messages to send.
    pub(super) fn round(&mut self) -> Vec<Message> {
        self.drive(|process, out| {
            process.report_all(out)?;
            let pumped = process.driver.pump(out);
            let written = process.log().written();
            process.refused_saves.retain(|(before, _)| *before == written);
            let refused = process.driver.refused_save.take();
            process.refused_saves.extend(refused.map(|state| (written, state)));
            pumped
        })
    }

    fn report_all(&mut self, out: &mut Output) -> Result<(), Error> {
        for report in self.inbox.take(Instant::now(), false).reports {
            if let Report::SnapshotReceived { mark, .. } = &report {
                self.installed = self.installed.max(mark.id.index);
            }
            self.driver.report(report, out)?;
        }
        Ok(())
    }

    /// Runs `work` unless the process has failed. An error stops the process.
    fn drive(
        &mut self,
        work: impl FnOnce(&mut Self, &mut Output) -> Result<(), Error>,
    ) -> Vec<Message> {
        let mut out = Output::default();
        if self.failed.is_none() {
            self.failed = work(self, &mut out).err();
        }
        if self.failed.is_none() { self.route_output(out) } else { Vec::new() }
    }

    fn route_output(&mut self, out: Output) -> Vec<Message> {
        out.transfer_tasks.into_iter().for_each(|task| task.enqueue(&mut self.transfer_tasks));
        self.counters.extend(out.counters);
        self.outbox.repair_requests.extend(out.repair_requests);
        self.outbox.states.extend(out.states);
        self.outbox.handover.extend(out.handover);
        self.outbox.backpressure = out.backpressure.or(self.outbox.backpressure);
        let requester = |node| ProcessId {
            node,
            generation: self.outbox.requesters.get(&node).copied().unwrap_or(0),
        };
        self.outbox.repair_responses.extend(
            out.repair_responses.into_iter().map(|(to, response)| (requester(to), response)),
        );
        out.send
    }

    /// Takes the new rollback counter values, with the peers to send them to.
    pub(super) fn take_counters(&mut self) -> Vec<(NodeId, u64)> {
        std::mem::take(&mut self.counters)
    }

    pub(super) fn take_states(&mut self) -> Vec<(NodeId, PeerState)> {
        std::mem::take(&mut self.outbox.states)
    }

    pub(super) fn peer_state(&mut self, from: NodeId, state: PeerState) {
        self.driver.peer_state(from, state);
    }

    pub(super) fn take_handover_notices(&mut self) -> Vec<(NodeId, HandoverNotice)> {
        std::mem::take(&mut self.outbox.handover)
    }

    pub(super) fn on_handover_notice(&mut self, from: NodeId, notice: HandoverNotice) {
        self.driver.on_handover_notice(from, notice);
    }

    pub(super) fn take_backpressure(&mut self) -> Option<NodeId> {
        self.outbox.backpressure.take()
    }

    pub(super) fn on_backpressure(&mut self, from: NodeId) {
        self.driver.on_backpressure(from);
    }

    pub(super) fn on_arriving(&mut self, from: NodeId) {
        self.driver.on_arriving(from);
    }

    /// The part of the status that the driver fills in.
    pub(super) fn status(&self) -> Status {
        let mut status = Status::new(self.core().id());
        self.driver.publish(&mut status);
        status
    }

    // ---- repair from peers

    /// Takes the outgoing repair requests.
    pub(super) fn take_repair_requests(&mut self) -> Vec<(NodeId, RepairRequest)> {
        std::mem::take(&mut self.outbox.repair_requests)
    }

    /// Takes the outgoing repair responses.
    pub(super) fn take_repair_responses(&mut self) -> Vec<(ProcessId, RepairResponse)> {
        std::mem::take(&mut self.outbox.repair_responses)
    }

    /// Serves a repair request. The driver answers last-index requests in its next round.
    pub(super) fn on_repair_request(&mut self, by: ProcessId, request: &RepairRequest) {
        let ProcessId { node: from, generation } = by;
        self.outbox.requesters.insert(from, generation);
        if matches!(request, RepairRequest::End { .. }) {
            return self.inbox.report(Report::RepairRequest { from, request: request.clone() });
        }
        let response = self.repair_server.answer(request, self.applied());
        if peer_needs_new_snapshot(request, &response, self.applied()) {
            self.admin_request(AdminRequest::Snapshot);
        }
        self.outbox.repair_responses.push((by, response));
    }

    /// Passes a peer's repair response to the driver.
    pub(super) fn take(&mut self, from: NodeId, response: RepairResponse) {
        self.inbox.report(Report::RepairResponse { from, response });
    }

    // ---- background threads

    /// Returns the serialized state of the state machine.
    pub(super) fn serialized_state(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let written = self.applier.machine.snapshot().write_to(&mut bytes);
        written.expect("writing to a Vec cannot fail");
        bytes
    }

    /// The index that the state machine reaches with its next call.
    pub(super) fn next_batch_end(&self) -> Index {
        let target = self.applier.queue.target();
        let needs_snapshot = self.applied() + 1 < self.log().first_log_index();
        let batch_end = self.applied() + APPLY_BATCH_COMMANDS as u64;
        if needs_snapshot { target } else { target.min(batch_end) }
    }

    /// Runs the applier up to `limit`. Returns whether the Raft thread should run a round.
    pub(super) fn apply_until(&mut self, limit: Index) -> bool {
        match self.applier.work_until(limit) {
            Ok(is_finished) => self.applier_waits = !is_finished && self.applied() < limit,
            Err(error) => {
                self.inbox.report(Report::Failed(error));
                return true;
            }
        }
        self.snapshot_jobs.extend(self.jobs.try_iter());
        false
    }

    /// Runs one job of `worker`. Returns whether the Raft thread should run a round.
    pub(super) fn work(&mut self, worker: Worker) -> bool {
        match worker {
            Worker::Applier => self.apply_until(Index::MAX),
            Worker::SnapshotTransfer => {
                let Some(job) = self.transfer_tasks.pop_front() else { return false };
                self.transfer_worker.work(job);
                true
            }
            Worker::SnapshotDeleter => {
                let Some((marked, kept)) = self.due_deletion() else { return false };
                self.cleaned_up_to = Some(marked);
                let _retried_at_next_mark = self.log().snapshots().remove_older(marked, kept);
                false
            }
            Worker::SnapshotWriter => {
                let Some(job) = self.snapshot_jobs.pop_front() else { return false };
                if let Some(report) = job.run(&self.log().snapshots()) {
                    if let Report::SnapshotTaken(mark) = report {
                        self.inspect_snapshot(mark);
                    }
                    self.inbox.report(report);
                }
                self.applier.snapshot_trigger.busy.store(false, Ordering::Release);
                true
            }
        }
    }

    fn inspect_snapshot(&mut self, mark: SnapshotMark) {
        let Ok(snapshot) = self.log().snapshots().open(mark.id) else { return };
        let found = boot::configuration_of(snapshot.meta(), mark.id.index);
        if !found.is_ok_and(|found| !found.membership.is_empty()) {
            self.snapshot_without_members = Some(mark.id);
        }
    }

    /// Shuts the node down in an orderly way.
    #[cfg(test)]
    pub(super) fn shut_down(self) -> hardlog::Result<()> {
        self.driver.into_log().close()
    }

    /// Accepts no write before the next sync, which therefore covers only the earlier ones.
    pub(super) fn block_writes(&mut self) {
        self.driver.disk_is_busy = true;
    }

    /// Syncs everything that the log has written.
    pub(super) fn sync(&mut self) {
        self.driver.disk_is_busy = false;
        if self.failed.is_none() {
            // The log's callback delivers the result, including any error, to the driver.
            let _reported_by_callback = self.log().sync();
        }
    }
}
