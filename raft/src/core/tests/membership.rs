//! Section 6; dissertation 4.1 to 4.3, and the bug found in 4.1 in 2015.

use hardlog::{Entry, EntryId};

use super::net::{Net, memory, message_from, net_with_leader};
use crate::{
    config::Config,
    core::{Change, ChangeError, Configuration, Membership, Refused, RoleName, Violation},
    member::Member,
    message::{AppendReply, Body, NodeId},
    payload::Payload,
};

fn add(id: NodeId) -> Change {
    Change::AddLearner { id, member: Member::default(), promote: true }
}

fn change(net: &mut Net, change: &Change) -> Result<EntryId, Refused> {
    let (leader, _) = *net.leaders().last().expect("a leader should have been elected");
    net.core(leader).propose_membership(change)
}

fn voters(net: &mut Net, id: NodeId) -> Vec<NodeId> {
    net.core(id).membership().voters().iter().collect()
}

#[test]
fn section_6_a_configuration_takes_effect_as_soon_as_it_is_in_the_log() {
    let mut net = net_with_leader(3, Config::production());
    net.cut = vec![(1, 2), (1, 3), (2, 1), (3, 1)];
    change(&mut net, &Change::Remove { id: 3 }).unwrap();
    assert_eq!(
        voters(&mut net, 1),
        [1, 2],
        "the configuration applies before it is written or committed"
    );
    net.cut = vec![(1, 3), (3, 1)];
    net.tick(5);
    assert_eq!(voters(&mut net, 2), [1, 2]);
    assert_eq!(voters(&mut net, 3), [1, 2, 3], "node 3 has not received the entry");
}

#[test]
fn section_6_a_configuration_is_reverted_when_its_entry_is_truncated() {
    let mut net = net_with_leader(3, Config::classic());
    net.isolate(1);
    change(&mut net, &Change::Remove { id: 3 }).unwrap();
    net.settle();
    assert_eq!(voters(&mut net, 1), [1, 2]);
    net.elect(2);
    net.propose(2, "instead");
    net.settle();
    net.heal();
    net.tick(20);
    assert_eq!(voters(&mut net, 1), [1, 2, 3], "its entry was replaced");
    assert_eq!(net.commands(1), ["first", "instead"]);
}

#[test]
fn a_configuration_survives_a_crash_exactly_if_its_entry_does() {
    let mut net = net_with_leader(3, Config::production());
    net.hung.push(1);
    change(&mut net, &Change::Remove { id: 3 }).unwrap();
    net.collect(1);
    assert_eq!(voters(&mut net, 1), [1, 2]);
    net.crash(1);
    assert_eq!(voters(&mut net, 1), [1, 2, 3], "the entry was not synced");
    net.hung.clear();
    net.wire.clear();
    net.tick(60);
    change(&mut net, &Change::Remove { id: 1 }).unwrap();
    net.tick(20);
    net.crash(2);
    assert_eq!(voters(&mut net, 2), [2, 3]);
}

#[test]
fn abandoning_unsaved_changes_reverts_their_configuration() {
    let mut net = net_with_leader(3, Config::production());
    change(&mut net, &Change::Remove { id: 3 }).unwrap();
    let _refused_by_the_disk = net.core(1).ready();
    net.core(1).abandon_unsaved("its disk is full");
    assert_eq!(voters(&mut net, 1), [1, 2, 3]);
}

#[test]
fn abandoning_unsaved_changes_does_not_restore_a_superseded_configuration() {
    // Found by the simulator: the commit index was written with a snapshot mark, then the disk
    // filled up, and the leader treated a long-committed change as still in progress.
    let mut net = net_with_leader(3, Config::production());
    let entry = change(&mut net, &Change::Remove { id: 3 }).unwrap();
    net.collect(1);
    let saves = net.node(1).unsynced.len();
    net.sync(1, saves);
    let reply = Body::AppendReply(AppendReply::Accepted { matched: entry.index });
    net.core(1).step(message_from(2, 1, entry.term, reply));
    assert_eq!(net.core(1).commit(), entry.index);
    net.core(1).commit_saved(entry.index);
    net.core(1).abandon_unsaved("its disk is full");
    assert_eq!(net.core(1).commit(), entry.index);
    let indexes: Vec<_> = net.core(1).configurations().iter().map(|c| c.index).collect();
    assert_eq!(indexes, [entry.index], "earlier configurations are dropped");
}

