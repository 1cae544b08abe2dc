//! The events of a simulated cluster, and their effects.

use super::{Host, SimCluster};
use crate::{
    core::PeerState,
    message::{HandoverNotice, Message, NodeId},
    repair::{RepairRequest, RepairResponse},
    sim::{
        network::chance,
        process::{NodeProcess, ProcessId, Worker},
    },
    trace,
};

/// A scheduled event. The number after a node id is the generation of the target process.
#[derive(Debug)]
pub(super) enum Event {
    Tick(NodeId, u64),
    Deliver(Box<Message>, Sent),
    Sync(NodeId, u64),
    Round(NodeId, u64),
    Work(NodeId, u64, Worker),
    Start(NodeId, u64),
    Resume(NodeId, u64),
    /// A tick of a node in recovery mode.
    RepairTick(NodeId, u64),
    /// A repair request from a process reaches a node.
    RepairRequest(ProcessId, NodeId, Box<RepairRequest>),
    /// A repair response from a node reaches a process.
    RepairResponse(NodeId, ProcessId, Box<RepairResponse>),
    /// The state of a process reaches a node.
    State(ProcessId, NodeId, Box<PeerState>),
    /// A process's report of backpressure reaches a node.
    Backpressure(ProcessId, NodeId),
    /// A process's report that a message is slowly arriving reaches the sender of that message.
    Arriving(ProcessId, NodeId),
    /// A process's offer of leadership, or its reply to one, reaches a node.
    Handover(ProcessId, NodeId, HandoverNotice),
}

/// The trace number of a message in flight, and the generation of its sender.
#[derive(Clone, Copy, Debug)]
pub(in crate::sim) struct Sent {
    pub(in crate::sim) number: u64,
    pub(in crate::sim) generation: u64,
}

impl SimCluster {
    pub(super) fn dispatch(&mut self, event: Event) {
        match event {
            Event::Deliver(message, sent) => self.deliver(*message, sent),
            Event::Tick(id, generation) => self.tick(id, generation),
            Event::Sync(id, generation) => self.sync(id, generation),
            Event::Round(id, generation) => {
                if let Some(host) = self.host(id, generation) {
                    host.round_scheduled = false;
                    self.round(id);
                }
            }
            Event::Work(id, generation, worker) => self.work(id, generation, worker),
            Event::Start(id, generation) => {
                let is_down = |host: &Host| host.generation == generation && host.process.is_none();
                if self.hosts.get(&id).is_some_and(is_down) {
                    self.start(id);
                }
            }
            Event::Resume(id, generation) => self.resume(id, generation),
            Event::RepairTick(id, generation) => self.tick_repair(id, generation),
            Event::RepairRequest(by, id, request) => self.deliver_repair_request(by, id, &request),
            Event::RepairResponse(from, to, response) => {
                self.deliver_repair_response(from, to, *response)
            }
            Event::State(from, to, state) => self.deliver_state(from, to, *state),
            Event::Backpressure(from, to) => self.deliver_backpressure(from, to),
            Event::Arriving(from, to) => self.deliver_arriving(from, to),
            Event::Handover(from, to, notice) => self.deliver_handover(from, to, notice),
        }
    }

    /// Returns the host, if the process of that generation is still running.
    pub(super) fn host(&mut self, id: NodeId, generation: u64) -> Option<&mut Host> {
        self.hosts
            .get_mut(&id)
            .filter(|host| host.generation == generation && host.process.is_some())
    }

    fn deliver(&mut self, message: Message, sent: Sent) {
        let (from, to) = (message.from, message.to);
        if !self.network.is_link_up(from, to) {
            return self.lost(sent.number, &message, "link cut");
        }
        let Some(host) = self.hosts.get_mut(&to) else { return };
        if host.paused {
            host.backlog.push((sent, message));
            return;
        }
        self.take(sent, message);
        self.round_soon(to);
    }

    /// Passes a message to its receiver, if that is running and has accepted the sender.
    pub(super) fn take(&mut self, sent: Sent, message: Message) {
        let (from, to) = (message.from, message.to);
        if self.ensure_connected(ProcessId { node: from, generation: sent.generation }, to) {
            self.open_snapshot_channel(&message);
            return self.step(sent.number, message);
        }
        let down = self.hosts.get(&to).is_none_or(|host| host.process.is_none());
        self.lost(sent.number, &message, if down { "node down" } else { "refused" });
    }

