//! Scripted incidents in which a disk, a link or a state machine is too slow for the load: see
//! `driver::admission`.

mod large;
#[cfg(test)]
mod tests;

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use hardlog::{Entry, EntryId};

use super::{
    Run,
    incidents::{SECOND, expect},
};
use crate::{
    call::{Call, Proposal, ProposalKind, ProposeError},
    message::{Body, Message, NodeId},
    payload::Payload,
    sim::{
        Micros, lock,
        network::{between, chance},
        register_machine::filler,
        watch::{Check, End},
    },
    status::WriteBlock,
};

const COMMAND_BYTES: usize = 200;
/// Three request timeouts, so that a backlog that keeps growing ends in timeouts.
const LOAD_SECONDS: u64 = 30;
const TIMEOUT_SECONDS: u64 = 10;
/// The commands of each interval are proposed together.
const STEP: Micros = SECOND / 20;

/// The part of the cluster that limits its capacity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bottleneck {
    Disks,
    Links,
    Machines,
    /// The other state machines are twice as fast as the first leader's.
    OneMachine,
}

impl Bottleneck {
    const ALL: [Self; 4] = [Self::Disks, Self::Links, Self::Machines, Self::OneMachine];
}

/// An offered load, and the cluster that gets it. Rates are in commands per second.
#[derive(Clone, Copy, Debug)]
struct Load {
    bottleneck: Bottleneck,
    capacity: u64,
    rate: u64,
    /// Commands that are offered all at once at the start.
    burst: u64,
}

/// What became of the offered commands.
#[derive(Clone, Copy, Debug, Default)]
struct Results {
    pending: u64,
    acknowledged: u64,
    unknown: u64,
    reads_failed: u64,
    /// The most entries that a leader had appended and not applied.
    backlog_max: u64,
    /// The most commands whose callers waited.
    pending_max: u64,
    /// The longest queue of a link, in time.
    link_queue_max: Micros,
    reported_overload: bool,
}

type SharedResults = Arc<Mutex<Results>>;

impl Run {
    /// The load is 2 or 10 times the capacity, and may begin with half a minute's work at once.
    pub(super) fn overload(&mut self, leader: NodeId) -> Check {
        let rng = &mut self.cluster.rng;
        let bottleneck = Bottleneck::ALL[rng.below(Bottleneck::ALL.len())];
        let capacity = between(rng, 40, 120);
        let rate = capacity * [2, 10][rng.below(2)];
        let burst = if chance(rng, 500) { capacity * LOAD_SECONDS } else { 0 };
        self.outlast(leader, Load { bottleneck, capacity, rate, burst })
    }

    /// Checks the throughput, the memory use and the recovery of an overloaded cluster.
    fn outlast(&mut self, leader: NodeId, load: Load) -> Check {
        let terms = self.cluster.checks.terms_led();
        let found = self.offer(leader, load);
        let check = |holds, what| expect(holds, format!("{what} under {load:?}: {found:?}"));
        let possible = load.capacity * LOAD_SECONDS;
        check(found.acknowledged * 10 >= possible * 8, "too few commands were acknowledged")?;
        // Even a queue that is within these limits has no room for what is offered in that time.
        let is_bounded = found.backlog_max <= load.capacity * TIMEOUT_SECONDS
            && found.pending_max <= load.burst + load.rate * TIMEOUT_SECONDS
            && found.link_queue_max <= TIMEOUT_SECONDS * SECOND;
        check(is_bounded, "the backlog outgrew the request timeout")?;
        if load.bottleneck == Bottleneck::OneMachine {
            check(self.cluster.leader() != Some(leader), "the slowest node still leads")?;
        } else {
            check(found.reported_overload, "the overload was not reported")?;
            check(self.cluster.checks.terms_led() == terms, "leadership moved between equals")?;
            check(found.unknown == 0 && found.reads_failed == 0, "requests timed out")?;
        }
        self.idle_for(TIMEOUT_SECONDS * SECOND);
        self.serves_within(SECOND, "after the overload")?;
        let status = self.cluster.leader().and_then(|id| Some(self.cluster.process(id)?.status()));
        check(status.is_some_and(|status| status.write_block.is_none()), "the block remained")?;
        self.cluster.network.heal();
        for host in self.cluster.hosts.values_mut() {
            host.write_cost = 0;
            host.apply_cost = 0;
        }
        Ok(())
    }

    /// Limits the capacity, and offers the load and some reads to whichever node leads.
    fn offer(&mut self, first_leader: NodeId, load: Load) -> Results {
        self.limit_capacity(first_leader, load);
        let results = SharedResults::default();
        let command = filler(COMMAND_BYTES);
        let mut offered = 0;
        for step in 1..=LOAD_SECONDS * SECOND / STEP {
            let due = load.burst + load.rate * step * STEP / SECOND;
            let count = due - std::mem::replace(&mut offered, due);
            if let Some(id) = self.cluster.leader() {
                self.propose_counted(id, &command, count, &results);
                self.observe_leader(id, &results);
            }
            self.idle_for(STEP);
        }
        *lock(&results)
    }

