//! The handshake that precedes the first message on a connection.
//!
//! Both sides check the other's hello: the protocol version, the cluster id, the node ids, and that
//! the peer is admitted (see `admission`). They then exchange greetings.
//!
//! A node whose disk was wiped or rolled back has forgotten its votes and acknowledgements. A wipe
//! changes its log id, so peers that knew the node reject it. A rollback is detected with the
//! counters that peers store (see `rollback`). Until we have a counter for a peer, we
//! compare the incarnation, which grows each time the log is opened. Peers persist all of these.
//! `decision` says when such a claim ends a node. It is then usually recorded, because members added
//! later would not know the node's history and would accept it.
//!
//! A node that rejects a peer's log still sends its greeting, so that the peer can weigh the claim.

mod facts;

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Write},
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use hardlog::LogId;

use super::{
    Channel, Purpose, Wire,
    admission::{Admission, Founding},
    decision::{Access, Claim, Cluster, Decision, Facts, decide, may_record},
    frame::invalid_data,
    greeting::{Greeting, SenderStatus, too_old},
    hello::{Hello, SUPPORTS_V4, VERSION, VERSION_3, Verdict},
    notice::Notice,
    repair_server::{RequestHandler, ResponseHandler},
};
use crate::{
    member::Member,
    message::NodeId,
    origin::Origin,
    repair::{RepairData, RepairResponse},
    rollback::RollbackCounters,
    tasks::Report,
};

/// The node's interface to the transport: stored information about peers, callbacks for peer
/// events, and the information that the node announces about itself.
pub(crate) struct PeerContext {
    pub(crate) seen_peers: BTreeMap<NodeId, (LogId, u64)>,
    /// Called with the results of handshakes that the node must store or act on.
    pub(crate) on_report: Box<dyn Fn(Report) + Send + Sync>,
    /// Called when a peer sends a notice.
    pub(crate) on_notice: Box<dyn Fn(NodeId, Notice) + Send + Sync>,
    /// Serves a peer's repair request.
    pub(crate) on_repair_request: RequestHandler,
    /// Called with a peer's response to this node's repair request.
    pub(crate) on_repair_response: ResponseHandler,
    /// The nodes that may connect. With `None`, those are exactly the transport's peers.
    pub(crate) admission: Option<Admission>,
    /// The origin that the log stores, if any.
    pub(crate) origin: Option<Origin>,
    /// This node's advertised addresses, if known.
    pub(crate) own_member: Option<Member>,
    /// The counters with which nodes detect a rolled-back directory.
    pub(crate) counters: Arc<RollbackCounters>,
}

impl Default for PeerContext {
    fn default() -> Self {
        let (on_notice, counters) = (Box::new(|_, _| {}), Arc::default());
        let on_repair_request =
            Box::new(|_, _| RepairResponse { commit: 0, data: RepairData::Nothing });
        let on_repair_response = Arc::new(|_, _| {});
        Self {
            seen_peers: BTreeMap::new(),
            on_report: Box::new(|_| {}),
            on_notice,
            on_repair_request,
            on_repair_response,
            admission: None,
            origin: None,
            own_member: None,
            counters,
        }
    }
}

/// What the handshake revealed about a peer.
#[derive(Clone, Copy, Debug)]
pub(super) struct PeerInfo {
    pub(super) incarnation: u64,
    pub(super) access: Access,
}

/// The messages of one handshake, as one side sees them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Exchange {
    /// The peer's hello, with its verdict on this node.
    pub(crate) hello: Hello,
    /// This node has opened the connection.
    pub(crate) has_dialled: bool,
    /// This node's greeting, even if the handshake ended before it was sent.
    pub(crate) sent: Greeting,
    /// `None` if the peer has refused this node as a stranger.
    pub(crate) received: Option<Greeting>,
}

impl Exchange {
    fn status(&self) -> Option<SenderStatus> {
        Some(self.received?.status)
    }
}

/// Performs handshakes. Holds this node's identity and the last known identity of each peer.
pub(crate) struct Handshaker {
    pub(crate) cluster: u64,
    pub(crate) id: NodeId,
    pub(crate) log_id: LogId,
    pub(crate) incarnation: u64,
    pub(crate) peers: Mutex<Peers>,
    pub(crate) on_report: Box<dyn Fn(Report) + Send + Sync>,
    pub(crate) counters: Arc<RollbackCounters>,
}

