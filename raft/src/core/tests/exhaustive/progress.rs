//! Runs a cluster on its own timers, with an unlimited grace period and without further faults.

use std::collections::VecDeque;

use bytes::Bytes;
use hardlog::{EntryId, Term};

use super::node::{IDS, Node};
use crate::{
    RoleName,
    core::Lookup,
    message::{Body, NodeId},
};

/// At least fifty election timeouts.
const TICKS_MAX: u32 = 300;

/// A fault of one node that never ends.
#[derive(Clone, Copy, PartialEq)]
enum Lasting {
    Nothing,
    FullDisk(NodeId),
    /// The node sends everything except entries.
    CannotSend(NodeId),
}

/// Whether a new command commits once all faults have ended, and also while a minority is impaired.
pub(super) fn holds(nodes: [&Node; 3], committed: &[(Term, Term)]) -> bool {
    // After a removal or a possible loss, the other two nodes may need the third.
    let has_spare_voter = nodes.iter().all(|node| {
        node.core.restriction().is_none() && node.core.membership().members().len() == IDS.len()
    });
    let mut faults = vec![Lasting::Nothing];
    match nodes.iter().find(|node| node.is_full) {
        _ if !has_spare_voter => {}
        Some(node) => faults.push(Lasting::FullDisk(node.core.id())),
        None => faults.extend(IDS.map(Lasting::CannotSend)),
    }
    faults.into_iter().all(|fault| commits(nodes.map(Node::clone), committed, fault))
}

/// Whether a leader can apply a new command, in a log that starts with the `committed` entries.
fn commits(mut nodes: [Node; 3], committed: &[(Term, Term)], fault: Lasting) -> bool {
    for node in &mut nodes {
        node.is_full = fault == Lasting::FullDisk(node.core.id());
        node.core.config.pre_vote = true;
        node.core.config.check_quorum = true;
    }
    let mut proposed: Vec<EntryId> = Vec::new();
    for _ in 0..TICKS_MAX {
        for at in 0..nodes.len() {
            let core = &mut nodes[at].core;
            let from = core.id();
            core.tick();
            if proposed.iter().all(|id| id.term != core.term()) {
                proposed.extend(core.propose(&Bytes::new()));
            }
            let backpressure = core.take_backpressure();
            for (to, state) in core.take_peer_states() {
                nodes[to as usize - 1].core.on_peer_state(from, state);
            }
            if let Some(leader) = backpressure {
                nodes[leader as usize - 1].core.on_backpressure(from);
            }
            let mut wire = VecDeque::from(nodes[at].save());
            while let Some(message) = wire.pop_front() {
                let is_append = matches!(message.body, Body::Append { .. });
                if is_append && fault == Lasting::CannotSend(message.from) {
                    continue;
                }
                let receiver = &mut nodes[message.to as usize - 1];
                receiver.core.step(message);
                wire.extend(receiver.save());
            }
            let core = &nodes[at].core;
            let is_committed = |id: &EntryId| {
                id.index <= core.commit().min(core.durable_index())
                    && core.term_at(id.index) == Lookup::Present(id.term)
            };
            if core.role() == RoleName::Leader && proposed.iter().any(is_committed) {
                let is_complete = (1..)
                    .zip(committed)
                    .all(|(index, (term, _))| core.term_at(index) == Lookup::Present(*term));
                return is_complete && nodes.iter().all(|node| node.core.violation().is_none());
            }
        }
    }
    false
}
