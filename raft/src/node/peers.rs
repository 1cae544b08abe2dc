//! The peers of a node: their addresses, and which of them are silent.
//!
//! A node may be where this one was told at its start, where the log says, and where it says itself:
//! all are tried, and it is where it answers. A node that says another address than the log has was
//! moved, and once it is reached there the leader writes that down. A node that may be a copy ignores
//! the addresses in its log: see `relocation`.
//!
//! Above: the node's thread. Below: the transport, which tries the places and carries the notices.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Instant,
};

use bytes::Bytes;
use hardlog::Index;

use super::{NodeConfig, Runner, relocation};
use crate::{
    core::{Change, Configuration, Membership, RoleName},
    error::Error,
    member::{ABOUT_MAX, Member},
    message::NodeId,
    transport::{Endpoint, Host, Notice},
};

/// What a node may be told of the others, and of itself, besides [`NodeConfig::peers`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Contacts {
    /// Host names, looked up again at each connection. The port stands in [`NodeConfig::peers`],
    /// with the address to which the name led, or `0.0.0.0` if it led nowhere yet.
    pub hosts: BTreeMap<NodeId, String>,
    /// What the service says of each node: [`Member::about`].
    pub about: BTreeMap<NodeId, Bytes>,
}

impl Contacts {
    /// A node as it was told at the start. What is replicated is an address, never a name.
    pub(super) fn member(&self, config: &NodeConfig, id: NodeId) -> Member {
        let address = config.peers.get(&id).filter(|address| !address.ip().is_unspecified());
        Member {
            address: address.copied(),
            about: self.about.get(&id).cloned().unwrap_or_default(),
        }
    }

    pub(super) fn endpoints(&self, config: &NodeConfig) -> BTreeMap<NodeId, Vec<Endpoint>> {
        let place = |(id, address): (&NodeId, &SocketAddr)| {
            let place = match self.hosts.get(id) {
                Some(host) => vec![Endpoint::Named(Host::new(host, address.port()))],
                None if address.ip().is_unspecified() => Vec::new(),
                None => vec![Endpoint::At(*address)],
            };
            (*id, place)
        };
        config.peers.iter().map(place).collect()
    }
}

/// What the node knows of the others besides the log.
pub(super) struct Peers {
    /// Where each was when the node started, as it was told.
    given: BTreeMap<NodeId, Vec<Endpoint>>,
    /// Whether the addresses in the log are ignored.
    relocated: bool,
    /// The configuration with which the relocation ended, until its slot is cleared.
    confirmed_at: Option<Index>,
    /// Where the log ended at the start.
    began_at: Index,
    /// The configurations that the transport knows.
    configured: Vec<Configuration>,
    /// Members that this leader removed and tells so.
    leaving: BTreeSet<NodeId>,
    /// Whoever was a member in any configuration that this node had, its first one included.
    were_members: BTreeSet<NodeId>,
    /// The last places of everybody.
    known: BTreeMap<NodeId, Vec<Endpoint>>,
    /// Where each says that it is, this node among them, and whether the transport has yet to know
    /// that.
    said: BTreeMap<NodeId, Member>,
    said_is_news: bool,
    /// Those whose word is newer than what the log says of them, and where that ended when they spoke.
    unheeded: BTreeMap<NodeId, Index>,
    /// Where each reaches this node.
    reached_at: BTreeMap<NodeId, SocketAddr>,
    /// The last leader but this node.
    led_before: Option<NodeId>,
    /// Members that the leader does not hear, and when that was known.
    silent: Option<(BTreeSet<NodeId>, Instant)>,
    /// Ticks since the others were told.
    silent_told: u32,
}

