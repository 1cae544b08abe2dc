//! Holds the replies that wait for their saves to become durable.
//!
//! Requests keep arriving while a sync hangs or the disk is full. Raft tolerates lost replies, so a
//! long queue keeps only the newest reply of each kind for each save and peer. Its length then
//! depends on the unsynced saves, and not on the number of requests.

use std::collections::{HashSet, VecDeque};

use crate::{
    durable::{DeferredReply, Durable, SaveNumber},
    message::Message,
};

/// A queue of up to this length loses no reply.
const LOSSLESS_LEN: usize = 256;

#[derive(Default)]
pub(super) struct DeferredReplies {
    /// Oldest first.
    queue: VecDeque<DeferredReply<Message>>,
    /// The length after superseded replies were last dropped, or any shorter length since.
    pruned_len: usize,
}

impl DeferredReplies {
    pub(super) fn extend(&mut self, replies: Vec<DeferredReply<Message>>) {
        self.pruned_len = self.pruned_len.min(self.queue.len());
        self.queue.extend(replies);
    }

    /// Takes the oldest reply, if `proof` covers it.
    pub(super) fn pop_durable(&mut self, proof: Durable) -> Option<Message> {
        let opened = self.queue.pop_front()?.open(proof);
        opened.map_err(|reply| self.queue.push_front(reply)).ok()
    }

    /// Drops the superseded replies of a long queue.
    pub(super) fn prune(&mut self) {
        // Waiting for the length to double keeps the amortised cost constant.
        if self.queue.len() <= LOSSLESS_LEN.max(2 * self.pruned_len) {
            return;
        }
        let mut seen = HashSet::new();
        for reply in std::mem::take(&mut self.queue).into_iter().rev() {
            if seen.insert(reply.subject()) {
                self.queue.push_front(reply);
            }
        }
        self.pruned_len = self.queue.len();
    }

    /// Drops the replies that depend on save `number`, which will never be written.
    pub(super) fn abandon(&mut self, number: SaveNumber) {
        self.queue.retain(|reply| reply.needs() < number);
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.queue.len()
    }
}
