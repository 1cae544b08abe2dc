//! Carries messages between nodes over TCP.
//!
//! ```text
//!   node ── send ──▶ Outbox (peer, lane) ──▶ thread: connect, hello, frames ──▶ socket
//!   node ◀─ deliver ── thread: frames ◀── hello ◀── accept ◀── socket
//! ```
//! Above: the node, which hands messages over without waiting and is handed those that come in.
//! Below: the standard library's sockets, one thread for each connection, no runtime.
//!
//! Each pair of nodes has three lanes in each direction, each a connection of its own, so that a
//! heartbeat or a vote never waits behind entries, nor entries behind a snapshot. A node that lacks
//! something asks over one more: see `repair`.
//! A message may be lost at any time and nothing here repeats it: Raft does. Messages of one lane
//! do not overtake each other while a connection lasts.
//!
//! INVARIANT: memory is bounded by [`Settings`], never by what a peer claims or sends.
//! Without [`Settings::security`] there is neither encryption nor authentication, and addresses
//! beyond loopback are refused unless [`Settings::insecure`] says otherwise.

mod counter_exchange;
mod dial;
mod endpoint;
mod frame;
mod handshake;
mod inbound;
mod notice;
mod outbound;
mod outbox;
mod probe;
mod repair;
mod route;
#[cfg(test)]
mod tests;
#[cfg(feature = "tls")]
mod tls;
mod validate;
mod wire;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{SocketAddr, TcpListener},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    thread::JoinHandle,
    time::Duration,
};

use hardlog::{EntryId, LogId};

#[doc(hidden)]
pub use self::handshake::PassingHello;
#[cfg(feature = "sim")]
pub(crate) use self::handshake::{VERSION_3, Verdict};
#[cfg(feature = "tls")]
pub use self::tls::{Tls, TlsError};
use self::{
    dial::Dialler,
    inbound::{Hooks, Inbound},
    outbox::{Bounds, LossReporter, Numbered, Outbox},
    repair::{RequestSender, RequestWorker},
    route::{Route, Routes},
};
pub(crate) use self::{
    endpoint::{Endpoint, Host},
    handshake::{Handshaker, PeerContext},
    notice::Notice,
};
pub use self::{
    handshake::VERSION,
    wire::{Security, Socket, Wire},
};
pub use crate::codec::{Bincode, Codec, CodecError};
use crate::{
    member::Member,
    message::{Body, Message, NodeId},
    metrics::Outgoing,
    repair::{RepairRequest, RepairResponse},
    rollback::CounterExchange,
    trace::{self, Tracer},
};

/// For everything up to the answer to the hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// A peer that takes no byte for this long is as good as gone.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// One of the connections between two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// Heartbeats, votes, answers.
    Control = 0,
    /// Entries.
    Log = 1,
    /// Snapshots.
    Snapshot = 2,
}

impl Lane {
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
    Messages(Lane),
    /// Only between nodes that speak version 4.
    Repair,
}

impl Purpose {
    const CONTROL: Self = Self::Messages(Lane::Control);

    fn byte(self) -> u8 {
        match self {
            Self::Messages(lane) => lane as u8,
            Self::Repair => 3,
        }
    }

    fn of(byte: u8) -> Option<Self> {
        let lanes = Lane::ALL.into_iter().map(Self::Messages);
        lanes.chain([Self::Repair]).find(|purpose| purpose.byte() == byte)
    }
}

impl From<Lane> for Purpose {
    fn from(lane: Lane) -> Self {
        Self::Messages(lane)
    }
}

/// Who this node is and whom it talks to.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Its id.
    pub id: NodeId,
    /// The cluster; nodes of another one are refused.
    pub cluster: u64,
    /// Names its log for ever.
    pub log_id: LogId,
    /// How often the log was opened.
    pub incarnation: u64,
    /// All nodes; its own address is not used.
    pub peers: BTreeMap<NodeId, SocketAddr>,
    /// Largest message, in bytes, below 4 GiB.
    pub message_bytes_max: u32,
    /// Bytes that may wait for one lane of one peer.
    pub outbox_bytes_max: u64,
    /// What protects connections and shows who is at the other end.
    pub security: Option<Arc<dyn Security>>,
    /// Allow addresses beyond loopback without that.
    pub insecure: bool,
    /// Where messages that leave, come or get lost are told.
    pub tracer: Tracer,
}

