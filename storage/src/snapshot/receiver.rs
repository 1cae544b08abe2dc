//! Receives a snapshot from a peer in pieces, which may be duplicated, delayed or resent.
//!
//! The Raft driver keeps the receiver across reconnections, and the sender resumes at
//! [`SnapshotReceiver::accepted`]. A transfer does not survive a restart, because opening the log
//! deletes unfinished files.
//!
//! INVARIANT: the total length is known in advance, and no byte past it is accepted.
//!
//! INVARIANT: no string from the peer is used in a file name, and the file has this log's id.

use std::{fmt, io::Write};

use bytes::Bytes;

use super::SnapshotWriter;
use crate::{
    batch::SnapshotMark,
    entry::EntryId,
    error::{Error, InvalidBatch, Result},
};

/// The description of a snapshot that a sender provides before the payload.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SnapshotOffer {
    /// The last entry that the snapshot covers.
    pub id: EntryId,
    /// The application's metadata, at most 64 KiB.
    pub meta: Bytes,
    /// The payload length in bytes.
    pub len: u64,
    /// The CRC-32 of the payload. If present, [`SnapshotReceiver::commit`] verifies it.
    pub crc: Option<u32>,
}

/// An incoming snapshot; see [`SnapshotStore::receive`](super::SnapshotStore::receive).
///
/// Dropping the receiver without calling `commit` deletes the partial file.
pub struct SnapshotReceiver {
    pub(super) writer: SnapshotWriter,
    pub(super) offer: SnapshotOffer,
}

impl SnapshotReceiver {
    /// Returns the offer that started this transfer.
    #[must_use]
    pub fn offer(&self) -> &SnapshotOffer {
        &self.offer
    }

    /// Returns the number of payload bytes accepted, which is the offset at which to resume.
    #[must_use]
    pub fn accepted(&self) -> u64 {
        self.writer.len()
    }

    /// Returns whether the entire payload has been received.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.accepted() == self.offer.len
    }

    /// Writes payload bytes that start at `offset`, and returns [`SnapshotReceiver::accepted`].
    ///
    /// Bytes that were already accepted are skipped without comparison, so pieces may repeat or
    /// overlap. All pieces must come from one file. Equal offers do not show that, because payloads
    /// that contain their own CRC-32 can all have the same one.
    ///
    /// # Errors
    /// `Invalid` if the piece would start after the accepted bytes or extend past the offered
    /// length. Nothing is written, and the receiver remains usable. After `Full` or `Io`, drop the
    /// receiver and start again.
    pub fn write_chunk(&mut self, offset: u64, bytes: &[u8]) -> Result<u64> {
        let accepted = self.accepted();
        let total = self.offer.len;
        if offset > accepted {
            return Err(Error::Invalid(InvalidBatch::SnapshotGap { offset, accepted }));
        }
        let len = offset.saturating_add(bytes.len() as u64);
        if len > total {
            return Err(Error::Invalid(InvalidBatch::SnapshotLen { len, total }));
        }
        // A count that overflows `usize` is larger than `bytes`, so the entire piece is skipped.
        let known = usize::try_from(accepted - offset).unwrap_or(usize::MAX);
        let fresh = bytes.get(known..).unwrap_or_default();
        self.writer.check_not_failed()?;
        let written = self.writer.write_all(fresh);
        written.map_err(|e| Error::io("write", self.writer.path(), e))?;
        debug_assert_eq!(self.accepted(), accepted.max(len), "after the piece {offset}..{len}");
        debug_assert!(self.accepted() <= total, "accepted {} of {total} bytes", self.accepted());
        Ok(self.accepted())
    }

    /// Checks the payload against the offer, then commits it like [`SnapshotWriter::commit`].
    ///
    /// # Errors
    /// `Invalid` if the payload is incomplete or its CRC differs from the offer; the received data
    /// is then deleted. Otherwise as for [`SnapshotWriter::commit`].
    pub fn commit(self) -> Result<SnapshotMark> {
        let len = self.accepted();
        let total = self.offer.len;
        if len != total {
            return Err(Error::Invalid(InvalidBatch::SnapshotLen { len, total }));
        }
        let found = self.writer.payload_crc();
        if let Some(expected) = self.offer.crc.filter(|expected| *expected != found) {
            return Err(Error::Invalid(InvalidBatch::SnapshotCrc { found, expected }));
        }
        self.writer.commit()
    }
}

impl fmt::Debug for SnapshotReceiver {
    /// Omits the payload, the metadata and their checksums, which may be secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotReceiver")
            .field("writer", &self.writer)
            .field("offered_len", &self.offer.len)
            .finish_non_exhaustive()
    }
}
