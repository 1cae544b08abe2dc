//! The handle through which an application sends requests to a node and reads its status.
//!
//! Requests go into the inbox of the Raft thread. No method waits for that thread.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicU64, AtomicUsize, Ordering},
};

use bytes::Bytes;
use hardlog::{EntryId, Index, LogReader, Term};

use super::{ChangeRequest, NodeConfig, watchdog::Watchdog};
use crate::{
    call::{AdminError, AdminRequest, Call, Proposal, ProposalKind, ProposeError},
    core::{Change, Refused},
    inbox::Inbox,
    member::Member,
    message::NodeId,
    status::{Cluster, Health, LeaderChanges, Leaders, Status, StatusCell},
    trace::{EventKind, Tracer},
    transport::{Notice, Refusals},
};

/// Sends requests to a node. It is cheap to clone, and any thread may use it.
///
/// Requests come in two forms: with a callback, or as a future (the `_async` methods). A panic in a
/// callback is caught and logged, and the node continues.
///
/// A callback normally runs on one of the node's threads. If a request fails at once with `Busy` or
/// `Stopped`, it runs on the caller's thread, before the method returns. A caller must therefore
/// not hold a lock that the callback takes.
#[derive(Clone)]
pub struct Handle {
    pub(super) inbox: Arc<Inbox>,
    pub(super) status_cell: Arc<StatusCell>,
    /// Set once the log is open.
    pub(super) log: Arc<OnceLock<LogReader>>,
    pub(super) watchdog: Arc<Watchdog>,
    pub(super) leaders: Arc<Leaders>,
    /// The pending commands and administrative requests.
    waiting: Arc<AtomicUsize>,
    /// Reads have their own limit, because they can succeed while no command commits.
    waiting_reads: Arc<AtomicUsize>,
    waiting_max: usize,
    tracer: Tracer,
    /// Numbers the calls in the trace.
    serials: Arc<AtomicU64>,
}

impl Handle {
    pub(super) fn new(config: &NodeConfig) -> Self {
        Self {
            inbox: Arc::new(Inbox::new(config.raft.inflight_bytes_max)),
            status_cell: Arc::new(StatusCell::new(Status::new(config.id))),
            log: Arc::default(),
            watchdog: Arc::default(),
            leaders: Arc::default(),
            waiting: Arc::default(),
            waiting_reads: Arc::default(),
            waiting_max: config.raft.pending_max,
            tracer: config.tracer.clone(),
            serials: Arc::default(),
        }
    }

    /// Proposes a command. `done` is called once, with an error or with the state machine's reply
    /// after the command is durable on a majority and applied on this node.
    ///
    /// `done` runs on one of the node's threads and must be quick, because it delays other
    /// requests. It may also run before this call returns: see [`Handle`].
    pub fn propose(
        &self,
        data: Bytes,
        done: impl FnOnce(Result<Bytes, ProposeError>) + Send + 'static,
    ) {
        let call = self.command_call(&data, done);
        self.queue_command(data, call);
    }

    /// As [`Handle::propose`], but also calls `on_append` when this node, as leader, has appended
    /// the command. `on_append` receives the index and term that the command will have if it
    /// commits. It is called before `done`, and not at all if the command is refused.
    pub fn submit(
        &self,
        data: Bytes,
        on_append: impl FnOnce(EntryId) + Send + 'static,
        done: impl FnOnce(Result<Bytes, ProposeError>) + Send + 'static,
    ) {
        let call = self.command_call(&data, done).with_append_callback(on_append);
        self.queue_command(data, call);
    }

    /// Proposes several commands in order, as [`Handle::propose`] would, but queues them
    /// atomically. They share one batch and one sync, up to
    /// [`Config::unsaved_bytes_max`](crate::Config::unsaved_bytes_max) and to what the state
    /// machine's recent rate allows in half the request timeout. Each `done` is called once.
    ///
    /// If the limit on pending requests is reached, an overloaded leader could not finish a command
    /// in time, or its disk lacks room for it, that command and all later ones fail with
    /// [`ProposeError::Busy`]. The accepted commands therefore form a prefix.
    pub fn propose_all<D>(&self, commands: impl IntoIterator<Item = (Bytes, D)>)
    where
        D: FnOnce(Result<Bytes, ProposeError>) + Send + 'static,
    {
        self.queue_all(commands, ProposalKind::First, ProposalKind::SameBatch);
    }

    /// As [`Handle::propose_all`], for a caller that limits its own pending commands and wants
    /// backpressure instead of refusals. The leader may split the commands into several batches.
    /// They wait for as long as it makes progress, and the timeout of each starts when it is appended.
    /// Paced commands keep their order among themselves, but not relative to other commands.
    pub fn propose_paced<D>(&self, commands: impl IntoIterator<Item = (Bytes, D)>)
    where
        D: FnOnce(Result<Bytes, ProposeError>) + Send + 'static,
    {
        self.queue_all(commands, ProposalKind::Paced, ProposalKind::PacedNext);
    }

