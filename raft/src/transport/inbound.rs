//! Accepts connections from peers, performs the handshake and delivers their messages to the node.
//!
//! Each peer has one connection per channel. A new connection replaces the old one, which may be
//! half-open after the peer's machine crashed.
//!
//! Pending handshakes have a deadline and are limited in number. At the limit the oldest is closed,
//! so idle connections cannot lock out a peer.
//!
//! A protocol violation closes only the offending connection. The reason is logged and recorded in
//! [`Refusals`].

use std::{
    collections::{BTreeMap, VecDeque},
    io::{self, BufReader},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use super::{
    Deliver, HELLO_TIMEOUT, Purpose, Refusals, Routes, Security, Socket, WRITE_TIMEOUT, Wire,
    arrival::Arrival,
    decision::Access,
    frame,
    handshake::{Handshaker, PeerInfo},
    hello::Hello,
    notice::{self, Notice},
    probe,
    repair_server::{self, RequestHandler},
    validate::MessageValidator,
};
use crate::{
    codec::{Bincode, Codec},
    message::NodeId,
    metrics::{self, Incoming},
    trace::{self, NodeTracer},
};

/// The maximum number of connections that have not completed the handshake.
pub(super) const PENDING_HANDSHAKES_MAX: usize = 32;
const READ_BUFFER: usize = 64 << 10;

pub(super) struct Inbound {
    handshaker: Arc<Handshaker>,
    message_bytes_max: u32,
    hooks: Hooks,
    security: Option<Arc<dyn Security>>,
    node_tracer: NodeTracer,
    stopped: AtomicBool,
    connections: Mutex<Connections>,
    refusals: Mutex<Refusals>,
}

/// The receivers of inbound messages and events.
pub(super) struct Hooks {
    pub(super) deliver: Deliver,
    pub(super) on_notice: Box<dyn Fn(NodeId, Notice) + Send + Sync>,
    pub(super) on_repair_request: RequestHandler,
    /// Used to cut short the reconnect backoff for a peer that has just connected to us, and to
    /// report a slow message to its sender.
    pub(super) routes: Arc<Routes>,
}

/// Identifies an established connection. A peer has at most one for each purpose.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ConnectionKey {
    /// The node that opened the connection.
    peer: NodeId,
    /// The purpose that the peer gave in its handshake.
    purpose: Purpose,
    /// A retired copy must not replace the connections of the member with its id.
    access: Access,
}

#[derive(Default)]
struct Connections {
    /// The listening address, to which `stop` connects in order to wake the acceptor thread.
    listener: Option<SocketAddr>,
    /// The number of connections accepted so far, which is used to number them.
    count: u64,
    /// The number and socket of each established connection.
    open: BTreeMap<ConnectionKey, (u64, TcpStream)>,
    /// Connections that have not completed the handshake, oldest first.
    pending: VecDeque<(u64, TcpStream)>,
}

impl Inbound {
    pub(super) fn new(
        handshaker: Arc<Handshaker>,
        message_bytes_max: u32,
        hooks: Hooks,
        security: Option<Arc<dyn Security>>,
        node_tracer: NodeTracer,
    ) -> Self {
        Self {
            handshaker,
            message_bytes_max,
            hooks,
            security,
            node_tracer,
            stopped: AtomicBool::new(false),
            connections: Mutex::default(),
            refusals: Mutex::default(),
        }
    }

