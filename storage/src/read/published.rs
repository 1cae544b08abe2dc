//! All that readers see of a log, whoever writes it: the newest version and where older entries were found,
//! of each group; and recent batches, which all groups of a directory share.
//!
//! Above: `write`, which shows each batch here, and the readers. Below: `group`, memory.
//! INVARIANT (lock order): the writer, then `recent` or a version, never both of these.

use std::{
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard},
};

use crate::{
    batch::groups::GroupNumber,
    group::Version,
    options::{OnDamage, Options},
    read::{
        batch_cache::{BatchCache, CachedBatch},
        faulty::FaultyEntries,
        location_cache::LocationCache,
    },
    stream::stall::PendingIo,
};

/// What is shared of a directory, whosever log is read.
#[derive(Debug)]
pub(crate) struct ReadShared {
    /// Where the directory is, for messages.
    pub(super) root: PathBuf,
    pub(super) on_damage: OnDamage,
    recent_max: u64,
    recent: Mutex<BatchCache>,
    pub(crate) pending_io: Arc<PendingIo>,
}

impl ReadShared {
    pub(crate) fn new(root: PathBuf, options: &Options, recent: BatchCache) -> Self {
        let Options { on_damage, recent_max, .. } = *options;
        let pending_io = Arc::new(PendingIo::new());
        Self { root, on_damage, recent_max, recent: Mutex::new(recent), pending_io }
    }

    pub(crate) fn recent(&self) -> MutexGuard<'_, BatchCache> {
        self.recent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Shows readers a batch that was written; the versions after it are published next. What ends at or
    /// before `safe` may leave memory: the oldest such batch is returned if there is too much, for the caller
    /// to drop where nobody waits for it.
    #[inline(always)]
    pub(crate) fn cache_batch(&self, kept: CachedBatch, safe: u64) -> Option<CachedBatch> {
        let mut recent = self.recent();
        recent.push(kept);
        if !recent.is_over(self.recent_max) {
            return None;
        }
        // The rest goes with the next sync; but not much more waits for that.
        drop(recent.evict(self.recent_max + self.recent_max / 16, safe));
        recent.evict_one(self.recent_max, safe)
    }

    /// Takes the oldest batches over the limit out of memory, as far as they end at or before `safe`; for
    /// the caller to drop where nobody waits for it.
    pub(crate) fn evict(&self, safe: u64) -> Vec<CachedBatch> {
        self.recent().evict(self.recent_max, safe)
    }
}

/// What a writer and the readers of one group's log share.
#[derive(Debug)]
pub(crate) struct PublishedLog {
    pub(crate) number: GroupNumber,
    pub(super) shared: Arc<ReadShared>,
    newest: RwLock<Arc<Version>>,
    /// Where entries of sealed segments lie that were read before.
    pub(super) locations: LocationCache,
    /// Entries whose bytes are known to be bad.
    pub(crate) faulty: FaultyEntries,
}

impl PublishedLog {
    pub(crate) fn new(number: GroupNumber, memory: Arc<ReadShared>, newest: Arc<Version>) -> Self {
        // One table is enough for a directory. Who has many groups finds their entries by the index.
        let max = if number == 0 { memory.recent_max / 2 } else { 0 };
        let places = LocationCache::new(usize::try_from(max).unwrap_or(usize::MAX));
        Self {
            number,
            shared: memory,
            newest: RwLock::new(newest),
            locations: places,
            faulty: FaultyEntries::default(),
        }
    }

    /// The newest version.
    pub(crate) fn version(&self) -> Arc<Version> {
        Arc::clone(&self.newest())
    }

    /// Sequence of the last batch.
    pub(crate) fn seq(&self) -> u64 {
        self.newest().seq
    }

    /// The newest version, for a look that waits for nothing: the writer waits meanwhile.
    pub(super) fn newest(&self) -> RwLockReadGuard<'_, Arc<Version>> {
        self.newest.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Shows readers another version: that after a batch, or the same entries in another file.
    pub(crate) fn publish(&self, version: Arc<Version>) {
        *self.newest.write().unwrap_or_else(PoisonError::into_inner) = version;
    }
}
