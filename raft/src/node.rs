//! A running node: its threads, its timer, and the handle through which a service talks to it.
//!
//! ```text
//!   Handle ──▶ Inbox ◀── transport (messages), log (watermark), applier, courier (reports)
//!                │
//!          raft thread: step, propose, tick, pump ──▶ transport, applier, courier
//! ```
//! Above: the service. Below: the driver, which is not aware of threads or time.
//!
//! A node that meets an error which it cannot go on after stops by itself: it answers nobody, and
//! [`Status::error`](crate::Status::error) says why. Dropping a [`Node`] is like killing its process; only
//! [`Node::shutdown`] ends in an orderly way.

mod builder;
mod changes;
mod config;
mod futures;
mod handle;
mod healing;
mod leaders;
mod mend;
mod peers;
mod recover;
mod relocation;
pub(crate) mod start;
#[cfg(test)]
mod tests;
mod ward;
mod watchdog;

use std::{
    sync::{Arc, Mutex, PoisonError, mpsc::Sender},
    thread::JoinHandle,
    time::{Duration, Instant},
};

use hardlog::{Log, RecoveryReport};

pub use self::{
    builder::NodeBuilder,
    changes::ChangeRequest,
    config::NodeConfig,
    futures::Response,
    handle::Handle,
    healing::Healing,
    leaders::{LeaderChanges, Leadership},
    peers::Contacts,
};
use self::{healing::Desk, peers::Peers, start::Seed};
use crate::{
    config::Config,
    driver::{Driver, Output},
    error::Error,
    inbox::{Inbox, Input},
    membership::Configuration,
    metrics::{self, Measured},
    state_machine::StateMachine,
    status::{Board, Standing},
    trace::{Part, Voice, What},
    transport::{Notice, Transport},
    work::{Apply, Carry},
};

/// A save that the log could not take is tried again after this.
const AGAIN: Duration = Duration::from_millis(1);
/// Ticks that are made up for after the thread was held up: with more, a node that was paused
/// would call an election before it has read what came meanwhile.
const LATE_TICKS_MAX: u32 = 3;

/// A running node.
#[derive(Debug)]
pub struct Node {
    handle: Handle,
    report: RecoveryReport,
    /// Ends with the log, if the node did not fail.
    raft: Option<JoinHandle<Option<Log>>>,
    others: Arc<Mutex<Vec<JoinHandle<()>>>>,
}

impl Node {
    /// Opens the log, restores the state machine, and begins to take part in the cluster. A log with
    /// damage that matters is an error.
    ///
    /// # Errors
    /// Whatever [`Error`] says: nothing was promised to anybody then.
    pub fn start<S: StateMachine>(config: NodeConfig, machine: S) -> Result<Self, Error> {
        Self::start_with(config, Contacts::default(), Healing::off(), machine)
    }

    /// As [`Node::start`], where nodes have host names or the service says something of them, or where
    /// the node is to get back from the others what its disk has damaged: see [`Status::standing`](crate::Status::standing).
    ///
    /// # Errors
    /// As [`Node::start`].
    pub fn start_with<S: StateMachine>(
        config: NodeConfig,
        contacts: Contacts,
        healing: Healing,
        machine: S,
    ) -> Result<Self, Error> {
        Self::builder(config).contacts(contacts).healing(healing).start(machine)
    }

    /// A handle for the service.
    #[must_use]
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// What opening the log found.
    #[must_use]
    pub fn recovery_report(&self) -> &RecoveryReport {
        &self.report
    }

    /// Stops the node and closes the log, so that the next open finds nothing to wonder about.
    /// Who still waits is told that the node has stopped or the outcome is unknown.
    ///
    /// # Errors
    /// If the log's last sync fails, or a thread panicked. A node that had stopped by itself before
    /// has said why in [`Status::error`](crate::Status::error).
    pub fn shutdown(mut self) -> Result<(), Error> {
        match self.stop()? {
            // DURABILITY: nobody was promised what this sync covers; it spares the next open doubts.
            Some(log) => log.close().map_err(Error::Log),
            None => Ok(()),
        }
    }

