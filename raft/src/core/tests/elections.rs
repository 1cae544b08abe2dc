//! Sections 5.1, 5.2 and 5.4.1; dissertation 6.2 and 9.6.

use hardlog::{EntryId, HardState};

use super::net::{Memory, Net, memory, message_from};
use crate::{
    config::Config,
    core::{Membership, RoleName, TERM_MAX, Violation},
    message::{AppendReply, Body},
};

fn classic() -> Config {
    Config::classic()
}

fn term(term: u64) -> HardState {
    HardState { term, ..HardState::default() }
}

#[test]
fn a_stable_leader_is_elected_with_the_classic_and_production_configs() {
    for config in [Config::classic(), Config::production()] {
        for seed in 0..hardlog_effort::budget(2, 20) {
            let mut net = Net::new(5, config.clone(), seed);
            net.tick(120);
            let leaders = net.leaders();
            assert_eq!(leaders.len(), 1, "seed {seed}");
            net.tick(200);
            assert_eq!(net.leaders(), leaders, "seed {seed}: heartbeats keep the leader");
        }
    }
}

#[test]
fn a_sole_voter_elects_itself_once_its_vote_is_durable() {
    let mut net = Net::new(1, Config::production(), 1);
    net.core(1).campaign();
    net.collect(1);
    assert_eq!(net.core(1).role(), RoleName::Candidate, "its own vote is not on disk yet");
    net.sync(1, 1);
    assert_eq!(net.core(1).role(), RoleName::Leader);
}

#[test]
fn a_vote_request_is_sent_only_after_term_and_own_vote_are_durable() {
    let mut net = Net::new(3, classic(), 1);
    net.core(1).campaign();
    net.collect(1);
    assert!(net.wire.is_empty());
    net.sync(1, 1);
    assert_eq!(net.wire.len(), 2);
    assert_eq!(net.node(1).disk.hard_state, HardState { term: 1, vote: Some(1), commit: 0 });
}

#[test]
fn a_vote_is_sent_only_after_it_is_durable_and_survives_a_crash() {
    let mut net = Net::new(3, classic(), 1);
    let vote_request =
        |from| message_from(from, 3, 1, Body::Vote { last: EntryId::default(), transfer: false });
    net.core(3).step(vote_request(1));
    net.collect(3);
    assert!(net.wire.is_empty());
    net.sync(3, 1);
    assert_eq!(net.wire.pop(), Some(message_from(3, 1, 1, Body::VoteReply { granted: true })));
    net.crash(3);
    net.core(3).step(vote_request(2));
    net.collect(3);
    assert_eq!(net.wire.pop(), Some(message_from(3, 2, 1, Body::VoteReply { granted: false })));
    net.core(3).step(vote_request(1));
    net.collect(3);
    assert_eq!(net.wire.pop(), Some(message_from(3, 1, 1, Body::VoteReply { granted: true })));
}

#[test]
fn a_vote_that_never_reached_the_disk_was_never_sent() {
    let mut net = Net::new(3, classic(), 1);
    net.core(3).step(message_from(
        1,
        3,
        1,
        Body::Vote { last: EntryId::default(), transfer: false },
    ));
    net.collect(3);
    net.crash(3);
    net.core(3).step(message_from(
        2,
        3,
        1,
        Body::Vote { last: EntryId::default(), transfer: false },
    ));
    net.settle();
    assert_eq!(net.node(3).disk.hard_state.vote, Some(2), "the first vote was never sent");
}

#[test]
fn election_restriction_5_4_1() {
    // (the voter's terms, the candidate's last entry, the vote)
    let cases: &[(&[u64], (u64, u64), bool)] = &[
        (&[], (0, 0), true),
        (&[1], (0, 0), false),
        (&[1, 1], (2, 1), true),
        (&[1, 1], (1, 1), false),
        (&[1, 1], (3, 1), true),
        (&[1, 1], (1, 2), true),
        (&[1, 2], (9, 1), false),
        (&[1, 2], (2, 2), true),
    ];
    for (log, (index, term), granted) in cases {
        let mut net = Net::with_logs(classic(), &[&[], &[], log]);
        let last = EntryId::new(*index, *term);
        net.core(3).step(message_from(1, 3, 7, Body::Vote { last, transfer: false }));
        net.collect(3);
        net.sync(3, 1);
        let reply = message_from(3, 1, 7, Body::VoteReply { granted: *granted });
        assert_eq!(net.wire, [reply], "{log:?} asked with {last:?}");
    }
}

