//! Checks that client histories are linearizable while real nodes are killed, paused and
//! partitioned.
//!
//! ```text
//!   clients ── RESP ──▶ hardlog-kv × 3 ── proxy ── each other
//!      └─▶ history ─▶ checker (a crate)        ▲ kill -9, SIGSTOP, partitions
//! ```
//! The default run is short. `HARDLOG_LINEAR_SECONDS` sets its duration, and `HARDLOG_SEED` selects
//! the faults. The seed does not determine the timing of the processes.

mod clients;
mod faults;
mod heal;
mod model;

use std::{
    mem::DropGuard,
    sync::atomic::AtomicBool,
    time::{Duration, Instant},
};

use hardlog_effort::setting;
use hardlog_kv::{
    client::Connection,
    local::proxy::{Proxy, Rule},
    resp::Reply,
};
use tempfile::TempDir;

use self::{
    clients::{Workers, exchange},
    faults::Faults,
    model::{History, Op, Operation, Outcome},
};
use crate::harness::{TIMEOUT, TestCluster, info, stop_at_end, temp_dir, until, write_with_retry};

/// The default duration in seconds.
const SECONDS: u64 = 12;

/// Starts a cluster whose nodes communicate only through a proxy.
fn behind_a_proxy(dir: TempDir, arguments: &[&str]) -> (TestCluster, Proxy) {
    let mut proxy = None;
    let cluster = TestCluster::start_prepared(
        dir,
        |_| arguments.iter().map(|argument| (*argument).to_owned()).collect(),
        |_, nodes| {
            let mut between = Proxy::default();
            for (id, member) in nodes.members().iter() {
                between.add_front(id, member.raft_port, 0).unwrap();
            }
            nodes.set_fronts(between.fronts());
            proxy = Some(between);
        },
    );
    (cluster, proxy.unwrap())
}

/// Asserts that all nodes have the same values for `keys`.
fn equal_states(cluster: &TestCluster, keys: &[String]) {
    cluster.settle();
    let mut states = Vec::new();
    for (_, member) in cluster.nodes.members().iter() {
        let mut node = Connection::open(member.client()).unwrap();
        node.call(&["READONLY"]).unwrap();
        let mut state = vec![node.call(&["DBSIZE"]).unwrap()];
        for some in keys.chunks(1000) {
            state.push(node.call(&[&["MGET".to_owned()], some].concat()).unwrap());
        }
        states.push(state);
    }
    assert!(states.windows(2).all(|pair| pair[0] == pair[1]), "the nodes' states differ");
}

#[test]
fn histories_are_linearizable_under_kills_pauses_and_partitions() {
    let (seconds, seed) = (setting("HARDLOG_LINEAR_SECONDS", SECONDS), setting("HARDLOG_SEED", 1));
    let small = ["--tick=20", "--snapshot-every=1", "--keep-behind=200", "--segment=4"];
    let (mut cluster, proxy) = behind_a_proxy(tempfile::tempdir().unwrap(), &small);
    let (addresses, stop) = (cluster.nodes.addresses(), AtomicBool::new(false));
    let workers = Workers::new(&addresses, seed, &stop);
    let mut faults = Faults::new(seed);
    let deadline = Instant::now() + Duration::from_secs(seconds);
    // A nearly empty history would pass trivially, so a slow machine runs for longer.
    let is_enough = |done: usize, faults: &Faults| {
        done > 40 * usize::try_from(seconds).unwrap() && faults.count() > seconds / 3
    };
    std::thread::scope(|scope| {
        workers.begin(scope);
        // The guard stops the clients even if fault injection panics.
        let end = stop_at_end(&stop);
        while Instant::now() < deadline
            || (!is_enough(workers.done(), &faults) && deadline.elapsed() < TIMEOUT)
        {
            faults.one(&mut cluster, &proxy);
        }
        drop(end);
    });
    let (history, keys) = workers.finish();
    println!(
        "seed {seed}, {seconds} s: {}; {faults}, {} chunks under the tear rule",
        history,
        proxy.torn()
    );
    history.check();
    equal_states(&cluster, &keys);
    assert!(is_enough(history.done(), &faults), "{history}; {faults}");
}

#[test]
fn a_follower_whose_replies_are_lost_does_not_count_as_caught_up() {
    let (cluster, proxy) = behind_a_proxy(temp_dir(), &[]);
    let follower = 1 + cluster.leader() % 3;
    let await_catching_up = |value: &str| {
        let shown = || info(cluster.address(follower), "catching_up");
        until(&format!("catching_up:{value}"), || shown().filter(|shown| shown == value));
    };
    await_catching_up("0");
    proxy.set_around(follower, true, false, Rule::Hold);
    await_catching_up("1");
    proxy.heal();
    await_catching_up("0");
}

