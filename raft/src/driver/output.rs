//! The messages and tasks that the driver leaves to its node.

use crate::{
    core::PeerState,
    message::{HandoverNotice, Message, NodeId},
    repair::{RepairRequest, RepairResponse},
    tasks::TransferTask,
};

/// The work that one iteration of the driver produces for the node.
#[derive(Default)]
pub(crate) struct Output {
    pub(crate) send: Vec<Message>,
    pub(crate) transfer_tasks: Vec<TransferTask>,
    /// This node's new rollback counters, and the peers to send them to.
    pub(crate) counters: Vec<(NodeId, u64)>,
    /// This node's state, and the peers to send it to.
    pub(crate) states: Vec<(NodeId, PeerState)>,
    /// The leader, if it must be told that this node cannot store its data now.
    pub(crate) backpressure: Option<NodeId>,
    /// Offers of leadership and replies to them, with their receivers.
    pub(crate) handover: Vec<(NodeId, HandoverNotice)>,
    /// Requests to peers for data that this log is missing.
    pub(crate) repair_requests: Vec<(NodeId, RepairRequest)>,
    /// Responses to peers' repair requests.
    pub(crate) repair_responses: Vec<(NodeId, RepairResponse)>,
    /// A write or a queued command has to wait briefly, so the node should call `pump` again soon.
    pub(crate) retry_soon: bool,
}
