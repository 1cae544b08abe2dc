//! A replicated set of keys on raft-rs with prost, with its own on-disk state machine.
//!
//! Usage: `PROGRAM ID DIR`. The nodes 1 to 3 are the founders. Each line of the standard input and
//! output is `PEER BODY`, and `run.py` delivers it. Peer 0 is the client, which sends JSON.

#[path = "../shared/file.rs"]
mod file;

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    sync::mpsc,
    time::{Duration, Instant},
};

use prost::Message as _;
use raft::storage::MemStorage;
use raft::{GetEntriesContext, StateRole, prelude::*};
use serde::{Deserialize, Serialize};
use serde_json::json;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;
type Node = RawNode<Store>;

const TICK: Duration = Duration::from_millis(100);
/// The entries between two flushes, by which the state's file may lag.
const FLUSH_INTERVAL: u64 = 7;
const KEPT_ENTRY_COUNT: u64 = 40;

#[derive(Default, Serialize, Deserialize)]
struct State {
    applied: u64,
    keys: BTreeSet<String>,
}

struct Store {
    log: MemStorage,
    state: State,
    path: PathBuf,
}

#[derive(Deserialize)]
enum Request {
    /// A key, a space and padding.
    Write(String),
    Add(u64),
    Keys(()),
}

/// Any error ends the process, and the supervisor restarts it.
fn main() -> Result {
    let args: Vec<String> = std::env::args().collect();
    let mut node = start(args[1].parse()?, Path::new(&args[2]))?;
    let (sender, lines) = mpsc::channel();
    std::thread::spawn(move || io::stdin().lines().try_for_each(|line| sender.send(line)));
    let mut next_tick = Instant::now();
    loop {
        match lines.recv_timeout(next_tick.saturating_duration_since(Instant::now())) {
            Ok(line) => receive(&mut node, &line?)?,
            Err(mpsc::RecvTimeoutError::Timeout) => {}
            Err(mpsc::RecvTimeoutError::Disconnected) => return Ok(()),
        }
        if Instant::now() >= next_tick {
            next_tick = Instant::now() + TICK;
            node.tick();
        }
        while node.has_ready() {
            process(&mut node)?;
        }
    }
}

fn start(id: u64, dir: &Path) -> Result<Node> {
    let path = dir.join("state");
    let state: State = file::load(&path)?;
    let log = MemStorage::new();
    if id <= 3 {
        log.initialize_with_conf_state(([1, 2, 3], []));
    }
    let config = Config {
        applied: state.applied,
        election_tick: 10,
        pre_vote: true,
        check_quorum: true,
        max_size_per_msg: 64 << 10,
        ..Config::new(id)
    };
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    Ok(RawNode::new(&config, Store { log, state, path }, &logger)?)
}

fn receive(node: &mut Node, line: &str) -> Result {
    let (peer, body) = line.split_once(' ').ok_or("the line has no peer")?;
    if peer != "0" {
        // An error means that the message was ignored.
        drop(node.step(Message::decode(&from_text(body)[..])?));
        return Ok(());
    }
    let (number, _, request): (u64, bool, Request) = serde_json::from_str(body)?;
    let context = number.to_string().into_bytes();
    let is_leader = node.raft.state == StateRole::Leader;
    let is_proposed = match request {
        Request::Keys(()) => {
            reply(number, &node.store().state.keys);
            return Ok(());
        }
        _ if !is_leader => false,
        Request::Write(command) => node.propose(context, command.into_bytes()).is_ok(),
        Request::Add(node_id) => {
            node.propose_conf_change(context, ConfChange { node_id, ..Default::default() }).is_ok()
        }
    };
    if !is_proposed {
        reply(number, false);
    }
    Ok(())
}

fn process(node: &mut Node) -> Result {
    let log = node.store().log.clone();
    let mut ready = node.ready();
    if !ready.snapshot().is_empty() {
        let Store { state, path, .. } = node.mut_store();
        *state = serde_json::from_slice(&ready.snapshot().data)?;
        file::store(path, state)?;
        log.wl().apply_snapshot(ready.snapshot().clone())?;
    }
    log.wl().append(ready.entries())?;
    if let Some(hard_state) = ready.hs() {
        log.wl().set_hardstate(hard_state.clone());
    }
    let mut messages = ready.take_messages();
    messages.extend(ready.take_persisted_messages());
    let mut committed = ready.take_committed_entries();
    let mut light = node.advance_append(ready);
    if let Some(commit) = light.commit_index() {
        log.wl().mut_hard_state().set_commit(commit);
    }
    messages.extend(light.take_messages());
    committed.extend(light.take_committed_entries());
    for message in messages {
        println!("{} {}", message.to, to_text(&message.encode_to_vec()));
        if message.get_msg_type() == MessageType::MsgSnapshot {
            node.report_snapshot(message.to, SnapshotStatus::Finish);
        }
    }
    committed.iter().try_for_each(|entry| apply(node, entry))?;
    node.advance_apply();
    Ok(())
}

fn apply(node: &mut Node, entry: &Entry) -> Result {
    let log = node.store().log.clone();
    let is_change = entry.get_entry_type() == EntryType::EntryConfChange;
    if is_change {
        let members = node.apply_conf_change(&ConfChange::decode(&entry.data[..])?)?;
        log.wl().set_conf_state(members);
    }
    let Store { state, path, .. } = node.mut_store();
    if !is_change && let Some((key, _)) = str::from_utf8(&entry.data)?.split_once(' ') {
        state.keys.insert(key.to_owned());
    }
    state.applied = entry.index;
    if entry.index.is_multiple_of(FLUSH_INTERVAL) {
        file::store(path, state)?;
        log.wl().compact(entry.index.saturating_sub(KEPT_ENTRY_COUNT))?;
    }
    if let Ok(number) = str::from_utf8(&entry.context)?.parse() {
        reply(number, true);
    }
    Ok(())
}

fn reply(number: u64, body: impl Serialize) {
    println!("0 {}", json!([number, true, body]));
}

/// Maps each byte to a character that is no line break.
fn to_text(bytes: &[u8]) -> String {
    bytes.iter().filter_map(|byte| char::from_u32(0x100 + u32::from(*byte))).collect()
}

fn from_text(text: &str) -> Vec<u8> {
    text.chars().map(|letter| u32::from(letter).to_le_bytes()[0]).collect()
}

impl Storage for Store {
    fn initial_state(&self) -> raft::Result<RaftState> {
        self.log.initial_state()
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        self.log.entries(low, high, max_size, context)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        self.log.term(index)
    }

    fn first_index(&self) -> raft::Result<u64> {
        self.log.first_index()
    }

    fn last_index(&self) -> raft::Result<u64> {
        self.log.last_index()
    }

    fn snapshot(&self, _request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        let data = serde_json::to_vec(&self.state).expect("the state is valid JSON");
        let mut snapshot = Snapshot { data, ..Snapshot::default() };
        let meta = snapshot.mut_metadata();
        meta.index = self.state.applied;
        meta.term = self.log.term(meta.index)?;
        meta.set_conf_state(self.log.initial_state()?.conf_state);
        Ok(snapshot)
    }
}