/// What a [`Handshaker`] knows about other nodes.
#[derive(Debug, Default)]
pub(crate) struct Peers {
    admission: Admission,
    origin: Origin,
    /// The unknown nodes that were accepted.
    unknown: BTreeSet<NodeId>,
    /// The log id and incarnation last seen from each peer.
    seen: BTreeMap<NodeId, (LogId, u64)>,
    /// The admitted peers whose last handshake claimed that this node was wiped.
    witnesses: BTreeSet<NodeId>,
}

impl Peers {
    pub(crate) fn new(admission: Admission, seen: BTreeMap<NodeId, (LogId, u64)>) -> Self {
        let origin = Origin::founded_by(admission.founders.iter().copied());
        Self { admission, origin, seen, ..Self::default() }
    }

    /// Uses the origin that the log stores, if there is one.
    pub(crate) fn with_origin(self, stored: Option<Origin>) -> Self {
        Self { origin: stored.unwrap_or(self.origin), ..self }
    }

    fn admits(&mut self, id: NodeId) -> bool {
        if self.admission.known.contains(&id) {
            return true;
        }
        if self.admission.removed.contains(&id) {
            return false;
        }
        if self.unknown.len() < self.admission.unknown_max {
            self.unknown.insert(id);
        }
        self.unknown.contains(&id)
    }
}

/// Why a peer's greeting ends the handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum GreetingError {
    #[error("this node's disk was rolled back: node {0} has seen a newer state")]
    RolledBack(NodeId),
    #[error(
        "rejected node {0}: its cluster was founded with other members, or one side was rescued. A \
         new node must start with an empty directory as a joining node (--create --join in \
         hardlog-kv), and then be added"
    )]
    OtherFounders(NodeId),
    #[error(
        "rejected node {0}: it belongs to another cluster that has the same cluster id. Check the \
         peers in the settings of both nodes"
    )]
    OtherIdentity(NodeId),
    #[error("node {0} rejected this node: {why}", why = .1.text())]
    Rejected(NodeId, Verdict),
}

impl GreetingError {
    fn new(hello: &Hello, facts: Facts) -> Self {
        let peer = hello.from;
        match (facts.cluster, facts.claim) {
            (Cluster::OtherIdentity, _) => Self::OtherIdentity(peer),
            _ if hello.verdict != Verdict::Welcome => Self::Rejected(peer, hello.verdict),
            (Cluster::OtherFounders, _) => Self::OtherFounders(peer),
            (_, Claim::Wiped) => Self::Rejected(peer, Verdict::Log),
            _ => Self::RolledBack(peer),
        }
    }
}

impl From<GreetingError> for io::Error {
    fn from(error: GreetingError) -> Self {
        invalid_data(error.to_string())
    }
}

impl Handshaker {
    fn peers(&self) -> MutexGuard<'_, Peers> {
        // Poisoning is harmless, because no update can panic halfway.
        self.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the admission. Returns the nodes without a record on which the decision may have
    /// changed. Their connections must be closed, so that a new handshake records or refuses them.
    pub(crate) fn set_admission(&self, admission: Admission) -> BTreeSet<NodeId> {
        let mut peers = self.peers();
        let is_decided =
            |id: &NodeId| admission.known.contains(id) || admission.removed.contains(id);
        let (mut decided, unknown): (BTreeSet<_>, _) =
            std::mem::take(&mut peers.unknown).into_iter().partition(is_decided);
        peers.unknown = unknown;
        let has_joined = peers.admission.is_joining && !admission.is_joining;
        let has_advanced = peers.admission.history.stage() != admission.history.stage();
        let lacks_record = |id: &&NodeId| **id != self.id && !peers.seen.contains_key(id);
        if has_joined || has_advanced && !admission.is_joining {
            decided.extend(admission.known.union(&peers.unknown).filter(lacks_record));
        }
        decided.extend(admission.members.difference(&peers.admission.members).filter(lacks_record));
        peers.admission = admission;
        decided
    }

    /// Whether `peer` is a member or a configured peer.
    #[cfg(feature = "sim")]
    pub(crate) fn knows(&self, peer: NodeId) -> bool {
        self.peers().admission.known.contains(&peer)
    }

    /// Builds this node's hello for node `to`.
    pub(crate) fn hello(&self, to: NodeId, purpose: impl Into<Purpose>, verdict: Verdict) -> Hello {
        let Self { cluster, id: from, log_id, incarnation, .. } = *self;
        let purpose = purpose.into();
        Hello { version: VERSION, cluster, from, to, log_id, incarnation, purpose, verdict }
    }

