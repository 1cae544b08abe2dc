//! The methods of [`Log`] that change it and make the changes durable.
//!
//! `Log` and [`Batch`] use the same name for the same change. Only `append` and `trim_prefix` accept
//! more here than in a batch, and both say so.

use std::sync::Arc;

use bytes::Bytes;

use super::{Appender, Log, Syncer, Ticket, damage::prepare_ops};
use crate::{
    batch::{Batch, Class, Op, slot_value::SlotValue, split_to_fit},
    core::Wait,
    entry::{Entry, EntryId, Index, Term},
    error::Result,
    hard_state::HardState,
    write::batch::{BatchWrite, group_ops},
};

/// # Writing
///
/// A write is visible when the call returns, and durable after a [sync](#durability).
impl Log {
    /// Records a vote for `candidate` in `term`. Sync before sending the vote.
    ///
    /// # Errors
    /// `HardState` if the term is stale or has a different vote; `Full`, `Io`, `Poisoned`.
    pub fn save_vote(&mut self, term: Term, candidate: u64) -> Result<Ticket> {
        self.save_hard_state(self.hard_state().with_vote(term, candidate))
    }

    /// Records `term`, clearing the vote if the term is new. Sync before replying in that term.
    ///
    /// # Errors
    /// `HardState` if the term is stale; `Full`, `Io`, `Poisoned`.
    pub fn save_term(&mut self, term: Term) -> Result<Ticket> {
        self.save_hard_state(self.hard_state().with_term(term))
    }

    /// Records the commit index. This needs no sync, because a leader sends the index again.
    ///
    /// # Errors
    /// `HardState` if it would decrease or is after the last entry; `Full`, `Io`, `Poisoned`.
    pub fn save_commit(&mut self, commit: Index) -> Result<Ticket> {
        self.save_hard_state(HardState { commit, ..self.hard_state() })
    }

    /// Replaces term, vote and commit.
    ///
    /// # Errors
    /// `HardState` if Raft's rules forbid the change; `Full`, `Io`, `Poisoned`.
    pub fn save_hard_state(&mut self, hard_state: HardState) -> Result<Ticket> {
        self.put(&[Op::HardState(hard_state)])
    }

    /// Appends entries. If they exceed [`Log::batch_max`], they are split into several batches, and
    /// a crash or an error can keep only the earlier ones. [`Batch::append`] is always atomic, and
    /// fails in that case.
    ///
    /// # Errors
    /// `TooLarge` if one entry exceeds the limit (nothing was written); `Invalid`, `Full`, `Io`,
    /// `Poisoned`. If a later batch fails, [`Log::next_log_index`] shows how much was written.
    pub fn append(&mut self, entries: &[Entry]) -> Result<Ticket> {
        let mut ticket = None;
        for part in split_to_fit(entries, self.batch_max())? {
            ticket = Some(self.put(&[Op::Entries(part.into())])?);
        }
        Ok(ticket.unwrap_or_else(|| self.written()))
    }

    /// Appends a leader's commands at the next indexes.
    ///
    /// ```
    /// # let dir = tempfile::tempdir().unwrap();
    /// # let mut log = hardlog::Log::create(dir.path().join("n1"), hardlog::Options::new())?;
    /// log.append_commands(3, ["set x 1", "set y 2"])?;
    /// assert_eq!(log.last_id(), Some(hardlog::EntryId::new(2, 3)));
    /// # Ok::<(), hardlog::Error>(())
    /// ```
    ///
    /// # Errors
    /// As [`Log::append`].
    pub fn append_commands<C: Into<Bytes>>(
        &mut self,
        term: Term,
        commands: impl IntoIterator<Item = C>,
    ) -> Result<Ticket> {
        let next = self.next_log_index();
        // `Index::MAX` is not a valid index, so the append fails if the indexes wrap around.
        let id = |at: usize| EntryId::new(next.wrapping_add(at as u64), term);
        let commands = commands.into_iter().enumerate();
        let entries = commands.map(|(at, command)| Entry::with_id(id(at), command));
        self.append(&entries.collect::<Vec<_>>())
    }

