//! Lets an adapter use the log's record of a group in place of a table, a lock and a copy of its own.
//!
//! The lock is the one that a `GroupWriter` takes. The adapter holds it while it decides what to write,
//! and chooses the order in which it takes several.

use std::{
    any::Any,
    borrow::Cow,
    ops::{Deref, Range},
    sync::{Arc, MutexGuard, OnceLock},
};

use smallvec::SmallVec;

use super::Groups;
use crate::{
    batch::{Batch, OneOrMany},
    core::Wait,
    entry::Index,
    envelope::Mode,
    error::Result,
    group::Version,
    log::Ticket,
    read::{
        Entries, LogReader,
        published::{Owner, PublishedLog},
    },
    write::batch::{BatchWrite, group_ops, live_len},
};

/// A group, which stays the same one if its key is removed and added again.
#[derive(Clone, Debug)]
pub struct Group(LogReader);

/// The right to write to a group, or to remove it.
#[derive(Debug)]
pub struct GroupLock<'a> {
    pub(super) log: &'a Arc<PublishedLog>,
    pub(super) owner: MutexGuard<'a, Owner>,
}

/// A group as of one moment. A write has to copy that while this exists.
#[derive(Debug)]
pub struct GroupState<'a> {
    log: &'a Arc<PublishedLog>,
    version: Arc<Version>,
}

/// The operations on several groups, in one list.
#[derive(Debug, Default)]
pub struct PartList {
    /// Neither refills nor acknowledgements of a loss.
    pub ops: Batch,
    /// Each group, and the end of its operations.
    parts: OneOrMany<(Group, usize)>,
}

/// The disk space that a write may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Space {
    /// What is free, or what reclamation can free.
    Free,
    /// What is free now. A pass on a full disk visits all groups, so it is left to the worker.
    FreeNow,
    /// As for [`Groups::write_to_reclaim`].
    Borrowed,
}

impl Group {
    /// Its key.
    #[must_use]
    #[inline]
    pub fn key(&self) -> u64 {
        self.published.key
    }

    /// The sequence number of its last batch. This is no older than what the thread has read of the
    /// group, or of a later group in the same batch.
    #[must_use]
    #[inline]
    pub fn seq(&self) -> u64 {
        self.published.seq()
    }

    /// Its present state.
    #[must_use]
    #[inline]
    pub fn state(&self) -> GroupState<'_> {
        GroupState { log: &self.published, version: self.published.version() }
    }

    /// The adapter's own data about the group.
    #[must_use]
    #[inline]
    pub fn attachment(&self) -> &OnceLock<Box<dyn Any + Send + Sync>> {
        &self.published.attachment
    }

    /// Returns `None` if the group has been removed, or its `Log` is held.
    #[must_use]
    pub fn lock(&self) -> Option<GroupLock<'_>> {
        Some(GroupLock { log: &self.published, owner: self.published.lock_owner().ok()? })
    }

    /// Like [`Self::lock`], but also returns `None` instead of waiting.
    #[must_use]
    pub fn try_lock(&self) -> Option<GroupLock<'_>> {
        Some(GroupLock { log: &self.published, owner: self.published.try_lock_owner()? })
    }

    /// About the bytes that its entries take on disk. This may read index files.
    #[must_use]
    pub fn live_len(&self) -> u64 {
        live_len(&self.published)
    }
}

impl Deref for Group {
    type Target = LogReader;

    #[inline]
    fn deref(&self) -> &LogReader {
        &self.0
    }
}

impl GroupState<'_> {
    /// The indexes of the entries.
    #[must_use]
    #[inline]
    pub fn indexes(&self) -> Range<Index> {
        self.version.state.first..self.version.state.next
    }

    /// Whether an entry is in a sealed segment.
    #[must_use]
    pub fn has_sealed_entries(&self) -> bool {
        self.version.index.oldest().is_some()
    }

    /// See [`LogReader::meta`].
    #[must_use]
    pub fn meta(&self, key: u64) -> Option<Cow<'_, [u8]>> {
        let slot = self.version.state.slots.get(&key)?;
        Some(match self.log.mode {
            Mode::Plain | Mode::Compressed => Cow::Borrowed(&slot.value),
            Mode::Encrypted => Cow::Owned(self.log.slot_value(key, slot)?.into()),
        })
    }

    /// See [`LogReader::entries`].
    #[must_use]
    pub fn entries(self, range: Range<Index>, max_bytes: u64) -> Entries {
        Entries::new(Arc::clone(self.log), self.version, range, max_bytes)
    }
}

impl PartList {
    /// Makes room for more groups and operations.
    pub fn reserve(&mut self, group_count: usize, op_count: usize) {
        self.parts.reserve(group_count);
        self.ops.ops.reserve(op_count);
    }

    /// Assigns the operations since the last call to `group`, which has had none so far.
    pub fn end_part(&mut self, group: &Group) {
        let end = self.ops.ops.len();
        if end > self.parts.last().map_or(0, |(_, end)| *end) {
            group.published.prefetch_version();
            self.parts.push((group.clone(), end));
        }
    }

    /// The first group that has operations.
    #[must_use]
    pub fn first_group(&self) -> Option<&Group> {
        self.parts.first().map(|(group, _)| group)
    }
}

#[doc(hidden)]
impl Groups {
    /// Returns `None` if the key is unknown, or the group is corrupt.
    #[must_use]
    pub fn group(&self, key: u64) -> Option<Group> {
        let published = self.table.find(key).ok()?;
        self.table.check(&published).is_ok().then_some(Group(LogReader { published }))
    }

    /// Calls `each` with the group of each key, unless [`Self::group`] lacks one of them.
    pub fn for_each_group(&self, keys: &[u64], mut each: impl FnMut(Group)) {
        if let Ok(logs) = self.table.find_all(keys.iter().copied(), keys.len()) {
            logs.into_iter().for_each(|published| each(Group(LogReader { published })));
        }
    }

    /// All added groups, in no particular order.
    #[must_use]
    pub fn all(&self) -> Vec<Group> {
        let group = |log| Group(LogReader { published: Arc::clone(log) });
        self.table.by_key().values().map(group).collect()
    }

    /// Like [`Self::write`]. No other thread may write to these groups meanwhile. Their changes become
    /// visible in the order of the lists.
    pub fn write_locked(&self, lists: [&PartList; 2], space: Space) -> Result<Ticket> {
        let wal = self.engine.wal();
        wal.check_process()?;
        let count = lists[0].parts.len() + lists[1].parts.len();
        let (mut logs, mut parts) = (SmallVec::<_, 8>::new(), SmallVec::<_, 2>::new());
        logs.reserve(count);
        parts.reserve(count);
        for list in lists {
            let mut start = 0;
            for (group, end) in &list.parts {
                logs.push(&group.published);
                parts.push(group_ops(&group.published, &list.ops.ops[start..*end]));
                start = *end;
            }
        }
        let write = BatchWrite { logs: &logs, parts: &parts };
        let seq = match space {
            _ if count == 0 => wal.writer().stream.offsets().seq(),
            Space::Free => wal.write_groups(write, Wait::Yes)?,
            Space::FreeNow => wal.write_groups(write, Wait::UnlessFull)?,
            Space::Borrowed => wal.write_to_reclaim(write)?,
        };
        Ok(Ticket::new(wal, seq))
    }
}