impl Settings {
    /// Whether addresses beyond loopback may be used.
    fn may_go_far(&self) -> bool {
        self.security.is_some() || self.insecure
    }

    fn allows(&self, address: &SocketAddr) -> bool {
        address.ip().is_loopback() || self.may_go_far()
    }
}

/// Connections that this node ended for what they said, since it started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Refusals {
    /// How many.
    pub count: u64,
    /// Who it was the last time, if it had said, and why.
    pub last: Option<(Option<NodeId>, String)>,
}

/// What becomes of a message that came in. May wait: the peer then waits too. False ends the
/// connection.
pub(crate) type Deliver = Arc<dyn Fn(Message) -> bool + Send + Sync>;

/// The running transport.
pub struct Transport {
    settings: Settings,
    /// Where this node is to be reached.
    own_member: Option<Member>,
    handshaker: Arc<Handshaker>,
    routes: Arc<Routes>,
    outboxes: BTreeMap<(NodeId, Lane), Arc<Outbox>>,
    /// To those who were asked for something.
    repair_senders: BTreeMap<NodeId, RequestSender>,
    on_repair_response: repair::ResponseHandler,
    /// Messages sent.
    number: AtomicU64,
    inbound: Arc<Inbound>,
    threads: Vec<JoinHandle<()>>,
    acceptor: Option<JoinHandle<()>>,
}

impl Transport {
    /// Listens, and connects to peers as soon as there is something to tell them.
    ///
    /// # Errors
    /// `InvalidInput` for an address beyond loopback without [`Settings::security`] or
    /// [`Settings::insecure`]; whatever the system says about the listener or threads.
    pub fn start(settings: &Settings, listener: TcpListener, deliver: Deliver) -> io::Result<Self> {
        Self::start_with_context(settings, listener, deliver, PeerContext::default())
    }

