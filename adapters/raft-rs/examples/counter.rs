//! A complete `Node` with an in-memory state machine, whose snapshots are stored beside the log.
//!
//! Keep its functions, and replace `Counter` and `main` with your service and event loop.

use hardlog_raft_rs::hardlog::{Log, Options};
use hardlog_raft_rs::protobuf::{self, Message as _};
use hardlog_raft_rs::raft::eraftpb::{ConfChange, ConfChangeV2, Entry, EntryType, Message};
use hardlog_raft_rs::raft::{Config, INVALID_ID, StateRole};
use hardlog_raft_rs::{LogStorage, Node, open_log, slog};
use std::io::{Read, Write};
use std::path::Path;

pub(crate) type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Your transport and your in-memory state machine.
pub(crate) trait Service {
    /// Queues each message for node `message.to`. Must not block; it may drop messages.
    fn send(&mut self, messages: Vec<Message>);
    /// Applies a committed command. Answer the client here; `entry.context` identifies the proposal.
    fn apply(&mut self, entry: &Entry);
    fn save(&self, snapshot: &mut dyn Write) -> Result;
    /// Replaces the whole state.
    fn load(&mut self, snapshot: &mut dyn Read) -> Result;
    /// Called while disk space, descriptors or memory are short. The write is repeated when this returns.
    fn wait_for_space(&mut self) {
        eprintln!(
            "out of disk space, descriptors or memory; this node pauses until some are freed"
        );
        std::thread::sleep(std::time::Duration::from_secs(1));
    }
}

/// Run once for each founding member, never at a restart. A member that joins later only creates
/// its log. If the call is interrupted, delete the directory and repeat it.
fn init(dir: &Path) -> Result {
    let mut storage = LogStorage::new(Log::create(dir, Options::new())?)?;
    storage.bootstrap(([1, 2, 3], []))?; // voters and learners
    Ok(storage.close()?)
}

/// Run at every start, with an empty state machine. `process` replays the entries after the snapshot.
fn start(id: u64, dir: &Path, service: &mut impl Service) -> Result<Node> {
    let (log, report) = open_log(dir, Options::new())?;
    eprintln!("{report}");
    let storage = LogStorage::new(log)?;
    let applied = restore(&storage, service)?;
    let config = Config { applied, pre_vote: true, check_quorum: true, ..Config::new(id) };
    let config = Config { max_size_per_msg: 1 << 20, ..config };
    Ok(Node::new(&config, storage, &slog::Logger::root(slog::Discard, slog::o!()))?)
}

/// Loads the latest snapshot, if any, and returns its index.
fn restore(storage: &LogStorage, service: &mut impl Service) -> Result<u64> {
    let Some((meta, mut file)) = storage.restore()? else { return Ok(0) };
    service.load(&mut file)?;
    Ok(meta.index)
}

/// The reverse of `write_to_bytes`. Do not use `parse_from_bytes`, which panics with prost.
fn decode<M: protobuf::Message>(bytes: &[u8]) -> Result<M> {
    let mut message = M::new();
    message.merge_from_bytes(bytes)?;
    Ok(message)
}

/// Repeats a write until the shortage has ended.
fn insist<T>(
    service: &mut impl Service,
    mut write: impl FnMut() -> hardlog_raft_rs::Result<T>,
) -> Result<T> {
    loop {
        match write() {
            Err(error) if error.is_shortage() => service.wait_for_space(),
            result => return Ok(result?),
        }
    }
}

/// Run after `node.step`, `node.propose` and `node.tick`. If it fails, drop the node: raft-rs hands
/// out committed entries only once, so another call would skip some.
pub(crate) fn process(node: &mut Node, service: &mut impl Service) -> Result {
    while node.has_ready() {
        let mut ready = node.ready();
        service.send(ready.take_messages());
        insist(service, || node.mut_store().save(&ready))?; // one batch, one sync
        service.send(ready.take_persisted_messages()); // only after the save
        if !ready.snapshot().is_empty() {
            restore(node.store(), service)?;
        }
        let mut committed = ready.take_committed_entries();
        let mut light = node.advance_append(ready);
        insist(service, || node.mut_store().save_light(&light))?; // the commit index; not synced
        service.send(light.take_messages());
        committed.extend(light.take_committed_entries());
        apply(node, service, committed)?;
        node.advance_apply();
    }
    Ok(())
}

