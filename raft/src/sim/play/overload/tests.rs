//! Each overload and slow link in turn, where a seed would select only one.

mod batches;
mod handover;
mod healthy;
mod large;

use std::time::Duration;

use hardlog::fs::sim::Rng;
use hardlog_effort::budget;

use super::{Bottleneck, LOAD_SECONDS, Load, Run, SECOND, SharedResults};
use crate::{
    config::{Config, Mutation},
    message::NodeId,
    sim::{
        cluster::Setting,
        lock,
        plan::{Incident, Plan},
        play::{RunOptions, run},
        register_machine::filler,
    },
};

const CAPACITY: u64 = 50;

/// A cluster that serves writes, and its leader.
fn start(incident: Incident, seed: u64, change: impl FnOnce(&mut Config)) -> (Run, NodeId) {
    start_with(incident, seed, |setting| change(&mut setting.config))
}

fn start_with(incident: Incident, seed: u64, change: impl FnOnce(&mut Setting)) -> (Run, NodeId) {
    let mut rng = Rng::new(seed);
    let mut plan = Plan::draw(&mut rng, None);
    plan.script(incident, &mut rng);
    plan.setting.size = 3;
    change(&mut plan.setting);
    let mut run = Run::new(plan, seed, rng.next_u64());
    assert_eq!(run.serves_within(5 * SECOND, "after the start"), Ok(()));
    run.idle_for(SECOND / 2);
    let leader = run.cluster.leader().unwrap();
    (run, leader)
}

fn load(bottleneck: Bottleneck, factor: u64) -> Load {
    Load { bottleneck, capacity: CAPACITY, rate: factor * CAPACITY, burst: 0 }
}

