//! Pauses processes and stalls single threads. Also checks that no delay shortens a follower's
//! promise to a leader that holds a lease (rule 27).

use super::{SimCluster, events::Event};
use crate::{
    error::Error,
    message::{Body, Message, NodeId},
    node::iteration::Iteration,
    sim::{
        Micros,
        network::{between, chance},
        process::{NodeProcess, Worker},
        watch::violation,
    },
    trace::EventKind,
};

impl SimCluster {
    /// Pauses all threads of a process for `length`. It then resumes with its state intact.
    pub(in crate::sim) fn pause(&mut self, id: NodeId, length: Micros) {
        self.stop_raft_thread(id, length, false);
    }

    /// Stalls only the Raft thread for `length`. Messages, requests and ticks queue up meanwhile.
    pub(in crate::sim) fn stall_raft_thread(&mut self, id: NodeId, length: Micros) {
        self.stop_raft_thread(id, length, true);
    }

    fn stop_raft_thread(&mut self, id: NodeId, length: Micros, other_threads_run: bool) {
        let Some(host) = self.hosts.get_mut(&id).filter(|host| !host.paused) else { return };
        let Some(process) = &mut host.process else { return };
        process.queue_requests();
        host.paused = true;
        host.other_threads_run = other_threads_run;
        let generation = host.generation;
        self.trace.note(self.now, &[id, 13, length], || format!("node {id} is paused"));
        self.setting.tracer.note(0, || EventKind::fault("pause", [id]));
        self.schedule(self.now + length, Event::Resume(id, generation));
    }

    /// Stalls a background thread for `length`.
    pub(in crate::sim) fn stall_worker(&mut self, id: NodeId, worker: Worker, length: Micros) {
        let Some(host) = self.hosts.get_mut(&id).filter(|host| host.process.is_some()) else {
            return;
        };
        host.stalled_until.insert(worker, self.now + length);
        let text = || format!("node {id}: {worker:?} stalls for {} ms", length / 1000);
        self.trace.note(self.now, &[id, 34, length], text);
        self.setting.tracer.note(0, || EventKind::mark("note", text()));
    }

    /// Stalls a random thread for up to four seconds, or makes a few ticks late.
    pub(in crate::sim) fn stall_any_thread(&mut self, id: NodeId) {
        let length = between(&mut self.rng, 200_000, 4_000_000);
        match Worker::ALL.get(self.rng.below(Worker::ALL.len() + 2)) {
            Some(worker) => self.stall_worker(id, *worker, length),
            None if chance(&mut self.rng, 500) => self.stall_raft_thread(id, length),
            None => {
                let length = between(&mut self.rng, 20_000, 100_000);
                self.stall_raft_thread(id, length);
            }
        }
    }

    pub(super) fn resume(&mut self, id: NodeId, generation: u64) {
        let Some(host) = self.host(id, generation) else { return };
        host.paused = false;
        self.trace.note(self.now, &[id, 8], || format!("node {id} resumes"));
        self.setting.tracer.note(0, || EventKind::fault("resume", [id]));
        self.connect_to_peers(id);
        // A process keeps its own error, which the round then handles.
        let _never_fails = LateIteration { cluster: self, id }.run();
        self.round(id);
    }

    /// Reports one tick to a node, and sends the resulting messages.
    pub(super) fn report_tick(&mut self, id: NodeId) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        host.ticks += 1;
        let sent = self.within_promise(id, NodeProcess::tick).unwrap_or_default();
        self.check_commit_durable(id);
        self.send(sent);
    }

    /// Passes a message to its receiver, and tracks the promise that a heartbeat asks for.
    pub(super) fn step_within_promise(&mut self, message: Message) {
        let Message { from, to, term, .. } = message;
        let is_heartbeat = matches!(message.body, Body::Heartbeat { .. });
        // A leader gives up its lease before it transfers leadership.
        if matches!(message.body, Body::TimeoutNow | Body::Vote { transfer: true, .. }) {
            self.hosts.entry(to).and_modify(|host| host.promised_until = 0);
        }
        self.within_promise(to, |process| process.step(message));
        let config = &self.setting.config;
        if is_heartbeat
            && config.lease_drift_percent.is_some()
            && let Some(host) = self.hosts.get_mut(&to)
            && let Some(core) = host.process.as_ref().map(NodeProcess::core)
            && (core.leader(), core.term()) == (Some(from), term)
        {
            // The first tick may follow at once.
            host.promised_until = self.now + u64::from(config.election_ticks_min - 1) * host.tick;
        }
    }

    /// Runs `input` on a process, which must not cast a new vote before its promise has expired.
    fn within_promise<T>(
        &mut self,
        id: NodeId,
        input: impl FnOnce(&mut NodeProcess) -> T,
    ) -> Option<T> {
        let host = self.hosts.get_mut(&id)?;
        let process = host.process.as_mut()?;
        let before = process.core().hard_state();
        let output = input(process);
        let after = process.core().hard_state();
        let is_new = (after.term, after.vote) != (before.term, before.vote);
        if let Some(vote) = after.vote.filter(|_| is_new && self.now < host.promised_until) {
            let early = host.promised_until - self.now;
            let what = format!("node {id} votes for {vote} with {early} µs of its promise left");
            self.record_check(violation(27, what));
        }
        Some(output)
    }
}

/// The first iteration of a Raft thread after a pause.
struct LateIteration<'a> {
    cluster: &'a mut SimCluster,
    id: NodeId,
}

impl LateIteration<'_> {
    fn process(&mut self) -> Option<&mut NodeProcess> {
        self.cluster.hosts.get_mut(&self.id)?.process.as_mut()
    }
}

impl Iteration for LateIteration<'_> {
    fn take_due_tick(&mut self) -> bool {
        let Some(host) = self.cluster.hosts.get_mut(&self.id) else { return false };
        let is_due = host.late_ticks > 0;
        host.late_ticks -= u32::from(is_due);
        is_due
    }

    fn tick(&mut self) {
        self.cluster.report_tick(self.id);
    }

    fn skip_missed_ticks(&mut self) {
        self.cluster.hosts.entry(self.id).and_modify(|host| host.late_ticks = 0);
        if let Some(process) = self.process() {
            process.ticks_missed();
        }
    }

    fn feed(&mut self) -> Result<(), Error> {
        let sent = self.process().map(NodeProcess::handle_reports).unwrap_or_default();
        self.cluster.send(sent);
        let host = self.cluster.hosts.get_mut(&self.id);
        let backlog = host.map(|host| std::mem::take(&mut host.backlog)).unwrap_or_default();
        for (sent, message) in backlog {
            if self.cluster.network.is_link_up(message.from, self.id) {
                self.cluster.take(sent, message);
            } else {
                self.cluster.lost(sent.number, &message, "link cut");
            }
        }
        if let Some(process) = self.process() {
            process.handle_queued_requests();
        }
        Ok(())
    }
}
