//! A plain Raft library for three nodes, with a log that syncs at once.
//!
//! An exchange is a request and its answer. A leader counts acknowledgements in a step of its own,
//! so it may still commit an entry that a follower has lost since. A membership is in force as soon
//! as its entry is in the log.

use std::collections::BTreeSet;

pub(super) type NodeId = usize;
pub(super) type Term = u8;
/// The term and index of a log's last entry.
pub(super) type Position = (Term, usize);

pub(super) const IDS: [NodeId; 3] = [0, 1, 2];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Entry {
    pub(super) term: Term,
    /// The voter that this entry removes, if any.
    pub(super) removes: Option<NodeId>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Role {
    #[default]
    Follower,
    /// Holds which nodes have voted for it.
    Candidate([bool; 3]),
    /// Holds the last index that each node has acknowledged.
    Leader([usize; 3]),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) term: Term,
    pub(super) voted_for: Option<NodeId>,
    pub(super) role: Role,
    pub(super) log: Vec<Entry>,
    /// A full disk stores votes, but no entries.
    pub(super) is_full: bool,
}

impl Node {
    pub(super) fn last(&self) -> Position {
        (self.log.last().map_or(0, |entry| entry.term), self.log.len())
    }

    pub(super) fn is_leader(&self) -> bool {
        matches!(self.role, Role::Leader(_))
    }

    pub(super) fn is_voter(&self, id: NodeId) -> bool {
        self.log.iter().all(|entry| entry.removes != Some(id))
    }

    pub(super) fn voters(&self) -> BTreeSet<NodeId> {
        IDS.into_iter().filter(|id| self.is_voter(*id)).collect()
    }

    /// Two voters are the majority of both two and three.
    fn is_quorum(&self, agrees: impl Fn(NodeId) -> bool) -> bool {
        IDS.into_iter().filter(|id| self.is_voter(*id) && agrees(*id)).count() >= 2
    }

    fn learn_term(&mut self, term: Term) {
        if term > self.term {
            self.term = term;
            self.voted_for = None;
            self.role = Role::Follower;
        }
    }

    pub(super) fn campaign(&mut self) {
        self.term += 1;
        self.voted_for = Some(self.id);
        self.role = Role::Candidate(IDS.map(|id| id == self.id));
    }

    pub(super) fn request_vote(&mut self, voter: &mut Self) {
        voter.learn_term(self.term);
        self.learn_term(voter.term);
        let Role::Candidate(mut votes) = self.role else { return };
        if voter.voted_for.is_some_and(|id| id != self.id) || self.last() < voter.last() {
            return;
        }
        voter.voted_for = Some(self.id);
        votes[voter.id] = true;
        self.role = Role::Candidate(votes);
        if self.is_quorum(|id| votes[id]) {
            self.role = Role::Leader([0; 3]);
            self.propose(None);
        }
    }

    pub(super) fn propose(&mut self, removes: Option<NodeId>) {
        if !self.is_full {
            self.log.push(Entry { term: self.term, removes });
        }
    }

    /// Copies this leader's log to a follower.
    pub(super) fn replicate(&mut self, follower: &mut Self) {
        follower.learn_term(self.term);
        self.learn_term(follower.term);
        let Role::Leader(acknowledged) = &mut self.role else { return };
        follower.role = Role::Follower;
        if follower.is_full {
            return;
        }
        if !follower.log.starts_with(&self.log) {
            follower.log.clone_from(&self.log);
        }
        acknowledged[follower.id] = self.log.len();
    }

    /// Returns the entries that this node may commit. A leader that commits its removal steps down.
    pub(super) fn commit(&mut self) -> &[Entry] {
        let Role::Leader(acknowledged) = self.role else { return &[] };
        let is_committed = |index: &usize| {
            self.log[index - 1].term == self.term
                && self.is_quorum(|id| id == self.id || acknowledged[id] >= *index)
        };
        let commit = (1..=self.log.len()).rfind(is_committed).unwrap_or(0);
        if self.log[..commit].iter().any(|entry| entry.removes == Some(self.id)) {
            self.role = Role::Follower;
        }
        &self.log[..commit]
    }
}