    /// As [`Handle::propose_paced`], for a command that the caller has checked against what it
    /// knows of the log as the leader of `term`. In any other term, the command has no effect and
    /// fails with [`ProposeError::NotLeader`], even if this node leads again.
    pub fn propose_paced_in_term(
        &self,
        term: Term,
        data: Bytes,
        done: impl FnOnce(Result<Bytes, ProposeError>) + Send + 'static,
    ) {
        let call = self.command_call(&data, done).only_in_term(term);
        if self.is_full(&self.waiting) {
            return call.answer(Err(ProposeError::Busy));
        }
        self.inbox.propose_all(vec![Proposal { data, call, kind: ProposalKind::Paced }]);
    }

    fn queue_all<D>(
        &self,
        commands: impl IntoIterator<Item = (Bytes, D)>,
        first: ProposalKind,
        rest: ProposalKind,
    ) where
        D: FnOnce(Result<Bytes, ProposeError>) + Send + 'static,
    {
        let mut full = false;
        let mut taken = Vec::new();
        for (data, done) in commands {
            let call = self.command_call(&data, done);
            full = full || self.is_full(&self.waiting);
            if full {
                call.answer(Err(ProposeError::Busy));
            } else {
                let kind = if taken.is_empty() { first } else { rest };
                taken.push(Proposal { data, call, kind });
            }
        }
        if !taken.is_empty() {
            self.inbox.propose_all(taken);
        }
    }

    /// Requests a linearizable read. `done` is called once. On success, everything committed before
    /// this call has been applied on this node, and the caller may read the local state machine.
    ///
    /// `done` runs on a thread of the node and must be quick. Without
    /// [`Config::leader_no_op`](crate::Config::leader_no_op)
    /// a new leader's reads wait until a command is committed.
    pub fn read(&self, done: impl FnOnce(Result<(), ProposeError>) + Send + 'static) {
        self.queue_read(self.read_call(done));
    }

    /// Changes the membership. `done` is called once, with an error or with the entry's index after
    /// it has committed. Promoting a new learner and leaving a joint configuration happen
    /// automatically later; [`Handle::cluster`] shows their progress.
    ///
    /// A change that would leave no live majority is refused with [`Refused::NotCaughtUp`], which
    /// names a voter that is down or lagging. [`ChangeRequest::force`] overrides that, and also the
    /// check that a new node has the members' [safeguards](super::NodeBuilder::safeguards).
    ///
    /// `done` runs on a thread of the node and must be quick.
    pub fn change_membership(
        &self,
        change: Change,
        done: impl FnOnce(Result<Index, AdminError>) + Send + 'static,
    ) {
        self.request_change(change.into(), done);
    }

    /// As [`Handle::change_membership`], with the options of a [`ChangeRequest`].
    pub fn request_change(
        &self,
        request: ChangeRequest,
        done: impl FnOnce(Result<Index, AdminError>) + Send + 'static,
    ) {
        let change = request.change.clone();
        let kind = if request.force { AdminRequest::ForceChange } else { AdminRequest::Change };
        tracing::info!("membership change requested: {request}");
        let done = move |result| {
            let result = flatten(result);
            request.log_outcome(result);
            done(result);
        };
        let call = self.call(&self.waiting, || format!("{change:?}"), done);
        self.watchdog.track_writes([&call]);
        self.inbox.admin_request(kind(change, call));
    }

    /// Transfers leadership to voter `to`, or to the most up-to-date voter that accepts it if `to`
    /// is `None`. `done` is called once. On success it receives the new or intended leader, after
    /// this node has stepped down.
    ///
    /// `done` runs on a thread of the node and must be quick.
    pub fn transfer_leadership(
        &self,
        to: Option<NodeId>,
        done: impl FnOnce(Result<NodeId, AdminError>) + Send + 'static,
    ) {
        let call = self.call(
            &self.waiting,
            || format!("transfer to {to:?}"),
            |result| done(flatten(result)),
        );
        self.watchdog.track_writes([&call]);
        self.inbox.admin_request(AdminRequest::Transfer(to, call));
    }

    /// Ends the wait that [`Status::election_wait`] reports, so that a plain majority elects a
    /// leader. Committed entries that survive only on the absent voters are lost. One call on any
    /// reachable voter is enough. `done` receives whether an election was being delayed.
    pub fn end_grace_period(&self, done: impl FnOnce(Result<bool, AdminError>) + Send + 'static) {
        let call = self.call(
            &self.waiting,
            || "end the grace period".to_owned(),
            |result| done(flatten(result)),
        );
        self.watchdog.track_writes([&call]);
        self.inbox.admin_request(AdminRequest::EndGrace(call));
    }

    /// Requests a snapshot even if none is due, after which the log is trimmed. Has no effect while
    /// one is being written. [`Status::snapshot`] shows when it is complete.
    ///
    /// If nothing has been applied since the last snapshot, this deletes the older ones, unless the
    /// cluster has only one voter.
    pub fn take_snapshot(&self) {
        self.inbox.admin_request(AdminRequest::Snapshot);
    }

