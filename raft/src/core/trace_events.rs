//! The core's trace events: role changes, votes with their reasons, commits and memberships.
//!
//! The caller collects the events after each input. While tracing is off, an event costs one
//! comparison. Events have no timestamp, because the core has no clock, and never affect the core.

use hardlog::Term;

use super::{Core, LogView};
use crate::{
    message::{Body, Message, NodeId},
    trace::{EventKind, Role},
};

/// Events that have not been collected yet.
#[derive(Clone, Debug)]
pub(super) struct EventBuffer {
    list: Vec<EventKind>,
    /// The last role that was recorded.
    part: Role,
}

/// Reasons for refusing a vote.
pub(super) const LEADER_ALIVE: &str = "a leader is alive";
pub(super) const ABSTAINS: &str = "it lost entries and has not caught up";
pub(super) const DEFERRED: &str = "it may have lost entries and waits for the other voters";
pub(super) const OLDER_TERM: &str = "older term";
pub(super) const LOG_OUTDATED: &str = "its log is behind";

impl<L: LogView> Core<L> {
    /// Starts recording trace events, beginning with the current state. The caller must collect
    /// them with [`Core::take_trace_events`], or they accumulate without limit.
    pub fn enable_trace_events(&mut self) {
        self.events = Some(EventBuffer { list: Vec::new(), part: self.part() });
        self.record_membership();
        self.record_commit();
        self.record_role("it starts");
    }

    fn part(&self) -> Role {
        Role::of(self.role(), self.membership().is_voter(self.id))
    }

    /// Returns the trace events since the previous call, in order.
    pub fn take_trace_events(&mut self) -> Vec<EventKind> {
        self.events.as_mut().map(|events| std::mem::take(&mut events.list)).unwrap_or_default()
    }

    #[inline]
    pub(super) fn record_event(&mut self, what: impl FnOnce(&Self) -> EventKind) {
        if self.events.is_some() {
            let (part, what) = (self.part(), what(self));
            if let Some(events) = &mut self.events {
                events.part =
                    if matches!(what, EventKind::Role { .. }) { part } else { events.part };
                events.list.push(what);
            }
        }
    }

    pub(super) fn record_role(&mut self, why: &'static str) {
        self.record_event(|core| EventKind::Role {
            term: core.term,
            role: core.part(),
            leader: core.leader,
            why: Some(why.into()),
        });
    }

    pub(super) fn record_commit(&mut self) {
        if self.commit == 0 {
            return;
        }
        self.record_event(|core| EventKind::Commit {
            index: core.commit,
            term: core.log.term_at(core.commit).present().unwrap_or(0),
        });
    }

    pub(super) fn record_membership(&mut self) {
        self.record_event(|core| EventKind::members(core.configurations.newest()));
        // A membership change can turn a follower into a learner, or the reverse.
        if self.events.as_ref().is_some_and(|events| events.part != self.part()) {
            self.record_role("the membership changed");
        }
    }

    pub(super) fn record_vote_request(&mut self) {
        let pre = matches!(self.role, super::Role::PreCandidate(_));
        self.record_event(|core| EventKind::AskVote {
            term: core.term + u64::from(pre),
            pre,
            last_index: core.log.last_id().index,
            last_term: core.log.last_id().term,
        });
    }

    /// Records the decision on a vote or pre-vote request. `refused` is `None` if it was granted.
    pub(super) fn record_vote(
        &mut self,
        candidate: NodeId,
        term: Term,
        pre: bool,
        refused: Option<&'static str>,
    ) {
        self.record_event(|_| EventKind::Vote {
            term,
            candidate,
            granted: refused.is_none(),
            pre,
            why: refused.map(Into::into),
        });
    }

    /// Records the refusal of a vote or pre-vote request that is not processed any further.
    pub(super) fn record_ignored_vote(&mut self, message: &Message, why: &'static str) {
        let pre = match message.body {
            Body::Vote { .. } => false,
            Body::PreVote { .. } => true,
            _ => return,
        };
        self.record_vote(message.from, message.term, pre, Some(why));
    }
}
