//! How a node with faulty entries replies to its leader, and how the entries are refilled.

use hardlog::{Entry, EntryId, HardState};

use super::net::{Net, memory, message_from};
use crate::{
    config::Config,
    core::RoleName,
    message::{AppendReply, Body},
    payload::Payload,
};

/// Three nodes with repair enabled, identical logs and the commit index `commit`.
fn net(terms: &[u64], commit: u64) -> Net {
    let mut net = Net::new(3, Config::production(), 1);
    net.repair_enabled = true;
    for id in 1..=3 {
        let mut disk = memory(terms);
        disk.hard_state = HardState { commit, ..disk.hard_state };
        net.start(id, disk);
    }
    net
}

fn append(prev: u64, last: u64, commit: u64) -> Body {
    let command = |index| Payload::command(format!("{index}.1").as_bytes());
    let entries = (prev + 1..=last).map(|index| Entry::new(index, 1, command(index)));
    Body::Append { prev: EntryId::new(prev, 1), entries: entries.collect(), commit }
}

/// Node 1's replies to a request from its leader, node 2, after a sync.
fn answers(net: &mut Net, body: Body) -> Vec<AppendReply> {
    net.wire.clear();
    net.core(1).step(message_from(2, 1, 1, body));
    net.settle_one(1);
    let replies = std::mem::take(&mut net.wire).into_iter().filter_map(|message| {
        if let Body::AppendReply(reply) = message.body { Some(reply) } else { None }
    });
    replies.collect()
}

fn ends_before(prev: u64, index: u64) -> AppendReply {
    AppendReply::Rejected { prev, conflict_term: None, conflict_index: index }
}

#[test]
fn an_uncommitted_faulty_entry_is_reported_as_the_end_of_the_log_until_it_is_resent() {
    let mut net = net(&[1; 5], 1);
    net.corrupt(1, &[3, 5]);
    assert_eq!(answers(&mut net, append(5, 6, 1)), [ends_before(5, 3)]);
    assert_eq!(net.terms(1).len(), 6, "no entry was removed");
    let heartbeat = Body::Heartbeat { commit: 2, round: 1 };
    assert_eq!(answers(&mut net, heartbeat), [ends_before(6, 3)], "a heartbeat reports it too");
    assert_eq!(answers(&mut net, append(2, 3, 1)), [AppendReply::Accepted { matched: 3 }]);
    assert_eq!(answers(&mut net, append(3, 4, 1)), [AppendReply::Accepted { matched: 4 }]);
    assert_eq!(answers(&mut net, append(4, 6, 1)), [AppendReply::Accepted { matched: 6 }]);
    assert!(net.node(1).log.0.borrow().faulty.is_empty());
}

#[test]
fn a_committed_faulty_entry_is_acknowledged_and_earlier_entries_are_applied() {
    let mut net = net(&[1; 5], 1);
    net.corrupt(1, &[3]);
    assert_eq!(answers(&mut net, append(5, 6, 6)), [AppendReply::Accepted { matched: 6 }]);
    net.collect(1);
    assert_eq!(net.commands(1), ["1.1", "2.1"]);
    net.fetch(1, &[2]);
    assert_eq!(net.commands(1), ["1.1", "2.1", "3.1", "4.1", "5.1", "6.1"]);
}

#[test]
fn an_acknowledgement_of_a_refill_waits_for_the_disk() {
    let mut net = net(&[1; 3], 1);
    net.corrupt(1, &[3]);
    net.core(1).step(message_from(2, 1, 1, append(2, 3, 1)));
    net.collect(1);
    assert!(net.wire.is_empty());
    assert!(net.node(1).log.0.borrow().faulty.is_empty(), "the refilled entry is written");
    net.sync(1, 1);
    let [answer] = &net.wire[..] else { panic!("{:?}", net.wire) };
    assert_eq!(answer.body, Body::AppendReply(AppendReply::Accepted { matched: 3 }));
}

