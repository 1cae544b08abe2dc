//! Writes batches that are addressed by key, from any thread.
//!
//! A write locks each of its groups, and then takes the path of `Groups::write`.

use std::{borrow::Cow, fmt, sync::Arc};

use super::{batch::GroupBatch, table::GroupTable, write_parts, write_usual};
use crate::{
    batch::Op,
    error::Result,
    log::{Syncer, Ticket},
    read::{LogReader, published::PublishedLog},
};

/// Writes to the groups of a directory by key, from any number of threads.
///
/// Get one from [`Groups::writer`](crate::Groups::writer), and clone it or share it by reference.
///
/// ```
/// # let dir = tempfile::tempdir().unwrap();
/// # let path = dir.path().join("store");
/// use hardlog::{Entry, GroupBatch, Groups, Options, Result};
///
/// let groups = Groups::create(&path, Options::new())?;
/// drop(groups.add_all(0..8)?); // the writer cannot use a group whose `Log` you hold
/// let threads: Vec<_> = (0..4)
///     .map(|thread| {
///         let writer = groups.writer();
///         std::thread::spawn(move || -> Result<()> {
///             let mut batch = GroupBatch::new();
///             batch.replace_tail(thread, [Entry::new(1, 1, "set x 1")]);
///             batch.replace_tail(thread + 4, [Entry::new(1, 1, "set y 2")]);
///             let ticket = writer.write(&batch)?; // both groups or neither
///             writer.syncer().wait(ticket) // the threads share syncs
///         })
///     })
///     .collect();
/// for thread in threads {
///     thread.join().expect("no panic")?;
/// }
/// assert_eq!(groups.writer().reader(7)?.at(1)?.payload, "set y 2");
/// groups.close()?;
/// # Ok::<(), hardlog::Error>(())
/// ```
///
/// # Sharing groups
///
/// Threads encode their batches in parallel, unless the batches have a group in common. They then
/// take turns, in no particular order.
///
/// A writer and a [`Log`](crate::Log) can serve different groups at once, or the same group one
/// after the other. [`Groups::get`](crate::Groups::get) waits for a running write to its group, and
/// later writes to that group fail until the `Log` is dropped. The default log has no key, so a
/// writer cannot reach it.
///
/// Like a `Log`, a writer keeps the directory locked until it is dropped.
///
/// # Coming from raft-engine
///
/// `Groups` and this type take the place of raft-engine's `Engine`, and [`GroupBatch`] that of
/// `LogBatch`. A region id becomes a group's key. To keep raft-engine's API instead, use the crate
/// `hardlog-raft-engine`. Below, `reader` is `writer.reader(key)?`.
///
/// - `Engine::open`: `Groups::create` once, then `Groups::open`. An open does not create a missing
///   directory. Check each group's `data_loss` afterwards.
/// - The first write to a region: `groups.add`, `groups.add_all`. A separate call, which syncs.
///   Drop the `Log`s that it returns. `groups.add_unsynced` does not sync, and returns none.
/// - `add_entries`: `batch.replace_tail(key, entries)`. You encode each payload, and pass its index
///   and term beside it. Use term 0 if you have none. Terms must not decrease, and committed
///   entries cannot be replaced. A new group starts at index 1. To start later or to continue after
///   a snapshot, put `reset` before the entries.
/// - `put_message` of a hard state: `batch.group(key).save_hard_state`. The write fails if the term
///   or the commit index decreases, if the vote changes within a term, or if the commit index is
///   past the last entry. Put it after the entries that it commits.
/// - `put`, `put_message`: `batch.group(key).save_meta`. A group has at most 16 slots of 4 KiB,
///   with `u64` keys.
/// - `Command::Compact`, `compact_to`: `batch.group(key).trim_prefix`. The write fails if the index
///   is before the group's first one. An index past the end makes the log continue there.
/// - `Command::Clean`: `groups.remove`, `groups.remove_all`. A separate call, which syncs; make it
///   after the batch that records the group's end. `reset` drops only the entries.
/// - `merge`, `approximate_size`, `is_empty`: `batch.merge`, `batch.size`, `batch.is_empty`. `size`
///   must not exceed `writer.batch_max()`, which is 32 MiB by default.
/// - `write(&mut batch, false)`: `writer.write(&batch)`. The batch is not emptied. A write waits
///   for a sync once too much is unsynced.
/// - `write(&mut batch, true)`: `writer.syncer().wait(writer.write(&batch)?)`. Readers see the
///   batch before it is durable.
/// - `sync`: `writer.syncer().sync()`.
/// - `get_entry`, `fetch_entries_to`: `reader.at`, `reader.entries`. A missing entry is the error
///   `Trimmed` or `BeyondEnd`.
/// - `first_index`, `last_index`: `reader.first_log_index`, `reader.last_log_index`. The first
///   index of an empty log is that of its next entry.
/// - `get`, `get_message`: `reader.meta`, `reader.hard_state`.
/// - `raft_groups`, `is_empty`: `groups.list`.
/// - `purge_expired_files`: no call is needed. The log reclaims space in the background. To find
///   the groups that should be trimmed, look for the lowest `oldest` in `groups.list()`.
/// - `get_used_size`: `groups.disk_usage`. It includes snapshots, preallocated files and the
///   reserve for a full disk.
/// - `FileSystem`: `fs::Fs`, with `Groups::open_on`. Encryption needs no file system of your own.
/// - `consistency_check`, `dump`, `unsafe_repair`: `wal-tool` `verify`, `dump`, `repair`. A repair
///   runs no scripts.
///
/// These have no counterpart:
///
/// - **A general key-value store.** There is no `delete`, and no `scan_messages` over a range of
///   keys. An emptied slot still counts as one of the 16, and `reader.metas` lists them all. Keep
///   larger or more numerous records in your state machine's store.
/// - **Records outside any group in a `GroupBatch`.** Add a group for the store's own records, for
///   example with the key 0.
/// - **A second directory (`spill-dir`), event listeners, and `file_span`.**
#[derive(Clone)]
pub struct GroupWriter {
    pub(super) table: Arc<GroupTable>,
}

