//! Executes each [`Ready`] against the log: writes the save, syncs it, sends messages and applies.
//!
//! ```text
//!   pump:  watermark ─▶ proof ─▶ core.durable ─▶ core.ready
//!                                                  │
//!          one Batch ─▶ log.try_write ─▶ ticket ◀──┤ save
//!          deferred replies, sent once durable ◀───┤ promises
//!          work for the applier ◀──────────────────┤ apply_to, reads
//!          messages ◀──────────────────────────────┘ send
//! ```
//! In the diagram, `proof` is the number of the last save that the log's durable watermark covers,
//! and `promises` are the deferred replies.
//!
//! The node feeds the driver from its inbox and executes the resulting [`Output`]. The driver owns
//! the core and the log, and never blocks: if a write would block, the save stays in the core and
//! is retried.
//!
//! Invariants:
//! - The term, vote, truncation and entries of a save are one batch. So are the reset, hard state
//!   and mark of an installed snapshot.
//! - A deferred reply is sent only once the log's durable watermark covers its save.
//! - The log is trimmed only in the batch that marks the snapshot, or after it.

mod admin;
mod admission;
mod apply_rate;
mod backlog;
mod handover;
mod monitor;
mod output;
mod peer_records;
mod repair;
mod replies;
mod requests;
mod restriction;
mod retention;
mod rollback_guard;
mod room;
mod save;
mod sizes;
mod snapshot_retry;
#[cfg(test)]
mod tests;
mod trace_events;
mod transfer;
mod window;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex},
};

use hardlog::{Batch, EntryId, Error as LogError, Index, Log, SnapshotMark, Syncer, Ticket};

pub(crate) use self::output::Output;
use self::{
    admin::PendingAdmin,
    admission::Admission,
    backlog::Backlog,
    handover::Handover,
    monitor::Monitor,
    peer_records::PeerRecords,
    repair::RepairState,
    replies::DeferredReplies,
    retention::Retention,
    rollback_guard::RollbackGuard,
    room::Room,
    sizes::LogSizeEstimator,
    snapshot_retry::SnapshotRetry,
    trace_events::Unsynced,
    transfer::{LastChunk, Transfers},
};
use crate::{
    apply_queue::{ApplySender, PendingProposal, PendingRead, Requester},
    call::{AdminRequest, Call, ProposeError},
    config::Policy,
    core::{Core, Install, PeerState, RoleName},
    durable::{Durable, SaveTracker},
    error::Error,
    identity,
    message::{Message, NodeId},
    metrics,
    ready::{ReadReady, ReadToken, Ready, Snapshots},
    repair::RepairRate,
    restriction::Restriction,
    rollback::RollbackCounters,
    status::{StatusCell, WriteBlock},
    tasks::Report,
    trace::{EventKind, NodeTracer},
    view::View,
};

/// The arguments of [`Driver::new`].
pub(crate) struct DriverParts {
    pub(crate) core: Core<View>,
    pub(crate) log: Log,
    /// The state machine's applied index.
    pub(crate) applied: Index,
    pub(crate) applier: ApplySender,
    /// Limits on the entries that stay in the log although a snapshot covers them.
    pub(crate) retained_entries: u64,
    pub(crate) retained_bytes: u64,
    /// Called, from any thread, when the durable watermark advances or a sync fails.
    pub(crate) wake: Arc<dyn Fn() + Send + Sync>,
    /// Receives the node's trace events.
    pub(crate) node_tracer: NodeTracer,
    /// The rollback counters that were loaded from the log.
    pub(crate) counters: Arc<RollbackCounters>,
    /// Provides the applied index.
    pub(crate) status_cell: Arc<StatusCell>,
    /// The rate limit for repair from peers, or `None` if that is disabled.
    pub(crate) repair_rate: Option<RepairRate>,
    pub(crate) policy: Policy,
}

