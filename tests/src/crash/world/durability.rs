//! The operations that sync or rotate the log, and those that make a write, sync or rotation fail.

use bytes::Bytes;
use hardlog::{
    Error,
    fs::{
        Dir,
        sim::{Call, Effect},
    },
};

use super::{StepResult, Violation, World, lock};
use crate::{evidence, view::batch_of};

impl World {
    pub(super) fn failing_append(&mut self, effect: Effect) -> Result<StepResult, Violation> {
        if self.buffers {
            // A buffered batch is written by the sync.
            return match self.append(900)? {
                StepResult::Done => self.sync(&[(Call::Write, 0, effect)]),
                StepResult::Unused => Ok(StepResult::Unused),
            };
        }
        // The first writes may only fill the segment with zeros. Repeat until the batch is hit.
        let mut nth = 0;
        loop {
            let end = evidence::end_of_log(&self.fs) as u64;
            self.fs.record_steps();
            self.inject(Call::Write, nth, effect);
            let done = self.append(900);
            self.fs.clear_faults();
            let hit = self.fs.steps().into_iter().find(|step| step.failed);
            let hit_zeros = hit.is_some_and(|step| step.dir == Dir::Root && step.offset > end);
            if !hit_zeros || !matches!(done, Ok(StepResult::Done)) {
                return done;
            }
            nth += 1;
        }
    }

    pub(super) fn sync(&mut self, faults: &[(Call, u64, Effect)]) -> Result<StepResult, Violation> {
        let halted = self.is_halted();
        if !halted && !self.is_dirty() {
            return Ok(StepResult::Unused);
        }
        let triggered = self.fs.faults_triggered();
        faults.iter().for_each(|&(call, nth, effect)| self.inject(call, nth, effect));
        let Some(log) = &self.log else { return Ok(StepResult::Unused) };
        let result = log.sync();
        self.fs.clear_faults();
        lock(&self.ledger).acknowledge();
        let both_failed = self.fs.faults_triggered() - triggered > 1;
        match result {
            Ok(()) if both_failed => {
                Err("a sync succeeded although its successor failed".to_owned())
            }
            Ok(()) if log.durable() >= log.written() => {
                if log.halted().is_none() {
                    lock(&self.ledger).settle();
                }
                Ok(StepResult::Done)
            }
            Ok(()) => Err("sync succeeded but left unsynced writes".to_owned()),
            Err(Error::Poisoned { .. }) if halted => Ok(StepResult::Unused),
            Err(e) if faults.len() < 2 => Err(format!("sync failed: {e}")),
            Err(_) => self.check_poisoned(),
        }
    }

    pub(super) fn marker(&mut self) -> Result<StepResult, Violation> {
        let Some(log) = &mut self.log else { return Ok(StepResult::Unused) };
        match log.marker_now() {
            Ok(true) => Ok(StepResult::Done),
            Ok(false) | Err(Error::Poisoned { .. }) => Ok(StepResult::Unused),
            Err(e) => Err(format!("a marker failed: {e}")),
        }
    }

    pub(super) fn rotate(
        &mut self,
        fault: Option<(Call, u64, Effect)>,
    ) -> Result<StepResult, Violation> {
        let Some(log) = &self.log else { return Ok(StepResult::Unused) };
        if let Some((call, nth, effect)) = fault {
            if log.sync().is_err() {
                return Ok(StepResult::Unused);
            }
            self.inject(call, nth, effect);
        }
        let active = self.newest_segment();
        let waits = self.fs.names(Dir::Tmp).iter().any(|name| name.starts_with("spare-of-"));
        let Some(log) = &mut self.log else { return Ok(StepResult::Unused) };
        let result = log.rotate_now();
        self.fs.clear_faults();
        lock(&self.ledger).acknowledge();
        // On a full disk the log deletes its recycled files and retries, so the rotation succeeds.
        let helped = waits && result.is_ok();
        match (result, fault.filter(|(call, ..)| *call != Call::Create || !helped)) {
            (Ok(()), None) => {
                lock(&self.ledger).settle();
                Ok(StepResult::Done)
            }
            (Ok(()), Some(_)) => Err("a rotation succeeded although a call failed".to_owned()),
            (Err(Error::Poisoned { .. }), _) => Ok(StepResult::Unused),
            // Once the successor has its name, the old segment must never be written again.
            (Err(_), Some(_)) if self.newest_segment() != active => self.check_poisoned(),
            (Err(_), Some(_)) => Ok(StepResult::Done),
            (Err(e), None) => Err(format!("a rotation failed: {e}")),
        }
    }

    /// Checks that the log rejects both syncs and writes.
    fn check_poisoned(&mut self) -> Result<StepResult, Violation> {
        let batch = batch_of(&[self.entry_of(Bytes::from_static(b"rejected"))]);
        let Some(log) = &mut self.log else { return Ok(StepResult::Unused) };
        match (log.sync(), log.write(&batch)) {
            (Err(Error::Poisoned { .. }), Err(Error::Poisoned { .. })) => Ok(StepResult::Done),
            other => Err(format!("the log is not poisoned: a sync and a write gave {other:?}")),
        }
    }

    /// Whether a batch or a marker is not synced yet. A marker takes no sequence number, so only
    /// the disk shows it.
    pub(super) fn is_dirty(&self) -> bool {
        let is_unsynced = |name: String| {
            self.fs.durable_file(Dir::Root, &name) != self.fs.read_file(Dir::Root, &name)
        };
        self.log.as_ref().is_some_and(|log| log.durable() < log.written())
            || self.newest_segment().is_some_and(is_unsynced)
    }
}
