//! Creates a successor on a full disk, in a standby file of the ballast.
//!
//! The last standby file is used only to replace the active segment, whose file then becomes a
//! standby file in turn. Restarts and votes therefore never exhaust the files. If the active
//! segment cannot be replaced, only a write that reclaims space may take the last one. Recovery
//! from an I/O error has no such right, and fails instead, so that the next open still finds a
//! standby file.

use super::{Rotator, Successor, create::CreateError, handover::Handover, verify::verify_in_place};
use crate::{
    error::Error, fs::Dir, group::SpaceClass, stream::ballast::TRIM_BLOCKS, write::Writer,
};

/// Batches that may hold entries are copied to a standby file only if they take at most its
/// capacity divided by this number.
pub(crate) const ENTRIES_DIVISOR: u64 = 8;

impl Rotator<'_> {
    /// Creates the successor, after changing `handover` to an equivalent one if that needs less
    /// space. Returns the error `full` if a write of this class may not use the ballast.
    pub(super) fn create_in_standby(
        &mut self,
        handover: &mut Handover,
        class: SpaceClass,
        full: Error,
    ) -> Result<Successor, CreateError> {
        let Writer { space, stream, .. } = &mut *self.writer;
        let is_first = space.record_failed_allocation(stream);
        if class == SpaceClass::Entries {
            return Err(CreateError::BeforeRename(full));
        }
        let capacity = space.standby_capacity();
        if space.ballast().standby_count() == 0 {
            self.release_sealed_tails();
        }
        self.minimize_copy(handover, capacity);
        let Writer { space, stream, .. } = &mut *self.writer;
        let replaces = !handover.seals(stream.active());
        if !replaces && !space.has_both_standby_files() && self.wal.deleter.is_held() {
            let cause = "a hold keeps the log from reusing its reserve; drop the hold";
            return Err(CreateError::BeforeRename(space.no_room(cause)));
        }
        let may_take = handover.tail_len() <= capacity
            && (replaces || space.complete_standby(stream) || class == SpaceClass::Reclaim);
        let blank = if may_take { space.ballast().take_standby() } else { None };
        // Without a standby file, a minimal segment may still fit in the remaining free space.
        let room = Some(TRIM_BLOCKS * self.wal.fs.block());
        let successor = self.create(handover, blank, room).inspect_err(|_| {
            // The failed attempt may have deleted its file. Recreate the ballast before another
            // process takes that space.
            let _ = self.writer.restock();
        })?;
        if is_first {
            tracing::warn!(error = %full, "the disk is full; only votes and trims are accepted");
        }
        Ok(successor)
    }

    /// Frees the unused ends of all sealed segments. This is the only space that the log can still
    /// use if another program has deleted the standby files and taken their space.
    fn release_sealed_tails(&self) {
        let fs = &*self.wal.fs;
        // DURABILITY: the name of the active segment, which may hold the only other copy of the
        // batches after its predecessor's sealed length. An open may have failed to sync it.
        if !self.wal.deleter.is_held() && fs.sync_dir(Dir::Root).is_ok() {
            for segment in self.writer.stream.chain() {
                let _ = segment.release_tail(fs, 0);
            }
        }
    }

    /// Chooses whether to replace the active segment, copy its tail, or leave the tail in place.
    fn minimize_copy(&self, handover: &mut Handover, capacity: u64) {
        let small = capacity / ENTRIES_DIVISOR;
        let limit = if self.writer.space.has_both_standby_files() { small } else { capacity };
        if !self.wal.deleter.is_held()
            && let Some(replacement) = self.replacement(limit)
        {
            *handover = replacement;
            return;
        }
        if self.is_detached() {
            return;
        }
        if !handover.seals(self.active()) {
            *handover = self.after_failure();
        }
        if handover.tail_len() > small {
            match verify_in_place(&*self.wal.fs, self.active(), handover) {
                Ok(verified) => *handover = verified,
                Err(e) => {
                    tracing::warn!(error = %e, "failed to verify the log's tail; copying it");
                }
            }
        }
    }
}
