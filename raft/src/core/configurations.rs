//! The configurations that the core tracks: the newest committed one and all later ones.
//!
//! Each is a [`Membership`](crate::Membership) with the index of its log entry.

use hardlog::Index;

use crate::membership::Configuration;

/// Limit on configurations in the log that are not known to be committed. A leader has at most one.
pub(super) const UNCOMMITTED_MAX: usize = 2;

/// The newest configuration that is committed and those after it, oldest first.
#[derive(Clone, Debug)]
pub(super) struct Configurations {
    stack: Vec<Configuration>,
    /// The stack as of the last written save.
    written: Vec<Configuration>,
}

impl Configurations {
    /// Starts from the configurations recovered from the log. There must be at least one.
    pub(super) fn new(stack: Vec<Configuration>) -> Self {
        assert!(!stack.is_empty(), "a node must have at least one configuration");
        Self { written: stack.clone(), stack }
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
        let old = self.stack.iter().skip(1).take_while(|c| c.index <= commit).count();
        self.stack.drain(..old);
    }

    /// Replaces all configurations with that of an installed snapshot.
    pub(super) fn reset(&mut self, configuration: Configuration) {
        self.stack = vec![configuration];
    }

    /// The configurations for the next save, if they changed.
    pub(super) fn changes(&self) -> Option<Vec<Configuration>> {
        (self.stack != self.written).then(|| self.stack.clone())
    }

    pub(super) fn accepted(&mut self) {
        if self.stack != self.written {
            self.written.clone_from(&self.stack);
        }
    }

    /// Discards the changes that were not written.
    pub(super) fn abandon(&mut self) {
        self.stack.clone_from(&self.written);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Membership;

    fn at(index: Index) -> Configuration {
        Configuration {
            index,
            membership: Membership::of_voters([1, index + 1].into_iter().collect()),
        }
    }

    #[test]
    fn truncation_removes_only_uncommitted_configurations() {
        let mut stack = Configurations::new(vec![at(0)]);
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
        let mut stack = Configurations::new(vec![at(0)]);
        stack.push(at(5));
        assert_eq!(stack.changes().map(|all| all.len()), Some(2));
        stack.accepted();
        assert_eq!(stack.changes(), None);
        stack.truncated(5);
        stack.push(at(6));
        stack.abandon();
        assert_eq!(stack.newest().index, 5, "the log still holds entry 5");
    }
}
