//! The one place where a [`Ready`] meets the log: save, sync, send, apply.
//!
//! ```text
//!   pump:  watermark ─▶ proof ─▶ core.durable ─▶ core.ready
//!                                                  │
//!          one Batch ─▶ log.try_write ─▶ ticket ◀──┤ save
//!          promises, opened by the proof ◀─────────┤ promises
//!          jobs for the applier ◀──────────────────┤ apply_to, reads
//!          messages ◀──────────────────────────────┘ send
//! ```
//! Above: the node, which feeds it from an inbox and carries out what it puts into [`Output`].
//! Below: the core and the log. It waits for nothing: when the log would have to wait, the save
//! stays in the core and is tried again.
//!
//! Invariants:
//! - Term, vote, truncation and entries of a step are one batch; so are the reset, the hard state
//!   and the mark of a snapshot that is installed.
//! - A promise leaves only when the log's own watermark covers the save that it needs.
//! - An installed snapshot is restored only after the batch that marks it is durable, and before
//!   any entry after it is applied.
//! - The log is trimmed only in the batch that marks the snapshot, or after it.

pub(crate) mod admin;
mod maybe_lost;
mod monitor;
mod repair;
mod retention;
mod rollback_guard;
mod save;
mod sizes;
#[cfg(test)]
mod tests;
mod trace_events;
mod transfer;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex, atomic::AtomicU64},
};

use bytes::Bytes;
use hardlog::{Batch, Error as LogError, Index, Log, SnapshotMark, Syncer, Term, Ticket};

use self::{
    admin::{AdminRequest, PendingAdmin},
    monitor::Monitor,
    repair::RepairState,
    retention::Retention,
    rollback_guard::RollbackGuard,
    sizes::LogSizeEstimator,
    trace_events::Unsynced,
    transfer::Transfers,
};
use crate::{
    boot::{self, SeenPeers},
    call::{Call, ProposeError},
    config::Policy,
    core::{Core, Install, PeerState, RoleName},
    durable::{Durable, Ledger, Promise, SaveNumber},
    error::Error,
    identity,
    message::{Message, NodeId},
    metrics,
    ready::{ReadReady, ReadToken, Ready, Snapshots},
    repair::{RepairRate, RepairRequest, RepairResponse},
    rollback::RollbackCounters,
    status::StatusCell,
    tasks::{ApplyTask, PendingProposal, Report, TransferTask},
    trace::{Voice, What},
    view::View,
};

/// What a round of the driver wants done.
#[derive(Default)]
pub(crate) struct Output {
    pub(crate) send: Vec<Message>,
    pub(crate) apply: Vec<ApplyTask>,
    pub(crate) transfer_tasks: Vec<TransferTask>,
    /// New numbers of this node, and who is to hear them.
    pub(crate) counters: Vec<(NodeId, u64)>,
    /// This node's state, and the peers to send it to.
    pub(crate) states: Vec<(NodeId, PeerState)>,
    /// What others are asked for, since the log lacks it.
    pub(crate) repair_requests: Vec<(NodeId, RepairRequest)>,
    /// Answers of this driver to others.
    pub(crate) repair_responses: Vec<(NodeId, RepairResponse)>,
    /// The log could not take the save yet: pump again soon.
    pub(crate) retry_soon: bool,
}

/// What a driver starts with.
pub(crate) struct DriverParts {
    pub(crate) core: Core<View>,
    pub(crate) log: Log,
    /// Highest index that the state machine holds.
    pub(crate) applied: Index,
    /// Entries that stay behind a snapshot, and their bytes.
    pub(crate) retained_entries: u64,
    pub(crate) retained_bytes: u64,
    /// Called, from any thread, when the log's watermark rose or a sync failed.
    pub(crate) wake: Arc<dyn Fn() + Send + Sync>,
    /// Index of the newest snapshot that was installed.
    pub(crate) installed: Arc<AtomicU64>,
    /// Tells what happens to the node.
    pub(crate) node_tracer: Voice,
    /// Those of the log.
    pub(crate) counters: Arc<RollbackCounters>,
    /// Says how far entries are applied.
    pub(crate) status_cell: Arc<StatusCell>,
    /// How fast others are asked for what the log lacks; none if it is not healed.
    pub(crate) repair_rate: Option<RepairRate>,
    pub(crate) policy: Policy,
}

