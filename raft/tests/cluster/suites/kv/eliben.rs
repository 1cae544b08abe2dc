//! The system tests of eliben/raft, parts 4 and 5, in which clients search for the leader and retry
//! after a timeout.

use hardlog_raft::internal::sim::lab::Seed;

use super::{
    cluster::{KvCluster, Setup},
    store::{append, cas, get, put},
};
use crate::suites::{
    seeds::each_seed,
    simulated::{NO_SNAPSHOTS, quick_config},
};

fn check_get(c: &mut KvCluster, clerk: usize, key: &str, value: &str) {
    assert_eq!(c.call(clerk, get(key)).reply.previous.as_deref(), Some(value), "{key}");
}

/// Puts `n` new keys, each from a separate client.
fn put_some(c: &mut KvCluster, n: u64) {
    for i in 0..n {
        let clerk = c.add_clerk_for_all();
        let done = c.call(clerk, put(format!("key{i}"), format!("value{i}")));
        assert_eq!(done.reply.previous, None);
    }
}

fn get_some(c: &mut KvCluster, clerk: usize, n: u64) {
    (0..n).for_each(|i| check_get(c, clerk, &format!("key{i}"), &format!("value{i}")));
}

/// Adds a client that tries the servers in a random order.
fn add_clerk_in_random_order(c: &mut KvCluster) -> usize {
    let mut servers: Vec<usize> = (0..3).collect();
    for at in (1..3).rev() {
        let other =
            usize::try_from(c.lab.random(at + 1)).expect("the server number should fit in usize");
        servers.swap(usize::try_from(at).expect("the server number should fit in usize"), other);
    }
    c.add_clerk(servers)
}

fn setup_harness(c: &mut KvCluster) {
    c.run_for(80);
    assert!((0..3).all(|server| c.lab.is_up(server)), "all servers must be running");
    let leader = c.await_leader();
    c.run_for(200);
    assert_eq!(c.leader(), Some(leader), "all servers must agree on a leader");
}

fn client_request_before_consensus(c: &mut KvCluster) {
    c.run_for(10);
    assert_eq!(c.leader(), None);
    let clerk = c.add_clerk_for_all();
    c.call(clerk, put("llave", "cosa"));
}

fn basic_put_get_single_client(c: &mut KvCluster) {
    c.await_leader();
    let clerk = c.add_clerk_for_all();
    c.call(clerk, put("llave", "cosa"));
    check_get(c, clerk, "llave", "cosa");
}

fn put_prev_value(c: &mut KvCluster) {
    c.await_leader();
    let clerk = c.add_clerk_for_all();
    assert_eq!(c.call(clerk, put("llave", "cosa")).reply.previous, None);
    let done = c.call(clerk, put("llave", "frodo"));
    assert_eq!(done.reply.previous.as_deref(), Some("cosa"));
    assert_eq!(c.call(clerk, put("mafteah", "davar")).reply.previous, None);
}

fn appends(c: &mut KvCluster, one: usize, other: usize) {
    c.call(one, put("foo", "bar"));
    let done = c.call(other, append("foo", "baz"));
    assert_eq!(done.reply.previous.as_deref(), Some("bar"));
    check_get(c, one, "foo", "barbaz");
    assert_eq!(c.call(other, append("mix", "match")).reply.previous, None);
    check_get(c, one, "mix", "match");
}

fn basic_append_same_client(c: &mut KvCluster) {
    c.await_leader();
    let clerk = c.add_clerk_for_all();
    appends(c, clerk, clerk);
}

fn basic_append_different_clients(c: &mut KvCluster) {
    c.await_leader();
    let clerks = [c.add_clerk_for_all(), c.add_clerk_for_all()];
    appends(c, clerks[0], clerks[1]);
}

fn basic_put_get_different_clients(c: &mut KvCluster) {
    c.await_leader();
    let clerks = [c.add_clerk_for_all(), c.add_clerk_for_all()];
    c.call(clerks[0], put("k", "v"));
    check_get(c, clerks[1], "k", "v");
}

fn cas_basic(c: &mut KvCluster) {
    c.await_leader();
    let clerk = c.add_clerk_for_all();
    c.call(clerk, put("k", "v"));
    let done = c.call(clerk, cas("k", "v", "newv"));
    assert_eq!(done.reply.previous.as_deref(), Some("v"));
    check_get(c, clerk, "k", "newv");
    let done = c.call(clerk, cas("k", "v", "never"));
    assert_eq!(done.reply.previous.as_deref(), Some("newv"));
    check_get(c, clerk, "k", "newv");
}

