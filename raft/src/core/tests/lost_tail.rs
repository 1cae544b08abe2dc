//! A node with a lost tail: which candidates it votes for, and how it recovers.

use hardlog::{EntryId, HardState};

use super::net::{Net, memory, message_from};
use crate::{
    config::Config,
    core::{Change, RoleName},
    message::{Body, Message},
    status::VotingRestriction,
};

/// Node 1 lost the end of its log in term 2: it had acknowledged entry 3 to node 2, which leads.
fn net() -> Net {
    let mut net = Net::new(3, Config::production(), 1);
    for (id, terms) in [(1, &[1][..]), (2, &[1, 2, 2]), (3, &[1])] {
        let mut disk = memory(terms);
        disk.hard_state = HardState { term: 2, vote: Some(2), commit: 1 };
        net.start(id, disk);
    }
    net.core(1).restrict(VotingRestriction::LostTail { term: 2 }.into());
    net
}

fn votes(net: &mut Net, term: u64, last: (u64, u64)) -> bool {
    let last = EntryId::new(last.0, last.1);
    net.core(1).step(message_from(3, 1, term, Body::Vote { last, transfer: true }));
    net.settle_one(1);
    let granted = |m: &Message| matches!(m.body, Body::VoteReply { granted: true });
    std::mem::take(&mut net.wire).iter().any(granted)
}

#[test]
fn a_node_with_a_lost_tail_votes_only_for_a_log_of_a_later_term() {
    assert!(!votes(&mut net(), 3, (1, 1)), "this log may lack acknowledged entries");
    assert!(!votes(&mut net(), 3, (9, 2)), "this log may also lack acknowledged entries");
    assert!(votes(&mut net(), 4, (3, 3)));
    let mut net = net();
    net.core(1).restricted = None;
    assert!(votes(&mut net, 3, (1, 1)));
}

#[test]
fn a_node_with_a_lost_tail_does_not_campaign_and_waits_for_a_node_with_the_entries() {
    let mut net = net();
    net.isolate(2);
    net.tick(300);
    assert_eq!(net.leaders().len(), 0, "node 3 lacks what nodes 1 and 2 held");
    net.heal();
    net.tick(300);
    assert!(matches!(net.leaders()[..], [(2, _)]), "{:?}", net.leaders());
}

#[test]
fn a_node_with_a_lost_tail_recovers_once_it_matches_the_leaders_last_index() {
    let mut net = net();
    net.elect(2);
    let term = net.core(2).term();
    net.core(1).restrict(VotingRestriction::LostTail { term }.into());
    net.tick(10);
    assert_eq!(net.core(1).tail_lost_term(), Some(term), "the leader's last index is unknown");
    let last = net.core(1).last_id().index;
    assert_eq!(
        net.core(2).answer_last_index_request(1, term - 1, last),
        None,
        "the node is not the leader of that term"
    );
    assert_eq!(
        net.core(3).answer_last_index_request(1, term, last),
        None,
        "the node is not the leader"
    );
    let end =
        net.core(2).answer_last_index_request(1, term, last).expect("node 2 should be the leader");
    net.core(1).on_leader_last_index(term, end);
    net.settle();
    assert_eq!(net.core(1).tail_lost_term(), None, "the node recovers without new entries");
    net.core(2).transfer_leadership(Some(1)).expect("the target should be a voter");
    net.settle();
    assert_eq!(net.core(1).role(), RoleName::Leader);
}

#[test]
fn the_leader_lowers_the_match_index_of_a_follower_that_reports_a_lost_tail() {
    let mut net = net();
    net.elect(2);
    net.isolate(3);
    net.propose(2, "x");
    net.settle();
    let end = net.core(2).last_id().index;
    assert_eq!(net.core(2).followers().expect("node 2 should be the leader")[&1].matched, end);
    let term = net.core(2).term();
    assert_eq!(net.core(2).answer_last_index_request(1, term, 1), Some(end));
    assert_eq!(net.core(2).followers().expect("node 2 should be the leader")[&1].matched, 1);
    net.settle();
    assert_eq!(net.core(2).followers().expect("node 2 should be the leader")[&1].matched, end);
}

