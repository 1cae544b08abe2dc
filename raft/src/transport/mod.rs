//! Sends Raft messages between nodes over TCP.
//!
//! ```text
//!   node ── send ──▶ Outbox (peer, channel) ──▶ thread: connect, hello, frames ──▶ socket
//!   node ◀─ deliver ── thread: frames ◀── hello ◀── accept ◀── socket
//! ```
//! Sending never blocks the node, and a callback delivers received messages. The transport uses the
//! standard library's blocking sockets, with one thread per connection and no async runtime.
//!
//! Each pair of nodes has three channels ([`Channel`]) in each direction. Each is a separate
//! connection, so heartbeats and votes never wait for entries, and entries never wait for a
//! snapshot. Repair requests use a fourth connection (see `repair`).
//!
//! Any message may be lost. The transport leaves retransmission to Raft. Messages on one connection
//! arrive in order.
//!
//! INVARIANT: memory use is bounded by [`Settings`], regardless of what a peer claims or sends.
//!
//! Without [`Settings::security`] there is no encryption or authentication, so non-loopback
//! addresses are rejected unless [`Settings::insecure`] is set.

mod admission;
mod arrival;
mod decision;
mod dial;
mod endpoint;
mod frame;
mod greeting;
mod handshake;
pub(crate) mod hello;
mod inbound;
mod notice;
mod outbound;
mod outbox;
mod probe;
mod repair;
mod repair_server;
mod route;
mod senders;
#[cfg(test)]
pub(crate) mod tests;
#[cfg(feature = "tls")]
pub(crate) mod tls;
mod validate;
mod wire;

use std::{
    collections::BTreeMap,
    io,
    net::{SocketAddr, TcpListener},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    thread::JoinHandle,
    time::Duration,
};

use hardlog::{EntryId, LogId};

#[cfg(feature = "tls")]
pub use self::tls::{Tls, TlsError};
pub(crate) use self::{
    admission::{Admission, History},
    endpoint::{Endpoint, Host},
    handshake::{Handshaker, PeerContext},
    notice::Notice,
};
use self::{
    dial::Dialler,
    greeting::Greeting,
    inbound::{Hooks, Inbound},
    outbox::{Bounds, LossReporter, Numbered, Outbox},
    repair::{RequestSender, RequestWorker},
    route::{Route, Routes},
};
#[cfg(feature = "sim")]
pub(crate) use self::{
    handshake::{Exchange, GreetingError, Peers},
    hello::Verdict,
};
pub use self::{
    hello::VERSION,
    wire::{Security, Socket, Wire},
};
pub use crate::codec::{Bincode, Codec, CodecError};
use crate::{
    message::{Body, Message, NodeId},
    metrics::Outgoing,
    repair::{RepairRequest, RepairResponse},
    trace::{self, Tracer},
};

/// The deadline for the entire handshake, including TLS.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// A connection is considered dead if a write makes no progress for this long.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// A channel: one of the three connections over which a node sends messages to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Channel {
    /// Heartbeats, votes and all replies.
    Control = 0,
    /// Log entries.
    Log = 1,
    /// Snapshot chunks.
    Snapshot = 2,
}

impl Channel {
    const ALL: [Self; 3] = [Self::Control, Self::Log, Self::Snapshot];

    fn for_body(body: &Body) -> Self {
        match body {
            Body::Append { .. } => Self::Log,
            Body::Snapshot(_) => Self::Snapshot,
            Body::PreVote { .. }
            | Body::PreVoteReply { .. }
            | Body::Vote { .. }
            | Body::VoteReply { .. }
            | Body::AppendReply(_)
            | Body::Heartbeat { .. }
            | Body::HeartbeatReply { .. }
            | Body::SnapshotReply { .. }
            | Body::TimeoutNow => Self::Control,
        }
    }

    fn bounds(self, bytes: u64) -> Bounds {
        match self {
            Self::Control => Bounds { messages: 1024, bytes: 1 << 20 },
            Self::Log => Bounds { messages: 1024, bytes },
            Self::Snapshot => Bounds { messages: 4, bytes },
        }
    }
}