impl Peers {
    /// `first` took part when the node began; its log ends at `last`.
    pub(super) fn new(
        config: &NodeConfig,
        contacts: &Contacts,
        first: &Membership,
        last: Index,
        relocated: bool,
    ) -> Self {
        Self {
            given: contacts.endpoints(config),
            relocated,
            confirmed_at: None,
            began_at: last,
            configured: Vec::new(),
            leaving: BTreeSet::new(),
            were_members: first.members().keys().copied().collect(),
            known: BTreeMap::new(),
            said: BTreeMap::from([(config.id, contacts.member(config, config.id))]),
            said_is_news: false,
            unheeded: BTreeMap::from([(config.id, last)]),
            reached_at: BTreeMap::new(),
            led_before: None,
            silent: None,
            silent_told: 0,
        }
    }

    /// Whether node `own` may use the addresses in its log. A joining node first replays the
    /// configurations from before it was added, which may be those of a copy's original.
    fn trusts_log(&self, own: NodeId) -> bool {
        !self.relocated && self.were_members.contains(&own)
    }

    pub(super) fn silent(&self) -> Option<&(BTreeSet<NodeId>, Instant)> {
        self.silent.as_ref()
    }
}

/// Puts a place before the others.
fn prefer(places: &mut Vec<Endpoint>, address: Option<SocketAddr>) {
    let Some(address) = address else { return };
    places.retain(|place| *place != Endpoint::At(address));
    places.insert(0, Endpoint::At(address));
}

impl Runner {
    /// Talks to those whom any configuration in the log names, to those who are being told that
    /// they are no members any more, and to those whom the node was told of at its start: it may
    /// have missed that they were added. Of these, whoever is known to have been a member and to be
    /// none now is let in no longer, whatever certificate it has. An id has one meaning for ever, so
    /// any of its addresses will do, and the newest is tried first.
    pub(super) fn update_peers(&mut self) -> Result<(), Error> {
        let (core, known) = (self.driver.core(), &mut self.peers);
        let leaving = core.followers().into_iter().flatten().filter(|(_, p)| p.leaving.is_some());
        let leaving: BTreeSet<_> = leaving.map(|(id, _)| *id).collect();
        let configurations = core.configurations();
        let news = std::mem::take(&mut known.said_is_news);
        if configurations == known.configured && leaving == known.leaving && !news {
            return Ok(());
        }
        // Whoever was moved since it spoke was moved by an operator, or because it spoke.
        if let (Some(before), Some(now)) = (known.configured.first(), configurations.first()) {
            let of = |of: &Configuration, id: &NodeId| of.membership.members().get(id).cloned();
            known.unheeded.retain(|id, at| of(before, id) == of(now, id) || now.index <= *at);
        }
        known.configured = configurations.to_vec();
        let named = |id: &NodeId| configurations.iter().any(|c| c.membership.contains(*id));
        let mut peers = known.given.clone();
        for configuration in configurations {
            known.were_members.extend(configuration.membership.members().keys());
            let trusted = known.trusts_log(core.id());
            for (id, member) in configuration.membership.members() {
                let places = peers.entry(*id).or_default();
                match member.address.filter(|_| trusted).map(Endpoint::At) {
                    // What the log held at the start is older than what the node was told then.
                    Some(old) if configuration.index <= known.began_at => {
                        places.extend((!places.contains(&old)).then_some(old));
                    }
                    Some(_) => prefer(places, member.address),
                    None => {}
                }
            }
        }
        for (id, member) in &known.said {
            prefer(peers.entry(*id).or_default(), member.address);
        }
        known.known.append(&mut peers.clone());
        peers.retain(|id, _| named(id) || !known.were_members.contains(id));
        let told = leaving.iter().filter_map(|id| Some((*id, known.known.get(id)?.clone())));
        peers.extend(told);
        known.leaving = leaving;
        if core.is_removed() {
            tracing::warn!(id = core.id(), "this node is no member of the cluster any more");
        }
        self.transport.set_endpoints(&peers).map_err(Error::Network)
    }

