//! A crash that loses only unsynced writes leaves a node as safe and as available as it would be on
//! a store that syncs each Ready.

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

use crate::fixtures::{all_entries, decode, entry, logger, open, voters, with_data};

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
