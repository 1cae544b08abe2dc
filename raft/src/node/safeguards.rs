//! Compares a running node's [`Safeguards`] with those that its peers announce on each connection.
//!
//! A node checks itself until it has both an entry and a record of its safeguards. It ignores the
//! messages of a peer that protects the data better, and stops. A leader that adds a node by force
//! exempts it with a notice, for which a joining node waits before it stops.
//!
//! A leader also compares a node before it adds it, so that the operator gets the refusal and the
//! membership stays as it is. An earlier release announces nothing, and so cannot pass.

use std::collections::{BTreeMap, BTreeSet};

use hardlog::{Index, Log};

use super::Runner;
use crate::{
    call::{AdminCall, AdminRequest},
    core::{Change, Refused},
    error::Error,
    message::{Body, Message, NodeId},
    safeguards::{Protection, Safeguards},
    transport::Notice,
};

/// Election timeouts within which an announcement or an exemption must arrive.
const ANNOUNCEMENT_TIMEOUTS: u32 = 2;

/// The known safeguards, and what waits for a peer's notice.
pub(super) struct SafeguardCheck {
    protection: Protection,
    /// The log has entries but no record, and the node has not met a leader since its start.
    is_unconfirmed: bool,
    /// What each peer has announced on its latest connection.
    announced: BTreeMap<NodeId, Safeguards>,
    /// The peers whose announcements, if any, have reached this node.
    heard: BTreeSet<NodeId>,
    /// The last peer whose messages this node has ignored, and the ticks since it first did so.
    ignored: Option<(NodeId, u32)>,
    /// The nodes that this leader has added by force, until they have an entry.
    forced: BTreeSet<NodeId>,
    waiting: Option<Addition>,
}

struct Addition {
    id: NodeId,
    change: Change,
    call: AdminCall<Index>,
    /// Ticks since the change was requested.
    ticks: u32,
}

impl SafeguardCheck {
    pub(super) fn new(mut protection: Protection, log: &Log) -> Self {
        let has_entries = log.next_log_index() > 1;
        protection.dropped = protection.dropped.with(Safeguards::dropped_earlier(log));
        // A log cannot be encrypted in place, so a cluster has plain members while it changes.
        protection.dropped.encryption |= has_entries;
        Self {
            protection,
            is_unconfirmed: has_entries && Safeguards::stored(|slot| log.meta(slot)).is_none(),
            announced: BTreeMap::new(),
            heard: BTreeSet::new(),
            ignored: None,
            forced: BTreeSet::new(),
            waiting: None,
        }
    }

    /// Forgets what `peer` has announced, because it may have restarted with other settings.
    pub(super) fn on_connection(&mut self, peer: NodeId) {
        self.announced.remove(&peer);
        self.heard.remove(&peer);
    }

    pub(super) fn on_announcement(&mut self, peer: NodeId, safeguards: Safeguards) {
        self.announced.insert(peer, safeguards);
    }

    pub(super) fn on_forced_addition(&mut self) {
        self.protection.dropped = Safeguards::ALL;
    }
}

impl Runner {
    fn must_match_peers(&self) -> bool {
        self.safeguards.is_unconfirmed || self.driver.core().last_id().index == 0
    }

    fn notice_ticks_max(&self) -> u32 {
        self.config.election_ticks_max.saturating_mul(ANNOUNCEMENT_TIMEOUTS)
    }

    /// Fails if this node lacks a safeguard that it needs. Otherwise has its own recorded.
    pub(super) fn check_own_safeguards(&mut self) -> Result<(), Error> {
        if self.must_match_peers() {
            let SafeguardCheck { protection, announced, ignored, .. } = &self.safeguards;
            let overdue = ignored.filter(|(_, ticks)| *ticks >= self.notice_ticks_max());
            let members = self.driver.core().membership().members().keys().copied();
            for peer in members.chain(overdue.map(|(peer, _)| peer)) {
                protection.check(announced.get(&peer).copied().unwrap_or_default()).map_err(
                    |Safeguards { encryption, application }| Error::LacksSafeguards {
                        peer,
                        encryption,
                        application,
                    },
                )?;
            }
        }
        // A leader's announcement precedes its messages, and a voter's precedes its vote.
        self.safeguards.is_unconfirmed &= self.driver.core().leader().is_none();
        if !self.safeguards.is_unconfirmed {
            self.driver.record_safeguards(self.safeguards.protection.own);
        }
        Ok(())
    }