/// One client issues twenty compare-and-swaps, which fail until another client sets the key.
fn cas_concurrent(c: &mut KvCluster) {
    c.await_leader();
    let (first, swapper, other) =
        (c.add_clerk_for_all(), c.add_clerk_for_all(), c.add_clerk_for_all());
    c.call(first, put("foo", "mexico"));
    let (mut left, began) = (20, c.lab.now());
    let mut is_put = false;
    while left > 0 || !is_put {
        if left > 0 && !c.is_busy(swapper) {
            c.begin(swapper, cas("foo", "bar", "bomba"));
            left -= 1;
        }
        if !is_put && c.lab.now() >= began + 50 {
            c.begin(other, put("foo", "bar"));
            is_put = true;
        }
        c.step();
    }
    c.finish(other);
    c.finish(swapper);
    let swaps: Vec<_> = c.history.iter().filter(|done| done.clerk == swapper).collect();
    let swapped = swaps.iter().filter(|done| done.reply.previous.as_deref() == Some("bar")).count();
    assert_eq!(swaps.len(), 20);
    assert!(swapped <= 1, "swapped {swapped} times");
    let found = c.call(other, get("foo")).reply.previous;
    assert_eq!(found.as_deref(), Some(if swapped == 1 { "bomba" } else { "bar" }));
}

/// Twenty clients issue a compare-and-swap concurrently, and exactly one succeeds.
fn cas_by_twenty_clients(c: &mut KvCluster) {
    c.await_leader();
    let clerk = c.add_clerk_for_all();
    c.call(clerk, put("foo", "bar"));
    let swappers: Vec<usize> = (0..20).map(|_| c.add_clerk_for_all()).collect();
    swappers.iter().for_each(|s| c.begin(*s, cas("foo", "bar", &format!("bomba{s}"))));
    let done: Vec<_> = swappers.iter().map(|swapper| c.finish(*swapper)).collect();
    let won: Vec<_> =
        done.iter().filter(|done| done.reply.previous.as_deref() == Some("bar")).collect();
    assert_eq!(won.len(), 1, "{won:?}");
    check_get(c, clerk, "foo", &format!("bomba{}", won[0].clerk));
}

fn concurrent_clients(c: &mut KvCluster) {
    c.await_leader();
    let writers: Vec<usize> = (0..9).map(|_| c.add_clerk_for_all()).collect();
    for (i, clerk) in writers.iter().enumerate() {
        c.begin(*clerk, put(format!("key{i}"), format!("value{i}")));
    }
    c.run_for(150);
    assert!(writers.iter().all(|clerk| !c.is_busy(*clerk)), "all is written after 150 ms");
    let found = c.history.iter().filter(|done| done.reply.previous.is_some()).count();
    assert_eq!(found, 0);
    let readers: Vec<usize> = (0..9).map(|_| c.add_clerk_for_all()).collect();
    for (i, clerk) in readers.iter().enumerate() {
        c.begin(*clerk, get(format!("key{i}")));
    }
    c.run_for(150);
    for (i, clerk) in readers.iter().enumerate() {
        let found = c.done(*clerk).and_then(|done| done.reply.previous);
        assert_eq!(found, Some(format!("value{i}")), "after 150 ms");
    }
}

fn disconnect_leader_after_puts(c: &mut KvCluster) {
    let old = c.await_leader();
    put_some(c, 4);
    c.lab.disconnect(old);
    c.run_for(300);
    assert_ne!(c.await_leader(), old);
    let clerk = c.add_clerk([old]);
    assert!(!c.is_answered_within(clerk, get("key1"), 500), "an isolated leader served a request");
    for _ in 0..5 {
        let clerk = add_clerk_in_random_order(c);
        get_some(c, clerk, 4);
    }
    c.lab.connect(old);
    c.run_for(200);
}

fn disconnect_leader_and_follower(c: &mut KvCluster) {
    let old = c.await_leader();
    let other = (old + 1) % 3;
    put_some(c, 4);
    c.lab.disconnect(old);
    c.lab.disconnect(other);
    c.run_for(100);
    let clerk = c.add_clerk_for_all();
    assert!(!c.is_answered_within(clerk, get("key0"), 500), "a minority served a request");
    c.lab.connect(other);
    c.await_leader();
    get_some(c, clerk, 4);
    c.lab.connect(old);
    c.await_leader();
    get_some(c, clerk, 4);
}

fn crash_follower(c: &mut KvCluster) {
    let leader = c.await_leader();
    put_some(c, 3);
    c.crash((leader + 1) % 3);
    let (direct, any) = (c.add_clerk([leader]), c.add_clerk_for_all());
    get_some(c, direct, 3);
    get_some(c, any, 3);
}