#[test]
fn dissertation_4_1_a_leader_commits_in_its_term_before_changing_the_membership() {
    let mut net = net_with_leader(4, Config::classic());
    net.elect(2);
    net.settle();
    let refused = change(&mut net, &Change::Remove { id: 4 });
    assert_eq!(refused, Err(Refused::ChangeUnderWay), "nothing of term 2 is committed");
    net.propose(2, "of term 2");
    net.tick(10);
    change(&mut net, &Change::Remove { id: 4 }).unwrap();
}

#[test]
fn dissertation_4_1_changes_by_successive_leaders_cannot_create_disjoint_majorities() {
    // Node 1 removes a voter while it is partitioned. Node 2, unaware of that, removes another.
    // Unless node 2 first commits an entry of its own term, {1, 4} and {2, 3} could both be
    // majorities.
    let mut net = net_with_leader(4, Config::classic());
    net.isolate(1);
    change(&mut net, &Change::Remove { id: 2 }).unwrap();
    net.settle();
    assert_eq!(voters(&mut net, 1), [1, 3, 4]);
    net.elect(2);
    let refused = net.core(2).propose_membership(&Change::Remove { id: 1 });
    assert_eq!(refused, Err(Refused::ChangeUnderWay));
    net.propose(2, "overrules what node 1 began");
    net.settle();
    net.core(2).propose_membership(&Change::Remove { id: 1 }).unwrap();
    net.settle();
    net.heal();
    net.tick(5);
    assert_eq!(net.leaders().last(), Some(&(2, net.core(2).term())));
    assert_eq!(voters(&mut net, 3), [2, 3, 4]);
}

#[test]
fn only_one_membership_change_is_in_progress_at_a_time() {
    let mut net = net_with_leader(3, Config::production());
    net.join();
    change(&mut net, &add(4)).unwrap();
    let second = change(&mut net, &Change::Remove { id: 3 });
    assert_eq!(second, Err(Refused::ChangeUnderWay), "the first change is not committed");
    net.settle();
    change(&mut net, &Change::Remove { id: 3 }).unwrap();
}

#[test]
fn dissertation_4_2_1_a_new_server_catches_up_as_a_learner_before_it_votes() {
    let mut net = net_with_leader(3, Config::production());
    for i in 0..30 {
        net.propose(1, ["a", "b", "c"][i % 3]);
    }
    net.settle();
    let id = net.join();
    assert_eq!(net.core(id).membership(), &Membership::default());
    change(&mut net, &add(id)).unwrap();
    net.settle();
    assert!(net.core(1).membership().is_learner(id));
    assert_eq!(voters(&mut net, 1), [1, 2, 3]);
    net.tick(5);
    assert_eq!(voters(&mut net, 1), [1, 2, 3, 4], "the learner was promoted");
    net.tick(5);
    assert_eq!(voters(&mut net, id), [1, 2, 3, 4]);
    assert_eq!(net.commands(id), net.commands(1));
    net.isolate(1);
    net.tick(100);
    assert_eq!(net.leaders().len(), 1, "three of four elect a leader: {:?}", net.leaders());
}

#[test]
fn dissertation_4_2_1_an_unreachable_new_server_is_not_promoted_and_delays_nothing() {
    let mut net = net_with_leader(3, Config::production());
    change(&mut net, &add(9)).unwrap();
    net.propose(1, "x");
    net.tick(100);
    assert_eq!(net.leaders(), [(1, 1)]);
    assert_eq!(net.commands(2), ["first", "x"]);
    assert!(net.core(1).membership().is_learner(9), "the new server may still join");
    let refused = change(&mut net, &Change::Promote { id: 9 });
    assert_eq!(refused, Err(Refused::NotCaughtUp(9)));
    let ids = [1, 9].into();
    assert_eq!(change(&mut net, &Change::Voters { ids }), Err(Refused::NotCaughtUp(9)));
    change(&mut net, &Change::Remove { id: 9 }).unwrap();
    net.tick(5);
    assert!(!net.core(1).membership().contains(9));
}