    fn step(&mut self, m: u64, message: Message) {
        let (from, to, now) = (message.from, message.to, self.now);
        let lost_state = |id| self.hosts.get(&id).is_some_and(|host: &Host| host.lost_state);
        if lost_state(from) && !lost_state(to) {
            let vote = self.checks.votes_once(&message);
            self.record_check(vote.map(|_| ()));
        }
        let Some(host) = self.hosts.get_mut(&to) else { return };
        if host.process.as_ref().is_some_and(NodeProcess::has_write_backlog) {
            self.round(to);
        }
        if self.hosts.get(&to).is_none_or(|host| host.process.is_none()) {
            return self.lost(m, &message, "node down");
        }
        self.setting.tracer.note(to, || trace::received(m, &message));
        let digest_input = [to, from, message.term, message.weight()];
        self.trace.note(now, &digest_input, || {
            format!("{from} -> {to} in {}: {:?}", message.term, message.body)
        });
        self.note_received(&message);
        self.step_within_promise(message);
        self.check_commit_durable(to);
    }

    fn tick(&mut self, id: NodeId, generation: u64) {
        let now = self.now;
        let Some(host) = self.host(id, generation) else { return };
        let next = now + host.tick;
        if host.paused {
            host.late_ticks += 1;
        } else {
            self.report_tick(id);
            self.round(id);
            self.check_stalled_leader(id);
            self.report_arriving(ProcessId { node: id, generation });
        }
        self.schedule(next, Event::Tick(id, generation));
    }

    fn sync(&mut self, id: NodeId, generation: u64) {
        let now = self.now;
        let Some(host) = self.host(id, generation) else { return };
        if host.hangs_until > now {
            let at = host.hangs_until;
            self.schedule(at, Event::Sync(id, generation));
            return;
        }
        host.syncing = false;
        if let Some(process) = &mut host.process {
            process.sync();
        }
        self.round(id);
    }

    fn work(&mut self, id: NodeId, generation: u64, worker: Worker) {
        let now = self.now;
        let Some(host) = self.host(id, generation) else { return };
        if let Some(until) = host.stalled_until.get(&worker).copied().filter(|until| *until > now) {
            return self.schedule(until, Event::Work(id, generation, worker));
        }
        host.working.retain(|at_work| *at_work != worker);
        if host.is_frozen() {
            return;
        }
        let Some(process) = &mut host.process else { return };
        let needs_round = if worker != Worker::Applier {
            process.work(worker)
        } else if let Some(limit) = host.applying_to.take() {
            process.apply_until(limit)
        } else if host.apply_cost > 0 {
            let limit = process.next_batch_end();
            let time = limit.saturating_sub(process.applied()) * host.apply_cost;
            host.applying_to = Some(limit);
            host.stalled_until.insert(worker, now + time);
            false
        } else {
            process.work(worker)
        };
        if needs_round && !host.paused {
            self.round_soon(id);
        } else {
            self.after(id);
        }
    }

    // ---- rounds

    /// Runs a round of a node's Raft thread now, unless it is paused, and sends its output.
    pub(in crate::sim) fn round(&mut self, id: NodeId) {
        let host = self.hosts.get_mut(&id).filter(|host| !host.paused);
        let Some(process) = host.and_then(|host| host.process.as_mut()) else { return };
        let sent = process.round();
        let (counters, repair_requests, repair_responses) = (
            process.take_counters(),
            process.take_repair_requests(),
            process.take_repair_responses(),
        );
        self.send(sent);
        self.send_repair_requests(id, repair_requests);
        self.send_states(id);
        self.send_repair_responses(id, repair_responses);
        for (to, number) in counters {
            self.send_counter(id, to, number);
        }
        self.after(id);
    }

    /// Runs a round now, or schedules one shortly so that more input can accumulate.
    pub(in crate::sim) fn round_soon(&mut self, id: NodeId) {
        let lag = self.setting.lag;
        if lag == 0 || chance(&mut self.rng, 500) {
            return self.round(id);
        }
        let delay = self.rng.next_u64() % lag;
        let Some(host) = self.hosts.get_mut(&id) else { return };
        if !host.round_scheduled {
            host.round_scheduled = true;
            let generation = host.generation;
            self.schedule(self.now + delay, Event::Round(id, generation));
        }
    }
}
