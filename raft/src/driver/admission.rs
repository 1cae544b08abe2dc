//! Admission control: a leader appends only as many commands as it can finish in time.
//!
//! An entry cannot be withdrawn, so a command that times out after it was appended still costs its
//! full work. The excess must be refused before that. All times here are fractions of the request
//! timeout, and no rule depends on whether a disk, a link or the state machine is the bottleneck.
//!
//! - The *window* is the work that was applied in the last fifth of the timeout. The leader keeps
//!   about that much appended but unapplied, so an entry waits about that long. While entries finish
//!   sooner, the window doubles with each round trip.
//! - A command that does not fit waits in a queue, which lets a fast cluster absorb a burst. After
//!   another fifth of the timeout it fails with `Busy`.
//! - An idle leader has no measurement, so it assumes room for one full AppendEntries. The leader
//!   is *late* while its oldest uncommitted or unapplied entry has waited for half the timeout. It
//!   then refuses all commands, and assumes room for only one afterwards. That doubles again with
//!   each half timeout in which no entry has waited for longer than a fifth.
//! - A distant follower or a slow sync can cause such a wait in the smallest window too. While the
//!   assumed room is reduced, the leader therefore sometimes lets one command run alone. A wait of up
//!   to twice its latency does not stop the doubling, because an entry can just miss a sync.

use std::collections::VecDeque;

use bytes::Bytes;
use hardlog::{Index, Term};

use super::{Driver, Output};
use crate::{
    apply_queue::PendingProposal,
    call::{Call, ProposeError},
    config::Mutation,
    core::RoleName,
};

/// The window spans, and a command is queued for, the request timeout divided by this.
pub(super) const WINDOW_DIVISOR: u64 = 5;
/// A leader is late once an entry has waited for the request timeout divided by this.
const LATE_DIVISOR: u64 = 2;
/// The most work for which a leader assumes room without a measurement.
const ASSUMED_MAX: Work = Work { count: 1024, bytes: 1 << 20 };
/// The halvings that reduce [`ASSUMED_MAX`] to one command.
const HALVINGS_MAX: u32 = ASSUMED_MAX.count.ilog2();
/// The request timeouts between two commands that run alone. Each leaves the cluster briefly idle.
const PROBE_TIMEOUTS: u64 = 3;

/// An amount of commands. Either their number or their size may be what takes the time.
#[derive(Clone, Copy, Debug, Default)]
struct Work {
    count: u64,
    bytes: u64,
}

impl Work {
    fn of(command: &Bytes) -> Self {
        Self { count: 1, bytes: command.len() as u64 }
    }

    fn add(&mut self, other: Self) {
        self.count += other.count;
        self.bytes += other.bytes;
    }

    fn remove(&mut self, other: Self) {
        self.count -= other.count;
        self.bytes -= other.bytes;
    }
}

struct Appended {
    index: Index,
    tick: u64,
    work: Work,
}

struct Queued {
    command: Bytes,
    call: Call<Bytes>,
    tick: u64,
}

/// Measures the latency of a command that has the window to itself.
#[derive(Default)]
struct Probe {
    /// The tick at which the last measurement began.
    start_tick: Option<u64>,
    /// If so, commands are appended only to an empty window.
    is_running: bool,
    /// The last result, in ticks.
    latency: u64,
}

impl Probe {
    fn start_if_due(&mut self, now: u64, timeout: u64) {
        let period = timeout.saturating_mul(PROBE_TIMEOUTS);
        if self.start_tick.is_none_or(|start| now - start > period) {
            self.start_tick = Some(now);
            self.is_running = true;
        }
    }

    /// Records that a command which was appended at `tick` is applied.
    fn record_applied(&mut self, tick: u64, now: u64) {
        if self.is_running && Some(tick) > self.start_tick {
            self.latency = now - tick;
            self.is_running = false;
        }
    }
}