/// Drives one node.
pub(crate) struct Driver {
    core: Core<View>,
    log: Log,
    syncer: Syncer,
    ledger: Ledger<Ticket>,
    /// Promises that wait for the watermark, in the order in which they were made.
    deferred_replies: VecDeque<Promise<Message>>,
    /// Proposals of this leader that are not handed to the applier yet, by index.
    waiting: VecDeque<PendingProposal>,
    reads: BTreeMap<ReadToken, Call<()>>,
    next_read: ReadToken,
    /// Reads that wait for the applier to be handed what they need.
    ready_reads: Vec<(ReadReady, Call<()>)>,
    /// Up to where entries were handed to the applier.
    dispatched: Index,
    /// Commit index that is durable here, as the core last said.
    apply_to: Index,
    transfers: Transfers,
    /// A snapshot of this node's own state that the log does not mark yet.
    unmarked_snapshot: Option<SnapshotMark>,
    /// The leader's snapshot that the next save begins the log with.
    install: Option<SnapshotMark>,
    /// The save that marked it, and the snapshot to restore once that is durable.
    restore: Option<(SaveNumber, SnapshotMark)>,
    retained_entries: u64,
    sizes: LogSizeEstimator,
    /// Ticks since the disk was found full, until the log takes entries again.
    full_ticks: Option<u32>,
    wake: Arc<dyn Fn() + Send + Sync>,
    installed: Arc<AtomicU64>,
    /// What the log's callback said of a sync that failed.
    sync_failure: Arc<Mutex<Option<LogError>>>,
    /// A sync failed for now; the log is asked again at the next tick.
    retry_sync: bool,
    admin: PendingAdmin,
    /// Peers as their last hello showed them, and whether the log has yet to be told.
    seen_peers: SeenPeers,
    seen_peers_dirty: bool,
    /// The term in which the log was opened, while the node abstains.
    loss_term: Option<Term>,
    /// An operator accepted a loss: there is no vote before that is made up for.
    abstains: bool,
    /// The batch with which a log that had lost its end got everything again, until the slot says so.
    tail_recovered_at: Option<Ticket>,
    rollback_guard: RollbackGuard,
    repair: Option<RepairState>,
    node_tracer: Voice,
    unsynced: Unsynced,
    policy: Policy,
    retention: Retention,
    monitor: Monitor,
    /// The log still records `maybe_lost`, although the core may have recovered.
    maybe_lost_is_stored: bool,
    /// Ticks until the leader may be asked for its last index again.
    last_index_retry_ticks: u32,
}

impl Driver {
    pub(crate) fn new(parts: DriverParts) -> Self {
        let opened_in = parts.log.hard_state().term;
        let unsynced = Unsynced::new(parts.log.incarnation());
        let abstains = boot::abstains(&parts.log);
        let log = &parts.log;
        let sizes =
            LogSizeEstimator::new(parts.retained_bytes, log.first_log_index(), log.live_bytes());
        let found = Some(log.written()).filter(|written| log.durable() < *written);
        let renewal = RollbackGuard::new(parts.counters, found);
        let mut driver = Self {
            admin: PendingAdmin::default(),
            seen_peers: boot::seen_peers(&parts.log).unwrap_or_default(),
            seen_peers_dirty: false,
            loss_term: abstains.then_some(opened_in),
            abstains,
            tail_recovered_at: None,
            rollback_guard: renewal,
            policy: parts.policy,
            retention: Retention::default(),
            monitor: Monitor::new(Arc::clone(&parts.status_cell)),
            maybe_lost_is_stored: false,
            last_index_retry_ticks: 0,
            repair: parts.repair_rate.map(|pace| RepairState::new(pace, parts.status_cell)),
            core: parts.core,
            syncer: parts.log.syncer(),
            log: parts.log,
            ledger: Ledger::new(),
            deferred_replies: VecDeque::new(),
            waiting: VecDeque::new(),
            reads: BTreeMap::new(),
            next_read: 0,
            ready_reads: Vec::new(),
            dispatched: parts.applied,
            apply_to: parts.applied,
            transfers: Transfers::default(),
            unmarked_snapshot: None,
            install: None,
            restore: None,
            retained_entries: parts.retained_entries,
            sizes,
            full_ticks: None,
            wake: parts.wake,
            installed: parts.installed,
            sync_failure: Arc::default(),
            retry_sync: false,
            node_tracer: parts.node_tracer,
            unsynced,
        };
        driver.remember_loss();
        driver.restore_maybe_lost();
        if driver.repair.is_some() {
            driver.core.set_faulty_entries(&[], parts.applied);
            driver.refresh_faulty_entries();
        }
        if let Some(written) = found {
            // A log that found no room for a new segment: it can be read, and nothing it holds is
            // promised until there is room.
            driver.ledger.written(driver.core.found_undurable(), written);
            driver.request_sync(written);
        }
        if driver.node_tracer.is_on() {
            driver.core.keep_notes();
            driver.trace_core_events();
        }
        driver
    }

