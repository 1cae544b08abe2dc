//! One node: its shards, and the log directory that they share.
//!
//! For brevity, this example takes no snapshots. Its logs grow without limit, and each start
//! rebuilds the maps from them. `../kv.rs` shows snapshots.

use std::{
    collections::{BTreeMap, HashMap},
    io, iter,
    ops::Range,
    path::Path,
    process,
    sync::mpsc::{self, Sender, SyncSender},
    thread,
    time::{Duration, Instant},
};

use hardlog_raft_rs::hardlog::{self, Batch, Class, Groups, Log, Options, error::GroupError};
use hardlog_raft_rs::raft::eraftpb::{Entry, Message};
use hardlog_raft_rs::raft::{Config, StateRole};
use hardlog_raft_rs::slog::{self, Logger};
use hardlog_raft_rs::{LogStorage, Node as RaftNode, open_groups, save_all};

use super::{
    Result,
    network::{Event, listen, peer},
};

pub(crate) const NODES: [u64; 3] = [1, 2, 3];
/// The initial shards and their key ranges.
const SHARDS: [(u64, Range<&str>); 3] = [(1, "".."i"), (2, "i".."r"), (3, "r".."~")];
/// The metadata slot that stores a shard's key range.
const RANGE: u64 = 2;
const TICK: Duration = Duration::from_millis(20);

struct Node {
    id: u64,
    groups: Groups,
    shards: BTreeMap<u64, Shard>,
    peers: HashMap<u64, SyncSender<(u64, Message)>>,
}

struct Shard {
    raft: RaftNode,
    range: Range<String>,
    map: BTreeMap<String, String>,
    /// Waiting clients, keyed by the context of their entry.
    waiting: HashMap<Vec<u8>, Sender<String>>,
    requests: u64,
}

/// Moves the upper part of a shard's range to a new shard.
struct Split {
    child: u64,
    /// The keys that move to the child.
    given: Range<String>,
    /// The keys that stay in the parent.
    kept: Range<String>,
    map: BTreeMap<String, String>,
}

/// Creates the log directory and the first shards of a new node. Run it once: a node that recreated
/// a missing log could vote twice. If the call is interrupted, delete the directory and repeat it.
pub(crate) fn init(dir: &Path) -> Result {
    let groups = Groups::create(dir, Options::new())?;
    groups.add_all(SHARDS.map(|(shard, _)| shard))?;
    for (shard, Range { start, end }) in SHARDS {
        let range = start.to_owned()..end.to_owned();
        groups.get(shard)?.write(&initial_batch(&range, &BTreeMap::new())?)?;
    }
    Ok(groups.close()?)
}

/// Runs a node until it is killed or its standard input closes.
pub(crate) fn run(dir: &Path, id: u64) -> Result {
    thread::spawn(|| process::exit(io::copy(&mut io::stdin(), &mut io::sink()).map_or(1, |_| 0)));
    let mut node = Node::open(dir, id)?;
    let (inbox, events) = mpsc::channel();
    listen(dir, id, inbox)?;
    let mut next_tick = Instant::now() + TICK;
    loop {
        let wait = next_tick.saturating_duration_since(Instant::now());
        if let Ok(event) = events.recv_timeout(wait) {
            // The queued events of all shards share one sync.
            let more = events.try_iter().take(1000);
            iter::once(event).chain(more).for_each(|event| node.handle(event));
        }
        if Instant::now() >= next_tick {
            node.shards.values_mut().for_each(Shard::tick);
            next_tick = Instant::now() + TICK;
        }
        node.save()?;
    }
}

impl Node {
    fn open(dir: &Path, id: u64) -> Result<Self> {
        let (groups, _) = open_groups(dir.join(id.to_string()), Options::new())?;
        let others = NODES.into_iter().filter(|peer| *peer != id);
        let peers = others.map(|id| (id, peer(dir, id))).collect();
        let mut node = Self { id, groups, shards: BTreeMap::new(), peers };
        for group in node.groups.list() {
            let storage = LogStorage::new(node.groups.get(group.key)?)?;
            // An uninitialized log is left from an interrupted split, which the parent will replay.
            if storage.is_initialized() {
                node.shards.insert(group.key, Shard::open(id, storage)?);
            }
        }
        Ok(node)
    }

