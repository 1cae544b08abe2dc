//! The election rule for `maybe_lost`, in interleavings that the simulator rarely produces.

use hardlog::{EntryId, HardState};

use super::net::{Net, memory, message_from};
use crate::{
    config::Config,
    core::PeerState,
    membership::{Configuration, Member, Membership},
    message::Body,
    restriction::Restriction,
    status::VotingRestriction,
};

/// Node 1 restarted in term 2 with two entries, and may have lost later ones.
fn restarted(size: u64, grace_ticks: Option<u64>) -> Net {
    let mut net = Net::new(size, Config::production(), 1);
    let mut disk = memory(&[1, 1]);
    disk.hard_state = HardState { term: 2, vote: None, commit: 1 };
    net.start(1, disk);
    net.core(1).restrict(Restriction { reason: VotingRestriction::MaybeLost, maybe_lost: Some(2) });
    net.core(1).set_grace_period(grace_ticks);
    net
}

fn report(durable_term: u64, last_index: u64) -> PeerState {
    let last = EntryId::new(last_index, 1);
    PeerState { durable_term, last, leaderless: true, ..PeerState::default() }
}

fn votes_for_node_3(net: &mut Net) -> bool {
    net.core(1).step(message_from(
        3,
        1,
        3,
        Body::Vote { last: EntryId::new(2, 1), transfer: false },
    ));
    net.settle_one(1);
    net.wire.drain(..).any(|message| message.body == Body::VoteReply { granted: true })
}

#[test]
fn a_log_report_permits_a_vote_only_if_it_is_no_newer_and_from_a_later_term() {
    for (state, counts) in [(report(2, 2), false), (report(3, 3), false), (report(3, 2), true)] {
        let mut net = restarted(3, None);
        assert!(!votes_for_node_3(&mut net));
        net.core(1).on_peer_state(2, state.clone());
        assert_eq!(votes_for_node_3(&mut net), counts, "{state:?}");
        assert_eq!(net.core(1).risky_vote(), None);
    }
}

#[test]
fn a_node_adopts_the_term_for_its_report_unless_the_requester_is_removed_for_good() {
    let configuration = |index, last| Configuration {
        index,
        membership: Membership::of((1..=last).map(|id| (id, Member::default()))),
    };
    for (commit, term) in [(1, 5), (2, 1)] {
        let mut net = Net::new(3, Config::production(), 1);
        let mut disk = memory(&[1, 1]);
        disk.hard_state.commit = commit;
        disk.configurations = vec![configuration(0, 3), configuration(2, 2)];
        net.start(1, disk);
        net.core(1).on_peer_state(3, PeerState { wants_reply: true, ..report(5, 1) });
        assert_eq!(net.core(1).term(), term, "commit {commit}");
    }
}

#[test]
fn the_grace_period_starts_when_a_leaderless_majority_is_reachable() {
    let mut net = restarted(3, Some(10));
    (0..100).for_each(|_| net.core(1).tick());
    for _ in 0..10 {
        assert!(!votes_for_node_3(&mut net));
        net.core(1).tick();
    }
    assert!(votes_for_node_3(&mut net));
    let risk = net.core(1).risky_vote().unwrap();
    assert_eq!((risk.first_index, &risk.voters), (2, &[2].into()));
}

/// Node 3 may be in a minority too, or know that the two absent voters were removed.
#[test]
fn a_node_in_a_minority_waits_until_a_peer_reports_a_majority_or_an_operator_ends_the_wait() {
    for is_reported in [true, false] {
        let mut net = restarted(4, Some(10));
        for _ in 0..100 {
            assert!(!votes_for_node_3(&mut net));
            net.core(1).tick();
        }
        if is_reported {
            net.core(1).on_peer_state(3, PeerState { reaches_majority: true, ..report(3, 2) });
            (0..10).for_each(|_| net.core(1).tick());
        } else {
            assert!(net.core(1).end_grace());
        }
        assert!(votes_for_node_3(&mut net));
    }
}

#[test]
fn a_sole_voter_with_maybe_lost_never_waits() {
    let mut net = restarted(1, None);
    net.tick(40);
    assert_eq!((net.leaders().len(), net.core(1).maybe_lost()), (1, None));
}

#[test]
fn a_heartbeat_does_not_commit_entries_that_the_lost_write_may_have_replaced() {
    let mut net = restarted(3, None);
    net.core(1).step(message_from(2, 1, 2, Body::Heartbeat { commit: 2, round: 0 }));
    assert_eq!(net.core(1).commit(), 1);
}

#[test]
fn a_leader_has_no_restriction_even_if_it_appends_nothing() {
    let mut net = Net::new(1, Config::classic(), 1);
    net.core(1).abstain(true);
    net.tick(40);
    assert_eq!((net.leaders().len(), net.core(1).restriction()), (1, None));
}

/// The asking node may be a voter in a configuration that this node never receives.
#[test]
fn a_leaderless_node_reports_in_the_term_of_a_node_that_it_does_not_know_as_a_voter() {
    let mut net = restarted(3, None);
    net.core(1).on_peer_state(4, PeerState { wants_reply: true, ..report(9, 2) });
    assert_eq!(net.core(1).term(), 9);
}

#[test]
fn a_leader_restarts_the_grace_period_only_by_committing() {
    for (commit, left) in [(1, 90), (2, 100)] {
        let mut net = restarted(3, Some(100));
        let core = net.core(1);
        core.on_peer_state(3, report(2, 2));
        (0..10).for_each(|_| core.tick());
        assert!(core.end_grace());
        let append = Body::Append { prev: EntryId::new(2, 1), entries: Vec::new(), commit };
        core.step(message_from(2, 1, 2, append));
        (0..20).for_each(|_| core.tick());
        core.on_peer_state(3, report(2, 2));
        assert_eq!(core.grace_left(), Some(left));
        assert_eq!(core.operator_ended_grace(), commit == 1);
    }
}
