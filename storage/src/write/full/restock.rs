//! Keeps the standby files and the rewrite pool at their target sizes.

use super::{SpaceReserve, pool_size};
use crate::{
    error::Result,
    stream::{Growth, Stream, stall::IoSlot},
};

impl SpaceReserve {
    /// Creates or grows the standby files and the rewrite pool to their target sizes.
    ///
    /// # Errors
    /// `Full`.
    pub(in crate::write) fn restock(&mut self, stream: &mut Stream) -> Result<()> {
        let restocked = self.resize_ballast(stream);
        self.lacks_ballast = restocked.is_err();
        restocked
    }

    /// Whether the ballast waits for space. It would take that of a new file for the next segment.
    pub(in crate::write) const fn lacks_ballast(&self) -> bool {
        self.lacks_ballast
    }

    fn resize_ballast(&mut self, stream: &mut Stream) -> Result<()> {
        let target = self.pool_target(stream);
        // The target of a large log varies with its segments, and its pool does not follow each dip.
        if self.is_full() || !stream.is_large() || self.ballast.pool_len() > 2 * target {
            self.ballast.shrink_pool(target);
        }
        self.restock_standby(stream, self.state_len)?;
        // `restock_standby` only logs errors other than `Full`, so a standby file may still be
        // missing. Fail in that case, or new entries would take the space that the file needs.
        if self.is_full() && !self.has_both_standby_files() {
            return Err(self.no_room("the reserve in tmp/ could not be created again; retry"));
        }
        self.file_pool.release_if_full(|| self.ballast.restock_pool(target))
    }

    /// Repairs ballast files that another program has changed, and restocks the ballast. On a full
    /// disk, leaves the full-disk state if enough space has been freed.
    pub(in crate::write) fn audit(&mut self, stream: &mut Stream) -> Result<()> {
        self.ballast.audit();
        if !self.is_full() {
            return self.restock(stream);
        }
        self.resume_if_room(stream);
        Ok(())
    }

    /// The part of the rewrite pool that follows the data in the segments.
    pub(in crate::write) fn rewrite_pool_share(&self) -> u64 {
        let fixed = pool_size::fixed_len(&self.ballast, self.segment_overhead());
        self.ballast.pool_len().saturating_sub(fixed)
    }

    /// Whether [`Self::top_up_pool`] has anything to do.
    pub(in crate::write) fn is_pool_short(&self, stream: &Stream) -> bool {
        !self.is_full() && self.ballast.pool_len() < self.pool_target(stream)
    }

    /// Grows the rewrite pool along with the data in the active segment.
    pub(in crate::write) fn top_up_pool(&mut self, stream: &Stream) {
        if !self.is_full() {
            let _io = stream.pending_io.begin(IoSlot::Writer);
            // If this fails, entries may still fill the space that the segment has allocated.
            let _ = self.ballast.restock_pool(self.pool_target(stream));
        }
    }

    pub(super) fn pool_target(&self, stream: &Stream) -> u64 {
        pool_size::target(stream, &self.ballast, self.segment_overhead())
    }

    /// The most bytes of batches that can be copied to a standby file.
    pub(in crate::write) fn standby_capacity(&self) -> u64 {
        self.ballast.batch_capacity(self.state_len)
    }

    pub(in crate::write) fn has_both_standby_files(&self) -> bool {
        self.ballast.standby_count() == 2
    }

    /// Whether the active segment takes the place of a missing standby file.
    pub(in crate::write) fn is_using_standby(&self) -> bool {
        self.standby_used().is_some()
    }

    pub(super) fn standby_used(&self) -> Option<u64> {
        self.full?.standby_used
    }

    /// Sets [`DiskFull::standby_used`] and the modes that depend on it.
    pub(super) fn set_standby_used(&mut self, stream: &mut Stream, used: Option<u64>) {
        let Some(full) = &mut self.full else { return };
        full.standby_used = used;
        self.read_shared.recent().keeps_active = used.is_some();
        let is_standby = stream.active().preallocated_len() >= self.ballast.standby_len();
        stream.growth = if used.is_some() && is_standby { Growth::Fixed } else { Growth::AsNeeded };
    }

    pub(super) fn restock_standby(&mut self, stream: &mut Stream, state_len: u64) -> Result<()> {
        let io = stream.pending_io.begin(IoSlot::Writer);
        let grows_while_full = self.is_full() && self.ballast.is_standby_short(state_len);
        let pool_target = if grows_while_full { Some(self.pool_target(stream)) } else { None };
        let restocked = self.file_pool.release_if_full(|| {
            if let Some(target) = pool_target {
                // Longer standby files never return their space, and admit more slots, which would
                // lengthen them again. They wait until rewrites and entries have room too.
                self.ballast.recreate_standby(state_len)?;
                self.ballast.restock_pool(target)?;
                let for_entries = stream.next_file_len().saturating_sub(stream.active().disk_len());
                self.ballast.check_room_to_grow(state_len, for_entries)?;
            }
            self.ballast.restock_standby(state_len)
        });
        drop(io);
        if self.has_both_standby_files() {
            self.set_standby_used(stream, None);
        }
        restocked
    }

    /// Recreates missing standby files, with space from the rewrite pool if necessary. Returns
    /// whether both exist.
    pub(in crate::write) fn complete_standby(&mut self, stream: &mut Stream) -> bool {
        while !self.has_both_standby_files()
            && self.restock_standby(stream, self.state_len).is_err()
            && !self.has_both_standby_files()
            && self.ballast.draw_from_pool()
        {}
        self.has_both_standby_files()
    }
}