/// What a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Purpose {
    Messages(Channel),
    /// Repair requests and responses.
    Repair,
}

impl Purpose {
    const CONTROL: Self = Self::Messages(Channel::Control);

    fn byte(self) -> u8 {
        match self {
            Self::Messages(channel) => channel as u8,
            Self::Repair => 3,
        }
    }

    fn of(byte: u8) -> Option<Self> {
        let channels = Channel::ALL.into_iter().map(Self::Messages);
        channels.chain([Self::Repair]).find(|purpose| purpose.byte() == byte)
    }
}

impl From<Channel> for Purpose {
    fn from(channel: Channel) -> Self {
        Self::Messages(channel)
    }
}

/// The identity of this node, its peers, and the limits of the transport.
#[derive(Clone, Debug)]
pub struct Settings {
    /// This node's id.
    pub id: NodeId,
    /// The cluster id. Nodes of other clusters are rejected.
    pub cluster: u64,
    /// The permanent id of this node's log.
    pub log_id: LogId,
    /// The number of times that the log has been opened.
    pub incarnation: u64,
    /// The address of each node. This node's own entry is ignored.
    pub peers: BTreeMap<NodeId, SocketAddr>,
    /// The maximum size of an encoded message, in bytes.
    pub message_bytes_max: u32,
    /// The maximum number of bytes queued for a peer on each of the entry and snapshot channels.
    pub outbox_bytes_max: u64,
    /// Encrypts connections and authenticates peers.
    pub security: Option<Arc<dyn Security>>,
    /// Allows non-loopback addresses even without `security`.
    pub insecure: bool,
    /// Receives an event for each message that is sent, received or lost.
    pub tracer: Tracer,
}

impl Settings {
    /// Returns whether non-loopback addresses may be used.
    fn allows_remote(&self) -> bool {
        self.security.is_some() || self.insecure
    }

    fn allows(&self, address: &SocketAddr) -> bool {
        address.ip().is_loopback() || self.allows_remote()
    }
}

/// The connections that this node has closed because of a failed handshake or a protocol violation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Refusals {
    /// The number of such connections since the transport started.
    pub count: u64,
    /// The most recent one: the peer, if it completed the handshake, and the reason.
    pub last: Option<(Option<NodeId>, String)>,
}

/// The callback for received messages. It may block, which applies backpressure to the peer.
/// Returning `false` closes the connection.
pub(crate) type Deliver = Arc<dyn Fn(Message) -> bool + Send + Sync>;

/// A running transport. Dropping it closes all connections.
pub struct Transport {
    settings: Settings,
    announcements: outbound::Announcements,
    handshaker: Arc<Handshaker>,
    routes: Arc<Routes>,
    outboxes: BTreeMap<(NodeId, Channel), Arc<Outbox>>,
    /// One sender per peer, created by the first repair request to that peer.
    repair_senders: BTreeMap<NodeId, RequestSender>,
    on_repair_response: repair_server::ResponseHandler,
    /// The number to assign to the next message.
    number: AtomicU64,
    inbound: Arc<Inbound>,
    threads: Vec<JoinHandle<()>>,
    /// The channels whose sending thread has not been started yet.
    unstarted: Vec<outbound::Link>,
    /// The last attempt to start those threads failed.
    lacks_threads: bool,
    acceptor: Option<JoinHandle<()>>,
}

impl Transport {
    /// Starts accepting connections on `listener`, and connects to the peers in the background.
    ///
    /// # Errors
    /// Returns `InvalidInput` for a non-loopback address without [`Settings::security`] or
    /// [`Settings::insecure`]. Also fails if the listener is unusable or a thread cannot start.
    pub fn start(settings: &Settings, listener: TcpListener, deliver: Deliver) -> io::Result<Self> {
        Self::start_with_context(settings, listener, deliver, PeerContext::default())
    }

