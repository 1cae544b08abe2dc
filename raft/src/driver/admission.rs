//! Admission control: a leader refuses a command only if it would miss its deadline, exceed the
//! memory bound, or not fit on its disk (see `room`).
//!
//! An entry cannot be withdrawn, so a command that times out after it was appended still costs its
//! full work. Commands therefore wait in a queue until the `window` predicts that they will finish
//! in time. That prediction is pessimistic while the window is still growing, so the first command
//! is refused only once its time has run out. The leader is then *overloaded*, and also refuses
//! the commands that have less time left than the horizon.
//!
//! Paced commands may wait much longer than the others, so they have their own queue. The two
//! queues take turns.
//!
//! A queue also holds commands during a leadership transfer, so a declined one refuses none.

use std::collections::VecDeque;

use hardlog::{Index, Term};

use super::{
    Driver, Output,
    room::Fit,
    window::{Window, Work},
};
use crate::{
    apply_queue::PendingProposal,
    call::{Proposal, ProposalKind, ProposeError},
    config::{Mutation, REQUEST_TIMEOUT},
    core::{Refused, RoleName},
};

/// The request timeout divided by this is kept in reserve for errors of the prediction.
const MARGIN_DIVISOR: u64 = 5;
/// The work for which a leader assumes room without a measurement.
const ASSUMED: Work = Work { count: 1024, bytes: 1 << 20 };

/// The parts of the request timeout, in ticks.
#[derive(Clone, Copy)]
pub(super) struct Times {
    timeout: u64,
    /// A command that takes no longer than this is well within its deadline.
    pub(super) horizon: u64,
    margin: u64,
}

struct Queued {
    proposal: Proposal,
    tick: u64,
}

/// What happens to the first command of the queue.
enum Verdict {
    Append,
    Wait,
    /// It would miss its deadline.
    Excess,
    Refuse(Refused),
}

/// The state of one term as leader.
#[derive(Default)]
pub(super) struct Admission {
    term: Term,
    /// The last index before this term's commands.
    start_index: Index,
    window: Window,
    /// Before this tick, the size of the window is a measurement.
    measured_until: u64,
    /// No command was applied since the size was last assumed.
    is_assumed: bool,
    /// The commands with a deadline, and the paced ones. Oldest first.
    queues: [VecDeque<Queued>; 2],
    /// The queue that gets the next room in the window.
    turn: usize,
    queued_bytes: u64,
    /// The longest wait among the commands with a deadline that are being appended together.
    batch_wait_ticks: u64,
    /// The last tick at which a command was applied, or was arriving at a voter.
    pub(super) progress_tick: u64,
    /// Before this tick, the leader is overloaded.
    overloaded_until: u64,
}

impl Admission {
    /// Ticks for which the oldest queued command has waited.
    pub(super) fn wait_ticks(&self, now: u64) -> u64 {
        let firsts = self.queues.iter().filter_map(VecDeque::front);
        firsts.map(|first| now - first.tick).max().unwrap_or(0)
    }

    fn has_waiting(&self) -> bool {
        self.queues.iter().any(|queue| !queue.is_empty())
    }
}

impl Driver {
    /// Appends, queues or refuses each command.
    pub(crate) fn propose_all(&mut self, proposals: impl IntoIterator<Item = Proposal>) {
        self.end_admission_of_earlier_term();
        let tick = self.core.ticks();
        let has_waiting = self.admission.has_waiting();
        for mut proposal in proposals {
            if let Err(refused) = self.check_proposal(&proposal, has_waiting) {
                proposal.call.answer(Err(refused.into()));
            } else if self.admission.queued_bytes >= self.core.config().uncommitted_bytes_max {
                proposal.call.answer(Err(ProposeError::Busy));
            } else {
                proposal.call.mark_received(tick);
                self.admission.queued_bytes += proposal.data.len() as u64;
                let queue = usize::from(proposal.kind.is_paced());
                self.admission.queues[queue].push_back(Queued { proposal, tick });
            }
        }
        if !has_waiting && self.admission.has_waiting() {
            self.drain_queues(false);
        }
    }

    /// Fails if a command may not even wait in the queue.
    fn check_proposal(&self, proposal: &Proposal, has_waiting: bool) -> Result<(), Refused> {
        // Checking this once is enough, because the queues are emptied when the term ends.
        if !proposal.call.allows_term(self.core.term()) {
            return Err(Refused::NotLeader { leader: self.core.leader() });
        }
        match self.core.check_command(&proposal.data) {
            Err(Refused::Transferring) => Ok(()),
            // The queue releases commands in bursts, which briefly fill the core's buffers.
            Err(Refused::Busy) if has_waiting && !self.core.cannot_answer() => Ok(()),
            // On a slow link, a single message can take so long that the leader counts as blocked.
            Err(Refused::Busy) if proposal.kind.is_paced() && self.is_sending() => Ok(()),
            checked => checked,
        }
    }

