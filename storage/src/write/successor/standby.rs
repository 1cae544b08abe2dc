//! Creates a successor on a full disk, in a standby file of the ballast.
//!
//! The last standby file is used only to replace the active segment, which then becomes a standby
//! file in turn. Restarts and votes therefore never exhaust the files. If the active segment cannot
//! be replaced, only a write that reclaims space may take the last one.

use crate::{
    error::Error,
    group::Need,
    stream::ballast::TRIM_BLOCKS,
    write::{
        Wal, Writer,
        successor::{
            Logs, Takeover,
            make::{Begun, Failure},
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
        next: Takeover,
        need: Need,
        full: Error,
    ) -> Result<(Takeover, Logs, Begun), Failure> {
        let is_first = !self.set_full(writer).has_rotated;
        if need == Need::Entries {
            return Err(Failure::Before(full));
        }
        let capacity = writer.spares.ballast.batch_capacity(writer.state_len);
        let next = self.cheapest_takeover(writer, next, capacity);
        let replaces = !next.names(writer.stream.active());
        let is_writable = writer.stream.halted().is_none();
        if !replaces && is_writable && writer.standby_used().is_some() && self.is_held() {
            let cause = "a hold keeps the log from reusing its reserve; drop the hold";
            return Err(Failure::Before(self.no_room(cause)));
        }
        let may_take = next.again_len() <= capacity
            && (replaces || self.complete_standby(writer) || need == Need::Reclaim);
        let blank = if may_take { writer.spares.ballast.take_standby() } else { None };
        let logs = Logs::of(writer, &next);
        // Without a standby file, a minimal segment may still fit in the remaining free space.
        let room = Some(TRIM_BLOCKS * self.fs.block());
        let begun =
            self.site().begin(&logs.plan(writer, &next), blank, room).inspect_err(|_| {
                // The failed file was deleted. Reserve its space again before another process takes it.
                let _ = self.restock(writer);
            })?;
        if is_first {
            tracing::warn!(error = %full, "the disk is full; only votes and trims are accepted");
        }
        Ok((next, logs, begun))
    }

    /// Chooses between replacing the active segment, copying its tail, and leaving the tail in place.
    fn cheapest_takeover(&self, writer: &Writer, next: Takeover, capacity: u64) -> Takeover {
        let small = capacity / ENTRIES_DIVISOR;
        let limit = if writer.spares.ballast.standby_count() < 2 { capacity } else { small };
        if !self.is_held()
            && let Some(replacement) = self.replacement(writer, limit)
        {
            return replacement;
        }
        if self.is_removed(writer) {
            return next;
        }
        let next =
            if next.names(writer.stream.active()) { next } else { self.after_failure(writer) };
        if next.again_len() <= small {
            return next;
        }
        self.verify_in_place(writer.stream.active(), &next).unwrap_or_else(|e| {
            tracing::warn!(error = %e, "failed to verify the log's tail; it needs space for a copy");
            next
        })
    }
}
