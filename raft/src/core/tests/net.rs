//! A cluster of cores in one thread: logs are vectors, disks have a watermark, the network is a
//! list of messages. Nothing happens unless a test makes it happen.

use std::{cell::RefCell, collections::BTreeMap, ops::Range, rc::Rc};

use bytes::Bytes;
use hardlog::{Entry, EntryId, HardState, Index, Term, types::FaultyEntry};

use crate::{
    config::Config,
    core::{
        Configuration, Core, Identity, Install, LogView, Lookup, Membership, RoleName,
        quorum::Voters,
    },
    durable::{DeferredReply, Durable},
    log_view::entry_bytes,
    message::{Body, Message, NodeId},
    payload::Payload,
    ready::{ReadReady, ReadToken, Save},
};

/// A log in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Memory {
    /// The id of the entry before the first.
    pub(super) prev: EntryId,
    pub(super) entries: Vec<Entry>,
    pub(super) hard_state: HardState,
    pub(super) configurations: Vec<Configuration>,
    /// Entries whose bytes are damaged.
    pub(super) faulty: Vec<Index>,
    /// The configuration as of `prev`. If it is empty, the initial configuration applies.
    pub(super) before: Configuration,
}

/// A shared log, which the core reads and the test writes.
#[derive(Clone, Debug, Default)]
pub(super) struct Shared(pub(super) Rc<RefCell<Memory>>);

impl Memory {
    fn offset(&self, index: Index) -> Option<usize> {
        Some(index.checked_sub(self.prev.index + 1)? as usize)
    }

    pub(super) fn last_id(&self) -> EntryId {
        self.entries.last().map_or(self.prev, |entry| entry.id)
    }

    /// The entries whose bytes are damaged.
    pub(super) fn faulty_entries(&self) -> Vec<FaultyEntry> {
        let found = self.faulty.iter().filter_map(|index| self.entries.get(self.offset(*index)?));
        let fault =
            |entry: &Entry| FaultyEntry::new(entry.id, Some(crc32fast::hash(&entry.payload)));
        found.map(fault).collect()
    }

    fn refill(&mut self, entries: &[Entry]) {
        for entry in entries {
            assert!(self.entries.contains(entry), "{entry:?} differs from the original entry");
            self.faulty.retain(|index| *index != entry.index());
        }
    }

    pub(super) fn apply(&mut self, save: &Save) {
        if let Some(id) = save.reset {
            self.prev = id;
            self.entries.clear();
        }
        if let Some(from) = save.truncate_from {
            let keep = self.offset(from).expect("the index should be within the log");
            assert!(keep < self.entries.len() && from > self.hard_state.commit);
            self.entries.truncate(keep);
            self.faulty.retain(|index| *index < from);
        }
        self.entries.extend(save.entries.iter().cloned());
        if let Some(next) = save.hard_state {
            self.hard_state
                .check_change(&next, self.last_id().index + 1)
                .expect("the hard state change should be valid");
            self.hard_state = next;
        }
        if let Some(configurations) = &save.configurations {
            self.configurations.clone_from(configurations);
        }
        if save.reset.is_some() {
            self.before = self.configurations.first().cloned().unwrap_or_default();
        }
    }

    pub(super) fn trim_prefix(&mut self, to: Index) {
        while self.prev.index + 1 < to {
            let entry = self.entries.remove(0);
            self.prev = entry.id;
            if let Ok(Payload::Membership(membership)) = Payload::of(&entry) {
                self.before = Configuration { index: entry.index(), membership };
            }
        }
    }
}

impl LogView for Memory {
    fn first_index(&self) -> Index {
        self.prev.index + 1
    }

    fn last_id(&self) -> EntryId {
        Memory::last_id(self)
    }

    fn term_at(&self, index: Index) -> Lookup<Term> {
        if index == self.prev.index {
            return Lookup::Present(self.prev.term);
        }
        let Some(offset) = self.offset(index) else { return Lookup::Trimmed };
        self.entries.get(offset).map_or(Lookup::Beyond, |entry| Lookup::Present(entry.term()))
    }

    fn entries(&self, range: Range<Index>, bytes_max: u64) -> Lookup<Vec<Entry>> {
        let Some(offset) = self.offset(range.start) else { return Lookup::Trimmed };
        let mut found = Vec::new();
        let mut bytes = 0;
        for entry in self.entries.iter().skip(offset).take_while(|e| e.index() < range.end) {
            if self.faulty.contains(&entry.index()) {
                return if found.is_empty() { Lookup::Faulty } else { Lookup::Present(found) };
            }
            bytes += entry_bytes(entry);
            if bytes > bytes_max && !found.is_empty() {
                break;
            }
            found.push(entry.clone());
        }
        if found.is_empty() { Lookup::Beyond } else { Lookup::Present(found) }
    }
}

