//! The handshake that precedes the first message on a connection.
//!
//! Both sides check the other's hello: the protocol version, the cluster id, the node ids, and that
//! the peer is admitted (see `admission`). They then exchange greetings.
//!
//! A node whose disk was wiped or rolled back has forgotten its votes and acknowledgements. A wipe
//! changes its log id, so peers that knew the node reject it. A rollback is detected with the
//! counters that peers store (see `rollback`). Version 3 nodes have no counters, so for them we
//! compare the incarnation, which grows each time the log is opened. Peers persist all of these.
//! A rejected node stops permanently, because members added later would not know its history and
//! would accept it.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Write},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use hardlog::LogId;

use super::{
    Purpose, Wire,
    admission::{Admission, Founding},
    frame::invalid_data,
    greeting::Greeting,
    hello::{Hello, SUPPORTS_V4, VERSION, VERSION_3, Verdict},
    notice::Notice,
    repair::{RequestHandler, ResponseHandler},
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
    pub(super) supports_v4: bool,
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
}

impl Peers {
    pub(crate) fn new(admission: Admission, seen: BTreeMap<NodeId, (LogId, u64)>) -> Self {
        let origin = Origin::founded_by(admission.founders.iter().copied());
        Self { admission, origin, unknown: BTreeSet::new(), seen }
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
}

impl Handshaker {
    fn peers(&self) -> MutexGuard<'_, Peers> {
        // Poisoning is harmless, because no update can panic halfway.
        self.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the admission. Returns the nodes that were accepted as unknown and no longer are.
    /// Their connections must be closed, so that a new handshake records or refuses them.
    pub(crate) fn set_admission(&self, admission: Admission) -> BTreeSet<NodeId> {
        let mut peers = self.peers();
        let is_decided =
            |id: &NodeId| admission.known.contains(id) || admission.removed.contains(id);
        let (decided, unknown) =
            std::mem::take(&mut peers.unknown).into_iter().partition(is_decided);
        peers.unknown = unknown;
        peers.admission = admission;
        decided
    }

    /// Whether `peer` is a member or a configured peer.
    pub(crate) fn knows(&self, peer: NodeId) -> bool {
        self.peers().admission.known.contains(&peer)
    }

    /// Builds this node's hello for node `to`, with the given protocol `version`.
    pub(crate) fn hello(
        &self,
        version: u16,
        to: NodeId,
        purpose: impl Into<Purpose>,
        verdict: Verdict,
    ) -> Hello {
        let Self { cluster, id: from, log_id, incarnation, .. } = *self;
        let purpose = purpose.into();
        Hello { version, cluster, from, to, log_id, incarnation, purpose, verdict }
    }

    /// Decides whether to accept the sender of `hello`, whose version must be the negotiated one.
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
        let has_counter = hello.version >= VERSION && self.counters.knows(hello.from);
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

    /// Handles the verdict on this node in the `reply` of the node that it has dialled.
    pub(crate) fn on_verdict(&self, reply: &Hello) {
        let peer = reply.from;
        let seen = self.peers().seen.get(&peer).map(|(log_id, _)| *log_id);
        match reply.verdict {
            // The address may now belong to a node of another cluster, possibly with the same
            // cluster and node ids. Ignore that node's claim.
            Verdict::Log | Verdict::Incarnation
                if self.knows(peer) && seen.is_none_or(|id| id == reply.log_id) =>
            {
                (self.on_report)(Report::RejectedByPeer { by: peer });
            }
            Verdict::Stranger if seen.is_none() => self.report_other_founders(peer),
            _ => {}
        }
    }

    /// The greeting for `peer`, whose hello was accepted.
    pub(crate) fn greeting(&self, peer: NodeId) -> Greeting {
        let counters = self.counters.exchange_for(peer);
        let peers = self.peers();
        let founding =
            peers.admission.founding_for(peer, peers.origin, peers.seen.contains_key(&peer));
        Greeting { counters, founding: Some(founding) }
    }