    fn stop(&mut self) -> Result<Option<Log>, Error> {
        self.handle.inbox.close();
        let Some(raft) = self.raft.take() else { return Ok(None) };
        let log = raft.join();
        let mut panicked = log.is_err().then_some("raft");
        let others =
            std::mem::take(&mut *self.others.lock().unwrap_or_else(PoisonError::into_inner));
        for thread in others {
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
            tracing::error!(%error, "a node ended badly");
        }
    }
}

/// The raft thread's own state.
struct Runner {
    peers: Peers,
    driver: Driver,
    config: Config,
    inbox: Arc<Inbox>,
    board: Arc<Board>,
    transport: Transport,
    applier: Sender<Apply>,
    courier: Sender<Carry>,
    /// Where others wait for what only this thread knows.
    desk: Arc<Desk>,
    /// Since when the node has lacked something.
    lacking: Option<Instant>,
    voice: Voice,
    /// The newest configuration that was logged and published.
    announced: Configuration,
    /// Dropping this ends the watchdog thread.
    watchdog: Option<Sender<()>>,
    /// What the node was started with: it may have to go on in another way.
    seed: Seed,
}

impl Runner {
    /// Runs until the inbox is closed, or the node cannot go on. The log, if it can be closed.
    fn run(mut self) -> Option<Log> {
        let result = self.serve();
        // Closing the connections can take seconds, which is not a stall.
        drop(self.watchdog.take());
        if let Err(error) = &result {
            let (term, why) = (self.driver.core().term(), error.to_string().into());
            let down = || What::Role { term, role: Part::Down, leader: None, why: Some(why) };
            self.voice.note(down);
        }
        match result {
            Err(error) if self.seed.despite(&error) == Some(Standing::Replace) => {
                self.retire(&error)
            }
            result => {
                self.inbox.close();
                self.transport.shutdown();
                match result {
                    Ok(()) => Some(self.driver.into_log()),
                    Err(error) => {
                        self.board.failed(&error);
                        None
                    }
                }
            }
        }
    }

    /// Others may need what the node has, though it takes part no longer.
    fn retire(mut self, error: &Error) -> Option<Log> {
        self.transport.shutdown();
        self.seed.handle.leaders.publish(self.driver.core().term(), None);
        // The state machine and all that belongs to a member end here.
        let (mut seed, log) = self.into_parts();
        let given = seed.only_give(&log, error);
        seed.handle.inbox.close();
        given.inspect_err(|error| seed.handle.board.failed(error)).ok().map(|()| log)
    }

    fn into_parts(self) -> (Seed, Log) {
        (self.seed, self.driver.into_log())
    }

    fn serve(&mut self) -> Result<(), Error> {
        let mut next_tick = Instant::now() + self.config.tick;
        let mut out = Output::default();
        loop {
            let again = std::mem::take(&mut out.again);
            let soon = Instant::now() + AGAIN;
            let deadline = if again { next_tick.min(soon) } else { next_tick };
            let input = self.inbox.take(deadline, self.driver.is_writing());
            if input.closed {
                return Ok(());
            }
            let told = !input.notices.is_empty();
            if next_tick.elapsed() >= self.config.tick * LATE_TICKS_MAX {
                // A lease that expired while this thread was blocked must not serve queued reads.
                self.driver.time_was_lost();
            }
            self.feed(input, &mut out)?;
            let mut late = 0;
            while Instant::now() >= next_tick {
                next_tick += self.config.tick;
                late += 1;
                if late <= LATE_TICKS_MAX {
                    self.driver.tick(&mut out);
                    self.announce_membership();
                } else {
                    self.driver.time_was_lost();
                    next_tick = Instant::now() + self.config.tick;
                }
            }
            self.driver.pump(&mut out)?;
            self.announce_membership();
            self.meet_peers()?;
            if late > 0 {
                self.lead_peers();
                self.end_relocation();
            }
            self.carry_out(&mut out)?;
            // Where everybody is before who leads: clients are sent there at once.
            if late > 0 || told {
                self.publish_cluster();
            }
            // After a stall the core's role is stale until it has read the inbox again.
            if !self.seed.handle.watchdog.report_progress() {
                self.publish();
                let core = self.driver.core();
                self.seed.handle.leaders.publish(core.term(), core.leader());
            }
            if late > 0 {
                self.board.set_refusals(self.transport.refusals());
                self.measure();
            }
        }
    }

