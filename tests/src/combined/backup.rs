//! The step that backs up the running store, restores the backup and compares it with the history.
//!
//! The store keeps working during the backup. The disk may be full or fill up, a rotation may
//! move synced batches, and the pin may be missing. A backup may then fail, but one that succeeds must hold
//! everything that was durable when it started.

use std::{
    io,
    sync::{Arc, Mutex, mpsc},
    thread,
};

use hardlog::{
    Error, Options,
    backup::{Backup, BaseBackup, CopiedFile, backup_since, restore},
    fs::{
        Dir, Fs,
        sim::{Model, SimFs},
    },
    inspect::{Code, Finding, Outcome, Severity},
};

use super::{
    Check,
    config::{Features, Step},
    damage::Damage,
    tolerance::Tolerance,
    workload,
    world::World,
};
use crate::{
    history::Recovered,
    intercept::Intercepted,
    mode::ModeOptions,
    store::{Store, reads::Part},
};

/// The most steps that the store takes during one backup.
const STEPS_MAX: u32 = 100;

/// The last successful backup, on which an incremental one can build.
pub(super) struct EarlierBackup {
    fs: SimFs,
    files: Vec<CopiedFile>,
}

/// What happened while a backup ran.
#[derive(Default)]
struct Concurrency {
    /// The writer cannot see the backup.
    lacks_pin: bool,
    /// The first step is to move the last synced batch to a new segment.
    moves_tail: bool,
    step_count: u32,
    /// After one of the steps, the disk had no room for a segment.
    was_full: bool,
    has_rotated: bool,
}

impl World {
    /// Makes the run short, and about every tenth step of it a backup.
    pub(super) fn with_frequent_backups(mut self) -> Self {
        let Features { steps, step_count, .. } = &mut self.features;
        // Few backups of a damaged log can be restored.
        steps.retain(|step| !matches!(step, Step::Corrupt | Step::CorruptAndRefill));
        steps.extend(vec![Step::Backup; steps.len() / 10]);
        *step_count /= 3;
        self
    }

    pub(super) fn back_up(&mut self) -> Check {
        if self.disk.crash_at.is_some() {
            return Ok(());
        }
        let earlier = self.earlier_backup.take().filter(|_| !self.random.one_in(3));
        if let Some(EarlierBackup { fs, files }) =
            earlier.as_ref().filter(|_| self.random.one_in(2))
        {
            let CopiedFile { dir, name, len, .. } = self.random.pick(files);
            fs.flip_bit(dir, &name, self.random.below(len), 0);
        }
        let moves_tail = self.random.one_in(2);
        if moves_tail {
            self.write_long_tail()?;
        }
        let from = self.history.durable();
        let damage = self.disk.damage.clone();
        let target = SimFs::new(self.random.rng.next_u64());
        let lacks_pin = self.random.one_in(if moves_tail { 2 } else { 4 });
        let mut during = Concurrency { lacks_pin, moves_tail, ..Concurrency::default() };
        let result = self.interleave_backup(&target, earlier.as_ref(), &mut during)?;
        self.count("backups started");
        let is_pin_ignored = self.disk.capacity.is_some() || during.lacks_pin;
        let gave_up = is_pin_ignored.then_some(Tolerance::BackupGaveUp);
        let backup = match result {
            // On a full disk, a few writes can suffice for another rotation.
            Ok(backup) if !backup.report.troubles.is_empty() => {
                let is_outrun = self.disk.capacity.is_some() && was_outrun(&backup);
                let excuse = gave_up.filter(|_| is_outrun).or(self.disk.failing());
                return self.require(excuse, || format!("the backup failed: {}", backup.report));
            }
            Ok(backup) => backup,
            Err(e) => {
                let excuse = gave_up.filter(|_| e.to_string().contains("gave up"));
                let excuse = excuse.or(self.disk.failing());
                return self.require(excuse, || format!("the backup failed: {e}"));
            }
        };
        if !is_usable(&backup) {
            let findings = backup.report.findings.iter();
            let mut errors = findings.filter(|finding| finding.severity == Severity::Error);
            return errors.try_for_each(|finding| self.accept_finding(finding, from, &damage));
        }
        // A reported backup must survive a power cut of the target disk.
        let mut images = target.crash_images(Model::Strict, 1, &mut self.random.rng);
        let fs = images.next().map_or(target, |image| image.fs);
        let store = restore_and_open(&fs, &self.mode, self.as_groups)?;
        let found = self.read_store(&store, &damage);
        let compared = found.and_then(|found| self.history.check(from, &found));
        compared.map_err(|why| format!("the restored backup is wrong: {why}"))?;
        self.count(if backup.shared > 0 {
            "incremental backups restored"
        } else {
            "backups restored"
        });
        if during.step_count > 0 {
            self.count_complete(&during);
        }
        self.earlier_backup = Some(EarlierBackup { fs, files: backup.files });
        Ok(())
    }

