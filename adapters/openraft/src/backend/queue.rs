//! The entries that `append` has accepted, and that a worker has yet to write.
//!
//! INVARIANT: they continue the log, and leave the queue only once the log has them. Nothing else
//! changes the log's end before that. While the queue is locked, it and the log are one history.

use std::{fmt, io, ops::Range};

use hardlog::{Entry, EntryId, Index};

/// Receives the result of an append's sync.
pub(super) type Callback = Box<dyn FnOnce(io::Result<()>) + Send>;

#[derive(Default)]
pub(super) struct AppendQueue {
    entries: Vec<Entry>,
    payload_len: u64,
    /// The callers whose sync has not been requested, in order. Their entries may be written already.
    pub(super) callbacks: Vec<Callback>,
    /// Whether a job will flush the queue, and has not looked at it yet.
    pub(super) is_scheduled: bool,
}

impl AppendQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.callbacks.is_empty()
    }

    pub(super) fn payload_len(&self) -> u64 {
        self.payload_len
    }

    pub(super) fn first_index(&self) -> Option<Index> {
        self.entries.first().map(Entry::index)
    }

    pub(super) fn last_id(&self) -> Option<EntryId> {
        self.entries.last().map(|entry| entry.id)
    }

    /// The queued entries in `range`.
    pub(super) fn entries(&self, range: Range<Index>) -> &[Entry] {
        let end = self.count_before(range.end);
        &self.entries[self.count_before(range.start).min(end)..end]
    }

    pub(super) fn push(&mut self, entries: Vec<Entry>, done: Callback) {
        self.payload_len += payload_len(&entries);
        self.entries.extend(entries);
        self.callbacks.push(done);
    }

    /// Removes the entries before `next`, which the log now has.
    pub(super) fn remove_written(&mut self, next: Index) {
        // A new vector keeps an idle group from holding the capacity of its largest append.
        self.entries = self.entries[self.count_before(next)..].to_vec();
        self.payload_len = payload_len(&self.entries);
    }

    fn count_before(&self, index: Index) -> usize {
        self.entries.partition_point(|entry| entry.index() < index)
    }
}

pub(super) fn payload_len(entries: &[Entry]) -> u64 {
    entries.iter().map(|entry| entry.payload.len() as u64).sum()
}

impl fmt::Debug for AppendQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AppendQueue").field("last_id", &self.last_id()).finish_non_exhaustive()
    }
}