    /// Tells the peers that this node now has the address in `own`, for example because its host
    /// name resolves differently. The leader records it once the node has been reached there. The
    /// listener does not change.
    ///
    /// A node in recovery mode ignores the call, and so does any node if `own.about` exceeds its
    /// limit. Repeating the call is harmless.
    pub fn announce(&self, own: Member) {
        self.inbox.notice(self.status().id, Notice::Place(own));
    }

    /// The membership and, on a leader, each follower's progress. Never blocks on the Raft thread,
    /// and is at most a tick old. It shows a membership change before that change is acknowledged.
    #[must_use]
    pub fn cluster(&self) -> Cluster {
        self.status_cell.cluster()
    }

    /// The node's status. Never blocks on the Raft thread.
    #[must_use]
    pub fn status(&self) -> Status {
        self.status_cell.read()
    }

    /// Subscribes to changes of the leader or the term.
    #[must_use]
    pub fn leader_changes(&self) -> LeaderChanges {
        self.leaders.subscribe()
    }

    /// Waits until this node knows a leader, which may be the node itself.
    ///
    /// # Errors
    /// [`ProposeError::Stopped`] if the node stops first.
    pub async fn wait_for_leader(&self) -> Result<NodeId, ProposeError> {
        let mut changes = self.leader_changes();
        loop {
            if let Some(leader) = changes.next().await.ok_or(ProposeError::Stopped)?.leader {
                return Ok(leader);
            }
        }
    }

    /// The connections that the node has rejected. Never blocks on the Raft thread, and is at most
    /// a tick old.
    #[must_use]
    pub fn refusals(&self) -> Refusals {
        self.status_cell.refusals()
    }

    /// The logical size of the log's entries, as opposed to the size of its files. The cost grows
    /// with the length of the log. Never blocks on the Raft thread.
    #[must_use]
    pub fn log_bytes(&self) -> u64 {
        self.log.get().map_or(0, LogReader::live_bytes)
    }

    /// Whether the node's Raft thread and disk are making progress. Never blocks on either.
    #[must_use]
    pub fn health(&self) -> Health {
        let mut health = self.status_cell.health();
        // The core cannot report a write in which its own thread is blocked.
        let pending = self.log.get().and_then(LogReader::oldest_pending_io);
        health.disk_hangs |= self.watchdog.is_stalled() && pending.is_some();
        health
    }

    pub(super) fn command_call(
        &self,
        data: &Bytes,
        done: impl FnOnce(Result<Bytes, ProposeError>) + Send + 'static,
    ) -> Call<Bytes> {
        self.call(&self.waiting, || describe_command(data), done)
    }

    pub(super) fn queue_command(&self, data: Bytes, call: Call<Bytes>) {
        if self.is_full(&self.waiting) {
            return call.answer(Err(ProposeError::Busy));
        }
        self.inbox.propose(data, call);
    }

    pub(super) fn read_call(
        &self,
        done: impl FnOnce(Result<(), ProposeError>) + Send + 'static,
    ) -> Call<()> {
        self.call(&self.waiting_reads, || "read".to_owned(), done)
    }

    pub(super) fn queue_read(&self, call: Call<()>) {
        if self.is_full(&self.waiting_reads) {
            return call.answer(Err(ProposeError::Busy));
        }
        self.inbox.read(call);
    }

    /// Creates a call that counts in `waiting`, and traces its request and result if tracing is
    /// enabled.
    fn call<T>(
        &self,
        waiting: &Arc<AtomicUsize>,
        op: impl FnOnce() -> String,
        done: impl FnOnce(Result<T, ProposeError>) + Send + 'static,
    ) -> Call<T> {
        if !self.tracer.is_on() {
            return Call::new(waiting, done);
        }
        let (client, tracer) = (self.status().id, self.tracer.clone());
        let serial = self.serials.fetch_add(1, Ordering::Relaxed) + 1;
        tracer.note(0, || EventKind::Call { client, serial, op: op().into() });
        Call::new(waiting, move |answer| {
            let (ok, why) = (answer.is_ok(), answer.as_ref().err().map(ToString::to_string));
            let result = why.map(Into::into);
            tracer.note(0, || EventKind::Return { client, serial, ok, result });
            done(answer);
        })
    }

    fn is_full(&self, waiting: &AtomicUsize) -> bool {
        waiting.load(Ordering::Relaxed) > self.waiting_max
    }
}

impl std::fmt::Debug for Handle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Handle").field("status", &self.status()).finish_non_exhaustive()
    }
}

/// Describes a command for the trace, which never contains payloads.
fn describe_command(command: &Bytes) -> String {
    format!("command of {} bytes", command.len())
}

fn flatten<T>(result: Result<Result<T, Refused>, ProposeError>) -> Result<T, AdminError> {
    result?.map_err(AdminError::Refused)
}