#[test]
fn a_node_with_a_lost_tail_does_not_lead_even_if_it_knows_no_other_voter() {
    let mut net = Net::new(1, Config::production(), 1);
    net.core(1).restrict(VotingRestriction::LostTail { term: 1 }.into());
    net.tick(300);
    assert_eq!(net.leaders().len(), 0, "the lost tail may have added other voters");
    net.core(1).restricted = None;
    net.tick(60);
    assert_eq!(net.leaders().len(), 1);
}

/// The lost tail had replaced an entry, so the old entry is visible again.
#[test]
fn a_node_does_not_commit_an_entry_that_its_lost_tail_had_replaced() {
    for asks in [true, false] {
        let mut net = Net::new(3, Config::production(), 1);
        for (id, terms) in [(1, &[1, 1][..]), (2, &[1, 2]), (3, &[1])] {
            let mut disk = memory(terms);
            disk.hard_state = HardState { term: 2, vote: Some(2), commit: 1 };
            net.start(id, disk);
        }
        net.elect(2);
        net.settle();
        let (term, end) = (net.core(2).term(), net.core(2).last_id().index);
        // Node 1 gets its original log back, but keeps the leader's term.
        let mut disk = memory(&[1, 1]);
        disk.hard_state = HardState { term, vote: Some(2), commit: 1 };
        net.start(1, disk);
        net.core(1).restrict(VotingRestriction::LostTail { term }.into());
        net.core(1).step(message_from(2, 1, term, Body::Heartbeat { commit: end, round: 0 }));
        assert_eq!(net.core(1).commit(), 1, "its entry 2 is not the leader's");
        net.tick(20);
        if asks {
            let last = net.core(1).trusted_index();
            let end = net
                .core(2)
                .answer_last_index_request(1, term, last)
                .expect("node 2 should be the leader");
            net.core(1).on_leader_last_index(term, end);
        }
        net.propose(2, "x");
        net.tick(20);
        assert_eq!(net.terms(1), net.terms(2));
        assert_eq!(net.core(1).commit(), end + 1);
        assert_eq!(net.core(1).tail_lost_term(), (!asks).then_some(term));
    }
}

#[test]
fn a_node_with_a_lost_tail_does_not_become_the_only_voter() {
    let mut net = Net::new(2, Config::production(), 1);
    net.elect(2);
    net.propose(2, "x");
    net.settle();
    let term = net.core(2).term();
    net.core(1).restrict(VotingRestriction::LostTail { term }.into());
    net.core(2).propose_membership(&Change::Remove { id: 2 }).expect("node 2 should be the leader");
    net.tick(20);
    assert_eq!(net.leaders(), [(2, term)], "its removal is not committed");
    let last = net.core(1).last_id().index;
    let end =
        net.core(2).answer_last_index_request(1, term, last).expect("node 2 should be the leader");
    net.core(1).on_leader_last_index(term, end);
    net.tick(100);
    assert!(matches!(net.leaders()[..], [(1, _)]), "{:?}", net.leaders());
    assert_eq!(net.commands(1), ["x"]);
}

/// Without a no-op, the commit index stays too low for a heartbeat to reveal the loss.
#[test]
fn an_idle_leader_resends_lost_entries_that_are_not_committed() {
    let config = Config { leader_no_op: false, ..Config::production() };
    let mut net = Net::with_logs(config, &[&[1, 1], &[1, 1], &[1, 1]]);
    net.elect(2);
    assert_eq!(net.core(2).followers().expect("node 2 should be the leader")[&1].matched, 2);
    let term = net.core(2).term();
    let mut disk = memory(&[1]);
    disk.hard_state = HardState { term, vote: Some(2), commit: 0 };
    net.start(1, disk);
    net.core(1).restrict(VotingRestriction::LostTail { term }.into());
    net.tick(10);
    assert_eq!((net.terms(1), net.core(2).commit()), (vec![1, 1], 0));
}

/// The node was the sole voter in term 1. The leader of term 3 stops before it has resent the
/// entries that added the other voters.
#[test]
fn an_abstaining_node_does_not_lead_alone_in_the_middle_of_catching_up() {
    for (term, vote, leads) in [(3, None, false), (3, Some(1), true), (1, None, true)] {
        let mut net = Net::new(1, Config::production(), 1);
        let mut disk = memory(&[1]);
        disk.hard_state = HardState { term, vote, commit: 1 };
        net.start(1, disk);
        net.core(1).abstain(true);
        net.tick(100);
        assert_eq!(net.leaders().len(), usize::from(leads), "term {term}, vote {vote:?}");
    }
}
