//! Takes a node without the cluster's safeguard through every way of coming to run or to hold data.

use std::net::TcpListener;

use hardlog::{
    Class, Log,
    fs::DiskFs,
    inspect::list_files,
    internal::{layout::segment_name, slots::SAFEGUARDS_SLOT},
};

use super::cluster::{Cluster, Journal, WAIT, until};
use crate::{
    Error, Node, NodeConfig, NodeId,
    membership::{Change, Member},
    rescue::{Rescue, Restore},
    types::{ChangeRequest, RepairConfig, Safeguards},
};

const PASSWORD: u32 = 2;
const NONE: Safeguards = Safeguards { encryption: false, application: 0 };
const HAS: (u32, Safeguards) = (PASSWORD, NONE);
const LACKS: (u32, Safeguards) = (0, NONE);
const DROPS: (u32, Safeguards) = (0, Safeguards { application: PASSWORD, ..NONE });

fn listener() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").unwrap()
}

/// Three founders, of which the first `running` have started with the password and have a command.
fn protected(running: usize) -> (Cluster, Vec<TcpListener>) {
    let mut cluster = Cluster::start(0);
    cluster.repair = RepairConfig::default();
    let mut listeners: Vec<_> = (0..3).map(|_| listener()).collect();
    cluster.peers = (1..).zip(listeners.iter().map(|it| it.local_addr().unwrap())).collect();
    for (id, listener) in (1..).zip(listeners.drain(..running)) {
        cluster.safeguards.insert(id, HAS);
        cluster.move_to(id, listener);
    }
    cluster.write("secret");
    cluster.agree();
    (cluster, listeners)
}

fn restart(cluster: &mut Cluster, id: NodeId, with: (u32, Safeguards)) -> Result<(), Error> {
    cluster.kill(id);
    cluster.safeguards.insert(id, with);
    cluster.try_restart(id)
}

fn assert_refused(started: Result<(), Error>) {
    assert!(
        matches!(started, Err(Error::DropsSafeguards { application: PASSWORD })),
        "{started:?}"
    );
}

fn await_stop(cluster: &Cluster, id: NodeId) {
    let has_stopped = || cluster.status(id).error.is_some_and(|it| it.contains("would expose"));
    until("the node stops", has_stopped);
}

/// Checks that the node takes part, which also makes its record durable.
fn assert_runs(cluster: &Cluster, id: NodeId) {
    cluster.write("more");
    cluster.agree();
    assert_eq!(cluster.commands(id)[0], "secret");
}

fn edit(cluster: &mut Cluster, id: NodeId, change: impl FnOnce(&mut Log)) {
    cluster.shutdown(id);
    let (mut log, _) = Log::open(cluster.dir(id), cluster.config(id).log).unwrap();
    change(&mut log);
    log.close().unwrap();
}

#[test]
fn rolling_restarts_drop_a_safeguard_only_on_request_and_introduce_it_again() {
    let (mut cluster, _) = protected(3);
    for id in 1..=3 {
        assert_refused(restart(&mut cluster, id, LACKS));
        for with in [DROPS, LACKS] {
            restart(&mut cluster, id, with).unwrap();
            assert_runs(&cluster, id);
        }
    }
    for id in 1..=3 {
        let both = restart(&mut cluster, id, (PASSWORD, DROPS.1));
        assert!(matches!(both, Err(Error::Config(_))), "{both:?}");
        for with in [LACKS, HAS] {
            restart(&mut cluster, id, with).unwrap();
            assert_runs(&cluster, id);
        }
    }
    assert_refused(restart(&mut cluster, 1, LACKS));
}

#[test]
fn a_late_founder_stores_nothing_without_the_safeguard_and_can_repeat_its_first_start() {
    for (joins, remedy) in [(false, DROPS), (true, HAS), (true, DROPS)] {
        let (mut cluster, mut listeners) = protected(2);
        cluster.joined.extend(joins.then_some(3));
        cluster.move_to(3, listeners.remove(0));
        await_stop(&cluster, 3);
        assert_eq!((cluster.status(3).last, cluster.status(3).term), (0, 0));
        restart(&mut cluster, 3, remedy).unwrap();
        assert_runs(&cluster, 3);
    }
}