#[test]
fn a_node_with_an_unapplied_faulty_entry_does_not_campaign() {
    let mut net = net(&[1; 3], 3);
    net.settle();
    net.corrupt(1, &[2]);
    net.core(1).campaign();
    assert_ne!(net.core(1).role(), RoleName::Follower, "the node has applied the entry");
    net.crash(1);
    net.core(1).campaign();
    assert_eq!(net.core(1).role(), RoleName::Follower);
    net.elect(2);
    assert_eq!(net.core(1).leader(), Some(2), "the node still votes");
    net.core(2).transfer_leadership(Some(1)).expect("the target should be a voter");
    net.settle();
    assert_eq!(net.core(1).role(), RoleName::Follower, "the node ignores the leadership transfer");
    net.fetch(1, &[2]);
    net.tick(10);
    assert_eq!(net.core(1).role(), RoleName::Leader, "TimeoutNow is repeated");
}

#[test]
fn three_nodes_with_different_faulty_entries_repair_each_other_and_then_elect() {
    let mut net = net(&[1; 9], 9);
    for (id, index) in [(1, 5), (2, 7), (3, 9)] {
        net.corrupt(id, &[index]);
        net.crash(id);
    }
    net.tick(200);
    assert_eq!(net.leaders().len(), 0, "every node has a faulty entry");
    for (id, peers) in [(1, [2, 3]), (2, [1, 3]), (3, [1, 2])] {
        net.fetch(id, &peers);
    }
    net.tick(200);
    assert_eq!(net.leaders().len(), 1);
    for id in 1..=3 {
        assert_eq!(net.commands(id).len(), 9, "node {id}");
    }
}

#[test]
fn a_refill_that_does_not_match_is_rejected() {
    let mut net = net(&[1; 3], 0);
    net.corrupt(1, &[3]);
    let other = |term, text: &str| Entry::new(3, term, Payload::command(text.as_bytes()));
    assert!(!net.core(1).refill(&other(2, "3.1")), "an entry of another term is rejected");
    assert!(!net.core(1).refill(&other(1, "3.x")), "a different payload is rejected");
    assert!(
        !net.core(1).refill(&Entry::new(2, 1, Payload::command(b"2.1"))),
        "the entry is not faulty"
    );
    // Before the answer comes, a leader replaces the entry.
    let new = vec![other(2, "new")];
    let prev = EntryId::new(2, 1);
    net.core(1).step(message_from(2, 1, 2, Body::Append { prev, entries: new, commit: 0 }));
    assert!(!net.core(1).refill(&other(1, "3.1")), "the entry was replaced");
    net.settle();
    assert_eq!(net.terms(1), [1, 1, 2]);
    assert!(net.core(1).refills().is_empty());
}

/// A leader whose last entry is corrupted before node 3 has it. Node 2 has it if `committed`.
fn leader_with_faulty_entry(committed: bool) -> Net {
    let mut net = Net::new(3, Config::classic(), 1);
    net.repair_enabled = true;
    net.elect(1);
    net.isolate(if committed { 3 } else { 1 });
    let id = net.propose(1, "a");
    net.settle();
    net.corrupt(1, &[id.index]);
    net.heal();
    net.tick(10);
    assert_eq!(net.core(1).role(), RoleName::Leader, "the leader waits for a repair");
    net
}

#[test]
fn a_leader_requests_a_snapshot_if_a_follower_needs_an_applied_faulty_entry() {
    let mut net = leader_with_faulty_entry(true);
    assert!(!net.core(1).wants_snapshot());
    net.tick(40);
    assert_eq!(net.core(1).role(), RoleName::Leader);
    assert!(net.core(1).wants_snapshot());
    net.fetch(1, &[2]);
    net.tick(5);
    assert!(!net.core(1).wants_snapshot());
    assert_eq!(net.commands(3), ["a"]);
}

#[test]
fn a_leader_steps_down_for_an_unrepairable_entry_which_is_then_truncated() {
    let mut net = leader_with_faulty_entry(false);
    net.tick(200);
    let leaders = net.leaders();
    assert!(matches!(leaders[..], [(2 | 3, _)]), "{leaders:?}");
    let leader = leaders[0].0;
    net.propose(leader, "b");
    net.tick(10);
    assert_eq!(net.commands(1), ["b"]);
    assert!(net.node(1).log.0.borrow().faulty.is_empty());
}
