//! Lets tasks await leader changes, with any executor.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures_channel::oneshot;
use hardlog::Term;

use crate::message::NodeId;

/// The leader as one node sees it. This is a hint and not a lock: a newer leader may exist.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leadership {
    /// The node's term.
    pub term: Term,
    /// The leader of that term, if the node knows one.
    pub leader: Option<NodeId>,
}

/// A subscription to leader changes, from [`Handle::leader_changes`](crate::Handle::leader_changes).
#[derive(Clone, Debug)]
pub struct LeaderChanges {
    leaders: Arc<Leaders>,
    seen: Option<Leadership>,
}

impl LeaderChanges {
    /// Returns the current value on the first call, and then waits for a different one. Returns
    /// `None` once the node has stopped.
    ///
    /// A slow subscriber gets only the latest value. This method is cancel safe.
    pub async fn next(&mut self) -> Option<Leadership> {
        loop {
            let changed = {
                let mut state = self.leaders.lock();
                if state.stopped {
                    return None;
                }
                if self.seen.replace(state.current) != self.seen {
                    return self.seen;
                }
                let (sender, changed) = oneshot::channel();
                state.waiters.retain(|waiter| !waiter.is_canceled());
                state.waiters.push(sender);
                changed
            };
            let _sender_dropped = changed.await;
        }
    }
}

/// The publishing side.
#[derive(Debug, Default)]
pub(crate) struct Leaders(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    current: Leadership,
    stopped: bool,
    /// Dropping a sender wakes its task.
    waiters: Vec<oneshot::Sender<()>>,
}

impl Leaders {
    pub(crate) fn subscribe(self: &Arc<Self>) -> LeaderChanges {
        LeaderChanges { leaders: Arc::clone(self), seen: None }
    }

    pub(crate) fn publish(&self, term: Term, leader: Option<NodeId>) {
        let mut state = self.lock();
        let current = Leadership { term, leader };
        if std::mem::replace(&mut state.current, current) != current {
            wake(state);
        }
    }

    pub(crate) fn stop(&self) {
        let mut state = self.lock();
        state.stopped = true;
        wake(state);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Releases the lock first, because a waker may poll its task at once.
fn wake(mut state: MutexGuard<'_, State>) {
    let waiters = std::mem::take(&mut state.waiters);
    drop(state);
    drop(waiters);
}
