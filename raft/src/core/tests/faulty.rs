//! Entries whose bytes are bad: what a node that has some says, and how it gets them back.

use hardlog::{Entry, EntryId, HardState};

use super::net::{Net, memory, says};
use crate::{
    config::Config,
    core::RoleName,
    message::{AppendReply, Body},
    payload::Payload,
};

/// Three nodes with the same entries, so many of them committed, whose damage is known.
fn net(terms: &[u64], commit: u64) -> Net {
    let mut net = Net::new(3, Config::production(), 1);
    net.heals = true;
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

/// What node 1 answers to its leader, node 2, once its disk is done.
fn answers(net: &mut Net, body: Body) -> Vec<AppendReply> {
    net.wire.clear();
    net.core(1).step(says(2, 1, 1, body));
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
fn a_hole_above_the_commit_index_counts_as_the_end_until_the_leader_sends_it_again() {
    let mut net = net(&[1; 5], 1);
    net.rot(1, &[3, 5]);
    assert_eq!(answers(&mut net, append(5, 6, 1)), [ends_before(5, 3)]);
    assert_eq!(net.terms(1).len(), 6, "nothing that it held is gone");
    let heartbeat = Body::Heartbeat { commit: 2, round: 1 };
    assert_eq!(answers(&mut net, heartbeat), [ends_before(6, 3)], "also if nothing new comes");
    assert_eq!(answers(&mut net, append(2, 3, 1)), [AppendReply::Accepted { matched: 3 }]);
    assert_eq!(answers(&mut net, append(3, 4, 1)), [AppendReply::Accepted { matched: 4 }]);
    assert_eq!(answers(&mut net, append(4, 6, 1)), [AppendReply::Accepted { matched: 6 }]);
    assert!(net.node(1).log.0.borrow().faulty.is_empty());
}

#[test]
fn a_committed_hole_is_acknowledged_and_the_entries_before_it_are_applied() {
    let mut net = net(&[1; 5], 1);
    net.rot(1, &[3]);
    assert_eq!(answers(&mut net, append(5, 6, 6)), [AppendReply::Accepted { matched: 6 }]);
    net.collect(1);
    assert_eq!(net.commands(1), ["1.1", "2.1"]);
    net.fetch(1, &[2]);
    assert_eq!(net.commands(1), ["1.1", "2.1", "3.1", "4.1", "5.1", "6.1"]);
}

#[test]
fn an_acknowledgement_of_a_refill_waits_for_the_disk() {
    let mut net = net(&[1; 3], 1);
    net.rot(1, &[3]);
    net.core(1).step(says(2, 1, 1, append(2, 3, 1)));
    net.collect(1);
    assert!(net.wire.is_empty());
    assert!(net.node(1).log.0.borrow().faulty.is_empty(), "it is written");
    net.sync(1, 1);
    let [answer] = &net.wire[..] else { panic!("{:?}", net.wire) };
    assert_eq!(answer.body, Body::AppendReply(AppendReply::Accepted { matched: 3 }));
}

#[test]
fn whoever_lacks_an_entry_that_it_has_to_apply_leads_nobody() {
    let mut net = net(&[1; 3], 3);
    net.settle();
    net.rot(1, &[2]);
    net.core(1).campaign();
    assert_ne!(net.core(1).role(), RoleName::Follower, "it has applied the entry");
    net.crash(1);
    net.core(1).campaign();
    assert_eq!(net.core(1).role(), RoleName::Follower);
    net.elect(2);
    assert_eq!(net.core(1).leader(), Some(2), "it votes");
    net.core(2).transfer_leadership(Some(1)).expect("a voter");
    net.settle();
    assert_eq!(net.core(1).role(), RoleName::Follower, "it refuses what is handed to it");
    net.fetch(1, &[2]);
    net.tick(10);
    assert_eq!(net.core(1).role(), RoleName::Leader, "it is told again");
}

#[test]
fn three_nodes_with_damage_in_three_places_fill_each_other_and_then_elect() {
    let mut net = net(&[1; 9], 9);
    for (id, index) in [(1, 5), (2, 7), (3, 9)] {
        net.rot(id, &[index]);
        net.crash(id);
    }
    net.tick(200);
    assert_eq!(net.leaders().len(), 0, "each lacks something");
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
fn bytes_of_another_entry_are_never_taken() {
    let mut net = net(&[1; 3], 0);
    net.rot(1, &[3]);
    let other = |term, text: &str| Entry::new(3, term, Payload::command(text.as_bytes()));
    assert!(!net.core(1).refill(&other(2, "3.1")), "an entry of another term");
    assert!(!net.core(1).refill(&other(1, "3.x")), "other bytes");
    assert!(!net.core(1).refill(&Entry::new(2, 1, Payload::command(b"2.1"))), "it is not lacking");
    // Before the answer comes, a leader replaces the entry.
    let new = vec![other(2, "new")];
    let prev = EntryId::new(2, 1);
    net.core(1).step(says(2, 1, 2, Body::Append { prev, entries: new, commit: 0 }));
    assert!(!net.core(1).refill(&other(1, "3.1")), "it is gone");
    net.settle();
    assert_eq!(net.terms(1), [1, 1, 2]);
    assert!(net.core(1).refills().is_empty());
}

/// A leader whose newest entry rots before node 3 has it; node 2 has it if it is `committed`.
fn leader_with_a_hole(committed: bool) -> Net {
    let mut net = Net::new(3, Config::classic(), 1);
    net.heals = true;
    net.elect(1);
    net.isolate(if committed { 3 } else { 1 });
    let id = net.propose(1, "a");
    net.settle();
    net.rot(1, &[id.index]);
    net.heal();
    net.tick(10);
    assert_eq!(net.core(1).role(), RoleName::Leader, "it waits for whoever has the entry");
    net
}

#[test]
fn a_leader_that_has_applied_what_it_cannot_send_wants_a_snapshot_in_its_place() {
    let mut net = leader_with_a_hole(true);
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
fn a_leader_steps_aside_for_an_entry_that_nobody_has_and_the_entry_goes() {
    let mut net = leader_with_a_hole(false);
    net.tick(100);
    let leaders = net.leaders();
    assert!(matches!(leaders[..], [(2 | 3, _)]), "{leaders:?}");
    let leader = leaders[0].0;
    net.propose(leader, "b");
    net.tick(10);
    assert_eq!(net.commands(1), ["b"]);
    assert!(net.node(1).log.0.borrow().faulty.is_empty());
}