impl LogView for Shared {
    fn first_index(&self) -> Index {
        self.0.borrow().first_index()
    }

    fn last_id(&self) -> EntryId {
        self.0.borrow().last_id()
    }

    fn term_at(&self, index: Index) -> Lookup<Term> {
        self.0.borrow().term_at(index)
    }

    fn entries(&self, range: Range<Index>, bytes_max: u64) -> Lookup<Vec<Entry>> {
        self.0.borrow().entries(range, bytes_max)
    }
}

/// A core, its log, and the durable part of that log.
pub(super) struct Node {
    pub(super) core: Core<Shared>,
    pub(super) log: Shared,
    pub(super) disk: Memory,
    /// Saves that were written and not synced, with the log as it was after each.
    pub(super) unsynced: Vec<(u64, Memory)>,
    held: Vec<DeferredReply<Message>>,
    pub(super) applied: Vec<Entry>,
    pub(super) reads: Vec<ReadReady>,
    pub(super) reads_lost: Vec<ReadToken>,
}

pub(super) struct Net {
    pub(super) config: Config,
    pub(super) nodes: BTreeMap<NodeId, Node>,
    /// Messages in flight, oldest first.
    pub(super) wire: Vec<Message>,
    /// Pairs whose messages are lost.
    pub(super) cut: Vec<(NodeId, NodeId)>,
    /// Nodes whose disk does not sync.
    pub(super) hung: Vec<NodeId>,
    seed: u64,
    pub(super) size: u64,
    /// The voters that the cluster begins with.
    pub(super) first: Membership,
    /// Whether repair is enabled, so that cores are told about their faulty entries.
    pub(super) repair_enabled: bool,
}

/// A cluster whose node 1 leads, and has committed one command.
pub(super) fn net_with_leader(size: u64, config: Config) -> Net {
    let mut net = Net::new(size, config, 1);
    net.elect(1);
    net.propose(1, "first");
    net.tick(5);
    net
}

impl Net {
    pub(super) fn new(size: u64, config: Config, seed: u64) -> Self {
        let mut net = Self {
            config,
            nodes: BTreeMap::new(),
            wire: Vec::new(),
            cut: Vec::new(),
            hung: Vec::new(),
            seed,
            size,
            first: Membership::of_voters((1..=size).collect()),
            repair_enabled: false,
        };
        for id in 1..=size {
            net.start(id, Memory::default());
        }
        net
    }

    /// One node per element of `logs`, with entries of those terms.
    pub(super) fn with_logs(config: Config, logs: &[&[Term]]) -> Self {
        let mut net = Self::new(logs.len() as u64, config, 1);
        for (id, terms) in (1..).zip(logs) {
            net.start(id, memory(terms));
        }
        net
    }

    pub(super) fn start(&mut self, id: NodeId, disk: Memory) {
        let log = Shared(Rc::new(RefCell::new(disk.clone())));
        self.seed += 1;
        let knows = self.first.contains(id);
        let voters = if knows { self.first.voters().clone() } else { Voters::default() };
        let identity = Identity { id, voters, seed: self.seed * 1000 + id };
        let saved = (disk.hard_state, disk.configurations.clone());
        let core = Core::restored(identity, self.config.clone(), log.clone(), saved);
        let node = Node {
            core,
            log,
            disk,
            unsynced: Vec::new(),
            held: Vec::new(),
            applied: Vec::new(),
            reads: Vec::new(),
            reads_lost: Vec::new(),
        };
        self.nodes.insert(id, node);
        self.refresh_faulty_entries(id);
    }

    /// Reports the log's faulty entries to the core.
    pub(super) fn refresh_faulty_entries(&mut self, id: NodeId) {
        if self.repair_enabled {
            let node = self.node(id);
            let faults = node.log.0.borrow().faulty_entries();
            let applied = node.applied.last().map_or(node.log.0.borrow().prev.index, Entry::index);
            node.core.set_faulty_entries(&faults, applied);
        }
    }

    /// Corrupts the payloads at `indexes`.
    pub(super) fn corrupt(&mut self, id: NodeId, indexes: &[Index]) {
        self.node(id).log.0.borrow_mut().faulty.extend(indexes);
        self.node(id).disk.faulty.extend(indexes);
        self.refresh_faulty_entries(id);
    }