    /// Decides whether to accept the sender of `hello`.
    pub(crate) fn check_hello(&self, hello: &Hello) -> Verdict {
        if hello.cluster != self.cluster {
            return Verdict::Cluster;
        }
        if hello.to != self.id {
            return Verdict::Node;
        }
        // Accidentally starting a copy of a directory raises the incarnation that peers have seen,
        // which would lock out the original. The counters do not have this flaw, so they replace
        // the incarnation check once we have one for the peer.
        let has_counter = self.counters.knows(hello.from);
        let mut peers = self.peers();
        if hello.from == self.id || !peers.admits(hello.from) {
            return Verdict::Stranger;
        }
        match peers.seen.get(&hello.from) {
            Some((log_id, _)) if *log_id != hello.log_id => Verdict::Log,
            Some((_, incarnation)) if *incarnation > hello.incarnation && !has_counter => {
                Verdict::Incarnation
            }
            Some(_) | None => Verdict::Welcome,
        }
    }

    /// The greeting for `peer`, on whose hello this node has given `verdict`. `dialled` is the
    /// peer's address if this node has opened the connection.
    pub(crate) fn greeting(
        &self,
        peer: NodeId,
        verdict: Verdict,
        dialled: Option<SocketAddr>,
    ) -> Greeting {
        let counters = self.counters.exchange_for(peer);
        let peers = self.peers();
        let admission = &peers.admission;
        let founding = admission.founding_for(peer, peers.origin, peers.seen.contains_key(&peer));
        let status = SenderStatus {
            history: admission.history,
            repairs_only: admission.repairs_only,
            rejects_your_log: verdict == Verdict::Log,
            dialled_stored_address: dialled
                .is_some_and(|address| admission.addresses.get(&peer) == Some(&address)),
        };
        Greeting { counters, founding, status }
    }

    /// Completes the handshake with a peer whose hello has passed [`Self::check_hello`], and carries
    /// out the decision.
    pub(crate) fn finish(&self, exchange: &Exchange) -> Result<Access, GreetingError> {
        let peer = exchange.hello.from;
        let mut peers = self.peers();
        let facts = self.facts(&peers, exchange);
        let is_concerned = facts.cluster == Cluster::Same || facts.is_alone;
        if facts.claim == Claim::Wiped && facts.peer_has_commit && is_concerned {
            peers.witnesses.insert(peer);
        } else {
            peers.witnesses.remove(&peer);
        }
        let is_founder = peers.admission.founders.contains(&peer);
        let is_recorded = peers.admission.records(peer);
        drop(peers);
        match decide(facts) {
            Decision::Accept(access) => {
                if is_recorded && may_record(facts) {
                    self.record(exchange);
                }
                if access == Access::Full {
                    self.report_missing_history(exchange, is_founder);
                }
                if facts.peer_is_known {
                    self.counters.mark_answered(peer);
                }
                return Ok(access);
            }
            Decision::RefuseFounder if is_founder => {
                (self.on_report)(Report::OtherFounders { peer })
            }
            Decision::Refuse | Decision::RefuseFounder => {}
            Decision::Stop => (self.on_report)(Report::Displaced { by: peer }),
            Decision::Retire => (self.on_report)(Report::RejectedByPeer { by: peer }),
        }
        Err(GreetingError::new(&exchange.hello, facts))
    }

    /// Records an accepted peer, and what it knows about the cluster.
    fn record(&self, exchange: &Exchange) {
        let Hello { from: peer, log_id, incarnation, .. } = exchange.hello;
        // Register a counter before the incarnation is persisted, so that the incarnation is not
        // used to reject this peer from now on.
        if let Some(received) = exchange.received {
            self.counters.on_peer_counter(peer, received.counters.own);
            self.learn_origin(received.founding);
        }
        if let Some(identity) = exchange.status().and_then(|status| status.history.identity) {
            (self.on_report)(Report::IdentityLearned(identity));
        }
        if self.peers().seen.insert(peer, (log_id, incarnation)) != Some((log_id, incarnation)) {
            (self.on_report)(Report::PeerSeen { peer, log_id, incarnation });
        }
    }

    /// Reports what one side lacks, whether or not the peer is recorded.
    fn report_missing_history(&self, exchange: &Exchange, is_founder: bool) {
        if is_founder && exchange.received.is_some_and(|peer| peer.founding.has_no_members) {
            (self.on_report)(Report::FounderWithoutMembers);
        }
        // Only a leader opens this channel, and its snapshot replaces the entry with the identity.
        let sends_snapshot =
            !exchange.has_dialled && exchange.hello.purpose == Channel::Snapshot.into();
        let identity = exchange.status().and_then(|status| status.history.identity);
        if sends_snapshot && let Some(identity) = identity {
            (self.on_report)(Report::IdentityLearned(identity));
        }
    }

