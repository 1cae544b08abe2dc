//! Cluster membership (section 6; dissertation 4): voters, learners, and changes to them.
//!
//! A [`Membership`] is an immutable value. A change produces a new one, which is stored as a log
//! entry. It takes effect as soon as it is appended, committed or not, and is reverted if the entry
//! is truncated.
//!
//! There are two kinds of change:
//! - A single-server change adds a learner, promotes it, removes a node or updates its address. The
//!   old and new majorities overlap, so one entry suffices (dissertation 4.1).
//! - An arbitrary change of voters goes through a *joint* membership, which needs a majority of
//!   both the old and the new voters (section 6). The leader then switches to the new voters
//!   automatically.
//!
//! INVARIANT: the members are exactly the voters and the learners, and no learner is a voter. There
//! is at least one voter, except in the empty membership of a node that is waiting to be added.
//! INVARIANT: an encoded membership fits in a metadata slot of the log.
//!
//! The core decides when a change is allowed (`core/reconfigure.rs`). Like the core, this module is
//! deterministic and does no I/O.

// These would break determinism, as in the core.
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

pub(crate) mod quorum;

use std::collections::{BTreeMap, BTreeSet};

use hardlog::Index;
use serde::{Deserialize, Serialize};

#[doc(inline)]
pub use self::quorum::{Tally, Voters};
#[doc(inline)]
pub use crate::member::{ABOUT_MAX, Member};
use crate::{
    codec::{decode_small, encode_small},
    message::NodeId,
};

/// The maximum number of members in a cluster.
pub const MEMBERS_MAX: usize = 32;
/// The number of past members that a node remembers. Their ids fit in a metadata slot.
pub(crate) const PAST_MEMBERS_MAX: usize = 500;
/// The maximum size of an encoded membership, which is the limit of a metadata slot.
pub(crate) const ENCODED_MAX: u64 = 4096;

/// The members of a cluster and their roles.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    members: BTreeMap<NodeId, Member>,
    voters: Voters,
    /// The old voters, while the membership is joint.
    outgoing: Voters,
    /// The learners, and whether each is promoted automatically once it has caught up.
    learners: BTreeMap<NodeId, bool>,
}

/// A membership and the index of its log entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Configuration {
    /// The index of the entry, or 0 for the initial configuration.
    pub index: Index,
    /// The membership that the entry sets.
    pub membership: Membership,
}

/// A requested change of the membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Adds a learner, which receives the log but does not count toward a quorum.
    AddLearner {
        /// The node's id, which must not be a member yet.
        id: NodeId,
        /// Its address and metadata.
        member: Member,
        /// Whether the leader makes it a voter as soon as it has caught up.
        promote: bool,
    },
    /// Promotes a learner that has caught up to a voter.
    Promote {
        /// The learner to promote.
        id: NodeId,
    },
    /// Replaces a member's address or application metadata. The voters do not change.
    Update {
        /// The member to update.
        id: NodeId,
        /// Its new address and metadata.
        member: Member,
    },
    /// Removes a member, which may be the leader itself.
    Remove {
        /// The member to remove.
        id: NodeId,
    },
    /// Replaces all voters at once, through a joint membership. New voters must be learners that
    /// have caught up. Current voters that are not listed are removed.
    Voters {
        /// The new set of voters.
        ids: BTreeSet<NodeId>,
    },
}

/// The reason why a change is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// The node is already a member.
    #[error("node {0} is already a member")]
    Member(NodeId),
    /// The node is not a member.
    #[error("node {0} is not a member")]
    Unknown(NodeId),
    /// The node is not a learner.
    #[error("node {0} is not a learner")]
    NotALearner(NodeId),
    /// The target of a leadership transfer is not a voter, or is the leader itself.
    #[error("node {0} is not another voter")]
    NotAVoter(NodeId),
    /// The change would leave no voter, or a leadership transfer has no possible target.
    #[error("no voter would be left")]
    NoVoter,
    /// A joint membership is in effect. The leader will soon leave it automatically.
    #[error("the membership is joint")]
    Joint,
    /// The change would have no effect.
    #[error("nothing would change")]
    Nothing,
    /// There are more than [`MEMBERS_MAX`] members, or a member has id 0 or more than
    /// [`ABOUT_MAX`] bytes of metadata.
    #[error("too many members, a member's metadata is too large, or a node id is 0")]
    Limits,
}

impl Membership {
    /// A membership of `voters`, without addresses or metadata.
    #[must_use]
    pub fn of_voters(voters: Voters) -> Self {
        Self::of(voters.iter().map(|id| (id, Member::default())))
    }

    /// A membership in which all of `members` are voters.
    pub fn of(members: impl IntoIterator<Item = (NodeId, Member)>) -> Self {
        let members: BTreeMap<_, _> = members.into_iter().collect();
        Self { voters: members.keys().copied().collect(), members, ..Self::default() }
    }

    // ---- queries

    /// All members, in order of their ids.
    #[must_use]
    pub fn members(&self) -> &BTreeMap<NodeId, Member> {
        &self.members
    }

    /// Whether the node is a voter or a learner.
    #[must_use]
    pub fn contains(&self, id: NodeId) -> bool {
        self.members.contains_key(&id)
    }

    /// Whether the node is a voter. In a joint membership, old voters count too.
    #[must_use]
    pub fn is_voter(&self, id: NodeId) -> bool {
        self.voters.contains(id) || self.outgoing.contains(id)
    }

    /// Whether the node is a learner.
    #[must_use]
    pub fn is_learner(&self, id: NodeId) -> bool {
        self.learners.contains_key(&id)
    }

