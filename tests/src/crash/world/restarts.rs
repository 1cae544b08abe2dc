//! The operations that close, kill or cut the power, and then open the log again.

use std::sync::Arc;

use hardlog::{Error, Log, RecoveryReport, fs::sim::SimFs, internal::Verdict};

use super::{StepResult, Violation, World, lock};
use crate::{
    crash::{
        explore::is_bounded,
        recovery::{RecoveredDisk, row_of},
    },
    groups::last_of,
    history::ledger::Ledger,
    view::View,
};

impl World {
    pub(super) fn reopen(&mut self) -> Result<StepResult, Violation> {
        let Some(log) = self.log.take() else { return Ok(StepResult::Unused) };
        let closed = match log.close() {
            Ok(()) => true,
            Err(Error::Poisoned { .. }) => false,
            Err(e) => return Err(format!("close failed: {e}")),
        };
        lock(&self.ledger).acknowledge();
        let is_clean = closed && !self.fault_injected;
        if closed { self.open_unchanged(is_clean) } else { self.open(is_clean) }
    }

    pub(super) fn kill(&mut self) -> Result<StepResult, Violation> {
        // The page cache survives, so only a buffered batch or a failed one may be lost.
        let may_lose = self.is_halted() || self.buffers && self.is_dirty();
        let is_clean = !self.fault_injected;
        self.switch(self.fs.kill_image());
        if may_lose { self.open(is_clean) } else { self.open_unchanged(is_clean) }
    }

    /// Opens the log, which must have kept even its unacknowledged writes.
    fn open_unchanged(&mut self, clean: bool) -> Result<StepResult, Violation> {
        let before = self.view.clone();
        self.open(clean)?;
        if self.view.matches(&before) && self.view.hard_state == before.hard_state {
            return Ok(StepResult::Done);
        }
        Err(format!("a restart changed the log from {} to {}", before.brief(), self.view.brief()))
    }

    pub(super) fn power_cut(&mut self) -> Result<StepResult, Violation> {
        let images = self.fs.crash_images(self.model, 6, &mut self.rng);
        let mut images: Vec<SimFs> =
            images.filter(|image| image.harmed.is_none()).map(|image| image.fs).collect();
        let pick = self.rng.below(images.len());
        self.switch(images.swap_remove(pick));
        self.open(false)
    }

    /// Drops the log and continues on another disk image.
    pub(super) fn switch(&mut self, fs: SimFs) {
        self.fs.clear_hook();
        self.log = None;
        self.fs = fs;
        self.arm();
    }

    pub(super) fn open(&mut self, clean: bool) -> Result<StepResult, Violation> {
        let undamaged = self.fs.kill_image();
        let options = self.options_for_open().carry(self.replaces_tail || is_bounded(&self.fs));
        let opened = Log::open_on(Arc::new(self.fs.clone()), options);
        let (log, report) = opened.map_err(|e| format!("open failed: {e}"))?;
        lock(&self.mode).confirm(&report)?;
        let view = View::of(&log)?;
        if let Some(why) = &report.read_only {
            return Err(format!("an open is read-only: {why}"));
        }
        {
            let ledger = lock(&self.ledger);
            RecoveredDisk::undamaged(&undamaged).check(&ledger, &view, &report)?;
            self.is_clean(&report, clean, &ledger.state()[&None])?;
        }
        self.rebase(log)?;
        Ok(StepResult::Done)
    }

    /// If `clean`, as after a close or a SIGKILL without faults, checks that no new loss is
    /// reported.
    fn is_clean(
        &self,
        report: &RecoveryReport,
        clean: bool,
        before: &View,
    ) -> Result<(), Violation> {
        let new = report.maybe_lost.is_some() && before.lost.is_none();
        if clean && (new || report.verdict != Some(Verdict::CleanEnd)) {
            let row = row_of(report);
            return Err(format!("nothing was lost, but the report is {row}, {report}"));
        }
        Ok(())
    }

    pub(super) fn rebase(&mut self, log: Log) -> Result<(), Violation> {
        self.view = View::of(&log)?;
        if log.durable() < log.written() {
            return Err("the open left unsynced writes".to_owned());
        }
        let state = [(None, Arc::new(self.view.clone()))].into();
        *lock(&self.ledger) = Ledger::new(state, last_of(&log), log.syncer());
        self.log = Some(log);
        self.fault_injected = false;
        Ok(())
    }
}
