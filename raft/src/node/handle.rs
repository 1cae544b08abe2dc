//! The handle through which an application sends requests to a node and reads its status.
//!
//! Requests go into the inbox of the Raft thread. No method waits for that thread.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicU64, AtomicUsize, Ordering},
};

use bytes::Bytes;
use hardlog::{EntryId, Index, LogReader};

use super::{ChangeRequest, NodeConfig, leaders::Leaders, watchdog::Watchdog};
use crate::{
    call::{Call, OrderError, ProposeError},
    core::{Change, Refused},
    driver::admin::AdminRequest,
    inbox::Inbox,
    message::NodeId,
    status::{Cluster, Health, Status, StatusCell},
    trace::{Tracer, What},
    transport::Refusals,
};

/// Talks to a node. Cheap to clone; any thread may use it.
///
/// Requests come in two forms: with a callback, or as a future (the `_async` methods). A panic in a
/// callback is caught and logged, and the node continues.
#[derive(Clone)]
pub struct Handle {
    pub(super) inbox: Arc<Inbox>,
    pub(super) status_cell: Arc<StatusCell>,
    /// Once the log is open.
    pub(super) log: Arc<OnceLock<LogReader>>,
    pub(super) watchdog: Arc<Watchdog>,
    pub(super) leaders: Arc<Leaders>,
    waiting: Arc<AtomicUsize>,
    waiting_max: usize,
    tracer: Tracer,
    /// Calls that were told to the trace.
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
            waiting_max: config.raft.pending_max,
            tracer: config.tracer.clone(),
            serials: Arc::default(),
        }
    }

    /// Proposes a command. `done` is called once: with the reply of the state machine after the
    /// command is durable on a majority and applied here, or with what prevented that.
    ///
    /// `done` runs on a thread of the node and must be quick: it holds up everybody else's.
    pub fn propose(
        &self,
        data: Bytes,
        done: impl FnOnce(Result<Bytes, ProposeError>) + Send + 'static,
    ) {
        let call = self.call(|| told(&data), done);
        if self.is_full() {
            return call.answer(Err(ProposeError::Busy));
        }
        self.inbox.propose(data, call);
    }

    /// As [`Handle::propose`]; besides, `placed` is called once this node, as the leader, has put
    /// the command into its log: with the index and term under which it will commit, should it
    /// ever. It is not called where nothing happened, and always before `done`.
    pub fn submit(
        &self,
        data: Bytes,
        placed: impl FnOnce(EntryId) + Send + 'static,
        done: impl FnOnce(Result<Bytes, ProposeError>) + Send + 'static,
    ) {
        let call = self.call(|| told(&data), done).with_append_callback(placed);
        if self.is_full() {
            return call.answer(Err(ProposeError::Busy));
        }
        self.inbox.propose(data, call);
    }

    /// Proposes commands in this order, as [`Handle::propose`] would one after the other, but taken
    /// by the node in one piece: they become one batch of the log and share one sync, as far as
    /// [`Config::unsaved_bytes_max`](crate::Config::unsaved_bytes_max)
    /// allows. Each `done` is called once.
    ///
    /// Once there is no room for one of them, it and all after it are refused as
    /// [`ProposeError::Busy`]: what takes effect has no such gaps.
    pub fn propose_all<D>(&self, commands: impl IntoIterator<Item = (Bytes, D)>)
    where
        D: FnOnce(Result<Bytes, ProposeError>) + Send + 'static,
    {
        let mut full = false;
        let mut taken = Vec::new();
        for (data, done) in commands {
            let call = self.call(|| told(&data), done);
            full = full || self.is_full();
            if full {
                call.answer(Err(ProposeError::Busy));
            } else {
                taken.push((data, call));
            }
        }
        if !taken.is_empty() {
            self.inbox.propose_all(taken);
        }
    }

    /// Asks when the local state machine may be read so that the read is linearizable. `done` is
    /// called once: without an error when everything that was committed before this call is
    /// applied here.
    ///
    /// `done` runs on a thread of the node and must be quick. Without
    /// [`Config::leader_no_op`](crate::Config::leader_no_op)
    /// a new leader's reads wait until a command is committed.
    pub fn read(&self, done: impl FnOnce(Result<(), ProposeError>) + Send + 'static) {
        let call = self.call(|| "read".to_owned(), done);
        if self.is_full() {
            return call.answer(Err(ProposeError::Busy));
        }
        self.inbox.read(call);
    }

    /// Changes who takes part. `done` is called once: with the index of the entry once that is
    /// committed, or with what prevented it. A learner that is to vote is promoted later, by itself;
    /// a joint membership is left by itself: [`Handle::cluster`] shows both.
    ///
    /// A change that would leave no live majority is refused with [`Refused::NotCaughtUp`], which
    /// names a voter that is down or lagging. [`ChangeRequest::force`] overrides that.
    ///
    /// `done` runs on a thread of the node and must be quick.
    pub fn change_membership(
        &self,
        change: Change,
        done: impl FnOnce(Result<Index, OrderError>) + Send + 'static,
    ) {
        self.request_change(change.into(), done);
    }

    /// As [`Handle::change_membership`], with the options of a [`ChangeRequest`].
    pub fn request_change(
        &self,
        request: ChangeRequest,
        done: impl FnOnce(Result<Index, OrderError>) + Send + 'static,
    ) {
        let change = request.change.clone();
        let order = if request.force { AdminRequest::ForceChange } else { AdminRequest::Change };
        tracing::info!("membership change requested: {request}");
        let done = move |result| {
            let result = flat(result);
            request.log_outcome(result);
            done(result);
        };
        let call = self.call(|| format!("{change:?}"), done);
        self.watchdog.track_writes([&call]);
        self.inbox.admin_request(order(change, call));
    }

    /// Hands the leadership to a voter; to the one that has most of the log if none is named.
    /// `done` is called once: with whoever leads or was to, once this node does not lead any more.
    ///
    /// `done` runs on a thread of the node and must be quick.
    pub fn transfer_leadership(
        &self,
        to: Option<NodeId>,
        done: impl FnOnce(Result<NodeId, OrderError>) + Send + 'static,
    ) {
        let call = self.call(|| format!("transfer to {to:?}"), |result| done(flat(result)));
        self.watchdog.track_writes([&call]);
        self.inbox.admin_request(AdminRequest::Transfer(to, call));
    }

    /// Ends the wait that [`Status::election_wait`] reports, so that a plain majority elects a
    /// leader. Committed entries that survive only on the absent voters are lost. One call on any
    /// reachable voter is enough. `done` receives whether an election was being delayed.
    pub fn end_grace_period(&self, done: impl FnOnce(Result<bool, OrderError>) + Send + 'static) {
        let call = self.call(|| "end the grace period".to_owned(), |result| done(flat(result)));
        self.watchdog.track_writes([&call]);
        self.inbox.admin_request(AdminRequest::EndGrace(call));
    }

    /// Takes a snapshot soon, whether one is due or not, and shortens the log then. Nothing happens
    /// while one is being written. [`Status::snapshot`] shows when it is done.
    pub fn take_snapshot(&self) {
        self.inbox.admin_request(AdminRequest::Snapshot);
    }

    /// Who takes part and, while this node leads, how far each is; never waits for the node, and
    /// is a tick old at most. It shows a membership change before that change is acknowledged.
    #[must_use]
    pub fn cluster(&self) -> Cluster {
        self.status_cell.cluster()
    }

    /// What the node says of itself; never waits for it.
    #[must_use]
    pub fn status(&self) -> Status {
        self.status_cell.read()
    }

    /// Connections that the node ended for what they said; never waits for it, and is a tick old at
    /// most.
    #[must_use]
    pub fn refusals(&self) -> Refusals {
        self.status_cell.refusals()
    }

    /// Logical bytes of the entries in its log: what they count for, not what files take. Adds them
    /// up, so it takes the longer the longer the log is; never waits for the node.
    #[must_use]
    pub fn log_bytes(&self) -> u64 {
        self.log.get().map_or(0, LogReader::live_bytes)
    }

    /// Whether the node gets on with its work; never waits for it.
    #[must_use]
    pub fn health(&self) -> Health {
        let mut health = self.status_cell.health();
        // The core cannot report a write in which its own thread is blocked.
        let pending = self.log.get().and_then(LogReader::oldest_pending_io);
        health.disk_hangs |= self.watchdog.is_stalled() && pending.is_some();
        health
    }

    /// A call, of which the trace is told what is asked and what is answered.
    fn call<T>(
        &self,
        op: impl FnOnce() -> String,
        done: impl FnOnce(Result<T, ProposeError>) + Send + 'static,
    ) -> Call<T> {
        if !self.tracer.is_on() {
            return Call::new(&self.waiting, done);
        }
        let (client, tracer) = (self.status().id, self.tracer.clone());
        let serial = self.serials.fetch_add(1, Ordering::Relaxed) + 1;
        tracer.note(0, || What::Call { client, serial, op: op().into() });
        Call::new(&self.waiting, move |answer| {
            let (ok, why) = (answer.is_ok(), answer.as_ref().err().map(ToString::to_string));
            let result = why.map(Into::into);
            tracer.note(0, || What::Return { client, serial, ok, result });
            done(answer);
        })
    }

    fn is_full(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > self.waiting_max
    }
}

impl std::fmt::Debug for Handle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Handle").field("status", &self.status()).finish_non_exhaustive()
    }
}

/// A command, of which a trace never shows the bytes.
fn told(command: &Bytes) -> String {
    format!("command of {} bytes", command.len())
}

fn flat<T>(result: Result<Result<T, Refused>, ProposeError>) -> Result<T, OrderError> {
    result?.map_err(OrderError::Refused)
}
