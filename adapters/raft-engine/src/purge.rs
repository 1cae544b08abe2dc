//! Frees space for a purge or a refused write, and chooses the regions to compact.
//!
//! The log frees old segments by itself, and rewrites the live entries in them. Only live entries
//! therefore hold back space, and the age of a region's segments says nothing about it.
//!
//! Some applications drop a region by compacting it, and never clean it. raft-engine lists such a
//! region while it is open, but a purge deletes the last file that mentions it. Here it would keep
//! its group, which every segment repeats and for which the log reserves space. A purge therefore
//! *evicts* it: the group is removed, and only the id stays in memory until the engine is closed.

use std::sync::{
    Arc, Mutex, MutexGuard,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use hardlog::{Log, fs::Fs, internal::lock_unpoisoned};

use crate::{
    Config, Error, Result, clean,
    encode::excess_len,
    region::{Region, head_of},
    store::{Store, UNUSED_GROUPS_MAX},
    write::{self, Attempt, Failure, Written},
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
        lock_unpoisoned(&self.log)
    }

    /// See [`Engine::purge_expired_files`](crate::Engine::purge_expired_files).
    pub(crate) fn purge(&self, store: &Store, config: &Config) -> Result<Vec<u64>> {
        let mut log = self.log();
        clean::replace_damaged(store);
        evict_empty(store);
        shorten_heads(store);
        store.remove_unused(1);
        let excess = || {
            let used = store.groups.disk_usage().map_err(Error::from_log)?;
            let is_short = self.fs.free_space().is_ok_and(|free| {
                // A file system that reports no size reports no free space either.
                free < used / HEADROOM_DIVISOR && (free > 0 || config.volume_len().is_some())
            });
            // The log frees this by itself in time, so it is no reason to make the application flush.
            let tolerated_len = store.syncs.syncer.tolerated_len().map_err(Error::from_log)?;
            let used = used.saturating_sub(tolerated_len);
            let is_too_much = is_short || used > config.purge_threshold.0;
            Result::Ok(is_too_much.then_some(Excess { used, is_short }))
        };
        let has_refused = self.has_refused.swap(false, Relaxed);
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
    pub(crate) fn make_room_and_write<'a>(
        &self,
        store: &Store,
        mut failure: Failure,
        mut write: impl FnMut() -> Attempt<'a>,
    ) -> Result<Written<'a>> {
        let mut log = self.log();
        evict_empty(store);
        let (mut count, mut is_last) = (clean::COMPANIONS_PER_WRITE, false);
        loop {
            // Without threads, the log has reclaimed before it refused the write.
            let has_garbage = !failure.awaits_reclamation && store.has_written.swap(false, Relaxed);
            if has_garbage && log.has_threads() {
                reclaim(&mut log)?;
            }
            failure = match write() {
                Err(failure) if failure.error.is_disk_full() => failure,
                written => return written.map_err(|failure| failure.error),
            };
            // Each round visits all regions, so there are only a few.
            count *= 2;
            let cleaned_count = if is_last { 0 } else { clean::free_most(store, count) };
            if cleaned_count == 0 {
                self.has_refused.store(true, Relaxed);
                return Err(failure.error);
            }
            is_last = cleaned_count < count;
        }
    }
}

/// Removes the groups of the empty regions, if there are many. A failure is only logged,
/// because they cost nothing but space.
fn evict_empty(store: &Store) {
    if store.empty_count.load(Relaxed) < UNUSED_GROUPS_MAX {
        return;
    }
    store.empty_count.store(0, Relaxed);
    let mut regions: Vec<_> = store.regions().filter(Region::is_empty).collect();
    if regions.len() < UNUSED_GROUPS_MAX {
        store.empty_count.fetch_add(regions.len(), Relaxed);
        return;
    }
    regions.sort_unstable_by_key(|region| region.id);
    let mut batches = regions.chunks(EVICTED_PER_BATCH_MAX);
    if let Err(error) = batches.try_for_each(|regions| write::evict(store, regions)) {
        store.empty_count.fetch_add(regions.len(), Relaxed);
        tracing::warn!(%error, "failed to free the space of empty regions; will retry");
    }
    store.remove_unused(1);
}

/// Shortens the heads that a full disk has lengthened, as far as there is space now.
fn shorten_heads(store: &Store) {
    let is_long = |region: &Region| excess_len(&head_of(&region.group.state())) > 0;
    let shorten = |region: Region| match region.group.lock() {
        // DURABILITY: no sync, because the values stay the same.
        Some(_lock) if is_long(&region) => write::relocate(store, &region, None),
        _ => Ok(()),
    };
    if store.excess_len.load(Relaxed) > 0
        && let Err(error) = store.regions().filter(is_long).try_for_each(shorten)
    {
        tracing::debug!(%error, "failed to move key-values out of a long slot; will retry");
    }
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
    let regions = store.regions().filter(|region| region.group.state().has_sealed_entries());
    ranked(regions, |count, len| {
        count >= ENTRY_COUNT_MIN || len > config.target_file_size.0 / LARGE_DIVISOR
    })
}

/// The bytes and the id of each region whose number of entries and bytes are accepted, largest first.
fn ranked(
    regions: impl Iterator<Item = Region>,
    accepts: impl Fn(u64, u64) -> bool,
) -> Vec<(u64, u64)> {
    let rank = |region: Region| {
        let indexes = region.group.state().indexes();
        let len = region.group.live_len();
        accepts(indexes.end - indexes.start, len).then_some((len, region.id))
    };
    let mut ranks: Vec<_> = regions.filter_map(rank).collect();
    ranks.sort_unstable_by(|a, b| b.cmp(a));
    ranks
}
