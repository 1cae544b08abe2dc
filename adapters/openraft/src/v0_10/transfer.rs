//! Receives a snapshot from a peer into this node's snapshot store.
//!
//! INVARIANT: only verified data replaces an existing file, which may be the installed snapshot.

use std::io::{self, Read};

use hardlog::{EntryId, SnapshotReader, SnapshotStore, snapshot::SnapshotOffer};
use openraft::type_config::alias::SnapshotMetaOf;

use super::{
    Codecs, Config,
    machine::{encode_meta, id_of},
};
use crate::{Error, SnapshotDigest};

const BUFFER_LEN: usize = 64 << 10;

/// Reads `digest.len` bytes from `input` into a durable snapshot file, verifies them against
/// `digest`, and opens the file for `Raft::install_full_snapshot`. Blocks on `input` and on the
/// disk.
///
/// # Errors
/// `UnexpectedEof` if `input` ends early, `InvalidData` if the checksum differs, `StorageFull`, and
/// other I/O errors. The received data is discarded, and the sender can retry.
pub fn receive_verified<C: Config, K: Codecs<C>>(
    files: &SnapshotStore,
    meta: &SnapshotMetaOf<C>,
    digest: SnapshotDigest,
    input: &mut impl Read,
) -> io::Result<SnapshotReader> {
    let (id, meta) = (id_of::<C>(meta)?, encode_meta::<C, K>(meta)?.into());
    let offer = SnapshotOffer { id, meta, len: digest.len, crc: Some(digest.crc) };
    let mut receiver = files.receive(offer).map_err(Error::Log)?;
    let (mut input, mut buffer) = (input.take(digest.len), vec![0; BUFFER_LEN]);
    while !receiver.is_complete() {
        let len = match input.read(&mut buffer) {
            Ok(0) => return Err(truncated(id, receiver.accepted(), digest.len)),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            read => read?,
        };
        receiver.write_chunk(receiver.accepted(), &buffer[..len]).map_err(Error::Log)?;
    }
    receiver.commit().map_err(|error| match error {
        hardlog::Error::Invalid(_) => io::Error::new(io::ErrorKind::InvalidData, Error::Log(error)),
        other => Error::Log(other).into(),
    })?;
    Ok(files.open(id).map_err(Error::Log)?)
}

fn truncated(id: EntryId, len: u64, expected: u64) -> io::Error {
    let message = format!(
        "cannot store snapshot {}: the transfer ended after {len} of {expected} bytes; \
         send it again",
        id.index
    );
    io::Error::new(io::ErrorKind::UnexpectedEof, message)
}
