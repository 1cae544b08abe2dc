//! Tracks the addresses of a node's peers, and which peers are unresponsive.
//!
//! A peer's address can come from the start-up configuration, from the log, or from the peer's own
//! announcement. The transport tries all of them. If a peer announces a different address than the
//! log holds, the leader records the new one once it has reached the peer there. A node that may be
//! a copy ignores the addresses in its log: see `relocation`.
//!
//! Every node also announces the address that its own log holds for it. If it listens on a wildcard
//! or behind a proxy, that is the only way in which a peer that missed its addition can reply.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Instant,
};

use bytes::Bytes;
use hardlog::Index;

use super::{NodeConfig, Runner, relocation};
use crate::{
    call::AdminRequest,
    core::{Change, Configuration, Membership, Refused, RoleName},
    member::{ABOUT_MAX, Member},
    membership::ChangeError,
    message::NodeId,
    transport::{Admission, Endpoint, History, Host, Notice},
};

/// Optional information about the nodes, including this one, beyond [`NodeConfig::peers`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Contacts {
    /// Host names, which are resolved for each connection. [`NodeConfig::peers`] supplies the port,
    /// together with the resolved address or `0.0.0.0` if the name has not resolved yet.
    pub hosts: BTreeMap<NodeId, String>,
    /// The application data of each node: see [`Member::about`].
    pub about: BTreeMap<NodeId, Bytes>,
}

impl Contacts {
    /// The member record for `id` according to the start-up configuration. Only addresses are
    /// replicated, never host names.
    pub(super) fn member(&self, config: &NodeConfig, id: NodeId) -> Member {
        let address = config.peers.get(&id).filter(|address| !address.ip().is_unspecified());
        Member {
            address: address.copied(),
            about: self.about.get(&id).cloned().unwrap_or_default(),
        }
    }

    pub(super) fn endpoints(&self, config: &NodeConfig) -> BTreeMap<NodeId, Vec<Endpoint>> {
        let endpoint = |(id, address): (&NodeId, &SocketAddr)| {
            let endpoint = match self.hosts.get(id) {
                Some(host) => vec![Endpoint::Named(Host::new(host, address.port()))],
                None if address.ip().is_unspecified() => Vec::new(),
                None => vec![Endpoint::At(*address)],
            };
            (*id, endpoint)
        };
        config.peers.iter().map(endpoint).collect()
    }
}

/// The in-memory information about peers.
pub(super) struct Peers {
    /// The endpoints from the start-up configuration.
    startup_endpoints: BTreeMap<NodeId, Vec<Endpoint>>,
    /// Whether the addresses in the log are ignored.
    relocated: bool,
    /// The index of the configuration with which the relocation ended. Kept until the metadata slot
    /// that records the relocation is cleared.
    confirmed_at: Option<Index>,
    /// The log's last index at start-up.
    last_index_at_start: Index,
    /// The configurations from which the transport's endpoints were last computed.
    configured: Vec<Configuration>,
    /// The removed members that were still connected then.
    departing: BTreeSet<NodeId>,
    /// The history that the transport was given then.
    history: History,
    /// The membership at the node's first start.
    founders: Membership,
    /// The last known endpoints of every node, including former members.
    known: BTreeMap<NodeId, Vec<Endpoint>>,
    /// The record that each node, including this one, has announced.
    announced: BTreeMap<NodeId, Member>,
    /// The address that each peer's own log holds for it.
    stored_addresses: BTreeMap<NodeId, SocketAddr>,
    /// The addresses to dial have changed, and the transport has not been updated yet.
    endpoints_stale: bool,
    /// The nodes whose announcement is newer than their record in the log, with the log's last
    /// index at the time of the announcement.
    unrecorded: BTreeMap<NodeId, Index>,
    /// The address at which each peer reaches this node.
    reached_at: BTreeMap<NodeId, SocketAddr>,
    /// The largest command that each peer's log can store.
    capacities: BTreeMap<NodeId, u64>,
    /// The most recent leader other than this node.
    previous_leader: Option<NodeId>,
    /// The members that are not responding to the leader, and when that was last updated.
    silent: Option<(BTreeSet<NodeId>, Instant)>,
    /// Ticks since the leader last broadcast the members in `silent`.
    ticks_since_broadcast: u32,
}