#[test]
fn a_learner_is_in_no_quorum_and_does_not_campaign() {
    let mut net = net_with_leader(3, Config::production());
    let id = net.join();
    change(&mut net, &Change::AddLearner { id, member: Member::default(), promote: false })
        .unwrap();
    net.tick(10);
    net.cut = vec![(2, 1), (3, 1)];
    let entry = net.propose(1, "x");
    net.settle();
    assert!(net.core(1).commit() < entry.index, "the leader and a learner are no majority");
    assert_eq!(net.core(id).last_id(), entry, "the learner has the entry");
    net.isolate(id);
    net.tick(300);
    assert_eq!(net.core(id).role(), RoleName::Follower);
    net.core(id).campaign();
    assert_eq!(net.core(id).role(), RoleName::Follower);
}

#[test]
fn dissertation_4_2_2_a_leader_that_removes_itself_does_not_count_itself_and_then_steps_down() {
    let mut net = net_with_leader(3, Config::production());
    net.cut = vec![(3, 1), (1, 3)];
    let entry = change(&mut net, &Change::Remove { id: 1 }).unwrap();
    net.settle();
    assert_eq!(net.core(1).role(), RoleName::Leader, "the node is still the leader");
    assert!(net.core(1).commit() < entry.index, "node 2 alone is no majority of 2, 3");
    net.heal();
    net.tick(10);
    assert_ne!(net.core(1).role(), RoleName::Leader);
    net.tick(100);
    let leaders = net.leaders();
    assert!(leaders.len() == 1 && leaders[0].0 != 1, "{leaders:?}");
    assert_eq!(voters(&mut net, 3), [2, 3]);
    net.tick(100);
    assert_eq!(net.leaders(), leaders, "the removed node causes no election");
    let (leader, _) = leaders[0];
    net.propose(leader, "y");
    net.tick(10);
    assert_eq!(net.commands(3), ["first", "y"]);
}

#[test]
fn dissertation_4_2_2_a_server_that_is_not_in_its_newest_configuration_still_campaigns() {
    // Neither of two nodes is the leader. Node 2 needs the vote of node 1, whose log is longer by
    // the entry that removes node 1. A random run found that no leader was ever elected again.
    let mut net = net_with_leader(2, Config::production());
    net.isolate(1);
    change(&mut net, &Change::Remove { id: 1 }).unwrap();
    net.settle();
    net.crash(1);
    assert_eq!(voters(&mut net, 1), [2]);
    net.heal();
    net.tick(200);
    assert_eq!(net.leaders().first().map(|(id, _)| *id), Some(2));
    assert_eq!(voters(&mut net, 2), [2]);
}

#[test]
fn dissertation_4_2_3_a_removed_server_does_not_disrupt_the_cluster() {
    for config in [Config::classic(), Config::production()] {
        let mut net = net_with_leader(4, config);
        net.isolate(4);
        change(&mut net, &Change::Remove { id: 4 }).unwrap();
        net.tick(5);
        net.heal();
        let leaders = net.leaders();
        net.tick(500);
        assert_eq!(
            net.leaders(),
            leaders,
            "the removed node was not notified and keeps campaigning"
        );
        assert_eq!(net.core(1).term(), leaders[0].1);
    }
}

#[test]
fn an_election_uses_a_later_term_than_a_removed_server() {
    // Lagging nodes may have adopted the removed server's term and voted for it. A candidate that
    // advances one term at a time would then be rejected repeatedly.
    let mut net = net_with_leader(4, Config::classic());
    net.isolate(4);
    change(&mut net, &Change::Remove { id: 4 }).unwrap();
    net.tick(5);
    let (leader, term) = net.leaders()[0];
    let others = (1..=3).filter(|id| *id != leader);
    for id in others.clone() {
        let vote = Body::Vote { last: EntryId::default(), transfer: false };
        net.core(id).step(message_from(4, id, term + 40, vote));
        assert_eq!(net.core(id).term(), term, "the removed node is ignored");
    }
    net.isolate(leader);
    net.tick(100);
    let newest = others.map(|id| net.core(id).term()).max();
    assert!(newest > Some(term + 40), "{newest:?} after {term}");
    assert!(net.leaders().iter().any(|(id, _)| *id != leader), "the election is won");
}