    /// Whether the node may act on `message`. If it lacks a safeguard of the sender, it takes not
    /// even the term, so that its first start can be repeated.
    pub(super) fn is_safe_to_receive(&mut self, message: &Message) -> bool {
        if !self.must_match_peers() {
            return true;
        }
        let SafeguardCheck { protection, announced, heard, ignored, .. } = &mut self.safeguards;
        match announced.get(&message.from) {
            Some(required) if protection.check(*required).is_ok() => true,
            Some(_) => {
                *ignored = Some((message.from, ignored.map_or(0, |(_, ticks)| ticks)));
                false
            }
            // Data has its own connections, so it can overtake the announcement. It is sent again.
            None if matches!(message.body, Body::Append { .. } | Body::Snapshot(_)) => {
                heard.contains(&message.from)
            }
            // Any other message follows the announcement, so the sender is an earlier release.
            None => {
                heard.insert(message.from);
                true
            }
        }
    }

    /// Passes a request to the driver. An addition must first pass the check, unless it is forced.
    pub(super) fn check_safeguards(&mut self, request: AdminRequest) {
        match request {
            AdminRequest::Change(Change::AddLearner { .. }, call)
                if self.safeguards.waiting.is_some() =>
            {
                call.answer(Ok(Err(Refused::ChangeUnderWay)));
            }
            AdminRequest::Change(change @ Change::AddLearner { id, .. }, call) => {
                self.check_addition(Addition { id, change, call, ticks: 0 });
            }
            AdminRequest::ForceChange(ref change @ Change::AddLearner { id, .. }, _)
                if self.driver.core().check_change(change).is_ok() =>
            {
                self.safeguards.forced.insert(id);
                self.driver.admin_request(request);
            }
            request => self.driver.admin_request(request),
        }
    }

    pub(super) fn tick_safeguards(&mut self) {
        if let Some((_, ticks)) = &mut self.safeguards.ignored {
            *ticks = ticks.saturating_add(1);
        }
        let core = self.driver.core();
        self.safeguards.forced.retain(|id| {
            let mut followers = core.followers().into_iter().flatten();
            followers.any(|(follower, peer)| follower == id && peer.matched == 0)
        });
        for id in &self.safeguards.forced {
            self.transport.send_notice(*id, Notice::AddedByForce);
        }
        if let Some(addition) = self.safeguards.waiting.take() {
            self.check_addition(Addition { ticks: addition.ticks + 1, ..addition });
        }
    }

    /// Starts the addition, refuses it, or keeps it until the next tick.
    fn check_addition(&mut self, addition: Addition) {
        let is_possible = self.driver.core().check_change(&addition.change).map(drop);
        match is_possible.and_then(|()| self.compare_safeguards(addition.id)) {
            Ok(()) => {
                self.driver.admin_request(AdminRequest::Change(addition.change, addition.call))
            }
            Err(Refused::SafeguardsUnknown(_)) if addition.ticks < self.notice_ticks_max() => {
                self.safeguards.waiting = Some(addition);
            }
            Err(refused) => addition.call.answer(Ok(Err(refused))),
        }
    }

    fn compare_safeguards(&self, id: NodeId) -> Result<(), Refused> {
        let SafeguardCheck { protection, announced, .. } = &self.safeguards;
        let members = self.driver.core().membership().members().keys();
        let members = members.filter_map(|member| announced.get(member).copied());
        let required = members.fold(protection.own, Safeguards::with);
        // A node that has stopped may come back with other settings.
        let found = announced.get(&id).filter(|_| self.transport.is_connected_from(id));
        let candidate =
            Protection { own: found.copied().unwrap_or_default(), ..Default::default() };
        candidate.check(required).map_err(|Safeguards { encryption, application }| match found {
            Some(_) => Refused::LacksSafeguards { id, encryption, application },
            None => Refused::SafeguardsUnknown(id),
        })
    }
}
