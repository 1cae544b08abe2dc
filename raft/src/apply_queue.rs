//! The work that the driver shares with the apply thread: an index to reach, the callers that wait
//! for it, and whether a snapshot was requested.
//!
//! INVARIANT: only the callers take space, and the handle limits their number. The queue therefore
//! stays small for however long the apply thread is blocked.
//!
//! A caller stays here until it is answered, so the driver can release the callers of a blocked
//! thread. Callbacks never run under the lock.

use std::{
    collections::VecDeque,
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use hardlog::{Index, Term};

use crate::{
    call::{Call, Cutoff, ProposeError},
    message::NodeId,
};

/// An appended proposal whose caller is waiting for the result.
pub(crate) struct PendingProposal {
    pub(crate) index: Index,
    pub(crate) term: Term,
    pub(crate) call: Call<Bytes>,
}

/// A confirmed read, which waits for the state machine to reach `index`.
pub(crate) struct PendingRead {
    pub(crate) index: Index,
    pub(crate) call: Call<()>,
}

/// Who wants a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Requester {
    Node,
    /// The application, through `Handle::take_snapshot`.
    Application,
}

/// The work that the apply thread does before it looks at the queue again.
#[derive(Clone, Copy)]
pub(crate) struct Pass {
    /// The index that the state machine must reach.
    pub(crate) target: Index,
    /// Set to take a snapshot there, even if none is due.
    pub(crate) wants_snapshot: Option<Requester>,
}

#[derive(Default)]
struct State {
    target: Index,
    wants_snapshot: Option<Requester>,
    /// Proposals at or before `target`, in index order.
    proposals: VecDeque<PendingProposal>,
    /// Reads at or before `target`, oldest first.
    reads: VecDeque<PendingRead>,
    /// Work was added since the last pass began.
    has_new_work: bool,
    /// A pass has begun and is not finished.
    is_in_pass: bool,
    /// The number of callers taken and passes finished.
    steps: u64,
    /// Whether the state machine keeps a state on disk. Unknown until it has been given entries.
    is_on_disk: Option<bool>,
    is_closed: bool,
}

impl State {
    fn has_work(&self) -> bool {
        self.has_new_work || self.is_in_pass
    }
}

/// The apply thread's side of the queue.
#[derive(Default)]
pub(crate) struct ApplyQueue {
    state: Mutex<State>,
    changed: Condvar,
}

/// The driver's side of the queue. Dropping it fails the callers and ends the apply thread, which
/// leaves the remaining entries to the next start.
pub(crate) struct ApplySender(Arc<ApplyQueue>);

