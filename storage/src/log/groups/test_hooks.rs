//! A hidden call with which deterministic tests run a task of the background worker.

use super::Groups;
use crate::{error::Result, layout::SegmentId};

impl Groups {
    /// Rewrites the live entries of the oldest segment, so that the next rotation makes that
    /// segment obsolete. For tests.
    ///
    /// # Errors
    /// `Full`, `Io`, `Poisoned`.
    #[doc(hidden)]
    pub fn carry_now(&self) -> Result<()> {
        let wal = self.engine.wal();
        let oldest = wal.writer().groups.oldest_live(SegmentId::MAX);
        while wal.reclaimer().rewrite_readable(oldest)? > 0 {}
        Ok(())
    }
}
