//! Resumes a state machine that keeps its state on disk.
//!
//! Such a machine starts with some entries already applied. The node still passes through the
//! snapshot and the committed entries after it, as for any machine, so that the applied index, the
//! membership and the client sessions need no second source. It only *replays* what the machine
//! includes, instead of applying it.
//!
//! The machine may include entries that the log lacks, because a torn write or corruption has
//! destroyed them. They arrive again from the next leader. A crash alone does not cause this: once
//! a machine has reported an entry, it is given only entries that are durable in this node's log.
//!
//! INVARIANT: no caller is answered from a state whose history differs from the log's. Logs that
//! agree on an entry agree on all earlier ones, so it is enough to compare the machine's last entry.
//! A leader whose log lacks that entry fails the comparison at the first entry of its term. That
//! needs a later term than the machine's, which `boot` checks.

use std::io::{self, Read};

use bytes::Bytes;
use hardlog::{Entry, EntryId, Index};

use crate::{
    error::Error,
    state_machine::{Command, StateMachine},
};

/// The last entry that the state machine included when the node started, if any.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Resume(Option<EntryId>);

impl Resume {
    pub(crate) fn of(machine: &impl StateMachine) -> Self {
        Self(machine.last_applied().filter(|id| id.index > 0))
    }

    pub(crate) fn last_applied(self) -> Option<EntryId> {
        self.0
    }

    /// Whether the state includes entries after `index`. It is then no snapshot of that index.
    pub(crate) fn is_past(self, index: Index) -> bool {
        self.0.is_some_and(|included| included.index > index)
    }

    /// Fails if the state includes entries after `last`, with which the history ends.
    pub(crate) fn check_ends_by(self, last: EntryId) -> Result<(), Error> {
        match self.0 {
            Some(applied) if applied.index > last.index => {
                Err(Error::StateMachineAhead { applied, found: last })
            }
            _ => Ok(()),
        }
    }

    /// Whether the state includes the committed entry `id`. Fails if it is from another history.
    fn includes(self, id: EntryId) -> Result<bool, Error> {
        let Some(applied) = self.0.filter(|applied| applied.index >= id.index) else {
            return Ok(false);
        };
        let is_last = id.index == applied.index;
        if id.term > applied.term || is_last && id.term != applied.term {
            return Err(Error::StateMachineAhead { applied, found: id });
        }
        Ok(true)
    }

    /// Passes the `commands` of the committed `entries` to the machine. Returns the commands that it
    /// has applied now, and their replies.
    pub(crate) fn apply<'a>(
        self,
        machine: &mut impl StateMachine,
        entries: &[Entry],
        commands: &'a [Command],
    ) -> Result<(&'a [Command], Vec<Bytes>), Error> {
        let mut first_new = None;
        for entry in entries {
            if !self.includes(entry.id)? {
                first_new = Some(entry.index());
                break;
            }
        }
        let is_included = |command: &Command| first_new.is_none_or(|new| command.index < new);
        let (included, new) = commands.split_at(commands.partition_point(is_included));
        if !included.is_empty() {
            machine.replay(included);
        }
        let Some(index) = first_new.filter(|_| !new.is_empty()) else {
            return Ok((new, Vec::new()));
        };
        let replies = machine.try_apply(new).map_err(|source| Error::Apply { index, source })?;
        assert!(replies.len() == new.len(), "{} replies to {} commands", replies.len(), new.len());
        Ok((new, replies))
    }

    /// Passes the snapshot `id` to the machine.
    pub(crate) fn restore(
        self,
        machine: &mut impl StateMachine,
        id: EntryId,
        mut from: &mut dyn Read,
    ) -> Result<(), Error> {
        let failed = |source| Error::Restore { index: id.index, source };
        if self.includes(id)? {
            return machine.replay_snapshot(from).map_err(failed);
        }
        machine.restore_at(id, from).map_err(failed)?;
        // Read any bytes that the state machine left, so that they are verified too.
        io::copy(&mut from, &mut io::sink()).map(drop).map_err(failed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All sequences of four terms from 1 to 3 that a log can have.
    fn logs() -> Vec<[u64; 4]> {
        let all = (0..81).map(|n| [n / 27, n / 9 % 3, n / 3 % 3, n % 3].map(|term| term + 1));
        all.filter(|terms| terms.is_sorted()).collect()
    }

    #[test]
    fn a_state_is_accepted_exactly_if_the_log_has_its_last_entry() {
        for terms in logs() {
            for (index, term) in (1..=4).flat_map(|index| (1..=3).map(move |term| (index, term))) {
                let resume = Resume(Some(EntryId::new(index, term)));
                let ids = (1..).zip(terms).map(|(index, term)| EntryId::new(index, term));
                let is_in_log = ids.clone().any(|id| id == EntryId::new(index, term));
                let found: Result<Vec<_>, _> = ids.map(|id| resume.includes(id)).collect();
                let expected = is_in_log.then(|| (1..=4).map(|at| at <= index).collect());
                assert_eq!(found.ok(), expected, "{index}.{term} in {terms:?}");
            }
        }
    }

    #[test]
    fn a_later_term_before_the_last_entry_is_refused_at_once() {
        let resume = Resume(Some(EntryId::new(9, 2)));
        assert!(resume.includes(EntryId::new(5, 2)).unwrap());
        assert!(resume.includes(EntryId::new(6, 3)).is_err());
    }
}
