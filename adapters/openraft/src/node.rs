//! The version-independent state of a `Node`: its recovery from `maybe_lost`, and the handle that
//! keeps its log open.
//!
//! `v0_9::Node` and `v0_10::Node` send the probes and filter vote requests. The voting rule is in
//! `hardlog_adapter_core::recovery`.

use std::{
    collections::BTreeSet,
    fmt::Debug,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use hardlog::{EntryId, Index};
use hardlog_adapter_core::recovery::{self, Recovery, RecoveryStatus};

use crate::{
    backend::{Backend, Closer, OpenLog},
    error::Error,
};

/// Consecutive probes that a peer may miss before it counts as absent.
const MISSED_PROBES_MAX: u64 = 3;
/// The longest election timeouts after which a candidate has campaigned and won. openraft makes a
/// candidate that has seen a newer log wait for up to four.
const ELECTION_TIMEOUT_COUNT: u64 = 5;

/// `N` is openraft's node id and `L` its log id.
pub(crate) struct NodeState<N, L> {
    pub(crate) id: N,
    pub(crate) backend: Arc<Backend>,
    /// The origin of the times that `record` receives from the async runtime's clock.
    started: Instant,
    timing: Timing,
    recovery: Mutex<Option<Recovery<N, Option<L>>>>,
    closer: Closer,
}

/// The intervals of openraft's `Config` that a recovery depends on, in milliseconds.
#[derive(Clone, Copy)]
pub(crate) struct Timing {
    pub(crate) heartbeat_interval: u64,
    pub(crate) election_timeout_max: u64,
}

impl Timing {
    /// The number of probe rounds in which an election completes, if the probes of each round take
    /// `probe_time`. That is a whole election timeout while a voter does not answer.
    fn election_polls(self, probe_time: Duration) -> u64 {
        let election = self.election_timeout_max.saturating_mul(ELECTION_TIMEOUT_COUNT);
        let probe_time = u64::try_from(probe_time.as_millis()).unwrap_or(u64::MAX);
        election.div_ceil(self.heartbeat_interval.saturating_add(probe_time).max(1))
    }
}

/// Shares the application's network factory between openraft and the task that sends probes.
pub(crate) struct SharedFactory<N>(pub(crate) Arc<futures_util::lock::Mutex<N>>);

impl<N> SharedFactory<N> {
    pub(crate) fn pair(factory: N) -> (Self, Self) {
        let shared = Arc::new(futures_util::lock::Mutex::new(factory));
        (Self(Arc::clone(&shared)), Self(shared))
    }
}

/// Ensures that the log continues a state machine that starts at entry `applied`, and its snapshot
/// through entry `covered`. `build_snapshot` runs only if a new snapshot is needed.
pub(crate) async fn align_with_machine(
    backend: &Arc<Backend>,
    applied: Option<EntryId>,
    covered: Option<Index>,
    build_snapshot: impl Future<Output = Result<(), Error>>,
) -> Result<(), Error> {
    let (purged, last) = backend.ids();
    let needed = applied.map_or(0, |id| id.index.saturating_add(1));
    if let Some(purged) = purged.filter(|purged| purged.index >= needed) {
        return Err(Error::MachineBehind { needed, purged: purged.index });
    }
    // The log is shorter if it has lost its tail, or the purge after an installation.
    let gap_end = applied.filter(|applied| last.is_none_or(|last| last.index < applied.index));
    // A follower that needs purged entries can catch up only from a snapshot that covers them.
    if covered < gap_end.or(purged).map(|id| id.index) {
        build_snapshot.await?;
    }
    // openraft compares terms first, so it would overlook a shorter log of a later term.
    let Some(gap_end) = gap_end else { return Ok(()) };
    backend.purge(gap_end).await
}

/// A voter's answer to a probe.
pub(crate) struct Answer<N, L> {
    pub(crate) from: N,
    pub(crate) last: Option<L>,
    /// The voter leads, with a vote no older than this node's vote at start-up.
    pub(crate) is_leader: bool,
}

impl<N: Ord + Clone + Debug, L: Ord + Clone + Debug> NodeState<N, L> {
    pub(crate) async fn new(id: N, backend: &OpenLog, timing: Timing) -> Result<Self, Error> {
        backend.attach_node();
        backend.check_loss()?;
        let mut rule = None;
        if backend.needs_recovery() {
            backend.write_with(|_, log| log.write(&recovery::begin_batch(log))).await?;
            rule = Some(Recovery::new(id.clone(), MISSED_PROBES_MAX));
        }
        Ok(Self {
            recovery: Mutex::new(rule),
            id,
            started: Instant::now(),
            timing,
            backend: Arc::clone(backend),
            closer: backend.closer(),
        })
    }

    pub(crate) fn status(&self) -> Option<RecoveryStatus<N>> {
        self.recovery().as_ref().map(Recovery::status)
    }

    pub(crate) fn set_grace_period(&self, period: Option<Duration>) {
        if let Some(recovery) = &mut *self.recovery() {
            recovery.set_grace_period(period);
        }
    }

    /// Whether a log that ends at `last` includes everything this node may have lost.
    pub(crate) fn accepts(&self, last: &Option<L>) -> bool {
        self.recovery().as_ref().is_none_or(|recovery| recovery.accepts(last))
    }

    /// As `accepts`, for a vote request. It also records that the candidate is waiting.
    pub(crate) fn accepts_candidate(&self, candidate: Option<N>, last: &Option<L>) -> bool {
        // Unlike a candidate's request, a probe has no last log id.
        if last.is_some()
            && let Some(candidate) = candidate
            && let Some(recovery) = self.recovery().as_mut()
        {
            recovery.report(candidate, last.clone(), None);
        }
        self.accepts(last)
    }

    /// Warns if the last `Node` is dropped during a recovery, and returns whether it is.
    pub(crate) fn abandon_recovery(&self) -> bool {
        let is_recovering = self.recovery().is_some();
        if is_recovering && !self.closer.is_closing() {
            tracing::warn!(
                node = ?self.id,
                "the Node was dropped during its recovery, so its Raft now votes without \
                 restriction; keep the Node for as long as the Raft runs"
            );
        }
        is_recovering
    }

    /// Records the answers to probes sent since the previous call. `probed` is the age of the
    /// recovery when they were sent and when the last one ended.
    pub(crate) fn record(
        &self,
        configs: &[BTreeSet<N>],
        answers: Vec<Option<Answer<N, L>>>,
        probed: Range<Duration>,
    ) {
        let mut recovery = self.recovery();
        let Some(recovery) = &mut *recovery else { return };
        for Answer { from, last, is_leader } in answers.into_iter().flatten() {
            if is_leader {
                recovery.report_leader(last.clone());
            }
            recovery.report(from, last, Some(recovery.round()));
        }
        recovery.set_election_polls(
            self.timing.election_polls(probed.end.saturating_sub(probed.start)),
        );
        recovery.poll(configs, self.started + probed.end);
    }

    /// Lets the log continue a snapshot through `index` that the state machine has installed. The
    /// purge would otherwise wait for the next write, and an idle cluster makes none.
    #[cfg(feature = "v0_9")]
    pub(crate) async fn record_snapshot(&self, index: Index) {
        if let Err(error) = self.backend.finish_purge_through(index).await {
            tracing::warn!(node = ?self.id, %error, "cannot purge the log; retrying");
        }
    }

    /// Ends the recovery and returns true if the log has caught up.
    pub(crate) async fn try_finish(&self, log_id: fn(EntryId) -> Result<L, Error>) -> bool {
        let last = self.backend.state().last_id().and_then(|id| log_id(id).ok());
        if !self.accepts(&last) {
            return false;
        }
        let finished = self.backend.write_with(|_, log| log.write(&recovery::finish_batch(log)));
        if let Err(error) = finished.await {
            tracing::warn!(node = ?self.id, %error, "cannot clear maybe_lost; retrying");
            return false;
        }
        tracing::info!(node = ?self.id, "the log has caught up; voting normally again");
        *self.recovery() = None;
        true
    }

    pub(crate) async fn check_len(&self, len: u64) -> Result<(), Error> {
        self.backend.check_len(len).await
    }

    /// Awaits openraft's `shutdown` and then closes the log.
    pub(crate) async fn close(
        &self,
        shutdown: impl Future<Output = Result<(), impl ToString>>,
    ) -> Result<(), Error> {
        self.backend.runner.shortages.stop();
        let stopped = shutdown.await.map_err(Error::raft);
        self.closer.close().await.and(stopped)
    }

    fn recovery(&self) -> MutexGuard<'_, Option<Recovery<N, Option<L>>>> {
        self.recovery.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
