//! The key-value tests of MIT 6.824 3A and 3B (6.5840 4A to 4C in later years). Clients put, append
//! and get continuously while messages are lost, servers crash and the network is partitioned.
//!
//! The original tests run three rounds of five seconds. Here a round lasts one second, or three
//! with message loss or partitions, and each test runs many seeds. The history of each workload is
//! checked for linearizability.

use std::cell::Cell;

use hardlog_raft::{
    Config,
    internal::sim::lab::{Compaction, Seed},
};

use super::{
    cluster::{KvCluster, Setup},
    history::is_linearizable,
    store::{append, get, put},
};
use crate::suites::{
    harness::ELECTION,
    seeds::{each_seed, uses_default_seeds},
    simulated::NO_SNAPSHOTS,
};

/// The snapshot threshold. The Raft state may exceed it by up to `STATE_FACTOR` times.
const STATE_BYTES: u64 = 1000;
const STATE_FACTOR: u64 = 8;
const SNAPSHOTS: Compaction = Compaction { every_bytes: STATE_BYTES, keep_behind: 0 };

/// The workload and the faults of a test.
#[derive(Clone, Copy)]
struct Scenario {
    clients: u64,
    servers: usize,
    unreliable: bool,
    crash: bool,
    partitions: bool,
    snapshots: bool,
    /// Whether clients share keys, instead of using one each.
    random_keys: bool,
    /// The maximum pause between a client's commands, in milliseconds.
    pause: u64,
}

const BASIC: Scenario = Scenario {
    clients: 1,
    servers: 5,
    unreliable: false,
    crash: false,
    partitions: false,
    snapshots: false,
    random_keys: false,
    pause: 20,
};
const CONCURRENT: Scenario = Scenario { clients: 5, ..BASIC };
const UNRELIABLE: Scenario = Scenario { unreliable: true, ..CONCURRENT };
/// Many clients on shared keys.
const LINEARIZABLE: Scenario =
    Scenario { clients: 15, servers: 7, unreliable: true, random_keys: true, pause: 60, ..BASIC };

/// A client that generates the workload.
struct Worker {
    clerk: usize,
    own: u64,
    /// The expected value of this client's key.
    last: String,
    count: u64,
    next_at: u64,
}

fn open(servers: usize, compaction: Compaction, seed: impl Into<Seed>) -> KvCluster {
    let config = Config::classic();
    KvCluster::open(Setup { servers, config, compaction, sessions: true }, seed)
}

fn run(scenario: Scenario, seeds: u64) {
    let compaction = if scenario.snapshots { SNAPSHOTS } else { NO_SNAPSHOTS };
    let commands = Cell::new(0);
    let body = |c: &mut KvCluster| {
        play(c, scenario);
        assert!(is_linearizable(&c.history), "not linearizable");
        commands.set(commands.get() + c.history.len() as u64);
    };
    each_seed(seeds, |seed| open(scenario.servers, compaction, seed), body);
    let commands = commands.get();
    assert!(!uses_default_seeds() || commands > 60 * seeds, "{commands} commands are too few");
}

/// Runs three rounds of the workload.
fn play(c: &mut KvCluster, scenario: Scenario) {
    c.set_unreliable(scenario.unreliable);
    let worker = |own, clerk| Worker { clerk, own, last: String::new(), count: 0, next_at: 0 };
    let mut workers: Vec<Worker> =
        (0..scenario.clients).map(|i| worker(i, c.add_clerk_for_all())).collect();
    for _ in 0..3 {
        round(c, scenario, &mut workers);
        assert!(
            !scenario.snapshots || log_bytes(c) <= STATE_FACTOR * STATE_BYTES,
            "{}",
            log_bytes(c)
        );
    }
    c.set_unreliable(false);
    let snapshots = (0..scenario.servers).map(|server| c.lab.snapshot(server)).max();
    assert_eq!(snapshots > Some(0), scenario.snapshots, "snapshots at {snapshots:?}");
}

fn log_bytes(c: &KvCluster) -> u64 {
    (0..c.lab.size()).map(|server| c.lab.state_size(server)).max().unwrap_or(0)
}

