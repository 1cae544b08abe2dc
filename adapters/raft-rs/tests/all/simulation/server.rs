//! One node of the simulation: the README's event loop around a state machine that hashes its
//! entries.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    io::{Read, Write},
};

use hardlog::fs::sim::SimFs;
use hardlog_raft_rs::{
    Error, Node,
    raft::{
        Config, INVALID_ID, RawNode, ReadState, StateRole,
        eraftpb::{ConfChange, Entry, EntryType, Message},
    },
};
use protobuf::Message as _;

use crate::fixtures::{logger, try_open};

/// What a node has done since the simulation last looked.
#[derive(Default)]
pub(super) struct Output {
    pub(super) messages: Vec<Message>,
    /// The index of each applied entry, and the hash of all entries up to it.
    pub(super) applied: Vec<(u64, u64)>,
    pub(super) reads: Vec<ReadState>,
}

pub(super) struct Server {
    pub(super) node: Node,
    /// Whether the node is driven as a `RawNode`, which bypasses the adapter's recovery.
    is_plain: bool,
    pub(super) applied: u64,
    hash: u64,
}

impl Server {
    pub(super) fn start(disk: &SimFs, config: &Config, is_plain: bool) -> Result<Self, Error> {
        let storage = try_open(disk)?;
        let (applied, hash) = restore(&storage)?;
        let config = Config { applied, ..config.clone() };
        let node = Node::new(&config, storage, &logger());
        let node = node.map_err(|error| std::io::Error::other(error.to_string()))?;
        Ok(Self { node, is_plain, applied, hash })
    }

    pub(super) fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    pub(super) fn is_recovering(&self) -> bool {
        !self.is_plain && self.node.recovery().is_some()
    }

    pub(super) fn tick(&mut self) {
        match self.is_plain {
            true => RawNode::tick(&mut self.node),
            false => self.node.tick(),
        };
    }

    pub(super) fn step(&mut self, message: Message) {
        // raft-rs rejects the responses of nodes that are no longer members.
        let _ = match self.is_plain {
            true => RawNode::step(&mut self.node, message),
            false => self.node.step(message),
        };
    }

    /// Handles every Ready.
    pub(super) fn process(&mut self, output: &mut Output) -> Result<(), Error> {
        while self.node.has_ready() {
            let mut ready = self.node.ready();
            output.messages.extend(ready.take_messages());
            output.reads.extend(ready.take_read_states());
            self.node.mut_store().save(&ready)?;
            output.messages.extend(ready.take_persisted_messages());
            if !ready.snapshot().is_empty() {
                (self.applied, self.hash) = restore(self.node.store())?;
            }
            self.apply(ready.take_committed_entries(), output)?;
            let mut light = self.node.advance(ready);
            self.node.mut_store().save_light(&light)?;
            output.messages.extend(light.take_messages());
            self.apply(light.take_committed_entries(), output)?;
            self.node.advance_apply();
            // raft-rs leaves it to the application to depose a leader that is no longer a voter.
            if self.is_leader() && !self.node.raft.promotable() {
                let term = self.node.raft.term;
                self.node.raft.become_follower(term, INVALID_ID);
            }
        }
        if self.node.store().snapshot_wanted().is_some_and(|index| self.applied >= index) {
            self.snapshot(0)?;
        }
        Ok(())
    }

    fn apply(&mut self, entries: Vec<Entry>, output: &mut Output) -> Result<(), Error> {
        for entry in entries {
            let is_change = entry.get_entry_type() == EntryType::EntryConfChange;
            if is_change && entry.index > self.node.store().conf_state()?.0 {
                let mut change = ConfChange::default();
                change.merge_from_bytes(&entry.data).unwrap();
                // Every node rejects the removal of the last voter.
                if let Ok(members) = self.node.apply_conf_change(&change) {
                    self.node.mut_store().save_conf_state(entry.index, &members)?;
                }
            }
            let mut hasher = DefaultHasher::new();
            (self.hash, entry.term, &entry.data[..]).hash(&mut hasher);
            self.hash = hasher.finish();
            self.applied = entry.index;
            output.applied.push((self.applied, self.hash));
        }
        Ok(())
    }

    /// Takes a snapshot, and compacts all but the last `keep` applied entries.
    pub(super) fn snapshot(&mut self, keep: u64) -> Result<(), Error> {
        let storage = self.node.mut_store();
        let (changed_at, members) = storage.conf_state()?;
        if self.applied < changed_at.max(1) {
            return Ok(());
        }
        let mut file = storage.begin_snapshot(self.applied, &members)?;
        file.write_all(&self.hash.to_le_bytes())?;
        storage.mark_snapshot(file.commit()?)?;
        storage.compact(self.applied.saturating_sub(keep))?;
        Ok(())
    }
}

/// Returns the index and the hash in the marked snapshot.
fn restore(storage: &hardlog_raft_rs::LogStorage) -> Result<(u64, u64), Error> {
    let Some((meta, mut file)) = storage.restore()? else { return Ok((0, 0)) };
    let mut hash = [0; 8];
    file.read_exact(&mut hash)?;
    Ok((meta.index, u64::from_le_bytes(hash)))
}
