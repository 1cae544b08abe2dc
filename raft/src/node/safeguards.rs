//! Keeps a node from joining if it would protect the data less than the members do.
//!
//! Every node announces its [`Safeguards`] on each connection. A new node must be connected, and must
//! have every safeguard that the leader has or that a member has announced to it. An earlier release
//! announces nothing, and so cannot show that. A forced change is not checked.
//!
//! No leader adds a founder, so that checks itself: until it has an entry, it stops if another founder
//! announces a safeguard that it lacks.
//!
//! A member with entries is never refused, because a safeguard is introduced with a rolling restart.

use std::collections::{BTreeMap, BTreeSet};

use hardlog::Index;

use super::Runner;
use crate::{
    call::{AdminCall, AdminRequest},
    core::{Change, Refused},
    error::Error,
    message::{Body, Message, NodeId},
    transport::Safeguards,
};

/// Election timeouts within which a new node must announce its safeguards.
const ANNOUNCEMENT_TIMEOUTS: u32 = 2;

/// The known safeguards, and the addition that waits for those of its node.
pub(super) struct SafeguardCheck {
    own: Safeguards,
    /// What each peer has announced on its latest connection.
    pub(super) announced: BTreeMap<NodeId, Safeguards>,
    /// The peers whose announcements, if any, have reached this founder.
    heard: BTreeSet<NodeId>,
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
    pub(super) fn new(own: Safeguards) -> Self {
        Self { own, announced: BTreeMap::new(), heard: BTreeSet::new(), waiting: None }
    }
}

impl Runner {
    /// A node that waits to be added has no members until it has an entry.
    fn is_empty_founder(&self) -> bool {
        let core = self.driver.core();
        core.last_id().index == 0 && core.membership().members().contains_key(&core.id())
    }

    /// Fails if this node is a founder without entries, and lacks a safeguard of another founder.
    pub(super) fn check_founder_safeguards(&self) -> Result<(), Error> {
        if !self.is_empty_founder() {
            return Ok(());
        }
        let SafeguardCheck { own, announced, .. } = &self.safeguards;
        for &peer in self.driver.core().membership().members().keys() {
            let Some(required) = announced.get(&peer) else { continue };
            let encryption = required.encryption && !own.encryption;
            let application = required.application & !own.application;
            if encryption || application != 0 {
                return Err(Error::LacksSafeguards { peer, encryption, application });
            }
        }
        Ok(())
    }

    /// Whether `message` must be dropped, because it may bring a founder its first data ahead of the
    /// sender's announcement. Data has its own connections, and the leader sends it again. Any other
    /// message follows the announcement, or shows that an earlier release makes none.
    pub(super) fn may_precede_safeguards(&mut self, message: &Message) -> bool {
        if !self.is_empty_founder() || self.safeguards.announced.contains_key(&message.from) {
            return false;
        }
        if matches!(message.body, Body::Append { .. } | Body::Snapshot(_)) {
            return !self.safeguards.heard.contains(&message.from);
        }
        self.safeguards.heard.insert(message.from);
        false
    }

    /// Passes a request to the driver. An addition must first pass the check.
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
            request => self.driver.admin_request(request),
        }
    }

    pub(super) fn tick_safeguards(&mut self) {
        if let Some(addition) = self.safeguards.waiting.take() {
            self.check_addition(Addition { ticks: addition.ticks + 1, ..addition });
        }
    }

    /// Starts the addition, refuses it, or keeps it until the next tick.
    fn check_addition(&mut self, addition: Addition) {
        let ticks_max = self.config.election_ticks_max.saturating_mul(ANNOUNCEMENT_TIMEOUTS);
        let is_possible = self.driver.core().check_change(&addition.change).map(drop);
        match is_possible.and_then(|()| self.compare_safeguards(addition.id)) {
            Ok(()) => {
                self.driver.admin_request(AdminRequest::Change(addition.change, addition.call))
            }
            Err(Refused::SafeguardsUnknown(_)) if addition.ticks < ticks_max => {
                self.safeguards.waiting = Some(addition);
            }
            Err(refused) => addition.call.answer(Ok(Err(refused))),
        }
    }

    fn compare_safeguards(&self, id: NodeId) -> Result<(), Refused> {
        let SafeguardCheck { own, announced, .. } = &self.safeguards;
        let members = self.driver.core().membership().members().keys();
        let mut required = *own;
        for member in members.filter_map(|member| announced.get(member)) {
            required.encryption |= member.encryption;
            required.application |= member.application;
        }
        if required == Safeguards::default() {
            return Ok(());
        }
        // A node that has stopped may come back with other settings.
        let found = announced.get(&id).filter(|_| self.transport.is_connected_from(id));
        let found = found.ok_or(Refused::SafeguardsUnknown(id))?;
        let encryption = required.encryption && !found.encryption;
        let application = required.application & !found.application;
        match encryption || application != 0 {
            true => Err(Refused::LacksSafeguards { id, encryption, application }),
            false => Ok(()),
        }
    }
}