    pub(super) fn on_notice(&mut self, from: NodeId, notice: Notice) {
        let peers = &mut self.peers;
        match notice {
            Notice::Place(member) if member.about.len() <= ABOUT_MAX => {
                peers.unheeded.insert(from, self.driver.core().last_id().index);
                peers.said_is_news |= peers.said.insert(from, member.clone()) != Some(member);
            }
            Notice::Place(_) => {}
            Notice::Reached(address) => drop(peers.reached_at.insert(from, address)),
            Notice::Silent(who) if self.driver.core().leader() == Some(from) => {
                peers.silent = Some((who.into_iter().collect(), Instant::now()));
            }
            Notice::Silent(_) => {}
            Notice::State(state) => self.driver.peer_state(from, state),
            // The transport handles these.
            Notice::Number(_) | Notice::Probe => {}
        }
    }

    /// What a leader does for the others at each tick.
    pub(super) fn tick_peers_as_leader(&mut self) {
        let core = self.driver.core();
        if core.role() != RoleName::Leader {
            self.peers.led_before = core.leader().or(self.peers.led_before);
            return;
        }
        self.tell_who_is_silent();
        // One at a time: the next follows once this is committed.
        if let Some((id, member)) = self.moved().pop_first() {
            self.driver.try_change(&Change::Update { id, member });
            self.announce_membership();
        } else if self.peers.relocated {
            let mut stale = self.unconfirmed(self.driver.core().membership()).into_iter();
            if let Some((id, member)) = stale.find(|(id, _)| !self.peers.said.contains_key(id)) {
                self.driver.try_change(&Change::Update { id, member });
                self.announce_membership();
            }
        }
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
            self.peers.said_is_news = true;
        }
        // Until the stored commit index gets there, a restart brings back an older configuration.
        let log = self.driver.log_mut();
        let confirmed_at = &mut self.peers.confirmed_at;
        confirmed_at.take_if(|at| log.hard_state().commit >= *at && relocation::record(log, false));
    }

    /// The members whose stored address is not the announced or configured one, with the latter.
    fn unconfirmed(&self, membership: &Membership) -> BTreeMap<NodeId, Member> {
        let unconfirmed = membership.members().iter().filter_map(|(id, stored)| {
            let configured = || self.context.contacts.member(&self.context.config, *id);
            let current = self.peers.said.get(id).cloned().unwrap_or_else(configured);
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
        let mut overrides = match self.peers.trusts_log(self.driver.core().id()) {
            true => BTreeMap::new(),
            false => self.unconfirmed(self.driver.core().membership()),
        };
        overrides.append(&mut self.moved());
        overrides
    }

    fn tell_who_is_silent(&mut self) {
        let core = self.driver.core();
        let silent = core.silent(self.peers.led_before);
        let before = self.peers.silent.replace((silent.clone(), Instant::now()));
        self.peers.silent_told += 1;
        let is_news = before.is_none_or(|(before, _)| before != silent);
        if is_news || self.peers.silent_told >= self.config.election_ticks_min {
            self.peers.silent_told = 0;
            for id in core.membership().members().keys() {
                self.transport.send_notice(*id, Notice::Silent(silent.iter().copied().collect()));
            }
        }
    }

    /// The members that say another address of themselves than the log does, or something else, and
    /// are reached there.
    fn moved(&self) -> BTreeMap<NodeId, Member> {
        let (core, peers) = (self.driver.core(), &self.peers);
        let (own, members) = (core.id(), core.membership().members());
        let is_there = |id: NodeId, address: SocketAddr| match id == own {
            true => members.len() == 1 || peers.reached_at.values().any(|at| *at == address),
            false => match self.transport.last_address(id) {
                Some(at) => at == address,
                // A leader does not write down what nobody has tried.
                None => core.role() != RoleName::Leader,
            },
        };
        let said = peers.said.iter().filter(|(id, _)| peers.unheeded.contains_key(id));
        let moved = said.filter_map(|(id, said)| {
            let stored = members.get(id)?;
            let about = if said.about.is_empty() { &stored.about } else { &said.about };
            let member = Member { address: said.address, about: about.clone() };
            (member != *stored && is_there(*id, said.address?)).then_some((*id, member))
        });
        moved.collect()
    }
}
