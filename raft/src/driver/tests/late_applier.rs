//! Snapshots that arrive while the state machine is still busy with earlier entries.

use super::cluster::TestCluster;
use crate::{RoleName, message::NodeId};

/// A cluster that retains no entries, and a follower whose state machine has stopped working.
fn with_late_follower() -> (TestCluster, NodeId) {
    let mut cluster = TestCluster::new(3, 1, 1 << 20);
    cluster.retained_entries = 0;
    (1..=3).for_each(|id| cluster.kill(id));
    cluster.settle("first");
    let late = 1 + cluster.leader().unwrap() % 3;
    cluster.machine(late).applier_is_late = true;
    (cluster, late)
}

/// Cuts the node off until the leader has trimmed an entry that it needs, and lets it catch up.
fn install_snapshot(cluster: &mut TestCluster, id: NodeId) {
    cluster.cut = vec![id];
    cluster.rounds(90);
    let leader = cluster.leader().filter(|leader| *leader != id).unwrap();
    cluster.propose(leader, "missed".to_owned());
    cluster.rounds(5);
    cluster.snapshot(leader);
    let mark = cluster.machine(leader).driver.log().snapshot_mark().unwrap();
    cluster.cut.clear();
    cluster.rounds(40);
    let log = cluster.machine(id).driver.log();
    assert_eq!(log.snapshot_mark().map(|mark| mark.id), Some(mark.id));
    log.snapshots().remove_older(mark.id, 1).unwrap();
}

#[test]
fn a_read_waits_for_the_snapshot_that_replaces_its_entries() {
    let (mut cluster, late) = with_late_follower();
    let leader = cluster.leader().unwrap();
    cluster.propose(leader, "acknowledged".to_owned());
    cluster.rounds(5);
    assert!(cluster.transfer(leader, late));
    cluster.rounds(10);
    assert_eq!(cluster.machine(late).core().role(), RoleName::Leader);
    let committed = cluster.machine(late).core().commit();
    let read = cluster.read(late);
    cluster.rounds(5);
    install_snapshot(&mut cluster, late);
    cluster.machine(late).applier_is_late = false;
    cluster.rounds(1);
    assert!(read.try_recv().unwrap().unwrap() >= committed);
}

#[test]
fn a_state_machine_that_missed_several_snapshots_restores_the_newest() {
    let (mut cluster, late) = with_late_follower();
    (0..3).for_each(|_| install_snapshot(&mut cluster, late));
    cluster.machine(late).applier_is_late = false;
    cluster.settle("last");
    cluster.check();
}