    /// Completes the handshake with the sender of `hello`, and records its identity. `greetings`
    /// are the one that was sent and the one that was received, unless the peer uses version 3.
    pub(crate) fn finish(
        &self,
        hello: &Hello,
        greetings: Option<(Greeting, Greeting)>,
    ) -> Result<(), GreetingError> {
        let peer = hello.from;
        if let Some((sent, received)) = greetings {
            let foundings = sent.founding.zip(received.founding);
            if foundings.is_some_and(|(own, other)| own.conflicts_with(other)) {
                self.report_other_founders(peer);
                return Err(GreetingError::OtherFounders(peer));
            }
            if self.counters.is_rolled_back(peer, received.counters) {
                if self.knows(peer) || self.is_alone_in(received.founding) {
                    (self.on_report)(Report::RejectedByPeer { by: peer });
                }
                return Err(GreetingError::RolledBack(peer));
            }
        }
        if !self.knows(peer) {
            return Ok(());
        }
        // Register a counter before the incarnation is persisted, so that the incarnation is not
        // used to reject this peer from now on.
        if let Some((_, received)) = greetings {
            self.counters.on_peer_counter(peer, received.counters.own);
            received.founding.into_iter().for_each(|founding| self.learn_from(peer, founding));
        }
        self.counters.mark_answered(peer);
        let Hello { log_id, incarnation, .. } = *hello;
        if self.peers().seen.insert(peer, (log_id, incarnation)) != Some((log_id, incarnation)) {
            (self.on_report)(Report::PeerSeen { peer, log_id, incarnation });
        }
        Ok(())
    }

    /// Records a rollback counter that `peer` sent on an established connection.
    pub(crate) fn on_peer_counter(&self, peer: NodeId, number: u64) {
        if self.knows(peer) {
            self.counters.on_peer_counter(peer, number);
        }
    }

    /// Whether this node takes itself for the only member of the peer's cluster. If it was rolled
    /// back to before it added its peers, only unknown nodes can tell it.
    fn is_alone_in(&self, founding: Option<Founding>) -> bool {
        let peers = self.peers();
        let is_alone = peers.admission.members.iter().eq([&self.id]);
        is_alone && founding.is_some_and(|founding| founding.origin == peers.origin)
    }

    /// Acts on the greeting of a known peer of the same cluster.
    fn learn_from(&self, peer: NodeId, founding: Founding) {
        let mut peers = self.peers();
        if founding.has_no_members && peers.admission.founders.contains(&peer) {
            (self.on_report)(Report::FounderWithoutMembers);
        }
        // Members from earlier releases can have different origins. They agree on the lowest.
        if founding.origin.is_known()
            && (!peers.origin.is_known() || founding.origin < peers.origin)
        {
            peers.origin = founding.origin;
            (self.on_report)(Report::OriginLearned(founding.origin));
        }
    }

    fn report_other_founders(&self, peer: NodeId) {
        if self.peers().admission.founders.contains(&peer) {
            (self.on_report)(Report::OtherFounders { peer });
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
    ) -> io::Result<PeerInfo> {
        self.hello(VERSION_3, to, purpose, SUPPORTS_V4).write(stream)?;
        let reply = Hello::read(stream)?;
        if reply.from == to {
            self.on_verdict(&reply);
        }
        if reply.verdict != Verdict::Welcome {
            return Err(invalid_data(format!(
                "node {to} rejected this node: {}",
                reply.verdict.text()
            )));
        }
        if reply.from != to {
            return Err(invalid_data(format!(
                "expected node {to} at this address, but found node {}",
                reply.from
            )));
        }
        refusal(self.check_hello(&reply), to)?;
        self.exchange_greetings(stream, &reply)?;
        Ok(PeerInfo { incarnation: reply.incarnation, supports_v4: reply.version >= VERSION })
    }

    /// Performs the acceptor's side of the handshake. Returns the peer's hello, with `version` set
    /// to the negotiated version.
    pub(super) fn accept(&self, stream: &mut Box<dyn Wire>) -> io::Result<Hello> {
        let received = Hello::read(stream)?;
        let version = if received.verdict == SUPPORTS_V4 { VERSION } else { VERSION_3 };
        let hello = Hello { version, ..received };
        // Authenticate first, so that an unproven identity is never admitted.
        let verdict = match stream.is(hello.from, self.cluster) {
            true => self.check_hello(&hello),
            false => Verdict::Certificate,
        };
        self.hello(version, hello.from, hello.purpose, verdict).write(stream)?;
        refusal(verdict, hello.from)?;
        self.exchange_greetings(stream, &hello)?;
        Ok(hello)
    }

    fn exchange_greetings(&self, stream: &mut Box<dyn Wire>, hello: &Hello) -> io::Result<()> {
        let mut greetings = None;
        if hello.version >= VERSION {
            let sent = self.greeting(hello.from);
            stream.write_all(&sent.encode())?;
            greetings = Some((sent, Greeting::read(stream)?));
        }
        self.finish(hello, greetings).map_err(|error| invalid_data(error.to_string()))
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
