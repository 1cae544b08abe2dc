//! The operations that write a snapshot and trim the log.

use std::io::Write;

use hardlog::{EntryId, Error, HardState, SnapshotMark};

use super::{Op, StepResult, Violation, World, lock};

impl World {
    fn snapshot(&mut self, id: EntryId) -> Result<Option<SnapshotMark>, Violation> {
        let payload = self.payload(700);
        let Some(log) = &self.log else { return Ok(None) };
        let wrong = |e: &dyn std::fmt::Display| format!("a snapshot failed: {e}");
        let mut writer = log.snapshots().begin(id, b"meta").map_err(|e| wrong(&e))?;
        writer.write_all(&payload).map_err(|e| wrong(&e))?;
        writer.commit().map(Some).map_err(|e| wrong(&e))
    }

    pub(super) fn snapshot_and_trim(&mut self) -> Result<StepResult, Violation> {
        let last = self.view.next().saturating_sub(1);
        let Some(id) = last.checked_sub(1).and_then(|index| self.view.id(index)) else {
            return Ok(StepResult::Unused);
        };
        if id.index < self.view.first || self.view.mark.is_some_and(|m| m.id.index >= id.index) {
            return Ok(StepResult::Unused);
        }
        let Some(mark) = self.snapshot(id)? else { return Ok(StepResult::Unused) };
        self.write_and_reclaim(&[Op::Mark(mark), Op::Trim(last)])
    }

    /// Installs a snapshot beyond the end, in a batch that also saves the hard state `saved`.
    pub(super) fn install(&mut self, saved: HardState) -> Result<StepResult, Violation> {
        let id = EntryId::new(self.view.next() + 2, saved.term.max(self.last_term()));
        let Some(mark) = self.snapshot(id)? else { return Ok(StepResult::Unused) };
        let hs = HardState { commit: id.index, ..saved };
        self.write_and_reclaim(&[Op::Reset(id.index + 1, Some(id)), Op::Hard(hs), Op::Mark(mark)])
    }

    pub(super) fn write_and_reclaim(&mut self, ops: &[Op]) -> Result<StepResult, Violation> {
        if let StepResult::Unused = self.write(ops)? {
            return Ok(StepResult::Unused);
        }
        let Some(log) = &mut self.log else { return Ok(StepResult::Unused) };
        let result = log.reclaim();
        lock(&self.ledger).acknowledge();
        match result {
            Ok(()) => Ok(StepResult::Done),
            Err(Error::Poisoned { .. }) => Ok(StepResult::Unused),
            Err(e) => Err(format!("reclaim failed: {e}")),
        }
    }
}
