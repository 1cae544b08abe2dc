//! Disk space: the entries retained before a snapshot, and recovery from a full disk.

use super::cluster::{REPLACED, TestCluster};
use crate::{ProposeError, RoleName};

fn large(n: usize) -> String {
    format!("{REPLACED}{n} {}", "x".repeat(8000))
}

#[test]
fn retained_entries_are_limited_by_size_as_well_as_count() {
    let mut cluster = TestCluster::new(1, 1, 100_000);
    cluster.retained_entries = 10_000;
    cluster.config.keep_behind_bytes = Some(100_000);
    let disk = cluster.machine(1).disk.kill_image();
    cluster.machines.remove(&1);
    cluster.boot(1, disk);
    cluster.settle("first");
    for n in 0..100 {
        cluster.propose(1, large(n));
        cluster.rounds(1);
    }
    cluster.settle("last");
    let log = cluster.machine(1).driver.log();
    // Up to the limit before the last snapshot, and as much again until the next one.
    assert!(log.live_bytes() < 210_000, "{} bytes are retained", log.live_bytes());
    assert!(log.live_bytes() > 50_000, "entries within the limit are retained");
    cluster.check();
}

#[test]
fn a_node_with_a_full_disk_frees_space_and_recovers() {
    for size in [1, 3] {
        // Nothing is trimmed before the disk is full, and no snapshot is taken.
        let mut cluster = TestCluster::new(size, 1, 1 << 30);
        cluster.settle("first");
        for id in 1..=size {
            let disk = cluster.machine(id).disk.clone();
            disk.set_capacity(Some(disk.used() + (3 << 20)));
        }
        let is_full = |cluster: &TestCluster| {
            cluster.refused.lock().unwrap().contains(&ProposeError::Unknown)
        };
        for n in 0..2000 {
            if let Some(leader) = cluster.leader() {
                cluster.propose(leader, large(n));
            }
            cluster.rounds(1);
            if is_full(&cluster) {
                break;
            }
        }
        assert!(is_full(&cluster), "the disk is never full");
        cluster.settle("there is room again");
        // The node keeps working under further load.
        for n in 0..1000 {
            let leads = cluster
                .leader()
                .filter(|id| cluster.machines[id].core().role() == RoleName::Leader);
            if let Some(leader) = leads {
                cluster.propose(leader, large(n));
            }
            cluster.rounds(1);
        }
        cluster.settle("still");
        cluster.check();
    }
}
