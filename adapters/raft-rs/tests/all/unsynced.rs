//! A crash that loses only unsynced writes leaves a node as safe and as available as it would be on
//! a store that syncs each Ready. So do a slow disk and a state machine that lags.

use std::sync::mpsc;

use hardlog::fs::sim::{Call, Model, Rng, SimFs};
use hardlog_raft_rs::{
    Node,
    raft::{
        Config, StateRole,
        eraftpb::{ConfChange, ConfChangeType, ConfState, Entry, EntryType, Message, MessageType},
    },
};
use protobuf::Message as _;

use crate::fixtures::{all_entries, decode, entry, logger, open, snapshot, voters, with_data};

fn founded(members: &ConfState) -> SimFs {
    let disk = SimFs::new(1);
    open(&disk).bootstrap(members.clone()).unwrap();
    disk
}

fn start(id: u64, disk: &SimFs) -> Node {
    Node::new(&Config::new(id), open(disk), &logger()).unwrap()
}

/// What remains if a power cut loses every unsynced write.
fn synced_part(disk: &SimFs) -> SimFs {
    disk.crash_images(Model::Strict, 1, &mut Rng::new(1)).next().unwrap().fs
}

/// Saves and applies every Ready, and returns the messages.
fn process(node: &mut Node) -> Vec<Message> {
    let mut messages = Vec::new();
    while node.has_ready() {
        let mut ready = node.ready();
        messages.extend(ready.take_messages());
        node.mut_store().save(&ready).unwrap();
        messages.extend(ready.take_persisted_messages());
        let mut committed = ready.take_committed_entries();
        let mut light = node.advance_append(ready);
        node.mut_store().save_light(&light).unwrap();
        messages.extend(light.take_messages());
        committed.extend(light.take_committed_entries());
        committed.retain(|entry| entry.get_entry_type() == EntryType::EntryConfChange);
        for entry in committed {
            if entry.index > node.store().conf_state().unwrap().0 {
                let members = node.apply_conf_change(&decode::<ConfChange>(&entry.data)).unwrap();
                node.mut_store().save_conf_state(entry.index, &members).unwrap();
            }
        }
        node.advance_apply();
    }
    messages
}

/// Starts to save a Ready whose sync never finishes, and returns the messages that need not wait.
fn process_on_a_stalled_disk(node: &mut Node) -> Vec<Message> {
    let mut ready = node.ready();
    let messages = ready.take_messages();
    node.mut_store().save_async(&ready, drop).unwrap();
    node.advance_append_async(ready);
    messages
}

/// Ticks the leader and exchanges its messages with the peer, until neither has any news.
fn replicate(leader: &mut Node, peer: &mut Node, process_leader: fn(&mut Node) -> Vec<Message>) {
    const ROUND_COUNT: usize = 8;
    for _ in 0..ROUND_COUNT {
        leader.tick();
        process_leader(leader).into_iter().for_each(|message| peer.step(message).unwrap());
        // A leader rejects the responses of a peer that it has removed.
        process(peer).into_iter().for_each(|message| drop(leader.step(message)));
    }
}

fn change(kind: ConfChangeType, node_id: u64) -> ConfChange {
    let mut change = ConfChange { node_id, ..ConfChange::default() };
    change.set_change_type(kind);
    change
}

fn message_to_node_2(kind: MessageType, from: u64, term: u64) -> Message {
    let mut message = Message { from, to: 2, term, ..Message::default() };
    message.set_msg_type(kind);
    message
}

#[test]
fn a_sole_voter_sends_no_entries_of_a_term_that_it_could_use_again() {
    let simple = ConfState::from(([1], [2]));
    let joint = ConfState { voters_outgoing: vec![1], ..simple.clone() };
    for members in [simple, joint] {
        let disk = founded(&members);
        let mut learner = start(2, &founded(&members));
        let mut leader = start(1, &disk);
        leader.campaign().unwrap();
        leader.propose(vec![], b"lost".to_vec()).unwrap();
        replicate(&mut leader, &mut learner, process_on_a_stalled_disk);

        let mut leader = start(1, &synced_part(&disk));
        leader.campaign().unwrap();
        assert_eq!(leader.raft.term, 2, "the power cut undid the first election");
        leader.propose(vec![], b"committed".to_vec()).unwrap();
        replicate(&mut leader, &mut learner, process);
        assert_eq!(learner.raft.raft_log.committed, 3);
        assert_eq!(all_entries(learner.store()), all_entries(leader.store()));
    }
}

#[test]
fn a_node_does_not_wait_for_a_voter_whose_removal_it_has_applied() {
    let members = voters(&[1, 2]);
    let disk = founded(&members);
    let mut leader = start(1, &disk);
    let mut removed = start(2, &founded(&members));
    leader.campaign().unwrap();
    replicate(&mut leader, &mut removed, process);
    leader.propose_conf_change(vec![], change(ConfChangeType::RemoveNode, 2)).unwrap();
    replicate(&mut leader, &mut removed, process);
    assert_eq!(leader.store().conf_state().unwrap().1, voters(&[1]));

    let mut restarted = start(1, &synced_part(&disk));
    process(&mut restarted);
    restarted.campaign().unwrap();
    assert_eq!(restarted.raft.state, StateRole::Leader);
}