    fn is_sending(&self) -> bool {
        let idle_ticks = self.core.ticks() - self.admission.progress_tick;
        self.core.is_blocked() && idle_ticks <= self.core.config().election_ticks_max.into()
    }

    /// Updates the window, appends the queued commands that fit, and refuses those that are overdue.
    pub(super) fn admit_queued(&mut self, out: &mut Output) {
        self.end_admission_of_earlier_term();
        if self.core.role() != RoleName::Leader {
            return;
        }
        self.update_window();
        if !self.admission.has_waiting() {
            return;
        }
        // Commands that are appended between two syncs make batches of even size.
        self.drain_queues(self.is_writing() || self.awaits_sample());
        out.retry_soon |= self.room.is_pending && self.admission.has_waiting();
        // The apply thread does not wake this one. An overloaded leader has enough work until the
        // next tick, but a window that is still growing would grow only once per tick.
        let is_applying = self.backlog.applied() < self.core.commit();
        out.retry_soon |= is_applying && self.admission.has_waiting() && !self.is_overloaded();
    }

    /// Whether the only unfinished batch may be about to enlarge the window. The few commands that
    /// fit before then would occupy the disks for a whole sync. If it takes longer than slow syncs
    /// explain, the next batches must overlap with it.
    fn awaits_sample(&self) -> bool {
        let age = self.admission.window.sole_batch_tick().map(|tick| self.core.ticks() - tick);
        !self.is_overloaded() && age.is_some_and(|age| age < self.light_allowance())
    }

    fn update_window(&mut self) {
        let Times { timeout, horizon, margin } = self.times();
        let now = self.core.ticks();
        let applied = self.backlog.applied();
        let admission = &mut self.admission;
        let has_waiting = admission.has_waiting();
        let window = &mut admission.window;
        let inherited_end = admission.start_index.min(self.core.commit());
        window.inherited_count = inherited_end.saturating_sub(applied);
        let mut is_measuring = has_waiting;
        if let Some(sample) = window.take_applied(applied, now) {
            let is_first = std::mem::take(&mut admission.is_assumed);
            if sample.is_small || is_first && sample.latency <= margin {
                window.light_ticks = sample.latency;
            }
            is_measuring |= window.resize(sample, horizon);
            admission.progress_tick = now;
            if sample.latency > timeout && has_waiting {
                admission.overloaded_until = now.saturating_add(margin);
            } else if !has_waiting && window.unfinished().count == 0 {
                admission.overloaded_until = 0;
            }
        }
        if is_measuring {
            admission.measured_until = now.saturating_add(timeout);
        } else if now >= admission.measured_until {
            let count =
                self.backlog.rate.expected_count(window.target_ticks(horizon), ASSUMED.count);
            let bytes = self.core.config().append_bytes_max.min(ASSUMED.bytes);
            window.size = Work { count, bytes };
            admission.is_assumed = true;
        }
    }

    fn drain_queues(&mut self, must_wait: bool) {
        let times = self.times();
        self.admission.batch_wait_ticks = 0;
        loop {
            let order = [self.admission.turn, 1 - self.admission.turn];
            if !order.into_iter().any(|queue| self.drain_batch(queue, times, must_wait)) {
                return;
            }
        }
    }

    /// Appends or refuses the first batch of a queue. Returns whether the next one may follow.
    fn drain_batch(&mut self, queue: usize, times: Times, must_wait: bool) -> bool {
        let now = self.core.ticks();
        let mut has_appended = false;
        let mut lacks_room = false;
        while let Some(queued) = self.admission.queues[queue].pop_front() {
            let len = queued.proposal.data.len() as u64;
            let verdict = match self.judge(&queued, times, has_appended) {
                // The accepted commands of a call must form a prefix.
                _ if lacks_room => Verdict::Refuse(Refused::Busy),
                Verdict::Append if must_wait => Verdict::Wait,
                Verdict::Append => match self.reserve_room(len) {
                    Fit::Yes => Verdict::Append,
                    Fit::Pending => Verdict::Wait,
                    Fit::No => {
                        lacks_room = true;
                        Verdict::Refuse(Refused::Busy)
                    }
                },
                verdict => verdict,
            };
            match verdict {
                Verdict::Append => {
                    if !queued.proposal.kind.is_paced() {
                        let longest = &mut self.admission.batch_wait_ticks;
                        *longest = (now - queued.tick).max(*longest);
                    }
                    self.append(queued.proposal);
                    self.admission.turn = 1 - queue;
                    has_appended = true;
                }
                Verdict::Wait => {
                    self.admission.queues[queue].push_front(queued);
                    return false;
                }
                Verdict::Excess => {
                    self.end_reservation(len);
                    self.admission.overloaded_until = now.saturating_add(times.margin);
                    queued.proposal.call.answer(Err(ProposeError::Busy));
                }
                Verdict::Refuse(refused) => queued.proposal.call.answer(Err(refused.into())),
            }
            self.admission.queued_bytes -= len;
            match self.admission.queues[queue].front().map(|next| next.proposal.kind) {
                None | Some(ProposalKind::SameBatch) => {}
                Some(ProposalKind::PacedNext) if lacks_room => {}
                Some(_) => return true,
            }
        }
        false
    }

