//! Compares an old store with a log that has no [record](super::record) of it, because an
//! earlier release has migrated it.
//!
//! Only the log's own entries can then show that the node has not run on the old store since. Equal
//! ids do not, because both may have had a leader in the same term.

use hardlog::{Index, Log};

/// How a copy of the old store relates to the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Relation {
    /// The log has the store's last entry, and no earlier or conflicting vote.
    Continued,
    /// The store has a vote or an entry that the log lacks.
    Diverged,
    /// One of them has compacted the store's last entry, which has this index.
    Compacted(Index),
}

pub(super) fn relation(old: &Log, log: &Log) -> Relation {
    let old_state = old.hard_state();
    let state = log.hard_state();
    let has_other_vote = old_state.vote.is_some() && old_state.vote != state.vote;
    if old_state.term > state.term || old_state.term == state.term && has_other_vote {
        return Relation::Diverged;
    }
    let end = old.next_log_index();
    // A store may have forgotten the id of its last entry.
    if old.last_id().is_none() && end <= 1 {
        return Relation::Continued;
    }
    let mut shared = old.first_log_index().max(log.first_log_index())..end;
    if end > log.next_log_index() {
        Relation::Diverged
    } else if shared.is_empty() {
        Relation::Compacted(end.saturating_sub(1))
    } else if shared.any(|index| lacks_entry(old, log, index)) {
        Relation::Diverged
    } else {
        Relation::Continued
    }
}

/// For adapters: true unless `log` is known to have the entry of `old` at `index`.
#[must_use]
pub fn lacks_entry(old: &Log, log: &Log, index: Index) -> bool {
    !matches!((old.at(index), log.at(index)), (Ok(old_entry), Ok(entry)) if old_entry == entry)
}
