//! Limits the zeros that a sync can wait for.
//!
//! INVARIANT: from the start of one sync to that of the next, the background worker starts at most
//! one *step* of zeros, in the active segment and the next file together, unless the log is idle.
//!
//! A step takes about as long as a sync. It is thus short on a fast disk, where its bytes cause the
//! delay, and long on a network volume, where each step costs the journal's round trips.

use super::Stream;
use crate::fs::paced::IO_STEP;

/// What a disk is assumed to write in a short burst.
const BURST_BYTES_PER_MICROSECOND: u64 = 1 << 10;
/// The longest step, however slow the syncs are.
pub(crate) const ZERO_STEP_MAX: u64 = 1 << 20;
/// The most zeros that the next file gets per written byte. A step is long enough for that pace.
pub(crate) const FILL_RATE_MAX: u64 = 4;
/// The active segment's zeros should last for this many syncs, in case the worker is busy.
const LEAD_SYNCS: u64 = 64;

impl Stream {
    /// The length of a step.
    pub(crate) fn zero_step(&self) -> u64 {
        let len = self.fast_sync_micros.saturating_mul(BURST_BYTES_PER_MICROSECOND);
        let len = len.max(FILL_RATE_MAX * self.mean_sync_len);
        len.clamp(IO_STEP, ZERO_STEP_MAX) / IO_STEP * IO_STEP
    }

    /// The active segment gets a step when fewer zeros than this are left for the writer.
    pub(crate) fn zero_lead(&self) -> u64 {
        // A step may lengthen the file, which a nearly empty log should not need.
        (LEAD_SYNCS * self.mean_sync_len).clamp(2 * IO_STEP, ZERO_STEP_MAX).min(self.written_len())
    }

    /// Sets the duration of a sync, which a log without threads does not measure.
    #[cfg(test)]
    pub(crate) const fn assume_sync_micros(&mut self, micros: u64) {
        self.fast_sync_micros = micros;
    }

    /// Takes `len` bytes of the current step. Returns false if they must wait for the next sync.
    pub(crate) fn claim_zeros(&mut self, len: u64) -> bool {
        let fits = self.claimed_zeros + len <= self.zero_step();
        if fits {
            self.claimed_zeros += len;
        }
        fits
    }
}
