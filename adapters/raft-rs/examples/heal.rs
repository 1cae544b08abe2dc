//! A node repairs a corrupt entry from a peer before it starts.
//!
//! Two nodes write some entries and stop. The example then flips a bit in the log of node 2, which
//! fetches that entry from node 1 over TCP and resumes.

use std::{
    error::Error,
    fs,
    io::{self, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    path::Path,
    thread,
};

use hardlog_raft_rs::hardlog::{
    Entry, EntryId, Log, LogReader, Options, options::OnDamage, types::FaultyEntry,
};
use hardlog_raft_rs::raft::Config;
use hardlog_raft_rs::{LogStorage, Node, open_log, slog};

pub(crate) type Result<T = (), E = Box<dyn Error>> = std::result::Result<T, E>;

/// Serves repair requests, each an 8-byte index. The response is the term, the tag, the payload
/// length and the payload. Term 0 means that the entry is unavailable.
fn serve(listener: &TcpListener, log: &LogReader) -> io::Result<()> {
    for stream in listener.incoming() {
        let (mut stream, mut index) = (stream?, [0; 8]);
        while stream.read_exact(&mut index).is_ok() {
            let entry = log.at(u64::from_le_bytes(index)).unwrap_or_default();
            stream.write_all(&entry.id.term.to_le_bytes())?;
            stream.write_all(&entry.id.tag.to_le_bytes())?;
            stream.write_all(&(entry.payload.len() as u64).to_le_bytes())?;
            stream.write_all(&entry.payload)?;
        }
    }
    Ok(())
}

/// Fetches one entry from a peer.
fn fetch(from: SocketAddr, fault: &FaultyEntry) -> Result<Entry> {
    let mut stream = TcpStream::connect(from)?;
    stream.write_all(&fault.id.index.to_le_bytes())?;
    let mut number = || {
        let mut bytes = [0; 8];
        stream.read_exact(&mut bytes).map(|()| u64::from_le_bytes(bytes))
    };
    let (term, tag, len) = (number()?, number()?, number()?);
    let mut payload = Vec::new();
    stream.take(len).read_to_end(&mut payload)?;
    Ok(Entry::with_id(EntryId { index: fault.id.index, term, tag }, payload))
}

/// Opens a node's log and repairs its faulty entries.
fn open(dir: &Path, peer: Option<SocketAddr>) -> Result<LogStorage> {
    let options = Options::new().on_damage(OnDamage::Faulty);
    let mut storage = LogStorage::new(open_log(dir, options)?.0)?;
    for fault in storage.faulty_entries() {
        let entry = fetch(peer.ok_or("no peer to repair from")?, &fault)?;
        storage.refill(&[entry])?;
        print_line(&format!("entry {} was corrupt and has been repaired", fault.id.index))?;
    }
    Ok(storage)
}

fn print_line(line: &str) -> io::Result<()> {
    writeln!(io::stdout(), "{line}")
}

fn node(id: u64, storage: LogStorage) -> Result<Node> {
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    Ok(Node::new(&Config::new(id), storage, &logger)?)
}

/// Exchanges messages between the nodes until neither has a Ready.
fn settle(nodes: &mut [Node; 2]) -> Result {
    while nodes.iter().any(|node| node.has_ready()) {
        let mut messages = Vec::new();
        for node in nodes.iter_mut().filter(|node| node.has_ready()) {
            let mut ready = node.ready();
            messages.extend(ready.take_messages());
            node.mut_store().save(&ready)?;
            messages.extend(ready.take_persisted_messages());
            let mut light = node.advance(ready);
            node.mut_store().save_light(&light)?;
            messages.extend(light.take_messages());
            node.advance_apply();
        }
        for message in messages {
            let to = usize::try_from(message.to - 1)?;
            nodes[to].step(message)?;
        }
    }
    Ok(())
}

/// Elects node 1 and replicates `commands`. Returns the commit index of node 2.
fn write(nodes: &mut [Node; 2], commands: &[&str]) -> Result<u64> {
    nodes[0].campaign()?;
    settle(nodes)?;
    for command in commands {
        nodes[0].propose(b"request id".to_vec(), command.as_bytes().to_vec())?;
    }
    settle(nodes)?;
    Ok(nodes[1].raft.raft_log.committed)
}

/// Flips a bit in the first occurrence of `text` in the log's segments.
fn corrupt(dir: &Path, text: &str) -> Result {
    for file in fs::read_dir(dir)? {
        let path = file?.path();
        let is_segment = path.extension().is_some_and(|extension| extension == "wal");
        let mut bytes = if is_segment { fs::read(&path)? } else { Vec::new() };
        if let Some(at) = bytes.windows(text.len()).position(|window| window == text.as_bytes()) {
            bytes[at] ^= 1;
            return Ok(fs::write(path, bytes)?);
        }
    }
    Err("the text is not in the log".into())
}

/// Runs the example with the logs in `dir`.
pub(crate) fn run(dir: &Path) -> Result {
    let [one, two] = ["n1", "n2"].map(|name| dir.join(name));
    for dir in [&one, &two] {
        LogStorage::new(Log::create(dir, Options::new())?)?.bootstrap(([1, 2], []))?;
    }
    let mut nodes = [node(1, open(&one, None)?)?, node(2, open(&two, None)?)?];
    let before = write(&mut nodes, &["set x 1", "set y 2", "set z 3"])?;
    drop(nodes);
    corrupt(&two, "set y 2")?;

    let first = open(&one, None)?;
    let (log, listener) = (first.log().reader(), TcpListener::bind("127.0.0.1:0")?);
    let peer = listener.local_addr()?;
    thread::spawn(move || serve(&listener, &log));
    let mut nodes = [node(1, first)?, node(2, open(&two, Some(peer))?)?];
    let after = write(&mut nodes, &["set x 4"])?;
    print_line(&format!("node 2 has committed entry {before}, and then entry {after}"))?;
    if after > before { Ok(()) } else { Err("node 2 made no progress".into()) }
}

fn main() -> Result {
    let dir = std::env::temp_dir().join(format!("hardlog-heal-{}", std::process::id()));
    run(&dir)?;
    Ok(fs::remove_dir_all(dir)?)
}
