//! Starts the tasks of an [`Exchange`], deferring those that must wait for earlier requests or for
//! write permits.

use std::{sync::Arc, time::Instant};

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;

use super::{
    Exchange,
    entry::{full, transaction_task},
    event::{Event, EventGuard, PendingRead, Task},
};
use crate::{
    command::Local,
    meters::Pending,
    replica::{Kind, OrderDone, OrderOptions, OrderRefusal, Proposal, Refusal},
    resp::Reply,
    shared::Shared,
    transaction::Answers,
    watch::Watched,
};

impl Exchange {
    /// Returns whether the earlier requests have progressed far enough for a task to start.
    fn may_begin(&mut self, task: &Task) -> bool {
        match task {
            // These consume the watched keys, so any earlier WATCH must have completed.
            Task::Exec(_) | Task::Unwatch => self.pipeline.waiting() == 0,
            Task::Write { .. } | Task::Order { .. } | Task::EndGrace => {
                self.pipeline.admits(Kind::Write)
            }
            Task::Read { .. } => self.pipeline.admits(Kind::Read),
            // These change the reply encoding, the read mode or the user, so earlier replies must
            // be encoded first.
            Task::Local(Local::Hello(_) | Local::ReadOnly(_)) | Task::Auth(_) | Task::Reset => {
                self.encode();
                self.pipeline.len() == 0
            }
            // RAFT PEERS must see a RAFT ADD earlier in the pipeline.
            Task::Local(Local::Raft(_)) => self.pipeline.waiting() == 0,
            Task::Local(_) => true,
        }
    }

    /// Starts a task, or returns it if it must wait.
    pub(super) fn begin(&mut self, task: Task) -> Option<Task> {
        if !self.may_begin(&task) {
            return Some(task);
        }
        match task {
            Task::Write { entry, slot, exec } => return self.begin_write(entry, slot, exec),
            Task::Exec(transaction) => {
                let may_add = transaction.may_add();
                match transaction.finish(&self.watched) {
                    Ok(_) if may_add && self.shared.is_full() => self.pipeline.push(full()),
                    Ok((entry, slot, answers)) => {
                        return self.begin(transaction_task(entry, slot, answers));
                    }
                    Err(reply) => self.pipeline.push(reply),
                }
                self.watched = Watched::default();
            }
            Task::Unwatch => {
                self.watched = Watched::default();
                self.pipeline.push(Reply::OK);
            }
            Task::Read { request, slot } => {
                let ticket = self.pipeline.begin(Kind::Read, request.len());
                self.started_reads.push(PendingRead {
                    ticket,
                    request,
                    slot,
                    since: Instant::now(),
                });
            }
            Task::Order { order, forced } => {
                let done = self.begin_order();
                let options = OrderOptions { client: self.session.peer, force: forced };
                self.shared.replica.order_with(order, options, done);
            }
            Task::EndGrace => {
                let done = self.begin_order();
                self.shared.replica.end_grace_period(done);
            }
            Task::Auth(arguments) => {
                let reply = self.session.auth(&arguments, &self.shared);
                self.pipeline.push(reply);
            }
            Task::Reset => {
                (self.transaction, self.watched) = (None, Watched::default());
                let reply = self.session.reset(&self.shared);
                self.pipeline.push(reply);
            }
            Task::Local(local) => {
                let reply = self.session.answer(local, &self.shared);
                self.pipeline.push(reply);
            }
        }
        None
    }

    /// Starts a write, or returns it if there are not enough write permits.
    fn begin_write(&mut self, entry: Bytes, slot: u16, exec: Option<Answers>) -> Option<Task> {
        // A write needs one permit per KiB. A write above the limit takes all permits and runs
        // alone.
        let permits = u32::try_from(entry.len().div_ceil(1024)).unwrap_or(u32::MAX);
        let permits = permits.min(self.shared.write_permits_max);
        let permit = self.permit.take();
        let permit = permit.or_else(|| {
            Arc::clone(&self.shared.write_permits).try_acquire_many_owned(permits).ok()
        });
        let Some(permit) = permit else {
            self.permits_wanted = permits;
            return Some(Task::Write { entry, slot, exec });
        };
        self.permits_wanted = 0;
        let bytes = entry.len() + exec.as_ref().map_or(0, Answers::held);
        let ticket = self.pipeline.begin(Kind::Write, bytes);
        // This result is reported if the replica drops the callback without calling it.
        let result = Err(Refusal::Unknown);
        let since = Instant::now();
        let in_flight = Some((permit, self.shared.meters.proposed()));
        let is_transaction = exec.is_some();
        let event = Event::Written { ticket, slot, exec, since, result, reservation: None };
        let mut answer = self.answer(event, in_flight);
        let budget = Arc::clone(&self.shared.budget);
        let done = Box::new(move |outcome| answer.written(outcome, &budget));
        let proposal = Proposal { entry, done };
        if is_transaction && self.watched.first().is_some() {
            debug_assert!(self.writes.is_empty(), "EXEC waits for all earlier requests");
            let Shared { proposer, replica, view, .. } = &*self.shared;
            proposer.propose_watched(
                &**replica,
                view,
                &std::mem::take(&mut self.watched),
                proposal,
            );
        } else {
            self.writes.push(proposal);
        }
        None
    }

    /// Starts an administrative command, after proposing the earlier writes. Returns the callback
    /// for its result.
    fn begin_order(&mut self) -> OrderDone {
        self.propose();
        let ticket = self.pipeline.begin(Kind::Write, 0);
        let result = Err(OrderRefusal::Refused(Refusal::Unknown));
        let mut answer = self.answer(Event::Ordered { ticket, result }, None);
        let done = move |done| {
            if let Some(Event::Ordered { result, .. }) = answer.event() {
                *result = done;
            }
        };
        Box::new(done)
    }

    /// Proposes all started writes together, so that they share one log batch and one sync.
    pub(super) fn propose(&mut self) {
        if !self.writes.is_empty() {
            self.shared.proposer.propose(&*self.shared.replica, std::mem::take(&mut self.writes));
        }
    }

    /// Creates a guard that sends `event` when it is dropped, even if its callback never runs.
    pub(super) fn answer(
        &self,
        event: Event,
        in_flight: Option<(OwnedSemaphorePermit, Pending)>,
    ) -> EventGuard {
        EventGuard::new(&self.events, event, in_flight)
    }
}
