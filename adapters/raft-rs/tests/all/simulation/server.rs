//! One node of the simulation: an event loop around a state machine that hashes its entries.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    io::{self, Read, Write},
    ops::{Deref, DerefMut},
    sync::mpsc::{self, Receiver, Sender},
    time::Duration,
};

use hardlog::fs::{
    Fs,
    sim::{Rng, SimFs},
};
use hardlog_raft_rs::{
    LogStorage, Node, RecoveryStatus, can_campaign,
    raft::{
        Config, INVALID_ID, RawNode, ReadState, Ready, StateRole,
        eraftpb::{ConfChange, ConfChangeV2, ConfState, Entry, EntryType, Message, MessageType},
    },
};

use super::outages::end_shortage;
use crate::{
    counter::program::{self, Result, Service},
    fixtures::{decode, is_shortage, logger, try_open},
};

const RETRY_COUNT_MAX: u64 = 10;

/// What a node has done since the simulation last looked.
#[derive(Default)]
pub(super) struct Output {
    pub(super) messages: Vec<Message>,
    /// The index of each applied entry, and the hash of all entries up to it.
    pub(super) applied: Vec<(u64, u64)>,
    pub(super) reads: Vec<ReadState>,
    /// The result of each applied membership change.
    pub(super) memberships: Vec<ConfState>,
    /// The writes that were repeated after a shortage.
    pub(super) retry_count: u64,
}

/// How the application drives its node.
#[derive(Clone, Copy)]
pub(super) struct Driver {
    /// Whether the node is a `RawNode`, and not a `Node`.
    pub(super) is_plain: bool,
    /// Whether Readies are saved with `save_async`, and become durable in [`Server::sync`].
    pub(super) is_async: bool,
    /// Whether a `Node` runs the loop of `examples/counter.rs`, whose state machine sees only
    /// commands.
    pub(super) is_example: bool,
}

#[expect(clippy::large_enum_variant, reason = "a cluster has only five nodes")]
pub(super) enum Raft {
    Node(Node),
    Plain(RawNode<LogStorage>),
}

impl Deref for Raft {
    type Target = RawNode<LogStorage>;

    fn deref(&self) -> &Self::Target {
        match self {
            Self::Node(node) => node,
            Self::Plain(node) => node,
        }
    }
}

impl DerefMut for Raft {
    fn deref_mut(&mut self) -> &mut Self::Target {
        match self {
            Self::Node(node) => node,
            Self::Plain(node) => node,
        }
    }
}

/// The replicated state.
#[derive(Default)]
struct State {
    hash: u64,
    /// The total length of the commands. A snapshot is as large, and soon exceeds a segment.
    len: usize,
}

impl State {
    fn apply(&mut self, entry: &Entry) {
        let mut hasher = DefaultHasher::new();
        (self.hash, entry.index, entry.term, &entry.data[..]).hash(&mut hasher);
        self.hash = hasher.finish();
        self.len += entry.data.len();
    }

    fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.hash.to_le_bytes())?;
        out.write_all(&vec![0; self.len])
    }

    fn read_from(input: &mut dyn Read) -> io::Result<Self> {
        let mut hash = [0; 8];
        input.read_exact(&mut hash)?;
        Ok(Self { hash: u64::from_le_bytes(hash), len: input.read_to_end(&mut Vec::new())? })
    }
}

/// The service of the example's loop.
struct Example<'a> {
    state: &'a mut State,
    output: &'a mut Output,
    disk: &'a SimFs,
}

impl Service for Example<'_> {
    fn send(&mut self, messages: Vec<Message>) {
        self.output.messages.extend(messages);
    }

    fn apply(&mut self, entry: &Entry) {
        self.state.apply(entry);
        self.output.applied.push((entry.index, self.state.hash));
    }

    fn save(&self, snapshot: &mut dyn Write) -> Result {
        Ok(self.state.write_to(snapshot)?)
    }

    fn load(&mut self, snapshot: &mut dyn Read) -> Result {
        *self.state = State::read_from(snapshot)?;
        Ok(())
    }

    fn wait_for_space(&mut self) {
        // A log that is already full keeps reporting that, so a power cut must end the loop here.
        assert!(self.disk.free_space().is_ok(), "the power is off");
        assert!(self.output.retry_count < RETRY_COUNT_MAX, "the write fails despite free space");
        self.output.retry_count += 1;
        if self.output.retry_count > 1 {
            end_shortage(self.disk);
        }
    }
}

pub(super) struct Server {
    pub(super) node: Raft,
    driver: Driver,
    disk: SimFs,
    /// The numbers of the Readies that have become durable, with their persisted messages.
    persisted: Receiver<(u64, Vec<Message>)>,
    persisted_sender: Sender<(u64, Vec<Message>)>,
    election_timeout: usize,
    pub(super) applied: u64,
    state: State,
}

impl Server {
    pub(super) fn start(disk: &SimFs, config: &Config, driver: Driver) -> Result<Self> {
        let storage = try_open(disk)?;
        let (applied, state) = restore(&storage)?;
        let config = Config { applied, ..config.clone() };
        let node = match driver.is_plain {
            true => Raft::Plain(RawNode::new(&config, storage, &logger())?),
            false => Raft::Node(Node::new(&config, storage, &logger())?),
        };
        let (persisted_sender, persisted) = mpsc::channel();
        let election_timeout = config.min_election_tick();
        let disk = disk.clone();
        Ok(Self {
            node,
            driver,
            disk,
            persisted,
            persisted_sender,
            election_timeout,
            applied,
            state,
        })
    }