    fn connections(&self) -> MutexGuard<'_, Connections> {
        self.connections.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::SeqCst)
    }

    /// Closes all connections. The acceptor thread exits once it is woken.
    pub(super) fn stop(&self) {
        self.stopped.store(true, Ordering::SeqCst);
        let connections = self.connections();
        for (_, stream) in connections.open.values().chain(&connections.pending) {
            // This fails only if the connection is already closed.
            let _gone = stream.shutdown(Shutdown::Both);
        }
    }

    /// Wakes the acceptor thread, which is blocked in `accept`. Returns false if that has failed.
    pub(super) fn wake_acceptor(&self) -> bool {
        let listener = self.connections().listener;
        listener.is_none_or(|address| TcpStream::connect_timeout(&address, HELLO_TIMEOUT).is_ok())
    }

    /// Returns the count of rejected connections and the latest reason.
    pub(super) fn refusals(&self) -> Refusals {
        self.refusals.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn refuse(&self, peer: Option<NodeId>, error: &io::Error) {
        match error.kind() {
            // A port scan or a peer that gave up is not worth a warning.
            io::ErrorKind::UnexpectedEof => {
                tracing::debug!(peer, %error, "peer closed the connection");
            }
            _ => tracing::warn!(peer, %error, "rejected a peer connection"),
        }
        metrics::refused();
        let mut refusals = self.refusals.lock().unwrap_or_else(PoisonError::into_inner);
        refusals.count += 1;
        refusals.last = Some((peer, error.to_string()));
    }

    pub(super) fn has_control_connection(&self, peer: NodeId) -> bool {
        let key = ConnectionKey { peer, purpose: Purpose::CONTROL, access: Access::Full };
        self.connections().open.contains_key(&key)
    }

    /// Closes all inbound connections of a removed peer.
    pub(super) fn disconnect_peer(&self, peer: NodeId) {
        for (key, (_, socket)) in &self.connections().open {
            if key.peer == peer {
                let _gone = socket.shutdown(Shutdown::Both);
            }
        }
    }

    /// Registers a new connection as pending, and returns its number.
    fn add_pending(&self, stream: &TcpStream) -> io::Result<u64> {
        let mut connections = self.connections();
        if connections.pending.len() >= PENDING_HANDSHAKES_MAX
            && let Some((_, oldest)) = connections.pending.pop_front()
        {
            let _gone = oldest.shutdown(Shutdown::Both);
        }
        connections.count += 1;
        let number = connections.count;
        connections.pending.push_back((number, stream.try_clone()?));
        Ok(number)
    }

    fn remove_pending(&self, number: u64) {
        self.connections().pending.retain(|(of, _)| *of != number);
    }

    /// Makes `stream` the current connection for `key` and closes the previous one. Returns `false`
    /// if the transport is stopping.
    fn register(&self, key: ConnectionKey, number: u64, stream: TcpStream) -> bool {
        let mut connections = self.connections();
        if self.is_stopped() {
            return false;
        }
        if let Some((_, old)) = connections.open.insert(key, (number, stream)) {
            let _gone = old.shutdown(Shutdown::Both);
        }
        true
    }

    /// Removes connection `number`. Returns `false` if a newer one had already replaced it.
    fn unregister(&self, key: ConnectionKey, number: u64) -> bool {
        let mut connections = self.connections();
        let own = connections.open.get(&key).is_some_and(|(open, _)| *open == number);
        if own {
            connections.open.remove(&key);
        }
        own
    }
}

pub(super) fn spawn(inbound: &Arc<Inbound>, listener: TcpListener) -> io::Result<JoinHandle<()>> {
    inbound.connections().listener = Some(listener.local_addr()?);
    let inbound = Arc::clone(inbound);
    thread::Builder::new().name("accept".to_owned()).spawn(move || accept(&inbound, &listener))
}

fn accept(inbound: &Arc<Inbound>, listener: &TcpListener) {
    while !inbound.is_stopped() {
        let stream = match listener.accept() {
            Ok((stream, _)) => stream,
            Err(error) => {
                // Most likely out of file descriptors. Wait for other threads to close some.
                tracing::warn!(%error, "accept failed");
                thread::sleep(Duration::from_millis(50));
                continue;
            }
        };
        if inbound.is_stopped() {
            return;
        }
        if let Err(error) = spawn_connection(inbound, stream) {
            tracing::warn!(%error, "cannot serve a peer connection; closing it");
        }
    }
}

fn spawn_connection(inbound: &Arc<Inbound>, stream: TcpStream) -> io::Result<()> {
    let number = inbound.add_pending(&stream)?;
    let shared = Arc::clone(inbound);
    let serve = move || {
        if let Err(error) = serve(&shared, stream, number) {
            tracing::debug!(%error, "connection ended");
        }
    };
    let spawned = thread::Builder::new().name("from".to_owned()).spawn(serve);
    spawned.map(|_detached| ()).inspect_err(|_| inbound.remove_pending(number))
}

