//! The errors of the core: requests that it refuses, and messages that no correct peer sends.

use hardlog::{Index, Term};

use super::ChangeError;
use crate::message::NodeId;

/// The reason why a proposal, read or membership change was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// This node is not the leader.
    #[error("this node does not lead (leader: {leader:?})")]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// Too many requests are pending, or the leader cannot commit.
    #[error("too many requests are pending")]
    Busy,
    /// The command is larger than [`Config::command_bytes_max`](crate::Config::command_bytes_max).
    #[error("the command is too large")]
    TooLarge,
    /// A leadership transfer is in progress. Proposals are refused until it completes or times out.
    #[error("a leadership transfer is in progress")]
    Transferring,
    /// The previous membership change is uncommitted, or the leader has not committed an entry in
    /// its term. Proceeding could let two leaders make conflicting changes.
    #[error("another change is under way, or the leader has committed nothing yet")]
    ChangeUnderWay,
    /// The node lags or does not respond, and the change depends on it: it would become a voter, or
    /// the remaining voters would have no live majority without it.
    #[error("node {0} has not caught up")]
    NotCaughtUp(NodeId),
    /// The change is invalid for the current membership.
    #[error(transparent)]
    Change(#[from] ChangeError),
    /// The transfer's target did not take over in time. This node is still the leader.
    #[error("the leadership transfer timed out; this node is still the leader")]
    GivenUp,
    /// The new node would protect the data less than a member does.
    #[error(
        "cannot add node {id}: it lacks {what} that a member has; start it with the members' \
         settings, or force the change",
        what = if *.encryption { "the encryption" } else { "a safeguard of the application" }
    )]
    LacksSafeguards {
        /// The new node.
        id: NodeId,
        /// Whether it lacks encryption.
        encryption: bool,
        /// The [bits of the application](crate::NodeBuilder::safeguards) that it lacks.
        application: u32,
    },
    /// A member has safeguards, and the new node has not told the leader whether it has them too.
    #[error(
        "cannot add node {0}: it has not told the leader how it protects the data; start it first, \
         with this release and with all members as its peers, or force the change"
    )]
    SafeguardsUnknown(NodeId),
}

/// A peer sent a message that no correct node sends. Continuing could lose committed entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    /// A leader wants to replace a committed entry.
    #[error("node {from} would replace entry {index}, which is committed up to {commit}")]
    CommittedConflict {
        /// The sender.
        from: NodeId,
        /// The index of the conflicting entry.
        index: Index,
        /// This node's commit index.
        commit: Index,
    },
    /// Two nodes claim to lead the same term.
    #[error("node {from} claims to lead term {term}, which another node leads")]
    TwoLeaders {
        /// The sender.
        from: NodeId,
        /// The contested term.
        term: Term,
    },
    /// A leader's configuration cannot be decoded. It is from a newer version, or is corrupt.
    #[error("node {from} sent a configuration at {index} that this version cannot read")]
    UnknownConfiguration {
        /// The sender.
        from: NodeId,
        /// The index of the configuration entry.
        index: Index,
    },
}
