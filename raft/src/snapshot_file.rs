//! Reads the chunks that a node sends of a snapshot, and names their file in each of them.
//!
//! A node can replace its snapshot of an entry during a transfer. The two files can have the same
//! length and payload CRC and still differ, so each chunk's offer carries an id of its file. A
//! receiver starts over whenever the offer changes, and the sender remembers nothing.
//!
//! ```text
//!                0          8         16
//!   offer.meta   │ 8 × 0xff │ file id │ the snapshot's own metadata …
//! ```
//! The id is part of the metadata because the fields of a chunk are public API. The snapshot's own
//! metadata starts with an index, which is never that high. Earlier releases would reject the
//! prefix, so the transport removes it for them.

use bytes::Bytes;
use hardlog::{SnapshotOffer, SnapshotReader};

use crate::message::SnapshotChunk;

const MAGIC: [u8; 8] = [0xff; 8];
const PREFIX_LEN: usize = MAGIC.len() + size_of::<u64>();

/// A value that the file's random salt determines, so that no payload can make two of them equal.
fn file_id(snapshot: &SnapshotReader) -> u64 {
    snapshot.mark().crc.into()
}

/// Reads at most `len_max` bytes at `offset`.
pub(crate) fn read_chunk(
    snapshot: &mut SnapshotReader,
    offset: u64,
    len_max: u64,
) -> hardlog::Result<SnapshotChunk> {
    let mut offer = snapshot.offer();
    offer.meta = [&MAGIC[..], &file_id(snapshot).to_le_bytes(), &offer.meta].concat().into();
    let len = offer.len.saturating_sub(offset).min(len_max);
    let mut data = vec![0; usize::try_from(len).unwrap_or(0)];
    let read = snapshot.read_at(&mut data, offset)?;
    data.truncate(read);
    Ok(SnapshotChunk { offer, offset, data: data.into() })
}

impl SnapshotChunk {
    /// False if an earlier release has sent the chunk.
    pub(crate) fn has_file_id(&self) -> bool {
        self.offer.meta.len() >= PREFIX_LEN && self.offer.meta.starts_with(&MAGIC)
    }

    /// The snapshot's own metadata.
    pub(crate) fn meta(&self) -> Bytes {
        self.offer.meta.slice(if self.has_file_id() { PREFIX_LEN } else { 0 }..)
    }

    /// The offer from which the receiver creates its file.
    pub(crate) fn offer_without_file_id(&self) -> SnapshotOffer {
        SnapshotOffer { meta: self.meta(), ..self.offer }
    }

    /// Makes the chunk readable for an earlier release.
    pub(crate) fn remove_file_id(&mut self) {
        self.offer.meta = self.meta();
    }
}
