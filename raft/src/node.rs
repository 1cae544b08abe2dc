//! A running node: its threads, its timer, and the handle through which an application uses it.
//!
//! ```text
//!   Handle ──▶ Inbox ◀── transport (messages), log (watermark), workers (reports)
//!                │
//!          Raft thread: step, propose, tick, pump ──▶ transport, applier, snapshot transfer
//! ```
//! The Raft thread runs the driver, which itself uses no threads or clocks.

mod builder;
mod changes;
mod config;
mod futures;
mod handle;
pub(crate) mod iteration;
mod log_repair;
mod peers;
mod recover;
mod recovery_mode;
pub(crate) mod recovery_steps;
mod relocation;
mod repair;
mod safeguards;
mod start;
pub(crate) mod startup;
#[cfg(test)]
mod tests;
mod watchdog;

use std::{
    sync::{Arc, Mutex, PoisonError, mpsc::Sender},
    thread::JoinHandle,
    time::{Duration, Instant},
};

use hardlog::{Log, RecoveryReport};

pub use self::{
    builder::NodeBuilder, changes::ChangeRequest, config::NodeConfig, futures::Response,
    handle::Handle, peers::Contacts, repair::RepairConfig,
};
use self::{
    iteration::Iteration, peers::Peers, repair::RepairService, safeguards::SafeguardCheck,
    start::NodeContext,
};
use crate::{
    call::ProposeError,
    config::Config,
    driver::{Driver, Output},
    error::Error,
    inbox::{Inbox, Input},
    membership::Configuration,
    metrics::{self, NodeGauges, RoleGauges},
    snapshot_transfer::TransferSender,
    state_machine::StateMachine,
    status::StatusCell,
    trace::{EventKind, NodeTracer, Role},
    transport::{Notice, Transport},
};

/// The delay before retrying a save that the log could not accept.
const RETRY_DELAY: Duration = Duration::from_millis(1);

/// A running node.
///
/// After a fatal error a node stops serving requests, and [`Status::error`](crate::Status::error)
/// gives the reason. Dropping a [`Node`] is like killing its process; only [`Node::shutdown`]
/// closes the log cleanly.
#[derive(Debug)]
pub struct Node {
    handle: Handle,
    report: RecoveryReport,
    /// The Raft thread. It returns the log unless the node has failed.
    raft: Option<JoinHandle<Option<Log>>>,
    threads: Arc<Mutex<Vec<JoinHandle<()>>>>,
}

impl Node {
    /// Opens the log, restores the state machine and starts participating in the cluster. Repair
    /// from peers is disabled, so corruption that prevents this is an error.
    ///
    /// # Errors
    /// See [`Error`]. The node has then sent no vote or acknowledgement.
    pub fn start<S: StateMachine>(config: NodeConfig, machine: S) -> Result<Self, Error> {
        Self::start_with(config, Contacts::default(), RepairConfig::off(), machine)
    }

    /// As [`Node::start`], with host names and application data for the peers, and with settings
    /// for repair from peers. [`Status::standing`](crate::Status::standing) reports the recovery
    /// state.
    ///
    /// # Errors
    /// As [`Node::start`].
    pub fn start_with<S: StateMachine>(
        config: NodeConfig,
        contacts: Contacts,
        repair: RepairConfig,
        machine: S,
    ) -> Result<Self, Error> {
        Self::builder(config).contacts(contacts).repair(repair).start(machine)
    }

    /// Returns a handle for sending requests to the node.
    #[must_use]
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// The report from opening the log.
    #[must_use]
    pub fn recovery_report(&self) -> &RecoveryReport {
        &self.report
    }

    /// Stops the node and closes the log cleanly. Pending requests fail with `Stopped` or
    /// `Unknown`. Committed commands that have not been applied yet are left to the next start, but
    /// a running call to the state machine and a snapshot that is being written are awaited.
    ///
    /// # Errors
    /// If the log's final sync fails or a thread panicked. If the node had already stopped after an
    /// error, that error is in [`Status::error`](crate::Status::error) instead.
    pub fn shutdown(mut self) -> Result<(), Error> {
        match self.stop()? {
            // DURABILITY: no reply depends on this sync. It lets the next open find a clean end.
            Some(log) => log.close().map_err(Error::Log),
            None => Ok(()),
        }
    }