impl Peers {
    /// `first` is the initial membership, and `last` is the log's last index.
    pub(super) fn new(
        config: &NodeConfig,
        contacts: &Contacts,
        first: &Membership,
        last: Index,
        relocated: bool,
    ) -> Self {
        Self {
            startup_endpoints: contacts.endpoints(config),
            relocated,
            confirmed_at: None,
            last_index_at_start: last,
            configured: Vec::new(),
            departing: BTreeSet::new(),
            history: History::default(),
            founders: first.clone(),
            known: BTreeMap::new(),
            announced: BTreeMap::from([(config.id, contacts.member(config, config.id))]),
            stored_addresses: BTreeMap::new(),
            endpoints_stale: false,
            unrecorded: BTreeMap::from([(config.id, last)]),
            reached_at: BTreeMap::new(),
            capacities: BTreeMap::new(),
            previous_leader: None,
            silent: None,
            ticks_since_broadcast: 0,
        }
    }

    pub(super) fn silent(&self) -> Option<&(BTreeSet<NodeId>, Instant)> {
        self.silent.as_ref()
    }
}

/// Moves or inserts `address` at the front of the list.
pub(super) fn prefer(endpoints: &mut Vec<Endpoint>, address: Option<SocketAddr>) {
    let Some(address) = address else { return };
    endpoints.retain(|endpoint| *endpoint != Endpoint::At(address));
    endpoints.insert(0, Endpoint::At(address));
}

/// Adds `address` at the end of the list, unless the list has it.
pub(super) fn add_fallback(endpoints: &mut Vec<Endpoint>, address: SocketAddr) {
    if !endpoints.contains(&Endpoint::At(address)) {
        endpoints.push(Endpoint::At(address));
    }
}

impl Runner {
    /// Whether the node may use the addresses in its log. A joining node first replays the
    /// configurations from before it was added, and must not use their addresses: if the cluster is
    /// a copy, they belong to the original cluster.
    fn trusts_log(&self) -> bool {
        let core = self.driver.core();
        !self.peers.relocated && core.has_been_member(core.id())
    }

    /// Updates the transport's admission and endpoints if the membership or an address has changed.
    ///
    /// The node connects to its members and configured peers, and to any other node that has
    /// announced an address, unless that node was removed. Node ids are never reused, so any known
    /// address of a node is safe to try, and the newest is tried first.
    pub(super) fn update_peers(&mut self) {
        let trusted = self.trusts_log();
        let (core, known) = (self.driver.core(), &mut self.peers);
        let departing = Admission::departing(core);
        let configurations = core.configurations();
        let history = History::of(core);
        let changed = std::mem::take(&mut known.endpoints_stale) || history != known.history;
        known.history = history;
        if configurations == known.configured && departing == known.departing && !changed {
            return;
        }
        // Discard an announcement once a later configuration has changed that member's record,
        // whether in response to it or at an operator's request.
        if let (Some(before), Some(now)) = (known.configured.first(), configurations.first()) {
            let record = |c: &Configuration, id: &NodeId| c.membership.members().get(id).cloned();
            known
                .unrecorded
                .retain(|id, at| record(before, id) == record(now, id) || now.index <= *at);
        }
        known.configured = configurations.to_vec();
        let mut peers = known.startup_endpoints.clone();
        for configuration in configurations {
            for (id, member) in configuration.membership.members() {
                let endpoints = peers.entry(*id).or_default();
                if !trusted {
                    // The addresses in a relocated log may be those of the original cluster.
                    continue;
                }
                match member.address {
                    // The start-up configuration is newer than entries that were already in the
                    // log.
                    Some(old) if configuration.index <= known.last_index_at_start => {
                        add_fallback(endpoints, old);
                    }
                    Some(_) => prefer(endpoints, member.address),
                    None => {}
                }
            }
        }
        for (id, member) in &known.announced {
            prefer(peers.entry(*id).or_default(), member.address);
        }
        for (id, address) in &known.stored_addresses {
            add_fallback(peers.entry(*id).or_default(), *address);
        }
        known.known.append(&mut peers.clone());
        let configured = known.startup_endpoints.keys().copied();
        let admission = Admission::of(core, configured, &known.founders);
        peers.retain(|id, _| !admission.removed.contains(id));
        let informed = departing.iter().filter_map(|id| Some((*id, known.known.get(id)?.clone())));
        peers.extend(informed);
        known.departing = departing;
        self.transport.set_admission(admission);
        if let Some(address) = self.own_stored_record().and_then(|own| own.address) {
            self.transport.announce(&Notice::StoredAddress(address));
        }
        if core.is_removed() {
            tracing::warn!(id = core.id(), "this node was removed from the cluster");
        }
        self.transport.set_endpoints(&peers);
    }

