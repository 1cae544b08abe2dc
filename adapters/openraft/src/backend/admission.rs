//! Bounds the leader's entries and snapshot data that wait in this node's memory.
//!
//! openraft handles no message while it waits for the store, and its leader repeats a request at
//! each timeout. Every copy would stay in openraft's queue, with its data.
//!
//! Two amounts are limited. One is the data of the requests that a `Node` has not answered, whatever
//! they wait for. The other is the data that has arrived since the store became stuck, which also
//! covers cancelled requests and a plain `Raft`. Entries and snapshots have separate limits, because
//! a snapshot may free the space for which entries wait.
//!
//! A refusal is the last resort, because openraft's only error for it is `Fatal`. A partial success
//! is no alternative: 0.9 cannot express it for an empty log, and a conversion between the response
//! types of 0.10 turns it into a full success.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use serde::Serialize;

use super::{Backend, lock};
use crate::error::Error;

/// The age at which a write or sync counts as stuck.
const STUCK_AFTER: Duration = Duration::from_secs(1);
/// The waiting bytes after which a store admits no more.
const BACKLOG_LEN_MAX: usize = 16 << 20;
/// How long a request waits before it is refused. A leader may repeat it without any pause.
const REFUSAL_DELAY: Duration = Duration::from_millis(100);

/// Counts the writes that a store has begun and not finished.
#[derive(Debug, Default)]
pub(super) struct UnfinishedWrites(Arc<()>);

impl UnfinishedWrites {
    /// Counts a write until the result is dropped.
    pub(super) fn begin(&self) -> Arc<()> {
        Arc::clone(&self.0)
    }

    fn is_empty(&self) -> bool {
        Arc::strong_count(&self.0) == 1
    }
}

#[derive(Debug, Default)]
pub(super) struct Backlogs {
    entries: Arc<Mutex<Backlog>>,
    snapshots: Arc<Mutex<Backlog>>,
    installations: UnfinishedWrites,
}

#[derive(Debug, Default)]
struct Backlog {
    unanswered_len: usize,
    /// The bytes that were admitted since the store became stuck.
    stuck_len: usize,
}

/// Counts a request as unanswered until it is dropped.
pub(crate) struct Admitted {
    backlog: Arc<Mutex<Backlog>>,
    len: usize,
}

impl Drop for Admitted {
    fn drop(&mut self) {
        lock(&self.backlog).unanswered_len -= self.len;
    }
}

impl Backend {
    pub(crate) async fn admit_append<E: Serialize>(
        &self,
        entries: &[E],
    ) -> Result<Admitted, Error> {
        let backlog = &self.backlogs.entries;
        // A follower that receives no heartbeat would depose a healthy leader.
        if entries.is_empty() {
            return Ok(Admitted { backlog: Arc::clone(backlog), len: 0 });
        }
        // The encoded length is an estimate of the heap memory.
        let encoded_len =
            || rmp_serde::to_vec(entries).map_or(BACKLOG_LEN_MAX, |bytes| bytes.len());
        self.admit(backlog, || size_of_val(entries) + encoded_len()).await
    }

    /// `len` is that of a chunk, or `None` for a whole snapshot.
    pub(crate) async fn admit_snapshot(&self, len: Option<usize>) -> Result<Admitted, Error> {
        self.admit(&self.backlogs.snapshots, || len.unwrap_or(BACKLOG_LEN_MAX)).await
    }

    /// Counts the installation of a snapshot until the result is dropped.
    pub(crate) fn begin_installation(&self) -> Arc<()> {
        self.backlogs.installations.begin()
    }

    /// Returns at once unless the backlog is full, and fails if it still is after a short wait.
    async fn admit(
        &self,
        backlog: &Arc<Mutex<Backlog>>,
        len: impl Fn() -> usize,
    ) -> Result<Admitted, Error> {
        if let Ok(admitted) = self.reserve(backlog, &len) {
            return Ok(admitted);
        }
        self.runner.sleep(REFUSAL_DELAY).await;
        self.reserve(backlog, &len)
    }

    fn reserve(
        &self,
        backlog: &Arc<Mutex<Backlog>>,
        len: impl Fn() -> usize,
    ) -> Result<Admitted, Error> {
        // A snapshot that is being built holds up no request, unlike one that is being installed.
        let is_installing = !self.backlogs.installations.is_empty();
        let shortage = || is_installing.then(|| self.runner.shortages.cause()).flatten();
        let cause = self.why_stuck().or_else(shortage);
        if cause.is_none() {
            lock(&self.backlogs.entries).stuck_len = 0;
            lock(&self.backlogs.snapshots).stuck_len = 0;
        }
        let mut counts = lock(backlog);
        if counts.stuck_len.max(counts.unanswered_len) >= BACKLOG_LEN_MAX {
            let cause = cause.unwrap_or_else(|| "the disk or the state machine is busy".to_owned());
            return Err(Error::Busy { cause });
        }
        // The only request of a healthy node is not worth measuring.
        let is_alone = cause.is_none() && counts.unanswered_len == 0;
        let len = if is_alone { 1 } else { len().min(BACKLOG_LEN_MAX) };
        counts.unanswered_len += len;
        if cause.is_some() {
            counts.stuck_len += len;
        }
        Ok(Admitted { backlog: Arc::clone(backlog), len })
    }

    pub(super) fn why_stuck(&self) -> Option<String> {
        if let Some(shortage) = self.runner.shortages.write_cause() {
            return Some(shortage);
        }
        // On a slow disk, the other groups' writes alone must not keep this one from starting any.
        if self.unfinished_writes.is_empty() {
            return None;
        }
        let age = self.state().oldest_pending_io().filter(|age| *age >= STUCK_AFTER)?;
        Some(format!("the disk has not responded for {age:.1?}"))
    }
}