fn round(c: &mut KvCluster, scenario: Scenario, workers: &mut [Worker]) {
    // Message loss and partitions slow progress, so such rounds are longer.
    let end = c.lab.now() + if scenario.unreliable || scenario.partitions { 3000 } else { 1000 };
    let mut next_partition_at = c.lab.now();
    while c.lab.now() < end {
        if scenario.partitions && c.lab.now() >= next_partition_at {
            partition_at_random(c);
            next_partition_at = c.lab.now() + ELECTION + c.lab.random(200);
        }
        workers.iter_mut().for_each(|worker| worker.work(c, scenario, true));
        c.step();
    }
    if scenario.partitions {
        c.lab.unmute();
        let until = c.lab.now() + ELECTION;
        while c.lab.now() < until {
            workers.iter_mut().for_each(|worker| worker.work(c, scenario, false));
            c.step();
        }
    }
    if scenario.crash {
        (0..scenario.servers).for_each(|server| c.crash(server));
        c.run_for(ELECTION);
        (0..scenario.servers).for_each(|server| c.lab.restart(server));
    }
    let began = c.lab.now();
    while workers.iter().any(|worker| c.is_busy(worker.clerk)) {
        workers.iter_mut().for_each(|worker| worker.work(c, scenario, false));
        c.step();
        assert!(c.lab.now() - began < 30_000, "clients are not answered");
    }
    for worker in workers.iter_mut() {
        worker.work(c, scenario, false);
        let key = worker.own.to_string();
        let found = c.call(worker.clerk, get(key)).reply.previous.unwrap_or_default();
        c.done(worker.clerk);
        assert!(scenario.random_keys || found == worker.last, "{found} is not {}", worker.last);
    }
}

/// Assigns each server to one of two partitions at random.
fn partition_at_random(c: &mut KvCluster) {
    let mut groups = [Vec::new(), Vec::new()];
    for server in 0..c.lab.size() {
        groups[usize::from(c.lab.random(2) == 0)].push(server);
    }
    c.lab.partition(&[&groups[0], &groups[1]]);
}

impl Worker {
    /// Checks a completed command, if any, and starts another if `more` is set.
    fn work(&mut self, c: &mut KvCluster, scenario: Scenario, more: bool) {
        if let Some(done) = c.done(self.clerk) {
            if !scenario.random_keys {
                let found = done.reply.previous.clone().unwrap_or_default();
                assert_eq!(found, self.last, "before {:?}", done.command);
                let after = done.command.op.apply(done.reply.previous.as_ref());
                self.last = after.unwrap_or_default();
            }
            self.next_at = c.lab.now() + c.lab.random(scenario.pause + 1);
        }
        if !more || c.is_busy(self.clerk) || c.lab.now() < self.next_at {
            return;
        }
        let key = if scenario.random_keys { c.lab.random(scenario.clients) } else { self.own }
            .to_string();
        let value = format!("x {} {} y", self.own, self.count);
        self.count += 1;
        let command = match c.lab.random(1000) {
            0..500 => append(key, value),
            500..550 if scenario.random_keys => put(key, value),
            _ => get(key),
        };
        c.begin(self.clerk, command);
    }
}

/// Runs 1,000 sequential commands. At least three must complete per heartbeat interval of 100 ms.
fn speed(compaction: Compaction) {
    let body = |c: &mut KvCluster| {
        let clerk = c.add_clerk_for_all();
        // Wait until a leader is elected and the clerk has found it.
        assert_eq!(c.call(clerk, get("x")).reply.previous, None);
        let began = c.lab.now();
        let mut expected = String::new();
        for i in 0..1000 {
            let value = format!("x 0 {i} y");
            c.call(clerk, append("x", value.clone()));
            expected += &value;
        }
        let each = (c.lab.now() - began) as f64 / 1000.0;
        assert!(each <= 100.0 / 3.0, "{each} ms for each command");
        assert_eq!(c.call(clerk, get("x")).reply.previous, Some(expected));
    };
    each_seed(10, |seed| open(3, compaction, seed), body);
}