fn serve(inbound: &Inbound, stream: TcpStream, number: u64) -> io::Result<()> {
    let result = run_handshake(inbound, stream);
    inbound.remove_pending(number);
    let (hello, peer, mut wire) = result.inspect_err(|error| inbound.refuse(None, error))?;
    let access = peer.access;
    let key = ConnectionKey { peer: hello.from, purpose: hello.purpose, access };
    wire.socket().finish_handshake(WRITE_TIMEOUT)?;
    if !inbound.register(key, number, wire.socket().handle()?) {
        return Ok(());
    }
    inbound.hooks.routes.wake(hello.from);
    let is_measured = hello.purpose == Purpose::CONTROL && access == Access::Full;
    let incoming = Incoming::from(hello.from);
    if is_measured {
        incoming.connected();
    }
    let ended = match hello.purpose {
        Purpose::Messages(_) => receive(inbound, &hello, access, wire, &incoming),
        Purpose::Repair => repair_server::serve(wire, inbound.message_bytes_max, |request| {
            (!inbound.is_stopped()).then(|| (inbound.hooks.on_repair_request)(hello.from, request))
        }),
    };
    if inbound.unregister(key, number) && is_measured {
        incoming.disconnected();
    }
    if let Err(error) = &ended
        && error.kind() == io::ErrorKind::InvalidData
    {
        inbound.refuse(Some(key.peer), error);
    }
    ended
}

/// Performs the TLS handshake, if configured, and then the hello exchange.
fn run_handshake(
    inbound: &Inbound,
    stream: TcpStream,
) -> io::Result<(Hello, PeerInfo, Box<dyn Wire>)> {
    let socket = Socket::new(stream, HELLO_TIMEOUT)?;
    let mut wire: Box<dyn Wire> = match &inbound.security {
        Some(security) => security.accept(socket)?,
        None => Box::new(socket),
    };
    let (hello, peer) = inbound.handshaker.accept(&mut wire)?;
    Ok((hello, peer, wire))
}

fn receive(
    inbound: &Inbound,
    peer: &Hello,
    access: Access,
    wire: Box<dyn Wire>,
    incoming: &Incoming,
) -> io::Result<()> {
    let codec = Bincode::new(u64::from(inbound.message_bytes_max));
    let mut stream = BufReader::with_capacity(READ_BUFFER, wire);
    let mut validator = MessageValidator::default();
    let mut body = Vec::new();
    let report_delay = || {
        if peer.purpose != Purpose::CONTROL {
            inbound.hooks.routes.send_notice(peer.from, Notice::Arriving);
        }
    };
    let bytes_max = inbound.message_bytes_max;
    while let Some(number) =
        frame::read(&mut Arrival::new(&mut stream, report_delay), &mut body, bytes_max)?
    {
        incoming.bytes.increment((frame::HEADER_LEN + body.len()) as u64);
        if number == notice::NUMBER {
            match Notice::decode(&body) {
                Some(Notice::Probe) => probe::answer(stream.get_mut().as_mut()),
                _ if access == Access::RepairsOnly => {}
                Some(Notice::Number(number)) => {
                    inbound.handshaker.on_peer_counter(peer.from, number);
                }
                Some(notice) => (inbound.hooks.on_notice)(peer.from, notice),
                None => {}
            }
            continue;
        }
        if access == Access::RepairsOnly {
            // The peer raised its counter during the handshake. The next one admits it fully.
            return Ok(());
        }
        let message =
            codec.decode(&body).map_err(|error| frame::invalid_data(error.to_string()))?;
        if message.from != peer.from || message.to != inbound.handshaker.id {
            return Err(frame::invalid_data(format!(
                "node {} sent a misaddressed message that claims to be from node {}",
                peer.from, message.from
            )));
        }
        validator.check(&message).map_err(|why| frame::invalid_data(why.to_string()))?;
        let message_id = || trace::message_id(peer.from, peer.incarnation, number);
        inbound.node_tracer.note(|| trace::received(message_id(), &message));
        if inbound.is_stopped() || !(inbound.hooks.deliver)(message) {
            return Ok(());
        }
        body.shrink_to(READ_BUFFER.max(body.len()));
    }
    Ok(())
}