    /// What the log says that the node may have forgotten.
    fn remember_loss(&mut self) {
        let lost_end = boot::tail_lost_term(&self.log);
        self.tail_recovered_at = None;
        self.core.set_tail_lost(lost_end);
        self.core.abstain(self.abstains && lost_end.is_none());
    }

    pub(crate) fn core(&self) -> &Core<View> {
        &self.core
    }

    pub(crate) fn log(&self) -> &Log {
        &self.log
    }

    /// For metadata slots that the driver itself never writes.
    pub(crate) fn log_mut(&mut self) -> &mut Log {
        &mut self.log
    }

    /// The log, for closing it.
    pub(crate) fn into_log(mut self) -> Log {
        let mut last = Batch::new();
        self.put_counters(&mut last, false);
        // DURABILITY: closing the log syncs what peers told last. If it fails, this node knows them
        // no worse than after a kill.
        if !last.is_empty()
            && let Err(error) = self.log.try_write(&last)
        {
            tracing::debug!(%error, "the last numbers of peers are not written");
        }
        self.log
    }

    // ---- inputs

    pub(crate) fn step(&mut self, message: Message) {
        self.core.step(message);
        self.trace_core_events();
    }

    pub(crate) fn peer_state(&mut self, from: NodeId, state: PeerState) {
        self.core.on_peer_state(from, state);
        self.trace_core_events();
    }

    pub(crate) fn tick(&mut self, out: &mut Output) {
        self.core.tick();
        self.rollback_guard.tick();
        self.trace_core_events();
        if std::mem::take(&mut self.retry_sync) {
            self.request_sync(self.log.written());
        }
        self.free_disk_space(out);
        self.tick_repair(out);
        self.transfers.retain(&self.core, out);
        for to in self.transfers.tick(out) {
            self.core.snapshot_failed(to);
        }
        self.tick_retention(out);
        self.tick_admin();
        self.tick_monitor();
        self.replace_slow_leader();
        self.ask_leader_last(out);
        // Peers base votes on the state, so a disk that may have been rolled back must not send it.
        if self.rollback_guard.is_verified() {
            out.states.extend(self.core.take_peer_states());
        }
    }

    pub(crate) fn propose(&mut self, data: &Bytes, mut call: Call<Bytes>) {
        match self.core.propose(data) {
            Ok(id) => {
                call.mark_appended(id);
                self.waiting.push_back(PendingProposal { index: id.index, term: id.term, call });
            }
            Err(refused) => call.answer(Err(refused.into())),
        }
    }

    pub(crate) fn admin_request(&mut self, order: AdminRequest, out: &mut Output) {
        match order {
            AdminRequest::Change(change, call) => self.check_and_change(change, call),
            AdminRequest::ForceChange(change, call) => self.change(&change, call),
            AdminRequest::EndGrace(call) => self.end_grace(call),
            AdminRequest::Transfer(to, call) => self.start_leader_transfer(to, call),
            AdminRequest::Snapshot => out.apply.push(ApplyTask::Snapshot),
        }
    }

    /// The node's thread was held up for longer than its ticks say.
    pub(crate) fn time_was_lost(&mut self) {
        self.core.time_was_lost();
    }

    pub(crate) fn read(&mut self, call: Call<()>) {
        let token = self.next_read;
        self.next_read += 1;
        match self.core.read(token) {
            Ok(()) => drop(self.reads.insert(token, call)),
            Err(refused) => call.answer(Err(refused.into())),
        }
    }