    /// Builds the batch that a follower writes for an AppendEntries request. It keeps matching
    /// entries, truncates from the first conflict, and appends the rest, all atomically. The batch
    /// is empty if the log already has all the entries.
    ///
    /// The caller must first check `prevLogIndex` and `prevLogTerm` with [`Log::term_at`]. Entries
    /// before the first index are assumed to match, because only committed entries are trimmed.
    ///
    /// ```
    /// # let dir = tempfile::tempdir().unwrap();
    /// # let mut log = hardlog::Log::create(dir.path().join("n1"), hardlog::Options::new())?;
    /// use hardlog::Entry;
    ///
    /// log.append_commands(1, ["a", "b", "old"])?;
    /// let from_leader = [Entry::new(2, 1, "b"), Entry::new(3, 2, "new")];
    /// let batch = log.reconcile(from_leader);
    /// let ticket = log.write(&batch)?;
    /// log.syncer().wait(ticket)?; // now the follower may answer
    /// assert_eq!(log.at(3)?.payload, "new");
    /// # Ok::<(), hardlog::Error>(())
    /// ```
    ///
    /// [`Log::write`] rejects the batch with `Invalid` if it would leave an index gap or truncate a
    /// committed entry.
    #[must_use]
    pub fn reconcile(&self, entries: impl IntoIterator<Item = Entry>) -> Batch {
        let has = |entry: &Entry| {
            let index = entry.id.index;
            index < self.first_log_index() || self.id_at(index).is_ok_and(|id| id == entry.id)
        };
        let mut new = entries.into_iter().skip_while(has).peekable();
        let mut batch = Batch::new();
        if let Some(first) = new.peek().map(|entry| entry.id.index) {
            if first < self.next_log_index() {
                batch.trim_tail(first);
            }
            batch.append(new);
        }
        batch
    }

    /// Drops the entries before `first`. If `first` is past the end, the log becomes empty and
    /// continues at `first`. Files are deleted once a marker proves the trim durable;
    /// [`Log::reclaim`] does that immediately.
    ///
    /// If `first` is not after the first index, nothing happens. [`Batch::trim_prefix`] is stricter,
    /// and fails for an index before the first one.
    ///
    /// # Errors
    /// `Invalid` if the snapshot ends before `first` with an entry of another term; `Full`, `Io`,
    /// `Poisoned`.
    #[doc(alias = "trim_before")]
    pub fn trim_prefix(&mut self, first: Index) -> Result<Ticket> {
        if first <= self.first_log_index() {
            return Ok(self.written());
        }
        self.put(&[Op::TrimBefore { first, prev: None }])
    }

    /// Drops the entries at `from` and after.
    ///
    /// # Errors
    /// `Invalid` if `from` is outside the log's range or committed; `Full`, `Io`, `Poisoned`.
    #[doc(alias = "truncate_from")]
    pub fn trim_tail(&mut self, from: Index) -> Result<Ticket> {
        self.put(&[Op::TruncateFrom(from)])
    }

    /// Drops all entries and continues at index `first`. `prev` is the preceding entry's id.
    ///
    /// # Errors
    /// `Invalid` if `prev` does not directly precede `first`, or if `first` is not after the commit
    /// index; `Full`, `Io`, `Poisoned`.
    pub fn reset(&mut self, first: Index, prev: Option<EntryId>) -> Result<Ticket> {
        self.put(&[Op::Reset { first, prev }])
    }

    /// Sets a metadata slot.
    ///
    /// # Errors
    /// `Invalid` beyond 16 slots or 4096 bytes, or if the slot's class would change; `Full`, `Io`.
    pub fn save_meta(&mut self, key: u64, class: Class, value: &[u8]) -> Result<Ticket> {
        self.put(&[Op::Meta { key, class, value: SlotValue::copy_of(value) }])
    }

    /// Writes a batch atomically. It is visible immediately and durable after a sync. The call may
    /// block on a sync or a rotation. An empty batch writes nothing. While another thread is
    /// syncing, a small batch is buffered in memory until that sync ends or the next one starts.
    ///
    /// # Waiting and failing
    ///
    /// 1. A write that fits beside the live data succeeds, whether it has entries, slots, votes or
    ///    new groups. It may first wait for reclamation. See
    ///    [`Options::space_needed`](crate::Options::space_needed) for what fits.
    /// 2. `Full` means that reclamation cannot help now. A closed log gives `Poisoned` instead.
    /// 3. [`Log::try_write`] is this call without the waiting. Repeated at any pace, and whatever
    ///    other writers do, it reaches the same result in a bounded number of attempts. Attempts
    ///    that arrive during a pass or another thread's slow I/O do not count, so a caller that tries
    ///    only at the moments when another writer is blocked can starve.
    /// 4. A refused write takes no space from other files, and costs no scan of the log.
    /// 5. A vote does not wait for another group's reclamation, unless it has no room itself. Votes
    ///    and slots share that room, and must leave some for a write that they keep overtaking. While
    ///    reclamation is far behind, that room is a sixteenth of each segment.
    ///
    /// A write waits for at most eight attempts to reclaim space. If other writes keep releasing
    /// data meanwhile, it can therefore get `Full` although a ninth would have made room.
    ///
    /// # Errors
    /// After `Invalid`, `HardState` or `TooLarge`, the batch is not in the log. After `Io` it is not
    /// visible, but may appear after a crash. The same holds for `Full`, if the file system failed
    /// in the middle of the write and no later write has succeeded. `Poisoned`.
    pub fn write(&mut self, batch: &Batch) -> Result<Ticket> {
        prepare_ops(self.wal(), &self.reader.published, &batch.ops, Wait::Yes)?;
        self.put(&batch.ops)
    }