#[test]
fn a_node_without_the_committed_entry_is_not_elected() {
    let mut net = Net::with_logs(classic(), &[&[1, 1], &[1, 1], &[1]]);
    net.core(3).campaign();
    net.settle();
    assert_eq!(net.core(3).role(), RoleName::Follower);
    assert_eq!(net.core(1).term(), 2, "the candidate's term is still adopted");
}

/// Named after a test in eliben/raft. A candidate that hears from a leader of its own term steps
/// down and keeps its vote.
#[test]
fn become_follower_same_term_preserves_voted_for() {
    let mut net = Net::new(3, classic(), 1);
    net.core(1).campaign();
    net.collect(1);
    net.sync(1, 1);
    net.core(1).step(message_from(2, 1, 1, Body::Heartbeat { commit: 0, round: 0 }));
    assert_eq!(net.core(1).role(), RoleName::Follower);
    assert_eq!(net.core(1).hard_state(), HardState { term: 1, vote: Some(1), commit: 0 });
}

/// Named after a test in eliben/raft. Any message with a newer term clears the vote.
#[test]
fn higher_term_resets_voted_for() {
    let last = EntryId::default();
    for body in [
        Body::Heartbeat { commit: 0, round: 0 },
        Body::VoteReply { granted: false },
        Body::Append { prev: last, entries: Vec::new(), commit: 0 },
    ] {
        let mut net = Net::new(3, classic(), 1);
        net.core(1).campaign();
        net.collect(1);
        net.sync(1, 1);
        net.core(1).step(message_from(3, 1, 2, body));
        assert_eq!(net.core(1).hard_state(), HardState { term: 2, vote: None, commit: 0 });
        net.core(1).step(message_from(2, 1, 3, Body::Vote { last, transfer: false }));
        assert_eq!(net.core(1).hard_state().vote, Some(2), "the node votes in the next term");
    }
}

/// Named after a test in eliben/raft. A node that has voted refuses other candidates in that term.
#[test]
fn same_term_double_vote_prevented() {
    let mut net = Net::new(5, classic(), 1);
    let vote_request =
        |from| message_from(from, 3, 7, Body::Vote { last: EntryId::default(), transfer: false });
    for (candidate, granted) in [(1, true), (2, false), (4, false), (1, true), (5, false)] {
        net.core(3).step(vote_request(candidate));
        net.collect(3);
        let count = net.node(3).unsynced.len();
        net.sync(3, count);
        assert_eq!(
            net.wire.pop(),
            Some(message_from(3, candidate, 7, Body::VoteReply { granted }))
        );
        assert_eq!(net.core(3).hard_state().vote, Some(1));
    }
}

#[test]
fn a_candidate_repeats_unanswered_vote_requests() {
    for config in [classic(), Config::production()] {
        let mut net = Net::new(5, config.clone(), 1);
        net.cut = (2..=5).map(|peer| (1, peer)).collect();
        net.core(1).campaign();
        net.settle();
        net.heal();
        // With pre-vote, the election takes two rounds of requests.
        for _ in 0..config.heartbeat_ticks {
            net.core(1).tick();
        }
        net.settle();
        assert_eq!(net.leaders(), [(1, 1)]);
    }
    let mut net = Net::new(5, classic(), 1);
    let asked = |net: &mut Net| {
        for _ in 0..classic().heartbeat_ticks {
            net.core(1).tick();
        }
        net.collect(1);
        std::mem::take(&mut net.wire).iter().map(|message| message.to).collect::<Vec<_>>()
    };
    net.core(1).campaign();
    assert!(asked(&mut net).is_empty(), "its own vote is not durable");
    net.sync(1, 1);
    assert_eq!(
        std::mem::take(&mut net.wire).len(),
        4,
        "each voter is asked once, however long the sync took"
    );
    net.core(1).step(message_from(2, 1, 1, Body::VoteReply { granted: true }));
    net.core(1).step(message_from(4, 1, 1, Body::VoteReply { granted: false }));
    assert_eq!(asked(&mut net), [3, 5]);
}

