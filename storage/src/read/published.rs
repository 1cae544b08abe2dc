//! The state that the writer publishes to readers. Each group has its own current version. All
//! groups in a directory share the caches.
//!
//! INVARIANT (lock order): the writer lock first, then a version lock.
//!
//! INVARIANT: a version that refers to the active segment changes only under the writer lock. An
//! older one can be advanced to that segment under its own lock, so a writer advances it first.

use std::{
    any::Any,
    collections::BTreeSet,
    fmt,
    panic::AssertUnwindSafe,
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard,
        Weak,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
};

use crate::{
    batch::groups::{GroupNumber, corruption::GroupCorruption},
    cpu::prefetch::prefetch_shared_at,
    entry::LogId,
    envelope::{Codec, Mode},
    error::{Error, GroupError, Result},
    fs::if_free,
    group::{GroupEntry, Version},
    options::{OnDamage, Options},
    read::{
        faulty::{FaultyEntries, segments::DamagedSegments},
        header_cache::HeaderCache,
        location_cache::LocationCache,
        neighbor_cache::NeighborCache,
    },
    segment::Segment,
    stream::stall::PendingIo,
};

/// The caches of locations and headers do not grow with `Options::unsynced_max` beyond this.
const CACHE_BASE_MAX: u64 = 16 << 20;
/// The header cache is limited to that base divided by this number.
const HEADER_CACHE_DIVISOR: u64 = 4;
/// The neighbor cache is limited to the memory for unsynced batches divided by this number. It fills
/// during a restart, when there are few of those.
const NEIGHBOR_CACHE_DIVISOR: u64 = 2;

/// The read state shared by all logs in a directory.
#[derive(Debug)]
pub(crate) struct ReadShared {
    /// Path of the directory, for error messages.
    pub(super) root: PathBuf,
    pub(super) on_damage: OnDamage,
    locations: LocationCache,
    pub(super) headers: HeaderCache,
    pub(crate) neighbors: NeighborCache,
    pub(crate) pending_io: Arc<PendingIo>,
    pub(crate) codec: Codec,
    /// The groups in which a read has ever failed. The scrubber polls only these for work.
    failed_groups: Mutex<BTreeSet<GroupNumber>>,
    pub(crate) damaged_segments: DamagedSegments,
}

impl ReadShared {
    pub(crate) fn new(root: PathBuf, options: &Options, codec: Codec) -> Self {
        let cache_max = options.recent_max.max(options.unsynced_memory_max().min(CACHE_BASE_MAX));
        let pending_io = Arc::new(PendingIo::new());
        let failed_groups = Mutex::default();
        let damaged_segments = DamagedSegments::default();
        Self {
            root,
            on_damage: options.on_damage,
            locations: LocationCache::new(usize::try_from(cache_max / 2).unwrap_or(usize::MAX)),
            headers: HeaderCache::new(cache_max / HEADER_CACHE_DIVISOR),
            neighbors: NeighborCache::new(options.unsynced_memory_max() / NEIGHBOR_CACHE_DIVISOR),
            pending_io,
            codec,
            failed_groups,
            damaged_segments,
        }
    }

    pub(crate) fn failed_groups(&self) -> MutexGuard<'_, BTreeSet<GroupNumber>> {
        self.failed_groups.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes the reads of a sealed segment go to the device, so that no cached copy hides damage.
    pub(crate) fn bypass_caches(&self, segment: &Segment) {
        segment.bypass_cache();
        self.clear_caches();
    }

    /// Empties the caches.
    pub(crate) fn clear_caches(&self) {
        self.headers.clear();
        self.neighbors.clear();
    }
}

/// Refers to a token in the group's last handle. `None` once the group has been removed.
pub(crate) type Owner = Option<Weak<()>>;

/// The state shared by the writer and the readers of one log.
// The fields that every write needs come first; see `prefetch`.
#[repr(C)]
pub(crate) struct PublishedLog {
    newest: RwLock<Arc<Version>>,
    /// The sequence number of that version, which the writer lock protects.
    seq: AtomicU64,
    /// The address of that version, so that it can be prefetched without the lock.
    address: AtomicUsize,
    /// Where the group was last put in the list of writers of `core::registry`.
    pub(crate) writer_position: AtomicUsize,
    pub(crate) number: GroupNumber,
    owner: Mutex<Owner>,
    /// Set once the uncommitted entries that an open has found were searched for faulty ones.
    pub(crate) checked: OnceLock<()>,
    /// See `Group::attachment`. The wrapper keeps `LogReader` unwind safe, which never uses this.
    pub(crate) attachment: AssertUnwindSafe<OnceLock<Box<dyn Any + Send + Sync>>>,
    /// The mode of the codec. Reads treat a section of any other mode as corrupt.
    pub(crate) mode: Mode,
    /// The application's ID for the group. 0 for group 0.
    pub(crate) key: u64,
    /// The corruption that prevents opening the group, if any. Only an open finds it.
    pub(crate) corruption: Option<GroupCorruption>,
    /// The id of this group, to which its envelopes are bound.
    pub(crate) log_id: LogId,
    pub(super) shared: Arc<ReadShared>,
    /// Entries known to be corrupt or unreadable.
    pub(crate) faulty: FaultyEntries,
}