    /// The voters. In a joint membership, these are the new voters.
    #[must_use]
    pub fn voters(&self) -> &Voters {
        &self.voters
    }

    /// The old voters of a joint membership. Empty otherwise.
    #[must_use]
    pub fn outgoing(&self) -> &Voters {
        &self.outgoing
    }

    /// The learners, and whether they become voters once they have caught up.
    #[must_use]
    pub fn learners(&self) -> &BTreeMap<NodeId, bool> {
        &self.learners
    }

    /// Whether decisions need a majority of both the old and the new voters.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Whether no other node votes. In a joint membership, old voters count too.
    pub(crate) fn is_sole_voter(&self, id: NodeId) -> bool {
        !self.is_joint() && self.voters.iter().eq([id])
    }

    /// Whether the node is the only member, so that there are no learners either.
    pub(crate) fn has_only(&self, id: NodeId) -> bool {
        self.members.keys().eq([&id])
    }

    /// Whether there are no members, as on a node that is waiting to be added.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    // ---- quorums

    /// Counts the votes. `answer` returns a voter's decision, or `None` if it has not replied.
    pub fn tally(&self, answer: impl Fn(NodeId) -> Option<bool>) -> Tally {
        quorum::joint_tally(&self.voters, &self.outgoing, answer)
    }

    /// The largest value that a quorum has reached. A joint quorum needs both majorities.
    pub fn agreed(&self, value: impl Fn(NodeId) -> u64) -> u64 {
        quorum::joint_agreed(&self.voters, &self.outgoing, value)
    }

    // ---- changes

    /// The membership after a change.
    ///
    /// # Errors
    /// If the change is invalid for this membership. A joint membership accepts no change.
    pub fn after(&self, change: &Change) -> Result<Self, ChangeError> {
        if self.is_joint() {
            return Err(ChangeError::Joint);
        }
        let mut next = self.clone();
        match change {
            Change::AddLearner { id, member, promote } => {
                if self.contains(*id) {
                    return Err(ChangeError::Member(*id));
                }
                next.members.insert(*id, member.clone());
                next.learners.insert(*id, *promote);
            }
            Change::Promote { id } => {
                if next.learners.remove(id).is_none() {
                    return Err(ChangeError::NotALearner(*id));
                }
                next.voters.insert(*id);
            }
            Change::Update { id, member } => match next.members.get_mut(id) {
                None => return Err(ChangeError::Unknown(*id)),
                Some(before) if before == member => return Err(ChangeError::Nothing),
                Some(before) => before.clone_from(member),
            },
            Change::Remove { id } => {
                if next.members.remove(id).is_none() {
                    return Err(ChangeError::Unknown(*id));
                }
                next.learners.remove(id);
                next.voters.remove(*id);
            }
            Change::Voters { ids } => next = self.joint(ids)?,
        }
        if next.voters.is_empty() {
            return Err(ChangeError::NoVoter);
        }
        if next.is_valid() { Ok(next) } else { Err(ChangeError::Limits) }
    }

    fn joint(&self, ids: &BTreeSet<NodeId>) -> Result<Self, ChangeError> {
        let voters: Voters = ids.iter().copied().collect();
        if voters == self.voters {
            return Err(ChangeError::Nothing);
        }
        if let Some(unknown) = ids.iter().find(|id| !self.contains(**id)) {
            return Err(ChangeError::NotALearner(*unknown));
        }
        let mut next = self.clone();
        next.learners.retain(|id, _| !ids.contains(id));
        next.outgoing = std::mem::replace(&mut next.voters, voters);
        Ok(next)
    }

    /// The membership that follows a joint one: the new voters alone, and the learners.
    #[must_use]
    pub fn leave_joint(&self) -> Self {
        let mut next = self.clone();
        next.outgoing = Voters::default();
        let Self { members, voters, learners, .. } = &mut next;
        members.retain(|id, _| voters.contains(*id) || learners.contains_key(id));
        next
    }

    /// Whether the module's invariants and limits hold. Input from disk or peers is checked first.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let voters = || self.voters.iter().chain(self.outgoing.iter());
        let small = |(id, member): (&NodeId, &Member)| *id > 0 && member.about.len() <= ABOUT_MAX;
        let placed = |id: &NodeId| self.is_voter(*id) || self.is_learner(*id);
        self.members.len() <= MEMBERS_MAX
            && self.members.iter().all(small)
            && self.members.keys().all(placed)
            && voters().all(|id| self.contains(id) && !self.is_learner(id))
            && self.learners.keys().all(|id| self.contains(*id))
            && self.members.is_empty() == self.voters.is_empty()
    }

    /// Encodes the membership in at most 4 KiB.
    ///
    /// # Panics
    /// If [`Self::is_valid`] is false.
    pub(crate) fn encode(&self) -> Vec<u8> {
        assert!(self.is_valid(), "{self:?} violates the membership invariants");
        encode_small(self, ENCODED_MAX).expect("the limits of a membership keep it below 4 KiB")
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        decode_small(bytes, ENCODED_MAX).filter(Self::is_valid)
    }
}

impl Configuration {
    /// Encodes the configuration for a snapshot's metadata or a slot of the log.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = self.index.to_le_bytes().to_vec();
        bytes.extend(self.membership.encode());
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (index, membership) = bytes.split_first_chunk()?;
        let membership = Membership::decode(membership)?;
        Some(Self { index: u64::from_le_bytes(*index), membership })
    }
}

#[cfg(test)]
mod tests;