/// Drives one node.
pub(crate) struct Driver {
    core: Core<View>,
    log: Log,
    syncer: Syncer,
    /// Maps each written save to its ticket, to tell which saves are durable.
    save_tracker: SaveTracker<Ticket>,
    deferred_replies: DeferredReplies,
    applier: ApplySender,
    /// This leader's proposals that have not been passed to the applier yet, in index order.
    waiting: VecDeque<PendingProposal>,
    /// Reads that wait for the core to confirm that this node is still the leader.
    reads: BTreeMap<ReadToken, Call<()>>,
    next_read: ReadToken,
    /// Confirmed reads whose index has not been dispatched to the applier yet.
    ready_reads: Vec<PendingRead>,
    /// The last index that was dispatched to the applier.
    dispatched: Index,
    /// The highest index that is committed and locally durable, from the last `Ready`.
    apply_to: Index,
    transfers: Transfers,
    last_chunk: Option<LastChunk>,
    /// A complete snapshot whose mark has not been written to the log yet.
    unmarked_snapshot: Option<SnapshotMark>,
    /// A snapshot from the leader, to which the next save resets the log.
    install: Option<SnapshotMark>,
    /// The marked snapshot, if start-up or the scrubber found it corrupt. Entries are kept until
    /// a new one is marked.
    corrupt_snapshot: Option<EntryId>,
    retained_entries: u64,
    sizes: LogSizeEstimator,
    /// Ticks since the disk became full. Cleared when entries or a peer's snapshot fit again.
    full_ticks: Option<u32>,
    /// What the log lacked when `full_ticks` was last set.
    shortage: WriteBlock,
    /// The tick at which a leader that waits for space tries its save again.
    save_retry_tick: u64,
    snapshot_retry: SnapshotRetry,
    wake: Arc<dyn Fn() + Send + Sync>,
    /// The error of a failed sync, stored by the log's callback.
    sync_failure: Arc<Mutex<Option<LogError>>>,
    /// A sync failed on a full disk, and is retried on the next tick.
    retry_sync: bool,
    admin: PendingAdmin,
    peer_records: PeerRecords,
    /// A founder does not know the founding members, so a leader must append them to the log.
    must_replicate_founders: bool,
    rollback_guard: RollbackGuard,
    /// `None` if repair from peers is disabled.
    repair: Option<RepairState>,
    node_tracer: NodeTracer,
    unsynced: Unsynced,
    policy: Policy,
    retention: Retention,
    monitor: Monitor,
    backlog: Backlog,
    admission: Admission,
    room: Room,
    handover: Handover,
    /// The log may record a voting restriction, although the core may have ended it.
    restriction_is_stored: bool,
    /// Ticks until the leader may be asked for its last index again.
    last_index_retry_ticks: u32,
    /// The log's state if it had accepted the latest save that it refused.
    #[cfg(feature = "sim")]
    pub(crate) refused_save: Option<(hardlog::HardState, EntryId)>,
    /// Every write would block, as on a disk that is saturated.
    #[cfg(feature = "sim")]
    pub(crate) disk_is_busy: bool,
}

