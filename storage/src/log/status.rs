//! The methods of [`Log`] that report its health, identity and limits.

use std::time::Duration;

use super::Log;
use crate::{
    entry::LogId,
    envelope::{KeyId, Mode},
    segment::header::BATCH_LEN_MAX,
};

/// # Status
impl Log {
    /// The failure that currently prevents writes, if any. If only the active segment is
    /// unwritable, the failure clears as soon as a write or the background worker succeeds in
    /// creating a new segment. If the log is poisoned, the failure remains until it is reopened.
    #[must_use]
    pub fn halted(&self) -> Option<String> {
        let wal = self.wal();
        wal.process.check().err().map(str::to_owned).or_else(|| wal.health.halted())
    }

    /// See [`LogReader::oldest_pending_io`](crate::LogReader::oldest_pending_io).
    #[must_use]
    pub fn oldest_pending_io(&self) -> Option<Duration> {
        self.reader.oldest_pending_io()
    }

    /// The unique id of this log.
    #[must_use]
    pub fn log_id(&self) -> LogId {
        self.wal().log_id.of_group(self.reader.published.number)
    }

    /// Identifies the directory. All groups in it return the same value.
    #[must_use]
    pub fn directory_id(&self) -> LogId {
        self.wal().log_id
    }

    /// The number of the active segment, which increases with every open and rotation. If a peer
    /// has seen a higher number, the directory was rolled back. A rollback can still go unnoticed,
    /// because later opens and rotations can raise a restored copy's number to the one that the
    /// peer has seen.
    #[must_use]
    pub fn incarnation(&self) -> u64 {
        self.wal().writer().stream.active().id()
    }

    /// Returns the [incarnation](Log::incarnation), and the id of the master key that the log now
    /// needs if it is encrypted. A key rotation that an open had no space for takes effect with the
    /// next segment.
    ///
    /// Never blocks, even on a stalled disk. Returns `None` while another thread is writing.
    #[must_use]
    pub fn try_active_segment(&self) -> Option<(u64, Option<KeyId>)> {
        let header = self.wal().writer_lock.if_idle()?.stream.active().header;
        Some((header.id, header.encoding.key_id()))
    }

    /// How the directory stores payloads. [`Mode::entry_overhead`] is the space that this adds to
    /// each entry.
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.reader.mode()
    }

    /// The size limit of a batch in bytes, including its metadata. An entry must fit in one batch.
    ///
    /// The limit applies before compression and encryption, so it admits the same batches in every
    /// [`Mode`]. In addition, a batch and its entries' overhead must fit in 512 MiB, which matters
    /// only if the limit is above 63 MiB.
    #[must_use]
    pub fn batch_max(&self) -> u64 {
        self.wal().options.batch_max
    }

    /// The size limit of [`Log::write_large`]: [`Log::batch_max`] if the application has set
    /// [`Options::batch_max`](crate::Options::batch_max), and otherwise 512 MiB.
    #[must_use]
    pub fn large_batch_max(&self) -> u64 {
        if self.wal().options.is_batch_max_set { self.batch_max() } else { BATCH_LEN_MAX }
    }

    /// Whether the log runs background threads; see
    /// [`Options::background`](crate::Options::background).
    #[must_use]
    pub fn has_threads(&self) -> bool {
        self.wal().options.has_threads()
    }
}
