//! Writing, reading and transferring snapshots of the application's state.
//!
//! A [`SnapshotStore`] keeps each snapshot in one checksummed file in the log's `snapshots/`
//! directory. The payload is opaque to it.
//!
//! | To | Call | Then |
//! |---|---|---|
//! | take a snapshot | [`SnapshotStore::begin`] | write to the [`SnapshotWriter`] and commit it |
//! | read or send one | [`SnapshotStore::open`] | read from the [`SnapshotReader`] |
//! | receive one in pieces | [`SnapshotStore::receive`] | fill the [`SnapshotReceiver`] and commit it |
//!
//! A commit makes the file durable and returns a [`SnapshotMark`]. The snapshot becomes the current
//! one when that mark is written to the log. The log deletes older snapshots once a crash can no
//! longer lose the mark, and an open deletes unfinished files.
//!
//! # Sending a snapshot to a follower
//!
//! ```
//! # use std::io::Write;
//! # let dir = tempfile::tempdir()?;
//! # let mut leader = hardlog::Log::create(dir.path().join("n1"), hardlog::Options::new())?;
//! # let mut follower = hardlog::Log::create(dir.path().join("n2"), hardlog::Options::new())?;
//! # let id = hardlog::EntryId::new(40, 5);
//! # let mut writer = leader.snapshots().begin(id, b"")?;
//! # writer.write_all(&[7; 10_000])?;
//! # leader.mark_snapshot(writer.commit()?)?;
//! use std::io::Read;
//! use hardlog::Batch;
//!
//! let mark = leader.snapshot_mark().ok_or("the leader has no snapshot")?;
//! let mut reader = leader.snapshots().open(mark.id)?;
//! let mut receiver = follower.snapshots().receive(reader.offer())?;
//! let mut piece = [0; 4096];
//! while !receiver.is_complete() {
//!     let len = reader.read(&mut piece)?;
//!     receiver.write_chunk(receiver.accepted(), &piece[..len])?;
//! }
//! let mark = receiver.commit()?;
//! // A follower that has the entry `mark.id` must call `trim_prefix` instead of `reset`.
//! follower.write(Batch::new().reset(mark.id.index + 1, Some(mark.id)).mark_snapshot(mark))?;
//! follower.sync()?; // now the follower may reply
//! assert_eq!(follower.first_log_index(), 41);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

// Unfinished files are also in `snapshots/`, because it may be on a different disk from the log.
// Their names cannot be mistaken for snapshots. The store takes no directory lock.
//
// INVARIANT: a file with its final name is complete, was synced before the rename, and is never
// modified.
//
// INVARIANT: file names are formatted from the group, index and term. They never include a string
// from a peer or a file.

pub(crate) mod continuity;
mod files;
pub(crate) mod format;
mod keys;
mod reader;
mod receiver;
pub(crate) mod scrubs;
pub(crate) mod space;
pub(crate) mod store;
#[cfg(test)]
mod tests;
mod writer;

use std::sync::Arc;

use bytes::Bytes;

pub(crate) use self::{
    continuity::{Base, LogStart},
    store::SnapshotStore,
};
pub use self::{
    format::SNAPSHOT_META_MAX,
    reader::SnapshotReader,
    receiver::{SnapshotOffer, SnapshotReceiver},
    writer::SnapshotWriter,
};
#[doc(inline)]
pub use crate::batch::SnapshotMark;
use crate::{entry::EntryId, error::Error};

/// A description of one snapshot file.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SnapshotInfo {
    /// The last entry that the snapshot covers. If the file is damaged, the index and term come
    /// from its name and the tag is 0.
    pub id: EntryId,
    /// The application's metadata, as passed to [`SnapshotStore::begin`].
    pub meta: Bytes,
    /// The payload length in bytes, or 0 if the file is damaged.
    pub len: u64,
    /// The file length in bytes.
    pub file_len: u64,
    /// The mark that `commit` returned for this file, or `None` if the file is damaged.
    pub mark: Option<SnapshotMark>,
    /// The error that makes the file unusable, if any.
    pub damage: Option<Arc<Error>>,
}