    fn stop(&mut self) -> Result<Option<Log>, Error> {
        self.handle.inbox.close();
        let Some(raft) = self.raft.take() else { return Ok(None) };
        let log = raft.join();
        let mut panicked = log.is_err().then_some("raft");
        let workers =
            std::mem::take(&mut *self.threads.lock().unwrap_or_else(PoisonError::into_inner));
        for thread in workers {
            if thread.join().is_err() {
                panicked = Some("a worker");
            }
        }
        match (log, panicked) {
            (Ok(log), None) => Ok(log),
            (_, panicked) => Err(Error::Panicked(panicked.unwrap_or("raft"))),
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Err(error) = self.stop() {
            tracing::error!(%error, "the node did not stop cleanly");
        }
    }
}

/// The state of the Raft thread.
struct Runner {
    peers: Peers,
    safeguards: SafeguardCheck,
    driver: Driver,
    config: Config,
    inbox: Arc<Inbox>,
    status_cell: Arc<StatusCell>,
    transport: Transport,
    transfer_worker: TransferSender,
    /// Holds the repair requests that only this thread can answer.
    repair_service: Arc<RepairService>,
    /// Since when the log has had faulty entries.
    faulty_since: Option<Instant>,
    gauges: RoleGauges,
    node_tracer: NodeTracer,
    /// The newest configuration that was logged and published.
    announced: Configuration,
    /// Dropping this ends the watchdog thread.
    watchdog: Option<Sender<()>>,
    /// The start-up context, which the node needs in order to switch to recovery mode.
    context: NodeContext,
}

/// An iteration of the Raft thread on the system's clock.
struct RealIteration<'a> {
    runner: &'a mut Runner,
    next_tick: &'a mut Instant,
    input: Input,
    out: &'a mut Output,
}

impl Iteration for RealIteration<'_> {
    fn take_due_tick(&mut self) -> bool {
        let is_due = Instant::now() >= *self.next_tick;
        if is_due {
            *self.next_tick += self.runner.config.tick;
        }
        is_due
    }

    fn tick(&mut self) {
        self.runner.driver.tick(self.out);
        self.runner.announce_membership();
    }

    fn skip_missed_ticks(&mut self) {
        self.runner.driver.ticks_missed();
        *self.next_tick = Instant::now() + self.runner.config.tick;
    }

    fn feed(&mut self) -> Result<(), Error> {
        self.runner.feed(std::mem::take(&mut self.input), self.out)
    }
}

impl Runner {
    /// Runs until the inbox is closed or a fatal error occurs. Returns the log if it can be closed.
    fn run(mut self) -> Option<Log> {
        let result = self.serve();
        // Closing the connections can take seconds, which is not a stall.
        drop(self.watchdog.take());
        if let Err(error) = &result {
            let (term, why) = (self.driver.core().term(), error.to_string().into());
            let down = || EventKind::Role { term, role: Role::Down, leader: None, why: Some(why) };
            self.node_tracer.note(down);
        }
        match result {
            Err(error @ Error::Disowned { .. }) if self.context.repair.is_on() => {
                self.retire(&error)
            }
            result => {
                self.inbox.close();
                self.transport.shutdown();
                match result {
                    Ok(()) => Some(self.driver.into_log()),
                    Err(error) => {
                        self.status_cell.failed(&error);
                        None
                    }
                }
            }
        }
    }

    /// Leaves Raft permanently, but keeps serving data that peers may need for their repairs.
    fn retire(mut self, error: &Error) -> Option<Log> {
        self.transport.shutdown();
        self.context.handle.leaders.publish(self.driver.core().term(), None);
        // This drops the task senders, which ends the workers and frees the state machine.
        let (mut context, log) = self.into_parts();
        let served = context.serve_repairs_only(&log, error);
        context.handle.inbox.close();
        served.inspect_err(|error| context.handle.status_cell.failed(error)).ok().map(|()| log)
    }

    fn into_parts(self) -> (NodeContext, Log) {
        (self.context, self.driver.into_log())
    }

    fn serve(&mut self) -> Result<(), Error> {
        let mut next_tick = Instant::now() + self.config.tick;
        let mut out = Output::default();
        loop {
            let must_retry = std::mem::take(&mut out.retry_soon);
            let soon = Instant::now() + RETRY_DELAY;
            let deadline = if must_retry { next_tick.min(soon) } else { next_tick };
            let input = self.inbox.take(deadline, self.driver.is_writing());
            if input.closed {
                return Ok(());
            }
            let has_notices = !input.notices.is_empty();
            let mut iteration =
                RealIteration { runner: self, next_tick: &mut next_tick, input, out: &mut out };
            let has_ticked = iteration.run()?;
            if has_ticked {
                self.tick_safeguards();
            }
            self.driver.pump(&mut out)?;
            self.announce_membership();
            self.update_peers();
            if has_ticked {
                self.transport.retry_senders();
                self.tick_peers_as_leader();
                self.end_relocation();
            }
            self.dispatch_output(&mut out);
            // Publish the addresses before publishing who leads, because clients are then
            // redirected to the leader's address immediately.
            if has_ticked || has_notices {
                self.publish_cluster();
            }
            // After a stall the core's role is stale until it has read the inbox again.
            if !self.context.handle.watchdog.report_progress() {
                self.publish();
                let core = self.driver.core();
                self.context.handle.leaders.publish(core.term(), core.leader());
            }
            if has_ticked {
                self.status_cell.set_refusals(self.transport.refusals());
                self.measure();
                self.repair_service.tick();
            }
        }
    }

