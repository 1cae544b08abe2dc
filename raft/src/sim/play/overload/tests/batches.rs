//! Commands that are proposed together: as one batch, or paced by the leader.

use super::{
    super::{COMMAND_BYTES, counted},
    Bottleneck, CAPACITY, Incident, LOAD_SECONDS, NodeId, Run, SECOND, SharedResults, filler, load,
    lock, start, start_with,
};
use crate::{
    call::{Proposal, ProposalKind},
    sim::process::Worker,
};

/// Proposes `count` commands, as the handle does.
fn propose(run: &mut Run, id: NodeId, (kind, count): (ProposalKind, u64), results: &SharedResults) {
    let proposal = |_| Proposal { kind, ..counted(&filler(COMMAND_BYTES), results) };
    let mut proposals: Vec<_> = (0..count).map(proposal).collect();
    if kind == ProposalKind::SameBatch {
        proposals[0].kind = ProposalKind::First;
    }
    run.cluster.process(id).unwrap().propose_all(proposals);
}

#[test]
fn a_batch_is_appended_whole_although_it_exceeds_the_window() {
    let (mut run, leader) = start(Incident::Overload, 0, |_| {});
    let last = |run: &mut Run| run.cluster.process(leader).unwrap().core().last_id().index;
    let before = last(&mut run);
    let results = SharedResults::default();
    (0..3).for_each(|_| propose(&mut run, leader, (ProposalKind::SameBatch, 100), &results));
    assert_eq!(last(&mut run), before + 100);
    while lock(&results).pending > 0 {
        run.idle_for(SECOND / 10_000);
        assert_eq!((last(&mut run) - before) % 100, 0);
    }
    assert_eq!(lock(&results).acknowledged, 300);
}

#[test]
fn an_overload_of_batches_keeps_the_throughput() {
    let (mut run, leader) = start(Incident::Overload, 0, |_| {});
    run.limit_capacity(leader, load(Bottleneck::Machines, 1));
    let results = SharedResults::default();
    for _ in 0..LOAD_SECONDS {
        propose(&mut run, leader, (ProposalKind::SameBatch, 4 * CAPACITY), &results);
        run.idle_for(SECOND);
    }
    let found = *lock(&results);
    assert!(found.acknowledged * 10 >= CAPACITY * LOAD_SECONDS * 8, "{found:?}");
}

#[test]
fn paced_commands_wait_beyond_the_timeout_while_the_leader_makes_progress() {
    for bottleneck in [Bottleneck::Disks, Bottleneck::Links, Bottleneck::Machines] {
        let (mut run, leader) = start(Incident::Overload, 0, |_| {});
        run.limit_capacity(leader, load(bottleneck, 1));
        let results = SharedResults::default();
        propose(&mut run, leader, (ProposalKind::Paced, 16 * CAPACITY), &results);
        run.idle_for(20 * SECOND);
        assert_eq!(lock(&results).acknowledged, 16 * CAPACITY, "{bottleneck:?}");
    }
}

#[test]
fn paced_commands_end_if_nothing_commits() {
    let (mut run, leader) = start(Incident::Overload, 0, |_| {});
    run.others(leader).into_iter().for_each(|id| run.fill_disk(id));
    let results = SharedResults::default();
    propose(&mut run, leader, (ProposalKind::Paced, 100), &results);
    run.idle_for(11 * SECOND);
    assert_eq!(lock(&results).pending, 0);
}

#[test]
fn a_batch_is_split_if_the_measured_rate_cannot_finish_it() {
    let (mut run, leader) = start(Incident::Overload, 0, |_| {});
    run.limit_capacity(leader, load(Bottleneck::Machines, 1));
    let results = SharedResults::default();
    propose(&mut run, leader, (ProposalKind::First, 2 * CAPACITY), &results);
    run.idle_for(2 * SECOND);
    propose(&mut run, leader, (ProposalKind::SameBatch, 20 * CAPACITY), &results);
    run.idle_for(11 * SECOND);
    let found = *lock(&results);
    assert_eq!((found.pending, found.unknown), (0, 0), "{found:?}");
    assert!(found.acknowledged >= 9 * CAPACITY, "{found:?}");
    assert_eq!(run.serves_within(SECOND, "after the batch"), Ok(()));
}

#[test]
fn paced_and_other_commands_share_the_capacity() {
    let (mut run, leader) = start(Incident::Overload, 0, |_| {});
    run.limit_capacity(leader, load(Bottleneck::Machines, 1));
    let [paced, plain] = [(); 2].map(|()| SharedResults::default());
    propose(&mut run, leader, (ProposalKind::Paced, 20 * CAPACITY), &paced);
    propose(&mut run, leader, (ProposalKind::First, 20 * CAPACITY), &plain);
    run.idle_for(7 * SECOND);
    let counts = [&paced, &plain].map(|results| lock(results).acknowledged);
    assert!(counts.iter().all(|count| *count >= 2 * CAPACITY), "{counts:?}");
    run.idle_for(3 * SECOND);
    let found = *lock(&plain);
    assert_eq!((found.pending, found.unknown), (0, 0), "{found:?}");
}

#[test]
fn a_pause_of_the_state_machine_limits_only_the_first_commit_of_a_burst() {
    for kind in [ProposalKind::First, ProposalKind::SameBatch] {
        let (mut run, leader) = start_with(Incident::Overload, 0, |setting| {
            setting.options = setting.options.clone().segment_size(2 << 20);
            setting.weather.delay = (1000, 1000);
            setting.config.append_bytes_max = 1 << 20;
        });
        run.cluster.hosts.values_mut().for_each(|host| host.sync_delay = SECOND / 5);
        run.cluster.stall_worker(leader, Worker::Applier, 2 * SECOND);
        propose(&mut run, leader, (ProposalKind::First, 1), &SharedResults::default());
        run.idle_for(2 * SECOND + SECOND / 10);
        let last = |run: &mut Run| run.cluster.process(leader).unwrap().core().last_id().index;
        let before = last(&mut run);
        let results = SharedResults::default();
        propose(&mut run, leader, (kind, 1000), &results);
        assert!(last(&mut run) < before + 100, "the pause has not lowered the rate");
        run.idle_for(SECOND / 2);
        assert_eq!(last(&mut run), before + 1000, "{kind:?}");
    }
}
