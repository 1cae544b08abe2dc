//! A replicated key-value store on raft-rs and hardlog.
//!
//! `kv DIR N init` creates N logs under DIR. `kv DIR N` starts N processes and reads commands:
//! `set KEY VALUE`, `get KEY`, `restart N` (with SIGKILL). Each node writes its address to
//! `DIR/N.addr`. Peers send it frames; a client sends one line per connection.

use std::collections::{BTreeMap, HashMap};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{self, Command, Stdio};
use std::sync::mpsc::{self, Receiver, Sender, SyncSender};
use std::time::{Duration, Instant};
use std::{env, fs, iter, path::Path, thread};

use hardlog_raft_rs::hardlog::{Log, Options};
use hardlog_raft_rs::protobuf::Message as _;
use hardlog_raft_rs::raft::eraftpb::{Entry, Message, MessageType};
use hardlog_raft_rs::raft::{Config, SnapshotStatus, StateRole};
use hardlog_raft_rs::slog::{self, Logger};
use hardlog_raft_rs::{LogStorage, Node as RaftNode, open_log};

pub(crate) type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const TICK: Duration = Duration::from_millis(20);
const FRAME_MAX: u32 = 128 << 20;
const LINE_MAX: u64 = 1 << 20; // a command that does not fit a batch would stop the node
const ENTRIES_KEPT: u64 = 100;
enum Event {
    Raft(Message),
    Client(String, Sender<String>),
    SnapshotSent(u64, SnapshotStatus),
}

struct Node {
    raft: RaftNode,
    /// The in-memory state machine, rebuilt from the snapshot and the entries after it.
    map: BTreeMap<String, String>,
    applied: u64,
    waiting: HashMap<Vec<u8>, Sender<String>>,
    count: u64,
}

/// Creates the logs of a new cluster. A node that recreated a missing log could vote twice.
pub(crate) fn init(dir: &Path, nodes: u64) -> Result {
    (1..=nodes).try_for_each(|id| {
        let log = Log::create(dir.join(id.to_string()), Options::new())?;
        Ok(LogStorage::new(log)?.bootstrap((1..=nodes, []))?)
    })
}

/// Runs a node until its process ends.
pub(crate) fn node(dir: &Path, id: u64, nodes: u64) -> Result {
    let mut node = Node::open(&dir.join(id.to_string()), id)?;
    let (inbox, events) = mpsc::channel();
    listen(&dir.join(format!("{id}.addr")), inbox.clone())?;
    let mut peers = HashMap::new();
    for peer in (1..=nodes).filter(|peer| *peer != id) {
        let (sender, messages) = mpsc::sync_channel(4096);
        let (addr_file, inbox) = (dir.join(format!("{peer}.addr")), inbox.clone());
        thread::spawn(move || send_all(&addr_file, &messages, &inbox));
        peers.insert(peer, sender);
    }
    let mut next_tick = Instant::now() + TICK;
    loop {
        let wait = next_tick.saturating_duration_since(Instant::now());
        if let Ok(event) = events.recv_timeout(wait) {
            // All queued events share one sync.
            iter::once(event).chain(events.try_iter().take(1000)).for_each(|e| node.handle(e));
        }
        if Instant::now() >= next_tick {
            node.raft.tick();
            next_tick = Instant::now() + TICK;
        }
        node.ready(&peers)?;
    }
}

impl Node {
    fn open(dir: &Path, id: u64) -> Result<Self> {
        let storage = LogStorage::new(open_log(dir, Options::new())?.0)?;
        let (map, applied) = restore(&storage)?;
        let config = Config { applied, pre_vote: true, ..Config::new(id) };
        let config = Config { check_quorum: true, max_size_per_msg: 1 << 20, ..config };
        let raft = RaftNode::new(&config, storage, &Logger::root(slog::Discard, slog::o!()))?;
        Ok(Self { raft, map, applied, waiting: HashMap::new(), count: 0 })
    }

    fn handle(&mut self, event: Event) {
        match event {
            // An error means that the sender is not a member; the message is ignored.
            Event::Raft(message) => drop(self.raft.step(message)),
            Event::SnapshotSent(to, status) => self.raft.report_snapshot(to, status),
            Event::Client(line, reply) if self.raft.raft.state == StateRole::Leader => {
                self.count += 1;
                // Unique across restarts, because the log's incarnation increases at each start.
                let incarnation = self.raft.store().log().incarnation();
                let context = format!("{} {incarnation} {}", self.raft.raft.id, self.count);
                match self.raft.propose(context.clone().into(), line.into()) {
                    Ok(()) => drop(self.waiting.insert(context.into(), reply)),
                    Err(e) => drop(reply.send(format!("refused: {e}"))),
                }
            }
            Event::Client(_, reply) => drop(reply.send("not the leader".to_owned())),
        }
    }