    /// Refills the node's faulty entries from those nodes in `from` that have them.
    pub(super) fn fetch(&mut self, id: NodeId, from: &[NodeId]) {
        let faults = self.node(id).log.0.borrow().faulty_entries();
        for index in faults.iter().map(|fault| fault.id.index) {
            for peer in from {
                let log = self.node(*peer).log.clone();
                if let Lookup::Present(found) = log.entries(index..index + 1, 1) {
                    self.core(id).refill(&found[0]);
                }
            }
        }
        self.settle();
    }

    /// Starts a node that waits to be added, and returns its id.
    pub(super) fn join(&mut self) -> NodeId {
        self.size += 1;
        self.start(self.size, Memory::default());
        self.size
    }

    /// Restarts the node without its unsynced changes.
    pub(super) fn crash(&mut self, id: NodeId) {
        let disk = self.node(id).disk.clone();
        self.wire.retain(|message| message.from != id && message.to != id);
        self.start(id, disk);
    }

    pub(super) fn node(&mut self, id: NodeId) -> &mut Node {
        self.nodes.get_mut(&id).expect("the node should exist")
    }

    pub(super) fn core(&mut self, id: NodeId) -> &mut Core<Shared> {
        &mut self.node(id).core
    }

    /// Processes the core's output. Saves are written immediately but not synced.
    pub(super) fn collect(&mut self, id: NodeId) {
        loop {
            let node = self.nodes.get_mut(&id).expect("the node should exist");
            let ready = node.core.ready();
            let saved = ready.save.is_some();
            if let Some(save) = ready.save {
                node.log.0.borrow_mut().refill(&node.core.refills());
                node.log.0.borrow_mut().apply(&save);
                node.core.saved(save.number);
                node.unsynced.push((save.number, node.log.0.borrow().clone()));
            }
            node.held.extend(ready.promises);
            node.reads.extend(ready.reads);
            node.reads_lost.extend(ready.reads_lost);
            node.apply(ready.apply_to);
            for peer in ready.snapshots.wanted {
                self.wire.push(offer(id, peer, node, &self.first));
            }
            for (from, chunk) in ready.snapshots.chunks {
                // Snapshots have no data here, so the first chunk completes them.
                let configuration = Configuration::decode(&chunk.offer.meta)
                    .expect("the snapshot's configuration should decode");
                let _: Install = node.core.install_snapshot(from, chunk.offer.id, configuration);
            }
            self.wire.extend(ready.send);
            self.refresh_faulty_entries(id);
            self.release(id, 0);
            if !saved {
                return;
            }
        }
    }

    /// Makes the first `count` unsynced saves durable.
    pub(super) fn sync(&mut self, id: NodeId, count: usize) {
        let node = self.nodes.get_mut(&id).expect("the node should exist");
        let Some((number, log)) = node.unsynced.drain(..count).next_back() else { return };
        node.disk = log;
        node.core.durable(Durable::assumed(number));
        self.release(id, number);
    }

    /// Processes one node's output and syncs its disk.
    pub(super) fn settle_one(&mut self, id: NodeId) {
        self.collect(id);
        let count = self.node(id).unsynced.len();
        self.sync(id, count);
    }

    fn release(&mut self, id: NodeId, number: u64) {
        let node = self.nodes.get_mut(&id).expect("the node should exist");
        let oldest = node.unsynced.first().map_or(u64::MAX, |(number, _)| *number);
        let proof = Durable::assumed(number.max(oldest - 1));
        for promise in std::mem::take(&mut node.held) {
            match promise.open(proof) {
                Ok(message) => self.wire.push(message),
                Err(promise) => node.held.push(promise),
            }
        }
    }

    fn is_cut(&self, message: &Message) -> bool {
        self.cut.contains(&(message.from, message.to))
    }

    /// Runs until nothing more can happen without a tick.
    pub(super) fn settle(&mut self) {
        for _ in 0..10_000 {
            for id in 1..=self.size {
                self.collect(id);
                if !self.hung.contains(&id) {
                    let count = self.node(id).unsynced.len();
                    self.sync(id, count);
                    self.collect(id);
                }
            }
            let synced =
                |(id, node): (&NodeId, &Node)| self.hung.contains(id) || node.unsynced.is_empty();
            if self.wire.is_empty() && self.nodes.iter().all(synced) {
                return;
            }
            for message in std::mem::take(&mut self.wire) {
                if !self.is_cut(&message) && self.nodes.contains_key(&message.to) {
                    self.core(message.to).step(message);
                }
            }
        }
        panic!("the network does not become idle");
    }

