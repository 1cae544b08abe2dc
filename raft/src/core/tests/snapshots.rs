//! Section 7: a follower that needs trimmed entries gets a snapshot.

use hardlog::EntryId;

use super::net::{Memory, Net, memory, message_from};
use crate::{
    config::Config,
    core::{Change, Configuration, Install, progress::Progress},
    member::Member,
    message::{AppendReply, Body},
};

/// Node 3 misses everything, and the others have trimmed it.
fn net_with_lagging_follower() -> Net {
    let mut net = Net::new(3, Config::classic(), 1);
    net.elect(1);
    net.isolate(3);
    for command in ["a", "b", "c", "d"] {
        net.propose(1, command);
    }
    net.tick(10);
    for id in [1, 2] {
        net.node(id).log.0.borrow_mut().trim_prefix(4);
    }
    net
}

#[test]
fn a_follower_that_needs_trimmed_entries_gets_a_snapshot_and_then_entries() {
    let mut net = net_with_lagging_follower();
    net.heal();
    net.tick(20);
    assert_eq!(net.node(3).log.0.borrow().prev, EntryId::new(3, 1));
    assert_eq!(net.commands(3), ["d"], "the rest is in the snapshot");
    net.propose(1, "e");
    net.tick(5);
    assert_eq!(net.commands(3), ["d", "e"]);
    let peer = &net.core(1).followers().unwrap()[&3];
    assert!(peer.matched == 5 && matches!(peer.progress, Progress::Replicate { .. }));
}

#[test]
fn a_snapshot_that_failed_is_tried_again() {
    let mut net = net_with_lagging_follower();
    net.heal();
    net.cut.push((1, 3));
    net.tick(10);
    net.core(1).snapshot_failed(3);
    net.heal();
    net.tick(20);
    assert_eq!(net.commands(3), ["d"]);
}

#[test]
fn an_installed_snapshot_is_acknowledged_only_when_it_is_durable() {
    let mut net = Net::new(3, Config::classic(), 1);
    net.core(1).step(message_from(2, 1, 3, Body::Heartbeat { commit: 0, round: 0 }));
    net.collect(1);
    net.sync(1, 1);
    net.wire.clear();
    assert_eq!(
        net.core(1).install_snapshot(2, EntryId::new(9, 2), Configuration::default()),
        Install::Replace
    );
    net.collect(1);
    assert!(net.wire.is_empty());
    net.sync(1, 1);
    let reply = Body::AppendReply(AppendReply::Accepted { matched: 9 });
    assert_eq!(net.wire, [message_from(1, 2, 3, reply)]);
    assert_eq!(net.node(1).disk.prev, EntryId::new(9, 2));
    assert_eq!((net.node(1).disk.hard_state.commit, net.core(1).commit()), (9, 9));
}

#[test]
fn entries_after_a_snapshot_are_kept_if_the_log_holds_the_snapshots_last_entry() {
    let logs: &[(&[u64], Install, &[u64])] = &[
        (&[1, 1, 2, 2], Install::Superfluous, &[1, 1, 2, 2]),
        (&[1, 1, 1, 1], Install::Replace, &[]),
        (&[1, 1], Install::Replace, &[]),
    ];
    for (log, install, left) in logs {
        let mut net = Net::with_logs(Config::classic(), &[log, &[], &[]]);
        assert_eq!(
            net.core(1).install_snapshot(2, EntryId::new(3, 2), Configuration::default()),
            *install,
            "{log:?}"
        );
        net.collect(1);
        assert_eq!(net.terms(1), *left);
        assert_eq!(net.core(1).commit(), 3);
    }
}