/// All clients append to one key, over a network that drops 10% of the messages.
fn unreliable_one_key(c: &mut KvCluster) {
    let first = c.add_clerk_for_all();
    c.call(first, put("k", ""));
    c.set_unreliable(true);
    let clerks: Vec<usize> = (0..5).map(|_| c.add_clerk_for_all()).collect();
    for n in 0..10 {
        for clerk in &clerks {
            c.begin(*clerk, append("k", format!("x {clerk} {n} y")));
        }
        clerks.iter().for_each(|clerk| drop(c.finish(*clerk)));
    }
    let found = c.call(first, get("k")).reply.previous.unwrap_or_default();
    for clerk in clerks {
        let places: Vec<_> = (0..10).map(|n| found.find(&format!("x {clerk} {n} y"))).collect();
        assert!(places.iter().all(Option::is_some) && places.is_sorted(), "{found}");
    }
    assert_eq!(found.matches('x').count(), 50, "each once: {found}");
    assert!(is_linearizable(&c.history));
}

/// The majority makes progress, and the minority's commands complete only after the partition ends.
fn one_partition(c: &mut KvCluster) {
    let clerk = c.add_clerk_for_all();
    c.call(clerk, put("1", "13"));
    let leader = c.await_leader();
    // Put the leader in the minority.
    let at = |k: usize| (leader + k) % 5;
    let (majority, minority) = ([at(2), at(3), at(4)], [leader, at(1)]);
    c.lab.partition(&[&majority, &minority]);
    let (many, few) = (c.add_clerk(majority), [c.add_clerk(minority), c.add_clerk(minority)]);
    c.call(many, put("1", "14"));
    assert_eq!(c.call(many, get("1")).reply.previous.as_deref(), Some("14"));
    c.begin(few[0], put("1", "15"));
    c.begin(few[1], get("1"));
    c.run_for(ELECTION);
    assert!(few.iter().all(|clerk| c.is_busy(*clerk)), "a minority served a request");
    assert_eq!(c.call(many, get("1")).reply.previous.as_deref(), Some("14"));
    c.call(many, put("1", "16"));
    c.lab.unmute();
    c.run_for(ELECTION);
    for clerk in few {
        c.set_servers(clerk, 0..5);
        c.finish(clerk);
    }
    assert_eq!(c.call(clerk, get("1")).reply.previous.as_deref(), Some("15"));
    assert!(is_linearizable(&c.history));
}

/// A server that missed entries which are now trimmed catches up from a snapshot.
fn snapshot_rpc(c: &mut KvCluster) {
    let clerk = c.add_clerk_for_all();
    c.call(clerk, put("a", "A"));
    assert_eq!(c.call(clerk, get("a")).reply.previous.as_deref(), Some("A"));
    c.lab.partition(&[&[0, 1], &[2]]);
    let some = c.add_clerk([0, 1]);
    for i in 0..50 {
        c.call(some, put(i.to_string(), i.to_string()));
    }
    c.run_for(ELECTION);
    c.call(some, put("b", "B"));
    let bytes = c.lab.state_size(0).max(c.lab.state_size(1));
    assert!(bytes <= STATE_FACTOR * STATE_BYTES, "{bytes} bytes are kept");
    let chunks = c.lab.traffic().snapshots;
    // The lagging server is now needed for a majority.
    c.lab.partition(&[&[0, 2], &[1]]);
    let some = c.add_clerk([0, 2]);
    c.call(some, put("c", "C"));
    c.call(some, put("d", "D"));
    assert!(c.lab.traffic().snapshots > chunks, "the server caught up without a snapshot");
    for (key, value) in [("a", "A"), ("b", "B"), ("1", "1"), ("49", "49")] {
        assert_eq!(c.call(some, get(key)).reply.previous.as_deref(), Some(value));
    }
    c.lab.unmute();
    c.call(clerk, put("e", "E"));
    for key in ["c", "e", "1"] {
        assert!(c.call(clerk, get(key)).reply.previous.is_some());
    }
}

