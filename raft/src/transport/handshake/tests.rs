//! Which peers a handshake accepts, and what it records and reports about them.

use std::sync::mpsc::{Receiver, channel};

use super::*;
use crate::{
    core::ClusterIdentity,
    membership::{MEMBERS_MAX, Membership},
};

struct Node {
    handshaker: Handshaker,
    reports: Receiver<Report>,
}

fn ids(ids: &[NodeId]) -> Membership {
    Membership::of_voters(ids.iter().copied().collect())
}

fn admission(founders: &[NodeId], members: &[NodeId]) -> Admission {
    let mut admission =
        Admission::for_recovery(&ids(members), &[], founders.iter().copied(), &ids(founders));
    admission.history.has_commit = !members.is_empty();
    admission
}

fn node(id: NodeId, admission: Admission) -> Node {
    let (sender, reports) = channel();
    let handshaker = Handshaker {
        cluster: 7,
        id,
        log_id: LogId([1; 16]),
        incarnation: 5,
        peers: Mutex::new(Peers::new(admission, BTreeMap::new())),
        on_report: Box::new(move |report| sender.send(report).unwrap()),
        counters: Arc::default(),
    };
    Node { handshaker, reports }
}

impl Node {
    fn hello(&self, to: &Node) -> Hello {
        self.handshaker.hello(to.handshaker.id, Channel::Control, Verdict::Welcome)
    }

    /// Records `peer` as a release without rollback counters did.
    fn remember(&self, peer: &Node) {
        let Handshaker { id, log_id, incarnation, .. } = peer.handshaker;
        self.handshaker.peers().seen.insert(id, (log_id, incarnation));
    }

    /// This node's side of a handshake with `peer`.
    fn meet(&self, peer: &Node) -> Result<(), GreetingError> {
        let hello = peer.hello(self);
        let received = peer.handshaker.greeting(hello.to, Verdict::Welcome, None);
        self.finish(hello, received, false).map(drop)
    }

    fn finish(
        &self,
        hello: Hello,
        received: Greeting,
        has_dialled: bool,
    ) -> Result<Access, GreetingError> {
        assert_eq!(self.handshaker.check_hello(&hello), Verdict::Welcome);
        let sent = self.handshaker.greeting(hello.from, Verdict::Welcome, None);
        self.handshaker.finish(&Exchange { hello, has_dialled, sent, received: Some(received) })
    }

    /// Dials `peer`, which has recorded another log for this node. Returns the report, if any.
    fn dial_rejecting(&self, peer: &Node) -> Option<Report> {
        let hello = Hello { verdict: Verdict::Log, ..peer.hello(self) };
        let received = peer.handshaker.greeting(hello.to, Verdict::Log, None);
        self.finish(hello, received, true).unwrap_err();
        self.reports.try_recv().ok()
    }
}

/// A node of a cluster that node 1 has founded, with the identity `number`.
fn member(id: NodeId, members: &[NodeId], number: u64) -> Node {
    let mut admission = admission(&[1], members);
    admission.history.identity = Some(ClusterIdentity { term: number, number });
    node(id, admission)
}

#[test]
fn a_hello_from_a_wiped_or_rolled_back_disk_is_rejected() {
    let [one, two] = [1, 2].map(|id| node(id, Admission::only(1..=3)));
    one.remember(&two);
    let check = |edit: &dyn Fn(&mut Hello)| {
        let mut hello = two.hello(&one);
        edit(&mut hello);
        one.handshaker.check_hello(&hello)
    };
    assert_eq!(check(&|_| {}), Verdict::Welcome);
    assert_eq!(check(&|hello| hello.incarnation = 6), Verdict::Welcome, "it was restarted");
    assert_eq!(check(&|hello| hello.incarnation = 4), Verdict::Incarnation);
    assert_eq!(check(&|hello| hello.log_id = LogId([9; 16])), Verdict::Log);
    assert_eq!(check(&|hello| hello.cluster = 8), Verdict::Cluster);
    assert_eq!(check(&|hello| hello.to = 3), Verdict::Node);
    assert_eq!(check(&|hello| hello.from = 9), Verdict::Stranger);
    assert_eq!(check(&|hello| hello.from = 1), Verdict::Stranger, "a node is not its own peer");
}