    /// Like [`Log::write`], with the limit [`Log::large_batch_max`]. It is meant for an entry that
    /// cannot be refused, because a leader has already accepted it. A batch that exceeds
    /// [`Log::batch_max`] may need a new segment, which can be longer than the others.
    ///
    /// # Errors
    /// As [`Log::write`].
    pub fn write_large(&mut self, batch: &Batch) -> Result<Ticket> {
        if batch.is_empty() {
            return Ok(self.written());
        }
        prepare_ops(self.wal(), &self.reader.published, &batch.ops, Wait::Yes)?;
        self.put_large(&batch.ops)
    }

    pub(super) fn put_large(&mut self, ops: &[Op<'_>]) -> Result<Ticket> {
        let log = &self.reader.published;
        let write = BatchWrite { logs: &[log], parts: &[group_ops(log, ops)] };
        let seq = self.wal().write_within(write, self.large_batch_max(), Wait::Yes)?;
        Ok(Ticket::new(self.wal(), seq))
    }

    /// Like [`Log::write`], but does not wait while any thread syncs, renames, deletes or
    /// preallocates a file, unless [`Options::background`](crate::Options::background) is off.
    ///
    /// It can still block in the `write` call of its own batch or another thread's, and while another
    /// thread starts the writeback of a batch for many groups. It also waits
    /// for attempts to allocate space, and a trim for reads of index files, if the disk is full, or if the groups' metadata has outgrown
    /// the space that is reserved for a full disk. A mark that is older than the current one opens its
    /// snapshot's file, and that of a snapshot whose commit is unfinished syncs its directory.
    ///
    /// # Errors
    /// As [`Log::write`]. After `WouldBlock`, nothing was written; another thread is making room or
    /// maintaining the files, so retry later. If that work fails, every call that needs it returns
    /// its error until another attempt succeeds. On a full disk, a write gets `WouldBlock` for as long
    /// as [`Log::write`] would wait for reclamation.
    ///
    /// The calls for one log count as attempts of one write, until its entries are written or refused.
    /// After a few attempts, other writes leave room for it, and it may exceed the write window. If
    /// six steps or passes have left it no room, usually because other groups took that, the call
    /// allocates the room itself, while their calls wait. On a full disk, it continues as
    /// [`Log::write`] once other writes have outdated eight attempts to reclaim space, if it has had
    /// room or is long for the live data.
    pub fn try_write(&mut self, batch: &Batch) -> Result<Ticket> {
        if batch.is_empty() {
            return Ok(self.written());
        }
        let prepared = prepare_ops(self.wal(), &self.reader.published, &batch.ops, Wait::No);
        let seq =
            prepared.and_then(|()| self.wal().write(&self.reader.published, &batch.ops, Wait::No));
        Ok(Ticket::new(self.wal(), seq?))
    }

    /// For `hardlog-raft`: allocates the space for the next batch, which has `len` bytes of payloads.
    ///
    /// # Errors
    /// As [`Log::try_write`].
    #[doc(hidden)]
    pub fn try_reserve(&self, len: u64) -> Result<()> {
        self.wal().reserve(len, Wait::No)
    }

    /// Creates an [`Appender`] for the log's current term.
    #[must_use]
    pub fn appender(&self) -> Appender {
        Appender::new(self)
    }
}

/// # Durability
impl Log {
    /// Makes all earlier writes durable, syncing on the calling thread.
    ///
    /// # Errors
    /// `Io`, `Full`, `Poisoned`: the writes since the last sync may or may not survive.
    pub fn sync(&self) -> Result<()> {
        self.syncer().sync()
    }

    /// A handle with which any thread can wait for durability.
    #[must_use]
    pub fn syncer(&self) -> Syncer {
        Syncer { wal: Arc::clone(self.wal()) }
    }

    /// The durable watermark: the last write known to survive a crash.
    #[must_use]
    pub fn durable(&self) -> Ticket {
        Ticket::new(self.wal(), self.wal().watermark.durable())
    }