#[test]
fn stale_vote_replies_are_ignored() {
    let mut net = Net::new(3, classic(), 1);
    net.core(1).campaign();
    net.collect(1);
    net.core(1).campaign();
    net.collect(1);
    let count = net.node(1).unsynced.len();
    net.sync(1, count);
    net.core(1).step(message_from(2, 1, 1, Body::VoteReply { granted: true }));
    assert_eq!(net.core(1).role(), RoleName::Candidate, "the reply was for term 1");
    net.core(1).step(message_from(2, 1, 2, Body::VoteReply { granted: true }));
    assert_eq!(net.core(1).role(), RoleName::Leader);
}

#[test]
fn split_votes_resolve_by_random_timeouts() {
    let mut net = Net::new(2, classic(), 3);
    net.core(1).campaign();
    net.core(2).campaign();
    net.settle();
    assert!(net.leaders().is_empty(), "each candidate voted for itself");
    net.tick(200);
    assert_eq!(net.leaders().len(), 1);
}

#[test]
fn a_candidate_catches_up_with_a_campaigning_voter_whose_clock_is_faster() {
    // Node 1 has an outdated configuration whose other voters are gone, and never asks node 2. Only
    // node 2 can be elected, and it needs node 1, which is in a later term each time it is asked.
    // Seed 16503 of the simulator had no leader for a minute.
    for faster in [3, 9] {
        let mut net = Net::with_logs(classic(), &[&[1], &[1, 1]]);
        net.first = Membership::of_voters([1, 3, 4].into_iter().collect());
        net.start(1, memory(&[1]));
        let led = (0..20 * classic().election_ticks_max).any(|_| {
            for _ in 1..faster {
                net.core(1).tick();
                net.settle();
            }
            net.tick(1);
            net.leaders().iter().any(|(id, _)| *id == 2)
        });
        let terms = (net.core(1).term(), net.core(2).term());
        assert!(led, "{faster} times: {terms:?}");
        assert_eq!(net.core(2).stale_elections, 0, "the next election is an ordinary one");
        assert!(terms.0 < 1000, "terms are not wasted: {terms:?}");
    }
}

#[test]
fn a_node_at_the_maximum_term_stays_a_follower() {
    for config in [Config::classic(), Config::production()] {
        let mut net = Net::new(3, config.clone(), 1);
        net.start(1, Memory { hard_state: term(TERM_MAX - 1), ..Memory::default() });
        net.core(1).stale_elections = 6;
        net.elect(1);
        assert_eq!(net.core(1).term(), TERM_MAX, "the maximum term can have a leader");
        net.propose(1, "x");
        net.tick(10);
        assert_eq!(net.commands(2), ["x"]);
        net.isolate(1);
        net.tick(300);
        for id in [2, 3] {
            net.core(id).enable_trace_events();
            net.core(id).campaign();
            net.core(id).on_timeout_now();
            let events = format!("{:?}", net.core(id).take_trace_events());
            assert!(events.contains("there is no later term"), "{events}");
            assert_eq!((net.core(id).role(), net.core(id).term()), (RoleName::Follower, TERM_MAX));
        }
        // A node that recovers such a term from its own disk also stays a follower.
        for own in [TERM_MAX, TERM_MAX + 1, u64::MAX] {
            let mut net = Net::new(1, config.clone(), 1);
            net.start(1, Memory { hard_state: term(own), ..Memory::default() });
            net.tick(200);
            assert_eq!((net.core(1).role(), net.core(1).term()), (RoleName::Follower, own));
        }
    }
}

