//! Convenience methods for the steps of Raft, built on the general methods of [`Log`].
//!
//! `Log` and [`Batch`] use the same name for the same change. Older names remain as aliases.

use bytes::Bytes;

use super::{Log, Ticket};
use crate::{
    batch::{Batch, Op},
    entry::{Entry, EntryId, Index, Term},
    error::{Error, Misfit, Result},
    hard_state::HardState,
};

impl Log {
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
                batch.truncate_from(first);
            }
            batch.append(new);
        }
        batch
    }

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

    /// Drops the entries at `from` and after.
    ///
    /// # Errors
    /// `Invalid` if `from` is outside the log's range or committed; `Full`, `Io`, `Poisoned`.
    pub fn truncate_from(&mut self, from: Index) -> Result<Ticket> {
        self.put(&[Op::TruncateFrom(from)])
    }

    /// Drops the entries before `first`. If `first` is past the end, the log becomes empty and
    /// continues at `first`. If it is not after the first index, nothing happens. Files are deleted
    /// once a marker proves the trim durable; [`Log::reclaim`] does that immediately.
    ///
    /// # Errors
    /// `Full`, `Io`, `Poisoned`.
    pub fn trim_before(&mut self, first: Index) -> Result<Ticket> {
        if first <= self.first_log_index() {
            return Ok(self.written());
        }
        self.put(&[Op::TrimBefore { first, prev: None }])
    }

    /// An alias of [`Log::truncate_from`].
    ///
    /// # Errors
    /// As [`Log::truncate_from`].
    pub fn trim_tail(&mut self, from: Index) -> Result<Ticket> {
        self.truncate_from(from)
    }

    /// An alias of [`Log::trim_before`].
    ///
    /// # Errors
    /// As [`Log::trim_before`].
    pub fn trim_prefix(&mut self, to: Index) -> Result<Ticket> {
        self.trim_before(to)
    }

    /// Restores a faulty entry from a peer's copy, after checking its id and checksum.
    /// [`Batch::refill`] does the same as part of a batch.
    ///
    /// ```
    /// # use hardlog::{Entry, Log, LogReader};
    /// /// Restores this log's faulty entries from another node's log.
    /// fn repair_from(log: &mut Log, peer: &LogReader) -> hardlog::Result<()> {
    ///     for faulty in log.lacks() {
    ///         let entry = peer.at(faulty.id.index)?;
    ///         if faulty.fits(&entry) {
    ///             log.refill(&entry)?;
    ///         }
    ///     }
    ///     log.sync()
    /// }
    /// ```
    ///
    /// # Errors
    /// `Invalid` unless the log has a faulty entry with this id and checksum; `Full`, `Io`,
    /// `Poisoned`.
    pub fn refill(&mut self, entry: &Entry) -> Result<Ticket> {
        let index = entry.id.index;
        let was_listed = self.reader.published.faulty.contains(entry.id);
        match self.reader.published.faulty_entry(index) {
            Some(faulty) if faulty.fits(entry) => {}
            // The entry has become readable again, which the caller could not know.
            None if was_listed && self.at(index).is_ok_and(|found| found == *entry) => {}
            Some(faulty) if faulty.id == entry.id => {
                return Err(Error::Invalid(Misfit::OtherBytes(index)));
            }
            _ => return Err(Error::Invalid(Misfit::NotFaulty(index))),
        }
        self.wal().prepare_refill(true)?;
        self.put(&[Op::Refill(entry.clone())])
    }

    /// Rejects refills whose payload differs from the original entry's, and records the damage
    /// that the others repair. Unless `wait` is set, that may fail with `WouldBlock`.
    pub(super) fn prepare_refills(&self, ops: &[Op<'_>], wait: bool) -> Result<()> {
        for op in ops {
            let Op::Refill(entry) = op else { continue };
            let index = entry.id.index;
            let faulty = self.reader.published.faulty_entry(index);
            let differs = match faulty {
                Some(faulty) => faulty.id == entry.id && !faulty.fits(entry),
                None => match self.at(index) {
                    Ok(found) => found.id == entry.id && found != *entry,
                    // The entry may be intact, and there is nothing to compare the refill with.
                    Err(e @ Error::Io { .. }) => return Err(e),
                    Err(_) => false,
                },
            };
            if differs {
                return Err(Error::Invalid(Misfit::OtherBytes(index)));
            }
            self.wal().prepare_refill(wait)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{Options, error::Misfit, fs::sim::SimFs, hard_state::HardStateError};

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
        log.trim_before(3).unwrap();
        log.write(&log.reconcile(entries_with_ids(&[(1, 1), (2, 1), (3, 1), (4, 1)]))).unwrap();
        assert_eq!(ids(&log), [(3, 1), (4, 1)]);
        let gap = log.write(&log.reconcile(entries_with_ids(&[(6, 1)])));
        assert!(matches!(gap, Err(Error::Invalid(Misfit::Gap { found: 6, expected: 5 }))));
        log.save_commit(3).unwrap();
        let committed = log.write(&log.reconcile(entries_with_ids(&[(3, 2)])));
        assert!(matches!(committed, Err(Error::Invalid(Misfit::Committed { from: 3, commit: 3 }))));
        assert_eq!(ids(&log), [(3, 1), (4, 1)]);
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
