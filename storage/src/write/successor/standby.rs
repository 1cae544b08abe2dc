//! Creates a successor on a full disk, in a standby file of the ballast.
//!
//! The last standby file is used only to replace the active segment, which then becomes a standby
//! file in turn. Restarts and votes therefore never exhaust the files. If the active segment cannot
//! be replaced, only a write that reclaims space may take the last one.

use crate::{
    error::Error,
    group::SpaceClass,
    stream::ballast::TRIM_BLOCKS,
    write::{
        Wal, Writer,
        successor::{
            Handover, SuccessorLogs,
            create::{CreateError, CreatedSegment},
        },
    },
};

/// Batches that may hold entries are copied to a standby file up to this fraction of its capacity.
pub(crate) const ENTRIES_DIVISOR: u64 = 8;

impl Wal {
    /// Creates the successor `next`, or an equivalent one that needs less space. Returns the error
    /// `full` if `need` may not use the ballast.
    pub(super) fn begin_in_standby(
        &self,
        writer: &mut Writer,
        next: Handover,
        need: SpaceClass,
        full: Error,
    ) -> Result<(Handover, SuccessorLogs, CreatedSegment), CreateError> {
        let is_first = !self.set_full(writer).has_rotated;
        if need == SpaceClass::Entries {
            return Err(CreateError::BeforeRename(full));
        }
        let capacity = writer.file_pool.ballast.batch_capacity(writer.state_len);
        let next = self.cheapest_handover(writer, next, capacity);
        let replaces = !next.has_predecessor(writer.stream.active());
        let is_writable = writer.stream.halted().is_none();
        if !replaces && is_writable && writer.standby_used().is_some() && self.is_held() {
            let cause = "a hold keeps the log from reusing its reserve; drop the hold";
            return Err(CreateError::BeforeRename(self.no_room(cause)));
        }
        let may_take = next.tail_len() <= capacity
            && (replaces || self.complete_standby(writer) || need == SpaceClass::Reclaim);
        let blank = if may_take { writer.file_pool.ballast.take_standby() } else { None };
        let logs = SuccessorLogs::of(writer, &next);
        // Without a standby file, a minimal segment may still fit in the remaining free space.
        let room = Some(TRIM_BLOCKS * self.fs.block());
        let created =
            self.factory().create(&logs.plan(writer, &next), blank, room).inspect_err(|_| {
                // The failed file was deleted. Reserve its space before another process takes it.
                let _ = self.restock(writer);
            })?;
        if is_first {
            tracing::warn!(error = %full, "the disk is full; only votes and trims are accepted");
        }
        Ok((next, logs, created))
    }

    /// Chooses whether to replace the active segment, copy its tail, or leave the tail in place.
    fn cheapest_handover(&self, writer: &Writer, next: Handover, capacity: u64) -> Handover {
        let small = capacity / ENTRIES_DIVISOR;
        let limit = if writer.file_pool.ballast.standby_count() < 2 { capacity } else { small };
        if !self.is_held()
            && let Some(replacement) = self.replacement(writer, limit)
        {
            return replacement;
        }
        if self.is_removed(writer) {
            return next;
        }
        let next = if next.has_predecessor(writer.stream.active()) {
            next
        } else {
            self.after_failure(writer)
        };
        if next.tail_len() <= small {
            return next;
        }
        self.verify_in_place(writer.stream.active(), &next).unwrap_or_else(|e| {
            tracing::warn!(error = %e, "failed to verify the log's tail; it needs space for a copy");
            next
        })
    }
}