    pub(super) fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    pub(super) fn recovery(&self) -> Option<RecoveryStatus<u64>> {
        let Raft::Node(node) = &self.node else { return None };
        node.recovery()
    }

    pub(super) fn set_grace_period(&mut self, period: Option<Duration>) {
        if let Raft::Node(node) = &mut self.node {
            node.set_grace_period(period);
        }
    }

    /// Draws the election timeout from `rng`, because raft-rs's own generator has no seed.
    pub(super) fn tick(&mut self, config: &Config, rng: &mut Rng) {
        let range = config.min_election_tick()..config.max_election_tick();
        if self.node.raft.election_elapsed == 0 {
            self.election_timeout = range.start + rng.below(range.len());
        }
        self.node.raft.set_randomized_election_timeout(self.election_timeout);
        match &mut self.node {
            Raft::Node(node) => node.tick(),
            Raft::Plain(node) => can_campaign(node) && node.tick(),
        };
    }

    pub(super) fn step(&mut self, message: Message) {
        let starts_election = message.get_msg_type() == MessageType::MsgTimeoutNow;
        // raft-rs rejects the responses of nodes that are no longer members.
        let _ = match &mut self.node {
            Raft::Node(node) => node.step(message),
            Raft::Plain(node) if starts_election && !can_campaign(node) => Ok(()),
            Raft::Plain(node) => node.step(message),
        };
    }

    /// Completes the asynchronous saves.
    pub(super) fn sync(&mut self) -> Result {
        if self.driver.is_async {
            self.node.store().log().sync()?;
        }
        Ok(())
    }

    /// Handles every Ready.
    pub(super) fn process(&mut self, output: &mut Output) -> Result {
        if let Raft::Node(node) = &mut self.node
            && self.driver.is_example
        {
            let mut service = Example { state: &mut self.state, output, disk: &self.disk };
            program::process(node, &mut service)?;
            self.applied = node.raft.raft_log.applied;
            let result = program::take_snapshot_if_due(node, &service);
            output.applied.push((self.applied, self.state.hash));
            return result.or_else(|error| if is_shortage(&*error) { Ok(()) } else { Err(error) });
        }
        self.take_persisted(output);
        while self.node.has_ready() {
            let mut ready = match &mut self.node {
                Raft::Node(node) => node.ready(),
                Raft::Plain(node) => node.ready(),
            };
            output.reads.extend(ready.take_read_states());
            let has_snapshot = !ready.snapshot().is_empty();
            let committed = match self.driver.is_async {
                true => self.save_async(ready, output)?,
                false => self.save(ready, output)?,
            };
            if has_snapshot {
                // raft-rs requires a snapshot to be durable before it is applied.
                self.sync()?;
                (self.applied, self.state) = restore(self.node.store())?;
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

    /// Sends what may precede the save of a Ready, and returns the other messages. Without `Node`,
    /// all must wait, because a sole voter must not send before its term is durable.
    fn send_early(&self, ready: &mut Ready, output: &mut Output) -> Vec<Message> {
        let mut messages = ready.take_messages();
        if !self.driver.is_plain {
            output.messages.append(&mut messages);
        }
        messages.extend(ready.take_persisted_messages());
        messages
    }

    /// Saves a Ready, and returns the committed entries.
    fn save(&mut self, mut ready: Ready, output: &mut Output) -> Result<Vec<Entry>> {
        let messages = self.send_early(&mut ready, output);
        self.node.mut_store().save(&ready)?;
        output.messages.extend(messages);
        let mut committed = ready.take_committed_entries();
        let mut light = self.node.advance_append(ready);
        self.node.mut_store().save_light(&light)?;
        output.messages.extend(light.take_messages());
        committed.extend(light.take_committed_entries());
        Ok(committed)
    }

    /// Starts to save a Ready, and returns the committed entries.
    fn save_async(&mut self, mut ready: Ready, output: &mut Output) -> Result<Vec<Entry>> {
        let messages = self.send_early(&mut ready, output);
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

    fn apply(&mut self, entries: Vec<Entry>, output: &mut Output) -> Result {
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
            let is_command =
                entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty();
            if is_command || !self.driver.is_example {
                self.state.apply(&entry);
            }
            self.applied = entry.index;
            output.applied.push((self.applied, self.state.hash));
        }
        Ok(())
    }

    /// Takes a snapshot, and compacts all but the last `keep` applied entries.
    pub(super) fn snapshot(&mut self, keep: u64) -> Result {
        let storage = self.node.mut_store();
        let (changed_at, members) = storage.conf_state()?;
        if self.applied < changed_at.max(1) {
            return Ok(());
        }
        let mut file = storage.begin_snapshot(self.applied, &members)?;
        self.state.write_to(&mut file)?;
        storage.mark_snapshot(file.commit()?)?;
        storage.compact(self.applied.saturating_sub(keep))?;
        Ok(())
    }
}

/// Returns the index and the state of the marked snapshot.
fn restore(storage: &LogStorage) -> Result<(u64, State)> {
    let Some((meta, mut file)) = storage.restore()? else { return Ok((0, State::default())) };
    Ok((meta.index, State::read_from(&mut file)?))
}
