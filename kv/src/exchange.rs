//! The state machine of one client connection: decodes requests, executes them and encodes the
//! replies in request order.
//!
//! An exchange does no socket I/O; [`crate::connection`] fills its input and drains its output. One
//! task owns it, so it needs no locks. Callbacks of the [`Replica`](crate::replica::Replica) only
//! send an [`Event`] to that task.
//!
//! ```text
//! input ─▶ Decoder ─▶ Command ─▶ propose / read ┄┄ Event ┄┄▶ Pipeline ─▶ output
//! ```
//!
//! INVARIANT: memory is bounded. Decoding pauses while too many requests or request bytes are
//! unanswered, or too much output is unsent. Memory beyond a small allowance per connection is
//! reserved from the budget for all clients. A write starts only with permits from the write
//! semaphore, which all connections share.
//!
//! INVARIANT: every started request gets exactly one reply. If its callback is dropped without
//! being called, the reply reports an unknown outcome.
//!
//! In this module, a `slot` number is a Redis Cluster hash slot, which is needed for redirects. A
//! `ticket` is a request's position in the [`Pipeline`], not a ticket of the log.

mod begin;
mod entry;
mod event;
mod reads;

use std::sync::{Arc, atomic::Ordering};

use bytes::{Bytes, BytesMut};
use tokio::sync::{OwnedSemaphorePermit, mpsc::UnboundedSender};

pub(crate) use self::event::Event;
use self::{
    entry::{exceeds_max_data, full, outcome_reply, redirect, session_task, write_task},
    event::{PendingRead, Task},
};
use crate::{
    access::Level,
    budget::Reservation,
    command::{
        Command, Local,
        operator::{is_end_grace, is_forced},
    },
    limits::{
        CLIENT_FREE, IN_FLIGHT_BYTES_MAX, IN_FLIGHT_MAX, OUTPUT_MAX, PIPELINE_MAX, SMALL_REPLY_MAX,
        UNAUTHENTICATED_MAX,
    },
    pipeline::{Next, Pipeline, ReadRequest},
    raft_info,
    replica::{Kind, Proposal, Refusal},
    resp::{Decoder, ProtocolError, Reply, reply::put_null_array},
    session::Session,
    shared::Shared,
    transaction::{Answers, Transaction},
    watch::{self, Watched},
};

/// The state of one connection. It has no `Debug`, because its input may hold a password.
pub(crate) struct Exchange {
    shared: Arc<Shared>,
    pub(crate) session: Session,
    decoder: Decoder,
    /// Received and not yet decoded.
    pub(crate) input: BytesMut,
    /// Encoded and not yet sent.
    pub(crate) output: BytesMut,
    /// Whether the client has closed its side of the connection.
    pub(crate) ended: bool,
    /// Whether the server is ending the connection while the client may still be sending a request.
    /// The remaining input must then be discarded before the socket closes, or the client might not
    /// receive the last replies.
    pub(crate) lingers: bool,
    pipeline: Pipeline,
    /// Reads started since the last call to the replica. They share one read check, in which the
    /// replica confirms that the local store is recent enough.
    started_reads: Vec<PendingRead>,
    /// Writes that are started but not yet proposed. They are proposed as one batch.
    writes: Vec<Proposal>,
    /// The commands queued since MULTI.
    transaction: Option<Transaction>,
    /// The watched keys for the next transaction.
    watched: Watched,
    /// This connection's reservation from the client memory budget.
    reservation: Reservation,
    /// Whether the buffers may have grown beyond what an idle connection should keep.
    grew: bool,
    /// A request that is blocked on earlier requests or on write permits.
    held: Option<Task>,
    /// The write permits that `held` needs, or 0 if it is not waiting for permits.
    permits_wanted: u32,
    /// Write permits that were acquired for `held`.
    permit: Option<OwnedSemaphorePermit>,
    events: UnboundedSender<Event>,
}

impl Exchange {
    pub(crate) fn new(shared: Arc<Shared>, id: i64, events: UnboundedSender<Event>) -> Self {
        Self {
            reservation: Reservation::of(&shared.budget),
            grew: false,
            watched: Watched::default(),
            session: Session::new(id, &shared),
            shared,
            decoder: Decoder::new(),
            input: BytesMut::new(),
            output: BytesMut::new(),
            ended: false,
            lingers: false,
            pipeline: Pipeline::new(),
            started_reads: Vec::new(),
            writes: Vec::new(),
            transaction: None,
            held: None,
            permits_wanted: 0,
            permit: None,
            events,
        }
    }