    /// Like [`Transport::start`], but with the node's stored peer information and callbacks.
    pub(crate) fn start_with_context(
        settings: &Settings,
        listener: TcpListener,
        deliver: Deliver,
        context: PeerContext,
    ) -> io::Result<Self> {
        let local = listener.local_addr()?;
        let others = settings.peers.iter().filter(|(id, _)| **id != settings.id);
        let mut addresses = others.map(|(_, address)| *address).chain([local]);
        if let Some(address) = addresses.find(|address| !settings.allows(address)) {
            let why = format!("{address} is not a loopback address; use TLS or set `insecure`");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        let admission = context.admission.unwrap_or_else(|| only_peers(&settings.peers));
        let mut peers = endpoints(&settings.peers);
        peers.retain(|id, _| !admission.removed.contains(id));
        let handshaker = Arc::new(Handshaker {
            cluster: settings.cluster,
            id: settings.id,
            log_id: settings.log_id,
            incarnation: settings.incarnation,
            peers: Mutex::new(
                handshake::Peers::new(admission, context.seen_peers).with_origin(context.origin),
            ),
            on_report: context.on_report,
            counters: context.counters,
        });
        let routes = Arc::new(Routes::default());
        let inbound = Inbound::new(
            Arc::clone(&handshaker),
            settings.message_bytes_max,
            Hooks {
                deliver,
                on_notice: context.on_notice,
                on_repair_request: context.on_repair_request,
                routes: Arc::clone(&routes),
            },
            settings.security.clone(),
            settings.tracer.of(settings.id),
        );
        let mut transport = Self {
            settings: settings.clone(),
            announcements: Arc::default(),
            handshaker,
            routes,
            outboxes: BTreeMap::new(),
            repair_senders: BTreeMap::new(),
            on_repair_response: context.on_repair_response,
            number: AtomicU64::new(0),
            inbound: Arc::new(inbound),
            threads: Vec::new(),
            unstarted: Vec::new(),
            lacks_threads: false,
            acceptor: None,
        };
        if let Some(own) = context.own_member {
            transport.announce(&Notice::Place(own));
        }
        transport.set_endpoints(&peers);
        transport.start_senders()?;
        transport.acceptor = Some(inbound::spawn(&transport.inbound, listener)?);
        Ok(transport)
    }

    /// Replaces the set of peers. Connections to peers with an unchanged address stay open. A peer
    /// whose address is not allowed is skipped, and an error is logged.
    ///
    /// # Errors
    /// Fails if a connection thread cannot be spawned.
    pub fn set_peers(&mut self, peers: &BTreeMap<NodeId, SocketAddr>) -> io::Result<()> {
        self.set_admission(only_peers(peers));
        self.set_endpoints(&endpoints(peers));
        self.start_senders()
    }

    /// Replaces the set of nodes that may connect.
    pub(crate) fn set_admission(&self, admission: Admission) {
        let removed = admission.removed.clone();
        for id in self.handshaker.set_admission(admission).union(&removed) {
            self.inbound.disconnect_peer(*id);
            if let Some(route) = self.routes.lock().get(id) {
                route.invalidate_connections();
                route.wake();
            }
        }
    }

    /// Replaces the set of nodes to connect to. Each may have several endpoints.
    pub(crate) fn set_endpoints(&mut self, peers: &BTreeMap<NodeId, Vec<Endpoint>>) {
        let mut peers = peers.clone();
        peers.remove(&self.settings.id);
        peers.retain(|id, endpoints| {
            // A peer without a known address may still connect and announce one.
            let unknown = endpoints.is_empty();
            endpoints.retain(|endpoint| match endpoint {
                Endpoint::At(address) if !self.settings.allows(address) => {
                    tracing::error!(peer = id, %address, "skipping non-loopback address: no TLS");
                    false
                }
                Endpoint::At(_) | Endpoint::Named(_) => true,
            });
            unknown || !endpoints.is_empty()
        });
        let old: Vec<_> = self.routes.lock().keys().copied().collect();
        for id in old.into_iter().filter(|id| !peers.contains_key(id)) {
            self.remove_peer(id);
        }
        self.threads.retain(|thread| !thread.is_finished());
        for (id, endpoints) in peers {
            let known = self.routes.lock().get(&id).cloned();
            match known {
                Some(route) => route.set(&endpoints),
                None => self.link(id, endpoints),
            }
        }
        self.retry_senders();
    }

    /// Returns the address of the last successful connection to `peer`.
    pub(crate) fn last_address(&self, peer: NodeId) -> Option<SocketAddr> {
        self.routes.lock().get(&peer)?.last_address()
    }

    /// Returns whether the connection on which `peer` sends its notices is open.
    pub(crate) fn is_connected_from(&self, peer: NodeId) -> bool {
        self.inbound.has_control_connection(peer)
    }

    /// Queues a notice without blocking. It may be lost.
    pub(crate) fn send_notice(&self, peer: NodeId, notice: Notice) {
        if let Some(outbox) = self.outboxes.get(&(peer, Channel::Control)) {
            outbox.notice(notice);
        }
    }

    /// Sends `notice` to all peers, now and on every later connection, in place of any earlier
    /// announcement of its kind.
    pub(crate) fn announce(&self, notice: &Notice) {
        let mut announcements = self.announcements.lock().unwrap_or_else(PoisonError::into_inner);
        announcements.insert(notice.kind(), notice.clone());
        drop(announcements);
        for peer in self.routes.lock().keys() {
            self.send_notice(*peer, notice.clone());
        }
    }

    /// Queues a repair request without blocking. The response is passed to `on_repair_response`,
    /// and is empty if the exchange fails. Requests to unknown or busy peers may be dropped.
    pub(crate) fn send_repair_request(&mut self, peer: NodeId, request: RepairRequest) {
        let Some(route) = self.routes.lock().get(&peer).cloned() else { return };
        if !self.repair_senders.contains_key(&peer) {
            let spawned = repair::spawn(RequestWorker {
                dialler: self.dialler(peer, route, Purpose::Repair),
                on_response: Arc::clone(&self.on_repair_response),
                bytes_max: self.settings.message_bytes_max,
                inbound: Arc::clone(&self.inbound),
            });
            match spawned {
                Ok((sender, thread)) => {
                    self.repair_senders.insert(peer, sender);
                    self.threads.push(thread);
                }
                // The request times out, and is sent again.
                Err(error) => tracing::warn!(
                    peer,
                    %error,
                    "cannot start a thread for repair requests; will retry. Check the limit on threads"
                ),
            }
        }
        if let Some(sender) = self.repair_senders.get(&peer) {
            sender.send(request);
        }
    }

    fn dialler(&self, peer: NodeId, route: Arc<Route>, purpose: Purpose) -> Dialler {
        Dialler {
            handshaker: Arc::clone(&self.handshaker),
            peer,
            route,
            purpose,
            security: self.settings.security.clone(),
            allow_remote: self.settings.allows_remote(),
        }
    }

    fn remove_peer(&mut self, id: NodeId) {
        self.inbound.disconnect_peer(id);
        if let Some(route) = self.routes.lock().remove(&id) {
            route.close();
        }
        self.outboxes.retain(|(peer, _), _| *peer != id);
        self.unstarted.retain(|link| link.dialler.peer != id);
        self.repair_senders.remove(&id);
    }

    /// Returns the reporter for lost messages to `peer`.
    fn loss_reporter(&self, peer: NodeId) -> LossReporter {
        let Settings { id, incarnation, ref tracer, .. } = self.settings;
        let metrics = Outgoing::to(peer);
        LossReporter { node_tracer: tracer.of(id), from: id, incarnation, to: peer, metrics }
    }

    /// Queues a message without blocking. Delivery is not guaranteed.
    pub fn send(&self, message: Message) {
        let channel = Channel::for_body(&message.body);
        let number = self.number.fetch_add(1, Ordering::Relaxed);
        let Settings { id, incarnation, ref tracer, .. } = self.settings;
        let m = || trace::message_id(id, incarnation, number);
        tracer.note(id, || trace::sent(m(), &message));
        match self.outboxes.get(&(message.to, channel)) {
            Some(outbox) => outbox.push(Numbered { number, message }),
            None => self.loss_reporter(message.to).record(number, "nobody knows where it is"),
        }
    }

    /// Returns the number of messages to current peers that were dropped because a queue was full.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.outboxes.values().map(|outbox| outbox.dropped()).sum()
    }