    /// The last write.
    #[must_use]
    pub fn written(&self) -> Ticket {
        Ticket::new(self.wal(), self.reader.published.seq())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{Error, Options, error::InvalidBatch, fs::sim::SimFs, hard_state::HardStateError};

    fn log() -> Log {
        let options = Options::new().segment_size(64 << 10).background(false);
        let mut log = Log::create_on(Arc::new(SimFs::new(1)), options).unwrap();
        log.append_commands(1, ["a", "b", "c"]).unwrap();
        log
    }

    fn ids(log: &Log) -> Vec<(Index, Term)> {
        let indexes = log.first_log_index()..log.next_log_index();
        indexes.map(|index| (index, log.term_at(index).unwrap())).collect()
    }

    fn entries_with_ids(ids: &[(Index, Term)]) -> Vec<Entry> {
        ids.iter().map(|(index, term)| Entry::new(*index, *term, "sent")).collect()
    }

    #[test]
    fn a_follower_keeps_matching_entries_and_replaces_conflicting_ones() {
        for (from_leader, expected) in [
            // No new entries. A delayed request must not truncate later entries.
            (&[][..], &[(1, 1), (2, 1), (3, 1)][..]),
            (&[(1, 1), (2, 1)], &[(1, 1), (2, 1), (3, 1)]),
            (&[(3, 1), (4, 2)], &[(1, 1), (2, 1), (3, 1), (4, 2)]),
            (&[(2, 1), (3, 2)], &[(1, 1), (2, 1), (3, 2)]),
            (&[(2, 2)], &[(1, 1), (2, 2)]),
        ] {
            let mut log = log();
            let batch = log.reconcile(entries_with_ids(from_leader));
            assert_eq!(batch.is_empty(), expected == [(1, 1), (2, 1), (3, 1)], "{from_leader:?}");
            log.write(&batch).unwrap();
            assert_eq!(ids(&log), expected, "{from_leader:?}");
        }
    }

    #[test]
    fn reconcile_skips_trimmed_entries_and_rejects_gaps_and_committed_conflicts() {
        let mut log = log();
        log.trim_prefix(3).unwrap();
        log.write(&log.reconcile(entries_with_ids(&[(1, 1), (2, 1), (3, 1), (4, 1)]))).unwrap();
        assert_eq!(ids(&log), [(3, 1), (4, 1)]);
        let gap = log.write(&log.reconcile(entries_with_ids(&[(6, 1)])));
        assert!(matches!(gap, Err(Error::Invalid(InvalidBatch::Gap { found: 6, expected: 5 }))));
        log.save_commit(3).unwrap();
        let committed = log.write(&log.reconcile(entries_with_ids(&[(3, 2)])));
        assert!(matches!(
            committed,
            Err(Error::Invalid(InvalidBatch::Committed { from: 3, commit: 3 }))
        ));
        assert_eq!(ids(&log), [(3, 1), (4, 1)]);
    }

    #[test]
    fn a_large_write_exceeds_only_the_default_limit() {
        let small = Options::new().segment_size(64 << 10).background(false);
        let entry = Entry::new(1, 1, vec![7; 200 << 10]);
        let mut batch = Batch::new();
        batch.append([entry.clone()]);
        for (options, fits) in [(small.clone(), true), (small.batch_max(16 << 10), false)] {
            let fs = Arc::new(SimFs::new(1));
            let mut log = Log::create_on(fs.clone(), options.clone()).unwrap();
            assert!(matches!(log.write(&batch), Err(Error::TooLarge { .. })));
            assert_eq!(log.write_large(&batch).is_ok(), fits);
            log.append_commands(1, ["small"]).unwrap();
            log.close().unwrap();
            let (log, _) = Log::open_on(fs, options).unwrap();
            assert_eq!(log.at(1).unwrap() == entry, fits);
        }
    }

    #[test]
    fn a_vote_keeps_the_commit_index_and_cannot_change_within_a_term() {
        let mut log = log();
        log.save_commit(2).unwrap();
        log.save_vote(4, 7).unwrap();
        assert_eq!(log.hard_state(), HardState { term: 4, vote: Some(7), commit: 2 });
        log.save_term(4).unwrap();
        assert_eq!(log.hard_state().vote, Some(7));
        let other = log.save_vote(4, 8);
        assert!(matches!(other, Err(Error::HardState(HardStateError::VoteChanged))));
        log.save_term(5).unwrap();
        assert_eq!(log.hard_state(), HardState { term: 5, vote: None, commit: 2 });
        let back = log.save_term(4);
        assert!(matches!(back, Err(Error::HardState(HardStateError::TermRegressed))));
    }
}