impl PublishedLog {
    pub(crate) fn new(group: GroupEntry, shared: Arc<ReadShared>) -> Self {
        let GroupEntry { number, key, corruption, version: newest } = group;
        let log_id = newest.index.active_header().log_id.of_group(number);
        let mode = shared.codec.mode();
        Self {
            number,
            key,
            corruption,
            log_id,
            mode,
            shared,
            seq: AtomicU64::new(newest.seq),
            address: AtomicUsize::new(Arc::as_ptr(&newest).addr()),
            newest: RwLock::new(newest),
            writer_position: AtomicUsize::new(0),
            owner: Mutex::new(Some(Weak::new())),
            checked: OnceLock::new(),
            attachment: AssertUnwindSafe::default(),
            faulty: FaultyEntries::default(),
        }
    }

    /// Takes the right to write to the group, after any write by key that is using it.
    ///
    /// # Errors
    /// `Group` if the group's handle exists, or the group has been removed.
    pub(crate) fn lock_owner(&self) -> Result<MutexGuard<'_, Owner>> {
        let owner = self.owner.lock().unwrap_or_else(PoisonError::into_inner);
        let why = match &*owner {
            Some(handle) if handle.strong_count() == 0 => return Ok(owner),
            Some(_) => GroupError::InUse,
            None => GroupError::Unknown,
        };
        Err(Error::Group { key: self.key, why })
    }

    /// Like [`Self::lock_owner`], but returns `None` instead of waiting or failing.
    pub(crate) fn try_lock_owner(&self) -> Option<MutexGuard<'_, Owner>> {
        let is_free = |handle: &Weak<()>| handle.strong_count() == 0;
        if_free(self.owner.try_lock()).filter(|owner| owner.as_ref().is_some_and(is_free))
    }

    /// Returns the locations of previously read entries in sealed segments. Only group 0 caches them,
    /// and only without envelopes, because the cache has no room for plaintext checksums.
    pub(super) fn locations(&self) -> Option<&LocationCache> {
        (self.number == 0 && self.mode == Mode::Plain).then_some(&self.shared.locations)
    }

    /// Returns the current version.
    pub(crate) fn version(&self) -> Arc<Version> {
        Arc::clone(&self.newest())
    }

    /// Returns the sequence number of the group's last batch. The caller holds the writer lock.
    pub(crate) fn seq(&self) -> u64 {
        self.seq.load(Ordering::Relaxed)
    }

    /// Borrows the current version. This blocks the writer, so do not wait while holding the guard.
    pub(crate) fn newest(&self) -> RwLockReadGuard<'_, Arc<Version>> {
        self.newest.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn newest_mut(&self) -> RwLockWriteGuard<'_, Arc<Version>> {
        self.newest.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Advances the current version to the `active` segment, and lets `change` apply a batch to it.
    /// The caller holds the writer lock.
    #[inline(always)]
    pub(crate) fn update(&self, active: &Arc<Segment>, change: impl FnOnce(&mut Arc<Version>)) {
        let mut newest = self.newest_mut();
        if !newest.is_active(active) {
            Arc::make_mut(&mut newest).rotate(active);
        }
        change(&mut newest);
        self.seq.store(newest.seq, Ordering::Relaxed);
        self.record_address(&newest);
    }

    #[inline(always)]
    fn record_address(&self, newest: &Arc<Version>) {
        self.address.store(Arc::as_ptr(newest).addr(), Ordering::Relaxed);
    }

    /// Starts to load the fields that a write needs into the processor's cache.
    #[inline(always)]
    pub(crate) fn prefetch(self: &Arc<Self>) {
        prefetch_shared_at(Arc::as_ptr(self).addr(), std::mem::offset_of!(Self, key));
    }

    /// Starts to load the current version into the processor's cache.
    #[inline(always)]
    pub(crate) fn prefetch_version(&self) {
        prefetch_shared_at(self.address.load(Ordering::Relaxed), size_of::<Version>());
    }

    /// Makes `active` the active segment of the current version, if that is older.
    pub(crate) fn advance_to(&self, active: &Arc<Segment>) {
        let mut newest = self.newest_mut();
        if newest.index.active_header().id < active.id() {
            Arc::make_mut(&mut newest).rotate(active);
            self.record_address(&newest);
        }
    }

    /// Replaces the current version. The caller holds the writer lock.
    pub(crate) fn publish(&self, mut version: Arc<Version>) {
        self.seq.store(version.seq, Ordering::Relaxed);
        let mut newest = self.newest_mut();
        debug_assert!(
            version.index.active_header().id >= newest.index.active_header().id,
            "group {} goes back from segment {} to {}",
            self.number,
            newest.index.active_header().id,
            version.index.active_header().id
        );
        self.record_address(&version);
        // The old version is dropped without the lock.
        std::mem::swap(&mut *newest, &mut version);
    }
}

impl fmt::Debug for PublishedLog {
    /// Omits the caches and the slots, which hold the application's data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = &self.version().state;
        f.debug_struct("PublishedLog")
            .field("path", &self.shared.root)
            .field("group", &self.number)
            .field("mode", &self.mode)
            .field("entries", &(state.first..state.next))
            .field("hard_state", &state.hard_state)
            .finish_non_exhaustive()
    }
}