    fn limit_capacity(&mut self, leader: NodeId, load: Load) {
        let cost = SECOND / load.capacity;
        for (id, host) in &mut self.cluster.hosts {
            match load.bottleneck {
                Bottleneck::Disks => host.write_cost = cost,
                Bottleneck::OneMachine if *id != leader => host.apply_cost = cost / 2,
                Bottleneck::Machines | Bottleneck::OneMachine => host.apply_cost = cost,
                Bottleneck::Links => {
                    let rate = load.capacity * weight_of_command() + header_bytes_per_second();
                    self.cluster.network.slow_uplinks.insert(*id, rate);
                }
            }
        }
    }

    fn propose_counted(
        &mut self,
        id: NodeId,
        command: &Bytes,
        count: u64,
        results: &SharedResults,
    ) {
        let Some(process) = self.cluster.process(id) else { return };
        process.propose_all((0..count).map(|_| counted(command, results)).collect());
        self.cluster.round(id);
    }

    fn observe_leader(&mut self, id: NodeId, results: &SharedResults) {
        let link_queue = self.cluster.network.longest_queue(self.cluster.now());
        let Some(process) = self.cluster.process(id) else { return };
        let shared = Arc::clone(results);
        process.read(move |result| lock(&shared).reads_failed += u64::from(result.is_err()));
        let mut results = lock(results);
        let backlog = process.core().last_id().index - process.applied();
        results.backlog_max = results.backlog_max.max(backlog);
        results.pending_max = results.pending_max.max(results.pending);
        results.link_queue_max = results.link_queue_max.max(link_queue);
        results.reported_overload |= process.status().write_block == Some(WriteBlock::Overload);
    }

    /// One follower is down. The other has a slow link.
    pub(super) fn only_follower_on_slow_link(&mut self, leader: NodeId) -> Check {
        let seconds = between(&mut self.cluster.rng, 15, 40);
        self.catch_up_slowly(leader, seconds)?;
        self.commit_slowly(leader, seconds)
    }

    /// The follower returns, and needs `seconds` for the entries that it has missed.
    fn catch_up_slowly(&mut self, leader: NodeId, seconds: u64) -> Check {
        let others = self.others(leader);
        let terms = self.cluster.checks.terms_led();
        self.idle_for(SECOND / 10);
        self.cluster.stop_for(others[0], End::Kill, SECOND / 2);
        self.propose_counted(leader, &filler(2000), seconds, &SharedResults::default());
        self.idle_for(SECOND / 4);
        self.cluster.network.slow_uplinks.insert(leader, 2000);
        self.idle_for(SECOND);
        self.stop(others[1]);
        let before = self.cluster.checks.committed();
        self.propose_counted(leader, &filler(COMMAND_BYTES), 1, &SharedResults::default());
        // The requests that ask whether the entries were lost take half of so slow a link.
        self.idle_for(2 * seconds * SECOND);
        expect(self.cluster.checks.terms_led() == terms, "the leader left during a catch-up")?;
        expect(self.cluster.checks.committed() > before, "no write committed after a catch-up")
    }

    /// One command needs `seconds` to reach the follower.
    fn commit_slowly(&mut self, leader: NodeId, seconds: u64) -> Check {
        let terms = self.cluster.checks.terms_led();
        let results = SharedResults::default();
        let len = usize::try_from(seconds * 2000).unwrap_or(0);
        self.propose_counted(leader, &filler(len), 1, &results);
        self.idle_for((seconds + 2) * SECOND);
        self.cluster.network.heal();
        expect(self.cluster.checks.terms_led() == terms, "the only electable node yielded")?;
        let found = *lock(&results);
        expect(found.acknowledged == 1, format!("a command that kept arriving ended as {found:?}"))
    }
}

fn counted(command: &Bytes, results: &SharedResults) -> Proposal {
    lock(results).pending += 1;
    let results = Arc::clone(results);
    let call = Call::new(&Arc::default(), move |result| {
        let mut results = lock(&results);
        results.pending -= 1;
        results.acknowledged += u64::from(result.is_ok());
        results.unknown += u64::from(result == Err(ProposeError::Unknown));
    });
    Proposal { data: command.clone(), call, kind: ProposalKind::First }
}

fn weight_of(entries: Vec<Entry>) -> u64 {
    let body = Body::Append { prev: EntryId::default(), entries, commit: 0 };
    Message { from: 1, to: 2, term: 1, body }.weight()
}

/// The bytes that one command adds to a message.
fn weight_of_command() -> u64 {
    let entry = Entry::new(1, 1, Payload::command(&filler(COMMAND_BYTES)));
    weight_of(vec![entry]) - weight_of(Vec::new())
}

/// The bytes of message headers, which are significant only on links as slow as these.
fn header_bytes_per_second() -> u64 {
    12 * weight_of(Vec::new())
}
