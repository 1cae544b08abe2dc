//! Tracks the snapshots being sent to followers, and retries stalled transfers.
//!
//! One chunk is in flight at a time, and the follower's reply requests the next. Replies may be
//! lost, so a stalled transfer is offered again and eventually aborted. The core then probes the
//! follower again.
//!
//! No message ends a transfer for its receiver, which therefore drops one that it no longer needs.

use std::collections::BTreeMap;

use hardlog::{EntryId, Index};

use super::{Driver, Output};
use crate::{
    core::{Core, LogView, progress::Progress},
    message::{NodeId, SnapshotChunk},
    tasks::TransferTask,
};

/// Ticks without an answer after which a snapshot is offered again.
const OFFER_RETRY_TICKS: u32 = 15;
/// Offers without progress after which the transfer is aborted.
const OFFERS_MAX: u32 = 10;
/// Ticks without a chunk after which a receiver may delete its partial file.
const ABANDON_TICKS: u64 = 100;

#[derive(Debug, Default)]
pub(super) struct Transfers(BTreeMap<NodeId, Transfer>);

#[derive(Debug)]
struct Transfer {
    id: EntryId,
    /// The offset that was last requested.
    offset: Option<u64>,
    /// Ticks since the follower last requested a chunk, or since the transfer began.
    quiet_ticks: u32,
    /// How often the snapshot has been offered since the follower last made progress.
    offers: u32,
}

impl Transfers {
    /// Starts sending the snapshot `id` to a follower.
    pub(super) fn begin(&mut self, to: NodeId, id: EntryId, out: &mut Output) {
        self.0.insert(to, Transfer { id, offset: None, quiet_ticks: 0, offers: 1 });
        out.transfer_tasks.push(TransferTask::Offer { to, id });
    }

    /// Handles a request for the chunk at `offset`. A quick repeat is ignored as a duplicate.
    pub(super) fn on_chunk_request(
        &mut self,
        to: NodeId,
        id: EntryId,
        offset: u64,
        out: &mut Output,
    ) {
        let Some(transfer) = self.0.get_mut(&to).filter(|transfer| transfer.id == id) else {
            return;
        };
        if transfer.offset == Some(offset) && transfer.quiet_ticks < OFFER_RETRY_TICKS / 2 {
            return;
        }
        if transfer.offset.is_none_or(|before| offset > before) {
            transfer.offers = 0;
        }
        transfer.offset = Some(offset);
        transfer.quiet_ticks = 0;
        out.transfer_tasks.push(TransferTask::SendChunk { to, id, offset });
    }

    pub(super) fn remove(&mut self, to: NodeId) {
        self.0.remove(&to);
    }

    /// Ends the transfers to followers that no longer need a snapshot.
    pub(super) fn retain<L: LogView>(&mut self, core: &Core<L>, out: &mut Output) {
        let needs = |id: &NodeId| {
            let peer = core.followers().and_then(|followers| followers.get(id));
            peer.is_some_and(|peer| peer.progress == Progress::Snapshot)
        };
        self.0.retain(|to, _| {
            let keep = needs(to);
            if !keep {
                out.transfer_tasks.push(TransferTask::Close { to: *to });
            }
            keep
        });
    }

    /// Advances by one tick. Returns the followers whose transfers were aborted.
    pub(super) fn tick(&mut self, out: &mut Output) -> Vec<NodeId> {
        let mut failed = Vec::new();
        for (to, transfer) in &mut self.0 {
            transfer.quiet_ticks += 1;
            if !transfer.quiet_ticks.is_multiple_of(OFFER_RETRY_TICKS) {
                continue;
            }
            transfer.offers += 1;
            if transfer.offers > OFFERS_MAX {
                failed.push(*to);
                out.transfer_tasks.push(TransferTask::Close { to: *to });
            } else {
                out.transfer_tasks.push(TransferTask::Offer { to: *to, id: transfer.id });
            }
        }
        failed.iter().for_each(|to| self.remove(*to));
        failed
    }

