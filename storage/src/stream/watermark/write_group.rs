//! Collects the entries that members bring to a commit group, for the leader to write.
//!
//! The entries of one appender form a *write group*, which becomes one batch. That saves a batch
//! header, a turn under the writer lock and a new version of the log for every entry.
//!
//! In return, a member that leads may have to wait for a rotation on behalf of an appender.

use std::sync::Arc;

use crate::{
    envelope::Content,
    error::{Error, Result},
};

/// The destination of a write group. Any leader may call it, on its own thread.
pub(crate) trait EntryWriter: Send + Sync + 'static {
    /// The bytes that `entry` takes in a batch.
    fn len_of(&self, entry: &Content) -> u64;

    /// The bytes of entries that fit in one batch.
    fn len_max(&self) -> u64;

    /// Assigns consecutive indexes to `entries`, and writes them as one batch without syncing.
    fn write(&self, entries: Vec<Content>) -> Result<WrittenEntries>;
}

/// Consecutive entries that were written in the batch `seq`.
#[derive(Clone, Copy)]
pub(crate) struct WrittenEntries {
    pub(crate) seq: u64,
    pub(crate) first_index: u64,
}

/// The write groups of one sync, in the order of their first entries.
#[derive(Default)]
pub(super) struct WriteGroups(Vec<WriteGroup>);

struct WriteGroup {
    writer: Arc<dyn EntryWriter>,
    entries: Vec<Content>,
    len: u64,
}

/// The position of an entry in [`WriteGroups`].
#[derive(Clone, Copy)]
pub(super) struct QueuePosition {
    group: usize,
    entry: usize,
}

/// The result of each write group. The list is incomplete if the leader panicked.
pub(super) type WriteResults = Vec<Result<WrittenEntries, Arc<Error>>>;

impl WriteGroups {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// Adds an entry to the last write group of `writer`, or to a new one if it does not fit.
    pub(super) fn add(&mut self, writer: &Arc<impl EntryWriter>, entry: Content) -> QueuePosition {
        let len = writer.len_of(&entry);
        let is_same = |group: &WriteGroup| std::ptr::addr_eq(&*group.writer, &**writer);
        let last = self.0.iter().rposition(is_same);
        let at = last.filter(|&at| self.0[at].len + len <= writer.len_max()).unwrap_or_else(|| {
            let writer = Arc::clone(writer) as _;
            self.0.push(WriteGroup { writer, entries: Vec::new(), len: 0 });
            self.0.len() - 1
        });
        let group = &mut self.0[at];
        group.len += len;
        group.entries.push(entry);
        QueuePosition { group: at, entry: group.entries.len() - 1 }
    }

    /// Writes and removes all write groups. One that fails does not affect the others.
    pub(super) fn write(&mut self, results: &mut WriteResults) {
        for WriteGroup { writer, entries, .. } in self.0.drain(..) {
            results.push(writer.write(entries).map_err(Arc::new));
        }
    }
}

impl QueuePosition {
    /// The result for the entry at this position and the rest of its write group.
    pub(super) fn result_in(self, results: &WriteResults) -> Result<WrittenEntries, Arc<Error>> {
        let panicked = || Error::Poisoned { why: "the writing thread panicked".to_owned() };
        let group = results.get(self.group).ok_or_else(panicked)?.clone()?;
        Ok(WrittenEntries { first_index: group.first_index + self.entry as u64, ..group })
    }
}
