//! Starts a node with settings beyond its [`NodeConfig`].

use super::{Contacts, Node, NodeConfig, RepairConfig, start};
use crate::{Error, Policy, StateMachine, safeguards::Safeguards};

/// With [`NodeConfig::SNAPSHOT_AUTO`]: the least bytes of log between two snapshots.
const AUTO_INTERVAL_MIN: u64 = 64 << 20;
/// With [`NodeConfig::SNAPSHOT_AUTO`]: the interval as a multiple of the snapshot's size.
const AUTO_SIZE_FACTOR: u32 = 2;

/// Optional settings of a node, from [`Node::builder`].
#[derive(Debug)]
#[must_use]
pub struct NodeBuilder {
    pub(super) config: NodeConfig,
    pub(super) contacts: Contacts,
    pub(super) repair: RepairConfig,
    pub(super) policy: Policy,
    pub(super) safeguards: u32,
    pub(super) dropped: Safeguards,
}

impl Node {
    /// Prepares a node. Unlike [`Node::start`], it repairs a corrupt log from its peers by default.
    pub fn builder(config: NodeConfig) -> NodeBuilder {
        let (contacts, repair, policy, dropped) = Default::default();
        NodeBuilder { config, contacts, repair, policy, safeguards: 0, dropped }
    }
}

impl NodeBuilder {
    /// Sets the host names and application data of the peers.
    pub fn contacts(self, contacts: Contacts) -> Self {
        Self { contacts, ..self }
    }

    /// Limits or disables repair from peers.
    pub fn repair(self, repair: RepairConfig) -> Self {
        Self { repair, ..self }
    }

    /// Sets how the node handles power cuts, slow disks and lagging followers.
    pub fn policy(self, policy: Policy) -> Self {
        Self { policy, ..self }
    }

    /// Declares how the application protects this node's data, for example with a password. The
    /// application assigns the bits. The log records them, and a later start without one fails.
    ///
    /// A node that lacks a member's bit, or a member's encryption, is added only by a
    /// [forced](super::ChangeRequest::force) change. Otherwise it stops before it stores an entry.
    pub fn safeguards(self, safeguards: u32) -> Self {
        Self { safeguards, ..self }
    }

    /// Lets the node run without these safeguards, although its log records them or its peers have
    /// them. One start is enough. Set it only when an operator asks for it. The start fails if the
    /// node has one of them, so that the setting cannot stay on for a safeguard that is in use.
    pub fn drop_safeguards(self, dropped: Safeguards) -> Self {
        Self { dropped, ..self }
    }

    /// Opens the log, restores the state machine and starts the node's threads.
    ///
    /// # Errors
    /// As [`Node::start`].
    pub fn start<S: StateMachine>(self, machine: S) -> Result<Node, Error> {
        start::start(self.resolve_snapshot_interval(), machine)
    }

    fn resolve_snapshot_interval(mut self) -> Self {
        if self.config.snapshot_every_bytes == NodeConfig::SNAPSHOT_AUTO {
            self.config.snapshot_every_bytes = AUTO_INTERVAL_MIN;
            if self.policy.snapshot_size_factor == 0 {
                self.policy.snapshot_size_factor = AUTO_SIZE_FACTOR;
            }
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_default_snapshot_interval_scales() {
        let resolved = |config| {
            let builder = Node::builder(config).resolve_snapshot_interval();
            (builder.config.snapshot_every_bytes, builder.policy.snapshot_size_factor)
        };
        let default = || NodeConfig::new(1, 1, [], "unused");
        assert_eq!(resolved(default()), (64 << 20, 2));
        for bytes in [0, 64 << 20, u64::MAX] {
            assert_eq!(
                resolved(NodeConfig { snapshot_every_bytes: bytes, ..default() }),
                (bytes, 0)
            );
        }
    }
}
