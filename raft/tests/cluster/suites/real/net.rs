//! The network for real-time tests. The test process proxies every connection, so that it can cut
//! links and drop, delay and count messages.
//!
//! ```text
//!   node a ──▶ proxy listener for b ── hello, frames ──▶ node b, at its current address
//!                          └─ each frame is counted, and may be dropped or delayed
//! ```
//! A cut link discards messages but keeps its connections open, like an unplugged cable. Messages
//! on a connection stay in order, except that reordering lets others overtake delayed replies.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{Arc, Condvar, Mutex, PoisonError},
    thread,
    time::{Duration, Instant},
};

use hardlog::{fs::sim::Rng, internal::lock_unpoisoned as lock};
use hardlog_raft::{
    NodeId,
    core::{Body, Message},
    internal::{PassingHello, sim::network::is_reply},
    transport::{Bincode, Codec},
};

/// The length of a frame header: length, checksum and number.
const HEADER_LEN: usize = 16;
const MESSAGE_MAX: u64 = 64 << 20;
/// The frame number of notices, which are neither counted nor delayed.
const NOTICE: u64 = u64::MAX;

/// Counters of the traffic sent.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Traffic {
    pub(super) requests: u64,
    pub(super) bytes: u64,
    pub(super) snapshots: u64,
}

/// The network of one cluster.
pub(super) struct Net {
    shared: Arc<Shared>,
}

struct Shared {
    /// The factor by which delays are shortened.
    scale: u32,
    state: Mutex<State>,
    changed: Condvar,
}

struct State {
    disconnected: BTreeSet<NodeId>,
    muted: BTreeSet<NodeId>,
    unreliable: bool,
    reordering: bool,
    /// The real address of each running node.
    targets: BTreeMap<NodeId, SocketAddr>,
    traffic: Traffic,
    rng: Rng,
    /// The delayed messages, by their time and sequence number.
    late: BTreeMap<(Instant, u64), DelayedMessage>,
    closed: bool,
}

type Sink = Arc<Mutex<TcpStream>>;

/// A delayed message.
struct DelayedMessage {
    link: (NodeId, NodeId),
    frame: Vec<u8>,
    to: Sink,
}

impl Net {
    pub(super) fn new(scale: u32, seed: u64) -> Self {
        let state = State {
            disconnected: BTreeSet::new(),
            muted: BTreeSet::new(),
            unreliable: false,
            reordering: false,
            targets: BTreeMap::new(),
            traffic: Traffic::default(),
            rng: Rng::new(seed),
            late: BTreeMap::new(),
            closed: false,
        };
        let (state, changed) = (Mutex::new(state), Condvar::new());
        let shared = Arc::new(Shared { scale, state, changed });
        let of_thread = Arc::clone(&shared);
        thread::spawn(move || of_thread.deliver());
        Self { shared }
    }

    /// Starts a proxy listener for a node, and returns the address that its peers should use.
    pub(super) fn proxy(&self) -> io::Result<SocketAddr> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?;
        let shared = Arc::clone(&self.shared);
        thread::spawn(move || {
            for stream in listener.incoming() {
                let Ok(stream) = stream else { break };
                if lock(&shared.state).closed {
                    return;
                }
                let shared = Arc::clone(&shared);
                // Ignore errors, because nodes expect connections to fail.
                thread::spawn(move || shared.forward(stream).unwrap_or(()));
            }
        });
        Ok(address)
    }

    /// Sets the node's real address, or `None` if it is down.
    pub(super) fn set_target(&self, node: NodeId, target: Option<SocketAddr>) {
        let mut state = lock(&self.shared.state);
        match target {
            Some(target) => drop(state.targets.insert(node, target)),
            None => drop(state.targets.remove(&node)),
        }
    }

    pub(super) fn connect(&self, node: NodeId) {
        lock(&self.shared.state).disconnected.remove(&node);
    }

    pub(super) fn disconnect(&self, node: NodeId) {
        lock(&self.shared.state).disconnected.insert(node);
    }

    pub(super) fn is_connected(&self, node: NodeId) -> bool {
        !lock(&self.shared.state).disconnected.contains(&node)
    }

    pub(super) fn mute(&self, node: NodeId) {
        lock(&self.shared.state).muted.insert(node);
    }

    pub(super) fn unmute(&self) {
        lock(&self.shared.state).muted.clear();
    }

    pub(super) fn set_unreliable(&self, unreliable: bool) {
        lock(&self.shared.state).unreliable = unreliable;
    }

    pub(super) fn set_reordering(&self, reordering: bool) {
        lock(&self.shared.state).reordering = reordering;
    }

    pub(super) fn traffic(&self) -> Traffic {
        lock(&self.shared.state).traffic
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        lock(&self.shared.state).closed = true;
        self.shared.changed.notify_all();
    }
}

impl State {
    fn is_link_up(&self, (from, to): (NodeId, NodeId)) -> bool {
        let disconnected = self.disconnected.contains(&from) || self.disconnected.contains(&to);
        !disconnected && !self.muted.contains(&from)
    }