    /// Takes what another thread of the node says.
    pub(crate) fn report(&mut self, report: Report, out: &mut Output) -> Result<(), Error> {
        match report {
            Report::SnapshotTaken(mark) => {
                // It was on its way while the leader's newer one was installed: to mark it would
                // leave the log without a snapshot that reaches its first entry.
                let marked = self.log.snapshot_mark().into_iter().chain(self.unmarked_snapshot);
                let newest = marked.map(|mark| mark.id.index).max().unwrap_or(0);
                if mark.id.index > newest {
                    self.unmarked_snapshot = Some(mark);
                    self.trace_snapshot("taken", mark.id);
                }
            }
            Report::ChunkRead { to, chunk } => {
                let (from, term) = (self.core.id(), self.core.term());
                if self.core.role() == RoleName::Leader {
                    if chunk.offset + chunk.data.len() as u64 >= chunk.offer.len {
                        metrics::snapshot_sent(to);
                    }
                    let body = crate::message::Body::Snapshot(chunk);
                    out.send.push(Message { from, to, term, body });
                }
            }
            Report::SnapshotUnreadable { to } => {
                self.transfers.remove(to);
                self.core.snapshot_failed(to);
                // It has rotted, most likely. The state itself is sound.
                out.apply.push(ApplyTask::Snapshot);
            }
            Report::ChunkStored { from, id, offset } => {
                self.core.want_chunk(from, id, offset);
                self.on_repair_chunk_stored(id, offset, out);
            }
            Report::SnapshotReceived { from, mark, configuration } => {
                self.trace_snapshot("received", mark.id);
                metrics::snapshot_received(from);
                let install = self.core.install_snapshot(from, mark.id, configuration);
                match install {
                    Install::Replace => self.install = Some(mark),
                    Install::Superfluous => self.adopt_repair_snapshot(mark, out),
                }
            }
            Report::RepairRequest { from, ask } => {
                out.repair_responses.push((from, self.on_repair_request(from, &ask)))
            }
            Report::RepairResponse { from, give } => self.on_repair_response(from, give, out),
            Report::PeerSeen { peer, log_id, incarnation } => {
                // A copy that was started elsewhere may have shown a higher one.
                let known = self.seen_peers.get(&peer).filter(|(known, _)| *known == log_id);
                let highest = known.map_or(incarnation, |(_, known)| incarnation.max(*known));
                let before = self.seen_peers.insert(peer, (log_id, highest));
                self.seen_peers_dirty |= before != Some((log_id, highest));
            }
            Report::RejectedByPeer { by } => {
                identity::mark_rejected(&mut self.log, by);
                return Err(Error::Disowned { by });
            }
            Report::Failed(error) => return Err(error),
        }
        Ok(())
    }

    /// Entries that wait to be written are many: pump before stepping further.
    pub(crate) fn has_write_backlog(&self, unsaved_bytes_max: u64) -> bool {
        self.core.unsaved_bytes() >= unsaved_bytes_max / 2
    }

    /// This leader is writing a batch that is not committed either: what is proposed meanwhile could
    /// not be durable here before the next sync, and does best to gather for that. Where the others
    /// are faster than this node's disk they commit, and nothing waits for the disk.
    pub(crate) fn is_writing(&self) -> bool {
        self.core.role() == RoleName::Leader
            && self.core.commit() < self.core.last_id().index
            && self.log.durable() < self.log.written()
    }

    // ---- the round

    /// Does everything that can be done now.
    ///
    /// # Errors
    /// What the node cannot go on after: the log failed, or a peer broke the rules.
    pub(crate) fn pump(&mut self, out: &mut Output) -> Result<(), Error> {
        self.check_sync()?;
        let proof = self.ledger.reached(&self.syncer);
        self.trace_synced();
        out.counters.extend(self.rollback_guard.durable(self.syncer.durable()));
        self.core.durable(proof);
        let Ready { save, send, promises, apply_to, reads, reads_lost, snapshots } =
            self.core.ready();
        self.trace_core_events();
        if let Some(violation) = self.core.violation() {
            let text = violation.to_string();
            self.node_tracer.note(|| What::Violation { rule: "raft".into(), text: text.into() });
            return Err(violation.into());
        }
        out.send.extend(send);
        self.deferred_replies.extend(promises);
        self.apply_to = apply_to;
        self.take_reads(&reads, &reads_lost);
        self.take_snapshots(snapshots, out);
        self.write(save, out)?;
        self.send_next_repair_requests(out);
        self.release(proof, out);
        self.finish_install(proof, out);
        self.dispatch(out);
        self.forget_what_others_lead();
        self.answer_admin_requests();
        self.measure_lag();
        self.log_risky_vote();
        self.trace_core_events();
        Ok(())
    }