fn apply(node: &mut Node, service: &mut impl Service, entries: Vec<Entry>) -> Result {
    for entry in entries {
        let changed = match entry.get_entry_type() {
            EntryType::EntryNormal if entry.data.is_empty() => continue, // from a new leader
            EntryType::EntryNormal => {
                service.apply(&entry);
                continue;
            }
            // Replayed after a restart: the stored membership already includes this change.
            _ if entry.index <= node.store().conf_state()?.0 => continue,
            EntryType::EntryConfChange => {
                node.apply_conf_change(&decode::<ConfChange>(&entry.data)?)
            }
            EntryType::EntryConfChangeV2 => {
                node.apply_conf_change(&decode::<ConfChangeV2>(&entry.data)?)
            }
        };
        // Every node rejects an invalid change in the same way, so it is skipped.
        if let Ok(members) = changed {
            insist(service, || node.mut_store().save_conf_state(entry.index, &members))?;
        }
    }
    // raft-rs does not depose a leader that is no longer a voter.
    if node.raft.state == StateRole::Leader && !node.raft.promotable() {
        let term = node.raft.term;
        node.raft.become_follower(term, INVALID_ID);
    }
    Ok(())
}

/// The entries between two snapshots, and those that stay in the log for slow followers.
const SNAPSHOT_INTERVAL: u64 = 10_000;
const KEPT_ENTRIES: u64 = 1_000;

/// Takes a snapshot if a follower needs one, or if the last one is old. Run it about once a second.
/// If it fails, for example on a full disk, the node can keep running.
pub(crate) fn take_snapshot_if_due(node: &mut Node, service: &impl Service) -> Result {
    let applied = node.raft.raft_log.applied;
    let storage = node.mut_store();
    let is_wanted = storage.snapshot_wanted().is_some_and(|index| applied >= index);
    let last = storage.log().snapshot_mark().map_or(0, |mark| mark.id.index);
    if is_wanted || applied >= last + SNAPSHOT_INTERVAL {
        let mut file = storage.begin_snapshot(applied, &storage.conf_state()?.1)?;
        service.save(&mut file)?;
        storage.mark_snapshot(file.commit()?)?;
        storage.compact(applied.saturating_sub(KEPT_ENTRIES))?;
    }
    Ok(())
}

/// A service that counts its commands.
#[derive(Default)]
struct Counter {
    count: u64,
    outbox: Vec<Message>,
}

impl Service for Counter {
    fn send(&mut self, messages: Vec<Message>) {
        self.outbox.extend(messages);
    }
    fn apply(&mut self, _: &Entry) {
        self.count += 1;
    }
    fn save(&self, snapshot: &mut dyn Write) -> Result {
        Ok(write!(snapshot, "{}", self.count)?)
    }
    fn load(&mut self, snapshot: &mut dyn Read) -> Result {
        self.count = std::io::read_to_string(snapshot)?.parse()?;
        Ok(())
    }
}

/// Runs three nodes in one thread, until each has applied a command.
pub(crate) fn main() -> Result {
    let root = std::env::temp_dir().join(format!("counter-{}", std::process::id()));
    let mut cluster = Vec::new();
    for id in 1..=3 {
        let dir = root.join(id.to_string());
        init(&dir)?;
        let mut counter = Counter::default();
        cluster.push((start(id, &dir, &mut counter)?, counter));
    }
    while cluster.iter().any(|(_, counter)| counter.count == 0) {
        let mut wire = Vec::new();
        for (node, counter) in &mut cluster {
            node.tick();
            if node.raft.state == StateRole::Leader {
                node.propose(Vec::new(), b"count".to_vec())?;
            }
            process(node, counter)?;
            if let Err(error) = take_snapshot_if_due(node, counter) {
                eprintln!("cannot take a snapshot: {error}");
            }
            wire.append(&mut counter.outbox);
        }
        for message in wire {
            let bytes = message.write_to_bytes()?;
            cluster[usize::try_from(message.to)? - 1].0.step(decode(&bytes)?)?;
        }
    }
    cluster.into_iter().try_for_each(|(node, _)| node.close())?;
    Ok(std::fs::remove_dir_all(root)?)
}