#[test]
fn an_unknown_node_is_accepted_but_neither_recorded_nor_believed() {
    let one = node(1, admission(&[1, 2, 3], &[1, 2, 3]));
    let mut four = node(4, admission(&[], &[1, 2, 3, 4]));
    one.meet(&four).unwrap();
    one.handshaker.on_peer_counter(4, 9);
    assert!(!one.handshaker.counters.knows(4));
    // It starts again with an empty directory, and claims that node 1 was wiped or rolled back.
    four.handshaker.log_id = LogId([2; 16]);
    assert!(one.dial_rejecting(&four).is_none());
    four.handshaker.counters.on_peer_counter(1, 9);
    assert_eq!(one.meet(&four), Err(GreetingError::RolledBack(4)));
    assert!(one.reports.try_recv().is_err());

    let reconnects = one.handshaker.set_admission(admission(&[1, 2, 3], &[1, 2, 3, 4]));
    assert_eq!(reconnects, [4].into());
    assert!(one.meet(&four).is_err());
    assert!(matches!(one.reports.try_recv(), Ok(Report::RejectedByPeer { by: 4 })));
}

#[test]
fn the_number_of_unknown_nodes_is_limited() {
    let one = node(1, admission(&[1], &[1]));
    let accepts = |id: &NodeId| {
        let hello = node(*id, Admission::default()).hello(&one);
        one.handshaker.check_hello(&hello) == Verdict::Welcome
    };
    assert_eq!((2..200).filter(accepts).count(), MEMBERS_MAX);
    assert!(accepts(&2), "a node that was accepted can connect again");
}

#[test]
fn nodes_with_different_founders_refuse_each_other() {
    let cases: [(&[NodeId], &[NodeId], bool); 6] = [
        (&[1, 2, 3], &[1, 2, 3], false),
        (&[1], &[1], true),
        (&[1], &[1, 2], true),
        (&[1, 2], &[1, 2], true),
        // Node 1 joined a cluster, or is waiting to.
        (&[], &[1, 9], true),
        (&[], &[], false),
    ];
    for (founders, members, conflicts) in cases {
        let one = node(1, admission(founders, members));
        let two = node(2, admission(&[1, 2, 3], &[1, 2, 3]));
        assert_eq!(one.meet(&two).is_err(), conflicts, "{founders:?} {members:?}");
        assert_eq!(two.meet(&one).is_err(), conflicts, "{founders:?} {members:?}");
        let is_reported = matches!(two.reports.try_recv(), Ok(Report::OtherFounders { peer: 1 }));
        assert_eq!(is_reported, conflicts, "{founders:?} {members:?}");
    }
}

#[test]
fn nodes_with_different_founders_that_met_under_an_earlier_release_keep_talking() {
    let one = node(1, admission(&[1], &[1, 2]));
    let two = node(2, admission(&[1, 2], &[1, 2]));
    one.remember(&two);
    assert_eq!((two.meet(&one), one.meet(&two)), (Ok(()), Ok(())));
    let joiner = node(3, admission(&[], &[1, 2, 3]));
    assert_eq!((joiner.meet(&one), joiner.meet(&two)), (Ok(()), Ok(())));
}

#[test]
fn a_node_that_joined_refuses_what_the_founders_refuse() {
    let founder = node(1, admission(&[1], &[1, 2]));
    let joiner = node(2, admission(&[], &[1, 2, 3]));
    joiner.meet(&founder).unwrap();
    let learned = Origin::founded_by([1]);
    assert!(matches!(joiner.reports.try_recv(), Ok(Report::OriginLearned(it)) if it == learned));
    assert!(joiner.meet(&node(3, admission(&[3], &[3]))).is_err());
}

#[test]
fn a_rescued_node_refuses_an_old_member_that_it_does_not_know() {
    let mut rescued = node(1, admission(&[1, 2], &[1]));
    let old = node(4, admission(&[], &[1, 2, 4]));
    old.meet(&node(1, admission(&[1, 2], &[1, 2, 4]))).unwrap();
    rescued.handshaker.peers.get_mut().unwrap().origin = Origin::rescued(LogId([1; 16]), 9);
    old.handshaker.counters.on_peer_counter(1, 9);
    assert_eq!(rescued.meet(&old), Err(GreetingError::OtherFounders(4)));
    assert!(rescued.reports.try_recv().is_err());
}

