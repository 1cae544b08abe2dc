//! Frees space for a purge or a refused write, and chooses the regions to compact.
//!
//! The log frees old segments by itself, and rewrites the live entries in them. Only live entries
//! therefore hold back space, and the age of a region's segments says nothing about it.

use std::{
    collections::HashSet,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use hardlog::{Log, Ticket, fs::Fs};

use crate::{
    Config, Error, Result, clean,
    region::Region,
    store::{Store, UNUSED_GROUPS_MAX},
    write::{self, Failure, Written},
};

/// Space is short if the volume cannot take the directory's size divided by this number.
const HEADROOM_DIVISOR: u64 = 4;
/// Entries below the directory's size divided by this number are not the reason for that size.
const SHARE_DIVISOR: u64 = 16;
/// A region with fewer entries is not named unless they are large or space is short, because
/// applications keep a few entries for slow followers.
const ENTRY_COUNT_MIN: u64 = 32;
/// Entries are large if they take a segment's size divided by this number.
const LARGE_DIVISOR: u64 = 16;
/// The regions that one batch evicts. Their writers wait meanwhile.
const EVICTED_PER_BATCH_MAX: usize = 128;

/// A directory that is too large for the purge threshold or for its volume.
#[derive(Clone, Copy)]
struct Excess {
    used: u64,
    is_short: bool,
}

pub(crate) struct Purger {
    fs: Arc<dyn Fs>,
    /// The handle for reclaiming space.
    log: Mutex<Log>,
    /// Whether a write has failed for lack of space since the last purge.
    has_refused: AtomicBool,
}

impl Purger {
    pub(crate) fn new(fs: Arc<dyn Fs>, store: &Store) -> Result<Self> {
        let log = Mutex::new(store.groups.default_log().map_err(Error::from_log)?);
        Ok(Self { fs, log, has_refused: AtomicBool::new(false) })
    }

    pub(crate) fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// See [`Engine::purge_expired_files`](crate::Engine::purge_expired_files).
    pub(crate) fn purge(&self, store: &Store, config: &Config) -> Result<Vec<u64>> {
        let mut log = self.log();
        clean::replace_damaged(store);
        evict_empty(store);
        store.remove_unused(1);
        let excess = || {
            let used = store.groups.disk_usage().map_err(Error::from_log)?;
            let is_short = self.fs.free_space().is_ok_and(|free| {
                // A file system that reports no size reports no free space either.
                free < used / HEADROOM_DIVISOR && (free > 0 || config.volume_len().is_some())
            });
            // The log frees this by itself in time, so it is no reason to make the application flush.
            let used = used.saturating_sub(store.syncer.tolerated_len().map_err(Error::from_log)?);
            let is_too_much = is_short || used > config.purge_threshold.0;
            Result::Ok(is_too_much.then_some(Excess { used, is_short }))
        };
        let has_refused = self.has_refused.swap(false, Ordering::Relaxed);
        let needs_space = has_refused || excess()?.is_some();
        if needs_space {
            store.garbage.start_round();
        }
        clean::continue_round(store, u64::MAX);
        if log.has_threads() && !needs_space {
            return Ok(Vec::new());
        }
        reclaim(&mut log)?;
        if has_refused {
            // The application may be unable to compact the largest regions.
            return Ok(with_entries(store).into_iter().map(|(_, id)| id).collect());
        }
        Ok(excess()?.map_or_else(Vec::new, |excess| largest_regions(store, config, excess)))
    }

    /// Repeats a write that has found the disk full, after freeing what can be freed. Many
    /// applications stop at the first error, so the write waits for the log's reclamation.
    pub(crate) fn make_room_and_write(
        &self,
        store: &Store,
        failure: &Failure,
        write: impl FnOnce() -> Written,
    ) -> Result<Ticket> {
        let mut log = self.log();
        evict_empty(store);
        // Without threads, the log has reclaimed before it refused the write.
        if !failure.awaits_reclamation && store.take_has_written() && log.has_threads() {
            reclaim(&mut log)?;
        }
        let written = write().map_err(|failure| failure.error);
        if written.as_ref().is_err_and(Error::is_disk_full) {
            self.has_refused.store(true, Ordering::Relaxed);
        }
        written
    }
}

/// Removes the groups of the empty regions, if there are many; see `empty`. A failure is only logged,
/// because they cost nothing but space.
fn evict_empty(store: &Store) {
    if !store.empty.take_needs_search() {
        return;
    }
    let mut regions: Vec<_> =
        store.table().values().filter(|region| region.view().is_empty()).cloned().collect();
    if regions.len() < UNUSED_GROUPS_MAX {
        return;
    }
    regions.sort_unstable_by_key(|region| region.id);
    let mut batches = regions.chunks(EVICTED_PER_BATCH_MAX);
    if let Err(error) = batches.try_for_each(|regions| write::evict(store, regions)) {
        store.empty.request_search();
        tracing::warn!(%error, "failed to free the space of empty regions; will retry");
    }
    store.remove_unused(1);
}

fn reclaim(log: &mut Log) -> Result<()> {
    match log.reclaim() {
        // A full disk is when the application most needs to learn what to compact.
        Err(hardlog::Error::Full { .. }) => Ok(()),
        reclaimed => reclaimed.map_err(Error::from_log),
    }
}

/// Returns the largest regions, largest first. They hold at least half of the candidates' entries,
/// and leave at most half of the purge threshold.
fn largest_regions(store: &Store, config: &Config, excess: Excess) -> Vec<u64> {
    let candidates = if excess.is_short {
        // Many regions can fill a volume with a few entries each, and within one long segment.
        with_entries(store)
    } else {
        with_long_logs(store, config)
    };
    let mut left: u64 = candidates.iter().map(|(len, _)| len).sum();
    if left < excess.used / SHARE_DIVISOR {
        return Vec::new();
    }
    let left_max = left.min(config.purge_threshold.0) / 2;
    let mut named = Vec::new();
    for (len, id) in candidates {
        if left <= left_max {
            break;
        }
        named.push(id);
        left -= len;
    }
    named
}

fn with_entries(store: &Store) -> Vec<(u64, u64)> {
    ranked(store.regions(), |count, _| count > 0)
}

/// The regions with many or large entries, of which some are in sealed segments.
fn with_long_logs(store: &Store, config: &Config) -> Vec<(u64, u64)> {
    let groups = store.groups.list().into_iter();
    let sealed: HashSet<u64> = groups.filter(|it| it.oldest.is_some()).map(|it| it.key).collect();
    let regions = store.regions().into_iter().filter(|region| sealed.contains(&region.key));
    ranked(regions, |count, len| {
        count >= ENTRY_COUNT_MIN || len > config.target_file_size.0 / LARGE_DIVISOR
    })
}

/// The bytes and the id of each region whose [`measure`] is accepted, largest first.
fn ranked(
    regions: impl IntoIterator<Item = Arc<Region>>,
    accepts: impl Fn(u64, u64) -> bool,
) -> Vec<(u64, u64)> {
    let mut ranks = Vec::new();
    for region in regions {
        let (count, len) = measure(&region);
        if accepts(count, len) {
            ranks.push((len, region.id));
        }
    }
    ranks.sort_unstable_by(|a, b| b.cmp(a));
    ranks
}

/// Returns the number of a region's entries, and about how many bytes they take. Only the first
/// call after an open reads the log.
fn measure(region: &Region) -> (u64, u64) {
    let view = region.view();
    let count = view.indexes.end - view.indexes.start;
    if let Some(len) = view.entries_len {
        return (count, len);
    }
    drop(view);
    let _writer = region.lock();
    let len = region.reader.live_bytes();
    region.view_mut().entries_len = Some(len);
    (count, len)
}
