//! A batch for several groups, which is built by key and without access to their logs.

use std::collections::BTreeMap;

use crate::{
    batch::{
        Batch, Op,
        groups::write::{GroupOps, encoded_len},
        lists::EntryList,
    },
    entry::Entry,
};

/// Changes to any number of groups, which a [`GroupWriter`](crate::GroupWriter) applies atomically.
///
/// Each group's changes apply in the order in which they were added. They are validated only when
/// the batch is written, so any thread can build it.
///
/// ```
/// use hardlog::{Entry, GroupBatch, HardState};
///
/// let mut batch = GroupBatch::new();
/// batch.replace_tail(7, [Entry::new(41, 3, "set x 1")]);
/// batch.group(7).save_hard_state(HardState { term: 3, vote: Some(1), commit: 40 });
///
/// let mut other = GroupBatch::new();
/// other.group(8).trim_prefix(100);
/// if batch.size() + other.size() <= 1 << 20 {
///     batch.merge(other);
/// }
/// ```
#[derive(Clone, Debug, Default)]
pub struct GroupBatch {
    /// In the order in which the groups were added.
    batches: Vec<(u64, Batch)>,
    /// The position of each key. It stays empty for as long as the keys ascend.
    positions: BTreeMap<u64, usize>,
}

impl GroupBatch {
    /// Creates an empty batch.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns whether the batch contains no changes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.parts().next().is_none()
    }

    /// Returns the changes to the group `key`, so that more can be added.
    #[inline]
    pub fn group(&mut self, key: u64) -> &mut Batch {
        let last_key = self.batches.last().map(|(key, _)| *key);
        let at = if last_key == Some(key) {
            self.batches.len() - 1
        } else if last_key < Some(key) && self.positions.is_empty() {
            self.batches.len()
        } else {
            self.position_of(key)
        };
        if at == self.batches.len() {
            self.batches.push((key, Batch::new()));
        }
        &mut self.batches[at].1
    }

    /// Finds a key that may not be the highest one, or else assigns the next position to it.
    fn position_of(&mut self, key: u64) -> usize {
        if self.positions.is_empty() {
            if let Ok(at) = self.batches.binary_search_by_key(&key, |(key, _)| *key) {
                return at;
            }
            self.positions = self.batches.iter().map(|(key, _)| *key).zip(0..).collect();
        }
        *self.positions.entry(key).or_insert(self.batches.len())
    }

    /// Appends entries to the group `key`, in place of any that it has from the first one's index
    /// on. The log then ends with `entries`, as the Ready of a Raft library requires. Without
    /// entries, this does nothing.
    ///
    /// Writing the batch fails if this would replace a committed or trimmed entry, or leave an
    /// index gap.
    ///
    /// Unlike [`Log::reconcile`](crate::Log::reconcile), this also drops entries that match. Do not
    /// pass it an AppendEntries request as it arrived, because a delayed one would shorten the log.
    pub fn replace_tail(
        &mut self,
        key: u64,
        entries: impl IntoIterator<Item = Entry>,
    ) -> &mut Self {
        let entries = EntryList::owned(entries.into_iter());
        if let Some(first) = entries.first() {
            self.group(key).trim_tail(first.id.index).push(Op::Entries(entries));
        }
        self
    }

    /// Adds the changes of `other`. In each group, they follow those of this batch.
    pub fn merge(&mut self, other: Self) -> &mut Self {
        for (key, batch) in other.batches {
            self.group(key).ops.extend(batch.ops);
        }
        self
    }

    /// The most bytes that the batch takes before compression and encryption, or 0 if it is empty.
    /// A batch whose size is at most [`GroupWriter::batch_max`](crate::GroupWriter::batch_max) is
    /// within that limit. Merging two batches never gives more than the sum of their sizes.
    ///
    /// The call visits every entry of the batch.
    #[must_use]
    pub fn size(&self) -> u64 {
        let parts = self.parts().map(|(_, batch)| GroupOps {
            number: 0,
            created: None,
            ops: &batch.ops,
            is_destroyed: false,
        });
        let parts: Vec<_> = parts.collect();
        if parts.is_empty() { 0 } else { encoded_len(&parts) }
    }

    /// An upper bound for the number of [`Self::parts`].
    pub(super) fn group_count(&self) -> usize {
        self.batches.len()
    }

    /// The groups that have changes, in ascending order of their keys.
    pub(super) fn parts(&self) -> impl Iterator<Item = (u64, &Batch)> {
        let ascending = if self.positions.is_empty() { &self.batches[..] } else { &[] };
        let all = ascending.iter().chain(self.positions.values().map(|&at| &self.batches[at]));
        all.map(|(key, batch)| (*key, batch)).filter(|(_, batch)| !batch.is_empty())
    }
}