#[test]
fn a_founder_that_was_rolled_back_to_before_it_added_its_peers_believes_them() {
    let added = node(2, admission(&[], &[1, 2]));
    let founder = node(1, admission(&[1], &[1]));
    added.meet(&founder).unwrap();
    added.handshaker.counters.on_peer_counter(1, 9);
    assert_eq!(founder.meet(&added), Err(GreetingError::RolledBack(2)));
    assert!(matches!(founder.reports.try_recv(), Ok(Report::RejectedByPeer { by: 2 })));
}

#[test]
fn a_rolled_back_sole_voter_with_a_learner_believes_a_member_that_it_does_not_know() {
    for (voters, is_retired) in [(&[1][..], true), (&[1, 2], false)] {
        let added = node(3, admission(&[], &[1, 3]));
        let voters = voters.iter().copied().collect();
        let founder = node(1, Admission { voters, ..admission(&[1], &[1, 2]) });
        added.meet(&founder).unwrap();
        added.handshaker.counters.on_peer_counter(1, 9);
        assert_eq!(founder.meet(&added), Err(GreetingError::RolledBack(3)));
        let report = founder.reports.try_recv();
        assert_eq!(matches!(report, Ok(Report::RejectedByPeer { by: 3 })), is_retired);
    }
}

#[test]
fn a_node_without_committed_entries_retires_no_member() {
    let one = member(1, &[1, 2, 3], 8);
    for id in [2, 3] {
        let empty = node(id, admission(&[], &[]));
        assert!(one.dial_rejecting(&empty).is_none());
        empty.handshaker.counters.on_peer_counter(1, 9);
        assert_eq!(one.meet(&empty), Err(GreetingError::RolledBack(id)));
        assert!(one.reports.try_recv().is_err());
    }
}

#[test]
fn only_two_members_of_its_own_cluster_retire_a_node_with_entries_as_wiped() {
    const ALL: &[NodeId] = &[1, 2, 3];
    let one = member(1, ALL, 8);
    for (id, identity) in [(2, 9), (3, 9), (2, 8), (2, 8)] {
        assert!(one.dial_rejecting(&member(id, ALL, identity)).is_none(), "{id} {identity}");
    }
    let report = one.dial_rejecting(&member(3, ALL, 8));
    assert!(matches!(report, Some(Report::RejectedByPeer { by: 3 })));
}

#[test]
fn one_node_with_wrong_peers_does_not_stop_a_cluster_of_one() {
    let one = member(1, &[1], 8);
    let is_stopped_by = |id| {
        let peer = member(id, &[1, 2, 3], 9);
        let received = peer.handshaker.greeting(1, Verdict::Log, None);
        one.finish(peer.hello(&one), received, false).unwrap_err();
        matches!(one.reports.try_recv(), Ok(Report::Displaced { .. }))
    };
    assert_eq!([2, 2, 3].map(is_stopped_by), [false, false, true]);
}

#[test]
fn different_identities_separate_nodes_unless_they_met_before_an_upgrade() {
    let one = member(1, &[1, 2], 8);
    let two = member(2, &[1, 2], 9);
    assert_eq!(one.meet(&two), Err(GreetingError::OtherIdentity(2)));
    assert!(one.reports.try_recv().is_err());
    two.remember(&one);
    one.meet(&two).unwrap();
    assert!(matches!(one.reports.try_recv(), Ok(Report::IdentityLearned(it)) if it.number == 9));
}

#[test]
fn an_old_copy_is_recognized_by_its_counter() {
    let one = member(1, &[1, 2], 8);
    one.handshaker.on_peer_counter(2, 9);
    let two = member(2, &[1, 2], 8);
    for (own, access) in [(8, Access::RepairsOnly), (9, Access::Full), (0, Access::Full)] {
        let mut received = two.handshaker.greeting(1, Verdict::Welcome, None);
        received.counters.own = own;
        assert_eq!(one.finish(two.hello(&one), received, true), Ok(access));
    }
}

