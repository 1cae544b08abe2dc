//! Stores a node's voting restriction in its log. `core::restriction` has the rules.
//!
//! The reason is in one metadata slot, and the first index that may be lost in another. The engine
//! also reports such an index, but forgets it when the log is trimmed or reset past it, although
//! later entries may still be missing.
//!
//! INVARIANT: every batch that trims or resets the log calls [`Restriction::store`], and only
//! [`clear`] ends a restriction.

use bytes::Bytes;
use hardlog::{
    Batch, Class, DataLoss, Error, Index, Log, Term,
    internal::slots::{ABSTAIN_SLOT, MAYBE_LOST_SLOT, VOTE_IN_DOUBT},
};

/// The first byte of `ABSTAIN_SLOT` after a known loss of entries.
const LOST_ENTRIES: u8 = 1;

/// Why a node does not vote normally. If there are several reasons, the greatest one applies.
///
/// Except for a lost vote, a restriction ends once the node durably holds all of a leader's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum VotingRestriction {
    /// A torn write may have lost entries. The node votes after hearing from all voters, or after
    /// the grace period.
    MaybeLost,
    /// The node was started with [`Config::abstain`](crate::Config::abstain). It does not vote, and
    /// campaigns only if it is the sole voter and has seen no later leader.
    Abstain,
    /// The log lost entries at its end. The node does not campaign, and votes only for a log that
    /// ends in a later term.
    LostTail {
        /// The node's term at the time of the loss.
        term: Term,
    },
    /// The node may have lost a vote. It never participates again, unless it is rescued.
    LostVote,
}

impl VotingRestriction {
    /// Its name in lower case, as monitoring shows it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::MaybeLost => "maybe_lost",
            Self::Abstain => "abstain",
            Self::LostTail { .. } => "lost_tail",
            Self::LostVote => "lost_vote",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Restriction {
    pub(crate) reason: VotingRestriction,
    /// The lowest index that this or an earlier open reported as possibly lost.
    pub(crate) maybe_lost: Option<Index>,
}

impl From<VotingRestriction> for Restriction {
    fn from(reason: VotingRestriction) -> Self {
        Self { reason, maybe_lost: None }
    }
}

impl Restriction {
    /// The restriction that the log records or reports, if any.
    pub(crate) fn of(log: &Log) -> Option<Self> {
        let maybe_lost = log.maybe_lost().into_iter().chain(stored_index(log)).min();
        let reason = stored_reason(|slot| log.meta(slot))
            .max(is_vote_lost(log).then_some(VotingRestriction::LostVote))
            .or(maybe_lost.map(|_| VotingRestriction::MaybeLost))?;
        Some(Self { reason, maybe_lost })
    }

    /// The log's restriction, with `reason` unless it already has a greater one.
    pub(crate) fn at_least(log: &Log, reason: VotingRestriction) -> Self {
        let known = Self::of(log).unwrap_or(reason.into());
        Self { reason: known.reason.max(reason), ..known }
    }

    pub(crate) fn tail_lost_term(self) -> Option<Term> {
        match self.reason {
            VotingRestriction::LostTail { term } => Some(term),
            _ => None,
        }
    }

    /// Adds to `batch` whatever part of the restriction the log's slots lack.
    pub(crate) fn store(self, batch: &mut Batch, log: &Log) {
        if let Some(index) = self.maybe_lost.filter(|index| stored_index(log) != Some(*index)) {
            batch.save_meta(MAYBE_LOST_SLOT, Class::Promise, index.to_le_bytes().to_vec());
        }
        if let Some((slot, value)) = raise_reason(|slot| log.meta(slot), self.reason) {
            batch.save_meta(slot, Class::Promise, value);
        }
    }
}

/// Whether the log may have lost a vote. It then refuses changes of its promise slots.
pub(crate) fn is_vote_lost(log: &Log) -> bool {
    // The damage may also have destroyed the slots by which the engine recognizes a node's log.
    log.data_loss() == Some(DataLoss::Vote)
        || stored_reason(|slot| log.meta(slot)) == Some(VotingRestriction::LostVote)
}

/// The term in which the log lost its tail, unless the node has caught up since.
#[cfg(any(test, feature = "sim"))]
pub(crate) fn tail_lost_term(log: &Log) -> Option<Term> {
    Restriction::of(log)?.tail_lost_term()
}

/// Restricts a node that is not running, durably. A greater reason stays.
pub(crate) fn record(log: &mut Log, reason: VotingRestriction) -> Result<(), Error> {
    let mut batch = Batch::new();
    if !is_vote_lost(log) {
        Restriction::at_least(log, reason).store(&mut batch, log);
    }
    if !batch.is_empty() {
        log.write(&batch)?;
    }
    // DURABILITY: sync before the node can receive a vote request. A later start may not be told
    // the reason again.
    log.sync()
}

/// Adds to `batch` the updates that let the node vote normally.
pub(crate) fn clear(batch: &mut Batch, log: &Log) {
    batch.acknowledge_loss();
    for slot in [ABSTAIN_SLOT, MAYBE_LOST_SLOT] {
        if log.meta(slot).is_some_and(|value| !value.is_empty()) {
            batch.save_meta(slot, Class::Promise, Bytes::new());
        }
    }
}

/// The slot update that records `reason`.
fn reason_slot(reason: VotingRestriction) -> (u64, Bytes) {
    let value = match reason {
        VotingRestriction::MaybeLost => Vec::new(),
        VotingRestriction::Abstain => vec![LOST_ENTRIES],
        VotingRestriction::LostTail { term } => [&[LOST_ENTRIES], &term.to_le_bytes()[..]].concat(),
        VotingRestriction::LostVote => VOTE_IN_DOUBT.to_vec(),
    };
    (ABSTAIN_SLOT, value.into())
}

/// The slot update that records `reason`, unless the slots already hold it or a greater one.
pub(crate) fn raise_reason(
    slot: impl Fn(u64) -> Option<Bytes>,
    reason: VotingRestriction,
) -> Option<(u64, Bytes)> {
    let stored = stored_reason(slot).unwrap_or(VotingRestriction::MaybeLost);
    (reason > stored).then(|| reason_slot(reason))
}

/// The reason in the metadata slots, which never record `MaybeLost`.
pub(crate) fn stored_reason(slot: impl Fn(u64) -> Option<Bytes>) -> Option<VotingRestriction> {
    let value = slot(ABSTAIN_SLOT)?;
    if value == VOTE_IN_DOUBT {
        return Some(VotingRestriction::LostVote);
    }
    let (kind, rest) = value.split_first()?;
    Some(match (*kind, rest.try_into()) {
        (LOST_ENTRIES, Ok(term)) => VotingRestriction::LostTail { term: Term::from_le_bytes(term) },
        _ => VotingRestriction::Abstain,
    })
}

fn stored_index(log: &Log) -> Option<Index> {
    let value = log.meta(MAYBE_LOST_SLOT).filter(|value| !value.is_empty())?;
    Some(value.first_chunk().map_or(1, |index| Index::from_le_bytes(*index)))
}