#[test]
fn messages_with_a_term_above_the_maximum_are_ignored() {
    let last = EntryId::new(9, 9);
    let rejected = AppendReply::Rejected { prev: 1, conflict_term: None, conflict_index: 1 };
    for body in [
        Body::PreVote { last },
        Body::PreVoteReply { granted: true },
        Body::PreVoteReply { granted: false },
        Body::Vote { last, transfer: true },
        Body::VoteReply { granted: false },
        Body::Append { prev: EntryId::default(), entries: Vec::new(), commit: 0 },
        Body::AppendReply(rejected),
        Body::Heartbeat { commit: 0, round: 0 },
        Body::HeartbeatReply { round: u64::MAX },
        Body::TimeoutNow,
    ] {
        for (config, far) in [(classic(), TERM_MAX + 1), (Config::production(), u64::MAX)] {
            let mut net = Net::new(3, config, 1);
            net.elect(1);
            for id in 1..=3 {
                net.core(id).step(message_from(id % 3 + 1, id, far, body.clone()));
            }
            net.tick(100);
            assert_eq!(net.leaders(), [(1, 1)], "{body:?}");
        }
    }
    // An ignored candidate with such a term does not affect the next election's term either.
    let mut net = Net::with_logs(classic(), &[&[1], &[1]]);
    net.core(1).step(message_from(
        7,
        1,
        u64::MAX,
        Body::Vote { last: EntryId::default(), transfer: false },
    ));
    net.elect(1);
    assert_eq!(net.core(1).term(), 2);
}

#[test]
fn with_pre_vote_a_node_that_rejoins_does_not_depose_the_leader() {
    let mut net = Net::new(3, Config::production(), 1);
    net.elect(1);
    net.isolate(3);
    net.tick(300);
    assert_eq!(net.core(3).term(), 1, "a pre-vote begins no term");
    net.heal();
    net.tick(100);
    assert_eq!(net.leaders(), [(1, 1)]);
}

#[test]
fn without_pre_vote_a_returning_node_deposes_the_leader() {
    let mut net = Net::new(3, classic(), 1);
    net.elect(1);
    net.isolate(3);
    net.tick(300);
    assert!(net.core(3).term() > 1);
    net.heal();
    net.tick(100);
    assert!(net.core(1).term() > 1);
}

#[test]
fn check_quorum_a_leader_without_followers_steps_down() {
    let mut net = Net::new(3, Config::production(), 1);
    net.elect(1);
    net.isolate(1);
    net.tick(100);
    assert_ne!(net.core(1).role(), RoleName::Leader);
    assert!(net.leaders().iter().all(|(id, _)| *id != 1));
    let mut net = Net::new(3, classic(), 1);
    net.elect(1);
    net.isolate(1);
    net.tick(100);
    assert!(net.leaders().iter().any(|(id, _)| *id == 1), "the leader stays without check-quorum");
}

#[test]
fn vote_requests_are_ignored_while_the_leader_is_alive() {
    let mut net = Net::new(3, Config::production(), 1);
    net.elect(1);
    for voter in [1, 2] {
        net.core(voter).step(message_from(
            3,
            voter,
            9,
            Body::Vote { last: EntryId::new(9, 9), transfer: false },
        ));
        net.core(voter).step(message_from(3, voter, 9, Body::PreVote { last: EntryId::new(9, 9) }));
        assert_eq!(net.core(voter).term(), 1);
    }
    net.settle();
    assert_eq!(net.leaders(), [(1, 1)]);
}

#[test]
fn a_leader_with_a_stalled_disk_loses_its_leadership() {
    let mut net = Net::new(3, Config::production(), 1);
    net.elect(1);
    net.hung.push(1);
    net.propose(1, "x");
    net.tick(50);
    assert_eq!(net.leaders(), [(1, 1)]);
    net.tick(100);
    let leaders = net.leaders();
    assert!(leaders.len() == 1 && leaders[0].0 != 1, "{leaders:?}");
    assert_eq!(net.commands(2), ["x"], "the followers commit the entry");
}

#[test]
fn a_long_freeze_of_the_disk_extends_timeouts_no_longer_than_a_short_one() {
    let allowance_after = |frozen_ticks| {
        let mut net = Net::new(1, Config::production(), 1);
        net.elect(1);
        let core = net.core(1);
        for ticks in [frozen_ticks].into_iter().chain([2; 200]) {
            let number = core.saves.next_number();
            core.saves.accepted(core.saves.hard_state(), core.log.last_index(), 0);
            (0..ticks).for_each(|_| core.tick_saves());
            core.saves.durable(number);
        }
        core.sync_allowance()
    };
    assert_eq!(allowance_after(30_000), allowance_after(100));
}

