//! Tests of scenarios that random runs rarely produce.

use hardlog::fs::sim::{Call, EIO, Effect, Fault, When};

use super::*;
use crate::sim::null_machine::NullStateMachine;

const DAY: Micros = 86_400_000_000;

/// Returns a three-node cluster with a leader and without automatic restarts.
fn stage() -> Stage {
    let setting = Setting { restart_after: (DAY, DAY), ..Setting::calm(3) };
    let mut stage = Stage::new(setting, 7, Box::new(|_| Box::new(NullStateMachine)));
    stage.run_until(3_000_000);
    assert!(stage.leader().is_some() && stage.breach.is_none(), "{:?}", stage.breach);
    stage
}

fn pass(stage: &mut Stage, millis: u64) {
    stage.run_until(stage.now() + millis * 1000);
    assert_eq!(stage.breach, None);
}

#[test]
fn a_rolled_back_disk_is_rejected_at_every_start_even_if_it_cannot_record_the_rejection() {
    let mut stage = stage();
    let id = (1..=3).find(|id| stage.leader() != Some(*id)).unwrap();
    assert!(!stage.roll_back(id), "the first call only copies the disk");
    stage.network.heal();
    stage.end(id, End::Kill);
    stage.start(id);
    pass(&mut stage, 2000);
    assert!(stage.roll_back(id), "a peer has seen a higher counter");
    stage.network.heal();
    for start in 1..=20 {
        stage.start(id);
        let host = stage.hosts.get_mut(&id).unwrap();
        let disk = host.disk.clone();
        let next = When::Kind(Call::Write, disk.count(Call::Write));
        disk.inject(Fault::from_then_on(next, Effect::Fail(EIO)));
        assert!(std::mem::take(&mut host.noticed), "start {start}");
        pass(&mut stage, 500);
        assert!(stage.hosts[&id].machine.is_none(), "start {start}: the node is still running");
        assert!(!stage.hosts[&id].retired, "start {start}: the node persisted the rejection");
    }
}

#[test]
fn repeatedly_starting_a_clone_stops_no_node() {
    let mut stage = stage();
    for id in 1..=3 {
        for _ in 0..5 {
            stage.start_clone(id);
            pass(&mut stage, 300);
        }
        stage.end(id, End::Kill);
        stage.start(id);
        pass(&mut stage, 1000);
        assert!(stage.hosts[&id].machine.is_some(), "node {id} stopped");
    }
}
