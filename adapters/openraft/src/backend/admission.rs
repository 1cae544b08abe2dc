//! Refuses a leader's requests while a write of this node is stuck.
//!
//! openraft handles no message while it waits for the store, and its leader repeats a request at
//! each timeout. Every copy would stay in openraft's queue, with its entries.

use std::{sync::Arc, time::Duration};

use super::Backend;
use crate::error::Error;

/// The age at which a write or sync counts as stuck.
const STUCK_AFTER: Duration = Duration::from_secs(1);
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
    /// Returns at once unless a write is stuck, and fails if one still is after a short wait.
    pub(crate) async fn admit_append(&self) -> Result<(), Error> {
        if self.why_stuck().is_none() {
            return Ok(());
        }
        self.runner.sleep(REFUSAL_DELAY).await;
        self.why_stuck().map_or(Ok(()), |cause| Err(Error::Busy { cause }))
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