    /// The log for the child of a split. The parent still owns the range, so the child has never
    /// run or voted here; a crash may only have left its empty log behind.
    fn child_log(&self, shard: u64) -> hardlog::Result<Log> {
        match self.groups.add(shard) {
            Err(hardlog::Error::Group { why: GroupError::Exists, .. }) => self.groups.get(shard),
            added => added,
        }
    }

    fn handle(&mut self, event: Event) {
        match event {
            // An unknown shard is created once its parent applies the split; raft-rs retries.
            Event::Raft(shard, message) => {
                let shard = self.shards.get_mut(&shard);
                let _ = shard.map(|shard| shard.raft.step(message));
            }
            Event::Client(line, reply) => {
                let mut words = line.split(' ').skip(1).map(str::to_owned);
                let key = words.next().unwrap_or_default();
                let number = words.next().and_then(|word| word.parse().ok());
                // Shard numbers must be unique. This check does not cover concurrent splits, so a
                // production system needs a central allocator.
                let is_taken = line.starts_with("split ")
                    && number.is_some_and(|number| self.shards.contains_key(&number));
                match self.shards.values_mut().find(|shard| shard.range.contains(&key)) {
                    Some(shard) if is_taken && shard.range.start != key => {
                        drop(reply.send("refused: a shard with this number exists".to_owned()));
                    }
                    Some(shard) => shard.propose(line, reply),
                    None => drop(reply.send("refused: no shard has this key".to_owned())),
                }
            }
        }
    }

    /// Saves the Readies of all shards with one sync, then sends their messages and applies their
    /// entries.
    fn save(&mut self) -> Result {
        loop {
            let ready = self.shards.iter_mut().filter(|(_, shard)| shard.raft.has_ready());
            let mut ready: Vec<_> =
                ready.map(|(id, shard)| (*id, shard.raft.ready(), shard)).collect();
            if ready.is_empty() {
                return Ok(());
            }
            for (shard, ready, _) in &mut ready {
                send(&self.peers, *shard, ready.take_messages());
            }
            let readies =
                ready.iter_mut().map(|(_, ready, shard)| (shard.raft.mut_store(), &*ready));
            save_all(&self.groups, readies)?;
            let mut splits = Vec::new();
            for (id, mut ready, shard) in ready {
                send(&self.peers, id, ready.take_persisted_messages());
                let (number, entries) = (ready.number(), ready.take_committed_entries());
                shard.raft.advance_append_async(ready);
                shard.raft.on_persist_ready(number);
                splits.extend(shard.apply(entries).into_iter().map(|split| (id, split)));
                shard.raft.advance_apply();
            }
            splits.into_iter().try_for_each(|(parent, split)| self.split(parent, &split))?;
        }
    }

    /// Creates and starts the child shard of a split.
    fn split(&mut self, parent: u64, split: &Split) -> Result {
        let mut child = LogStorage::new(self.child_log(split.child)?)?;
        let Some(parent) = self.shards.get_mut(&parent) else { return Ok(()) };
        let mut shrink = Batch::new();
        shrink.save_meta(RANGE, Class::Ordered, to_text(&split.kept));
        let fill = initial_batch(&split.given, &split.map)?;
        // The write is atomic, so every key belongs to exactly one shard even after a crash.
        let parent = parent.raft.mut_store().log_mut();
        self.groups.write([(parent, &shrink), (child.log_mut(), &fill)])?;
        self.shards.insert(split.child, Shard::open(self.id, child)?);
        Ok(())
    }
}