/// raft-rs relies on a node that holds a membership change knowing that the previous one is
/// committed. Otherwise its majority need not overlap that of the other nodes.
#[test]
fn a_partly_written_ready_does_not_leave_a_node_two_membership_changes_behind() {
    let add_voter = |index: u64, id| -> Entry {
        let mut entry = entry(index, 2);
        entry.set_entry_type(EntryType::EntryConfChange);
        entry.data = change(ConfChangeType::AddNode, id).write_to_bytes().unwrap().into();
        entry
    };
    let disk = founded(&voters(&[1, 2, 3]));
    let mut node = start(2, &disk);
    let large = "x".repeat(usize::try_from(node.store().log().batch_max()).unwrap() / 2);
    let mut append = message_to_node_2(MessageType::MsgAppend, 1, 2);
    append.index = 1;
    append.log_term = 1;
    append.commit = 5;
    append.entries =
        vec![add_voter(2, 4), add_voter(3, 5), with_data(4, 2, &large), with_data(5, 2, &large)]
            .into();
    node.step(append).unwrap();
    let (sender, images) = mpsc::channel();
    disk.on_step(move |disk, step| {
        if step.call == Call::Write {
            sender.send(disk.kill_image()).unwrap();
        }
    });
    let ready = node.ready();
    node.mut_store().write(&ready).unwrap();

    let mut restarts = images.try_iter().map(|image| start(2, &image));
    let mut node = restarts.find(|node| node.raft.raft_log.last_index() == 3).unwrap();
    process(&mut node);
    node.campaign().unwrap();
    process(&mut node);
    let term = node.raft.term;
    node.step(message_to_node_2(MessageType::MsgRequestVoteResponse, 3, term)).unwrap();
    assert_eq!(node.raft.state, StateRole::Candidate, "nodes 1, 4 and 5 may have a leader");
}

#[test]
fn a_node_campaigns_only_once_its_slow_save_has_finished() {
    for has_snapshot in [false, true] {
        let mut node = start(2, &founded(&voters(&[2])));
        let mut message = message_to_node_2(MessageType::MsgHeartbeat, 1, 5);
        if has_snapshot {
            message.set_msg_type(MessageType::MsgSnapshot);
            message.set_snapshot(snapshot(9, 5, &[1, 2], ""));
        } else {
            node.campaign().unwrap();
        }
        node.step(message).unwrap();
        process_on_a_stalled_disk(&mut node);
        for _ in 0..100 {
            node.tick();
        }
        node.campaign().unwrap();
        node.step(message_to_node_2(MessageType::MsgTimeoutNow, 1, 5)).unwrap();
        assert_eq!(node.raft.term, 5);

        node.on_persist_ready(1);
        node.advance_apply();
        for _ in 0..100 {
            node.tick();
        }
        assert!(node.raft.term > 5);
    }
}

#[test]
fn an_outdated_leader_learns_the_term_only_if_no_current_leader_appears() {
    for has_leader in [true, false] {
        let disk = founded(&ConfState::from(([1, 3, 4], [2])));
        open(&disk).log_mut().save_term(3).unwrap();
        let mut node = start(2, &disk);
        let mut is_told = false;
        for tick in 1..200 {
            node.step(message_to_node_2(MessageType::MsgHeartbeat, 1, 2)).unwrap();
            if has_leader && tick % 10 == 0 {
                node.step(message_to_node_2(MessageType::MsgHeartbeat, 3, 3)).unwrap();
            }
            node.tick();
            is_told |= process(&mut node).iter().any(|message| message.to == 1);
        }
        assert_eq!(is_told, !has_leader);
    }
}

#[test]
fn a_state_machine_that_skipped_a_replayed_change_does_not_restore_its_membership() {
    let disk = founded(&voters(&[1]));
    let mut node = start(1, &disk);
    node.campaign().unwrap();
    process(&mut node);
    node.propose_conf_change(vec![], change(ConfChangeType::AddNode, 2)).unwrap();
    node.propose(vec![], b"after".to_vec()).unwrap();
    let ready = node.ready();
    node.mut_store().save(&ready).unwrap();
    drop(node);
    // The state machine has applied the change, which the log has not recorded.
    for applied in [3, 4] {
        let mut storage = open(&disk.kill_image());
        storage.save_conf_state(applied, &voters(&[1, 2])).unwrap();
        assert_eq!(storage.conf_state().unwrap().1, voters(&[1, 2]));
    }
    open(&disk).save_conf_state(3, &voters(&[1, 2])).unwrap();
    for (first, applied) in [(2, 3), (2, 4), (5, 4)] {
        let mut storage = open(&disk);
        storage.compact(first).unwrap();
        storage.save_conf_state(applied, &voters(&[1])).unwrap();
        assert_eq!(storage.conf_state().unwrap(), (3, voters(&[1, 2])));
    }
}

#[test]
fn a_member_that_joins_a_log_without_the_founders_in_its_entries_learns_them() {
    // A migration and an import leave this state for a group that has never compacted.
    let disk = SimFs::new(1);
    open(&disk).save_conf_state(0, &voters(&[1])).unwrap();
    let mut leader = start(1, &disk);
    leader.campaign().unwrap();
    process(&mut leader);
    leader.propose_conf_change(vec![], change(ConfChangeType::AddNode, 2)).unwrap();
    let mut joiner = start(2, &SimFs::new(2));
    replicate(&mut leader, &mut joiner, process);
    assert!(!joiner.raft.promotable(), "the joiner takes itself for the only voter");

    let storage = leader.mut_store();
    assert!(storage.snapshot_wanted().is_some());
    let file = storage.begin_snapshot(2, &voters(&[1, 2])).unwrap();
    storage.mark_snapshot(file.commit().unwrap()).unwrap();
    replicate(&mut leader, &mut joiner, process);
    assert_eq!(joiner.store().conf_state().unwrap().1, voters(&[1, 2]));
}
