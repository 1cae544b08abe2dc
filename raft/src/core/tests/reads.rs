//! Linearizable reads (dissertation 6.4).

use super::net::{Net, message_from};
use crate::{
    config::Config,
    core::{Change, Refused, RoleName},
    message::Body,
    ready::{ReadReady, Ready},
};

fn net_with_leader() -> Net {
    let mut net = Net::new(3, Config::production(), 1);
    net.elect(1);
    net.propose(1, "a");
    net.tick(5);
    net
}

#[test]
fn a_read_is_answered_at_the_commit_index_once_a_majority_confirms_the_leader() {
    let mut net = net_with_leader();
    net.core(1).read(7).unwrap();
    net.collect(1);
    assert!(net.node(1).reads.is_empty(), "no follower has confirmed the leader");
    net.settle();
    assert_eq!(net.node(1).reads, [ReadReady { token: 7, index: 2 }]);
}

#[test]
fn a_sole_voter_needs_no_confirmation() {
    let mut net = Net::new(1, Config::production(), 1);
    net.elect(1);
    net.settle();
    net.core(1).read(1).unwrap();
    net.collect(1);
    assert_eq!(net.node(1).reads, [ReadReady { token: 1, index: 1 }]);
}

#[test]
fn a_leader_that_was_replaced_answers_no_read() {
    let mut net = net_with_leader();
    net.isolate(1);
    net.core(1).read(7).unwrap();
    net.elect(2);
    net.propose(2, "newer");
    net.tick(5);
    assert!(net.node(1).reads.is_empty());
    net.heal();
    net.tick(5);
    assert!(net.node(1).reads.is_empty());
    assert_eq!(net.node(1).reads_lost, [7]);
    assert_eq!(net.core(1).read(8), Err(Refused::NotLeader { leader: Some(2) }));
}

#[test]
fn a_reply_to_an_earlier_heartbeat_does_not_confirm_a_read() {
    let mut net = net_with_leader();
    net.core(1).read(1).unwrap();
    net.collect(1);
    let early = std::mem::take(&mut net.wire);
    net.core(1).read(2).unwrap();
    net.collect(1);
    assert!(net.wire.is_empty(), "the second read waits for the first round to end");
    net.wire = early;
    net.settle();
    let tokens: Vec<_> = net.node(1).reads.iter().map(|read| read.token).collect();
    assert_eq!(tokens, [1, 2]);
}

#[test]
fn a_new_leader_answers_no_read_before_an_entry_of_its_own_term_is_committed() {
    let mut net = net_with_leader();
    net.crash(1);
    net.cut.extend([(1, 2), (3, 2)]);
    net.core(2).term = 5;
    net.core(2).become_leader();
    net.core(2).read(9).unwrap();
    net.collect(2);
    let Ready { reads, .. } = net.core(2).ready();
    assert!(reads.is_empty() && net.node(2).reads.is_empty());
    net.cut.clear();
    net.tick(4);
    let last = net.core(2).last_id().index;
    assert_eq!(net.node(2).reads, [ReadReady { token: 9, index: last }]);
}

#[test]
fn a_lost_read_confirmation_is_requested_again_with_the_next_heartbeat() {
    let mut net = net_with_leader();
    net.core(1).read(7).unwrap();
    net.collect(1);
    net.wire.clear();
    net.tick(4);
    assert_eq!(net.node(1).reads.len(), 1);
}

fn leased() -> Net {
    let config = Config { lease_drift_percent: Some(10), ..Config::production() };
    let mut net = Net::new(3, config, 1);
    net.tick(80);
    let leader = net.leaders()[0].0;
    net.propose(leader, "a");
    net.tick(5);
    net
}

#[test]
fn dissertation_6_4_1_a_lease_serves_reads_locally_and_expires_before_any_election() {
    let mut net = leased();
    let leader = net.leaders()[0].0;
    net.isolate(leader);
    net.core(leader).read(1).unwrap();
    net.collect(leader);
    assert_eq!(net.node(leader).reads.len(), 1, "a majority answered a moment ago");
    let term = net.core(leader).term();
    let mut served = 1;
    for token in 2..60 {
        net.tick(1);
        if net.core(leader).read(token).is_err() {
            break;
        }
        net.collect(leader);
        let now = net.node(leader).reads.len();
        let newest = net.leaders().iter().map(|(_, term)| *term).max();
        assert!(now == served || newest == Some(term), "a read was served despite a newer leader");
        served = now;
    }
    assert!((8..14).contains(&served), "{served} reads in as many ticks");
}

