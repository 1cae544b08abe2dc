//! Stores the chunks of a snapshot that a leader sends, or that a repair fetches.
//!
//! INVARIANT: all chunks of a snapshot come from one file. Two files can hold the same state in
//! different orders, and have the same CRC-32 if each record ends in its own. A mixture of them
//! would match that CRC too. A transfer therefore starts over if the sender or the offer changes,
//! which includes the [id of the file](SnapshotChunk::with_file_id).

use hardlog::{
    EntryId, Error as LogError,
    snapshot::{SnapshotOffer, SnapshotReceiver},
};

use crate::message::{NodeId, SnapshotChunk};

/// The transfer in progress, if any.
#[derive(Debug, Default)]
pub(crate) struct IncomingSnapshot(Option<Transfer>);

#[derive(Debug)]
struct Transfer {
    sender: NodeId,
    /// As it was sent, with the id of its file.
    offer: SnapshotOffer,
    receiver: SnapshotReceiver,
}

impl IncomingSnapshot {
    pub(crate) fn id(&self) -> Option<EntryId> {
        self.0.as_ref().map(|open| open.offer.id)
    }

    /// The offset of the next chunk.
    pub(crate) fn offset(&self) -> u64 {
        self.0.as_ref().map_or(0, |open| open.receiver.accepted())
    }

    pub(crate) fn is_continued_by(&self, from: NodeId, chunk: &SnapshotChunk) -> bool {
        self.0.as_ref().is_some_and(|open| open.sender == from && open.offer == chunk.offer)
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
            Some(open) => open.receiver,
            None => begin(chunk.offer_without_file_id())?,
        };
        match receiver.write_chunk(chunk.offset, &chunk.data) {
            // After a chunk that is out of order or too long, the sender continues at `offset`.
            Ok(_) | Err(LogError::Invalid(_)) => {}
            Err(error) => return Err(error),
        }
        if receiver.is_complete() {
            return Ok(Some(receiver));
        }
        self.0 = Some(Transfer { sender: from, offer: chunk.offer.clone(), receiver });
        Ok(None)
    }

    pub(crate) fn abandon(&mut self) {
        self.0 = None;
    }
}