    fn count(&mut self, message: &Message, bytes: usize) {
        self.traffic.bytes += bytes as u64;
        self.traffic.requests += u64::from(!is_reply(&message.body));
        self.traffic.snapshots += u64::from(matches!(message.body, Body::Snapshot(_)));
    }

    /// Returns the message's delay and whether others may overtake it, or `None` to drop it.
    fn delay(&mut self, message: &Message) -> Option<(Duration, bool)> {
        let mut delay = 0;
        if self.unreliable {
            if self.rng.next_u64().is_multiple_of(10) {
                return None;
            }
            delay = self.rng.next_u64() % 26_000;
        }
        let late = self.reordering && is_reply(&message.body) && self.rng.next_u64() % 1000 < 667;
        if late {
            delay += 200_000 + self.rng.next_u64() % 2_000_000;
        }
        Some((Duration::from_micros(delay), late))
    }
}

fn number(bytes: &[u8]) -> NodeId {
    bytes.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

impl Shared {
    /// Forwards one connection until either side closes it.
    fn forward(&self, mut source: TcpStream) -> io::Result<()> {
        source.set_nodelay(true)?;
        source.set_read_timeout(Some(Duration::from_secs(2)))?;
        let hello = PassingHello::read(&mut source)?;
        source.set_read_timeout(None)?;
        let link = (hello.from, hello.to);
        let target = lock(&self.state).targets.get(&link.1).copied();
        let target = target.ok_or(io::ErrorKind::ConnectionRefused)?;
        let mut sink = TcpStream::connect_timeout(&target, Duration::from_millis(500))?;
        sink.set_nodelay(true)?;
        sink.write_all(&hello.bytes)?;
        sink.set_read_timeout(Some(Duration::from_secs(2)))?;
        let answer = PassingHello::read(&mut sink)?;
        sink.set_read_timeout(None)?;
        source.write_all(&answer.bytes)?;
        let (mut back_from, mut back_to) = (sink.try_clone()?, source.try_clone()?);
        // Only rollback counters and probe replies flow in this direction, so copy it verbatim.
        thread::spawn(move || {
            let _ended = io::copy(&mut back_from, &mut back_to);
            let _gone = (back_from.shutdown(Shutdown::Both), back_to.shutdown(Shutdown::Both));
        });
        let closer = sink.try_clone()?;
        let forwarded = answer.pass_greeting(&mut source, &mut sink);
        let ended =
            forwarded.and_then(|()| self.frames(&mut source, link, &Arc::new(Mutex::new(sink))));
        let _gone = (source.shutdown(Shutdown::Both), closer.shutdown(Shutdown::Both));
        ended
    }

    fn frames(
        &self,
        source: &mut TcpStream,
        link: (NodeId, NodeId),
        sink: &Sink,
    ) -> io::Result<()> {
        let codec = Bincode::new(MESSAGE_MAX);
        let mut after = Instant::now();
        loop {
            let mut frame = vec![0; HEADER_LEN];
            source.read_exact(&mut frame)?;
            let len = frame.first_chunk().map_or(0, |len| u32::from_le_bytes(*len));
            assert!(u64::from(len) <= MESSAGE_MAX, "a frame of {len} bytes from node {}", link.0);
            frame.resize(HEADER_LEN + usize::try_from(len).map_err(io::Error::other)?, 0);
            source.read_exact(&mut frame[HEADER_LEN..])?;
            if number(&frame[8..HEADER_LEN]) == NOTICE {
                if lock(&self.state).is_link_up(link) {
                    lock(sink).write_all(&frame)?;
                }
                continue;
            }
            let message = codec.decode(&frame[HEADER_LEN..]).map_err(io::Error::other)?;
            let now = Instant::now();
            let mut state = lock(&self.state);
            state.count(&message, frame.len() - HEADER_LEN);
            if state.closed {
                return Ok(());
            }
            if !state.is_link_up(link) {
                continue;
            }
            let Some((delay, overtaken)) = state.delay(&message) else { continue };
            let mut at = now + delay / self.scale;
            if !overtaken {
                at = at.max(after);
                after = at;
            }
            if delay.is_zero() && at <= now {
                drop(state);
                lock(sink).write_all(&frame)?;
                continue;
            }
            // The byte count grows with each message, so it serves as a sequence number.
            let number = state.traffic.bytes;
            state.late.insert((at, number), DelayedMessage { link, frame, to: Arc::clone(sink) });
            self.changed.notify_all();
        }
    }

    /// Delivers delayed messages when they are due.
    fn deliver(&self) {
        let mut state = lock(&self.state);
        while !state.closed {
            let now = Instant::now();
            let wait = match state.late.keys().next() {
                Some((at, _)) => at.saturating_duration_since(now),
                None => Duration::from_secs(1),
            };
            if !wait.is_zero() {
                let waited = self.changed.wait_timeout(state, wait);
                state = waited.unwrap_or_else(PoisonError::into_inner).0;
                continue;
            }
            if let Some((_, late)) = state.late.pop_first()
                && state.is_link_up(late.link)
            {
                drop(state);
                // If the receiver has exited, the message is lost.
                let _lost = lock(&late.to).write_all(&late.frame);
                state = lock(&self.state);
            }
        }
    }
}