#[test]
fn dissertation_4_2_2_a_learner_unaware_of_its_promotion_leads_if_no_voter_can_win() {
    // Node 1 promoted node 4, which does not know that: a later leader, now gone, sent it a
    // different entry. Node 1 needs the vote of node 4, whose log is more up-to-date, and node 3
    // needs that of node 1. Seed 29508 of the simulator had no leader for a minute.
    for config in [Config::classic(), Config::production()] {
        let mut net = Net::new(4, config, 1);
        let learns = Membership::of_voters([1, 2, 3].into_iter().collect()).after(&add(4)).unwrap();
        let votes = learns.after(&Change::Promote { id: 4 }).unwrap();
        let promoted = Entry::new(2, 2, Payload::membership(&votes));
        let configuration =
            |index, of: &Membership| Configuration { index, membership: of.clone() };
        for (id, terms) in [(1, &[1][..]), (3, &[1]), (4, &[1, 3])] {
            let mut disk = memory(terms);
            disk.hard_state.commit = 1;
            disk.configurations = vec![configuration(0, &learns)];
            if id == 1 {
                disk.entries.push(promoted.clone());
                disk.configurations.push(configuration(2, &votes));
            }
            net.start(id, disk);
        }
        net.isolate(2);
        net.tick(200);
        let leaders = net.leaders();
        assert_eq!(leaders.len(), 1, "exactly one node must be elected");
        for command in ["x", "y"] {
            let (leader, _) = net.leaders()[0];
            net.propose(leader, command);
            net.tick(200);
        }
        assert_eq!(net.terms(1)[1], 3, "the promotion was replaced");
        assert!(net.commands(3).contains(&"x".to_owned()));
        let (leader, _) = net.leaders()[0];
        assert!(
            net.core(leader).membership().is_voter(leader),
            "the learner stepped down once it could"
        );
        assert_eq!(voters(&mut net, 1), [1, 2, 3, 4], "the learner eventually became a voter");
    }
}

#[test]
fn a_removed_server_is_informed_and_stops_campaigning() {
    for config in [Config::classic(), Config::production()] {
        let mut net = net_with_leader(4, config);
        change(&mut net, &Change::Remove { id: 4 }).unwrap();
        assert!(!net.core(4).is_removed());
        net.tick(20);
        assert!(net.core(4).is_removed());
        assert!(
            !net.core(1).followers().unwrap().contains_key(&4),
            "the removed node is no longer tracked"
        );
        let term = net.core(4).term();
        net.isolate(4);
        net.tick(300);
        assert_eq!((net.core(4).term(), net.core(4).role()), (term, RoleName::Follower));
        assert_eq!(net.core(4).leader(), None);
        assert!(net.wire.iter().all(|message| message.from != 4));
    }
}

#[test]
fn a_removed_server_is_in_no_quorum_and_is_dropped_if_it_does_not_respond() {
    let mut net = net_with_leader(4, Config::production());
    net.isolate(4);
    net.cut.extend([(1, 2), (2, 1)]);
    let removal = change(&mut net, &Change::Remove { id: 4 }).unwrap();
    net.tick(3);
    let leaving_state = net.core(1).followers().unwrap()[&4].leaving;
    assert_eq!(leaving_state.map(|leaving| leaving.index), Some(removal.index));
    assert!(net.core(1).commit() >= removal.index, "1 and 3 are a majority of 1, 2, 3");
    net.cut.extend([(1, 3), (3, 1)]);
    net.cut.retain(|link| *link != (1, 4) && *link != (4, 1));
    let entry = net.propose(1, "x");
    net.tick(3);
    assert!(net.core(1).commit() < entry.index, "node 4 has the entry");
    assert_eq!(net.core(4).last_id(), entry);
    net.heal();
    net.isolate(4);
    net.tick(130);
    let (leader, _) = net.leaders()[0];
    assert!(!net.core(leader).followers().unwrap().contains_key(&4), "tracking times out");
}

#[test]
fn a_new_leader_informs_a_server_that_the_old_one_removed() {
    let mut net = net_with_leader(4, Config::production());
    net.isolate(4);
    change(&mut net, &Change::Remove { id: 4 }).unwrap();
    net.collect(1);
    net.sync(1, 1);
    net.collect(1);
    // The entry reaches the followers, but they do not learn whether it is committed.
    for message in std::mem::take(&mut net.wire).into_iter().filter(|m| m.to != 4) {
        net.core(message.to).step(message);
    }
    net.heal();
    net.isolate(1);
    net.tick(100);
    assert_ne!(net.leaders().last().map(|(id, _)| *id), Some(1));
    assert!(net.core(4).is_removed());
}

