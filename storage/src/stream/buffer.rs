//! Batches that are written together: what comes while a sync is under way.
//!
//! ```text
//!   fdatasync ───────────────╮                          ╭ fdatasync …
//!     put 8, put 9, put 10   ╰ put 11, one pwrite of 8 to 11
//! ```
//!
//! A batch that is put while the disk is busy with a sync cannot become durable before the next one
//! begins. So it need not be in the file before that: it is kept here, and all that came meanwhile goes
//! to the file in one call. That is when the next sync begins, or when this one ends and nobody waits.
//! With many writers that is one system call for each sync in place of one for each batch. A writer who
//! is alone never meets this: nobody syncs while it writes.
//!
//! Above: `write`, which decides when. Below: memory, at most [`BUFFER_MAX`] bytes.
//! INVARIANT: what is gathered follows what was written without a gap, in order, and stands in
//! `recent` as well: readers find it there, and a successor takes it from there.
//! INVARIANT: nothing stays here once no sync is under way and nobody waits for one, and a sync covers only
//! what was written before it began.

use crate::batch::{LARGE_BATCH_LEN, end_mark::END_TRAILER_LEN};

/// More than this is not kept back.
const BUFFER_MAX: usize = 256 << 10;

/// Batches that are not in the file yet.
#[derive(Debug, Default)]
pub(crate) struct WriteBuffer {
    /// Where they belong.
    from: u64,
    /// All of them, and what stands behind the last: a zero head, and perhaps an end mark.
    bytes: Vec<u8>,
}

impl WriteBuffer {
    pub(crate) const fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Whether `len` bytes more are to be kept back.
    pub(crate) const fn accepts(&self, len: usize) -> bool {
        len < LARGE_BATCH_LEN && self.bytes.len() + len <= BUFFER_MAX
    }

    /// Adds a batch that belongs at `offset`, with what stands behind it: over the tail of the batch
    /// before, or behind that, with zeros between.
    ///
    /// # Panics
    /// Where `offset` lies before the end of what is there.
    pub(crate) fn add(&mut self, bytes: &[u8], offset: u64) {
        self.up_to(offset);
        self.bytes.extend_from_slice(bytes);
    }

    /// What is there before a batch that belongs at `offset`.
    ///
    /// # Panics
    /// Where `offset` lies before the end of what is there.
    pub(crate) fn up_to(&mut self, offset: u64) -> &[u8] {
        if self.bytes.is_empty() {
            self.from = offset;
        }
        let at = offset.checked_sub(self.from).and_then(|at| usize::try_from(at).ok());
        let at = at.filter(|&at| at + END_TRAILER_LEN >= self.bytes.len());
        let at = at.expect("the writer's offset only rises");
        self.bytes.resize(at, 0);
        &self.bytes
    }

    /// Hands everything to `write`, as one piece, and forgets it: after an error nothing is known
    /// about the file, and it is written again from `recent`.
    ///
    /// # Errors
    /// Those of `write`.
    pub(crate) fn flush<E>(
        &mut self,
        write: impl FnOnce(&mut Vec<u8>, u64) -> Result<(), E>,
    ) -> Result<(), E> {
        if self.bytes.is_empty() {
            return Ok(());
        }
        let result = write(&mut self.bytes, self.from);
        self.clear();
        result
    }

    /// Forgets what is there: the file takes no byte more.
    pub(crate) fn clear(&mut self) {
        self.bytes.clear();
        // Not more than a group of small batches takes stays allocated.
        self.bytes.shrink_to(LARGE_BATCH_LEN * 4);
    }
}

#[cfg(test)]
mod tests;
