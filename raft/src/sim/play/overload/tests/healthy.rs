//! Runs each load with and without the overload safeguards. If every command succeeds within half
//! its deadline without them, it must succeed with them, under the same leader.

use std::{collections::VecDeque, time::Duration};

use hardlog_effort::budget;

use super::{
    super::{COMMAND_BYTES, STEP, TIMEOUT_SECONDS},
    Bottleneck, Config, Incident, Load, Mutation, NodeId, Run, SECOND, SharedResults, filler, lock,
    start_with,
};
use crate::sim::{Micros, process::Worker};

/// Long enough for a leader to offer its leadership twice.
const LOAD_TIME: Micros = 20 * SECOND;
const SYNC_MILLIS: [u64; 5] = [800, 1, 300, 30, 100];

/// A leader of these clusters assumes room for 20 commands, a fiftieth of the default.
#[derive(Clone, Copy, Debug)]
enum Shape {
    /// This many commands at once, every eight seconds.
    Bursts(u64),
    /// This many clients, each of which waits for its reply.
    Clients(u64),
    /// This many commands per step.
    Steady(u64),
    /// As `Steady`, while all state machines pause for three seconds, as for a snapshot.
    Pause(u64),
    /// One burst of 1,000 commands, soon after a trouble has ended.
    BurstAfter(Trouble),
    /// The same with 40,000 tiny commands, and the default limits.
    FloodAfter(Trouble),
}

/// Something that misleads a leader about its capacity.
#[derive(Clone, Copy, Debug)]
enum Trouble {
    /// All state machines pause for this many seconds during one command.
    Pause(u64),
    /// A few commands take most of their timeout.
    Slow(Bottleneck),
}

const TROUBLES: [Trouble; 5] = [
    Trouble::Pause(7),
    Trouble::Pause(3),
    Trouble::Slow(Bottleneck::Machines),
    Trouble::Slow(Bottleneck::Disks),
    Trouble::Slow(Bottleneck::Links),
];

/// Each shape, and the commands per second that a follower can apply.
const LOADS: [(Shape, u64); 8] = [
    (Shape::Bursts(1000), SECOND),
    (Shape::Clients(100), 50),
    (Shape::Pause(4), SECOND),
    (Shape::Bursts(130), 50),
    (Shape::Clients(130), 50),
    (Shape::Clients(750), 300),
    (Shape::Steady(2), 50),
    (Shape::Steady(20), SECOND),
];

#[derive(Debug)]
struct Outcome {
    failed: u64,
    has_new_leader: bool,
    /// Exact only if no command has failed.
    slowest: Duration,
}

fn prepare(shape: Shape, sync_millis: u64, has_safeguards: bool) -> (Run, NodeId) {
    let (mut run, leader) = start_with(Incident::Overload, sync_millis, |setting| {
        setting.options = setting.options.clone().segment_size(2 << 20);
        // A connection does not reorder the messages of a burst.
        setting.weather.delay = (1000, 1000);
        setting.policy.slow_leader_transfer = has_safeguards;
        setting.config.mutation = (!has_safeguards).then_some(Mutation::NoAdmissionControl);
        if matches!(shape, Shape::FloodAfter(_)) {
            setting.options = setting.options.clone().segment_size(16 << 20);
            setting.config.append_bytes_max = Config::default().append_bytes_max;
        }
    });
    for host in run.cluster.hosts.values_mut() {
        host.sync_delay = sync_millis * 1000;
    }
    if let Shape::BurstAfter(trouble) | Shape::FloodAfter(trouble) = shape {
        undergo(&mut run, leader, trouble);
    }
    // With any cost, an entry that is written during a sync has to wait for the next one.
    run.cluster.hosts.values_mut().for_each(|host| host.write_cost = 1);
    (run, leader)
}

fn undergo(run: &mut Run, leader: NodeId, trouble: Trouble) {
    let finish = |run: &mut Run, count| {
        let results = SharedResults::default();
        run.propose_counted(leader, &filler(COMMAND_BYTES), count, &results);
        while lock(&results).pending > 0 {
            run.idle_for(STEP);
        }
        assert_eq!(lock(&results).acknowledged, count, "{trouble:?}");
    };
    finish(run, 1);
    match trouble {
        Trouble::Pause(seconds) => {
            (1..=3).for_each(|id| run.cluster.stall_worker(id, Worker::Applier, seconds * SECOND));
            finish(run, 1);
        }
        Trouble::Slow(bottleneck) => {
            // A link also gets bandwidth for headers, most of which is unused here.
            let capacity = if bottleneck == Bottleneck::Links { 1 } else { 2 };
            run.limit_capacity(leader, Load { bottleneck, capacity, rate: 0, burst: 0 });
            if bottleneck == Bottleneck::Disks {
                // A sudden slowdown would count as a stall.
                finish(run, 1);
                finish(run, 3);
            }
            finish(run, 14);
            run.cluster.network.slow_uplinks.clear();
        }
    }
    run.idle_for(SECOND / 2);
}