    /// Counts a connection that needs no AUTH against `max-clients`. If that limit is reached,
    /// queues the error reply and ends the connection.
    pub(crate) fn admit(&mut self) {
        if self.session.level > Level::Anonymous
            && let Err(refused) = self.session.admit(&self.shared)
        {
            self.pipeline.push(refused);
            self.lingers = true;
        }
    }

    /// Starts as many requests as possible, but does not submit them to the replica yet, because
    /// more of the pipeline may already have arrived.
    pub(crate) fn begin_all(&mut self) {
        self.encode();
        while self.is_below_limits()
            && let Some(task) = self.next()
        {
            self.held = self.begin(task);
            if self.held.is_some() {
                break;
            }
        }
        self.account();
    }

    /// Submits the started writes and reads to the replica.
    pub(crate) fn submit(&mut self) {
        self.propose();
        self.submit_reads();
        self.encode();
    }

    /// Starts and submits as many requests as possible without waiting.
    #[cfg(test)]
    pub(crate) fn advance(&mut self) {
        self.begin_all();
        self.submit();
    }

    /// Handles a result from the replica.
    pub(crate) fn take(&mut self, event: Event) {
        match event {
            Event::Written { ticket, slot, exec, since, result, reservation } => {
                self.shared.meters.answered(Kind::Write, since.elapsed(), result.is_ok());
                let reply = match result {
                    Ok(answer) => outcome_reply(&answer),
                    Err(refusal) => self.refuse(refusal, Kind::Write, slot, exec.as_ref()),
                };
                // `exec` is set for a transaction, whose null result means that the watch has
                // aborted it.
                match (reply, exec) {
                    (Reply::Null, Some(_)) => self.pipeline.abort(ticket),
                    (Reply::Array(steps), Some(answers)) => {
                        self.pipeline.fill(ticket, answers.merge(steps));
                    }
                    (reply, _) => self.pipeline.fill(ticket, reply),
                }
                // The reply is now in the pipeline, so charge it to this connection's reservation.
                drop(reservation);
                self.account();
            }
            Event::Ordered { ticket, result } => {
                let reply =
                    raft_info::ordered(result, |why| self.refuse(why, Kind::Write, 0, None));
                self.pipeline.fill(ticket, reply);
            }
            Event::Readable { reads, result } => self.read(reads, result),
        }
    }

    /// Whether more input should be read from the client.
    pub(crate) fn wants_input(&self) -> bool {
        let unauthenticated_input_full =
            self.is_anonymous() && self.input.len() > UNAUTHENTICATED_MAX;
        let blocked = unauthenticated_input_full || self.held.is_some() || !self.is_below_limits();
        !self.ended && !self.session.quit && !blocked
    }

    /// Returns whether the client has yet to authenticate.
    pub(crate) fn is_anonymous(&self) -> bool {
        self.session.level == Level::Anonymous
    }

    /// Reserves a bounded amount of space in the input buffer.
    pub(crate) fn reserve_input(&mut self) {
        // An idle connection must not keep buffers sized for its largest request or reply.
        if self.grew && self.input.is_empty() && self.output.is_empty() {
            (self.input, self.output, self.grew) = (BytesMut::new(), BytesMut::new(), false);
        }
        self.input.reserve(self.decoder.wanted(self.input.len()));
    }

    /// Returns whether progress depends on the client reading its replies or finishing a large
    /// request.
    pub(crate) fn is_stuck(&self) -> bool {
        !self.output.is_empty() || (self.wants_input() && self.input.len() > SMALL_REPLY_MAX)
    }

    /// Stops accepting requests. Requests in flight are still answered.
    pub(crate) fn stop(&mut self) {
        self.session.quit = true;
    }

    /// Returns whether the exchange has stopped accepting requests.
    pub(crate) fn is_stopping(&self) -> bool {
        self.session.quit
    }

    /// Returns whether any request is still unanswered.
    pub(crate) fn awaits_event(&self) -> bool {
        self.pipeline.waiting() > 0
    }

    /// Returns whether the client's input has ended, and nothing can be sent to it before a write
    /// completes.
    pub(crate) fn only_awaits_write(&self) -> bool {
        self.ended && self.pipeline.awaits_write() && self.output.is_empty()
    }

    #[cfg(test)]
    pub(crate) fn write_permits(&self) -> Arc<tokio::sync::Semaphore> {
        Arc::clone(&self.shared.write_permits)
    }

    /// Returns whether a write is blocked on permits.
    pub(crate) fn awaits_permit(&self) -> bool {
        self.permits_wanted > 0
    }

