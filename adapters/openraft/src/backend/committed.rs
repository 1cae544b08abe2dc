//! Saves the committed id without making openraft wait for the write.
//!
//! openraft applies no entry until `save_committed` returns, so a round trip to a worker would delay
//! every command. The id stays in memory until the next write, or for a few milliseconds.
//!
//! INVARIANT: the id is written no earlier than its entry, and no later than the next append.
//!
//! DURABILITY: not synced. An older committed id is harmless unless a leader resumes its term,
//! which `read_vote` and `Node` prevent.

use std::{mem, sync::Arc, time::Duration};

use hardlog::{Batch, Class, EntryId, Log, internal::Client};

use super::{Backend, COMMITTED, lock};
use crate::{codec, error::Error};

/// How long the id waits for an append whose batch it can share.
const DELAY: Duration = Duration::from_millis(10);

/// A value of the slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Commit(pub(super) Option<EntryId>);

impl Commit {
    /// The binary logarithm of the index, or `None` before entry 1.
    fn magnitude(self) -> Option<u32> {
        self.0?.index.checked_ilog2()
    }
}

#[derive(Debug, Default)]
pub(super) struct UnwrittenCommit {
    /// The new value of the slot.
    value: Option<Commit>,
    /// Whether a job that will write it is queued.
    is_queued: bool,
    /// The [`Commit::magnitude`] of the value that was last written.
    written_magnitude: Option<u32>,
}

impl Backend {
    /// Saves the committed id. If its write fails, the next write repeats it and reports the error.
    pub(crate) async fn save_committed(self: &Arc<Self>, id: Option<EntryId>) -> Result<(), Error> {
        if let Some(id) = id {
            self.wait_for_purge(id.index).await?;
        }
        let mut unwritten = lock(&self.unwritten_commit);
        unwritten.value = Some(Commit(id));
        if mem::replace(&mut unwritten.is_queued, true) {
            return Ok(());
        }
        drop(unwritten);
        let backend = Arc::downgrade(self);
        let job = move || {
            let Some(backend) = backend.upgrade() else { return };
            lock(&backend.unwritten_commit).is_queued = false;
            let _ = backend.with_log(|_| Ok(()));
        };
        if self.runner.spawn_later(DELAY, job).is_err() {
            lock(&self.unwritten_commit).is_queued = false;
        }
        Ok(())
    }

    /// Waits until the committed id is durable.
    #[cfg(feature = "v0_9-plain")]
    pub(crate) async fn sync_committed(self: &Arc<Self>) -> Result<(), Error> {
        let written = self.write_with(|backend, log| {
            backend.write_unwritten(log)?;
            Ok(log.written())
        });
        self.wait_durable(written.await?).await
    }

    /// Returns the saved committed id, unless a repair has dropped or replaced that entry. The node
    /// then learns the committed id again from a leader.
    pub(crate) fn committed(&self) -> Result<Option<EntryId>, Error> {
        let log = self.state();
        let saved = match (self.unwritten_commit(), log.meta(COMMITTED)) {
            (Some(Commit(id)), _) => id,
            (None, Some(bytes)) => codec::decode_id(&bytes)?,
            (None, None) => return Ok(None),
        };
        let (purged, last) = self.ids();
        if last.is_none() && !self.needs_recovery() && log.first_log_index() > 0 {
            // The log has never held an entry, because entry 0 resets it. So it has lost none.
            return Ok(saved);
        }
        let is_purged = |id: &EntryId| purged.is_some_and(|purged| id.index <= purged.index);
        Ok(saved.filter(|id| is_purged(id) || self.reader.contains(*id)))
    }

    pub(super) fn unwritten_commit(&self) -> Option<Commit> {
        lock(&self.unwritten_commit).value
    }

    /// Writes `commit` in a batch of its own.
    pub(super) fn write_commit(
        &self,
        log: &mut Log,
        commit: Option<Commit>,
    ) -> hardlog::Result<()> {
        let Some(commit) = commit else { return Ok(()) };
        let mut batch = Batch::new();
        self.add_commit(&mut batch, log, commit);
        log.write(&batch)?;
        self.mark_written(commit);
        Ok(())
    }

    /// Adds `commit` to `batch`, and repeats the adapter's mark each time the index has doubled.
    ///
    /// A repair needs the mark to know that the log starts at entry 0, so damage to the first
    /// batches must not destroy its only copy.
    pub(super) fn add_commit(&self, batch: &mut Batch, log: &Log, commit: Commit) {
        batch.save_meta(COMMITTED, Class::Ordered, codec::encode_id(commit.0));
        if commit.magnitude() > lock(&self.unwritten_commit).written_magnitude
            && let Some(mark) = log.meta(Client::SLOT)
        {
            batch.save_meta(Client::SLOT, Class::Ordered, mark);
        }
    }

    pub(super) fn mark_written(&self, commit: Commit) {
        let mut unwritten = lock(&self.unwritten_commit);
        unwritten.written_magnitude = commit.magnitude();
        // openraft may have saved a newer id meanwhile.
        unwritten.value.take_if(|newest| *newest == commit);
    }
}
