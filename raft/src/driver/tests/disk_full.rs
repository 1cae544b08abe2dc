//! Room on the disk: what stays behind a snapshot, and the way out where there is none.

use super::rig::{REPLACED, Rig};
use crate::{ProposeError, RoleName};

fn large(n: usize) -> String {
    format!("{REPLACED}{n} {}", "x".repeat(8000))
}

#[test]
fn large_entries_do_not_stay_behind_a_snapshot_because_they_are_few() {
    let mut rig = Rig::new(1, 1, 100_000);
    rig.keep_behind = 10_000;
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
    // One bound behind the last snapshot, and one until the next.
    assert!(log.live_bytes() < 210_000, "{} bytes stay", log.live_bytes());
    assert!(log.live_bytes() > 50_000, "what is small enough stays");
    rig.check();
}

#[test]
fn a_node_whose_disk_is_full_makes_room_by_itself_and_serves_again() {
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
        // And it lasts.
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
