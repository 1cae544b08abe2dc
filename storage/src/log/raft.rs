//! The steps of Raft, each as one call: what every server would else write around the log by hand.
//!
//! Above: the embedder. Below: the general calls of [`Log`], which these are made of. `Log` and [`Batch`]
//! name the same change by the same word; older names stay, and say which one they stand for.

use bytes::Bytes;

use super::{Log, Ticket};
use crate::{
    batch::{Batch, Op},
    entry::{Entry, EntryId, Index, Term},
    error::{Error, Misfit, Result},
    hard_state::HardState,
};

impl Log {
    /// A leader's new commands: the log gives each the next index.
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
        let ids = (self.next_log_index()..).map(|index| EntryId::new(index, term));
        let entries = ids.zip(commands).map(|(id, command)| Entry::with_id(id, command));
        self.append(&entries.collect::<Vec<_>>())
    }

    /// What a follower does with the entries of an AppendEntries call, as one batch: entries that the
    /// log has stay, the first one that differs goes with all behind it, and the rest is appended. A crash
    /// leaves the old end of the log or the new one. The batch is empty where the log has them all.
    ///
    /// The leader's `prevLogIndex` and `prevLogTerm` are compared before, with [`Log::term_at`]. Entries
    /// before the window count as equal, since only committed ones are trimmed.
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
    /// [`Log::write`] refuses the batch with `Invalid` where entries are missing before the first one, or
    /// where a committed entry would go.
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

    /// Gives the vote of `term` to `candidate`. It must be durable before the server says so.
    ///
    /// # Errors
    /// `HardState` where the term lies behind, or its vote was given to another; `Full`, `Io`, `Poisoned`.
    pub fn save_vote(&mut self, term: Term, candidate: u64) -> Result<Ticket> {
        self.save_hard_state(self.hard_state().with_vote(term, candidate))
    }

    /// Enters `term` without a vote. It must be durable before the server answers in that term.
    ///
    /// # Errors
    /// `HardState` where the term lies behind; `Full`, `Io`, `Poisoned`.
    pub fn save_term(&mut self, term: Term) -> Result<Ticket> {
        self.save_hard_state(self.hard_state().with_term(term))
    }

    /// Notes how far entries are committed. Nobody need wait for it: a leader tells it again.
    ///
    /// # Errors
    /// `HardState` where it would go back, or lies beyond the last entry; `Full`, `Io`, `Poisoned`.
    pub fn save_commit(&mut self, commit: Index) -> Result<Ticket> {
        self.save_hard_state(HardState { commit, ..self.hard_state() })
    }

    /// Drops everything from `from` on.
    ///
    /// # Errors
    /// `Invalid` outside the window or at or below the commit index; `Full`, `Io`, `Poisoned`.
    pub fn truncate_from(&mut self, from: Index) -> Result<Ticket> {
        self.put(&[Op::TruncateFrom(from)])
    }

    /// Drops everything before `first`. Beyond the end it empties the window, which then begins at
    /// `first`. Files go once the trim is provably durable; [`Log::reclaim`] sees to it now.
    ///
    /// # Errors
    /// `Full`, `Io`, `Poisoned`. Trimming below the window does nothing.
    pub fn trim_before(&mut self, first: Index) -> Result<Ticket> {
        if first <= self.first_log_index() {
            return Ok(self.written());
        }
        self.put(&[Op::TrimBefore { first, prev: None }])
    }

    /// Another name of [`Log::truncate_from`].
    ///
    /// # Errors
    /// The same.
    pub fn trim_tail(&mut self, from: Index) -> Result<Ticket> {
        self.truncate_from(from)
    }

    /// Another name of [`Log::trim_before`].
    ///
    /// # Errors
    /// The same.
    pub fn trim_prefix(&mut self, to: Index) -> Result<Ticket> {
        self.trim_before(to)
    }

    /// Supplies the bytes of an entry that the log lacks, fetched from a peer. Id and checksum are
    /// compared with those that the log states. [`Batch::refill`] does the same beside other changes.
    ///
    /// ```
    /// # use hardlog::{Entry, Log, LogReader};
    /// /// Takes what this log lacks from another node's.
    /// fn heal(log: &mut Log, peer: &LogReader) -> hardlog::Result<()> {
    ///     for lack in log.lacks() {
    ///         let entry = peer.at(lack.id.index)?;
    ///         if lack.fits(&entry) {
    ///             log.refill(&entry)?;
    ///         }
    ///     }
    ///     log.sync()
    /// }
    /// ```
    ///
    /// # Errors
    /// `Invalid` unless the log holds an entry of exactly this id, whose bytes are bad and were these;
    /// `Full`, `Io`, `Poisoned`.
    pub fn refill(&mut self, entry: &Entry) -> Result<Ticket> {
        let index = entry.id.index;
        match self.reader.published.faulty_entry(index) {
            Some(lack) if lack.fits(entry) => self.put(&[Op::Refill(entry.clone())]),
            Some(lack) if lack.id == entry.id => Err(Error::Invalid(Misfit::OtherBytes(index))),
            _ => Err(Error::Invalid(Misfit::NotFaulty(index))),
        }
    }

    /// Refuses bytes that are not those of the entry.
    pub(super) fn check_refills(&self, ops: &[Op<'_>]) -> Result<()> {
        for op in ops {
            let Op::Refill(entry) = op else { continue };
            let index = entry.id.index;
            let lack = self.reader.published.faulty_entry(index);
            let is_other = match lack {
                Some(lack) => lack.id == entry.id && !lack.fits(entry),
                None => self.at(index).is_ok_and(|found| found.id == entry.id && found != *entry),
            };
            if is_other {
                return Err(Error::Invalid(Misfit::OtherBytes(index)));
            }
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
        let mut log = Log::create_on(Arc::new(SimFs::new(1)), options).expect("creates");
        log.append_commands(1, ["a", "b", "c"]).expect("appends");
        log
    }

    fn ids(log: &Log) -> Vec<(Index, Term)> {
        let window = log.first_log_index()..log.next_log_index();
        window.map(|index| (index, log.term_at(index).expect("in the window"))).collect()
    }

    fn sent(ids: &[(Index, Term)]) -> Vec<Entry> {
        ids.iter().map(|(index, term)| Entry::new(*index, *term, "sent")).collect()
    }

    #[test]
    fn a_follower_keeps_what_agrees_and_replaces_what_conflicts() {
        for (from_leader, wanted) in [
            // Nothing new, also of an old call that was late: nothing behind it goes.
            (&[][..], &[(1, 1), (2, 1), (3, 1)][..]),
            (&[(1, 1), (2, 1)], &[(1, 1), (2, 1), (3, 1)]),
            (&[(3, 1), (4, 2)], &[(1, 1), (2, 1), (3, 1), (4, 2)]),
            (&[(2, 1), (3, 2)], &[(1, 1), (2, 1), (3, 2)]),
            (&[(2, 2)], &[(1, 1), (2, 2)]),
        ] {
            let mut log = log();
            let batch = log.reconcile(sent(from_leader));
            assert_eq!(batch.is_empty(), wanted == [(1, 1), (2, 1), (3, 1)], "{from_leader:?}");
            log.write(&batch).expect("fits");
            assert_eq!(ids(&log), wanted, "{from_leader:?}");
        }
    }

    #[test]
    fn trimmed_entries_agree_committed_ones_stay_and_a_gap_is_refused() {
        let mut log = log();
        log.trim_before(3).expect("trims");
        log.write(&log.reconcile(sent(&[(1, 1), (2, 1), (3, 1), (4, 1)]))).expect("fits");
        assert_eq!(ids(&log), [(3, 1), (4, 1)]);
        let gap = log.write(&log.reconcile(sent(&[(6, 1)])));
        assert!(matches!(gap, Err(Error::Invalid(Misfit::Gap { found: 6, expected: 5 }))));
        log.save_commit(3).expect("is there");
        let committed = log.write(&log.reconcile(sent(&[(3, 2)])));
        assert!(matches!(committed, Err(Error::Invalid(Misfit::Committed { from: 3, commit: 3 }))));
        assert_eq!(ids(&log), [(3, 1), (4, 1)]);
    }

    #[test]
    fn a_vote_keeps_the_commit_index_and_is_given_once_a_term() {
        let mut log = log();
        log.save_commit(2).expect("is there");
        log.save_vote(4, 7).expect("the first of the term");
        assert_eq!(log.hard_state(), HardState { term: 4, vote: Some(7), commit: 2 });
        log.save_term(4).expect("changes nothing");
        assert_eq!(log.hard_state().vote, Some(7));
        let other = log.save_vote(4, 8);
        assert!(matches!(other, Err(Error::HardState(HardStateError::VoteChanged))));
        log.save_term(5).expect("goes on");
        assert_eq!(log.hard_state(), HardState { term: 5, vote: None, commit: 2 });
        let back = log.save_term(4);
        assert!(matches!(back, Err(Error::HardState(HardStateError::TermRegressed))));
    }
}