/// The snapshot and the log stay small when one key is overwritten repeatedly.
fn snapshot_size(c: &mut KvCluster) {
    let clerk = c.add_clerk_for_all();
    for _ in 0..200 {
        for value in ["0", "1"] {
            c.call(clerk, put("x", value));
            assert_eq!(c.call(clerk, get("x")).reply.previous.as_deref(), Some(value));
        }
    }
    assert!(log_bytes(c) <= STATE_FACTOR * STATE_BYTES, "{} bytes are kept", log_bytes(c));
    let sizes: Vec<u64> = (0..3).map(|server| c.lab.snapshot_size(server)).collect();
    assert!(sizes.iter().all(|size| (1..=500).contains(size)), "snapshots of {sizes:?} bytes");
}

macro_rules! mixes {
    ($($test:ident: $seeds:literal, $scenario:expr;)*) => {
        $(#[test] #[ignore = "slow"] fn $test() { run($scenario, $seeds); })*
    };
}

#[test]
fn test_basic_3a() {
    run(BASIC, 12);
}

mixes! {
    test_concurrent_3a: 12, CONCURRENT;
    test_unreliable_3a: 12, UNRELIABLE;
    test_many_partitions_one_client_3a: 12, Scenario { partitions: true, ..BASIC };
    test_many_partitions_many_clients_3a: 12, Scenario { partitions: true, ..CONCURRENT };
    test_persist_one_client_3a: 12, Scenario { crash: true, ..BASIC };
    test_persist_concurrent_3a: 12, Scenario { crash: true, ..CONCURRENT };
    test_persist_concurrent_unreliable_3a: 12, Scenario { crash: true, ..UNRELIABLE };
    test_persist_partition_3a: 12, Scenario { crash: true, partitions: true, ..CONCURRENT };
    test_persist_partition_unreliable_3a: 12,
        Scenario { crash: true, partitions: true, ..UNRELIABLE };
    test_persist_partition_unreliable_linearizable_3a: 12,
        Scenario { crash: true, partitions: true, ..LINEARIZABLE };
    test_snapshot_recover_3b: 12, Scenario { crash: true, snapshots: true, ..BASIC };
    test_snapshot_recover_many_clients_3b: 12,
        Scenario { clients: 20, crash: true, snapshots: true, pause: 60, ..BASIC };
    test_snapshot_unreliable_3b: 12, Scenario { snapshots: true, ..UNRELIABLE };
    test_snapshot_unreliable_recover_3b: 12,
        Scenario { crash: true, snapshots: true, ..UNRELIABLE };
    test_snapshot_unreliable_recover_concurrent_partition_3b: 12,
        Scenario { crash: true, partitions: true, snapshots: true, ..UNRELIABLE };
    test_snapshot_unreliable_recover_concurrent_partition_linearizable_3b: 12,
        Scenario { crash: true, partitions: true, snapshots: true, ..LINEARIZABLE };
}

#[test]
#[ignore = "slow"]
fn test_speed_3a() {
    speed(NO_SNAPSHOTS);
}

#[test]
#[ignore = "slow"]
fn test_speed_3b() {
    speed(SNAPSHOTS);
}

#[test]
fn test_unreliable_one_key_3a() {
    each_seed(30, |seed| open(3, NO_SNAPSHOTS, seed), unreliable_one_key);
}

#[test]
fn test_one_partition_3a() {
    each_seed(50, |seed| open(5, NO_SNAPSHOTS, seed), one_partition);
}

#[test]
fn test_snapshot_rpc_3b() {
    each_seed(50, |seed| open(3, SNAPSHOTS, seed), snapshot_rpc);
}

#[test]
#[ignore = "slow"]
fn test_snapshot_size_3b() {
    each_seed(20, |seed| open(3, SNAPSHOTS, seed), snapshot_size);
}

/// Without sessions, lost responses cause commands to be applied twice, which the checker detects.
#[test]
#[ignore = "slow"]
fn without_sessions_the_workloads_apply_a_command_twice() {
    let config = Config::classic();
    let is_right = |seed| {
        let config = config.clone();
        let setup = Setup { servers: 5, config, compaction: NO_SNAPSHOTS, sessions: false };
        let mut c = KvCluster::open(setup, seed);
        play(&mut c, Scenario { random_keys: true, ..UNRELIABLE });
        is_linearizable(&c.history)
    };
    assert!(!(0..5).all(is_right), "no command was applied twice");
}