fn crash_leader(c: &mut KvCluster) {
    let leader = c.await_leader();
    put_some(c, 3);
    c.crash(leader);
    c.await_leader();
    let clerk = c.add_clerk_for_all();
    get_some(c, clerk, 3);
}

fn crash_then_restart_leader(c: &mut KvCluster) {
    let leader = c.await_leader();
    put_some(c, 3);
    c.crash(leader);
    c.await_leader();
    let clerk = c.add_clerk_for_all();
    get_some(c, clerk, 3);
    c.lab.restart(leader);
    for _ in 0..5 {
        let clerk = add_clerk_in_random_order(c);
        get_some(c, clerk, 3);
    }
}

/// A delayed response makes the client retry. It receives the result of the first attempt.
fn append_linearizable_after_delay(c: &mut KvCluster) {
    let leader = c.await_leader();
    let clerk = c.add_clerk([leader, (leader + 1) % 3, (leader + 2) % 3]);
    c.call(clerk, put("foo", "bar"));
    c.call(clerk, append("foo", "baz"));
    check_get(c, clerk, "foo", "barbaz");
    c.delay_next_answer(leader, 1000);
    let done = c.call(clerk, append("foo", "mira"));
    assert!(done.duplicate, "the command was sent twice");
    assert_eq!(done.reply.previous.as_deref(), Some("barbaz"));
    c.run_for(100);
    check_get(c, clerk, "foo", "barbazmira");
}

/// The leader crashes after it has applied the append, but before it responds.
fn append_linearizable_after_crash(c: &mut KvCluster) {
    let leader = c.await_leader();
    let clerk = c.add_clerk([leader, (leader + 1) % 3, (leader + 2) % 3]);
    c.call(clerk, put("foo", "bar"));
    c.crash_before_next_answer(leader);
    let done = c.call(clerk, append("foo", "mira"));
    assert!(!c.lab.is_up(leader), "the server must have crashed");
    assert!(done.duplicate, "the command was sent twice");
    check_get(c, clerk, "foo", "barmira");
}

fn open_cluster(servers: usize, sessions: bool, seed: impl Into<Seed>) -> KvCluster {
    let (config, compaction) = (quick_config(), NO_SNAPSHOTS);
    KvCluster::open(Setup { servers, config, compaction, sessions }, seed)
}

fn run(servers: usize, body: impl Fn(&mut KvCluster)) {
    each_seed(30, |seed| open_cluster(servers, true, seed), body);
}

/// As in part 4, which has no sessions, the retried append is applied twice. This shows that the
/// tests above can detect a duplicate.
#[test]
fn without_sessions_an_append_is_delivered_twice() {
    let c = &mut open_cluster(3, false, 1);
    let leader = c.await_leader();
    let clerk = c.add_clerk([leader, (leader + 1) % 3, (leader + 2) % 3]);
    c.call(clerk, put("foo", "bar"));
    c.delay_next_answer(leader, 1000);
    let done = c.call(clerk, append("foo", "mira"));
    assert!(!done.duplicate);
    check_get(c, clerk, "foo", "barmiramira");
}

macro_rules! tests {
    ($($test:ident: $body:ident($size:expr),)*) => {
        $(#[test] fn $test() { run($size, $body); })*
    };
}

tests! {
    test_setup_harness: setup_harness(3),
    test_client_request_before_consensus: client_request_before_consensus(3),
    test_basic_put_get_single_client: basic_put_get_single_client(3),
    test_put_prev_value: put_prev_value(3),
    test_basic_append_same_client: basic_append_same_client(3),
    test_basic_append_different_clients: basic_append_different_clients(3),
    test_basic_put_get_different_clients: basic_put_get_different_clients(3),
    test_cas_basic: cas_basic(3),
    test_cas_concurrent: cas_concurrent(3),
    test_cas_by_twenty_clients: cas_by_twenty_clients(3),
    test_concurrent_clients_puts_and_gets: concurrent_clients(3),
    test_5_server_concurrent_clients_puts_and_gets: concurrent_clients(5),
    test_disconnect_leader_after_puts: disconnect_leader_after_puts(3),
    test_disconnect_leader_and_follower: disconnect_leader_and_follower(3),
    test_crash_follower: crash_follower(3),
    test_crash_leader: crash_leader(3),
    test_crash_then_restart_leader: crash_then_restart_leader(3),
    test_append_linearizable_after_delay: append_linearizable_after_delay(3),
    test_append_linearizable_after_crash: append_linearizable_after_crash(3),
}
