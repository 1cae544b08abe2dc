//! The writes that wait for room, and the room that is reserved for them. This module does no I/O.
//!
//! A call of `try_write` keeps no state, so the log treats a group's calls as attempts of one write,
//! until that is written or refused. Entries have a history of their own, which the group's votes do
//! not end. A blocking write is listed only while it waits for a pass.
//!
//! A *reservation* makes other writes leave room for a write, in the active segment, the rewrite pool
//! and the throttle. They then take the steps that it would need. It never gets another write
//! refused, and it lapses without further attempts, so a caller may give up without telling the log.
//!
//! No reservation binds the writes that have one themselves, or outlasts a rotation. A write that is
//! *overtaken* too often therefore makes its room itself, in the call that uses it.

use std::collections::BTreeMap;

use super::SpaceRequest;
use crate::{
    batch::{
        PAGE,
        groups::{GroupNumber, write::GroupOps},
    },
    fs::BLOCK_MAX,
    group::SpaceClass,
    layout::SegmentId,
};

/// A write needs at most this many steps to make room if no other one takes that room: a sync, a
/// rotation and an extension.
pub(crate) const OWN_STEPS_MAX: u32 = 3;
/// The number of times that others may take the room of a `try_write`, which has run no step itself.
const OVERTAKEN_MAX: u32 = 2 * OWN_STEPS_MAX;
/// A write's reservation and passes lapse after this many audits without an attempt. The number grows
/// by the factor each time that the caller returns after that, so that it outgrows any usual backoff.
const LAPSE_AUDITS: u64 = 10;
const LAPSE_FACTOR: u64 = 16;
/// A write that has room after this many of its passes is *starved*: votes and slots, which may
/// otherwise ignore reservations on a full disk, keep taking that room.
const STARVED_PASS_COUNT: u32 = 3;
/// The group of a request that only allocates space (`Wal::reserve`). No write ends its history.
pub(super) const NO_GROUP: GroupNumber = GroupNumber::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WaiterId {
    /// The calls of `try_write` for a group.
    Attempts { group: GroupNumber, has_entries: bool },
    /// One blocking call.
    Call(u64),
}

impl WaiterId {
    pub(crate) const RESERVATION: Self = Self::Attempts { group: NO_GROUP, has_entries: true };

    pub(crate) fn of_attempts(group: GroupNumber, class: SpaceClass) -> Self {
        Self::Attempts { group, has_entries: class > SpaceClass::Rewrite }
    }
}

/// What the last pass has found for a write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// No pass has ended since its first attempt.
    #[default]
    None,
    /// It has asked for a pass that has not ended yet.
    Pending,
    Room,
    NoRoom,
}

/// What has been done for a write so far.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct History {
    /// The calls of `try_write` that have had to wait for a step.
    pub(crate) attempt_count: u32,
    /// The durable sequence number at the first of them.
    pub(crate) first_durable: u64,
    /// The passes that it has asked for.
    pub(crate) pass_count: u32,
    pub(crate) verdict: Verdict,
    /// What the steps had achieved at the last attempt.
    pub(crate) progress: Option<Progress>,
    /// The attempts that have found more progress than the previous one, but no room.
    pub(crate) overtaken_count: u32,
    /// How often it has lapsed.
    lapse_count: u32,
}

/// Changes whenever a step makes room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Progress {
    pub(crate) active: SegmentId,
    pub(crate) disk_len: u64,
    pub(crate) credited: u64,
    pub(crate) pass_count: u64,
}

impl History {
    /// Whether the write has waited for so long that it may use the reserved room.
    pub(crate) fn has_priority(self) -> bool {
        self.attempt_count > OWN_STEPS_MAX || self.verdict != Verdict::None
    }

    /// By how much the write has been overtaken too often, if it has.
    pub(crate) const fn excess(self) -> Option<u32> {
        self.overtaken_count.checked_sub(OVERTAKEN_MAX)
    }
}

#[derive(Clone, Copy, Debug)]
struct Waiter {
    request: SpaceRequest,
    history: History,
    /// The audits until it lapses.
    audits_left: u64,
}

impl Waiter {
    fn is_starved(&self) -> bool {
        self.history.verdict == Verdict::Room && self.history.pass_count >= STARVED_PASS_COUNT
    }

    fn reserved_len(&self) -> u64 {
        let len = self.request.len;
        let may_fit = matches!(self.history.verdict, Verdict::None | Verdict::Room);
        let is_reserved = may_fit && self.history.has_priority() && self.audits_left > 0;
        // A marker starts in a new block, and another write can change that alignment.
        let padded = len.batch as u64 + len.marker.map_or(0, |len| len as u64 + BLOCK_MAX);
        if is_reserved { padded + PAGE } else { 0 }
    }
}

/// The writer lock protects this state.
#[derive(Debug, Default)]
pub(crate) struct Waiters {
    all: BTreeMap<WaiterId, Waiter>,
    call_count: u64,
    /// The sum of the reservations.
    reserved_len: u64,
    /// At least the longest of them.
    longest_len: u64,
    starved_count: usize,
    /// The largest request that has found no room, since the last pass began.
    pub(super) demand: Option<SpaceRequest>,
    pub(crate) is_pass_requested: bool,
}