    /// Checks that an error in a backup describes the log as it was at position `from` or later.
    fn accept_finding(&mut self, finding: &Finding, from: usize, damage: &Damage) -> Check {
        let keys = if finding.groups.is_empty() { &[None][..] } else { &finding.groups };
        if finding.code == Code::W504 {
            // `recover_space` trims without a snapshot, because that would not fit on a full disk.
            let states = self.history.states()[from..].iter();
            let mut views = states.filter_map(|state| state.get(&keys[0]));
            let is_true = views.any(|view| workload::is_trimmed_past_snapshot(view));
            ensure!(is_true, "the backup reports a gap that the log never had: {finding}");
            return Ok(());
        }
        // A corrupt group stops at the damage, where it may mark a snapshot that was deleted since.
        if finding.code == Code::W502
            && let Some(excuse) = damage.excuse(keys[0], Part::Group)
        {
            self.tolerate(excuse);
            return Ok(());
        }
        // A rewrite carries a faulty entry to another file.
        let is_carried = finding.code.is_faulty_entry()
            && keys.iter().any(|key| damage.first_entry(*key).is_some());
        let fault = damage.faults.iter().find(|fault| finding.file.ends_with(&fault.file));
        let excuse =
            fault.map(|it| it.tolerance()).or(is_carried.then_some(Tolerance::FaultyEntry));
        self.require(excuse.or(self.disk.failing()), || {
            format!("the backup reports damage: {finding}")
        })
    }

    fn count_complete(&mut self, during: &Concurrency) {
        self.count("concurrent backups complete");
        if during.was_full {
            self.count("concurrent backups complete on a full disk");
        }
        if during.has_rotated {
            self.count("concurrent backups complete across a rotation");
        }
    }

    /// Syncs a batch that a rotation after a failure will have to copy.
    fn write_long_tail(&mut self) -> Check {
        // A sealed segment keeps one page after its data, so a shorter tail is never cut off.
        let len = (12 << 10).min(self.store().default_log().batch_max() / 4 * 3);
        let key = self.random_key();
        let view = self.view(key);
        let entries = workload::entries(&mut self.random, &view, 1, len);
        self.write(key, vec![entries])?;
        self.take(Step::Sync)
    }

    /// Rotates as after a failure, sometimes on a disk that has just filled up. Often rotates again,
    /// which lets the writer shorten the failed segment.
    fn move_tail(&mut self) -> Check {
        if self.random.one_in(8) {
            self.take_free_space();
        }
        let result = self.store().log(None).rotate_after_failure();
        self.accept("rotate", result)?;
        if !self.random.one_in(4) {
            let result = self.store().log(None).rotate_now();
            self.accept("rotate", result)?;
        }
        self.collect_acknowledgements();
        Ok(())
    }

    /// Like `fill_disk`, but never restarts the store.
    fn take_free_space(&mut self) {
        if self.disk.capacity.is_none() && !self.disk.is_faulty {
            let free = self.random.pick(&[0, 4096, 20 << 10]);
            self.set_capacity(Some(self.disk.fs.used() + free));
        }
    }