    /// Records a rollback counter that `peer` sent on an established connection.
    pub(crate) fn on_peer_counter(&self, peer: NodeId, number: u64) {
        if self.peers().admission.records(peer) {
            self.counters.on_peer_counter(peer, number);
        }
    }

    /// Adopts the origin of a recorded peer.
    fn learn_origin(&self, founding: Founding) {
        let mut peers = self.peers();
        // Members from earlier releases can have different origins. They agree on the lowest.
        if founding.origin.is_known()
            && (!peers.origin.is_known() || founding.origin < peers.origin)
        {
            peers.origin = founding.origin;
            (self.on_report)(Report::OriginLearned(founding.origin));
        }
    }

    /// Returns `false` if `peer` is known to have restarted since `incarnation`.
    pub(super) fn is_same_incarnation(&self, peer: NodeId, incarnation: u64) -> bool {
        self.peers().seen.get(&peer).is_none_or(|(_, now)| *now <= incarnation)
    }

    /// Performs the initiator's side of the handshake on a new connection to node `to`.
    pub(super) fn initiate(
        &self,
        stream: &mut Box<dyn Wire>,
        to: NodeId,
        purpose: Purpose,
        address: SocketAddr,
    ) -> io::Result<PeerInfo> {
        Hello { version: VERSION_3, ..self.hello(to, purpose, SUPPORTS_V4) }.write(stream)?;
        let hello = Hello::read(stream)?;
        if matches!(hello.verdict, Verdict::Cluster | Verdict::Node | Verdict::Certificate) {
            return Err(GreetingError::Rejected(to, hello.verdict).into());
        }
        if hello.from != to {
            return Err(invalid_data(format!(
                "expected node {to} at this address, but found node {}",
                hello.from
            )));
        }
        if hello.version < VERSION {
            return Err(too_old(to));
        }
        let verdict = self.check_hello(&hello);
        let sent = self.greeting(to, verdict, Some(address));
        let mut received = None;
        match (verdict, hello.verdict) {
            (Verdict::Welcome, Verdict::Welcome) => {
                stream.write_all(&sent.encode())?;
                received = Some(Greeting::read(stream, to)?);
            }
            (Verdict::Welcome, Verdict::Log | Verdict::Incarnation) => {
                received = Some(Greeting::read(stream, to)?);
            }
            // Tell the acceptor that its log is rejected, because it may never dial this node.
            (Verdict::Log, Verdict::Welcome) if Greeting::read(stream, to).is_ok() => {
                let _repeated_with_the_next_connection = stream.write_all(&sent.encode());
            }
            _ => {}
        }
        refusal(verdict, to)?;
        self.finish_connection(&Exchange { hello, has_dialled: true, sent, received })
    }

    /// Performs the acceptor's side of the handshake. Returns the peer's hello.
    pub(super) fn accept(&self, stream: &mut Box<dyn Wire>) -> io::Result<(Hello, PeerInfo)> {
        let received = Hello::read(stream)?;
        if received.verdict != SUPPORTS_V4 {
            return Err(too_old(received.from));
        }
        let hello = Hello { verdict: Verdict::Welcome, ..received };
        // Authenticate first, so that an unproven identity is never admitted.
        let verdict = match stream.is(hello.from, self.cluster) {
            true => self.check_hello(&hello),
            false => Verdict::Certificate,
        };
        self.hello(hello.from, hello.purpose, verdict).write(stream)?;
        let sent = self.greeting(hello.from, verdict, None);
        let greets = matches!(verdict, Verdict::Welcome | Verdict::Log | Verdict::Incarnation);
        let written = if greets { stream.write_all(&sent.encode()) } else { Ok(()) };
        refusal(verdict, hello.from)?;
        written?;
        let received = Some(Greeting::read(stream, hello.from)?);
        let peer =
            self.finish_connection(&Exchange { hello, has_dialled: false, sent, received })?;
        Ok((hello, peer))
    }

    fn finish_connection(&self, exchange: &Exchange) -> io::Result<PeerInfo> {
        Ok(PeerInfo { incarnation: exchange.hello.incarnation, access: self.finish(exchange)? })
    }
}

fn refusal(verdict: Verdict, peer: NodeId) -> io::Result<()> {
    match verdict {
        Verdict::Welcome => Ok(()),
        other => Err(invalid_data(format!("rejected node {peer}: {}", other.text()))),
    }
}

#[cfg(test)]
mod tests;