    fn ready(&mut self, peers: &HashMap<u64, SyncSender<Message>>) -> Result {
        let send = |messages: Vec<Message>| {
            for message in messages {
                // Messages to a slow peer are dropped; raft-rs resends them.
                let _ = peers.get(&message.to).is_some_and(|to| to.try_send(message).is_ok());
            }
        };
        while self.raft.has_ready() {
            let mut ready = self.raft.ready();
            send(ready.take_messages());
            self.raft.mut_store().save(&ready)?;
            send(ready.take_persisted_messages());
            if !ready.snapshot().is_empty() {
                (self.map, self.applied) = restore(self.raft.store())?;
            }
            self.apply(ready.take_committed_entries());
            let mut light = self.raft.advance(ready);
            self.raft.mut_store().save_light(&light)?;
            send(light.take_messages());
            self.apply(light.take_committed_entries());
            self.raft.advance_apply();
        }
        if self.raft.raft.state != StateRole::Leader {
            self.waiting.clear(); // waiting clients receive "unknown"
        }
        self.snapshot()
    }

    /// Membership is static here. The README shows how to apply membership changes.
    fn apply(&mut self, entries: Vec<Entry>) {
        for entry in entries {
            self.applied = entry.index;
            let line = String::from_utf8_lossy(&entry.data);
            let answer = match line.splitn(3, ' ').collect::<Vec<_>>()[..] {
                ["set", key, value] => {
                    self.map.insert(key.to_owned(), value.to_owned());
                    "ok".to_owned()
                }
                // Reads also go through the log, which is the simplest way to avoid stale reads.
                ["get", key] => format!("value {}", self.map.get(key).map_or("", String::as_str)),
                _ => "refused: set KEY VALUE, or get KEY".to_owned(),
            };
            let _ = self.waiting.remove(&entry.context[..]).map(|reply| reply.send(answer));
        }
    }

    /// Takes a snapshot if one is due or a follower needs one, and compacts the log.
    fn snapshot(&mut self) -> Result {
        let storage = self.raft.mut_store();
        let first = storage.log().first_log_index();
        let wanted = storage.snapshot_wanted().is_some_and(|index| self.applied >= index);
        if !wanted && self.applied < first + 11 * ENTRIES_KEPT {
            return Ok(());
        }
        let mut file = storage.begin_snapshot(self.applied, &storage.conf_state()?.1)?;
        for (key, value) in &self.map {
            writeln!(file, "{key} {value}")?;
        }
        storage.mark_snapshot(file.commit()?)?;
        storage.compact(self.applied.saturating_sub(ENTRIES_KEPT))?;
        Ok(())
    }
}

/// Loads the state machine from the marked snapshot, and returns it with its index.
fn restore(storage: &LogStorage) -> Result<(BTreeMap<String, String>, u64)> {
    let Some((meta, file)) = storage.restore()? else { return Ok((BTreeMap::new(), 0)) };
    let pair = |line: String| line.split_once(' ').map(|(k, v)| (k.to_owned(), v.to_owned()));
    let pairs = BufReader::new(file).lines().filter_map(|line| line.map(pair).transpose());
    Ok((pairs.collect::<io::Result<_>>()?, meta.index))
}

fn listen(addr_file: &Path, inbox: Sender<Event>) -> Result {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    fs::write(addr_file.with_extension("tmp"), listener.local_addr()?.to_string())?;
    fs::rename(addr_file.with_extension("tmp"), addr_file)?;
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let inbox = inbox.clone();
            thread::spawn(move || serve(stream, &inbox));
        }
    });
    Ok(())
}

