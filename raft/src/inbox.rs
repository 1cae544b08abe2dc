//! The input queue of the Raft thread, which handles everything queued in one iteration.
//!
//! The handle limits the number of proposals and reads. Peer messages are limited by size: the
//! receiving thread blocks while the queue is full, which slows the peer through TCP backpressure.
//! Reports from the node's own threads are always accepted, and replace those that they repeat.
//!
//! While a write is in flight, proposals are buffered and do not wake the Raft thread until they
//! reach a size threshold. Commands that arrive one by one thus share batches.

use std::{
    collections::BTreeMap,
    sync::{Condvar, Mutex, MutexGuard, PoisonError},
    time::Instant,
};

use bytes::Bytes;

use crate::{
    call::{AdminRequest, Call, Proposal, ProposalKind, ProposeError},
    core::Refused,
    message::{Body, Message, NodeId},
    tasks::Report,
    transport::Notice,
};

/// Buffered proposals are released when they reach this many bytes.
const BUFFERED_BYTES_MAX: usize = 256 << 10;

/// The input queued since the last call to [`Inbox::take`].
#[derive(Default)]
pub(crate) struct Input {
    pub(crate) messages: Vec<Message>,
    proposals: Vec<Proposal>,
    pub(crate) reads: Vec<Call<()>>,
    pub(crate) admin_requests: Vec<AdminRequest>,
    pub(crate) reports: Vec<Report>,
    /// The latest notice of each kind from each peer.
    pub(crate) notices: BTreeMap<(NodeId, u8), Notice>,
    pub(crate) closed: bool,
    message_bytes: u64,
    proposal_bytes: usize,
    /// Whether proposals are being buffered.
    buffering: bool,
    /// [`Inbox::wake`] was called, so the Raft thread must run even if nothing is queued.
    woken: bool,
}

impl Input {
    /// Refuses all client requests in this input, none of which has been proposed.
    pub(crate) fn redirect(&mut self, leader: Option<NodeId>) {
        let error = ProposeError::NotLeader { leader };
        let refused = Ok(Err(Refused::NotLeader { leader }));
        self.proposals.drain(..).for_each(|proposal| proposal.call.answer(Err(error)));
        self.reads.drain(..).for_each(|call| call.answer(Err(error)));
        for request in self.admin_requests.drain(..) {
            match request {
                AdminRequest::Change(_, call) | AdminRequest::ForceChange(_, call) => {
                    call.answer(refused)
                }
                AdminRequest::EndGrace(call) => call.answer(Ok(Ok(false))),
                AdminRequest::Transfer(_, call) => call.answer(refused),
                AdminRequest::Snapshot => {}
            }
        }
    }

    fn is_empty(&self) -> bool {
        let nothing_new = self.messages.is_empty() && !self.proposals_are_ready();
        let no_requests = self.reads.is_empty() && self.admin_requests.is_empty();
        nothing_new && no_requests && self.reports.is_empty() && !self.woken
    }

    /// Whether there are proposals that should no longer be buffered.
    fn proposals_are_ready(&self) -> bool {
        let enough = !self.buffering || self.proposal_bytes >= BUFFERED_BYTES_MAX;
        enough && !self.proposals.is_empty()
    }
}

pub(crate) struct Inbox {
    input: Mutex<Input>,
    input_ready: Condvar,
    space_available: Condvar,
    message_bytes_max: u64,
}

