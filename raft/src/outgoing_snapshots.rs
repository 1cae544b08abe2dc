//! Reads the chunks of the snapshots that a leader sends, or that a peer's repair fetches.
//!
//! A node can replace its snapshot of an entry, for example after corruption. The two files can
//! have equal offers and different bytes, so only the sender can tell them apart. A peer therefore
//! gets later chunks only of the file whose first chunk it was sent last, by this process.
//!
//! Messages do not name the file. The rule relies on a first chunk, or the request for it, not
//! being delayed until the transfer of the replacement has begun.

use std::collections::BTreeMap;

use bytes::Bytes;
use hardlog::{SnapshotMark, SnapshotOffer, SnapshotReader};

use crate::message::{NodeId, SnapshotChunk};

#[derive(Debug)]
pub(crate) struct OutgoingSnapshots {
    /// The maximum length of a chunk.
    chunk_bytes: u64,
    /// The file that each peer last started on. A mark's CRC depends on the file's random salt.
    started: BTreeMap<NodeId, SnapshotMark>,
}

impl OutgoingSnapshots {
    pub(crate) fn new(chunk_bytes: u64) -> Self {
        Self { chunk_bytes, started: BTreeMap::new() }
    }

    /// Reads the chunk at `offset` for the peer `to`.
    ///
    /// If the peer may hold bytes of another file, the chunk is empty and its offer has no CRC. A
    /// changed offer makes a receiver of any release discard its bytes and request offset 0.
    pub(crate) fn read_chunk(
        &mut self,
        to: NodeId,
        snapshot: &mut SnapshotReader,
        offset: u64,
    ) -> hardlog::Result<SnapshotChunk> {
        let offer = snapshot.offer();
        if offset > 0 && self.started.get(&to) != Some(&snapshot.mark()) {
            let offer = SnapshotOffer { crc: None, ..offer };
            return Ok(SnapshotChunk { offer, offset, data: Bytes::new() });
        }
        let len = offer.len.saturating_sub(offset).min(self.chunk_bytes);
        let mut data = vec![0; usize::try_from(len).unwrap_or(0)];
        let read = snapshot.read_at(&mut data, offset)?;
        data.truncate(read);
        self.started.insert(to, snapshot.mark());
        Ok(SnapshotChunk { offer, offset, data: data.into() })
    }
}
