//! Pending requests. Each caller gets exactly one answer, from the first thread that has one.
//!
//! All callbacks of the application run here, so this is also where their panics are caught.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use hardlog::{EntryId, Index, Term};

use crate::{core::Refused, membership::Change, message::NodeId};

/// Why a proposal or read failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This node is not the leader, and the request had no effect. Retry on the leader.
    #[error("this node is not the leader (leader: {leader:?})")]
    NotLeader {
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// The command may or may not take effect.
    #[error("outcome unknown: the command may or may not take effect")]
    Unknown,
    /// The command exceeds the size limit or is too large for a voter's log, and was not proposed.
    #[error("the command is too large")]
    TooLarge,
    /// The node is overloaded or cannot commit, its disk lacks room for this large command, or a read
    /// has timed out. The request had no effect.
    /// [`Status::write_block`](crate::Status::write_block) names a lasting cause.
    #[error("too many requests are pending, or the node cannot serve them now")]
    Busy,
    /// The node has stopped. The request had no effect.
    #[error("the node has stopped")]
    Stopped,
}

/// Why an administrative request, such as a membership change or leader transfer, failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdminError {
    /// The node refused the request, which had no effect.
    #[error("{0}")]
    Refused(Refused),
    /// The node has stopped, or its leadership ended or the request timed out before the outcome
    /// was known.
    #[error(transparent)]
    Node(#[from] ProposeError),
}

impl From<Refused> for ProposeError {
    fn from(refused: Refused) -> Self {
        match refused {
            Refused::NotLeader { leader } => Self::NotLeader { leader },
            // These had no effect and can be retried.
            Refused::Busy
            | Refused::Transferring
            | Refused::ChangeUnderWay
            | Refused::NotCaughtUp(_)
            | Refused::Change(_)
            | Refused::LacksSafeguards { .. }
            | Refused::SafeguardsUnknown(_)
            | Refused::GivenUp => Self::Busy,
            Refused::TooLarge => Self::TooLarge,
        }
    }
}

type Callback<T> = Box<dyn FnOnce(Result<T, ProposeError>) + Send>;
type AppendCallback = Box<dyn FnOnce(EntryId) + Send>;

/// A pending request. If it is dropped unanswered, it fails with the error in `error_on_drop`.
pub(crate) struct Call<T> {
    caller: Arc<Mutex<Option<Caller<T>>>>,
    error_on_drop: ProposeError,
    /// The tick at which the driver received the request.
    received_tick: u64,
    /// Dangles once the caller has stopped waiting, if the caller can tell.
    awaited_by: Option<Weak<()>>,
    /// The only term in which the command may be appended.
    term: Option<Term>,
}

/// The reply handle of a request that the core may refuse.
pub(crate) type AdminCall<T> = Call<Result<T, Refused>>;

/// An administrative request, with its reply handle.
pub(crate) enum AdminRequest {
    /// Change the membership; the answer is the index of the entry.
    Change(Change, AdminCall<Index>),
    /// Transfer leadership; the answer is the new leader if it is known, or else the target.
    Transfer(Option<NodeId>, AdminCall<NodeId>),
    /// Take a snapshot now.
    Snapshot,
    /// Change the membership even if that leaves no live majority.
    ForceChange(Change, AdminCall<Index>),
    /// End the `maybe_lost` grace period; the answer is whether an election was being delayed.
    EndGrace(AdminCall<bool>),
}

/// A command that has not been appended yet.
pub(crate) struct Proposal {
    pub(crate) data: Bytes,
    pub(crate) call: Call<Bytes>,
    pub(crate) kind: ProposalKind,
}

/// How admission control treats a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProposalKind {
    /// A single command, or the first of a batch.
    First,
    /// It shares the batch of the previous command.
    SameBatch,
    /// It waits for as long as the leader makes progress, and its timeout starts at its append.
    Paced,
    /// Like `Paced`, and it follows another command of the same call.
    PacedNext,
}

impl ProposalKind {
    pub(crate) const fn is_paced(self) -> bool {
        matches!(self, Self::Paced | Self::PacedNext)
    }
}

/// The requests that were received before this tick have timed out.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cutoff(pub(crate) u64);

/// The callbacks of a request that has not been answered.
struct Caller<T> {
    done: Callback<T>,
    on_append: Option<AppendCallback>,
    waiting: Arc<AtomicUsize>,
}

/// Lets the watchdog fail a call that a blocked thread owns.
pub(crate) trait Abort: Send + Sync {
    /// Fails the call, unless it has been answered or one of its callbacks is running.
    fn abort(&self, error: ProposeError);
}

impl<T> Call<T> {
    /// Creates a call, which is counted in `waiting` until it is answered.
    pub(crate) fn new(
        waiting: &Arc<AtomicUsize>,
        done: impl FnOnce(Result<T, ProposeError>) + Send + 'static,
    ) -> Self {
        waiting.fetch_add(1, Ordering::Relaxed);
        let caller = Caller { done: Box::new(done), on_append: None, waiting: Arc::clone(waiting) };
        Self {
            caller: Arc::new(Mutex::new(Some(caller))),
            error_on_drop: ProposeError::Stopped,
            received_tick: 0,
            awaited_by: None,
            term: None,
        }
    }