/// Records the history of a potential stale read. The leader is partitioned and paused, and a new
/// leader accepts a write. The old leader then resumes with a read waiting in its socket. It is
/// still partitioned, so it cannot learn of the new term first.
fn read_at_a_deposed_leader(cluster: &TestCluster, proxy: &Proxy, key: &str) -> History {
    let begun = Instant::now();
    let at = || u64::try_from(begun.elapsed().as_nanos()).unwrap();
    let mut history = History::default();
    let mut add = |called, returned, op| {
        history.push(Operation { key: key.to_owned(), called, returned, op });
    };
    let mut client = cluster.client();
    let called = at();
    write_with_retry(&mut client, &["SET", key, "1"]);
    add(called, Some(at()), Op::Write(1));

    let old = cluster.leader();
    let mut waiting = Connection::open(cluster.address(old)).unwrap();
    assert_eq!(waiting.call(&["PING"]).unwrap(), Reply::Simple("PONG".into()));
    proxy.set_around(old, true, true, Rule::Hold);
    cluster.signal(old, "-STOP");
    // Resumes the node even if the test fails.
    let go_on = DropGuard::new(old, |id| cluster.signal(id, "-CONT"));
    let others: Vec<_> = (1..=3).filter(|id| *id != old).collect();
    let new = until("a new leader", || {
        let leads = |id| {
            crate::harness::info(cluster.address(id), "raft_role").as_deref() == Some("leader")
        };
        others.iter().copied().find(|id| leads(*id))
    });
    let called = at();
    let mut writer = Connection::open(cluster.address(new)).unwrap();
    if writer.call(&["SET", key, "2"]).unwrap() == Reply::OK {
        add(called, Some(at()), Op::Write(2));
    } else {
        add(called, None, Op::Write(2));
    }
    let called = at();
    let reading = std::thread::spawn({
        let key = key.to_owned();
        move || waiting.call(&["GET", &key])
    });
    // Let the request reach the socket before the old leader resumes.
    std::thread::sleep(Duration::from_millis(20));
    drop(go_on);
    if let Ok(reply) = reading.join().unwrap()
        && let Outcome::Done(op) = exchange::read_outcome(&reply)
    {
        add(called, Some(at()), op);
    }
    proxy.heal();
    cluster.settle();
    history
}

#[test]
fn the_checker_detects_a_stale_read_from_a_deposed_leader() {
    let (cluster, proxy) = behind_a_proxy(temp_dir(), &["--tick=20", "--break-reads-for-tests"]);
    let found = (0..10).find(|round| {
        let history = read_at_a_deposed_leader(&cluster, &proxy, &format!("key-{round}"));
        history.violation().is_some()
    });
    let round = found.expect("a stale read within ten rounds");
    println!("broken reads: not linearizable in round {round}");
}

#[test]
fn a_correct_deposed_leader_serves_no_stale_read() {
    let (cluster, proxy) = behind_a_proxy(temp_dir(), &["--tick=20"]);
    for round in 0..2 {
        read_at_a_deposed_leader(&cluster, &proxy, &format!("key-{round}")).check();
    }
}

#[test]
fn a_leader_cut_off_from_the_others_answers_no_read_until_it_is_back() {
    let (cluster, proxy) = behind_a_proxy(temp_dir(), &[]);
    let mut client = cluster.client();
    assert_eq!(client.call(&["SET", "foo", "1"]).unwrap(), Reply::OK);
    let leader = cluster.leader();
    let mut node = Connection::open(cluster.address(leader)).unwrap();
    proxy.set_around(leader, true, true, Rule::Hold);
    let reply = node.call(&["GET", "foo"]).unwrap();
    let Reply::Error(why) = &reply else { panic!("{reply:?}") };
    assert!(why.starts_with(b"CLUSTERDOWN") || why.starts_with(b"TRYAGAIN"), "{reply:?}");
    // The majority elects a new leader and keeps accepting writes.
    let others = (1..=3).filter(|id| *id != leader).map(|id| cluster.address(id)).collect();
    let mut client = hardlog_kv::client::Client::new(others, TIMEOUT);
    assert_eq!(client.call(&["SET", "foo", "2"]).unwrap(), Reply::OK);
    let ill = until("the node to report unhealthy", || {
        let (code, why) = crate::monitor::healthz(&cluster, leader);
        (code == 503).then_some(why)
    });
    assert!(ill.contains("no leader is known"), "{ill}");
    proxy.heal();
    cluster.settle();
    assert_eq!(cluster.client().call(&["GET", "foo"]).unwrap(), Reply::text("2"));
    // The new leader reports the node as silent until the tick after it has heard from it.
    until("the node to be ready", || {
        (crate::monitor::healthz(&cluster, leader).0 == 200).then_some(())
    });
}
