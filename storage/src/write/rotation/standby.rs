//! Creates a successor on a full disk, in a standby file of the ballast.
//!
//! The last standby file is used only to replace the active segment, whose file then becomes a
//! standby file in turn. Restarts and votes therefore never exhaust the files. If the active
//! segment cannot be replaced, only a write that reclaims space may take the last one. Recovery
//! from an I/O error has no such right, and fails instead, so that the next open still finds a
//! standby file.
//!
//! An open also replaces a segment with rewritten entries, whatever its length, if the rewrite pool
//! can lend the space for the copy. A crash loop would otherwise spend the pool on copies of State.
//!
//! That copy takes up to a segment of memory. If the pool has little to spare, the open also
//! finishes the reclamation, so that the votes of a crash loop cannot use up the pool.

use super::{Rotator, Successor, handover::Handover, verify::verify_in_place};
use crate::{
    core::Writer,
    error::{Error, Result},
    fs::Dir,
    group::SpaceClass,
    segment::build::BlankFile,
    space::{Layout, reserve::TRIM_BLOCKS},
};

/// New entries take at most the length of a standby file divided by this number.
pub(crate) const ENTRIES_DIVISOR: u64 = 8;

impl Rotator<'_> {
    /// Creates the successor, after changing `handover` to an equivalent one if that needs less
    /// space. Returns the error `full` if a write of this class may not use the ballast.
    pub(super) fn create_in_standby(
        &mut self,
        handover: &mut Handover,
        class: SpaceClass,
        full: Error,
    ) -> Result<Successor> {
        let Writer { space, stream, .. } = &mut *self.writer;
        let is_first = space.record_failed_allocation(stream);
        if class == SpaceClass::Entries {
            return Err(full);
        }
        let layout = space.layout(stream);
        if space.ballast.standby_count() == 0 {
            // A log that cannot vote or trim has no use for its rewrite pool.
            space.ballast.draw_from_pool(layout.standby_len);
            self.release_sealed_tails();
        }
        let long_standby = self.replace_rewrites(handover, layout);
        if long_standby.is_none() {
            self.minimize_copy(handover, layout);
        }
        let Writer { space, stream, .. } = &mut *self.writer;
        let replaces = !handover.seals(stream.active());
        if !replaces && !space.has_both_standby_files() && self.rotation.deleter.is_held() {
            let cause = "a hold keeps the log from reusing its reserve; drop the hold";
            // This returns what was drawn from the pool. A lack of ballast is tried again later.
            let _ = space.restock(stream);
            return Err(space.no_room(cause));
        }
        let blank = long_standby.or_else(|| {
            let may_take = handover.tail_len() <= layout.standby_capacity()
                && (replaces || space.complete_standby(stream) || class == SpaceClass::Reclaim);
            if may_take { space.ballast.take_standby() } else { None }
        });
        let has_standby = blank.is_some();
        // Without a standby file, a minimal segment may still fit in the remaining free space.
        let room = Some(TRIM_BLOCKS * self.core.fs.block());
        let successor = self.create(handover, blank, room).inspect_err(|_| {
            // The failed attempt may have deleted its file. Recreate the ballast before another
            // process takes that space. Restocking alone could ask for a file that does not fit.
            if has_standby {
                // After a failure, restocking tries again.
                let _ = self.writer.space.ballast.create_standby(0);
            }
            // `restock` records a lack of ballast, and is tried again later.
            let _ = self.writer.restock();
        })?;
        if is_first {
            tracing::warn!(error = %full, "the disk is full; only votes and trims are accepted");
        }
        Ok(successor)
    }

    /// Frees the unused ends of all sealed segments. Beside the pool, this is all the space that is
    /// left if another program has deleted the standby files and taken their space.
    fn release_sealed_tails(&self) {
        // DURABILITY: the name of the active segment, which may hold the only other copy of the
        // batches after its predecessor's sealed length. An open may have failed to sync it.
        if self.core.fs.sync_dir(Dir::Root).is_ok() {
            let segments = self.writer.stream.chain().iter().cloned();
            self.rotation.deleter.shorten(segments.map(|segment| (segment, 0)));
        }
    }

    /// Makes `handover` replace the segment that an open has found, if that has too many batches
    /// for an ordinary copy. Returns a standby file with room for them.
    fn replace_rewrites(&mut self, handover: &mut Handover, layout: Layout) -> Option<BlankFile> {
        // The old file must be able to take the place of the standby file.
        if self.active().created_by_process
            || self.active().disk_len() < layout.standby_len
            || !layout.can_rewrite
            || !self.writer.space.has_both_standby_files()
            || self.rotation.deleter.is_held()
        {
            return None;
        }
        let replacement = self.replacement(layout.long_segment_len());
        let replacement = replacement.filter(|it| it.tail_len() > layout.copied_len_max())?;
        let mut lens = layout.replacement_lens(replacement.tail_len()).into_iter();
        let blank = lens.find_map(|len| self.writer.space.ballast.take_long_standby(len))?;
        *handover = replacement;
        Some(blank)
    }

    /// Chooses whether to replace the active segment, copy its tail, or leave the tail in place.
    fn minimize_copy(&self, handover: &mut Handover, layout: Layout) {
        let small = layout.copied_len_max();
        let capacity = layout.standby_capacity();
        let limit = if self.writer.space.has_both_standby_files() { small } else { capacity };
        if !self.rotation.deleter.is_held()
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
            match verify_in_place(&*self.core.fs, &self.writer.stream, handover) {
                Ok(verified) => *handover = verified,
                Err(e) => {
                    tracing::warn!(error = %e, "failed to verify the log's tail; copying it");
                }
            }
        }
    }
}
