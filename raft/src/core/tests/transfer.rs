//! Leadership transfer (dissertation 3.10).

use bytes::Bytes;

use super::net::net_with_leader;
use crate::{
    config::Config,
    core::{Change, ChangeError, Refused, RoleName},
    member::Member,
};

#[test]
fn dissertation_3_10_an_up_to_date_target_becomes_leader_immediately() {
    for config in [Config::classic(), Config::production()] {
        let mut net = net_with_leader(3, config);
        assert_eq!(net.core(1).transfer_leadership(Some(3)), Ok(3));
        net.settle();
        assert_eq!(net.leaders(), [(3, 2)], "the transfer bypasses leader stickiness");
        assert_eq!(net.core(1).role(), RoleName::Follower);
    }
}

#[test]
fn dissertation_3_10_the_target_catches_up_first_and_proposals_are_refused() {
    let mut net = net_with_leader(3, Config::production());
    net.cut = vec![(1, 3), (3, 1)];
    net.propose(1, "second");
    net.settle();
    assert_eq!(net.core(1).transfer_leadership(Some(3)), Ok(3));
    assert_eq!(net.core(1).transferring(), Some(3));
    net.settle();
    let refused = net.core(1).propose(&Bytes::from_static(b"x"));
    assert_eq!(refused, Err(Refused::Transferring));
    let change = net.core(1).propose_membership(&Change::Remove { id: 2 });
    assert_eq!(change, Err(Refused::Transferring));
    assert_eq!(net.leaders(), [(1, 1)], "node 3 lacks an entry");
    net.heal();
    net.tick(10);
    assert_eq!(net.leaders(), [(3, 2)]);
    assert_eq!(net.commands(3), ["first", "second"]);
}

#[test]
fn dissertation_3_10_a_transfer_is_aborted_after_an_election_timeout() {
    let mut net = net_with_leader(3, Config::production());
    net.isolate(3);
    net.core(1).transfer_leadership(Some(3)).unwrap();
    net.tick(Config::production().election_ticks_max);
    assert_eq!(net.core(1).transferring(), Some(3));
    net.tick(2);
    assert_eq!(net.core(1).transferring(), None);
    net.propose(1, "resumed");
    net.tick(5);
    assert_eq!(net.commands(2), ["first", "resumed"]);
}

#[test]
fn a_lost_timeout_now_is_resent() {
    let mut net = net_with_leader(3, Config::production());
    net.cut = vec![(1, 3)];
    net.core(1).transfer_leadership(Some(3)).unwrap();
    net.settle();
    net.heal();
    assert_eq!(net.leaders(), [(1, 1)]);
    net.tick(Config::production().heartbeat_ticks + 1);
    assert_eq!(net.leaders(), [(3, 2)]);
}

#[test]
fn a_lost_vote_request_does_not_delay_a_transfer_by_an_election_timeout() {
    let mut net = net_with_leader(3, Config::production());
    net.core(1).transfer_leadership(Some(3)).unwrap();
    net.cut = vec![(3, 1), (3, 2)];
    net.settle();
    net.heal();
    assert_eq!((net.core(3).role(), net.core(3).term()), (RoleName::Candidate, 2));
    net.tick(Config::production().heartbeat_ticks);
    assert_eq!(net.leaders(), [(3, 2)]);
}

#[test]
fn a_transfer_uses_the_next_term_even_if_later_terms_were_ignored() {
    // A transfer bypasses leader stickiness. If it skipped a term, a leader elected in that term
    // could still serve reads from its lease.
    let mut net = net_with_leader(3, Config::production());
    net.core(3).ignored_term = 7;
    net.core(1).transfer_leadership(Some(3)).unwrap();
    net.settle();
    assert_eq!(net.leaders(), [(3, 2)]);
}

#[test]
fn the_default_target_is_the_most_up_to_date_voter() {
    let mut net = net_with_leader(3, Config::production());
    net.cut = vec![(1, 2), (2, 1)];
    net.propose(1, "second");
    net.settle();
    assert_eq!(net.core(1).transfer_leadership(None), Ok(3));
    assert_eq!(net.core(1).transfer_leadership(Some(2)), Err(Refused::Transferring));
}

#[test]
fn an_unresponsive_voter_is_not_the_default_target() {
    let mut net = net_with_leader(3, Config::production());
    net.isolate(2);
    net.tick(10);
    assert_eq!(net.core(1).transfer_leadership(None), Ok(3));
    net.settle();
    assert_eq!(net.leaders(), [(3, 2)]);
}

#[test]
fn the_target_of_a_transfer_must_be_another_voter() {
    let mut net = net_with_leader(3, Config::production());
    let id = net.join();
    let learner = Change::AddLearner { id, member: Member::default(), promote: false };
    net.core(1).propose_membership(&learner).unwrap();
    net.tick(10);
    for invalid in [1, id, 9] {
        let refused = net.core(1).transfer_leadership(Some(invalid));
        assert_eq!(refused, Err(Refused::Change(ChangeError::NotAVoter(invalid))));
    }
    let follower = net.core(2).transfer_leadership(Some(3));
    assert_eq!(follower, Err(Refused::NotLeader { leader: Some(1) }));
}
