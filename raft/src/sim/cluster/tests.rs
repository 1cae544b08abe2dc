//! Tests of scenarios that random runs rarely produce.

use hardlog::fs::sim::{Call, EIO, Effect, Fault, When};

use super::*;
use crate::sim::null_machine::NullStateMachine;

const DAY: Micros = 86_400_000_000;

/// Returns a three-node cluster with a leader and without automatic restarts.
fn cluster() -> SimCluster {
    let setting = Setting { restart_after: (DAY, DAY), ..Setting::fault_free(3) };
    let mut cluster = SimCluster::new(setting, 7, Box::new(|_| Box::new(NullStateMachine)));
    cluster.run_until(3_000_000);
    assert!(cluster.leader().is_some() && cluster.violation.is_none(), "{:?}", cluster.violation);
    cluster
}

fn run_for(cluster: &mut SimCluster, millis: u64) {
    cluster.run_until(cluster.now() + millis * 1000);
    assert_eq!(cluster.violation, None);
}

#[test]
fn a_rolled_back_disk_is_rejected_at_every_start_even_if_it_cannot_record_the_rejection() {
    let mut cluster = cluster();
    let id = (1..=3).find(|id| cluster.leader() != Some(*id)).unwrap();
    cluster.back_up(id);
    assert!(cluster.hosts[&id].backup.is_some(), "the disk should have been copied");
    cluster.network.heal();
    cluster.stop_process(id, End::Kill);
    cluster.start(id);
    run_for(&mut cluster, 2000);
    assert!(cluster.roll_back(id), "a peer has seen a higher counter");
    cluster.network.heal();
    for start in 1..=20 {
        cluster.start(id);
        let host = cluster.hosts.get_mut(&id).unwrap();
        let disk = host.disk.clone();
        let next = When::Kind(Call::Write, disk.count(Call::Write));
        disk.inject(Fault::from_then_on(next, Effect::Fail(EIO)));
        assert!(std::mem::take(&mut host.rejected_by_peer), "start {start}");
        run_for(&mut cluster, 500);
        assert!(cluster.hosts[&id].process.is_none(), "start {start}: the node is still running");
        assert!(!cluster.hosts[&id].retired, "start {start}: the node persisted the rejection");
    }
}

#[test]
fn repeatedly_starting_a_clone_stops_no_node() {
    let mut cluster = cluster();
    for id in 1..=3 {
        for _ in 0..5 {
            cluster.start_clone(id);
            run_for(&mut cluster, 300);
        }
        cluster.stop_process(id, End::Kill);
        cluster.start(id);
        run_for(&mut cluster, 1000);
        assert!(cluster.hosts[&id].process.is_some(), "node {id} stopped");
    }
}