/// The state of one term as leader.
#[derive(Default)]
pub(super) struct Admission {
    term: Term,
    /// The commands that are appended but not applied, oldest first, and their sum.
    appended: VecDeque<Appended>,
    appended_work: Work,
    /// The work that was applied in each recent tick, oldest first, and its sum.
    applied: VecDeque<(u64, Work)>,
    applied_work: Work,
    /// The commands that wait for room in the window, oldest first, and their sum.
    queue: VecDeque<Queued>,
    queued_work: Work,
    is_late: bool,
    /// The window while less than this was applied, before the halvings.
    assumed: Work,
    halvings: u32,
    /// The last tick at which an entry had waited for long, or a halving was undone.
    halvings_tick: u64,
    probe: Probe,
    /// Before this tick, the leader is reported as overloaded.
    overloaded_until: u64,
}

impl Admission {
    /// Records that the entries up to `index` are applied, and forgets work before tick `since`.
    fn advance(&mut self, index: Index, now: u64, since: u64) {
        let count = self.appended.partition_point(|entry| entry.index <= index);
        for Appended { tick, work, .. } in self.appended.drain(..count) {
            self.probe.record_applied(tick, now);
            self.appended_work.remove(work);
            self.applied_work.add(work);
            match self.applied.back_mut() {
                Some((tick, sum)) if *tick == now => sum.add(work),
                _ => self.applied.push_back((now, work)),
            }
        }
        let count = self.applied.partition_point(|(tick, _)| *tick < since);
        self.applied.drain(..count).for_each(|(_, work)| self.applied_work.remove(work));
    }

    /// Records that the oldest entry has waited for `wait` ticks. `timeout` is in ticks too.
    fn record_wait(&mut self, wait: u64, now: u64, timeout: u64) {
        self.is_late = wait > timeout / LATE_DIVISOR;
        if self.is_late {
            self.halvings = HALVINGS_MAX;
        }
        if self.is_late || wait > (timeout / WINDOW_DIVISOR).max(2 * self.probe.latency) {
            self.halvings_tick = now;
            if self.halvings > 0 {
                self.probe.start_if_due(now, timeout);
            }
        } else if now - self.halvings_tick > timeout / LATE_DIVISOR {
            self.halvings = self.halvings.saturating_sub(1);
            self.halvings_tick = now;
        }
    }

    /// Whether one more command may be appended. An empty window has room for any command.
    fn has_room(&self) -> bool {
        let count_max = self.applied_work.count.max(self.assumed.count >> self.halvings);
        let bytes_max = self.applied_work.bytes.max(self.assumed.bytes >> self.halvings);
        let Work { count, bytes } = self.appended_work;
        let fits = count < count_max && bytes < bytes_max && !self.probe.is_running;
        !self.is_late && (count == 0 || fits)
    }

    fn dequeue(&mut self) -> Option<Queued> {
        let queued = self.queue.pop_front()?;
        self.queued_work.remove(Work::of(&queued.command));
        Some(queued)
    }
}

impl Driver {
    /// Appends a command, queues it, or refuses it.
    pub(crate) fn propose(&mut self, command: &Bytes, mut call: Call<Bytes>) {
        if let Err(refused) = self.core.check_command(command) {
            return call.answer(Err(refused.into()));
        }
        self.end_admission_of_earlier_term();
        let now = self.core.ticks();
        call.mark_received(now);
        let admission = &mut self.admission;
        let bytes_max = self.core.config().uncommitted_bytes_max;
        if admission.queue.is_empty() && admission.has_room() {
            self.append(command, call);
        } else if admission.is_late || admission.queued_work.bytes >= bytes_max {
            self.refuse_excess(call);
        } else {
            admission.queued_work.add(Work::of(command));
            admission.queue.push_back(Queued { command: command.clone(), call, tick: now });
        }
    }

