//! The operation that restarts the log on a completely full disk.

use super::{Op, StepResult, Violation, World, lock};

impl World {
    /// Fills the disk, and checks that the log can still open, vote and free space by trimming.
    ///
    /// All writes are first proven durable, because the ballast is only enough for one restart that
    /// has to copy large unproven batches.
    pub(super) fn full_disk(&mut self) -> Result<StepResult, Violation> {
        let Some(log) = &mut self.log else { return Ok(StepResult::Unused) };
        let proven = log.sync().is_ok() && log.marker_now().unwrap_or(false) && log.sync().is_ok();
        lock(&self.ledger).acknowledge();
        if !proven {
            return Ok(StepResult::Unused);
        }
        for _ in 0..2 {
            let clean = !self.fault_injected;
            self.switch(self.fs.kill_image());
            self.fs.set_capacity(Some(self.fs.used()));
            self.open(clean)?;
            let vote = self.next_vote();
            self.write(&[Op::Hard(vote)])?;
            self.sync(&[])?;
        }
        if self.view.entries.len() > 1 {
            self.write_and_reclaim(&[Op::Trim(self.view.next() - 1)])?;
        }
        self.fs.set_capacity(None);
        Ok(StepResult::Done)
    }
}
