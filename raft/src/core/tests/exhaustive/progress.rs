//! Runs a cluster without faults, on its own timers and with an unlimited grace period.

use std::collections::VecDeque;

use bytes::Bytes;
use hardlog::{EntryId, Term};

use super::node::Node;
use crate::core::Lookup;

/// At least fifty election timeouts.
const TICKS_MAX: u32 = 300;

/// Whether a new command commits, in a log that starts with the `committed` entries.
pub(super) fn commits(mut nodes: [Node; 3], committed: &[(Term, Term)]) -> bool {
    for node in &mut nodes {
        node.is_full = false;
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
            for (to, state) in core.take_peer_states() {
                nodes[to as usize - 1].core.on_peer_state(from, state);
            }
            let mut wire = VecDeque::from(nodes[at].save());
            while let Some(message) = wire.pop_front() {
                let receiver = &mut nodes[message.to as usize - 1];
                receiver.core.step(message);
                wire.extend(receiver.save());
            }
            let core = &nodes[at].core;
            let is_committed = |id: &EntryId| {
                id.index <= core.commit() && core.term_at(id.index) == Lookup::Present(id.term)
            };
            if proposed.iter().any(is_committed) {
                let is_complete = (1..)
                    .zip(committed)
                    .all(|(index, (term, _))| core.term_at(index) == Lookup::Present(*term));
                return is_complete && nodes.iter().all(|node| node.core.violation().is_none());
            }
        }
    }
    false
}