impl Waiters {
    #[inline(always)]
    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) const fn new_call(&mut self) -> WaiterId {
        self.call_count += 1;
        WaiterId::Call(self.call_count)
    }

    /// The history of a write of `len` bytes. A much shorter batch than the last is another write.
    pub(crate) fn history(&self, id: WaiterId, len: usize) -> History {
        let same = self.all.get(&id).filter(|waiter| len >= waiter.request.len.batch / 2);
        same.map(|waiter| waiter.history).unwrap_or_default()
    }

    /// Adds a write, or updates it.
    pub(crate) fn insert(&mut self, id: WaiterId, mut request: SpaceRequest, history: History) {
        request.len.reserved = 0;
        let audits_left = match id {
            WaiterId::Attempts { .. } => {
                LAPSE_AUDITS.saturating_mul(LAPSE_FACTOR.saturating_pow(history.lapse_count))
            }
            WaiterId::Call(_) => u64::MAX,
        };
        let waiter = Waiter { request, history, audits_left };
        self.starved_count += usize::from(waiter.is_starved());
        self.reserved_len += waiter.reserved_len();
        self.longest_len = self.longest_len.max(waiter.reserved_len());
        let replaced = self.all.insert(id, waiter);
        self.release(replaced);
        self.is_pass_requested |= history.verdict == Verdict::Pending;
    }

    pub(crate) fn remove(&mut self, id: WaiterId) {
        self.refuse(Some(id));
    }

    /// Forgets a write that has recorded its demand, and may not have been added.
    pub(crate) fn refuse(&mut self, id: Option<WaiterId>) {
        let removed = id.and_then(|id| self.all.remove(&id));
        self.release(removed);
        if self.is_empty() {
            self.demand = None;
            self.is_pass_requested = false;
        }
    }

    /// Ends the attempts that another write to their groups has made obsolete.
    #[cold]
    pub(crate) fn supersede(&mut self, parts: &[GroupOps<'_>], class: SpaceClass) {
        for part in parts {
            self.remove(WaiterId::of_attempts(part.number, class));
            if part.is_destroyed {
                self.remove(WaiterId::of_attempts(part.number, SpaceClass::Entries));
            }
        }
    }

    fn release(&mut self, waiter: Option<Waiter>) {
        self.starved_count -= usize::from(waiter.is_some_and(|waiter| waiter.is_starved()));
        self.reserved_len -= waiter.map_or(0, |waiter| waiter.reserved_len());
        self.longest_len = self.longest_len.min(self.reserved_len);
    }

    /// The sum of the reservations, but at most `limit` or the longest one.
    pub(super) fn reserved_len(&self, limit: u64) -> u64 {
        self.reserved_len.min(limit.max(self.longest_len))
    }

    pub(super) const fn has_starved(&self) -> bool {
        self.starved_count > 0
    }

    pub(super) fn record_demand(&mut self, request: SpaceRequest) {
        self.demand = largest(self.demand.into_iter().chain([request]));
    }

    /// Forgets the demand of the writes that no longer wait.
    pub(super) fn update_demand(&mut self) {
        self.demand = largest(self.waiting().map(|waiter| waiter.request));
    }

    /// Gives each write its verdict at the end of a pass.
    pub(super) fn assess(&mut self, mut has_room: impl FnMut(SpaceRequest) -> bool) {
        for waiter in self.waiting() {
            let has_room = has_room(waiter.request);
            waiter.history.verdict = if has_room { Verdict::Room } else { Verdict::NoRoom };
        }
        self.recount();
        self.is_pass_requested = false;
    }

    /// Records an audit, which the worker runs about once per second.
    pub(crate) fn age(&mut self) {
        for waiter in self.waiting() {
            waiter.audits_left -= 1;
            if waiter.audits_left == 0 {
                waiter.history.lapse_count += 1;
                waiter.history.pass_count = 0;
                waiter.history.verdict = Verdict::None;
            }
        }
        self.recount();
        if self.all.get(&WaiterId::RESERVATION).is_some_and(|waiter| waiter.audits_left == 0) {
            self.remove(WaiterId::RESERVATION);
        }
    }

    /// The writes that have not lapsed.
    fn waiting(&mut self) -> impl Iterator<Item = &mut Waiter> {
        self.all.values_mut().filter(|waiter| waiter.audits_left > 0)
    }

    fn recount(&mut self) {
        self.reserved_len = self.all.values().map(Waiter::reserved_len).sum();
        self.longest_len = self.all.values().map(Waiter::reserved_len).max().unwrap_or(0);
        self.starved_count = self.all.values().filter(|waiter| waiter.is_starved()).count();
    }
}

/// The request that needs the most space. Each byte of State lengthens both standby files severalfold.
fn largest(requests: impl Iterator<Item = SpaceRequest>) -> Option<SpaceRequest> {
    const STATE_FACTOR: u64 = 8;
    requests.max_by_key(|it| it.len.with_reserved() + STATE_FACTOR * it.state_growth)
}