impl Inbox {
    pub(crate) fn new(message_bytes_max: u64) -> Self {
        Self {
            input: Mutex::default(),
            input_ready: Condvar::new(),
            space_available: Condvar::new(),
            message_bytes_max,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Input> {
        // No update under this lock leaves the queue inconsistent, so poisoning is harmless.
        self.input.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a peer's message, blocking while the queue is full. Returns false if it is closed.
    pub(crate) fn message(&self, message: Message) -> bool {
        let full =
            |input: &mut Input| input.message_bytes > self.message_bytes_max && !input.closed;
        let waited = self.space_available.wait_while(self.lock(), full);
        let mut input = waited.unwrap_or_else(PoisonError::into_inner);
        if input.closed {
            return false;
        }
        input.message_bytes += message.weight();
        input.messages.push(message);
        self.unlock_and_notify(input);
        true
    }

    pub(crate) fn propose(&self, data: Bytes, call: Call<Bytes>) {
        let mut input = self.lock();
        // Dropping the call runs its callback with `Stopped`, so release the lock first.
        if input.closed {
            return drop((input, call));
        }
        input.proposal_bytes += data.len();
        input.proposals.push(Proposal { data, call, kind: ProposalKind::First });
        self.notify_if_proposals_ready(input);
    }

    /// Queues several proposals atomically, so that they share a batch.
    pub(crate) fn propose_all(&self, proposals: Vec<Proposal>) {
        let mut input = self.lock();
        if input.closed {
            return drop((input, proposals));
        }
        input.proposal_bytes += proposals.iter().map(|proposal| proposal.data.len()).sum::<usize>();
        input.proposals.extend(proposals);
        self.notify_if_proposals_ready(input);
    }

    pub(crate) fn read(&self, call: Call<()>) {
        let mut input = self.lock();
        if input.closed {
            return drop((input, call));
        }
        input.reads.push(call);
        self.unlock_and_notify(input);
    }

    pub(crate) fn admin_request(&self, request: AdminRequest) {
        let mut input = self.lock();
        if input.closed {
            return drop((input, request));
        }
        let is_snapshot = |request: &AdminRequest| matches!(request, AdminRequest::Snapshot);
        if is_snapshot(&request) && input.admin_requests.iter().any(is_snapshot) {
            return;
        }
        input.admin_requests.push(request);
        self.unlock_and_notify(input);
    }

    pub(crate) fn report(&self, report: Report) {
        let mut input = self.lock();
        input.reports.retain(|earlier| !report.supersedes(earlier));
        input.reports.push(report);
        self.unlock_and_notify(input);
    }

    /// Queues a notice. The Raft thread sees it by the next tick.
    pub(crate) fn notice(&self, from: NodeId, notice: Notice) {
        let mut input = self.lock();
        if !input.closed {
            input.notices.insert((from, notice.kind()), notice);
        }
    }

    /// Wakes the Raft thread, for example because the durable watermark has advanced.
    pub(crate) fn wake(&self) {
        let mut input = self.lock();
        input.woken = true;
        self.unlock_and_notify(input);
    }

    /// Removes the queued client requests, for a node that cannot serve them.
    pub(crate) fn take_requests(&self) -> Input {
        let mut input = self.lock();
        input.proposal_bytes = 0;
        Input {
            proposals: std::mem::take(&mut input.proposals),
            reads: std::mem::take(&mut input.reads),
            admin_requests: std::mem::take(&mut input.admin_requests),
            ..Input::default()
        }
    }

    /// Drops all queued messages except the newest heartbeat, and returns a copy of that. This
    /// keeps the connections flowing while the Raft thread is blocked; Raft resends what was
    /// dropped.
    pub(crate) fn keep_newest_heartbeat(&self) -> Option<Message> {
        let mut input = self.lock();
        let is_heartbeat = |message: &Message| matches!(message.body, Body::Heartbeat { .. });
        let heartbeats = input.messages.drain(..).filter(is_heartbeat);
        let newest = heartbeats.max_by_key(|message| message.term);
        input.messages.extend(newest.clone());
        input.message_bytes = newest.as_ref().map_or(0, Message::weight);
        self.space_available.notify_all();
        newest
    }

    /// Rejects further requests and messages, and fails the queued requests.
    pub(crate) fn close(&self) {
        let mut input = self.lock();
        let rest = std::mem::replace(&mut *input, Input { closed: true, ..Input::default() });
        self.unlock_and_notify(input);
        self.space_available.notify_all();
        // Dropping a call runs its callback, which must not happen under the lock.
        drop(rest);
    }

    fn unlock_and_notify(&self, input: MutexGuard<'_, Input>) {
        drop(input);
        self.input_ready.notify_one();
    }

    fn notify_if_proposals_ready(&self, input: MutexGuard<'_, Input>) {
        if input.proposals_are_ready() {
            self.unlock_and_notify(input);
        }
    }

    /// Takes the queued proposals. With `buffer`, takes none until they reach the size threshold.
    pub(crate) fn proposals(&self, buffer: bool) -> Vec<Proposal> {
        let mut input = self.lock();
        input.buffering = buffer;
        if !input.proposals_are_ready() {
            return Vec::new();
        }
        input.proposal_bytes = 0;
        std::mem::take(&mut input.proposals)
    }

    /// Waits for input until `deadline`, and takes everything except the proposals. Queued
    /// proposals end the wait too, unless `buffer` is set and they are below the size threshold.
    pub(crate) fn take(&self, deadline: Instant, buffer: bool) -> Input {
        let mut input = self.lock();
        input.buffering = buffer;
        while input.is_empty() && !input.closed {
            let Some(left) = deadline.checked_duration_since(Instant::now()) else { break };
            if left.is_zero() {
                break;
            }
            let waited = self.input_ready.wait_timeout(input, left);
            input = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        let rest = Input {
            closed: input.closed,
            buffering: input.buffering,
            proposals: std::mem::take(&mut input.proposals),
            proposal_bytes: input.proposal_bytes,
            ..Input::default()
        };
        let taken = std::mem::replace(&mut *input, rest);
        drop(input);
        if taken.message_bytes > 0 {
            self.space_available.notify_all();
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::{Arc, atomic::AtomicUsize},
        time::Duration,
    };

    use super::*;

    fn propose(inbox: &Inbox, len: usize) {
        let call = Call::new(&Arc::new(AtomicUsize::new(0)), |_| ());
        inbox.propose(vec![0; len].into(), call);
    }

    fn soon() -> Instant {
        Instant::now() + Duration::from_millis(30)
    }

    #[test]
    fn proposals_are_buffered_until_requested_or_large_enough() {
        let inbox = Inbox::new(1000);
        (0..3).for_each(|_| propose(&inbox, 1));
        let started = Instant::now();
        drop(inbox.take(soon(), true));
        assert!(
            started.elapsed() >= Duration::from_millis(30),
            "the inbox was woken for the proposals"
        );
        assert!(inbox.proposals(true).is_empty());
        propose(&inbox, 1);
        drop(inbox.take(started + Duration::from_secs(60), false));
        assert_eq!(inbox.proposals(false).len(), 4);
        assert!(inbox.proposals(false).is_empty());
        (0..4).for_each(|_| propose(&inbox, BUFFERED_BYTES_MAX / 4));
        drop(inbox.take(started + Duration::from_secs(60), true));
        assert_eq!(inbox.proposals(true).len(), 4);
        // Taking the proposals resets the byte count.
        propose(&inbox, 1);
        assert!(inbox.proposals(true).is_empty());
    }

    #[test]
    fn a_buffering_inbox_wakes_for_other_input_and_at_the_size_threshold() {
        let inbox = Arc::new(Inbox::new(1000));
        for many in [false, true] {
            let other = Arc::clone(&inbox);
            let waiting = std::thread::spawn(move || {
                let started = Instant::now();
                drop(other.take(started + Duration::from_secs(60), true));
                started.elapsed()
            });
            std::thread::sleep(Duration::from_millis(20));
            propose(&inbox, 1);
            assert!(!waiting.is_finished());
            if many {
                propose(&inbox, BUFFERED_BYTES_MAX);
            } else {
                inbox.wake();
            }
            assert!(waiting.join().unwrap() < Duration::from_secs(30));
        }
        assert_eq!(inbox.proposals(true).len(), 3);
    }

    #[test]
    fn repeated_reports_and_snapshot_requests_do_not_accumulate() {
        let inbox = Inbox::new(1000);
        for last in 0..100 {
            for from in [2, 3] {
                let request = crate::repair::RepairRequest::End { term: 1, last };
                inbox.report(Report::RepairRequest { from, request });
            }
            inbox.report(Report::FounderWithoutMembers);
            inbox.admin_request(AdminRequest::Snapshot);
        }
        let input = inbox.take(Instant::now(), false);
        assert_eq!((input.reports.len(), input.admin_requests.len()), (3, 1));
    }

    #[test]
    fn closing_the_inbox_fails_buffered_proposals() {
        let inbox = Inbox::new(1000);
        drop(inbox.take(Instant::now(), true));
        let (sender, answers) = std::sync::mpsc::channel();
        let call = Call::new(&Arc::new(AtomicUsize::new(0)), move |answer| {
            sender.send(answer).expect("the receiver should still exist");
        });
        inbox.propose(vec![0].into(), call);
        assert!(answers.try_recv().is_err());
        inbox.close();
        assert!(answers.try_recv().is_ok_and(|answer| answer.is_err()));
        assert!(inbox.take(soon(), true).closed);
    }
}