    /// Acquires the permits for the blocked write. Cancelling the future only loses its position in
    /// the semaphore's queue.
    pub(crate) fn permit(&self) -> impl Future<Output = Option<OwnedSemaphorePermit>> + use<> {
        let acquiring =
            Arc::clone(&self.shared.write_permits).acquire_many_owned(self.permits_wanted);
        async { acquiring.await.ok() }
    }

    /// Stores the acquired permits for the blocked write.
    pub(crate) fn take_permit(&mut self, permit: Option<OwnedSemaphorePermit>) {
        self.permits_wanted = 0;
        self.permit = permit;
    }

    /// Returns whether the connection is closing and all replies have been sent.
    pub(crate) fn is_finished(&self) -> bool {
        let closing = self.ended || self.session.quit;
        let has_unsent_replies =
            self.pipeline.len() > 0 || self.held.is_some() || !self.output.is_empty();
        closing && !has_unsent_replies
    }

    /// Returns whether another request may start: no AUTH reply is being delayed, and the
    /// unanswered requests and unsent replies are within their limits.
    fn is_below_limits(&self) -> bool {
        let output_max = if self.is_anonymous() { UNAUTHENTICATED_MAX } else { OUTPUT_MAX };
        self.session.delay.is_none()
            && self.pipeline.len() < PIPELINE_MAX
            && self.pipeline.waiting() < IN_FLIGHT_MAX
            && self.pipeline.bytes() < IN_FLIGHT_BYTES_MAX
            && self.pipeline.ready() + self.output.len() < output_max
    }

    /// Returns the bytes of memory that the server uses for this connection.
    fn memory_used(&self) -> usize {
        let in_pipeline = self.pipeline.bytes() + self.pipeline.ready();
        let queued = self.transaction.as_ref().map_or(0, Transaction::held) + self.watched.held();
        let waiting = self.held.as_ref().map_or(0, Task::held);
        let buffers = self.input.len() + self.decoder.held() + self.output.len();
        in_pipeline + queued + waiting + buffers
    }

    /// Resizes the memory reservation to the current usage. If the budget is exhausted, drops all
    /// input that has not been started, queues an OOM reply after the pending replies, and closes
    /// the connection.
    fn account(&mut self) {
        let memory_used = self.memory_used();
        self.grew |= memory_used > CLIENT_FREE;
        if self.reservation.resize(memory_used.saturating_sub(CLIENT_FREE)) || self.session.quit {
            return;
        }
        (self.input, self.decoder) = (BytesMut::new(), Decoder::new());
        (self.held, self.transaction, self.watched) = (None, None, Watched::default());
        (self.permits_wanted, self.permit) = (0, None);
        let why = "OOM client buffers have reached client-memory; this attempt was not applied";
        self.pipeline.push(Reply::error(why));
        self.session.quit = true;
    }

    /// Returns the next task to start. Requests that need no task are answered along the way.
    fn next(&mut self) -> Option<Task> {
        if let Some(held) = self.held.take() {
            return Some(held);
        }
        while !self.session.quit {
            let decoded = match self.is_anonymous() {
                false => self.decoder.decode(&mut self.input),
                true if self.is_below_limits() => {
                    self.decoder.decode_unauthenticated(&mut self.input)
                }
                true => break,
            };
            match decoded {
                Ok(request) => {
                    if let Some(task) = self.authorize(request?) {
                        return Some(task);
                    }
                }
                Err(malformed) => {
                    // Earlier requests are still answered, but later input cannot be parsed.
                    self.pipeline.push(Reply::error(format!("ERR {malformed}")));
                    self.lingers = matches!(
                        malformed,
                        ProtocolError::VALUE_TOO_LONG
                            | ProtocolError::REQUEST_TOO_LONG
                            | ProtocolError::UNAUTHENTICATED_TOO_LONG
                    );
                    self.session.quit = true;
                }
            }
        }
        None
    }

    /// Checks that the client may send a request, and converts it to a task. Returns `None` if the
    /// request was answered immediately or queued in a transaction.
    ///
    /// INVARIANT: every request passes through here, and only after an earlier AUTH, HELLO or RESET
    /// has been executed.
    fn authorize(&mut self, mut request: Vec<Bytes>) -> Option<Task> {
        self.shared.meters.commands.fetch_add(1, Ordering::Relaxed);
        if let Err(refused) = self.session.level.check(&request) {
            self.reject(refused);
            return None;
        }
        match request.as_slice() {
            [name] if name.eq_ignore_ascii_case(b"RESET") => Some(Task::Reset),
            [name, _, ..] if name.eq_ignore_ascii_case(b"AUTH") && self.transaction.is_none() => {
                Some(Task::Auth(request.split_off(1)))
            }
            _ => self.parse_request(request),
        }
    }