    fn feed(&mut self, input: Input, out: &mut Output) -> Result<(), Error> {
        self.seed.handle.watchdog.track_reads(&input.reads);
        for report in input.reports {
            self.driver.report(report, out)?;
        }
        for ((from, _), notice) in input.notices {
            self.take_notice(from, notice);
        }
        for message in input.messages {
            if self.driver.is_pressed(self.config.unsaved_bytes_max) {
                self.driver.pump(out)?;
                self.carry_out(out)?;
            }
            self.driver.step(message);
            self.announce_membership();
        }
        let proposals = self.inbox.proposals(self.driver.is_writing());
        self.seed.handle.watchdog.track_writes(proposals.iter().map(|(_, call)| call));
        for (data, call) in proposals {
            self.driver.propose(&data, call);
        }
        for call in input.reads {
            self.driver.read(call);
        }
        for order in input.orders {
            self.driver.order(order, out);
            self.announce_membership();
        }
        Ok(())
    }

    fn publish_cluster(&self) {
        let core = self.driver.core();
        let mut lacking = self.desk.lacking();
        lacking.extend((self.driver.condition().lacks > 0).then_some(core.id()));
        self.board.set_cluster(core, self.peers.silent(), self.address_overrides(), lacking);
    }

    fn carry_out(&mut self, out: &mut Output) -> Result<(), Error> {
        for message in out.send.drain(..) {
            self.transport.send(message);
        }
        for (peer, number) in out.numbers.drain(..) {
            self.transport.tell(peer, Notice::Number(number));
        }
        for (peer, state) in out.states.drain(..) {
            self.transport.tell(peer, Notice::State(state));
        }
        // A thread that is gone has reported why, and that ends this one.
        for job in out.apply.drain(..) {
            let _gone = self.applier.send(job);
        }
        for job in out.carry.drain(..) {
            let _gone = self.courier.send(job);
        }
        for (peer, ask) in out.asks.drain(..) {
            self.transport.ask(peer, ask).map_err(Error::Thread)?;
        }
        for (peer, give) in out.gives.drain(..) {
            self.desk.settle(peer, give);
        }
        Ok(())
    }

    fn measure(&mut self) {
        let lacks = self.driver.condition().lacks;
        let since = self.lacking.take().filter(|_| lacks > 0);
        self.lacking = since.or_else(|| (lacks > 0).then(Instant::now));
        metrics::lacks(lacks, self.lacking.map_or(Duration::ZERO, |since| since.elapsed()));
        let core = self.driver.core();
        metrics::stands(Measured {
            learns: core.membership().is_learner(core.id()),
            removed: core.is_removed(),
            disk_hangs: core.disk_hangs(),
            unsaved_bytes: core.unsaved_bytes(),
        });
        let last = core.last_id().index;
        for (id, peer) in core.followers().into_iter().flatten() {
            metrics::lags(*id, last.saturating_sub(peer.matched));
        }
    }

    fn publish(&self) {
        let (core, log) = (self.driver.core(), self.driver.log());
        let (first, snapshot) = (log.first_log_index(), log.snapshot_mark());
        let condition = self.driver.condition();
        self.board.came_round(core.disk_hangs());
        self.board.update(|status| {
            status.role = core.role();
            status.term = core.term();
            status.leader = core.leader();
            status.last_leader = core.leader().or(status.last_leader);
            status.commit = core.commit();
            status.first = first;
            status.last = core.last_id().index;
            status.removed = core.is_removed();
            status.snapshot = snapshot.map_or(0, |mark| mark.id.index);
            status.standing = match (condition.forgetful, condition.lacks) {
                (true, _) => Standing::Forgetful,
                (false, 0) => Standing::Whole,
                (false, _) => Standing::Lacks,
            };
            self.driver.publish(status);
            status.lacks = condition.lacks;
            status.waits_for = condition.waits_for.map(|id| id.index);
        });
    }
}