impl Shard {
    fn open(node: u64, storage: LogStorage) -> Result<Self> {
        let range = storage.log().meta(RANGE).ok_or("a shard without a range")?;
        let range = String::from_utf8_lossy(&range).into_owned();
        let (start, end) = range.split_once(' ').ok_or("a range without an end")?;
        let config = Config { pre_vote: true, check_quorum: true, ..Config::new(node) };
        let config = Config { max_size_per_msg: 1 << 20, ..config };
        Ok(Self {
            raft: RaftNode::new(&config, storage, &Logger::root(slog::Discard, slog::o!()))?,
            range: start.to_owned()..end.to_owned(),
            map: BTreeMap::new(),
            waiting: HashMap::new(),
            requests: 0,
        })
    }

    fn tick(&mut self) {
        self.raft.tick();
        if self.raft.raft.state != StateRole::Leader {
            self.waiting.clear(); // waiting clients receive "unknown"
        }
    }

    fn propose(&mut self, line: String, reply: Sender<String>) {
        if self.raft.raft.state != StateRole::Leader {
            return drop(reply.send("not the leader".to_owned()));
        }
        self.requests += 1;
        // Unique across restarts, because the log's incarnation increases at each start.
        let incarnation = self.raft.store().log().incarnation();
        let context = format!("{} {incarnation} {}", self.raft.raft.id, self.requests);
        match self.raft.propose(context.clone().into(), line.into()) {
            Ok(()) => drop(self.waiting.insert(context.into(), reply)),
            Err(e) => drop(reply.send(format!("refused: {e}"))),
        }
    }

    /// Applies entries, and returns the splits among them.
    fn apply(&mut self, entries: Vec<Entry>) -> Vec<Split> {
        let mut splits = Vec::new();
        for entry in entries {
            let line = String::from_utf8_lossy(&entry.data);
            let answer = match line.split(' ').collect::<Vec<_>>()[..] {
                // The key moved to another shard after this entry was proposed, or before a restart
                // replayed it.
                [_, key, ..] if !self.range.contains(&key.to_owned()) => "moved".to_owned(),
                ["set", key, value] => {
                    self.map.insert(key.to_owned(), value.to_owned());
                    "ok".to_owned()
                }
                // Reads also go through the log, which is the simplest way to avoid stale reads.
                ["get", key] => format!("value {}", self.map.get(key).map_or("", String::as_str)),
                // A retry of a completed split succeeds without effect.
                ["split", key, _] if key == self.range.start => "ok".to_owned(),
                ["split", key, child] if child.parse::<u64>().is_ok() => {
                    let child = child.parse().expect("checked by the guard");
                    let given = key.to_owned()..self.range.end.clone();
                    self.range.end = key.to_owned();
                    let (kept, map) = (self.range.clone(), self.map.split_off(key));
                    splits.push(Split { child, given, kept, map });
                    "ok".to_owned()
                }
                _ => "refused: set KEY VALUE, get KEY, or split KEY SHARD".to_owned(),
            };
            let _ = self.waiting.remove(&entry.context[..]).map(|reply| reply.send(answer));
        }
        splits
    }
}

/// The initial membership, range and contents of a new shard. They are identical on every node.
fn initial_batch(range: &Range<String>, map: &BTreeMap<String, String>) -> Result<Batch> {
    let mut batch = LogStorage::founding((NODES.to_vec(), vec![]))?;
    batch.save_meta(RANGE, Class::Ordered, to_text(range));
    let set = |(key, value)| format!("set {key} {value}");
    batch.append((2..).zip(map).map(|(index, pair)| hardlog::Entry::new(index, 1, set(pair))));
    Ok(batch)
}

fn to_text(range: &Range<String>) -> String {
    format!("{} {}", range.start, range.end)
}

fn send(peers: &HashMap<u64, SyncSender<(u64, Message)>>, shard: u64, messages: Vec<Message>) {
    for message in messages {
        if let Some(peer) = peers.get(&message.to) {
            let _ = peer.try_send((shard, message));
        }
    }
}