#[test]
fn two_leaders_of_one_term_stop_the_node_that_sees_them() {
    let mut net = Net::new(3, classic(), 1);
    net.elect(1);
    net.core(1).step(message_from(2, 1, 1, Body::Heartbeat { commit: 0, round: 0 }));
    assert_eq!(net.core(1).violation(), Some(Violation::TwoLeaders { from: 2, term: 1 }));
    net.core(2).step(message_from(3, 2, 1, Body::Heartbeat { commit: 0, round: 0 }));
    assert_eq!(net.core(2).violation(), Some(Violation::TwoLeaders { from: 3, term: 1 }));
}

#[test]
fn misaddressed_messages_and_messages_from_itself_are_ignored() {
    let mut net = Net::new(3, classic(), 1);
    for (from, to) in [(1, 1), (2, 3)] {
        net.core(1).step(message_from(from, to, 9, Body::Heartbeat { commit: 0, round: 0 }));
    }
    assert_eq!(net.core(1).term(), 0);
}

#[test]
fn abandoning_unsaved_changes_is_like_a_restart() {
    let mut net = Net::new(3, Config::production(), 1);
    net.elect(1);
    net.propose(1, "a");
    net.settle();
    net.propose(1, "b");
    let _ = net.core(1).ready();
    net.core(1).abandon_unsaved("its disk is full");
    assert_eq!(net.core(1).role(), RoleName::Follower);
    assert_eq!(net.core(1).last_id(), EntryId::new(2, 1));
    assert_eq!(net.core(1).hard_state().vote, Some(1), "its vote is never forgotten");
    net.tick(200);
    assert_eq!(net.leaders().len(), 1);
    let (leader, _) = net.leaders()[0];
    net.propose(leader, "c");
    net.tick(10);
    assert_eq!(net.commands(1), ["a", "c"]);
}

#[test]
fn a_leader_with_a_full_disk_stays_while_its_followers_store_only_some_of_its_entries() {
    let mut net = Net::new(3, Config::production(), 1);
    net.elect(1);
    let written = net.propose(1, "a");
    net.settle();
    let refused = [net.propose(1, "b"), net.propose(1, "c")];
    let _ = net.core(1).ready();
    assert!(net.core(1).wait_for_space());
    for (id, commit) in [(refused[0], written), (refused[1], refused[1])] {
        for from in [2, 3] {
            let reply = Body::AppendReply(AppendReply::Accepted { matched: id.index });
            net.core(1).step(message_from(from, 1, id.term, reply));
        }
        assert_eq!(net.core(1).commit(), commit.index);
        assert_eq!(net.core(1).waits_for_space(), commit == written);
    }
}

/// A new entry would start the wait again, and clients can propose one at any time.
#[test]
fn a_leader_with_a_full_disk_accepts_no_entry_between_its_wait_and_its_resignation() {
    let mut net = Net::new(3, Config::production(), 1);
    net.elect(1);
    net.propose(1, "a");
    net.settle();
    let refused = net.propose(1, "b");
    let _ = net.core(1).ready();
    assert!(net.core(1).wait_for_space());
    for from in [2, 3] {
        let stored = Body::AppendReply(AppendReply::Accepted { matched: refused.index });
        net.core(1).step(message_from(from, 1, refused.term, stored));
    }
    assert!(!net.core(1).waits_for_space());
    assert_eq!(net.core(1).propose(&"c".into()), Err(crate::core::Refused::Busy));
}

#[test]
fn a_node_with_a_full_disk_delays_its_own_campaign_but_still_votes() {
    let mut net = Net::new(3, classic(), 1);
    net.core(1).abandon_unsaved("its disk is full");
    net.isolate(1);
    net.tick(100);
    assert_eq!((net.core(1).role(), net.core(1).term()), (RoleName::Follower, 0));
    net.core(1).step(message_from(
        2,
        1,
        9,
        Body::Vote { last: EntryId::new(9, 9), transfer: false },
    ));
    assert_eq!(net.core(1).hard_state().vote, Some(2));
    net.tick(400);
    assert!(net.core(1).term() > 9, "the pause ends, as the others may be down");
}