    /// Returns the count of rejected connections and the latest reason.
    #[must_use]
    pub fn refusals(&self) -> Refusals {
        self.inbound.refusals()
    }

    /// Closes all connections and stops the threads. Queued messages are discarded.
    pub fn shutdown(&mut self) {
        self.outboxes.values().for_each(|outbox| outbox.close());
        self.repair_senders.clear();
        self.inbound.stop();
        // Waking the acceptor needs a descriptor, which the process may lack for a while.
        let is_accepting = || self.acceptor.as_ref().is_some_and(|thread| !thread.is_finished());
        while is_accepting() && !self.inbound.wake_acceptor() {
            std::thread::sleep(std::time::Duration::from_millis(50));
        }
        for thread in self.acceptor.take().into_iter().chain(self.threads.drain(..)) {
            if thread.join().is_err() {
                tracing::error!("a transport thread panicked");
            }
        }
    }
}

fn only_peers(peers: &BTreeMap<NodeId, SocketAddr>) -> Admission {
    Admission::only(peers.keys().copied())
}

fn endpoints(peers: &BTreeMap<NodeId, SocketAddr>) -> BTreeMap<NodeId, Vec<Endpoint>> {
    peers.iter().map(|(id, address)| (*id, vec![Endpoint::At(*address)])).collect()
}

