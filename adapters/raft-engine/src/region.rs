//! A region in memory, and the reads of its key-values.
//!
//! The log's record of the group has the region's entries, its head and the lock of its writers. Only a
//! region with a companion, or with another key than its id, has an attachment beside that.
//!
//! INVARIANT: a reader waits for the disk only in `pending`, and never for the application. Only the
//! holder of the group's lock changes the attachment, briefly.

use std::{
    borrow::Cow,
    sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard},
    thread,
};

use hardlog::internal::{Group, GroupState};
use hardlog_adapter_core::key_values::{Header, Records, join_head};

use crate::companion::Companion;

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
            && self.read(|head, companion| {
                let has_puts = records_of(head).any(|record| record.value.is_some());
                !head.is_empty() && !has_puts && companion.is_none_or(|it| it.map.is_empty())
            })
    }

    /// Calls `read` with the head and the companion, as of one moment. A key of the head
    /// overrides the same one there.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&[u8], Option<&Companion>) -> T) -> T {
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
                return read(&head_of(&state), companion);
            }
            drop((state, guard));
            thread::yield_now();
        }
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.read(|head, companion| {
            let in_head = records_of(head).find(|record| record.key == key);
            in_head.or_else(|| Some(companion?.map.get(key)?.record()))?.value.map(<[u8]>::to_vec)
        })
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