#[test]
fn an_overloaded_cluster_keeps_its_throughput_and_recovers() {
    let loads = [(10, LOAD_SECONDS), (2, 0), (10, 0), (2, LOAD_SECONDS)];
    for (seed, (factor, burst_seconds)) in (0..budget(1, 4)).zip(loads) {
        for bottleneck in Bottleneck::ALL {
            let (mut run, leader) = start(Incident::Overload, seed, |_| {});
            let load = Load { burst: burst_seconds * CAPACITY, ..load(bottleneck, factor) };
            assert_eq!(run.outlast(leader, load), Ok(()));
            assert_eq!(run.cluster.violation, None);
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_cluster_without_admission_control_fails_at_each_bottleneck() {
    for bottleneck in [Bottleneck::Disks, Bottleneck::Links, Bottleneck::Machines] {
        let mutation = Some(Mutation::NoAdmissionControl);
        let (mut run, leader) = start(Incident::Overload, 0, |config| config.mutation = mutation);
        let found = run.outlast(leader, load(bottleneck, 10)).unwrap_err();
        assert!(found.what.starts_with("too few commands"), "{found}");
    }
}

/// The room that the default settings assume is 20 s of work here, so part of a first burst times out.
#[test]
#[ignore = "slow"]
fn a_leader_that_was_late_assumes_less_room_while_the_overload_lasts() {
    let default = Config::default().append_bytes_max;
    let (mut run, leader) =
        start(Incident::Overload, 0, |config| config.append_bytes_max = default);
    let load = load(Bottleneck::Machines, 10);
    assert!(run.offer(leader, Load { burst: LOAD_SECONDS * CAPACITY, ..load }).unknown > 0);
    // Only the commands of the next load count, so the queued ones must not take its time.
    run.idle_for(3 * SECOND);
    assert_eq!(run.outlast(leader, load), Ok(()));
}

/// Each round trip takes over a fifth of the request timeout here, however few commands there are.
#[test]
fn a_distant_leader_regains_its_throughput_after_it_was_late() {
    let cases = [(110, 1), (180, 1), (110, 3), (180, 3)];
    for (delay_millis, late_count) in cases.into_iter().take(budget(1, 4)) {
        let (mut run, leader) = start_with(Incident::Overload, 0, |setting| {
            setting.config.append_bytes_max = Config::default().append_bytes_max;
            setting.policy.request_timeout = Some(Duration::from_secs(1));
        });
        let delay = delay_millis * SECOND / 1000;
        run.cluster.network.conditions.delay = (delay, delay + SECOND / 1000);
        run.cluster.hosts.values_mut().for_each(|host| host.apply_cost = SECOND * 8 / 10);
        let terms = run.cluster.checks.terms_led();
        let results = SharedResults::default();
        // The first command keeps the state machines busy while the others wait.
        run.propose_counted(leader, &filler(1), 1, &results);
        run.idle_for(2 * delay + SECOND / 20);
        run.cluster.hosts.values_mut().for_each(|host| host.apply_cost = 0);
        run.propose_counted(leader, &filler(1), late_count, &results);
        run.idle_for(SECOND * 6 / 10);
        assert!(lock(&results).pending >= late_count, "the commands are not late");
        let load = Load { capacity: SECOND, ..load(Bottleneck::Machines, 1) };
        let found = run.offer(leader, load);
        assert!(found.acknowledged * 10 >= load.rate * LOAD_SECONDS * 8, "{found:?}");
        assert_eq!((run.cluster.checks.terms_led(), &run.cluster.violation), (terms, &None));
    }
}

/// Regression seeds: the leader took the sync of a whole admission window for a stall.
#[test]
#[ignore = "slow"]
fn a_large_batch_after_a_small_one_does_not_end_leadership() {
    for seed in [9_510_649, 9_608_168] {
        assert_eq!(run(seed, &RunOptions::default()).breach, None, "seed {seed}");
    }
}

/// Long syncs acknowledge commands in bunches, and the last refusal may come long after the load.
#[test]
fn slow_disks_neither_inflate_the_window_nor_prolong_an_overload() {
    for seed in [21_017_592, 21_001_358].into_iter().take(budget(1, 2)) {
        assert_eq!(run(seed, &RunOptions::default()).breach, None, "seed {seed}");
    }
}

/// A load just below the capacity opens the window while every sync is short.
#[test]
#[ignore = "slow"]
fn a_burst_after_a_steady_load_does_not_end_leadership() {
    for seed in 0..budget(1, 10) {
        let (mut run, leader) = start(Incident::Overload, seed, |_| {});
        let overload = load(Bottleneck::Disks, 2);
        run.offer(leader, Load { rate: CAPACITY * (90 - 3 * seed) / 100, ..overload });
        let burst = Load { burst: LOAD_SECONDS * CAPACITY, ..overload };
        assert_eq!(run.outlast(leader, burst), Ok(()), "seed {seed}");
    }
}

#[test]
#[ignore = "slow"]
fn a_fast_cluster_refuses_no_command_of_a_burst() {
    // A real node does not start unless this fits a batch of its log.
    let (mut run, leader) =
        start(Incident::Overload, 0, |config| config.unsaved_bytes_max = 64 << 10);
    let load = Load { capacity: SECOND, rate: 0, burst: 3000, bottleneck: Bottleneck::Machines };
    let found = run.offer(leader, load);
    assert_eq!((found.acknowledged, found.reported_overload), (load.burst, false), "{found:?}");
    assert_eq!(run.cluster.violation, None);
}

#[test]
fn the_only_follower_gets_its_entries_over_a_slow_link() {
    let (mut run, leader) = start(Incident::OnlyFollowerOnSlowLink, 0, |_| {});
    assert_eq!(run.catch_up_slowly(leader, 15), Ok(()));
    assert_eq!(run.commit_slowly(leader, 15), Ok(()));
    assert_eq!(run.cluster.violation, None);
}

/// Prints the throughput as a percentage of the capacity.
#[test]
#[ignore = "slow"]
fn throughput_follows_the_offered_load_up_to_the_capacity() {
    for mutation in [None, Some(Mutation::NoAdmissionControl)] {
        for bottleneck in [Bottleneck::Disks, Bottleneck::Links, Bottleneck::Machines] {
            let percentages = [1, 2, 4, 6, 8, 10].map(|factor| {
                let (mut run, leader) =
                    start(Incident::Overload, 0, |config| config.mutation = mutation);
                let found = run.offer(leader, load(bottleneck, factor));
                found.acknowledged * 100 / (CAPACITY * LOAD_SECONDS)
            });
            eprintln!("{bottleneck:?}, {mutation:?}: {percentages:?}");
            assert!(mutation.is_some() || percentages.iter().all(|percent| *percent >= 80));
        }
    }
}