    fn feed(&mut self, input: Input, out: &mut Output) -> Result<(), Error> {
        self.context.handle.watchdog.track_reads(&input.reads);
        for report in input.reports {
            self.driver.report(report, out)?;
        }
        for ((from, _), notice) in input.notices {
            self.on_notice(from, notice);
        }
        self.check_own_safeguards()?;
        for message in input.messages {
            if !self.is_safe_to_receive(&message) {
                continue;
            }
            if self.driver.has_write_backlog(self.config.unsaved_bytes_max) {
                self.driver.pump(out)?;
                self.dispatch_output(out);
            }
            self.driver.step(message);
            self.announce_membership();
        }
        let mut proposals = self.inbox.proposals(self.driver.is_writing());
        self.context.handle.watchdog.track_writes(proposals.iter().map(|proposal| &proposal.call));
        let capacity = self.voter_capacity();
        for proposal in proposals.extract_if(.., |proposal| proposal.data.len() as u64 > capacity) {
            proposal.call.answer(Err(ProposeError::TooLarge));
        }
        self.driver.propose_all(proposals);
        for call in input.reads {
            self.driver.read(call);
        }
        for request in input.admin_requests {
            if let Some(request) = self.check_addresses(request) {
                self.check_safeguards(request);
            }
            self.announce_membership();
        }
        Ok(())
    }

    fn publish_cluster(&self) {
        let core = self.driver.core();
        let mut under_repair = self.repair_service.peers_under_repair();
        if self.driver.repair_status().faulty_count > 0 {
            under_repair.insert(core.id());
        }
        self.status_cell.set_cluster(
            core,
            self.peers.silent(),
            self.address_overrides(),
            under_repair,
        );
    }

    fn dispatch_output(&mut self, out: &mut Output) {
        for message in out.send.drain(..) {
            self.transport.send(message);
        }
        for (peer, number) in out.counters.drain(..) {
            self.transport.send_notice(peer, Notice::Number(number));
        }
        for (peer, state) in out.states.drain(..) {
            self.transport.send_notice(peer, Notice::State(state));
        }
        for (peer, notice) in out.handover.drain(..) {
            self.transport.send_notice(peer, Notice::Handover(notice));
        }
        if let Some(leader) = out.backpressure.take() {
            self.transport.send_notice(leader, Notice::Backpressure);
        }
        for job in out.transfer_tasks.drain(..) {
            self.transfer_worker.send(job);
        }
        for (peer, request) in out.repair_requests.drain(..) {
            self.transport.send_repair_request(peer, request);
        }
        for (peer, response) in out.repair_responses.drain(..) {
            self.repair_service.complete(peer, response);
        }
    }

    fn measure(&mut self) {
        let faulty = self.driver.repair_status().faulty_count;
        if faulty == 0 {
            self.faulty_since = None;
        } else {
            self.faulty_since.get_or_insert_with(Instant::now);
        }
        metrics::set_faulty_entries(
            faulty,
            self.faulty_since.map_or(Duration::ZERO, |since| since.elapsed()),
        );
        let core = self.driver.core();
        let gauges = NodeGauges {
            is_learner: core.membership().is_learner(core.id()),
            removed: core.is_removed(),
            disk_hangs: core.disk_hangs(),
            unsaved_bytes: core.unsaved_bytes(),
        };
        let last = core.last_id().index;
        let followers = core.followers().into_iter().flatten();
        self.gauges
            .set(gauges, followers.map(|(id, peer)| (*id, last.saturating_sub(peer.matched))));
    }

    fn publish(&self) {
        let (core, log) = (self.driver.core(), self.driver.log());
        let (first, snapshot) = (log.first_log_index(), log.snapshot_mark());
        self.status_cell.record_iteration(core.disk_hangs());
        let active_segment = log.try_active_segment();
        self.status_cell.update(|status| {
            if let Some((incarnation, key_id)) = active_segment {
                status.incarnation = incarnation;
                status.key_id = key_id;
            }
            status.role = core.role();
            status.term = core.term();
            status.leader = core.leader();
            status.last_leader = core.leader().or(status.last_leader);
            status.commit = core.commit();
            status.first = first;
            status.last = core.last_id().index;
            status.removed = core.is_removed();
            status.snapshot = snapshot.map_or(0, |mark| mark.id.index);
            self.driver.publish(status);
        });
    }
}
