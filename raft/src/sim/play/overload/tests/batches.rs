//! Commands that are proposed together: as one batch, or paced by the leader.

use super::{
    super::{COMMAND_BYTES, counted},
    Bottleneck, CAPACITY, Incident, LOAD_SECONDS, NodeId, Run, SECOND, SharedResults, filler, load,
    lock, start,
};
use crate::call::{Proposal, ProposalKind};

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
