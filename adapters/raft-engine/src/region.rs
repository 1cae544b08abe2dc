//! A region in memory: what readers see of it, and the lock that orders its writers.
//!
//! INVARIANT: a reader waits for the disk only if its result may depend on a synced batch that is
//! not durable yet (see `pending`), and never for the application. Only the holder of the writer lock
//! changes the view, briefly, and no lock is held while a scan calls back.

use std::{
    cmp::Ordering,
    ops::{Bound, Range},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard,
        TryLockError,
        atomic::{self, AtomicU64},
    },
    thread,
};

use hardlog::{Log, LogReader};
use hardlog_adapter_core::key_values::{Header, Map, Record, Records};
use smallvec::SmallVec;

use crate::{
    Result,
    companion::Companion,
    pending::{Pending, Syncs},
};

/// A scan of at most this many puts copies them. A longer one shares the map, so the next write has to
/// copy that if the scan is still running.
const COPIED_PUTS_MAX: usize = 64;

/// An encoded head. The usual one is part of its region, which saves each write a cache miss.
pub(crate) type Head = SmallVec<u8, 64>;

/// A region and its group. It may be absent, which is the state before its first write and after
/// `Command::Clean`.
pub(crate) struct Region {
    pub(crate) id: u64,
    /// The key of the group. It is `id` unless another group already had that key.
    pub(crate) key: u64,
    pub(crate) reader: LogReader,
    view: RwLock<View>,
    /// The first entry of a synced batch that the log may show although the view does not yet, or
    /// `u64::MAX`.
    appending_from: AtomicU64,
    /// Held from the planning of a write until the view shows it.
    pub(crate) writer: Mutex<WriterState>,
}

/// The contents of a region as of its last write.
#[derive(Default)]
pub(crate) struct View {
    /// The indexes of the entries.
    pub(crate) indexes: Range<u64>,
    /// An estimate of the entries' bytes, or `None` if they were not measured since the open.
    pub(crate) entries_len: Option<u64>,
    /// The encoded head. It is empty if the region is absent.
    pub(crate) head: Head,
    /// The visible puts of the companion, if the head links to one. They have other keys than the head.
    pub(crate) map: Option<Arc<Map>>,
    pub(crate) pending: Option<Pending>,
}

/// The part of a region that only writers use.
pub(crate) struct WriterState {
    pub(crate) companion: Option<Box<Companion>>,
    /// `None` once the group is released for removal. A writer must then look the region up again.
    pub(crate) log: Option<Log>,
}

/// The keys that a scan visits.
#[derive(Clone, Copy)]
pub(crate) struct Scan<'a> {
    pub(crate) start: Option<&'a [u8]>,
    pub(crate) end: Option<&'a [u8]>,
    pub(crate) is_reverse: bool,
}

impl Region {
    /// A region with the entries that its group has, and with this head.
    pub(crate) fn new(id: u64, key: u64, log: Log, head: &[u8]) -> Self {
        let reader = log.reader();
        let indexes = reader.first_log_index()..reader.next_log_index();
        let entries_len = indexes.is_empty().then_some(0);
        let view = RwLock::new(View { indexes, entries_len, head: head.into(), ..View::default() });
        let writer = Mutex::new(WriterState { companion: None, log: Some(log) });
        Self { id, key, reader, view, appending_from: AtomicU64::new(u64::MAX), writer }
    }