impl ApplyQueue {
    pub(crate) fn new() -> (ApplySender, Arc<Self>) {
        let queue = Arc::new(Self::default());
        (ApplySender(Arc::clone(&queue)), queue)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // No update under this lock leaves the queue inconsistent, so poisoning is harmless.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for work, and returns false if the queue is closed instead. An unfinished pass counts
    /// as work after `retry_delay`.
    pub(crate) fn wait(&self, retry_delay: Duration) -> bool {
        let state = self.lock();
        let is_idle = |state: &mut State| !state.has_new_work && !state.is_closed;
        let state = if state.is_in_pass {
            let waited = self.changed.wait_timeout_while(state, retry_delay, is_idle);
            waited.unwrap_or_else(PoisonError::into_inner).0
        } else {
            self.changed.wait_while(state, is_idle).unwrap_or_else(PoisonError::into_inner)
        };
        !state.is_closed
    }

    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn has_work(&self) -> bool {
        self.lock().has_work()
    }

    #[cfg(feature = "sim")]
    pub(crate) fn target(&self) -> Index {
        self.lock().target
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.lock().is_closed
    }

    /// Begins a pass, which includes the rest of an unfinished one.
    pub(crate) fn begin_pass(&self) -> Pass {
        let mut state = self.lock();
        state.has_new_work = false;
        state.is_in_pass = true;
        Pass { target: state.target, wants_snapshot: state.wants_snapshot.take() }
    }

    /// Leaves `pass` unfinished, to be retried.
    pub(crate) fn suspend_pass(&self, pass: Pass) {
        let mut state = self.lock();
        state.wants_snapshot = state.wants_snapshot.max(pass.wants_snapshot);
    }

    pub(crate) fn finish_pass(&self) {
        let mut state = self.lock();
        state.is_in_pass = false;
        state.steps += 1;
    }

    /// Records whether the state machine is on disk. An empty one looks like a machine in memory, so
    /// `is_on_disk` is called each time, until it has returned true.
    pub(crate) fn check_on_disk(&self, is_on_disk: impl FnOnce() -> bool) {
        if self.lock().is_on_disk != Some(true) {
            let is_on_disk = is_on_disk();
            self.lock().is_on_disk = Some(is_on_disk);
        }
    }

    /// Takes the first proposal, if it is at or before `applied`.
    pub(crate) fn take_proposal(&self, applied: Index) -> Option<PendingProposal> {
        let mut state = self.lock();
        state.proposals.front().filter(|proposal| proposal.index <= applied)?;
        state.steps += 1;
        state.proposals.pop_front()
    }

    pub(crate) fn read_count(&self) -> usize {
        self.lock().reads.len()
    }

    /// Takes the oldest read, if it is at or before `applied`.
    pub(crate) fn take_read(&self, applied: Index) -> Option<Call<()>> {
        let mut state = self.lock();
        state.reads.front().filter(|read| read.index <= applied)?;
        state.steps += 1;
        state.reads.pop_front().map(|read| read.call)
    }
}

impl ApplySender {
    /// Raises the target, and adds callers that wait for indexes up to it.
    pub(crate) fn advance(
        &self,
        target: Index,
        proposals: impl IntoIterator<Item = PendingProposal>,
        reads: impl IntoIterator<Item = PendingRead>,
    ) {
        self.add_work(|state| {
            state.target = target;
            state.proposals.extend(proposals);
            state.reads.extend(reads);
        });
    }

    /// Requests a snapshot at the target or later, whether one is due or not.
    pub(crate) fn request_snapshot(&self, by: Requester) {
        self.add_work(|state| state.wants_snapshot = state.wants_snapshot.max(Some(by)));
    }

    fn add_work(&self, add: impl FnOnce(&mut State)) {
        let mut state = self.0.lock();
        add(&mut state);
        state.has_new_work = true;
        drop(state);
        self.0.changed.notify_one();
    }

    /// Whether the state machine is known to have no state that would survive a crash.
    pub(crate) fn is_in_memory(&self) -> bool {
        self.0.lock().is_on_disk == Some(false)
    }

    /// A number that rises whenever the apply thread takes a caller or finishes a pass, or `None`
    /// if the thread has no unfinished work.
    pub(crate) fn steps(&self) -> Option<u64> {
        let state = self.0.lock();
        state.has_work().then_some(state.steps)
    }

    /// Fails the waiting reads with `NotLeader`, and the waiting proposals with `Unknown`.
    pub(crate) fn redirect_callers(&self, leader: Option<NodeId>) {
        let (proposals, reads) = self.take_callers();
        drop(proposals);
        for read in reads {
            read.call.answer(Err(ProposeError::NotLeader { leader }));
        }
    }

    /// Fails the callers that have timed out or left.
    pub(crate) fn end_callers(&self, cutoff: Cutoff) {
        let mut state = self.0.lock();
        let proposals = extract(&mut state.proposals, |proposal| proposal.call.has_ended(cutoff));
        let reads = extract(&mut state.reads, |read| read.call.has_ended(cutoff));
        drop(state);
        drop(proposals);
        reads.into_iter().for_each(|read| read.call.answer(Err(ProposeError::Busy)));
    }

    fn take_callers(&self) -> (VecDeque<PendingProposal>, VecDeque<PendingRead>) {
        let mut state = self.0.lock();
        (std::mem::take(&mut state.proposals), std::mem::take(&mut state.reads))
    }
}

/// Removes and returns the items that match.
fn extract<T>(queue: &mut VecDeque<T>, matches: impl Fn(&T) -> bool) -> VecDeque<T> {
    if !queue.iter().any(&matches) {
        return VecDeque::new();
    }
    let (extracted, kept) = std::mem::take(queue).into_iter().partition(matches);
    *queue = kept;
    extracted
}

impl Drop for ApplySender {
    fn drop(&mut self) {
        self.0.lock().is_closed = true;
        self.0.changed.notify_one();
        drop(self.take_callers());
    }
}
