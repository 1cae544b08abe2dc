//! A region in memory, and the reads of its key-values.
//!
//! The log's record of the group has the region's entries, its head and the lock of its writers. Only a
//! region with a companion, or with another key than its id, has an attachment beside that.
//!
//! INVARIANT: a reader waits for the disk only in `pending`, and never for the application. Only the
//! holder of the group's lock changes the attachment, briefly.

use std::{
    borrow::Cow,
    cmp::Ordering,
    ops::{Bound, RangeBounds},
    sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard},
    thread,
};

use hardlog::internal::{Group, GroupState};
use hardlog_adapter_core::key_values::{Header, Map, Record, Records, join_head};

use crate::companion::Companion;

/// A scan of at most this many puts copies them. A longer one shares the map, so the next write has to
/// copy that if the scan is still running.
const COPIED_PUTS_MAX: usize = 64;

/// A region and its group. It is *absent* while its head is empty, which is before its first write
/// and after `Command::Clean`.
#[derive(Clone)]
pub(crate) struct Region {
    pub(crate) id: u64,
    pub(crate) group: Group,
}

/// The attachment of a region's group.
struct Attachment {
    id: u64,
    companion: RwLock<Option<Companion>>,
}

/// The attachment of a companion's group.
pub(crate) struct NoRegion;

/// The key-values in a range, as of one moment.
pub(crate) struct Scan<'a> {
    range: (Bound<&'a [u8]>, Bound<&'a [u8]>),
    head: Vec<u8>,
    map: Arc<Map>,
}

impl Region {
    /// Returns `None` for the group of a companion.
    pub(crate) fn of(group: Group) -> Option<Self> {
        let id = match group.attachment().get() {
            Some(attachment) => attachment.downcast_ref::<Attachment>()?.id,
            None => group.key(),
        };
        Some(Self { id, group })
    }

    /// Returns `None` if the region has no attachment, and so no companion.
    pub(crate) fn companion(&self) -> Option<RwLockReadGuard<'_, Option<Companion>>> {
        let attachment: &Attachment = self.group.attachment().get()?.downcast_ref()?;
        Some(attachment.companion.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Gives the region an attachment if it has none. The caller holds the group's lock.
    pub(crate) fn companion_mut(&self) -> RwLockWriteGuard<'_, Option<Companion>> {
        let new = || Box::new(Attachment { id: self.id, companion: RwLock::default() }) as _;
        let attachment = self.group.attachment().get_or_init(new).downcast_ref::<Attachment>();
        let companion = &attachment.expect("a region is no companion").companion;
        companion.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a property of the companion, if there is one.
    pub(crate) fn with_companion<T>(&self, get: impl FnOnce(&Companion) -> T) -> Option<T> {
        self.companion()?.as_ref().map(get)
    }

    pub(crate) fn exists(&self) -> bool {
        !head_of(&self.group.state()).is_empty()
    }

    /// Whether the region exists, but has neither entries nor keys.
    pub(crate) fn is_empty(&self) -> bool {
        self.group.state().indexes().is_empty()
            && self.read(|head, map| {
                let has_puts = records_of(head).any(|record| record.value.is_some());
                !head.is_empty() && !has_puts && map.is_none_or(|map| map.is_empty())
            })
    }

    /// Calls `read` with the head and the puts of the companion, as of one moment. A key of the head
    /// overrides the same one there.
    fn read<T>(&self, read: impl FnOnce(&[u8], Option<&Arc<Map>>) -> T) -> T {
        loop {
            let guard = self.companion();
            let state = self.group.state();
            let companion = guard.as_ref().and_then(|guard| guard.as_ref());
            // The log shows a batch in the companion first, then in the region, and the writer updates
            // the map last. No I/O lies between these steps, unlike before it gets the lock again.
            let is_current = match companion {
                Some(it) => it.seq == it.group.seq() || self.group.try_lock().is_some(),
                None => guard.is_some() || self.group.attachment().get().is_none(),
            };
            if is_current {
                return read(&head_of(&state), companion.map(|it| &it.map));
            }
            drop((state, guard));
            thread::yield_now();
        }
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.read(|head, map| {
            let in_head = records_of(head).find(|record| record.key == key);
            in_head.or_else(|| Some(map?.get(key)?.record()))?.value.map(<[u8]>::to_vec)
        })
    }

    /// Returns the key-values from `start` up to but excluding `end`, which must not precede that.
    pub(crate) fn scan<'a>(&self, start: Option<&'a [u8]>, end: Option<&'a [u8]>) -> Scan<'a> {
        let start = start.map_or(Bound::Unbounded, Bound::Included);
        let range = (start, end.map_or(Bound::Unbounded, Bound::Excluded));
        self.read(|head, map| {
            let map = map.map(|map| {
                let puts = map.range::<[u8], _>(range);
                let is_long = puts.clone().nth(COPIED_PUTS_MAX).is_some();
                if is_long { Arc::clone(map) } else { Arc::new(puts.cloned().collect()) }
            });
            Scan { range, head: head.to_vec(), map: map.unwrap_or_default() }
        })
    }
}

impl Scan<'_> {
    /// Calls `each` for the key-values, until it returns false.
    pub(crate) fn visit(&self, is_reverse: bool, each: &mut dyn FnMut(&[u8], &[u8]) -> bool) {
        let is_inside = |it: &Record<'_>| RangeBounds::<[u8]>::contains(&self.range, it.key);
        let newer: Vec<_> = records_of(&self.head).filter(is_inside).collect();
        let older = self.map.range::<[u8], _>(self.range).map(|put| put.record());
        if is_reverse {
            merge(newer.into_iter().rev(), older.rev(), Ordering::Greater, each);
        } else {
            merge(newer.into_iter(), older, Ordering::Less, each);
        }
    }
}

/// The encoded head of a group.
pub(crate) fn head_of<'a>(state: &'a GroupState<'_>) -> Cow<'a, [u8]> {
    join_head(|slot| state.meta(slot))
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
        older.next_if(|other| other.key == record.key);
        if !visit(record) {
            return;
        }
    }
    older.all(visit);
}
