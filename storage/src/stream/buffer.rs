//! Buffers the batches that arrive while a sync is running.
//!
//! ```text
//!   fdatasync ───────────────╮                          ╭ fdatasync …
//!     put 8, put 9, put 10   ╰ put 11, one pwrite of 8 to 11
//! ```
//!
//! Such a batch cannot become durable before the next sync starts, so it need not reach the file
//! earlier. The buffer is written in one call when the next sync starts, or when the current one
//! ends with no waiters. With many writers, this costs one write per sync instead of one per batch.
//! A single thread that alternates writes and syncs never leaves batches in the buffer.
//!
//! INVARIANT: the buffered batches directly follow the written ones, in order. They are also in the
//! segment's ring, which serves readers and supplies them to a successor after a failure.
//! INVARIANT: the buffer is empty whenever no sync is running or awaited. A sync covers only the
//! batches that reached the file before it started.

use std::ops::Range;

use crate::batch::LARGE_BATCH_LEN;

/// The most bytes that are buffered.
const BUFFER_MAX: usize = 256 << 10;

/// Batches that are not in the file yet.
#[derive(Debug, Default)]
pub(crate) struct WriteBuffer {
    /// The file offset of the first byte.
    from: u64,
    /// The file offset at which the last batch or marker ends.
    end: u64,
    /// The batches, followed by a zeroed header and, in a recycled file, an end mark.
    bytes: Vec<u8>,
}

impl WriteBuffer {
    pub(crate) const fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    pub(crate) const fn len(&self) -> usize {
        self.bytes.len()
    }

    /// The file offset of the first buffered byte, if there is one.
    pub(crate) fn start(&self) -> Option<u64> {
        (!self.is_empty()).then_some(self.from)
    }

    /// Whether a write of `len` bytes should be buffered.
    pub(crate) const fn accepts(&self, len: usize) -> bool {
        len < LARGE_BATCH_LEN && self.bytes.len() + len <= BUFFER_MAX
    }

    /// Adds the batch with the file range `batch`, and its trailer. It overwrites the previous
    /// batch's trailer, and the buffer is padded with zeros up to its start if necessary.
    ///
    /// # Panics
    /// If it starts before the end of the buffered batches.
    pub(crate) fn add(&mut self, bytes: &[u8], batch: Range<u64>) {
        self.up_to(batch.start);
        self.end = batch.end;
        self.bytes.extend_from_slice(bytes);
    }

    /// Truncates or zero-pads the buffer so that it ends at `offset`, and returns its contents.
    ///
    /// # Panics
    /// If `offset` is before the end of the buffered batches.
    pub(crate) fn up_to(&mut self, offset: u64) -> &[u8] {
        if self.bytes.is_empty() {
            self.from = offset;
            self.end = offset;
        }
        assert!(offset >= self.end, "the write offset only increases");
        let at = usize::try_from(offset - self.from).expect("within a segment");
        self.bytes.resize(at, 0);
        &self.bytes
    }

    /// Passes the contents and the file range of the batches to `write`. Clears the buffer, even
    /// after an error: the batches are then copied from the ring to a new segment.
    ///
    /// # Errors
    /// Those of `write`.
    pub(crate) fn flush<E>(
        &mut self,
        write: impl FnOnce(&mut Vec<u8>, Range<u64>) -> Result<(), E>,
    ) -> Result<(), E> {
        if self.bytes.is_empty() {
            return Ok(());
        }
        let result = write(&mut self.bytes, self.from..self.end);
        self.clear();
        result
    }

    /// Discards the contents.
    pub(crate) fn clear(&mut self) {
        self.bytes.clear();
        // Keep only enough capacity for the small batches of a typical sync.
        self.bytes.shrink_to(LARGE_BATCH_LEN * 4);
    }
}

#[cfg(test)]
mod tests;