/// The fuzzing entry point, which runs every decoder on `data`. Not part of the API.
///
/// Anything that decodes must encode to the same bytes, and a message that passes validation must
/// have a term that cannot overflow.
#[doc(hidden)]
pub fn fuzz(data: &[u8]) {
    const BYTES_MAX: u32 = 1 << 16;
    let codec = Bincode::new(u64::from(BYTES_MAX));
    let _refused = hello::Hello::read(&mut &data[..]);
    let _refused = Greeting::read(&mut &data[..], 0);
    if let Some(notice) = Notice::decode(data) {
        let again = notice.encode().expect("a decoded notice can be encoded");
        // A state contains a set, whose ids the sender may have repeated or reordered.
        assert!(again == data || matches!(notice, Notice::State(_)), "notice does not round-trip");
        assert_eq!(Notice::decode(&again), Some(notice), "notice changes in a round trip");
    }
    if let Some(request) = RepairRequest::decode(data) {
        assert_eq!(request.encode().as_deref(), Some(data), "request does not round-trip");
    }
    if let Some(response) = RepairResponse::decode(data, u64::from(BYTES_MAX)) {
        let bytes = response.encode(u64::from(BYTES_MAX));
        assert_eq!(bytes.as_deref(), Some(data), "response does not round-trip");
        let _either = RepairRequest::Between { from: 1, anchor: EntryId::new(9, 9) }
            .is_answered_by(&response);
        let _either =
            RepairRequest::Snapshot { min_index: 1, id: None, offset: 0 }.is_answered_by(&response);
    }
    let mut validator = validate::MessageValidator::default();
    let mut check = |body: &[u8]| {
        let Ok(message) = codec.decode(body) else { return };
        let mut again = Vec::new();
        assert!(codec.encode(&message, &mut again).is_ok(), "decoded, and too large to encode");
        assert_eq!(again, body, "message does not round-trip");
        if validator.check(&message).is_ok() {
            assert!(message.term < validate::NUMBER_MAX);
        }
    };
    check(data);
    let (mut from, mut body) = (data, Vec::new());
    while let Ok(Some(_)) = frame::read(&mut from, &mut body, BYTES_MAX) {
        assert!(body.len() <= BYTES_MAX as usize);
        check(&body);
    }
}

impl Drop for Transport {
    fn drop(&mut self) {
        self.shutdown();
    }
}

impl std::fmt::Debug for Transport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Transport").field("outboxes", &self.outboxes.len()).finish_non_exhaustive()
    }
}