    /// Lets the node release the call once `caller` is dropped.
    pub(crate) fn awaited_by(mut self, caller: &Arc<()>) -> Self {
        self.awaited_by = Some(Arc::downgrade(caller));
        self
    }

    /// Allows the command to be appended only in `term`.
    pub(crate) fn only_in_term(mut self, term: Term) -> Self {
        self.term = Some(term);
        self
    }

    pub(crate) fn allows_term(&self, term: Term) -> bool {
        self.term.is_none_or(|only| only == term)
    }

    /// Starts or restarts the call's timeout.
    pub(crate) fn mark_received(&mut self, tick: u64) {
        self.received_tick = tick;
    }

    /// Whether the call has timed out, or its caller has left.
    pub(crate) fn has_ended(&self, cutoff: Cutoff) -> bool {
        let has_left = self.awaited_by.as_ref().is_some_and(|caller| caller.strong_count() == 0);
        has_left || self.received_tick < cutoff.0
    }

    /// Adds a callback that receives the id of the command's entry.
    pub(crate) fn with_append_callback(
        self,
        on_append: impl FnOnce(EntryId) + Send + 'static,
    ) -> Self {
        if let Some(caller) = &mut *self.lock() {
            caller.on_append = Some(Box::new(on_append));
        }
        self
    }

    pub(crate) fn abort_handle(&self) -> Weak<dyn Abort>
    where
        T: 'static,
    {
        Arc::<Mutex<_>>::downgrade(&self.caller)
    }

    pub(crate) fn answer(self, result: Result<T, ProposeError>) {
        self.finish(result);
    }

    /// Records that the command may take effect, so that dropping the call reports `Unknown`.
    pub(crate) fn mark_outcome_unknown(&mut self) {
        self.error_on_drop = ProposeError::Unknown;
    }

    /// The command was appended with this id, and may take effect.
    pub(crate) fn mark_appended(&mut self, id: EntryId) {
        self.mark_outcome_unknown();
        // The lock is held during the callback, so that `done` cannot overtake it.
        let mut caller = self.lock();
        if let Some(on_append) = caller.as_mut().and_then(|caller| caller.on_append.take()) {
            run_callback(|| on_append(id));
        }
    }

    fn finish(&self, result: Result<T, ProposeError>) {
        let caller = self.lock().take();
        if let Some(caller) = caller {
            caller.answer(result);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Caller<T>>> {
        self.caller.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T> Drop for Call<T> {
    fn drop(&mut self) {
        self.finish(Err(self.error_on_drop));
    }
}

impl<T> Caller<T> {
    fn answer(self, result: Result<T, ProposeError>) {
        self.waiting.fetch_sub(1, Ordering::Relaxed);
        run_callback(|| (self.done)(result));
    }
}

impl<T> Abort for Mutex<Option<Caller<T>>> {
    fn abort(&self, error: ProposeError) {
        let caller = self.try_lock().ok().and_then(|mut caller| caller.take());
        if let Some(caller) = caller {
            caller.answer(Err(error));
        }
    }
}

/// A callback has no access to the node's state, so the node is consistent after it panics.
fn run_callback(callback: impl FnOnce()) {
    if catch_unwind(AssertUnwindSafe(callback)).is_err() {
        tracing::error!(
            "a request callback panicked; its result is dropped and the node continues"
        );
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn the_append_callback_runs_once_and_makes_the_outcome_unknown() {
        let waiting = Arc::new(AtomicUsize::new(0));
        let (sender, receiver) = channel();
        let (results, result) = channel();
        let done = move |result: Result<u8, _>| results.send(result).unwrap();
        let on_append = move |id| sender.send(id).unwrap();
        let mut call = Call::new(&waiting, done).with_append_callback(on_append);
        call.mark_appended(EntryId::new(7, 2));
        call.mark_appended(EntryId::new(8, 2));
        drop(call);
        assert_eq!(result.try_recv(), Ok(Err(ProposeError::Unknown)));
        assert_eq!(receiver.into_iter().collect::<Vec<_>>(), [EntryId::new(7, 2)]);
    }

    #[test]
    fn a_call_is_answered_exactly_once_even_if_it_is_dropped() {
        let waiting = Arc::new(AtomicUsize::new(0));
        let (sender, receiver) = channel();
        let call = |waiting: &Arc<AtomicUsize>| {
            let sender = sender.clone();
            Call::<u8>::new(waiting, move |result| sender.send(result).unwrap())
        };
        call(&waiting).answer(Ok(7));
        drop(call(&waiting));
        let mut late = call(&waiting);
        late.mark_outcome_unknown();
        assert_eq!(waiting.load(Ordering::Relaxed), 1);
        drop(late);
        drop(sender);
        let answers: Vec<_> = receiver.into_iter().collect();
        assert_eq!(answers, [Ok(7), Err(ProposeError::Stopped), Err(ProposeError::Unknown)]);
        assert_eq!(waiting.load(Ordering::Relaxed), 0);
    }
}
