//! One node of the simulation: the README's event loop around a state machine that hashes its
//! entries.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    io::{Read, Write},
    sync::mpsc::{self, Receiver, Sender},
};

use hardlog::fs::sim::{Rng, SimFs};
use hardlog_raft_rs::{
    Error, Node,
    raft::{
        Config, INVALID_ID, RawNode, ReadState, Ready, StateRole,
        eraftpb::{ConfChange, ConfChangeV2, ConfState, Entry, EntryType, Message},
    },
};

use crate::fixtures::{decode, logger, try_open};

/// What a node has done since the simulation last looked.
#[derive(Default)]
pub(super) struct Output {
    pub(super) messages: Vec<Message>,
    /// The index of each applied entry, and the hash of all entries up to it.
    pub(super) applied: Vec<(u64, u64)>,
    pub(super) reads: Vec<ReadState>,
    /// The result of each applied membership change.
    pub(super) memberships: Vec<ConfState>,
}

/// How the application drives its node.
#[derive(Clone, Copy)]
pub(super) struct Driver {
    /// Whether the node is driven as a `RawNode`, which bypasses the adapter's recovery.
    pub(super) is_plain: bool,
    /// Whether Readies are saved with `save_async`, and become durable in [`Server::sync`].
    pub(super) is_async: bool,
}

pub(super) struct Server {
    pub(super) node: Node,
    driver: Driver,
    /// The numbers of the Readies that have become durable, with their persisted messages.
    persisted: Receiver<(u64, Vec<Message>)>,
    persisted_sender: Sender<(u64, Vec<Message>)>,
    election_timeout: usize,
    pub(super) applied: u64,
    hash: u64,
}

impl Server {
    pub(super) fn start(disk: &SimFs, config: &Config, driver: Driver) -> Result<Self, Error> {
        let storage = try_open(disk)?;
        let (applied, hash) = restore(&storage)?;
        let config = Config { applied, ..config.clone() };
        let node = Node::new(&config, storage, &logger());
        let node = node.map_err(|error| std::io::Error::other(error.to_string()))?;
        let (persisted_sender, persisted) = mpsc::channel();
        let election_timeout = config.min_election_tick();
        Ok(Self { node, driver, persisted, persisted_sender, election_timeout, applied, hash })
    }

    pub(super) fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    pub(super) fn is_recovering(&self) -> bool {
        !self.driver.is_plain && self.node.recovery().is_some()
    }

    /// Draws the election timeout from `rng`, because raft-rs's own generator has no seed.
    pub(super) fn tick(&mut self, config: &Config, rng: &mut Rng) {
        let range = config.min_election_tick()..config.max_election_tick();
        if self.node.raft.election_elapsed == 0 {
            self.election_timeout = range.start + rng.below(range.len());
        }
        self.node.raft.set_randomized_election_timeout(self.election_timeout);
        match self.driver.is_plain {
            true => RawNode::tick(&mut self.node),
            false => self.node.tick(),
        };
    }

    pub(super) fn step(&mut self, message: Message) {
        // raft-rs rejects the responses of nodes that are no longer members.
        let _ = match self.driver.is_plain {
            true => RawNode::step(&mut self.node, message),
            false => self.node.step(message),
        };
    }

    /// Completes the asynchronous saves.
    pub(super) fn sync(&mut self) -> Result<(), Error> {
        if self.driver.is_async {
            self.node.store().log().sync()?;
        }
        Ok(())
    }

    /// Handles every Ready.
    pub(super) fn process(&mut self, output: &mut Output) -> Result<(), Error> {
        self.take_persisted(output);
        while self.node.has_ready() {
            let mut ready = self.node.ready();
            output.reads.extend(ready.take_read_states());
            let has_snapshot = !ready.snapshot().is_empty();
            let committed = match self.driver.is_async {
                true => self.save_async(ready, output)?,
                false => self.save(ready, output)?,
            };
            if has_snapshot {
                // raft-rs requires a snapshot to be durable before it is applied.
                self.sync()?;
                (self.applied, self.hash) = restore(self.node.store())?;
            }
            self.take_persisted(output);
            self.apply(committed, output)?;
            // raft-rs leaves it to the application to depose a leader that is no longer a voter.
            if self.is_leader() && !self.node.raft.promotable() {
                let term = self.node.raft.term;
                self.node.raft.become_follower(term, INVALID_ID);
            }
            self.node.advance_apply();
        }
        if self.node.store().snapshot_wanted().is_some_and(|index| self.applied >= index) {
            self.snapshot(0)?;
        }
        Ok(())
    }

    /// Saves a Ready, and returns the committed entries.
    fn save(&mut self, mut ready: Ready, output: &mut Output) -> Result<Vec<Entry>, Error> {
        output.messages.extend(ready.take_messages());
        self.node.mut_store().save(&ready)?;
        output.messages.extend(ready.take_persisted_messages());
        let mut committed = ready.take_committed_entries();
        let mut light = self.node.advance_append(ready);
        self.node.mut_store().save_light(&light)?;
        output.messages.extend(light.take_messages());
        committed.extend(light.take_committed_entries());
        Ok(committed)
    }

    /// Starts to save a Ready, and returns the committed entries.
    fn save_async(&mut self, mut ready: Ready, output: &mut Output) -> Result<Vec<Entry>, Error> {
        output.messages.extend(ready.take_messages());
        let messages = ready.take_persisted_messages();
        let sender = self.persisted_sender.clone();
        self.node.mut_store().save_async(&ready, move |result| {
            // The sync that failed also returns the error, which stops the node.
            if let Ok(number) = result {
                drop(sender.send((number, messages)));
            }
        })?;
        let committed = ready.take_committed_entries();
        self.node.advance_append_async(ready);
        Ok(committed)
    }

    fn take_persisted(&mut self, output: &mut Output) {
        for (number, messages) in self.persisted.try_iter() {
            self.node.on_persist_ready(number);
            output.messages.extend(messages);
        }
    }

    fn apply(&mut self, entries: Vec<Entry>, output: &mut Output) -> Result<(), Error> {
        for entry in entries {
            let changed = match entry.get_entry_type() {
                EntryType::EntryNormal => None,
                _ if entry.index <= self.node.store().conf_state()?.0 => None,
                EntryType::EntryConfChange => {
                    Some(self.node.apply_conf_change(&decode::<ConfChange>(&entry.data)))
                }
                EntryType::EntryConfChangeV2 => {
                    Some(self.node.apply_conf_change(&decode::<ConfChangeV2>(&entry.data)))
                }
            };
            // Every node rejects an invalid change, such as the removal of the last voter.
            if let Some(Ok(members)) = changed {
                self.node.mut_store().save_conf_state(entry.index, &members)?;
                output.memberships.push(members);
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