#[test]
fn a_snapshot_older_than_the_commit_index_is_not_installed() {
    let mut net = Net::new(3, Config::classic(), 1);
    let disk = Memory { prev: EntryId::new(10, 1), ..memory(&[]) };
    net.start(1, disk);
    assert_eq!(net.core(1).commit(), 10, "trimmed entries are committed");
    assert_eq!(
        net.core(1).install_snapshot(2, EntryId::new(8, 1), Configuration::default()),
        Install::Superfluous
    );
    assert_eq!(net.core(1).last_id(), EntryId::new(10, 1));
}

#[test]
fn a_request_before_the_first_index_is_answered_with_the_first_index() {
    let mut net = Net::new(3, Config::classic(), 1);
    net.start(1, Memory { prev: EntryId::new(10, 1), ..memory(&[]) });
    let request = Body::Append { prev: EntryId::new(4, 1), entries: vec![], commit: 0 };
    net.core(1).step(message_from(2, 1, 1, request));
    net.settle();
    let (prev, conflict_index) = (4, 11);
    net.core(1).step(message_from(2, 1, 1, Body::Heartbeat { commit: 0, round: 0 }));
    net.collect(1);
    let _ = net.wire.drain(..);
    let request = Body::Append { prev: EntryId::new(4, 1), entries: vec![], commit: 0 };
    net.core(1).step(message_from(2, 1, 1, request));
    net.collect(1);
    let reply = AppendReply::Rejected { prev, conflict_term: None, conflict_index };
    assert_eq!(net.wire, [message_from(1, 2, 1, Body::AppendReply(reply))]);
}

#[test]
fn a_snapshot_is_sent_if_the_entries_of_a_lost_request_have_been_trimmed() {
    let mut net = Net::new(3, Config::classic(), 1);
    net.elect(1);
    net.propose(1, "a");
    net.tick(10);
    net.isolate(3);
    net.propose(1, "b");
    net.propose(1, "c");
    net.settle();
    net.node(1).log.0.borrow_mut().trim_prefix(4);
    net.heal();
    net.tick(30);
    assert_eq!(net.node(3).log.0.borrow().prev, EntryId::new(3, 1));
}

#[test]
fn abandoning_an_installation_keeps_the_commit_index_that_was_written() {
    let mut net = Net::with_logs(Config::classic(), &[&[1, 1, 1], &[], &[]]);
    net.core(1).step(message_from(2, 1, 1, Body::Heartbeat { commit: 2, round: 0 }));
    net.core(1).commit_saved(2);
    let _ = net.core(1).install_snapshot(2, EntryId::new(9, 1), Configuration::default());
    net.core(1).abandon_unsaved("its disk is full");
    assert_eq!((net.core(1).commit(), net.core(1).last_id()), (2, EntryId::new(3, 1)));
}

#[test]
fn a_server_that_is_added_again_during_its_removal_gets_the_snapshot_that_it_needs() {
    // No snapshot is sent to a removed server, so the leader must not keep waiting for one.
    let mut net = net_with_lagging_follower();
    net.core(1).propose_membership(&Change::Remove { id: 3 }).unwrap();
    net.settle();
    net.heal();
    let needs_snapshot = (0..20).any(|_| {
        net.tick(1);
        net.core(1).followers().unwrap()[&3].progress == Progress::Snapshot
    });
    assert!(needs_snapshot && net.commands(3).is_empty());

    let add = Change::AddLearner { id: 3, member: Member::default(), promote: false };
    net.core(1).propose_membership(&add).unwrap();
    net.tick(20);
    assert_eq!(net.commands(3), ["d"]);
}

#[test]
fn a_node_invents_no_identity_after_it_has_installed_a_snapshot() {
    let mut net = Net::with_logs(Config::classic(), &[&[1], &[], &[]]);
    let core = net.core(1);
    core.identity.fallback = Some(7);
    assert_eq!(core.first_payload(), crate::payload::Payload::no_op_with_cluster_identity(7));
    let _ = core.install_snapshot(2, EntryId::new(9, 1), Configuration::default());
    assert_eq!(core.first_payload(), crate::payload::Payload::no_op());
}