#[test]
fn updating_an_address_changes_nothing_else() {
    let mut net = net_with_leader(3, Config::production());
    let member = Member::at("127.0.0.1:7003".parse().unwrap());
    let update = |id, member: &Member| Change::Update { id, member: member.clone() };
    change(&mut net, &update(3, &member)).unwrap();
    net.tick(5);
    for id in 1..=3 {
        assert_eq!(net.core(id).membership().members()[&3], member);
        assert_eq!(voters(&mut net, id), [1, 2, 3]);
    }
    let again = change(&mut net, &update(3, &member));
    assert_eq!(again, Err(Refused::Change(ChangeError::Nothing)));
    let unknown = change(&mut net, &update(9, &member));
    assert_eq!(unknown, Err(Refused::Change(ChangeError::Unknown(9))));
}

#[test]
fn section_6_a_joint_configuration_needs_both_majorities_and_ends_automatically() {
    let mut net = net_with_leader(3, Config::production());
    for _ in 0..2 {
        let id = net.join();
        change(&mut net, &Change::AddLearner { id, member: Member::default(), promote: false })
            .unwrap();
        net.tick(10);
    }
    net.cut = vec![(2, 1), (3, 1)];
    let ids = [3, 4, 5].into();
    let joint = change(&mut net, &Change::Voters { ids }).unwrap();
    net.settle();
    assert!(net.core(1).membership().is_joint());
    assert!(net.core(1).commit() < joint.index, "4 and 5 are a majority of the new ones only");
    assert_eq!(change(&mut net, &Change::Remove { id: 2 }), Err(Refused::ChangeUnderWay));
    net.heal();
    net.tick(20);
    assert_eq!(voters(&mut net, 3), [3, 4, 5], "the new voters must not include the old leader");
    assert!(!net.core(3).membership().is_joint());
    net.tick(100);
    let leaders = net.leaders();
    assert!(leaders.len() == 1 && leaders[0].0 >= 3, "{leaders:?}");
    net.propose(leaders[0].0, "end");
    net.tick(10);
    assert_eq!(net.commands(5), ["first", "end"]);
}

#[test]
fn section_6_a_new_leader_completes_the_joint_change_of_its_predecessor() {
    let mut net = net_with_leader(3, Config::production());
    let ids = [2, 3].into();
    change(&mut net, &Change::Voters { ids }).unwrap();
    net.collect(1);
    net.sync(1, 1);
    net.collect(1);
    // The joint entry reaches the others; no answer reaches the leader.
    for message in std::mem::take(&mut net.wire) {
        net.core(message.to).step(message);
    }
    net.isolate(1);
    net.settle();
    assert!(net.core(2).membership().is_joint());
    net.tick(100);
    let leaders = net.leaders();
    assert!(leaders.len() == 1 && leaders[0].0 != 1, "{leaders:?}");
    net.tick(10);
    assert_eq!(voters(&mut net, 2), [2, 3]);
    assert_eq!(voters(&mut net, 3), [2, 3]);
    assert!(!net.core(3).membership().is_joint());
}

#[test]
fn section_7_installing_a_snapshot_installs_its_configuration() {
    let mut net = net_with_leader(3, Config::production());
    net.isolate(3);
    net.join();
    change(&mut net, &add(4)).unwrap();
    net.tick(10);
    assert_eq!(voters(&mut net, 1), [1, 2, 3, 4]);
    let applied = net.node(1).applied.last().map_or(0, Entry::index);
    net.node(1).log.0.borrow_mut().trim_prefix(applied + 1);
    net.node(1).disk.trim_prefix(applied + 1);
    net.heal();
    net.tick(20);
    assert_eq!(voters(&mut net, 3), [1, 2, 3, 4]);
    assert!(
        net.node(3).log.0.borrow().entries.is_empty(),
        "the node must catch up through a snapshot"
    );
    net.crash(3);
    assert_eq!(voters(&mut net, 3), [1, 2, 3, 4]);
}

#[test]
fn invalid_changes_and_changes_on_a_follower_are_refused() {
    let mut net = net_with_leader(3, Config::production());
    let refused = change(&mut net, &Change::Promote { id: 2 });
    assert_eq!(refused, Err(Refused::Change(ChangeError::NotALearner(2))));
    let follower = net.core(2).propose_membership(&Change::Remove { id: 3 });
    assert_eq!(follower, Err(Refused::NotLeader { leader: Some(1) }));
}