impl Driver {
    pub(crate) fn new(parts: DriverParts) -> Self {
        let unsynced = Unsynced::new(parts.log.incarnation());
        let log = &parts.log;
        let sizes =
            LogSizeEstimator::new(parts.retained_bytes, log.first_log_index(), log.live_bytes());
        let undurable = Some(log.written()).filter(|written| log.durable() < *written);
        let rollback_guard = RollbackGuard::new(parts.counters, undurable);
        let restriction_is_stored = Restriction::of(log).or(parts.core.restriction()).is_some();
        let marked = log.snapshot_mark().map(|mark| mark.id);
        let mut driver = Self {
            admin: PendingAdmin::default(),
            peer_records: PeerRecords::of(log),
            must_replicate_founders: false,
            rollback_guard,
            policy: parts.policy,
            retention: Retention::default(),
            monitor: Monitor::new(Arc::clone(&parts.status_cell)),
            backlog: Backlog::new(Arc::clone(&parts.status_cell), log.next_log_index()),
            admission: Admission::default(),
            room: Room::default(),
            handover: Handover::default(),
            restriction_is_stored,
            last_index_retry_ticks: 0,
            #[cfg(feature = "sim")]
            refused_save: None,
            #[cfg(feature = "sim")]
            disk_is_busy: false,
            repair: parts.repair_rate.map(|rate| RepairState::new(rate, parts.status_cell)),
            core: parts.core,
            syncer: parts.log.syncer(),
            log: parts.log,
            save_tracker: SaveTracker::new(),
            deferred_replies: DeferredReplies::default(),
            applier: parts.applier,
            waiting: VecDeque::new(),
            reads: BTreeMap::new(),
            next_read: 0,
            ready_reads: Vec::new(),
            dispatched: parts.applied,
            apply_to: parts.applied,
            transfers: Transfers::default(),
            last_chunk: None,
            unmarked_snapshot: None,
            install: None,
            corrupt_snapshot: marked.filter(|id| id.index > parts.applied),
            retained_entries: parts.retained_entries,
            sizes,
            full_ticks: None,
            shortage: WriteBlock::DiskFull,
            save_retry_tick: 0,
            snapshot_retry: SnapshotRetry::default(),
            wake: parts.wake,
            sync_failure: Arc::default(),
            retry_sync: false,
            node_tracer: parts.node_tracer,
            unsynced,
        };
        driver.start_grace_period();
        if driver.repair.is_some() {
            driver.core.set_faulty_entries(&[], parts.applied);
            driver.refresh_faulty_entries();
        }
        if let Some(written) = undurable {
            // The log had no space for a new segment. It is readable, but none of its contents may
            // be acknowledged until space is freed and a sync succeeds.
            driver.save_tracker.written(driver.core.mark_log_unsynced(), written);
            driver.request_sync(written);
        }
        if driver.node_tracer.is_on() {
            driver.core.enable_trace_events();
            driver.trace_core_events();
        }
        driver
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

    /// Returns the log, so that it can be closed.
    pub(crate) fn into_log(mut self) -> Log {
        let mut batch = Batch::new();
        self.put_counters(&mut batch);
        // DURABILITY: closing the log syncs the peers' latest counters. If the write fails, the
        // result is no worse than if the process had been killed.
        if !batch.is_empty()
            && let Err(error) = self.log.write(&batch)
        {
            tracing::debug!(%error, "could not write the peers' latest rollback counters");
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

    pub(crate) fn on_backpressure(&mut self, from: NodeId) {
        self.core.on_backpressure(from);
    }

    pub(crate) fn on_arriving(&mut self, from: NodeId) {
        self.core.on_arriving(from);
    }

    pub(crate) fn tick(&mut self, out: &mut Output) {
        self.core.tick();
        self.rollback_guard.tick();
        self.trace_core_events();
        if std::mem::take(&mut self.retry_sync) {
            self.request_sync(self.log.written());
        }
        self.free_disk_space();
        self.replace_corrupt_snapshot();
        self.tick_repair(out);
        self.transfers.retain(&self.core, out);
        for to in self.transfers.tick(out) {
            self.core.snapshot_failed(to);
        }
        self.abandon_incoming_snapshot(out);
        self.tick_retention(out);
        self.tick_admin();
        self.tick_requests();
        if self.must_replicate_founders {
            self.core.replicate_founders();
        }
        self.tick_monitor();
        self.tick_backlog();
        self.tick_handover(out);
        self.ask_leader_last(out);
        out.backpressure = self.core.take_backpressure().or(out.backpressure);
        // Peers base their votes on this node's `PeerState`, so it is not sent until they have had
        // a chance to report that this node was rolled back.
        if self.rollback_guard.is_verified() {
            out.states.extend(self.core.take_peer_states());
        }
    }

    pub(crate) fn admin_request(&mut self, request: AdminRequest) {
        match request {
            AdminRequest::Change(change, call) => self.check_and_change(change, call),
            AdminRequest::ForceChange(change, call) => self.change(&change, call),
            AdminRequest::EndGrace(call) => self.end_grace(call),
            AdminRequest::Transfer(to, call) => self.start_leader_transfer(to, call),
            AdminRequest::Snapshot => self.applier.request_snapshot(Requester::Application),
        }
    }

    /// Reports that the node's thread was delayed and missed ticks.
    pub(crate) fn ticks_missed(&mut self) {
        self.core.ticks_missed();
    }

    pub(crate) fn read(&mut self, mut call: Call<()>) {
        call.mark_received(self.core.ticks());
        let token = self.next_read;
        self.next_read += 1;
        match self.core.read(token) {
            Ok(()) => drop(self.reads.insert(token, call)),
            Err(refused) => call.answer(Err(refused.into())),
        }
    }

    /// Handles a report from another thread of the node.
    pub(crate) fn report(&mut self, report: Report, out: &mut Output) -> Result<(), Error> {
        match report {
            Report::SnapshotTaken(mark) => {
                // A newer snapshot from the leader may have been installed meanwhile. Marking this
                // one would then leave an index gap between the snapshot and the log's first entry.
                let marked = self.log.snapshot_mark().into_iter().chain(self.unmarked_snapshot);
                let newest = marked.map(|mark| mark.id.index).max().unwrap_or(0);
                let replaces = self.corrupt_snapshot.take_if(|id| *id == mark.id).is_some();
                if mark.id.index > newest || replaces && mark.id.index == newest {
                    self.unmarked_snapshot = Some(mark);
                    self.trace_snapshot("taken", mark.id);
                }
            }
            Report::SpaceIsShort(index) => self.stop_retaining(index),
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
                // The file is probably corrupt. The state machine is intact, so take a new one.
                self.applier.request_snapshot(Requester::Node);
            }
            Report::ChunkStored { from, id, offset } => {
                self.core.want_chunk(from, id, offset);
                self.on_repair_chunk_stored(id, offset, out);
            }
            Report::NoSpaceForSnapshot => self.note_shortage(WriteBlock::DiskFull),
            Report::SnapshotReceived { from, mark, configuration } => {
                self.full_ticks = None;
                self.trace_snapshot("received", mark.id);
                metrics::snapshot_received(from);
                let install = self.core.install_snapshot(from, mark.id, configuration);
                match install {
                    Install::Replace => self.install = Some(mark),
                    Install::Superfluous => self.mark_repair_snapshot(mark),
                }
            }
            Report::RepairRequest { from, request } => {
                out.repair_responses.push((from, self.on_repair_request(from, &request)))
            }
            Report::RepairResponse { from, response } => {
                self.on_repair_response(from, response, out)
            }
            Report::PeerSeen { peer, log_id, incarnation } => {
                self.peer_records.set_peer(peer, log_id, incarnation);
            }
            Report::RejectedByPeer { by } => {
                identity::mark_rejected(&mut self.log, by);
                return Err(Error::Disowned { by });
            }
            Report::Displaced { by } => return Err(Error::Disowned { by }),
            Report::OriginLearned(origin) => self.peer_records.set_origin(origin),
            Report::IdentityLearned(identity) => self.core.learn_cluster_identity(identity),
            Report::FounderWithoutMembers => self.must_replicate_founders = true,
            // A node with entries keeps running, because its cluster may be the right one.
            Report::OtherFounders { .. } if self.core.last_id().index > 0 => {}
            Report::OtherFounders { peer } => {
                identity::mark_other_founders(&mut self.log, peer);
                return Err(Error::OtherFounders { peer });
            }
            Report::Failed(error) => return Err(error),
        }
        Ok(())
    }

    /// Whether so many entries are unwritten that the caller should pump before stepping again.
    pub(crate) fn has_write_backlog(&self, unsaved_bytes_max: u64) -> bool {
        self.core.unsaved_bytes() >= unsaved_bytes_max / 2
    }

    /// Whether this leader is syncing and has uncommitted entries. New proposals cannot become
    /// durable before the next sync, so they are best batched. If the followers are
    /// faster than the leader's disk, they commit the entries and proposals are not held back.
    ///
    /// A held proposal has no timeout. Only a save counts, because no sync may follow other batches,
    /// and a blocked leader holds nothing.
    pub(crate) fn is_writing(&self) -> bool {
        self.core.role() == RoleName::Leader
            && !self.core.is_blocked()
            && !self.save_tracker.is_settled()
            && self.core.commit() < self.core.last_id().index
            && self.log.durable() < self.log.written()
    }

    // ---- one iteration

    /// Does all the work that is possible without blocking.
    ///
    /// # Errors
    /// If the log has failed or a peer violated the protocol. The node must then stop.
    pub(crate) fn pump(&mut self, out: &mut Output) -> Result<(), Error> {
        self.check_sync()?;
        self.check_repairable()?;
        let proof = self.save_tracker.reached(&self.syncer);
        self.trace_synced();
        out.counters.extend(self.rollback_guard.durable(self.syncer.durable()));
        self.core.durable(proof);
        self.admit_queued(out);
        let Ready { save, send, promises, apply_to, reads, reads_lost, snapshots } =
            self.core.ready();
        self.trace_core_events();
        if let Some(violation) = self.core.violation() {
            let text = violation.to_string();
            self.node_tracer
                .note(|| EventKind::Violation { rule: "raft".into(), text: text.into() });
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
        self.dispatch();
        self.drop_stale_proposals();
        self.answer_admin_requests();
        self.measure_lag();
        self.log_risky_vote();
        self.trace_core_events();
        Ok(())
    }

    fn take_reads(&mut self, ready: &[ReadReady], lost: &[ReadToken]) {
        for read in ready {
            if let Some(call) = self.reads.remove(&read.token) {
                self.ready_reads.push(PendingRead { index: read.index, call });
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
        for (from, chunk) in chunks {
            self.monitor.receives_snapshot(chunk.offer.id.index);
            self.yield_to_leader_snapshot(chunk.offer.id.index);
            self.store_chunk(from, chunk, out);
        }
    }

    /// Sends the deferred replies that the durable watermark covers.
    fn release(&mut self, proof: Durable, out: &mut Output) {
        let own = self.core.id();
        let peers = self.core.membership().members().keys().copied().filter(|id| *id != own);
        if self.rollback_guard.may_send_replies(peers, self.core.shortest_timeout()) {
            out.send.extend(self.rollback_guard.take_withheld());
        }
        while let Some(message) = self.deferred_replies.pop_durable(proof) {
            self.rollback_guard.release(message, &mut out.send);
        }
        self.deferred_replies.prune();
    }

    /// Passes committed entries to the applier, together with the reads that waited for them.
    fn dispatch(&mut self) {
        let mut to = self.apply_to;
        let is_slow_leader = self.core.role() == RoleName::Leader && self.core.disk_lags();
        if is_slow_leader && self.applier.is_in_memory() {
            // DURABILITY: a committed entry is durable on a majority, which need not include the
            // leader, so clients do not wait for its slow disk. A snapshot's mark never survives a
            // crash without earlier entries. A state on disk could, and would then allow no
            // snapshot before the log had them again, for which a full log needs that snapshot.
            to = to.max(self.core.commit().min(self.log.next_log_index().saturating_sub(1)));
        }
        let to = to.max(self.dispatched);
        let reads: Vec<_> = self.ready_reads.extract_if(.., |read| read.index <= to).collect();
        if to > self.dispatched || !reads.is_empty() {
            let count = self.waiting.partition_point(|waiting| waiting.index <= to);
            self.applier.advance(to, self.waiting.drain(..count), reads);
            self.dispatched = to;
        }
    }

    /// Drops the proposals of terms that this node no longer leads, which tells their callers that
    /// the outcome is unknown.
    fn drop_stale_proposals(&mut self) {
        let leads = self.core.role() == RoleName::Leader;
        let term = self.core.term();
        while self.waiting.front().is_some_and(|waiting| !leads || waiting.term != term) {
            self.waiting.pop_front();
        }
        if !leads && (self.core.disk_hangs() || self.full_ticks.is_some()) {
            // These reads wait for entries that the disk may never accept.
            let leader = self.core.leader();
            for read in self.ready_reads.drain(..) {
                read.call.answer(Err(ProposeError::NotLeader { leader }));
            }
        }
    }
}