#[test]
fn a_node_that_catches_up_neither_records_nor_believes_a_node_of_another_cluster() {
    const ALL: &[NodeId] = &[1, 2, 3, 4];
    let joiner = node(4, admission(&[], ALL));
    // Its address for node 3 is wrong.
    let foreign = member(3, &[1, 2, 3], 9);
    assert_eq!((joiner.meet(&foreign), foreign.meet(&joiner)), (Ok(()), Ok(())));
    assert!(joiner.reports.try_recv().is_err());

    let mut caught_up = admission(&[], ALL);
    caught_up.history.identity = Some(ClusterIdentity { term: 8, number: 8 });
    assert_eq!(joiner.handshaker.set_admission(caught_up), [1, 2, 3].into());
    assert_eq!(joiner.meet(&foreign), Err(GreetingError::OtherIdentity(3)));
    joiner.meet(&member(3, ALL, 8)).unwrap();
    let is_recorded = |report| matches!(report, Report::PeerSeen { peer: 3, .. });
    assert!(joiner.reports.try_iter().any(is_recorded));
}

#[test]
fn a_joining_node_takes_the_identity_only_from_the_sender_of_a_snapshot() {
    let joiner = node(4, admission(&[], &[]));
    let leader = member(1, &[1, 4], 8);
    for channel in [Channel::Control, Channel::Log, Channel::Snapshot] {
        let hello = leader.handshaker.hello(4, channel, Verdict::Welcome);
        let received = leader.handshaker.greeting(4, Verdict::Welcome, None);
        joiner.finish(hello, received, false).unwrap();
        let is_learned = matches!(joiner.reports.try_recv(), Ok(Report::IdentityLearned(_)));
        assert_eq!(is_learned, channel == Channel::Snapshot, "{channel:?}");
    }
}

#[test]
fn a_start_on_an_empty_directory_does_not_take_the_id_of_a_member() {
    const ALL: &[NodeId] = &[1, 3, 4];
    let mut founding = admission(&[3, 4], &[3, 4]);
    founding.history.has_commit = false;
    for empty in [admission(&[], &[]), founding] {
        // Node 4 was added while node 3 was down.
        let mut four = member(4, ALL, 8);
        four.handshaker.peers.get_mut().unwrap().origin = Origin::default();
        let mut empty = node(3, empty);
        empty.handshaker.log_id = LogId([2; 16]);
        four.meet(&empty).unwrap();
        four.meet(&member(3, ALL, 8)).unwrap();
    }
}

#[test]
fn a_founder_with_wrong_peers_and_no_commit_stops_no_other_founder() {
    let [right, wrong] = [(1, &[1, 2, 3][..]), (3, &[1, 2, 3, 4])].map(|(id, founders)| {
        let mut admission = admission(founders, founders);
        admission.history.has_commit = false;
        node(id, admission)
    });
    assert_eq!(right.meet(&wrong), Err(GreetingError::OtherFounders(3)));
    assert!(right.reports.try_recv().is_err());
}

#[test]
fn the_wiped_founder_of_a_rescued_cluster_stops_when_its_peers_reach_it() {
    let wiped = member(1, &[1], 8);
    let is_stopped_by = |id| {
        let mut peer = member(id, &[1, 2, 3], 9);
        peer.handshaker.peers.get_mut().unwrap().origin = Origin::rescued(LogId([2; 16]), 9);
        let received = peer.handshaker.greeting(1, Verdict::Log, None);
        wiped.finish(peer.hello(&wiped), received, false).unwrap_err();
        matches!(wiped.reports.try_recv(), Ok(Report::Displaced { .. }))
    };
    assert_eq!([2, 3].map(is_stopped_by), [false, true]);
}

#[test]
fn a_member_that_an_earlier_release_caught_up_takes_the_identity_from_another_member() {
    let four = node(4, admission(&[], &[1, 2, 4]));
    four.meet(&member(2, &[1, 2, 4], 8)).unwrap();
    let is_learned = |report| matches!(report, Report::IdentityLearned(it) if it.number == 8);
    assert!(four.reports.try_iter().any(is_learned));
}