    /// Updates the window, appends the queued commands that fit, and refuses those that are overdue.
    pub(super) fn admit_queued(&mut self, out: &mut Output) {
        self.end_admission_of_earlier_term();
        let leads = self.core.role() == RoleName::Leader;
        let Some(timeout) = self.admission_timeout().filter(|_| leads) else { return };
        let now = self.core.ticks();
        let since = now.saturating_sub(timeout / WINDOW_DIVISOR);
        let applied = self.backlog.applied();
        let admission = &mut self.admission;
        admission.advance(applied, now, since);
        // The backlog includes the entries of earlier leaders.
        let own_wait = admission.appended.front().map_or(0, |oldest| now - oldest.tick);
        let wait = own_wait.max(self.backlog.wait_ticks(now));
        // A slow disk extends the deadline. It must not extend the window, which lengthens its syncs.
        admission.record_wait(wait, now, timeout.saturating_add(self.core.sync_allowance().into()));
        // Commands that are appended between two syncs make batches of even size.
        let is_writing = !admission.queue.is_empty() && self.is_writing();
        while let Some(next) = self.admission.queue.front() {
            let has_room = !is_writing && self.admission.has_room();
            let fits = has_room && self.core.check_command(&next.command).is_ok();
            if !fits && next.tick >= since {
                break;
            }
            match self.admission.dequeue() {
                Some(Queued { command, call, .. }) if fits => self.append(&command, call),
                Some(Queued { call, .. }) => self.refuse_excess(call),
                None => break,
            }
        }
        // The apply thread does not wake this one. An overloaded leader has enough work until the
        // next tick, but a window that is still growing would grow only once per tick.
        let is_applying = applied < self.core.commit();
        out.retry_soon |= is_applying && !self.admission.queue.is_empty() && !self.is_overloaded();
    }

    /// Whether this leader is late, or has recently refused a command that did not fit its window.
    pub(super) fn is_overloaded(&self) -> bool {
        self.admission.is_late || self.core.ticks() < self.admission.overloaded_until
    }

    /// The request timeout in ticks, or `None` if commands need no limit.
    fn admission_timeout(&self) -> Option<u64> {
        let timeout = self.policy.request_timeout.filter(|_| self.limits_admission())?;
        // Fractions of a very short timeout could not be measured in ticks.
        Some(self.ticks_of(timeout).max(self.core.config().election_ticks_max.into()))
    }

    fn limits_admission(&self) -> bool {
        let injected_bug = self.core.config().has(Mutation::NoAdmissionControl);
        self.policy.request_timeout.is_some() && !injected_bug
    }

    fn append(&mut self, command: &Bytes, mut call: Call<Bytes>) {
        let id = match self.core.propose(command) {
            Ok(id) => id,
            Err(refused) => return call.answer(Err(refused.into())),
        };
        call.mark_appended(id);
        self.waiting.push_back(PendingProposal { index: id.index, term: id.term, call });
        if self.limits_admission() {
            let (tick, work) = (self.core.ticks(), Work::of(command));
            self.admission.appended_work.add(work);
            self.admission.appended.push_back(Appended { index: id.index, tick, work });
        }
    }

    fn refuse_excess(&mut self, call: Call<Bytes>) {
        let span = self.admission_timeout().unwrap_or(0) / WINDOW_DIVISOR;
        self.admission.overloaded_until = self.core.ticks().saturating_add(span);
        call.answer(Err(ProposeError::Busy));
    }

    /// Starts afresh if this node's leadership has begun or ended. Queued commands had no effect.
    fn end_admission_of_earlier_term(&mut self) {
        let term = if self.core.role() == RoleName::Leader { self.core.term() } else { 0 };
        if self.admission.term == term {
            return;
        }
        let bytes = self.core.config().append_bytes_max.min(ASSUMED_MAX.bytes);
        let assumed = Work { bytes, ..ASSUMED_MAX };
        let fresh = Admission { term, assumed, ..Admission::default() };
        let ended = std::mem::replace(&mut self.admission, fresh);
        let leader = self.core.leader();
        for queued in ended.queue {
            queued.call.answer(Err(ProposeError::NotLeader { leader }));
        }
    }
}