    /// As [`Transport::start`], for a node that remembers its peers.
    pub(crate) fn start_with_context(
        settings: &Settings,
        listener: TcpListener,
        deliver: Deliver,
        past: PeerContext,
    ) -> io::Result<Self> {
        let local = listener.local_addr()?;
        let others = settings.peers.iter().filter(|(id, _)| **id != settings.id);
        let mut addresses = others.map(|(_, address)| *address).chain([local]);
        if let Some(address) = addresses.find(|address| !settings.allows(address)) {
            let why = format!("{address} is not a loopback address, and nothing is encrypted");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        let acquaintance = Arc::new(Handshaker {
            cluster: settings.cluster,
            id: settings.id,
            log_id: settings.log_id,
            incarnation: settings.incarnation,
            knows_all_members: past.knows_all_members,
            peers: Mutex::default(),
            seen_peers: Mutex::new(past.seen_peers),
            on_peer_seen: past.on_peer_seen,
            on_rejected: past.on_rejected,
            counters: past.counters,
        });
        let routes = Arc::new(Routes::default());
        let inbound = Inbound::new(
            Arc::clone(&acquaintance),
            settings.message_bytes_max,
            Hooks {
                deliver,
                on_notice: past.on_notice,
                on_repair_request: past.on_repair_request,
                routes: Arc::clone(&routes),
            },
            settings.security.clone(),
            settings.tracer.of(settings.id),
        );
        let mut transport = Self {
            settings: settings.clone(),
            own_member: past.own_member,
            handshaker: acquaintance,
            routes,
            outboxes: BTreeMap::new(),
            repair_senders: BTreeMap::new(),
            on_repair_response: past.on_repair_response,
            number: AtomicU64::new(0),
            inbound: Arc::new(inbound),
            threads: Vec::new(),
            acceptor: None,
        };
        transport.set_peers(&settings.peers)?;
        transport.acceptor = Some(inbound::spawn(&transport.inbound, listener)?);
        Ok(transport)
    }

    /// From now on these are the nodes to talk to, and nobody else. Connections to those that stay
    /// where they are stay open. A peer at an address that is not allowed is left out.
    ///
    /// # Errors
    /// If there is no thread for a connection.
    pub fn set_peers(&mut self, peers: &BTreeMap<NodeId, SocketAddr>) -> io::Result<()> {
        let places = peers.iter().map(|(id, address)| (*id, vec![Endpoint::At(*address)]));
        self.set_endpoints(&places.collect())
    }

    /// As [`Transport::set_peers`], where each may be in several places.
    pub(crate) fn set_endpoints(
        &mut self,
        peers: &BTreeMap<NodeId, Vec<Endpoint>>,
    ) -> io::Result<()> {
        let mut peers = peers.clone();
        peers.remove(&self.settings.id);
        peers.retain(|id, places| {
            // A peer without a known address may still connect and announce one.
            let unknown = places.is_empty();
            places.retain(|place| match place {
                Endpoint::At(address) if !self.settings.allows(address) => {
                    tracing::error!(peer = id, %address, "beyond loopback, and nothing is encrypted");
                    false
                }
                Endpoint::At(_) | Endpoint::Named(_) => true,
            });
            unknown || !places.is_empty()
        });
        let old: Vec<_> = self.routes.lock().keys().copied().collect();
        for id in old.into_iter().filter(|id| !peers.contains_key(id)) {
            self.part_from(id);
        }
        self.threads.retain(|thread| !thread.is_finished());
        for (id, places) in peers {
            let known = self.routes.lock().get(&id).cloned();
            match known {
                Some(route) => route.set(&places),
                None => {
                    self.handshaker_peers().insert(id);
                    self.link(id, places)?;
                }
            }
        }
        Ok(())
    }

    /// Where a peer answered last.
    pub(crate) fn last_address(&self, peer: NodeId) -> Option<SocketAddr> {
        self.routes.lock().get(&peer)?.last_address()
    }

    /// Gives a peer notice of something, if it understands that. Never waits; it may get lost.
    pub(crate) fn send_notice(&self, peer: NodeId, notice: Notice) {
        if let Some(outbox) = self.outboxes.get(&(peer, Lane::Control)) {
            outbox.notice(notice);
        }
    }

    /// Asks a peer for something. Never waits; what it gives, or that it gives nothing, is handed to
    /// the node.
    pub(crate) fn send_repair_request(
        &mut self,
        peer: NodeId,
        ask: RepairRequest,
    ) -> io::Result<()> {
        let Some(route) = self.routes.lock().get(&peer).cloned() else { return Ok(()) };
        if !self.repair_senders.contains_key(&peer) {
            let (questions, thread) = repair::spawn(RequestWorker {
                dialler: self.dialler(peer, route, Purpose::Repair),
                on_response: Arc::clone(&self.on_repair_response),
                bytes_max: self.settings.message_bytes_max,
                inbound: Arc::clone(&self.inbound),
            })?;
            self.repair_senders.insert(peer, questions);
            self.threads.push(thread);
        }
        if let Some(questions) = self.repair_senders.get(&peer) {
            questions.send(ask);
        }
        Ok(())
    }

    fn dialler(&self, peer: NodeId, route: Arc<Route>, purpose: Purpose) -> Dialler {
        Dialler {
            handshaker: Arc::clone(&self.handshaker),
            peer,
            route,
            purpose,
            security: self.settings.security.clone(),
            allow_remote: self.settings.may_go_far(),
        }
    }

    fn handshaker_peers(&self) -> MutexGuard<'_, BTreeSet<NodeId>> {
        self.handshaker.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn part_from(&mut self, id: NodeId) {
        self.handshaker_peers().remove(&id);
        self.inbound.disconnect_peer(id);
        if let Some(route) = self.routes.lock().remove(&id) {
            route.close();
        }
        self.outboxes.retain(|(peer, _), _| *peer != id);
        self.repair_senders.remove(&id);
    }

    fn link(&mut self, peer: NodeId, places: Vec<Endpoint>) -> io::Result<()> {
        let outbox = |lane: Lane| {
            let bounds = lane.bounds(self.settings.outbox_bytes_max);
            (lane, Arc::new(Outbox::new(bounds, self.losses(peer))))
        };
        let outboxes = Lane::ALL.map(outbox);
        let all = outboxes.iter().map(|(_, outbox)| Arc::clone(outbox)).collect();
        let route = Arc::new(Route::new(places, all));
        self.routes.lock().insert(peer, Arc::clone(&route));
        for (lane, outbox) in outboxes {
            self.outboxes.insert((peer, lane), Arc::clone(&outbox));
            let link = outbound::Link {
                dialler: self.dialler(peer, Arc::clone(&route), lane.into()),
                channel: lane,
                outbox,
                codec: Bincode::new(u64::from(self.settings.message_bytes_max)),
                own_member: self.own_member.clone(),
            };
            self.threads.push(outbound::spawn(link)?);
        }
        Ok(())
    }

    /// What is told of messages that do not get to a peer.
    fn losses(&self, peer: NodeId) -> LossReporter {
        let Settings { id, incarnation, ref tracer, .. } = self.settings;
        let meter = Outgoing::to(peer);
        LossReporter { node_tracer: tracer.of(id), from: id, incarnation, to: peer, metrics: meter }
    }

    /// Hands a message over. Never waits; whether it arrives is not known.
    pub fn send(&self, message: Message) {
        let lane = Lane::for_body(&message.body);
        let number = self.number.fetch_add(1, Ordering::Relaxed);
        let Settings { id, incarnation, ref tracer, .. } = self.settings;
        let m = || trace::message_id(id, incarnation, number);
        tracer.note(id, || trace::sent(m(), &message));
        match self.outboxes.get(&(message.to, lane)) {
            Some(outbox) => outbox.push(Numbered { number, message }),
            None => self.losses(message.to).record(number, "nobody knows where it is"),
        }
    }

    /// Messages that were dropped because too many waited for their peer.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.outboxes.values().map(|outbox| outbox.dropped()).sum()
    }