    fn take_reads(&mut self, ready: &[ReadReady], lost: &[ReadToken]) {
        for read in ready {
            if let Some(call) = self.reads.remove(&read.token) {
                self.ready_reads.push((*read, call));
            }
        }
        let leader = self.core.leader();
        for call in lost.iter().filter_map(|token| self.reads.remove(token)) {
            call.answer(Err(ProposeError::NotLeader { leader }));
        }
    }

    fn take_snapshots(&mut self, snapshots: Snapshots, out: &mut Output) {
        let Snapshots { wanted, chunks_wanted, chunks } = snapshots;
        for to in wanted {
            match self.log.snapshot_mark() {
                Some(mark) => {
                    self.transfers.begin(to, mark.id, out);
                    self.retention.sends_snapshot(to, mark.id.index, self.log.first_log_index());
                    self.trace_snapshot("sending", mark.id);
                }
                None => self.core.snapshot_failed(to),
            }
        }
        for (to, id, offset) in chunks_wanted {
            self.transfers.on_chunk_request(to, id, offset, out);
        }
        for (_, chunk) in &chunks {
            self.monitor.receives_snapshot(chunk.offer.id.index);
        }
        let received =
            chunks.into_iter().map(|(from, chunk)| TransferTask::Received { from, chunk });
        out.transfer_tasks.extend(received);
    }

    /// Opens the promises that the log's watermark covers.
    fn release(&mut self, proof: Durable, out: &mut Output) {
        let own = self.core.id();
        let peers = self.core.membership().members().keys().copied().filter(|id| *id != own);
        if self.rollback_guard.may_send_replies(peers, self.core.shortest_timeout()) {
            out.send.extend(self.rollback_guard.take_withheld());
        }
        while let Some(promise) = self.deferred_replies.pop_front() {
            match promise.open(proof) {
                Ok(message) => self.rollback_guard.release(message, &mut out.send),
                Err(promise) => return self.deferred_replies.push_front(promise),
            }
        }
    }

    /// Hands the applier what it may apply, and then the reads that waited for it.
    fn dispatch(&mut self, out: &mut Output) {
        let mut to = self.apply_to;
        if self.core.role() == RoleName::Leader && self.core.disk_lags() {
            // DURABILITY: a committed entry is durable on a majority, which need not include the
            // leader, so clients do not wait for its slow disk. After a crash the state machine
            // restarts from a marked snapshot, and a mark never survives without the entries before it.
            to = to.max(self.core.commit().min(self.log.next_log_index().saturating_sub(1)));
        }
        if to > self.dispatched && self.restore.is_none() {
            let count = self.waiting.partition_point(|waiting| waiting.index <= to);
            let waiting = self.waiting.drain(..count).collect();
            out.apply.push(ApplyTask::Entries { to, waiting });
            self.dispatched = to;
        }
        let dispatched = self.dispatched;
        let served = self.ready_reads.extract_if(.., |(read, _)| read.index <= dispatched);
        let served: Vec<_> = served.map(|(_, call)| call).collect();
        if !served.is_empty() {
            out.apply.push(ApplyTask::Reads(served));
        }
    }

    /// Whoever waits for a proposal of a term that this node does not lead any more is told that
    /// its outcome is unknown.
    fn forget_what_others_lead(&mut self) {
        let leads = self.core.role() == RoleName::Leader;
        let term = self.core.term();
        while self.waiting.front().is_some_and(|waiting| !leads || waiting.term != term) {
            self.waiting.pop_front();
        }
        if !leads && self.core.disk_hangs() {
            // These reads wait for entries that the stalled disk may never accept.
            let leader = self.core.leader();
            for (_, call) in self.ready_reads.drain(..) {
                call.answer(Err(ProposeError::NotLeader { leader }));
            }
        }
    }
}
