//! Runs each load with and without the overload safeguards. If every command succeeds within half
//! its deadline without them, it must succeed with them, under the same leader.

use std::{collections::VecDeque, time::Duration};

use hardlog_effort::budget;

use super::{
    super::{COMMAND_BYTES, STEP, TIMEOUT_SECONDS},
    Incident, Mutation, Run, SECOND, SharedResults, filler, lock, start_with,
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
}

/// Each shape, and the commands per second that a follower can apply.
const LOADS: [(Shape, u64); 8] = [
    (Shape::Bursts(1000), SECOND),
    (Shape::Clients(100), 50),
    (Shape::Pause(4), SECOND),
    (Shape::Bursts(130), 50),
    (Shape::Clients(130), 50),
    (Shape::Clients(600), 300),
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

fn play(shape: Shape, capacity: u64, sync_millis: u64, has_safeguards: bool) -> Outcome {
    let (mut run, leader) = start_with(Incident::Overload, sync_millis, |setting| {
        setting.options = setting.options.clone().segment_size(2 << 20);
        // A connection does not reorder the messages of a burst.
        setting.weather.delay = (1000, 1000);
        setting.policy.slow_leader_transfer = has_safeguards;
        setting.config.mutation = (!has_safeguards).then_some(Mutation::NoAdmissionControl);
    });
    for host in run.cluster.hosts.values_mut() {
        host.sync_delay = sync_millis * 1000;
        // With any cost, an entry that is written during a sync has to wait for the next one.
        host.write_cost = 1;
    }
    let terms = run.cluster.checks.terms_led();
    let results = SharedResults::default();
    let mut pending_since = VecDeque::new();
    let mut offered = 0;
    let mut slowest = 0;
    for now in (0..).map(|step| step * STEP) {
        let count = match shape {
            _ if now >= LOAD_TIME && pending_since.is_empty() => break,
            _ if now >= LOAD_TIME => 0,
            Shape::Bursts(count) => count * u64::from(now.is_multiple_of(8 * SECOND)),
            Shape::Clients(count) => count - lock(&results).pending,
            Shape::Steady(count) | Shape::Pause(count) => count,
        };
        if matches!(shape, Shape::Pause(_)) && now == LOAD_TIME / 2 {
            (1..=3).for_each(|id| run.cluster.stall_worker(id, Worker::Applier, 3 * SECOND));
        }
        burden_leader(&mut run, capacity, 15);
        let id = run.cluster.leader().unwrap_or(leader);
        run.propose_counted(id, &filler(COMMAND_BYTES), count, &results);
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
    let mut harmed = Vec::new();
    for (shape, capacity) in LOADS.into_iter().take(budget(2, LOADS.len())) {
        for sync_millis in SYNC_MILLIS.into_iter().take(budget(1, SYNC_MILLIS.len())) {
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