    pub(super) fn on_notice(&mut self, from: NodeId, notice: Notice) {
        let peers = &mut self.peers;
        let is_own = from == self.context.config.id;
        match notice {
            // Repeating an announcement must not override an operator's later change.
            Notice::Place(member) if is_own && peers.announced.get(&from) == Some(&member) => {}
            Notice::Place(member) if member.about.len() <= ABOUT_MAX => {
                if is_own {
                    self.transport.announce(&Notice::Place(member.clone()));
                }
                peers.unrecorded.insert(from, self.driver.core().last_id().index);
                peers.endpoints_stale |=
                    peers.announced.insert(from, member.clone()) != Some(member);
            }
            Notice::Place(_) => {}
            Notice::StoredAddress(address) => {
                let before = peers.stored_addresses.insert(from, address);
                peers.endpoints_stale |= before != Some(address);
            }
            Notice::Capacity(bytes) => drop(peers.capacities.insert(from, bytes)),
            Notice::Reached(address) => {
                peers.reached_at.insert(from, address);
                // This notice starts each connection.
                self.safeguards.on_connection(from);
            }
            Notice::Safeguards(own) => self.safeguards.on_announcement(from, own),
            Notice::AddedByForce => self.safeguards.on_forced_addition(),
            // Only release 0.1.7 needs this notice.
            Notice::ReportsArrivals => {}
            Notice::Silent(who) if self.driver.core().leader() == Some(from) => {
                self.driver.on_silent_members(&who);
                peers.silent = Some((who.into_iter().collect(), Instant::now()));
            }
            Notice::Silent(_) => {}
            Notice::State(state) => self.driver.peer_state(from, state),
            Notice::Backpressure => self.driver.on_backpressure(from),
            Notice::Arriving => self.driver.on_arriving(from),
            Notice::Handover(notice) => self.driver.on_handover_notice(from, notice),
            Notice::Retired => {}
            // The transport handles these.
            Notice::Number(_) | Notice::Probe => {}
        }
    }

    /// The largest command that this node may propose as far as the other voters' logs are concerned.
    /// An entry that they cannot store would block all later ones.
    pub(super) fn voter_capacity(&self) -> u64 {
        let core = self.driver.core();
        if core.role() != RoleName::Leader {
            return u64::MAX;
        }
        let voters =
            self.peers.capacities.iter().filter(|(id, _)| core.membership().is_voter(**id));
        voters.map(|(_, bytes)| *bytes).min().unwrap_or(u64::MAX)
    }

    /// On a leader, broadcasts the unresponsive members and records address changes. Runs each
    /// tick.
    pub(super) fn tick_peers_as_leader(&mut self) {
        let core = self.driver.core();
        if core.role() != RoleName::Leader {
            self.peers.previous_leader = core.leader().or(self.peers.previous_leader);
            return;
        }
        self.broadcast_silent();
        // One change at a time: the next is accepted only after this one has committed.
        if let Some((id, member)) = self.next_address_update() {
            self.driver.try_change(&Change::Update { id, member });
            self.announce_membership();
        }
    }

    /// A member whose record in the log is outdated, and the record to replace it with.
    fn next_address_update(&self) -> Option<(NodeId, Member)> {
        let moved = self.moved().pop_first();
        if moved.is_some() || !self.peers.relocated {
            return moved;
        }
        let mut stale = self.unconfirmed(self.driver.core().membership()).into_iter();
        stale.find(|(id, _)| !self.peers.announced.contains_key(id))
    }

    /// Refuses a change that would make a node dial the wrong peer. Returns any other request.
    pub(super) fn check_addresses(&self, request: AdminRequest) -> Option<AdminRequest> {
        let is_leader = self.driver.core().role() == RoleName::Leader;
        // This possible copy is still replacing the stored addresses, so a new node would dial the
        // original cluster.
        let is_premature =
            self.peers.relocated && is_leader && self.next_address_update().is_some();
        let (call, refused) = match request {
            AdminRequest::Change(Change::AddLearner { .. }, call)
            | AdminRequest::ForceChange(Change::AddLearner { .. }, call)
                if is_premature =>
            {
                (call, Refused::ChangeUnderWay)
            }
            // The operator meant to add that node, and mistyped its id.
            AdminRequest::Change(Change::Update { id, member }, call)
                if is_leader && self.is_address_of_joining_node(&member) =>
            {
                (call, Refused::Change(ChangeError::Member(id)))
            }
            request => return Some(request),
        };
        call.answer(Ok(Err(refused)));
        None
    }

