//! Decides whether a read may use the bytes that it holds of a batch.
//!
//! INVARIANT: no payload from a file is returned or rewritten before the digest of its batch holds.
//! Every read by index asks [`Region::is_verified`] about the very region that supplies the payload,
//! because the ring can drop a batch between two reads. A [scan](super::runs) and a
//! [cached copy](super::cached_copy) hold the whole batch, and check that each time.

use std::io;

use super::lookup::Region;
use crate::segment::Segment;

impl Region {
    /// Whether the CRCs suffice for this region's part of the batch at `offset`: that part came from
    /// the ring, or the batch has passed its digest, or it does so now. Does no I/O.
    #[inline(always)]
    pub(super) fn is_verified(&self, segment: &Segment, offset: u64) -> bool {
        self.recent_from <= self.base.max(offset)
            || segment.verified.contains(offset)
            || segment.check_bytes(offset, self.tail(offset), self.recent_from)
    }

    /// Like [`Self::is_verified`], but reads the batch if that is necessary.
    ///
    /// # Errors
    /// Any part of the batch is unreadable.
    #[inline(always)]
    pub(super) fn verify(&self, segment: &Segment, offset: u64) -> io::Result<bool> {
        Ok(self.is_verified(segment, offset) || segment.check_file(offset)?)
    }
}