#[test]
fn abandoning_a_truncation_lowers_the_commit_index() {
    // Regression test: a full disk prevented replacing entries 2 and 3 with the leader's committed
    // entry. The commit index stayed, so the node treated its own stale entry 2 as committed.
    let mut net = Net::with_logs(classic(), &[&[1, 1, 1], &[], &[]]);
    let entries = vec![hardlog::Entry::new(2, 3, "x")];
    let request = Body::Append { prev: EntryId::new(1, 1), entries, commit: 2 };
    net.core(1).step(message_from(2, 1, 3, request));
    let _ = net.core(1).ready();
    assert_eq!(net.core(1).commit(), 2);
    net.core(1).abandon_unsaved("its disk is full");
    assert_eq!((net.core(1).commit(), net.core(1).last_id()), (1, EntryId::new(3, 1)));
}

#[test]
fn a_node_restores_its_state_from_disk() {
    let disk = Memory {
        hard_state: HardState { term: 5, vote: Some(2), commit: 2 },
        ..memory(&[1, 1, 4])
    };
    let mut net = Net::new(3, classic(), 1);
    net.start(1, disk);
    assert_eq!((net.core(1).term(), net.core(1).commit()), (5, 2));
    net.core(1).step(message_from(
        3,
        1,
        5,
        Body::Vote { last: EntryId::new(9, 4), transfer: false },
    ));
    net.collect(1);
    assert_eq!(net.wire.pop(), Some(message_from(1, 3, 5, Body::VoteReply { granted: false })));
}

#[test]
fn a_follower_with_a_stalled_disk_sends_no_replies() {
    let mut net = Net::new(3, Config::production(), 1);
    net.elect(1);
    net.hung.push(2);
    net.propose(1, "x");
    net.tick(Config::production().disk_ticks_max + 5);
    net.core(2).leader = None;
    net.wire.clear();
    let last = EntryId::new(9, 9);
    net.core(2).step(message_from(3, 2, 9, Body::PreVote { last }));
    net.core(2).step(message_from(3, 2, 9, Body::Vote { last, transfer: false }));
    net.core(2).step(message_from(3, 2, 9, Body::Heartbeat { commit: 0, round: 1 }));
    net.core(2).want_chunk(3, last, 0);
    net.collect(2);
    assert!(net.wire.is_empty(), "{:?}", net.wire);
}

#[test]
fn an_abstaining_node_grants_neither_votes_nor_pre_votes() {
    let mut net = Net::new(3, classic(), 1);
    net.core(3).abstain(true);
    let last = EntryId::new(9, 9);
    net.core(3).step(message_from(1, 3, 9, Body::PreVote { last }));
    net.collect(3);
    assert!(net.wire.is_empty(), "a pre-vote gets no reply: {:?}", net.wire);
    net.core(3).step(message_from(1, 3, 9, Body::Vote { last, transfer: false }));
    net.collect(3);
    net.sync(3, 1);
    assert_eq!(net.wire.pop(), Some(message_from(3, 1, 9, Body::VoteReply { granted: false })));
    assert_eq!(net.core(3).hard_state(), term(9), "the term is still adopted");
    net.core(3).abstain(false);
    net.core(3).step(message_from(1, 3, 9, Body::Vote { last, transfer: false }));
    net.collect(3);
    assert_eq!(net.core(3).hard_state().vote, Some(1));
}

#[test]
fn the_term_increment_is_reset_once_there_is_a_leader() {
    let mut net = Net::new(3, classic(), 1);
    net.core(1).campaign();
    net.collect(1);
    net.sync(1, 1);
    net.core(1).step(message_from(2, 1, 5, Body::VoteReply { granted: false }));
    net.core(1).campaign();
    assert_eq!(net.core(1).term(), 7, "two terms further");
    net.core(1).step(message_from(2, 1, 8, Body::Heartbeat { commit: 0, round: 0 }));
    net.core(1).campaign();
    assert_eq!(net.core(1).term(), 9, "one term further, as usual");
}