    /// Answers a request with an error, which also aborts an open transaction.
    fn reject(&mut self, error: Reply) {
        if let Some(transaction) = &mut self.transaction {
            transaction.refused();
        }
        self.pipeline.push(error);
    }

    /// Converts a permitted request to a task, or answers or queues it.
    fn parse_request(&mut self, request: Vec<Bytes>) -> Option<Task> {
        if self.transaction.is_none() && is_end_grace(&request) {
            return Some(Task::EndGrace);
        }
        let forced = is_forced(&request);
        let command = Command::parse(request).map_err(|refused| self.reject(refused)).ok()?;
        let reply = match (command, &mut self.transaction) {
            (Command::Exec, transaction @ Some(_)) => {
                return Some(Task::Exec(transaction.take().unwrap_or_default()));
            }
            (Command::Discard, transaction @ Some(_)) => {
                *transaction = None;
                return Some(Task::Unwatch);
            }
            (Command::Local(Local::Quit), _) => return Some(Task::Local(Local::Quit)),
            (Command::Local(local), Some(transaction)) if local.has_no_side_effects() => {
                transaction.answered(self.session.answer(local, &self.shared))
            }
            (Command::Unwatch, Some(transaction)) => transaction.answered(Reply::OK),
            (command, Some(transaction)) => match redirect(&command, &self.shared) {
                // With watched keys, the transaction stays on this node, where EXEC returns nil.
                Some((refusal, slot)) if self.watched.first().is_none() => {
                    transaction.refused();
                    self.refuse(refusal, Kind::Write, slot, None)
                }
                _ => transaction.queue(command),
            },
            (Command::Multi, transaction) => {
                *transaction = Some(Transaction::default());
                Reply::OK
            }
            (Command::Exec, None) => Reply::error("ERR EXEC without MULTI"),
            (Command::Discard, None) => Reply::error("ERR DISCARD without MULTI"),
            (command, None) if exceeds_max_data(&command, &self.shared) => full(),
            (Command::Write { op, slot }, None) => return Some(write_task(op.encode(), slot)),
            (Command::Session(session), None) => return Some(session_task(session)),
            (Command::Unwatch, None) => return Some(Task::Unwatch),
            (Command::Watch { keys, slot }, None) => {
                let request = ReadRequest::Watch { keys, term: self.shared.replica.status().term };
                return Some(Task::Read { request, slot });
            }
            (Command::Order(order), None) => return Some(Task::Order { order, forced }),
            (Command::Read { query, slot }, None) => {
                let request = ReadRequest::Query(query.detached());
                return Some(Task::Read { request, slot });
            }
            (Command::Local(local), None) => return Some(Task::Local(local)),
        };
        self.pipeline.push(reply);
        None
    }

    /// Returns the reply to a request that the replica rejected. `exec` is set if that was an EXEC.
    ///
    /// INVARIANT: every reply after which a client may leave its watched keys behind comes from here.
    fn refuse(&mut self, refusal: Refusal, kind: Kind, slot: u16, exec: Option<&Answers>) -> Reply {
        let reply = self.describe(refusal, kind, slot);
        match exec {
            Some(answers) if answers.is_watched => watch::screen_exec(reply),
            _ => self.watched.screen(reply),
        }
    }

    fn describe(&self, refusal: Refusal, kind: Kind, slot: u16) -> Reply {
        if refusal == Refusal::TooLarge {
            return Reply::error(format!(
                "ERR the command does not fit a log entry: the limit is {} bytes (a quarter of the \
                 segment setting, at most 16 MiB)",
                self.shared.command_max
            ));
        }
        if refusal == Refusal::Busy
            && let Some(why) = self.shared.replica.progress().why_writes_are_blocked()
        {
            return Reply::error(format!("TRYAGAIN {why}; this attempt was not applied"));
        }
        refusal.reply(kind, slot, self.shared.id, &self.shared.members())
    }

    /// Encodes ready replies into the output buffer until it is full.
    fn encode(&mut self) {
        while self.output.len() < OUTPUT_MAX
            && let Some(next) = self.pipeline.pop()
        {
            let protocol = self.session.protocol;
            match next {
                Next::Reply(reply) => reply.encode(protocol, &mut self.output),
                Next::Ask(request) => self.evaluate(request).encode(protocol, &mut self.output),
                Next::Aborted => put_null_array(protocol, &mut self.output),
            }
        }
    }
}

#[cfg(test)]
mod tests;
