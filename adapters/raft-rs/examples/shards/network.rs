//! The transport between nodes and clients. All shards share one connection to each peer.
//!
//! A node listens on a free port and writes its address to `DIR/ID.addr`. A peer sends `r`,
//! followed by frames of shard id, length and message. A client sends `c` and one line.

use std::{
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    path::{Path, PathBuf},
    sync::mpsc::{self, Receiver, Sender, SyncSender},
    thread,
    time::{Duration, Instant},
};

use hardlog_raft_rs::protobuf::Message as _;
use hardlog_raft_rs::raft::eraftpb::Message;

use super::{Result, node::NODES};

const FRAME_MAX: u32 = 64 << 20;
/// A command that does not fit a batch would stop the node.
const LINE_MAX: u64 = 1 << 20;

pub(crate) enum Event {
    /// A Raft message for this node's member of a shard.
    Raft(u64, Message),
    /// A client's request, and the channel for the response.
    Client(String, Sender<String>),
}

pub(crate) fn listen(dir: &Path, id: u64, inbox: Sender<Event>) -> Result {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let unfinished = dir.join(format!("{id}.tmp"));
    fs::write(&unfinished, listener.local_addr()?.to_string())?;
    fs::rename(unfinished, addr_file(dir, id))?;
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let inbox = inbox.clone();
            thread::spawn(move || serve(stream, &inbox));
        }
    });
    Ok(())
}

/// Serves one connection from a peer or a client.
fn serve(mut stream: TcpStream, inbox: &Sender<Event>) -> Result {
    let mut reader = BufReader::new(stream.try_clone()?);
    let mut kind = [0];
    reader.read_exact(&mut kind)?;
    while let b"r" = &kind {
        let (mut shard, mut len) = ([0; 8], [0; 4]);
        reader.read_exact(&mut shard)?;
        reader.read_exact(&mut len)?;
        let len = u32::from_le_bytes(len);
        let mut frame = Vec::new(); // not preallocated, because the length is untrusted
        if reader.by_ref().take(len.min(FRAME_MAX).into()).read_to_end(&mut frame)? < len as usize {
            return Err("truncated or oversized frame".into());
        }
        let mut message = Message::default();
        message.merge_from_bytes(&frame)?;
        inbox.send(Event::Raft(u64::from_le_bytes(shard), message))?;
    }
    let (mut line, (reply, answer)) = (String::new(), mpsc::channel());
    reader.take(LINE_MAX).read_line(&mut line)?;
    let line = line.strip_suffix('\n').ok_or("truncated or oversized request")?;
    inbox.send(Event::Client(line.to_owned(), reply))?;
    let answer = answer.recv_timeout(Duration::from_secs(5)).unwrap_or("unknown".into());
    Ok(writeln!(stream, "{answer}")?)
}

/// Starts a sender thread for a peer and returns its queue of shard ids and messages. Messages that
/// cannot be delivered are dropped; raft-rs resends them.
pub(crate) fn peer(dir: &Path, id: u64) -> SyncSender<(u64, Message)> {
    let (sender, messages) = mpsc::sync_channel(4096);
    let addr_file = addr_file(dir, id);
    thread::spawn(move || send_all(&addr_file, &messages));
    sender
}

fn send_all(addr_file: &Path, messages: &Receiver<(u64, Message)>) {
    let mut connection = None;
    for (shard, message) in messages {
        let stream = connection.take().map_or_else(|| connect(addr_file, b"r"), Ok);
        connection = stream.and_then(|stream| send(stream, shard, &message)).ok();
    }
}

/// Sends one frame, and returns the connection for reuse.
fn send(mut stream: TcpStream, shard: u64, message: &Message) -> Result<TcpStream> {
    let message = message.write_to_bytes()?;
    let len = u32::try_from(message.len())?;
    stream.write_all(&[&shard.to_le_bytes()[..], &len.to_le_bytes(), &message].concat())?;
    Ok(stream)
}

fn connect(addr_file: &Path, kind: &[u8]) -> Result<TcpStream> {
    let mut stream = TcpStream::connect(fs::read_to_string(addr_file)?)?;
    stream.set_nodelay(true)?;
    stream.write_all(kind)?;
    Ok(stream)
}

fn addr_file(dir: &Path, id: u64) -> PathBuf {
    dir.join(format!("{id}.addr"))
}

/// Sends a client's request to each node in turn until the shard's leader answers.
pub(crate) fn ask(dir: &Path, line: &str) -> Result<String> {
    let deadline = Instant::now() + Duration::from_secs(60);
    while Instant::now() < deadline {
        for id in NODES {
            let Ok(mut stream) = connect(&addr_file(dir, id), b"c") else { continue };
            let mut answer = String::new();
            let sent = writeln!(stream, "{line}");
            // Without an answer, the command may or may not have been applied.
            let read = sent.and_then(|()| BufReader::new(stream).read_line(&mut answer));
            match answer.trim_end() {
                "not the leader" => {}
                answer if read.is_ok() && !answer.is_empty() => return Ok(answer.to_owned()),
                _ => return Ok("unknown".to_owned()),
            }
        }
        thread::sleep(Duration::from_millis(20));
    }
    Err("no leader answered within 60 s".into())
}
