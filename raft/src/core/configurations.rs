//! The configurations that the core tracks: the newest committed one and all later ones.
//!
//! Each is a [`Membership`](crate::membership::Membership) with the index of its log entry. The members of
//! earlier committed configurations are remembered too. That tells a removed node from one whose
//! addition this node has yet to see.

use hardlog::Index;

use crate::{
    membership::{Configuration, PAST_MEMBERS_MAX},
    message::NodeId,
};

/// Limit on configurations in the log that are not known to be committed. A leader has at most one.
pub(super) const UNCOMMITTED_MAX: usize = 2;

/// The newest configuration that is committed and those after it, oldest first.
#[derive(Clone, Debug)]
pub(super) struct Configurations {
    stack: Vec<Configuration>,
    /// The stack as of the last written save.
    written: Vec<Configuration>,
    /// The members of the committed configurations so far, in the order in which they were last
    /// seen in one.
    past_members: Vec<NodeId>,
    /// The past members as of the last written save.
    written_past_members: Vec<NodeId>,
}

impl Configurations {
    /// Starts from the configurations recovered from the log. There must be at least one.
    pub(super) fn new(stack: Vec<Configuration>, past_members: &[NodeId]) -> Self {
        assert!(!stack.is_empty(), "a node must have at least one configuration");
        let mut new = Self {
            written: stack.clone(),
            stack,
            past_members: Vec::new(),
            written_past_members: Vec::new(),
        };
        past_members.iter().for_each(|id| new.remember(*id));
        new.remember_committed();
        new.written_past_members.clone_from(&new.past_members);
        new
    }

    pub(super) fn past_members(&self) -> &[NodeId] {
        &self.past_members
    }

    fn remember(&mut self, id: NodeId) {
        self.past_members.retain(|known| *known != id);
        if self.past_members.len() == PAST_MEMBERS_MAX {
            self.past_members.remove(0);
        }
        self.past_members.push(id);
    }

    fn remember_committed(&mut self) {
        let members: Vec<_> = self.stack[0].membership.members().keys().copied().collect();
        members.into_iter().for_each(|id| self.remember(id));
    }

    pub(super) fn all(&self) -> &[Configuration] {
        &self.stack
    }

    pub(super) fn newest(&self) -> &Configuration {
        self.stack.last().expect("the committed one is never dropped")
    }

    pub(super) fn push(&mut self, configuration: Configuration) {
        let last = self.newest().index;
        assert!(configuration.index > last, "configuration {configuration:?} after {last}");
        self.stack.push(configuration);
    }

    /// The number of configurations that are not known to be committed.
    pub(super) fn uncommitted(&self) -> usize {
        self.stack.len() - 1
    }

    /// Drops the uncommitted configurations at or after `from`. Returns whether there were any.
    pub(super) fn truncated(&mut self, from: Index) -> bool {
        let before = self.stack.len();
        while self.stack.len() > 1 && self.newest().index >= from {
            self.stack.pop();
        }
        self.stack.len() < before
    }

    pub(super) fn committed(&mut self, commit: Index) {
        while self.stack.get(1).is_some_and(|next| next.index <= commit) {
            self.stack.remove(0);
            self.remember_committed();
        }
    }

    /// Replaces all configurations with that of an installed snapshot.
    pub(super) fn reset(&mut self, configuration: Configuration) {
        self.stack.truncate(1);
        // A joining node of an earlier release names no members in a snapshot that it takes before
        // the first membership change. The founding members are then still the committed ones.
        if !configuration.membership.is_empty() {
            self.stack[0] = configuration;
            self.remember_committed();
        }
    }

    /// The configurations for the next save, if they changed.
    pub(super) fn changes(&self) -> Option<Vec<Configuration>> {
        (self.stack != self.written).then(|| self.stack.clone())
    }

    pub(super) fn accepted(&mut self) {
        if self.stack != self.written {
            self.written.clone_from(&self.stack);
            self.written_past_members.clone_from(&self.past_members);
        }
    }

    /// Discards the changes that were not written.
    pub(super) fn abandon(&mut self) {
        self.stack.clone_from(&self.written);
        // A member whose addition is discarded would otherwise count as removed.
        self.past_members.clone_from(&self.written_past_members);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::Membership;

    fn at(index: Index) -> Configuration {
        Configuration {
            index,
            membership: Membership::of_voters([1, index + 1].into_iter().collect()),
        }
    }

    #[test]
    fn truncation_removes_only_uncommitted_configurations() {
        let mut stack = Configurations::new(vec![at(0)], &[]);
        stack.push(at(5));
        stack.push(at(9));
        stack.truncated(9);
        assert_eq!(stack.newest().index, 5);
        stack.committed(4);
        assert_eq!(stack.uncommitted(), 1);
        stack.committed(5);
        assert_eq!((stack.uncommitted(), stack.newest().index), (0, 5));
        stack.truncated(1);
        assert_eq!(stack.newest().index, 5, "a committed configuration is never dropped");
    }

    #[test]
    fn abandon_reverts_unwritten_appends_and_truncations() {
        let mut stack = Configurations::new(vec![at(0)], &[]);
        stack.push(at(5));
        assert_eq!(stack.changes().map(|all| all.len()), Some(2));
        stack.accepted();
        assert_eq!(stack.changes(), None);
        stack.truncated(5);
        stack.push(at(6));
        stack.committed(6);
        assert!(stack.past_members().contains(&7));
        stack.abandon();
        assert!(!stack.past_members().contains(&7), "node 7 is unknown again, and not removed");
        assert_eq!(stack.newest().index, 5, "the log still holds entry 5");
    }
}
