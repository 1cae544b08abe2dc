//! Receives a snapshot from a peer into this node's snapshot store.
//!
//! INVARIANT: only verified data replaces an existing file, which may be the installed snapshot.

use std::{
    io::{self, Read},
    sync::{Mutex, PoisonError},
};

use hardlog::{
    EntryId, SnapshotReader, SnapshotStore,
    snapshot::{SnapshotInfo, SnapshotOffer},
};
use openraft::type_config::alias::SnapshotMetaOf;

use super::{
    Codecs, Config,
    machine::{encode_meta, id_of},
};
use crate::{Error, SnapshotDigest, backend::STAGED_SNAPSHOT};

const BUFFER_LEN: usize = 64 << 10;

/// Makes the existence check and the rename in [`receive`] atomic among concurrent transfers.
static UNVERIFIED_COMMIT: Mutex<()> = Mutex::new(());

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

/// As [`receive_verified`], but **it cannot detect a truncated transfer**, because it treats the
/// end of `input` as the end of the snapshot. Use it only if the transport verifies the data.
///
/// It never replaces an existing file. If a repeated transfer is longer than the first, it is
/// staged under another id, and [`StateMachine`](super::StateMachine) copies it if openraft
/// installs it.
///
/// # Errors
/// `UnexpectedEof` if the data is shorter than an earlier transfer of the same snapshot;
/// `AlreadyExists` if a concurrent transfer finished first; I/O errors.
pub fn receive<C: Config, K: Codecs<C>>(
    files: &SnapshotStore,
    meta: &SnapshotMetaOf<C>,
    input: &mut impl Read,
) -> io::Result<SnapshotReader> {
    let id = id_of::<C>(meta)?;
    let existing = find(files, id)?;
    let name = if existing.is_some() { STAGED_SNAPSHOT } else { id };
    let mut writer = files.begin(name, &encode_meta::<C, K>(meta)?).map_err(Error::Log)?;
    let len = io::copy(input, &mut writer)?;
    match existing {
        Some(file) if len < file.len => return Err(truncated(id, len, file.len)),
        Some(file) if len == file.len && files.verify(id).is_ok() => {
            return Ok(files.open(id).map_err(Error::Log)?);
        }
        _ => {}
    }
    let _commit = UNVERIFIED_COMMIT.lock().unwrap_or_else(PoisonError::into_inner);
    if name == id && find(files, id)?.is_some() {
        let message =
            format!("cannot store snapshot {}: another transfer finished first", id.index);
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, message));
    }
    writer.commit().map_err(Error::Log)?;
    Ok(files.open(name).map_err(Error::Log)?)
}

/// The file, intact or not, that a snapshot of `id` would replace.
fn find(files: &SnapshotStore, id: EntryId) -> Result<Option<SnapshotInfo>, Error> {
    Ok(files.list()?.into_iter().find(|file| (file.id.index, file.id.term) == (id.index, id.term)))
}

fn truncated(id: EntryId, len: u64, expected: u64) -> io::Error {
    let message = format!(
        "cannot store snapshot {}: the transfer ended after {len} of {expected} bytes; \
         send it again",
        id.index
    );
    io::Error::new(io::ErrorKind::UnexpectedEof, message)
}
