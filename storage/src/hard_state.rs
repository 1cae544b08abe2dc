//! Raft's persistent state apart from entries (Figure 2 of the paper), and its rules for changes.

pub(crate) mod data_loss;
pub(crate) mod slots;

use crate::entry::{Index, Term};

/// Term, vote and commit index.
///
/// Recovery never silently reverts term and vote to older values. `commit` is only a hint that
/// saves work after a restart; like entries, it is lost with the batch that wrote it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct HardState {
    /// Latest term the server has seen.
    pub term: Term,
    /// Candidate that received the vote in `term`, if any.
    pub vote: Option<u64>,
    /// Highest index known to be committed, or 0 if there is none.
    pub commit: Index,
}

/// Why a change of the hard state was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HardStateError {
    /// The term would decrease.
    #[error("the term is lower than the stored one")]
    TermRegressed,
    /// A vote that was already cast in this term would change.
    #[error("a different vote is already stored for this term")]
    VoteChanged,
    /// The commit index would decrease.
    #[error("the commit index is lower than the stored one")]
    CommitRegressed,
    /// The commit index would be after the last entry.
    #[error("the commit index is after the last entry")]
    CommitBeyondEnd,
    /// The log [may have lost a vote](crate::DataLoss::Vote), so a new vote or a change of a
    /// [`Promise`](crate::Class::Promise) slot could contradict it.
    #[error(
        "the log may have lost a vote, because it was damaged or comes from a backup; replace this \
         node with one that has a new id, or, only if the log has no replica, call \
         acknowledge_loss or run `wal-tool acknowledge-loss`"
    )]
    VoteMaybeLost,
}

impl HardState {
    /// Returns this state with a vote for `candidate` in `term`.
    #[must_use]
    pub const fn with_vote(self, term: Term, candidate: u64) -> Self {
        Self { term, vote: Some(candidate), ..self }
    }

    /// Returns this state in `term`. The vote is cleared if the term changes.
    #[must_use]
    pub const fn with_term(self, term: Term) -> Self {
        let vote = if term == self.term { self.vote } else { None };
        Self { term, vote, ..self }
    }

    /// Checks that `next` may replace `self`. `next_index` is one past the last entry.
    ///
    /// # Errors
    /// The first rule of Figure 2 that the change would break.
    pub fn check_change(&self, next: &Self, next_index: Index) -> Result<(), HardStateError> {
        if next.term < self.term {
            return Err(HardStateError::TermRegressed);
        }
        if next.term == self.term && self.vote.is_some() && next.vote != self.vote {
            return Err(HardStateError::VoteChanged);
        }
        if next.commit < self.commit {
            return Err(HardStateError::CommitRegressed);
        }
        if next.commit > self.commit && next.commit >= next_index {
            return Err(HardStateError::CommitBeyondEnd);
        }
        Ok(())
    }

    /// Whether both have the same term and vote.
    #[must_use]
    #[doc(hidden)]
    pub fn same_promise(&self, other: &Self) -> bool {
        self.term == other.term && self.vote == other.vote
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hs(term: u64, vote: Option<u64>, commit: u64) -> HardState {
        HardState { term, vote, commit }
    }

    #[test]
    fn a_vote_is_given_once_a_term() {
        let given = hs(3, Some(1), 0);
        assert_eq!(given.check_change(&hs(3, Some(1), 0), 1), Ok(()));
        assert_eq!(given.check_change(&hs(3, Some(2), 0), 1), Err(HardStateError::VoteChanged));
        assert_eq!(given.check_change(&hs(3, None, 0), 1), Err(HardStateError::VoteChanged));
        assert_eq!(given.check_change(&hs(4, None, 0), 1), Ok(()));
        assert_eq!(hs(3, None, 0).check_change(&given, 1), Ok(()));
    }

    #[test]
    fn term_and_commit_never_go_back_and_commit_stays_within_the_log() {
        assert_eq!(
            hs(3, None, 0).check_change(&hs(2, None, 0), 1),
            Err(HardStateError::TermRegressed)
        );
        assert_eq!(
            hs(3, None, 5).check_change(&hs(3, None, 4), 9),
            Err(HardStateError::CommitRegressed)
        );
        assert_eq!(
            hs(3, None, 5).check_change(&hs(3, None, 9), 9),
            Err(HardStateError::CommitBeyondEnd)
        );
        assert_eq!(hs(3, None, 5).check_change(&hs(3, None, 8), 9), Ok(()));
        assert_eq!(hs(0, None, 0).check_change(&hs(1, None, 0), 0), Ok(()));
    }
}