#[test]
fn one_start_drops_a_safeguard_of_a_founder_that_has_no_entries_yet() {
    let (mut cluster, mut listeners) = protected(2);
    (1..=2).for_each(|id| cluster.shutdown(id));
    cluster.safeguards.insert(3, DROPS);
    cluster.move_to(3, listeners.remove(0));
    restart(&mut cluster, 3, LACKS).unwrap();
    cluster.kill(3);
    (1..=2).for_each(|id| cluster.restart(id));
    restart(&mut cluster, 3, LACKS).unwrap();
    assert_runs(&cluster, 3);
}

#[test]
fn a_forced_addition_exempts_the_node_also_from_later_starts() {
    let (mut cluster, _) = protected(3);
    let listener = listener();
    let member = Member::at(listener.local_addr().unwrap());
    cluster.join(4, listener);
    let add = ChangeRequest::from(Change::AddLearner { id: 4, member, promote: false });
    until("the node is added", || {
        let (sender, reply) = std::sync::mpsc::channel();
        let leader = cluster.handle(cluster.leader());
        leader.request_change(add.clone().force(true), move |it| sender.send(it).unwrap());
        reply.recv_timeout(WAIT).unwrap().is_ok()
    });
    assert_runs(&cluster, 4);
    restart(&mut cluster, 4, LACKS).unwrap();
    assert_runs(&cluster, 4);
}

#[test]
fn a_log_without_a_record_is_compared_with_its_peers_at_every_start() {
    for remedy in [HAS, DROPS] {
        let (mut cluster, _) = protected(3);
        let erase = |log: &mut Log| log.save_meta(SAFEGUARDS_SLOT, Class::Promise, &[]).map(drop);
        edit(&mut cluster, 3, |log| erase(log).unwrap());
        for _ in 0..2 {
            restart(&mut cluster, 3, LACKS).unwrap();
            await_stop(&cluster, 3);
        }
        restart(&mut cluster, 3, remedy).unwrap();
        assert_runs(&cluster, 3);
        assert_runs(&cluster, 3);
        let started = restart(&mut cluster, 3, LACKS);
        if remedy == DROPS { assert_runs(&cluster, 3) } else { assert_refused(started) }
    }
}

#[test]
fn a_damaged_log_needs_the_safeguard_before_and_after_its_repair() {
    let (mut cluster, _) = protected(3);
    let large = "x".repeat(usize::try_from(cluster.config(3).raft.command_bytes_max).unwrap());
    let dir = cluster.dir(3);
    let segments = || list_files(&DiskFs::new(&dir)).unwrap().segments;
    while segments().len() < 4 {
        cluster.write(&large);
    }
    cluster.agree();
    cluster.shutdown(3);
    std::fs::remove_file(dir.join(segment_name(*segments().keys().nth(1).unwrap()))).unwrap();
    assert_refused(restart(&mut cluster, 3, LACKS));
    let first = Node::builder(cluster.config(3).first_start(true)).start(Journal::default());
    assert!(matches!(first, Err(Error::UsedLog)), "{first:?}");
    restart(&mut cluster, 3, HAS).unwrap();
    assert_runs(&cluster, 3);
    assert_refused(restart(&mut cluster, 3, LACKS));
}

#[test]
fn a_rescued_or_restored_node_needs_the_safeguard() {
    let (mut cluster, _) = protected(3);
    edit(&mut cluster, 1, |log| Rescue::plan(log).unwrap().apply(log).unwrap());
    assert_refused(restart(&mut cluster, 1, LACKS));

    cluster.shutdown(2);
    let restore = Restore::plan(cluster.dir(2), None).unwrap();
    assert_eq!(restore.safeguards, Some(PASSWORD));
    restore.write_to(cluster.dir(9), cluster.config(1).log).unwrap();
    let config = NodeConfig { cluster: restore.cluster, dir: cluster.dir(9), ..cluster.config(1) };
    assert_refused(Node::start(config, Journal::default()).map(drop));
}