    /// Connections that were ended for what they said.
    #[must_use]
    pub fn refusals(&self) -> Refusals {
        self.inbound.refusals()
    }

    /// Ends all connections and threads. What waits is not sent.
    pub fn shutdown(&mut self) {
        self.outboxes.values().for_each(|outbox| outbox.close());
        self.repair_senders.clear();
        self.inbound.stop();
        for thread in self.acceptor.take().into_iter().chain(self.threads.drain(..)) {
            if thread.join().is_err() {
                tracing::error!("a thread of the transport panicked");
            }
        }
    }
}

/// What fuzzers try: bytes of a hello and of the frames after it. Not part of the API.
///
/// Whatever decodes must encode to the same bytes again, and what the guard lets through must have
/// numbers with which arithmetic is safe.
#[doc(hidden)]
pub fn fuzz(data: &[u8]) {
    const BYTES_MAX: u32 = 1 << 16;
    let codec = Bincode::new(u64::from(BYTES_MAX));
    let _refused = handshake::Hello::read(&mut &data[..]);
    let _refused = CounterExchange::read(&mut &data[..]);
    if let Some(notice) = Notice::decode(data) {
        assert_eq!(notice.encode().as_deref(), Some(data), "one notice in two forms");
    }
    if let Some(ask) = RepairRequest::decode(data) {
        assert_eq!(ask.encode().as_deref(), Some(data), "one question in two forms");
    }
    if let Some(give) = RepairResponse::decode(data, u64::from(BYTES_MAX)) {
        let bytes = give.encode(u64::from(BYTES_MAX));
        assert_eq!(bytes.as_deref(), Some(data), "one answer in two forms");
        let _either =
            RepairRequest::Between { from: 1, anchor: EntryId::new(9, 9) }.is_answered_by(&give);
        let _either =
            RepairRequest::Snapshot { reaches: 1, id: None, offset: 0 }.is_answered_by(&give);
    }
    let mut guard = validate::MessageValidator::default();
    let mut look = |body: &[u8]| {
        let Ok(message) = codec.decode(body) else { return };
        let mut again = Vec::new();
        assert!(codec.encode(&message, &mut again).is_ok(), "decoded, and too large to encode");
        assert_eq!(again, body, "one message in two forms");
        if guard.check(&message).is_ok() {
            assert!(message.term < validate::NUMBER_MAX);
        }
    };
    look(data);
    let (mut from, mut body) = (data, Vec::new());
    while let Ok(Some(_)) = frame::read(&mut from, &mut body, BYTES_MAX) {
        assert!(body.len() <= BYTES_MAX as usize);
        look(&body);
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
