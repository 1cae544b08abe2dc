//! Reads the chunks that a node sends of a snapshot, and names their file in each of them.
//!
//! A node can replace its snapshot of an entry during a transfer. The two files can have the same
//! length and payload CRC and still differ, so each chunk's offer carries an id of its file. A
//! receiver starts over whenever the offer changes, and the sender remembers nothing.

use hardlog::SnapshotReader;

use crate::message::SnapshotChunk;

/// Reads at most `len_max` bytes at `offset`.
pub(crate) fn read_chunk(
    snapshot: &mut SnapshotReader,
    offset: u64,
    len_max: u64,
) -> hardlog::Result<SnapshotChunk> {
    let offer = snapshot.offer();
    let len = offer.len.saturating_sub(offset).min(len_max);
    let mut data = vec![0; usize::try_from(len).unwrap_or(0)];
    let read = snapshot.read_at(&mut data, offset)?;
    data.truncate(read);
    Ok(SnapshotChunk { offer, offset, data: data.into() }.with_file_id(snapshot.file_id()))
}