    /// Takes one step during a backup.
    fn step_during_backup(&mut self, during: &mut Concurrency) -> Check {
        let active = self.store().default_log().incarnation();
        match self.random.pick(&self.features.steps) {
            _ if std::mem::take(&mut during.moves_tail) => self.move_tail()?,
            Step::FillDisk => self.take_free_space(),
            step if step.keeps_store_open() => self.take(step)?,
            _ => return Ok(()),
        }
        during.step_count += 1;
        during.has_rotated |= self.store().default_log().incarnation() != active;
        let free = self.disk.capacity.map(|capacity| capacity.saturating_sub(self.disk.fs.used()));
        during.was_full |= free.is_some_and(|free| free < self.config.segment_size);
        Ok(())
    }

    /// Runs a backup on another thread. That thread pauses before each call on the source, and the
    /// store takes steps only during these pauses, so the interleaving depends only on the seed.
    fn interleave_backup(
        &mut self,
        target: &SimFs,
        earlier: Option<&EarlierBackup>,
        during: &mut Concurrency,
    ) -> Check<Result<Backup, Error>> {
        let ((pause, paused), (resume, resumed)) = (mpsc::channel(), mpsc::channel());
        let resumed = Mutex::new(resumed);
        let wait = move |_| {
            let _ = pause.send(());
            let _ = resumed.lock().map(|resumed| resumed.recv());
            Ok(())
        };
        let disk = self.disk.fs.clone();
        let source = match during.lacks_pin {
            true => Intercepted::new(Intercepted::without_pins(disk), wait),
            false => Intercepted::new(disk, wait),
        };
        let rarity = self.random.pick(&[3, 15, 80]);
        thread::scope(|scope| {
            let backup = scope.spawn(move || copy(&source, target, earlier));
            // The loop ends when the backup drops its source. An early return drops `resume`.
            let resume = resume;
            for () in paused {
                for _ in 0..if self.random.one_in(rarity) { self.random.below(8) } else { 0 } {
                    if during.step_count < STEPS_MAX {
                        self.step_during_backup(during)?;
                    }
                }
                let _ = resume.send(());
            }
            backup.join().map_err(|_| "the backup panicked".to_owned())
        })
    }
}

fn copy(source: &dyn Fs, target: &SimFs, earlier: Option<&EarlierBackup>) -> Result<Backup, Error> {
    let link = |dir: Dir, name: &str| {
        let bytes = earlier.and_then(|earlier| earlier.fs.read_file(dir, name));
        target.write_file(dir, name, &bytes.ok_or(io::ErrorKind::NotFound)?);
        Ok(())
    };
    let earlier = earlier.map(|EarlierBackup { fs, files }| BaseBackup { fs, files, link: &link });
    backup_since(source, target, earlier, &mut |_| {})
}

/// Whether the backup says only that it must be repeated, because the log kept rotating.
fn was_outrun(backup: &Backup) -> bool {
    let report = &backup.report;
    report.count(Severity::Error) == 0
        && report.to_string().contains("the log started a new segment whenever it was read")
}

/// Whether the backup claims to be a sound copy.
pub(super) fn is_usable(backup: &Backup) -> bool {
    matches!(backup.report.outcome(), Outcome::Clean | Outcome::Heals)
}

/// Restores a backup to a new simulated disk and reads all of it.
pub(super) fn restore_and_read(
    backup: &dyn Fs,
    mode: &ModeOptions,
    as_groups: bool,
) -> Check<Recovered> {
    let store = restore_and_open(backup, mode, as_groups)?;
    store.read_all().map_err(|why| format!("in the restored backup, {why}"))
}

fn restore_and_open(backup: &dyn Fs, mode: &ModeOptions, as_groups: bool) -> Check<Store> {
    let fs = SimFs::new(0);
    let restored = restore(backup, &fs, &mut |_| {});
    let report = restored.map_err(|e| format!("the restore failed: {e}"))?.report;
    let is_truncated = report.losses().any(|loss| loss.code == Code::W107);
    ensure!(!is_truncated, "the restored backup looks truncated: {report}");
    let options = mode.apply(Options::new().segment_size(1 << 20).background(false));
    let store = Store::open(Arc::new(fs), options, as_groups);
    let store = store.map_err(|e| format!("the restored backup does not open: {e}"))?;
    ensure!(store.report.vote_maybe_lost(), "the restored backup can vote: {}", store.report);
    Ok(store)
}
