//! Refuses a leader's entries while a write of this node is stuck.
//!
//! openraft handles no message while it waits for the store, and its leader repeats a request at
//! each timeout. Every copy would stay in openraft's queue, with its entries.
//!
//! A refusal is the last resort, because openraft's only error for it is `Fatal`. A partial success
//! is no alternative: 0.9 cannot express it for an empty log, and a conversion between the response
//! types of 0.10 turns it into a full success.

use std::{sync::Arc, time::Duration};

use serde::Serialize;

use super::{Backend, lock};
use crate::error::Error;

/// The age at which a write or sync counts as stuck.
const STUCK_AFTER: Duration = Duration::from_secs(1);
/// The bytes of entries after which a stuck store admits no more.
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

impl Backend {
    /// Returns at once unless the backlog is full, and fails if a write is stuck after a short wait.
    pub(crate) async fn admit_append<E: Serialize>(&self, entries: &[E]) -> Result<(), Error> {
        // A follower that receives no heartbeat would depose a healthy leader.
        if entries.is_empty() || self.reserve_backlog(entries) {
            return Ok(());
        }
        self.runner.sleep(REFUSAL_DELAY).await;
        self.why_stuck().map_or(Ok(()), |cause| Err(Error::Busy { cause }))
    }

    /// Returns whether openraft's queue may take `entries`, and counts them if a write is stuck.
    fn reserve_backlog<E: Serialize>(&self, entries: &[E]) -> bool {
        let is_stuck = self.why_stuck().is_some();
        let mut len = lock(&self.backlog_len);
        if !is_stuck {
            *len = 0;
            return true;
        }
        if *len >= BACKLOG_LEN_MAX {
            return false;
        }
        // The encoded length is an estimate of the heap memory.
        let encoded_len = rmp_serde::to_vec(entries).map_or(BACKLOG_LEN_MAX, |bytes| bytes.len());
        *len += size_of_val(entries) + encoded_len;
        true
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