/// Serves a peer (first byte `r`) or a client (`c`).
fn serve(mut stream: TcpStream, inbox: &Sender<Event>) -> Result {
    let mut reader = BufReader::new(stream.try_clone()?);
    let mut kind = [0];
    reader.read_exact(&mut kind)?;
    while let b"r" = &kind {
        let mut len = [0; 4];
        reader.read_exact(&mut len)?;
        let len = u32::from_le_bytes(len);
        let mut frame = Vec::new(); // not preallocated, because the length is untrusted
        if reader.by_ref().take(len.min(FRAME_MAX).into()).read_to_end(&mut frame)? < len as usize {
            return Err("truncated or oversized frame".into());
        }
        let mut message = Message::default();
        message.merge_from_bytes(&frame)?; // `parse_from_bytes` panics with prost
        inbox.send(Event::Raft(message))?;
    }
    let (mut line, (reply, answer)) = (String::new(), mpsc::channel());
    reader.take(LINE_MAX).read_line(&mut line)?;
    let line = line.strip_suffix('\n').ok_or("truncated or oversized request")?;
    inbox.send(Event::Client(line.to_owned(), reply))?;
    let answer = answer.recv_timeout(Duration::from_secs(5)).unwrap_or("unknown".into());
    Ok(writeln!(stream, "{answer}")?)
}

fn send_all(addr_file: &Path, messages: &Receiver<Message>, inbox: &Sender<Event>) {
    let mut stream = None;
    for message in messages {
        let sent = send_one(&mut stream, addr_file, &message);
        let status = if sent.is_ok() { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        stream = stream.filter(|_| sent.is_ok());
        // raft-rs sends that peer no entries until the outcome is reported.
        if message.get_msg_type() == MessageType::MsgSnapshot {
            let _ = inbox.send(Event::SnapshotSent(message.to, status));
        }
    }
}

fn send_one(stream: &mut Option<TcpStream>, addr_file: &Path, message: &Message) -> Result {
    let stream = match stream {
        Some(stream) => stream,
        None => stream.insert(connect(addr_file, b"r")?),
    };
    let frame = message.write_to_bytes()?;
    stream.write_all(&u32::try_from(frame.len())?.to_le_bytes())?;
    Ok(stream.write_all(&frame)?)
}

fn connect(addr_file: &Path, kind: &[u8]) -> Result<TcpStream> {
    let mut stream = TcpStream::connect(fs::read_to_string(addr_file)?)?;
    stream.set_nodelay(true)?;
    stream.write_all(kind)?;
    Ok(stream)
}

/// Sends a client's request to each node in turn until a leader answers.
pub(crate) fn request(dir: &Path, nodes: u64, line: &str) -> Result<String> {
    let deadline = Instant::now() + Duration::from_secs(60);
    for id in (1..=nodes).cycle().take_while(|_| Instant::now() < deadline) {
        let mut answer = String::new();
        if let Ok(mut stream) = connect(&dir.join(format!("{id}.addr")), b"c") {
            let sent = writeln!(stream, "{line}");
            // Without an answer, the command may or may not have been applied.
            let read = sent.and_then(|()| BufReader::new(stream).read_line(&mut answer));
            let answer = if read.is_ok_and(|len| len > 0) { answer.trim_end() } else { "unknown" };
            if answer != "not the leader" {
                return Ok(answer.to_owned());
            }
        }
        thread::sleep(if id == nodes { TICK } else { Duration::ZERO });
    }
    Err("no leader answered within 60 s".into())
}

/// Exits when standard input closes, which happens however the parent process ends.
pub(crate) fn end_with_parent() {
    thread::spawn(|| process::exit(io::copy(&mut io::stdin(), &mut io::sink()).map_or(1, |_| 0)));
}

fn main() -> Result {
    let args: Vec<String> = env::args().skip(1).collect();
    let [dir, nodes, id @ ..] = &args[..] else { return Err("usage: kv DIR N [init]".into()) };
    let (dir, nodes) = (Path::new(dir), nodes.parse()?);
    if id == ["init"] {
        return init(dir, nodes);
    } else if let [id] = id {
        end_with_parent();
        return node(dir, id.parse()?, nodes);
    }
    let start = |id: u64| {
        let mut command = Command::new(env::current_exe()?);
        command.args(&args).arg(id.to_string()).stdin(Stdio::piped()).spawn()
    };
    let children = (1..=nodes).map(|id| Ok((id, start(id)?)));
    let mut children = children.collect::<Result<HashMap<_, _>>>()?;
    for line in io::stdin().lines() {
        let line = line?;
        let restart = line.strip_prefix("restart ").and_then(|id| id.parse().ok());
        let answer = match restart.and_then(|id| Some((id, children.get_mut(&id)?))) {
            Some((id, child)) => {
                child.kill().and_then(|()| child.wait())?;
                *child = start(id)?;
                format!("process {}", child.id())
            }
            None => request(dir, nodes, &line)?,
        };
        writeln!(io::stdout(), "{answer}")?;
    }
    Ok(())
}