    /// The followers that are being sent a snapshot before `index`.
    pub(super) fn before(&self, index: Index) -> Vec<NodeId> {
        self.0.iter().filter(|(_, it)| it.id.index < index).map(|(to, _)| *to).collect()
    }

    /// The first index that must not be trimmed, because it follows a snapshot being sent.
    pub(super) fn floor(&self) -> Index {
        self.0.values().map(|transfer| transfer.id.index + 1).min().unwrap_or(Index::MAX)
    }
}

/// The last chunk that this node has received, which may have left a partial file.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastChunk {
    /// The index of its snapshot.
    index: Index,
    tick: u64,
    /// The log has refused a batch for lack of space since then.
    pub(super) is_in_the_way: bool,
}

impl Driver {
    /// Passes a chunk to the worker.
    pub(super) fn store_chunk(&mut self, from: NodeId, chunk: SnapshotChunk, out: &mut Output) {
        let (index, tick) = (chunk.offer.id.index, self.core.ticks());
        self.last_chunk = Some(LastChunk { index, tick, is_in_the_way: false });
        out.transfer_tasks.push(TransferTask::Received { from, chunk });
    }

    /// Deletes the partial file of a transfer that has stopped, once the log has the entries of its
    /// snapshot or needs its space. Until then, the transfer can resume.
    pub(super) fn abandon_incoming_snapshot(&mut self, out: &mut Output) {
        let Some(LastChunk { index, tick, is_in_the_way }) = self.last_chunk else { return };
        let has_stopped = self.core.ticks() - tick >= ABANDON_TICKS && !self.fetches_snapshot();
        if has_stopped && (index <= self.core.commit() || is_in_the_way) {
            self.last_chunk = None;
            out.transfer_tasks.push(TransferTask::Abandon);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: EntryId = EntryId::new(9, 2);

    fn tasks_of(act: impl FnOnce(&mut Output)) -> Vec<String> {
        let mut out = Output::default();
        act(&mut out);
        let name = |job: &TransferTask| match job {
            TransferTask::Offer { to, .. } => format!("offer {to}"),
            TransferTask::SendChunk { to, offset, .. } => format!("chunk {to} {offset}"),
            TransferTask::Close { to } => format!("close {to}"),
            TransferTask::Received { from, .. } => format!("received {from}"),
            TransferTask::Abandon => "abandon".to_owned(),
        };
        out.transfer_tasks.iter().map(name).collect()
    }

    #[test]
    fn chunks_are_sent_on_request_and_duplicate_requests_are_ignored() {
        let mut transfers = Transfers::default();
        assert_eq!(tasks_of(|out| transfers.begin(2, ID, out)), ["offer 2"]);
        assert_eq!(transfers.floor(), 10);
        assert_eq!(tasks_of(|out| transfers.on_chunk_request(2, ID, 0, out)), ["chunk 2 0"]);
        assert!(tasks_of(|out| transfers.on_chunk_request(2, ID, 0, out)).is_empty());
        assert_eq!(tasks_of(|out| transfers.on_chunk_request(2, ID, 100, out)), ["chunk 2 100"]);
        assert!(
            tasks_of(|out| transfers.on_chunk_request(2, EntryId::new(8, 2), 0, out)).is_empty()
        );
        assert!(tasks_of(|out| transfers.on_chunk_request(3, ID, 0, out)).is_empty());
    }

    #[test]
    fn a_stalled_transfer_is_offered_again_and_eventually_aborted() {
        let mut transfers = Transfers::default();
        transfers.begin(2, ID, &mut Output::default());
        let mut offers = 0;
        for tick in 1.. {
            let mut failed = Vec::new();
            let jobs = tasks_of(|out| failed = transfers.tick(out));
            if !failed.is_empty() {
                assert_eq!((failed, jobs), (vec![2], vec!["close 2".to_owned()]));
                break;
            }
            offers += jobs.len();
            assert!(tick < 1000);
        }
        assert_eq!(offers, 9);
        assert_eq!(transfers.floor(), Index::MAX);
    }
}