    /// `continues_batch` is whether an earlier command of the same batch was just appended.
    fn judge(&self, queued: &Queued, times: Times, continues_batch: bool) -> Verdict {
        let Times { timeout, horizon, margin } = times;
        let is_accepted = match self.core.check_command(&queued.proposal.data) {
            Ok(()) => true,
            Err(Refused::Transferring) => false,
            Err(Refused::Busy) if self.limits_admission() => false,
            Err(refused) => return Verdict::Refuse(refused),
        };
        if !self.limits_admission() {
            return if is_accepted { Verdict::Append } else { Verdict::Wait };
        }
        let Admission { window, progress_tick, batch_wait_ticks, .. } = &self.admission;
        let is_paced = queued.proposal.kind.is_paced();
        let since = if is_paced { queued.tick.max(*progress_tick) } else { queued.tick };
        let ticks_left = (timeout - margin).saturating_sub(self.core.ticks() - since);
        let is_strict = self.is_overloaded() && !is_paced;
        let target = window.target_ticks(horizon);
        // Commands that share a sync finish together, so this one also delays those before it.
        let batch_ticks_left = (timeout - margin).saturating_sub(*batch_wait_ticks).min(ticks_left);
        // The rate may be outdated, so it only splits a batch. The rest waits for the window.
        let count_max = || self.backlog.rate.count_max(ticks_left.min(horizon));
        if continues_batch && is_accepted && is_strict {
            if window.has_room(ticks_left, target) { Verdict::Append } else { Verdict::Excess }
        } else if continues_batch && is_accepted && window.unfinished().count < count_max() {
            Verdict::Append
        } else if ticks_left == 0 || is_strict && ticks_left < horizon {
            Verdict::Excess
        } else if is_accepted && window.has_room(batch_ticks_left.min(target), target) {
            Verdict::Append
        } else {
            Verdict::Wait
        }
    }

    /// Whether a command has recently run out of time on this leader, which has not caught up since.
    pub(super) fn is_overloaded(&self) -> bool {
        self.core.ticks() < self.admission.overloaded_until
    }

    pub(super) fn times(&self) -> Times {
        let timeout = self.ticks_of(self.policy.request_timeout.unwrap_or(REQUEST_TIMEOUT));
        // Fractions of a very short timeout could not be measured in ticks, and the products of a
        // very long one would overflow.
        let timeout = timeout.clamp(self.core.config().election_ticks_max.into(), u32::MAX.into());
        let timeout = timeout + self.light_allowance();
        Times { timeout, horizon: timeout / 2, margin: timeout.div_ceil(MARGIN_DIVISOR) }
    }

    /// The ticks by which slow syncs extend a deadline. Those that only a large window has lengthened
    /// must not enlarge it further.
    fn light_allowance(&self) -> u64 {
        let light_ticks = u32::try_from(self.admission.window.light_ticks).unwrap_or(u32::MAX);
        self.core.sync_allowance().min(self.core.allowance_for(light_ticks)).into()
    }

    fn limits_admission(&self) -> bool {
        let injected_bug = self.core.config().has(Mutation::NoAdmissionControl);
        self.policy.request_timeout.is_some() && !injected_bug
    }

    fn append(&mut self, Proposal { data, mut call, kind }: Proposal) {
        let id = match self.core.propose(&data) {
            Ok(id) => id,
            Err(refused) => return call.answer(Err(refused.into())),
        };
        let now = self.core.ticks();
        if kind.is_paced() {
            call.mark_received(now);
        }
        call.mark_appended(id);
        self.waiting.push_back(PendingProposal { index: id.index, term: id.term, call });
        if self.limits_admission() {
            self.admission.window.record_append(id.index, data.len() as u64, now);
        }
    }

    /// Starts afresh if this node's leadership has begun or ended. Queued commands had no effect.
    fn end_admission_of_earlier_term(&mut self) {
        let term = if self.core.role() == RoleName::Leader { self.core.term() } else { 0 };
        if self.admission.term == term {
            return;
        }
        let start_index = self.core.last_id().index;
        let fresh = Admission { term, start_index, ..Admission::default() };
        let ended = std::mem::replace(&mut self.admission, fresh);
        self.update_window();
        self.room.end_term();
        let leader = self.core.leader();
        for queued in ended.queues.into_iter().flatten() {
            queued.proposal.call.answer(Err(ProposeError::NotLeader { leader }));
        }
    }
}
