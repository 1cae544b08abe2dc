//! The control of the simulations: plain raft-rs on `MemStorage`, without faults.
//!
//! raft-rs itself can stall after a membership change. A stalled simulation therefore copies its logs
//! here, and fails if these nodes catch up.

use std::collections::BTreeMap;

use hardlog::fs::sim::{Rng, SimFs};
use hardlog_raft_rs::raft::{
    Config, INVALID_ID, RawNode, SnapshotStatus, StateRole, Storage,
    eraftpb::{ConfChange, ConfChangeV2, Entry, EntryType, Message, MessageType, Snapshot},
    storage::MemStorage,
};

use crate::fixtures::{all_entries, decode, logger, open};

const TICK_COUNT: usize = 3000;

type Server = RawNode<MemStorage>;

/// Whether a leader is elected on copies of these logs, and all of its members apply its entries.
pub(crate) fn catches_up(disks: &BTreeMap<u64, SimFs>, config: &Config, rng: &mut Rng) -> bool {
    let start = |(&id, disk)| (id, start(Config { id, ..config.clone() }, disk));
    let mut nodes: BTreeMap<_, _> = disks.iter().map(start).collect();
    let timeouts = config.min_election_tick()..config.max_election_tick();
    let mut next_timeouts = BTreeMap::new();
    let mut wire = Vec::new();
    (0..TICK_COUNT).any(|_| {
        for (id, node) in &mut nodes {
            // raft-rs's own generator has no seed.
            let timeout = next_timeouts.entry(*id).or_insert(timeouts.start);
            if node.raft.election_elapsed == 0 {
                *timeout = timeouts.start + rng.below(timeouts.len());
            }
            node.raft.set_randomized_election_timeout(*timeout);
            process(node, &mut wire);
            node.tick();
            process(node, &mut wire);
        }
        for message in std::mem::take(&mut wire) {
            let Message { from, to, .. } = message;
            if message.get_msg_type() == MessageType::MsgSnapshot {
                nodes.get_mut(&from).unwrap().report_snapshot(to, SnapshotStatus::Finish);
            }
            let node = nodes.get_mut(&to).unwrap();
            // raft-rs rejects the responses of nodes that are no longer members.
            let _ = node.step(message);
            process(node, &mut wire);
        }
        nodes.values().any(|leader| {
            let goal = leader.raft.raft_log.last_index();
            let mut members = leader.raft.prs().iter();
            leader.raft.state == StateRole::Leader
                && members.all(|(id, _)| nodes[id].raft.raft_log.applied >= goal)
        })
    })
}

/// Starts a node whose state machine is at the index of the stored membership.
fn start(config: Config, disk: &SimFs) -> Server {
    let stored = open(&disk.kill_image());
    let (changed_at, members) = stored.conf_state().unwrap();
    let applied = changed_at.max(stored.first_index().unwrap() - 1);
    let memory = MemStorage::new();
    if applied > 0 {
        let mut snapshot = Snapshot::default();
        snapshot.mut_metadata().index = applied;
        snapshot.mut_metadata().term = stored.term(applied).unwrap();
        memory.wl().apply_snapshot(snapshot).unwrap();
    }
    let mut entries = all_entries(&stored);
    entries.retain(|entry| entry.index > applied);
    memory.wl().append(&entries).unwrap();
    memory.wl().set_conf_state(members);
    memory.wl().set_hardstate(stored.initial_state().unwrap().hard_state);
    let node = RawNode::new(&Config { applied, ..config }, memory.clone(), &logger()).unwrap();
    // No node restarts, so from now on this index only tells `MemStorage` where its snapshot is.
    memory.wl().mut_hard_state().commit = applied;
    node
}

fn process(node: &mut Server, wire: &mut Vec<Message>) {
    while node.has_ready() {
        let mut ready = node.ready();
        if !ready.snapshot().is_empty() {
            node.store().wl().apply_snapshot(ready.snapshot().clone()).unwrap();
        }
        node.store().wl().append(ready.entries()).unwrap();
        wire.extend(ready.take_messages());
        wire.extend(ready.take_persisted_messages());
        let mut committed = ready.take_committed_entries();
        let mut light = node.advance_append(ready);
        wire.extend(light.take_messages());
        committed.extend(light.take_committed_entries());
        committed.iter().for_each(|entry| apply(node, entry));
        if node.raft.state == StateRole::Leader && !node.raft.promotable() {
            let term = node.raft.term;
            node.raft.become_follower(term, INVALID_ID);
        }
        node.advance_apply();
    }
}

fn apply(node: &mut Server, entry: &Entry) {
    let changed = match entry.get_entry_type() {
        EntryType::EntryNormal => None,
        EntryType::EntryConfChange => {
            node.apply_conf_change(&decode::<ConfChange>(&entry.data)).ok()
        }
        EntryType::EntryConfChangeV2 => {
            node.apply_conf_change(&decode::<ConfChangeV2>(&entry.data)).ok()
        }
    };
    if let Some(members) = changed {
        node.store().wl().set_conf_state(members);
    }
    node.store().wl().mut_hard_state().commit = entry.index;
}