#[test]
fn dissertation_6_4_1_no_lease_without_a_drift_bound_or_after_missed_ticks_or_a_transfer() {
    let waits = |net: &mut Net, leader| {
        net.core(leader).read(7).unwrap();
        net.collect(leader);
        net.node(leader).reads.is_empty()
    };
    let mut net = net_with_leader();
    assert!(waits(&mut net, 1), "no bound is configured");
    let mut net = leased();
    let leader = net.leaders()[0].0;
    net.core(leader).ticks_missed();
    assert!(waits(&mut net, leader), "ticks were missed");
    let mut net = leased();
    let leader = net.leaders()[0].0;
    let successor = 1 + leader % 3;
    net.core(leader).transfer_leadership(Some(successor)).unwrap();
    assert!(waits(&mut net, leader), "the target bypasses leader stickiness");
}

#[test]
fn dissertation_6_4_1_a_restarted_voter_denies_votes_until_any_lease_has_expired() {
    let mut net = leased();
    let leader = net.leaders()[0].0;
    let (voter, candidate) = (1 + leader % 3, 1 + (leader + 1) % 3);
    net.crash(voter);
    let last = hardlog::EntryId::new(9, 9);
    let ask = |net: &mut Net| {
        let vote = crate::message::Body::Vote { last, transfer: false };
        net.core(voter).step(super::net::message_from(candidate, voter, 9, vote));
        net.core(voter).term()
    };
    assert!(ask(&mut net) < 9, "the node may have received a heartbeat just before its restart");
    net.isolate(voter);
    net.tick(15);
    assert_eq!(ask(&mut net), 9);
}

#[test]
fn a_pending_read_is_answered_when_the_leader_becomes_the_only_voter() {
    let mut net = Net::new(2, Config::production(), 1);
    net.elect(1);
    net.propose(1, "a");
    net.tick(5);
    net.isolate(1);
    net.core(1).read(7).unwrap();
    net.collect(1);
    assert!(net.node(1).reads.is_empty(), "a majority of two voters needs both");
    net.core(1).propose_membership(&Change::Remove { id: 2 }).unwrap();
    net.collect(1);
    assert_eq!(net.node(1).reads, [ReadReady { token: 7, index: 2 }]);
}

#[test]
fn only_time_ends_a_followers_promise_to_the_leaseholder() {
    for disturbance in ["full disk", "later term", "campaign", "restart"] {
        let mut net = leased();
        let (leader, term) = net.leaders()[0];
        let (id, rival) = (1 + leader % 3, 1 + (leader + 1) % 3);
        net.core(id).step(message_from(leader, id, term, Body::Heartbeat { commit: 0, round: 0 }));
        match disturbance {
            "full disk" => net.core(id).abandon_unsaved("its disk is full"),
            "later term" => {
                let refusal = Body::PreVoteReply { granted: false };
                net.core(id).step(message_from(rival, id, term + 1, refusal));
            }
            "campaign" => net.core(id).campaign(),
            _ => net.crash(id),
        }
        let last = net.core(id).last_id();
        let request = message_from(rival, id, term + 1, Body::Vote { last, transfer: false });
        for tick in 0..Config::production().election_ticks_min {
            net.core(id).step(request.clone());
            assert_eq!(net.core(id).role(), RoleName::Follower, "{disturbance}, tick {tick}");
            assert_ne!(net.core(id).hard_state().vote, Some(rival), "{disturbance}, tick {tick}");
            net.core(id).tick();
        }
        net.core(id).step(request);
        assert_eq!(net.core(id).hard_state().vote, Some(rival), "{disturbance}");
    }
}

#[test]
fn reads_do_not_multiply_the_requests_to_a_follower_that_stores_nothing() {
    let mut net = net_with_leader();
    net.isolate(2);
    net.propose(1, "b");
    net.settle();
    let term = net.core(1).term();
    let mut requests = 0;
    for token in 0..300 {
        if token % 50 == 0 {
            net.core(1).tick();
        }
        net.core(1).read(token).unwrap();
        let sent = net.core(1).ready().send;
        requests += sent.iter().filter(|m| matches!(m.body, Body::Append { .. })).count();
        net.core(1).step(message_from(2, 1, term, Body::HeartbeatReply { round: u64::MAX }));
    }
    assert_eq!(requests, 1, "six ticks are two heartbeat intervals, after which it asks once");
}
