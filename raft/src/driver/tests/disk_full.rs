//! Disk space: the entries retained before a snapshot, and recovery from a full disk.

use super::rig::{REPLACED, Rig};
use crate::{ProposeError, RoleName};

fn large(n: usize) -> String {
    format!("{REPLACED}{n} {}", "x".repeat(8000))
}

#[test]
fn retained_entries_are_limited_by_size_as_well_as_count() {
    let mut rig = Rig::new(1, 1, 100_000);
    rig.retained_entries = 10_000;
    rig.config.keep_behind_bytes = Some(100_000);
    let disk = rig.machine(1).disk.kill_image();
    rig.machines.remove(&1);
    rig.boot(1, disk);
    rig.settle("first");
    for n in 0..100 {
        rig.propose(1, large(n));
        rig.rounds(1);
    }
    rig.settle("last");
    let log = rig.machine(1).driver.log();
    // Up to the limit before the last snapshot, and as much again until the next one.
    assert!(log.live_bytes() < 210_000, "{} bytes are retained", log.live_bytes());
    assert!(log.live_bytes() > 50_000, "entries within the limit are retained");
    rig.check();
}

#[test]
fn a_node_with_a_full_disk_frees_space_and_recovers() {
    for size in [1, 3] {
        // Nothing is trimmed before the disk is full, and no snapshot is taken.
        let mut rig = Rig::new(size, 1, 1 << 30);
        rig.settle("first");
        for id in 1..=size {
            let disk = rig.machine(id).disk.clone();
            disk.set_capacity(Some(disk.used() + (3 << 20)));
        }
        let is_full = |rig: &Rig| rig.refused.lock().unwrap().contains(&ProposeError::Unknown);
        for n in 0..2000 {
            if let Some(leader) = rig.leader() {
                rig.propose(leader, large(n));
            }
            rig.rounds(1);
            if is_full(&rig) {
                break;
            }
        }
        assert!(is_full(&rig), "the disk is never full");
        rig.settle("there is room again");
        // The node keeps working under further load.
        for n in 0..1000 {
            let leads =
                rig.leader().filter(|id| rig.machines[id].core().role() == RoleName::Leader);
            if let Some(leader) = leads {
                rig.propose(leader, large(n));
            }
            rig.rounds(1);
        }
        rig.settle("still");
        rig.check();
    }
}