    pub(super) fn tick(&mut self, ticks: u32) {
        for _ in 0..ticks {
            for id in 1..=self.size {
                self.core(id).tick();
            }
            self.settle();
        }
    }

    /// Makes a node the leader now.
    pub(super) fn elect(&mut self, id: NodeId) {
        for ticks in 0..10 {
            // Make the peers forget the old leader, or leader stickiness blocks the election.
            if ticks > 0 {
                for peer in (1..=self.size).filter(|peer| *peer != id) {
                    self.core(peer).election_elapsed = 0;
                    self.core(peer).leader = None;
                    self.core(peer).promised_until = 0;
                }
            }
            self.core(id).campaign();
            self.settle();
            if self.core(id).role() == RoleName::Leader {
                return;
            }
        }
        panic!("node {id} is not elected");
    }

    pub(super) fn propose(&mut self, id: NodeId, command: &'static str) -> EntryId {
        self.core(id)
            .propose(&Bytes::from_static(command.as_bytes()))
            .expect("the node should be the leader")
    }

    pub(super) fn isolate(&mut self, id: NodeId) {
        for peer in (1..=self.size).filter(|peer| *peer != id) {
            self.cut.extend([(id, peer), (peer, id)]);
        }
    }

    pub(super) fn heal(&mut self) {
        self.cut.clear();
    }

    pub(super) fn leaders(&self) -> Vec<(NodeId, Term)> {
        let leads = |node: &Node| node.core.role() == RoleName::Leader;
        let leaders = self.nodes.iter().filter(|(_, node)| leads(node));
        leaders.map(|(id, node)| (*id, node.core.term())).collect()
    }

    /// Terms of the entries of a node's log.
    pub(super) fn terms(&mut self, id: NodeId) -> Vec<Term> {
        self.node(id).log.0.borrow().entries.iter().map(Entry::term).collect()
    }

    /// Commands that a node applied.
    pub(super) fn commands(&mut self, id: NodeId) -> Vec<String> {
        let entries = self.node(id).applied.iter();
        let payloads =
            entries.map(|entry| Payload::of(entry).expect("the payload kind should be known"));
        payloads
            .filter_map(|payload| match payload {
                Payload::Command(data) => {
                    Some(String::from_utf8(data.to_vec()).expect("the command should be UTF-8"))
                }
                Payload::NoOp | Payload::Membership(_) => None,
            })
            .collect()
    }
}

impl Node {
    fn apply(&mut self, to: Index) {
        let log = self.log.0.borrow();
        let mut next = self.applied.last().map_or(log.prev.index, Entry::index) + 1;
        next = next.max(log.prev.index + 1);
        for index in (next..=to).take_while(|index| !log.faulty.contains(index)) {
            let offset = log.offset(index).expect("the index should be within the log");
            let entry = log.entries[offset].clone();
            let durable = self.disk.entries.contains(&entry);
            assert!(durable, "entry {index} is applied before it is durable");
            self.applied.push(entry);
        }
    }
}

fn offer(from: NodeId, to: NodeId, node: &Node, first: &Membership) -> Message {
    let log = node.log.0.borrow();
    let mut configuration = log.before.clone();
    if configuration.membership.is_empty() {
        configuration.membership = first.clone();
    }
    let meta = configuration.encode().into();
    let chunk = crate::message::SnapshotChunk {
        offer: hardlog::snapshot::SnapshotOffer { id: log.prev, meta, len: 0, crc: None },
        offset: 0,
        data: Bytes::new(),
    };
    Message { from, to, term: node.core.term(), body: Body::Snapshot(chunk) }
}

/// A log with entries of these terms from index 1.
pub(super) fn memory(terms: &[Term]) -> Memory {
    let entries = (1..).zip(terms).map(|(index, term)| {
        Entry::new(index, *term, Payload::command(format!("{index}.{term}").as_bytes()))
    });
    let term = terms.last().copied().unwrap_or(0);
    let hard_state = HardState { term, vote: None, commit: 0 };
    let entries = entries.collect();
    Memory { entries, hard_state, ..Memory::default() }
}

/// Builds a message.
pub(super) fn message_from(from: NodeId, to: NodeId, term: Term, body: Body) -> Message {
    Message { from, to, term, body }
}
