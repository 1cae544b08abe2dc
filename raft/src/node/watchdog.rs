//! Answers clients while the Raft thread is blocked.
//!
//! The core detects a slow sync itself, because syncs run on another thread. Writes run on the Raft
//! thread, so a frozen file system blocks the core. The watchdog thread then reports the node as a
//! follower, learns the new leader from incoming heartbeats, and fails requests:
//!
//! | request | answer |
//! |---|---|
//! | still in the inbox | `NotLeader`; it is removed and never proposed |
//! | a read that the Raft thread has taken | `NotLeader` |
//! | a write or admin request that the Raft thread has taken | `Unknown` |
//!
//! The watchdog never touches the core or the log, so a false alarm costs only retries.

use std::{
    sync::{
        Mutex, PoisonError, Weak,
        atomic::{AtomicU32, Ordering},
        mpsc::{Receiver, RecvTimeoutError},
    },
    time::Duration,
};

use super::Handle;
use crate::{
    Config, ProposeError, RoleName,
    call::{Abort, Call},
};

/// Consecutive checks without progress that make a stall. Counting checks instead of time avoids
/// a false alarm after the whole process was suspended.
const CHECKS: u32 = 8;
/// Shorter delays are common on a busy machine, whatever the tick is.
const TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// How often requests are answered during a stall.
const ANSWER_INTERVAL: Duration = Duration::from_millis(10);

/// The state that the Raft thread shares with the watchdog thread.
#[derive(Default)]
pub(super) struct Watchdog {
    /// Checks since the Raft thread last completed an iteration.
    missed: AtomicU32,
    reads: InFlight,
    writes: InFlight,
}

impl Watchdog {
    pub(super) fn track_reads(&self, calls: &[Call<()>]) {
        calls.iter().for_each(|call| self.reads.push(call.abort_handle()));
    }

    pub(super) fn track_writes<'a, T: 'static>(
        &self,
        calls: impl IntoIterator<Item = &'a Call<T>>,
    ) {
        calls.into_iter().for_each(|call| self.writes.push(call.abort_handle()));
    }

    /// Called by the Raft thread after each iteration. Returns whether it had stalled.
    pub(super) fn report_progress(&self) -> bool {
        let stalled = self.missed.swap(0, Ordering::Relaxed) > CHECKS;
        if stalled {
            tracing::info!("the Raft thread is running again");
        }
        stalled
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.missed.load(Ordering::Relaxed) > CHECKS
    }
}

/// How long the Raft thread may be blocked; `None` if stall detection is off.
pub(super) fn timeout(config: &Config) -> Option<Duration> {
    let ticks = config.disk_ticks_max.max(config.election_ticks_max);
    (config.disk_ticks_max > 0).then(|| config.tick.saturating_mul(ticks).max(TIMEOUT_MIN))
}

/// Runs until the sender of `stop` is dropped.
pub(super) fn run(handle: &Handle, timeout: Duration, stop: &Receiver<()>) {
    let watchdog = &handle.watchdog;
    let mut interval = timeout / CHECKS;
    while stop.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
        if !watchdog.is_stalled() && watchdog.missed.fetch_add(1, Ordering::Relaxed) == CHECKS {
            tracing::warn!(
                "the Raft thread has been blocked for {timeout:?}; failing or redirecting requests \
                 until it resumes. Check the file system of the log"
            );
        }
        interval = timeout / CHECKS;
        if watchdog.is_stalled() {
            fail_requests(handle);
            interval = ANSWER_INTERVAL;
        }
    }
}

fn fail_requests(handle: &Handle) {
    let heartbeat = handle.inbox.keep_newest_heartbeat();
    let (mut term, mut leader) = (0, None);
    handle.status_cell.update(|status| {
        status.role = RoleName::Follower;
        status.leader = status.leader.filter(|leader| *leader != status.id);
        if let Some(heartbeat) = heartbeat.filter(|heartbeat| heartbeat.term >= status.term) {
            status.term = heartbeat.term;
            status.leader = Some(heartbeat.from);
            status.last_leader = status.leader;
        }
        (term, leader) = (status.term, status.leader);
    });
    handle.leaders.publish(term, leader);
    handle.inbox.take_requests().redirect(leader);
    handle.watchdog.reads.abort(ProposeError::NotLeader { leader });
    handle.watchdog.writes.abort(ProposeError::Unknown);
}

/// Calls that may still be unanswered.
#[derive(Default)]
struct InFlight(Mutex<Vec<Weak<dyn Abort>>>);

impl InFlight {
    fn push(&self, call: Weak<dyn Abort>) {
        let mut calls = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if calls.len() == calls.capacity() {
            // Leaving half of the capacity free keeps the amortised cost constant.
            calls.retain(|call| call.strong_count() > 0);
            let live = calls.len();
            calls.reserve(live);
        }
        calls.push(call);
    }

    fn abort(&self, error: ProposeError) {
        let calls = std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner));
        calls.iter().filter_map(Weak::upgrade).for_each(|call| call.abort(error));
    }
}
