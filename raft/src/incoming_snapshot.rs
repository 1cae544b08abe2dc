//! Stores the chunks of a snapshot that a leader sends, or that a repair fetches.
//!
//! INVARIANT: all chunks of a snapshot come from one node. Two nodes can write the same state in
//! different orders, and their offers are still equal if each record ends in its own CRC-32. A
//! mixture of their files could then match that CRC too.
//!
//! A first chunk always starts a new transfer, because that node may have replaced its file. The
//! module `outgoing_snapshots` takes the later chunks from the same file as the first.

use hardlog::{EntryId, Error as LogError, SnapshotOffer, SnapshotReceiver};

use crate::message::{NodeId, SnapshotChunk};

/// The transfer in progress, if any, and its sender.
#[derive(Debug, Default)]
pub(crate) struct IncomingSnapshot(Option<(NodeId, SnapshotReceiver)>);

impl IncomingSnapshot {
    pub(crate) fn id(&self) -> Option<EntryId> {
        self.0.as_ref().map(|(_, receiver)| receiver.offer().id)
    }

    /// The offset of the next chunk.
    pub(crate) fn offset(&self) -> u64 {
        self.0.as_ref().map_or(0, |(_, receiver)| receiver.accepted())
    }

    pub(crate) fn is_continued_by(&self, from: NodeId, chunk: &SnapshotChunk) -> bool {
        let is_first = chunk.offset == 0 && !chunk.data.is_empty();
        self.0.as_ref().is_some_and(|(sender, open)| {
            let starts_over = is_first && open.accepted() > 0;
            (*sender, open.offer()) == (from, &chunk.offer) && !starts_over
        })
    }

    /// Stores a chunk. Unless it continues the transfer, `begin` starts a new one. Returns the
    /// receiver once the snapshot is complete. An error abandons the transfer.
    pub(crate) fn store(
        &mut self,
        from: NodeId,
        chunk: &SnapshotChunk,
        begin: impl FnOnce(SnapshotOffer) -> hardlog::Result<SnapshotReceiver>,
    ) -> hardlog::Result<Option<SnapshotReceiver>> {
        if !self.is_continued_by(from, chunk) {
            self.abandon();
        }
        let mut receiver = match self.0.take() {
            Some((_, receiver)) => receiver,
            None => begin(chunk.offer.clone())?,
        };
        match receiver.write_chunk(chunk.offset, &chunk.data) {
            // After a chunk that is out of order or too long, the sender continues at `offset`.
            Ok(_) | Err(LogError::Invalid(_)) => {}
            Err(error) => return Err(error),
        }
        if receiver.is_complete() {
            return Ok(Some(receiver));
        }
        self.0 = Some((from, receiver));
        Ok(None)
    }

    pub(crate) fn abandon(&mut self) {
        self.0 = None;
    }
}