impl GroupWriter {
    /// Writes a batch atomically, also across a crash. It is visible immediately and durable after
    /// a sync. The call may block on a sync or a rotation. An empty batch writes nothing.
    ///
    /// # Errors
    /// `Group` if a key is unknown or the group's [`Log`](crate::Log) is held elsewhere, and
    /// `Corrupt` if a group is corrupt; nothing was written. Otherwise as
    /// [`Log::write`](crate::Log::write), for the changes of any group.
    pub fn write(&self, batch: &GroupBatch) -> Result<Ticket> {
        let table = &*self.table;
        table.engine.wal().check_process()?;
        let logs = table.find_all(batch.parts().map(|(key, _)| key), batch.group_count())?;
        debug_assert!(logs.is_sorted_by(|a, b| a.key < b.key), "another order could deadlock");
        let mut locked = Vec::with_capacity(logs.len());
        for (log, (_, batch)) in logs.iter().zip(batch.parts()) {
            locked.push((log.lock_owner()?, without_empty_truncations(&batch.ops, log)));
        }
        let changes = logs.iter().zip(&locked).map(|(log, (_, ops))| (log, &**ops));
        write_parts(table.engine.wal(), changes, write_usual)
    }

    /// Returns a reader of the group `key`, even if its [`Log`](crate::Log) is held elsewhere. Only
    /// the first use of a group after an open can wait for the disk.
    ///
    /// The reader stays with this group if the key is later removed and added again.
    ///
    /// # Errors
    /// `Group` if the key is unknown; `Corrupt` if the group is corrupt.
    pub fn reader(&self, key: u64) -> Result<LogReader> {
        let published = self.table.find(key)?;
        self.table.check(&published)?;
        Ok(LogReader { published })
    }

    /// A handle with which any thread can wait for durability.
    #[must_use]
    pub fn syncer(&self) -> Syncer {
        Syncer { wal: Arc::clone(self.table.engine.wal()) }
    }

    /// The limit for [`GroupBatch::size`]; see [`Log::batch_max`](crate::Log::batch_max).
    #[must_use]
    pub fn batch_max(&self) -> u64 {
        self.table.engine.wal().options.batch_max
    }
}

impl fmt::Debug for GroupWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("GroupWriter").field(&self.table.engine).finish()
    }
}

/// Borrows the `ops` for `log`, and omits the truncations that remove
/// nothing. Most calls of [`GroupBatch::replace_tail`] thus cost no more than an append.
///
/// After an invalid operation, `next` may be wrong. That operation then fails the whole batch.
fn without_empty_truncations<'a>(ops: &'a [Op<'a>], log: &PublishedLog) -> Cow<'a, [Op<'a>]> {
    let truncates = |ops: &[Op<'_>]| ops.iter().any(|op| matches!(op, Op::TruncateFrom(_)));
    if !truncates(ops) {
        return Cow::Borrowed(ops);
    }
    let mut next = log.newest().state.next;
    // The usual Ready starts with its only truncation, and so needs no copy.
    let ops = match ops {
        [Op::TruncateFrom(from), rest @ ..] if *from == next => rest,
        _ => ops,
    };
    if !truncates(ops) {
        return Cow::Borrowed(ops);
    }
    let mut kept = Vec::with_capacity(ops.len());
    for op in ops {
        match op {
            Op::TruncateFrom(from) if *from == next => continue,
            Op::TruncateFrom(index) | Op::Reset { first: index, .. } => next = *index,
            Op::TrimBefore { first, .. } => next = next.max(*first),
            Op::Entries(entries) => {
                next = next.wrapping_add(entries.len() as u64);
                kept.push(Op::Entries(entries[..].into()));
                continue;
            }
            Op::Stored(stored) => next = next.wrapping_add(stored.entries().len() as u64),
            Op::HardState(_)
            | Op::Meta { .. }
            | Op::SnapshotMark(_)
            | Op::Refill(_)
            | Op::StoredRefill(_)
            | Op::AcknowledgeLoss => {}
        }
        kept.push(op.clone());
    }
    Cow::Owned(kept)
}
