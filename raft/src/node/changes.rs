//! Membership change requests, and the log messages that record each change with its origin.

use std::fmt;

use hardlog::Index;

use super::Runner;
use crate::{
    AdminError, NodeId, ProposeError,
    membership::{Change, Member, Membership},
};

/// A membership change with options.
///
/// ```
/// use hardlog_raft::{membership::Change, types::ChangeRequest};
///
/// let request = ChangeRequest::from(Change::Remove { id: 3 }).origin("admin API, 10.0.0.9");
/// assert_eq!(request.to_string(), "remove node 3, from admin API, 10.0.0.9");
/// ```
#[derive(Clone, Debug)]
pub struct ChangeRequest {
    pub(super) change: Change,
    pub(super) force: bool,
    origin: String,
}

impl From<Change> for ChangeRequest {
    fn from(change: Change) -> Self {
        Self { change, force: false, origin: "the application".to_owned() }
    }
}

impl ChangeRequest {
    /// Names the requester in the node's log messages. The origin is not replicated.
    #[must_use]
    pub fn origin(self, origin: impl Into<String>) -> Self {
        Self { origin: origin.into(), ..self }
    }

    /// Whether to make the change even if no majority of the new voters is reachable. The cluster
    /// is then unavailable until enough of them return. It also lets a member take an address that a
    /// joining node has announced, and adds a node without the members'
    /// [safeguards](super::NodeBuilder::safeguards).
    #[must_use]
    pub fn force(self, force: bool) -> Self {
        Self { force, ..self }
    }

    pub(super) fn log_outcome(&self, outcome: Result<Index, AdminError>) {
        match outcome {
            Ok(index) => tracing::info!("membership change committed at index {index}: {self}"),
            Err(AdminError::Node(ProposeError::Unknown)) => {
                tracing::warn!("membership change has an unknown outcome: {self}");
            }
            Err(error) => tracing::info!(%error, "membership change refused: {self}"),
        }
    }
}

impl fmt::Display for ChangeRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.change {
            Change::AddLearner { id, member, promote } => {
                let kind = if *promote { "node" } else { "learner" };
                write!(f, "add {kind} {}", describe_member(*id, member))
            }
            Change::Promote { id } => write!(f, "promote node {id}"),
            Change::Update { id, member } => {
                write!(f, "update node {}", describe_member(*id, member))
            }
            Change::Remove { id } => write!(f, "remove node {id}"),
            Change::Voters { ids } => write!(f, "set the voters to {ids:?}"),
        }?;
        write!(f, "{}, from {}", if self.force { " (forced)" } else { "" }, self.origin)
    }
}

impl Runner {
    /// Logs and publishes the configuration if it has changed. A configuration takes effect when it
    /// is appended, so this runs before the change can be committed and acknowledged.
    pub(super) fn announce_membership(&mut self) {
        let core = self.driver.core();
        let Some(newest) = core.configurations().last().filter(|c| **c != self.announced) else {
            return;
        };
        let same_voters = newest.membership.voters() == self.announced.membership.voters();
        let origin = match core.leader() {
            _ if newest.index < self.announced.index => "an uncommitted change was undone".into(),
            None => "replicated from an earlier leader".into(),
            Some(id) if id != core.id() => format!("replicated from node {id}"),
            _ if self.driver.is_requested(newest.index) => "requested on this node".into(),
            _ if self.announced.membership.is_joint() => "automatic end of a joint change".into(),
            _ if same_voters => "automatic address update".into(),
            _ => "automatic promotion".into(),
        };
        let members = describe(&newest.membership);
        tracing::info!("membership as of index {} ({origin}): {members}", newest.index);
        self.announced = newest.clone();
        self.publish_cluster();
    }
}

fn describe(membership: &Membership) -> String {
    let members = membership.members().iter().map(|(id, member)| {
        let role = match (membership.voters().contains(*id), membership.is_learner(*id)) {
            (true, _) => "voter",
            (false, true) => "learner",
            (false, false) => "outgoing voter",
        };
        format!("{role} {}", describe_member(*id, member))
    });
    members.collect::<Vec<_>>().join(", ")
}

fn describe_member(id: NodeId, member: &Member) -> String {
    member.address.map_or_else(|| id.to_string(), |address| format!("{id} at {address}"))
}