    /// Whether a node that has never been a member has announced the address of `member`.
    fn is_address_of_joining_node(&self, member: &Member) -> bool {
        let core = self.driver.core();
        let mut joining = self.peers.announced.iter().filter(|(id, _)| !core.has_been_member(**id));
        member.address.is_some() && joining.any(|(_, own)| own.address == member.address)
    }

    /// Trusts the addresses in the log again once all of them are confirmed and committed.
    pub(super) fn end_relocation(&mut self) {
        if self.peers.relocated {
            let configurations = self.driver.core().configurations();
            if configurations.iter().any(|c| !self.unconfirmed(&c.membership).is_empty()) {
                relocation::record(self.driver.log_mut(), true);
                return;
            }
            self.peers.confirmed_at = configurations.first().map(|committed| committed.index);
            self.peers.relocated = false;
            self.peers.endpoints_stale = true;
        }
        // Clear the slot only once the stored commit index has reached `confirmed_at`. Until then,
        // a restart would bring back an older configuration with unconfirmed addresses.
        let log = self.driver.log_mut();
        let confirmed_at = &mut self.peers.confirmed_at;
        confirmed_at.take_if(|at| log.hard_state().commit >= *at && relocation::record(log, false));
    }

    /// The members whose stored address differs from their announced or configured one. Each is
    /// returned with its announced record or, if there is none, its configured record.
    fn unconfirmed(&self, membership: &Membership) -> BTreeMap<NodeId, Member> {
        let unconfirmed = membership.members().iter().filter_map(|(id, stored)| {
            let configured = || self.context.contacts.member(&self.context.config, *id);
            let current = self.peers.announced.get(id).cloned().unwrap_or_else(configured);
            // A node with a wildcard address learns its own only from the peers that reach it.
            let address = stored.address?;
            let is_reached = *id == self.context.config.id
                && self.peers.reached_at.values().any(|at| *at == address);
            (Some(address) != current.address && !is_reached).then_some((*id, current))
        });
        unconfirmed.collect()
    }

    /// The members that clients must not look for at their stored address.
    pub(super) fn address_overrides(&self) -> BTreeMap<NodeId, Member> {
        let mut overrides = match self.trusts_log() {
            true => BTreeMap::new(),
            false => self.unconfirmed(self.driver.core().membership()),
        };
        overrides.append(&mut self.moved());
        overrides
    }

    fn broadcast_silent(&mut self) {
        let core = self.driver.core();
        let silent = core.silent(self.peers.previous_leader);
        let before = self.peers.silent.replace((silent.clone(), Instant::now()));
        self.peers.ticks_since_broadcast += 1;
        let changed = before.is_none_or(|(before, _)| before != silent);
        if changed || self.peers.ticks_since_broadcast >= self.config.election_ticks_min {
            self.peers.ticks_since_broadcast = 0;
            for id in core.membership().members().keys() {
                self.transport.send_notice(*id, Notice::Silent(silent.iter().copied().collect()));
            }
        }
    }

    /// This node's newest record in the log, if that has an address which peers may dial.
    fn own_stored_record(&self) -> Option<Member> {
        let core = self.driver.core();
        let mut newest_first = core.configurations().iter().rev();
        let stored = newest_first.find_map(|c| c.membership.members().get(&core.id()));
        stored.filter(|own| own.address.is_some() && self.trusts_log()).cloned()
    }

    /// The members whose announced address or application data differs from the log, and that are
    /// reachable at the announced address.
    fn moved(&self) -> BTreeMap<NodeId, Member> {
        let (core, peers) = (self.driver.core(), &self.peers);
        let (own, members) = (core.id(), core.membership().members());
        let is_reachable_at = |id: NodeId, address: SocketAddr| match id == own {
            true => members.len() == 1 || peers.reached_at.values().any(|at| *at == address),
            false => match self.transport.last_address(id) {
                Some(at) => at == address,
                // A leader records only an address that it has connected to.
                None => core.role() != RoleName::Leader,
            },
        };
        let announced = peers.announced.iter().filter(|(id, _)| peers.unrecorded.contains_key(id));
        let moved = announced.filter_map(|(id, announced)| {
            let stored = members.get(id)?;
            let about = if announced.about.is_empty() { &stored.about } else { &announced.about };
            let member = Member { address: announced.address, about: about.clone() };
            (member != *stored && is_reachable_at(*id, announced.address?)).then_some((*id, member))
        });
        moved.collect()
    }
}