    pub(crate) fn view(&self) -> RwLockReadGuard<'_, View> {
        self.view.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn view_mut(&self) -> RwLockWriteGuard<'_, View> {
        self.view.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, WriterState> {
        self.writer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the region's own group or its companion stores nothing.
    pub(crate) fn has_unused_group(&self, state: &WriterState) -> bool {
        !self.view().exists() || state.companion.as_ref().is_some_and(|it| it.is_unused())
    }

    /// Waits until the view shows that a concurrent write has removed some of these entries. The log
    /// shows that a moment earlier, and a reader that has seen it must not get the older range.
    pub(crate) fn await_removal(&self, indexes: Range<u64>) {
        let covers = |all: &Range<u64>| all.start <= indexes.start && indexes.end <= all.end;
        // Waiting for the lock could mean waiting for the disk, during the next write.
        while covers(&self.view().indexes)
            && !covers(&(self.reader.first_log_index()..self.reader.next_log_index()))
            && matches!(self.writer.try_lock(), Err(TryLockError::WouldBlock))
        {
            thread::yield_now();
        }
    }

    /// Sets [`Self::appending_from`]. The caller holds the writer lock.
    pub(crate) fn announce_append(&self, first_index: u64) {
        self.appending_from.store(first_index, atomic::Ordering::Release);
    }

    /// Waits until entries before `end` that were just read from the log may be returned.
    pub(crate) fn await_entries(&self, end: u64, syncs: &Syncs) -> Result<()> {
        if self.appending_from.load(atomic::Ordering::Acquire) < end {
            drop(self.lock());
        }
        let pending = self.view().pending;
        syncs.wait(pending.filter(|pending| pending.first_index < end))
    }

    /// Waits until the absence of entries that were just looked for may be returned.
    pub(crate) fn await_absence(&self, syncs: &Syncs) -> Result<()> {
        let pending = self.view().pending;
        syncs.wait(pending)
    }

    /// Returns the value of a key, and the batches that it depends on.
    pub(crate) fn get(&self, key: &[u8]) -> (Option<Vec<u8>>, Option<Pending>) {
        let view = self.view();
        let in_head = records_of(&view.head).find(|record| record.key == key);
        let record = in_head.or_else(|| Some(view.map.as_ref()?.get(key)?.record()));
        (record.and_then(|record| record.value).map(<[u8]>::to_vec), view.pending)
    }

    /// Calls `each` for the key-values as of one moment, until it returns false.
    pub(crate) fn scan(
        &self,
        scan: Scan<'_>,
        syncs: &Syncs,
        each: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<()> {
        if scan.start.zip(scan.end).is_some_and(|(start, end)| start >= end) {
            return Ok(());
        }
        let start = scan.start.map_or(Bound::Unbounded, Bound::Included);
        let end = scan.end.map_or(Bound::Unbounded, Bound::Excluded);
        let view = self.view();
        let head = view.head.clone();
        let map = view.map.as_ref().map(|map| {
            let puts = map.range::<[u8], _>((start, end));
            let is_long = puts.clone().nth(COPIED_PUTS_MAX).is_some();
            if is_long { Arc::clone(map) } else { Arc::new(puts.cloned().collect()) }
        });
        let pending = view.pending;
        drop(view);
        syncs.wait(pending)?;
        let is_inside = |record: &Record<'_>| {
            scan.start.is_none_or(|start| record.key >= start)
                && scan.end.is_none_or(|end| record.key < end)
        };
        let newer: Vec<_> = records_of(&head).filter(is_inside).collect();
        let older = map.iter().flat_map(|map| map.range::<[u8], _>((start, end)));
        let older = older.map(|put| put.record());
        if scan.is_reverse {
            merge(newer.into_iter().rev(), older.rev(), Ordering::Greater, each);
        } else {
            merge(newer.into_iter(), older, Ordering::Less, each);
        }
        Ok(())
    }
}

impl View {
    pub(crate) fn exists(&self) -> bool {
        !self.head.is_empty()
    }

    /// Whether the region exists, but has neither entries nor keys.
    pub(crate) fn is_empty(&self) -> bool {
        self.exists()
            && self.indexes.is_empty()
            && self.map.as_ref().is_none_or(|map| map.is_empty())
            && records_of(&self.head).all(|record| record.value.is_none())
    }
}

/// The records of a head that was validated at the open, or built since.
pub(crate) fn records_of(head: &[u8]) -> Records<'_> {
    Header::split(head).map(|(_, records)| records).unwrap_or_default()
}

/// Visits the puts of two sequences, in each of which a key compares as `order` to the next.
fn merge<'a>(
    newer: impl Iterator<Item = Record<'a>>,
    older: impl Iterator<Item = Record<'a>>,
    order: Ordering,
    each: &mut dyn FnMut(&[u8], &[u8]) -> bool,
) {
    let mut visit = |record: Record<'_>| record.value.is_none_or(|value| each(record.key, value));
    let mut older = older.peekable();
    for record in newer {
        while let Some(earlier) = older.next_if(|other| other.key.cmp(record.key) == order) {
            if !visit(earlier) {
                return;
            }
        }
        if !visit(record) {
            return;
        }
    }
    older.all(visit);
}