#[test]
fn a_configuration_that_cannot_be_read_stops_the_node() {
    let mut net = Net::new(3, Config::classic(), 1);
    let entries = vec![Entry::new(1, 1, &b"\x02garbage"[..])];
    let append = Body::Append { prev: EntryId::default(), entries, commit: 0 };
    net.core(2).step(message_from(1, 2, 1, append));
    let unknown = Violation::UnknownConfiguration { from: 1, index: 1 };
    assert_eq!(net.core(2).violation(), Some(unknown));
}

#[test]
fn stored_configurations_are_bounded_whatever_a_leader_sends() {
    let mut net = Net::new(3, Config::classic(), 1);
    let payload = Payload::membership(net.core(2).membership());
    let entries: Vec<_> = (1..=9).map(|index| Entry::new(index, 1, payload.clone())).collect();
    let append = |entries, commit| Body::Append { prev: EntryId::default(), entries, commit };
    net.core(2).step(message_from(1, 2, 1, append(entries.clone(), 0)));
    assert_eq!(net.core(2).last_id(), EntryId::new(2, 1), "a correct leader has one of them");
    net.core(2).step(message_from(1, 2, 1, append(entries, 8)));
    assert_eq!(net.core(2).last_id(), EntryId::new(9, 1));
    assert!(net.core(2).configurations().len() <= 3);
}

/// Peers that know the removal to be committed refuse this node, so they must not wait for its log.
#[test]
fn a_node_reports_no_entries_after_its_uncommitted_removal() {
    let mut net = net_with_leader(3, Config::production());
    change(&mut net, &Change::Remove { id: 1 }).unwrap();
    let mut last = net.core(1).last_id();
    while net.core(1).membership().contains(1) {
        for from in [2, 3] {
            let reply = Body::AppendReply(AppendReply::Accepted { matched: last.index });
            net.settle_one(1);
            net.core(1).step(message_from(from, 1, last.term, reply));
        }
        assert!(net.core(1).last_id().index > last.index, "the joint configuration is committed");
        last = net.core(1).last_id();
    }
    let later = net.propose(1, "after the removal");
    assert!(later.index > last.index);
    let request = crate::core::PeerState { wants_reply: true, ..Default::default() };
    net.core(1).on_peer_state(2, request);
    let states = net.core(1).take_peer_states();
    assert_eq!(states.iter().map(|(to, state)| (*to, state.last)).collect::<Vec<_>>(), [(2, last)]);
}

#[test]
fn a_joining_node_is_not_removed_by_the_configurations_before_its_addition() {
    let mut net = net_with_leader(3, Config::production());
    let id = net.join();
    let mut install = |index, ids: &[NodeId]| {
        let membership = Membership::of_voters(ids.iter().copied().collect());
        net.core(id).install_snapshot(
            1,
            EntryId::new(index, 1),
            Configuration { index, membership },
        );
        net.core(id).is_removed()
    };
    assert!(!install(5, &[1, 2, 3]));
    assert!(!install(6, &[1, 2, 3, id]));
    assert!(install(7, &[1, 2, 3]));
}

#[test]
fn a_snapshot_that_names_no_members_leaves_the_founders() {
    let mut net = net_with_leader(3, Config::production());
    net.core(3).install_snapshot(1, EntryId::new(9, 1), Configuration::default());
    assert_eq!(voters(&mut net, 3), [1, 2, 3]);
}

#[test]
fn a_removed_node_stays_removed_when_it_receives_a_later_configuration() {
    let mut net = net_with_leader(4, Config::production());
    change(&mut net, &Change::Remove { id: 4 }).unwrap();
    net.tick(20);
    assert!(net.core(4).is_removed());
    let prev = net.core(4).last_id();
    let later = Membership::of_voters([2, 3].into_iter().collect());
    let entries = vec![Entry::new(prev.index + 1, prev.term, Payload::membership(&later))];
    let append = Body::Append { prev, entries, commit: prev.index };
    net.core(4).step(message_from(1, 4, prev.term, append));
    net.settle_one(4);
    assert_eq!(net.core(4).configurations().len(), 2);
    assert!(net.core(4).is_removed());
    assert!(net.core(4).ready().save.is_none(), "the removal is written only once");
}