fn play(shape: Shape, capacity: u64, sync_millis: u64, has_safeguards: bool) -> Outcome {
    let (mut run, leader) = prepare(shape, sync_millis, has_safeguards);
    let (load_time, command_len) = match shape {
        Shape::BurstAfter(_) => (STEP, COMMAND_BYTES),
        Shape::FloodAfter(_) => (STEP, 1),
        _ => (LOAD_TIME, COMMAND_BYTES),
    };
    let terms = run.cluster.checks.terms_led();
    let results = SharedResults::default();
    let mut pending_since = VecDeque::new();
    let mut offered = 0;
    let mut slowest = 0;
    for now in (0..).map(|step| step * STEP) {
        let count = match shape {
            _ if now >= load_time && pending_since.is_empty() => break,
            _ if now >= load_time => 0,
            Shape::Bursts(count) => count * u64::from(now.is_multiple_of(8 * SECOND)),
            Shape::Clients(count) => count - lock(&results).pending,
            Shape::Steady(count) | Shape::Pause(count) => count,
            Shape::BurstAfter(_) => 1000,
            Shape::FloodAfter(_) => 40_000,
        };
        if matches!(shape, Shape::Pause(_)) && now == LOAD_TIME / 2 {
            (1..=3).for_each(|id| run.cluster.stall_worker(id, Worker::Applier, 3 * SECOND));
        }
        burden_leader(&mut run, capacity, 15);
        let id = run.cluster.leader().unwrap_or(leader);
        run.propose_counted(id, &filler(command_len), count, &results);
        offered += count;
        pending_since.extend((0..count).map(|_| now));
        run.idle_for(STEP);
        slowest = slowest.max(pending_since.front().map_or(0, |since| now + STEP - since));
        let pending = usize::try_from(lock(&results).pending).unwrap();
        pending_since.drain(..pending_since.len() - pending);
    }
    assert_eq!(run.cluster.violation, None);
    let failed = offered - lock(&results).acknowledged;
    let has_new_leader = run.cluster.checks.terms_led() != terms;
    Outcome { failed, has_new_leader, slowest: Duration::from_micros(slowest) }
}

/// Gives all nodes equal state machines, and whichever leads `percent` more work.
pub(super) fn burden_leader(run: &mut Run, capacity: u64, percent: u64) {
    let leader = run.cluster.leader();
    for (id, host) in &mut run.cluster.hosts {
        let extra = if Some(*id) == leader { percent } else { 0 };
        host.apply_cost = SECOND / capacity * (100 + extra) / 100;
    }
}

#[test]
fn the_safeguards_fail_no_command_that_succeeds_without_them() {
    let loads = LOADS.into_iter().take(budget(2, LOADS.len()));
    check(loads, budget(1, SYNC_MILLIS.len()));
}

#[test]
fn a_past_pause_or_slow_spell_fails_no_command_of_a_burst() {
    let troubles = TROUBLES.into_iter().take(budget(1, TROUBLES.len()));
    check(troubles.map(|trouble| (Shape::BurstAfter(trouble), SECOND)), budget(1, 2));
}

#[test]
#[ignore = "slow"]
fn a_past_pause_or_slow_spell_fails_no_command_of_a_flood() {
    check(TROUBLES.map(|trouble| (Shape::FloodAfter(trouble), SECOND)), 1);
}

/// Runs each load with the first `sync_count` sync times.
fn check(loads: impl IntoIterator<Item = (Shape, u64)>, sync_count: usize) {
    let mut harmed = Vec::new();
    for (shape, capacity) in loads {
        for sync_millis in SYNC_MILLIS.into_iter().take(sync_count) {
            let [without, with] = [false, true].map(|has| play(shape, capacity, sync_millis, has));
            let row = format!("{shape:?}, {sync_millis} ms: {with:?}, and without {without:?}");
            eprintln!("{row}");
            let is_quick = without.slowest <= Duration::from_secs(TIMEOUT_SECONDS) / 2;
            assert!(is_quick && without.failed == 0, "the load is too heavy: {row}");
            if with.failed > 0 || with.has_new_leader {
                harmed.push(row);
            }
        }
    }
    assert!(harmed.is_empty(), "{harmed:#?}");
}
