//! The step that backs up the running store, restores the backup and compares it with the history.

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
    inspect::{Code, Outcome},
};

use super::{
    Check,
    history::{Recovered, Tolerance},
    store::Store,
    world::World,
};
use crate::{intercept::Intercepted, mode::ModeOptions};

/// The last successful backup, on which an incremental one can build.
pub(super) struct EarlierBackup {
    fs: SimFs,
    files: Vec<CopiedFile>,
}

impl World {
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
        let (from, target) = (self.history.durable(), SimFs::new(self.random.rng.next_u64()));
        let result = self.interleave_backup(&target, earlier.as_ref())?;
        let loss = self.disk.loss;
        let may_fail =
            self.disk.is_faulty || self.disk.capacity.is_some() || loss > Tolerance::Nothing;
        let backup = match result {
            Ok(backup) if is_usable(&backup) => backup,
            _ if may_fail => return Ok(()),
            // `recover_space` trims without a snapshot, because that would not fit on a full disk.
            Ok(backup) if backup.report.findings.iter().any(|f| f.code == Code::W504) => {
                return Ok(());
            }
            Ok(backup) => return Err(format!("the backup reports damage: {}", backup.report)),
            Err(e) => return Err(format!("the backup failed: {e}")),
        };
        // A reported backup must survive a power cut of the target disk.
        let mut images = target.crash_images(Model::Strict, 1, &mut self.random.rng);
        let fs = images.next().map_or(target, |image| image.fs);
        let found = restore_and_read(&fs, &self.mode, self.as_groups, loss)?;
        let compared = self.history.check(from, &found, loss);
        compared.map_err(|why| format!("the restored backup is wrong: {why}"))?;
        self.count(if backup.shared > 0 {
            "incremental backups restored"
        } else {
            "backups restored"
        });
        self.earlier_backup = Some(EarlierBackup { fs, files: backup.files });
        Ok(())
    }

    /// Runs a backup on another thread. That thread pauses before each call on the source, and the
    /// store takes steps only during these pauses, so the interleaving depends only on the seed.
    fn interleave_backup(
        &mut self,
        target: &SimFs,
        earlier: Option<&EarlierBackup>,
    ) -> Check<Result<Backup, Error>> {
        let ((pause, paused), (resume, resumed)) = (mpsc::channel(), mpsc::channel());
        let resumed = Mutex::new(resumed);
        let source = Intercepted::new(self.disk.fs.clone(), move |_| {
            let _ = pause.send(());
            let _ = resumed.lock().map(|resumed| resumed.recv());
            Ok(())
        });
        let (rarity, mut steps_left) = (self.random.pick(&[3, 15, 80]), 100_u32);
        thread::scope(|scope| {
            let backup = scope.spawn(move || copy(&source, target, earlier));
            // The loop ends when the backup drops its source. An early return drops `resume`.
            let resume = resume;
            for () in paused {
                for _ in 0..if self.random.one_in(rarity) { self.random.below(8) } else { 0 } {
                    let step = self.random.pick(&self.features.steps);
                    if step.keeps_store_open() && steps_left > 0 {
                        steps_left -= 1;
                        self.take(step)?;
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

/// Whether the backup claims to be a sound copy.
pub(super) fn is_usable(backup: &Backup) -> bool {
    matches!(backup.report.outcome(), Outcome::Clean | Outcome::Heals)
}

/// Restores a backup to a new simulated disk and reads all of it.
pub(super) fn restore_and_read(
    backup: &dyn Fs,
    mode: &ModeOptions,
    as_groups: bool,
    loss: Tolerance,
) -> Check<Recovered> {
    let fs = SimFs::new(0);
    restore(backup, &fs, &mut |_| {}).map_err(|e| format!("the restore failed: {e}"))?;
    let options = mode.apply(Options::new().segment_size(1 << 20).background(false));
    let store = Store::open(Arc::new(fs), options, as_groups);
    let store = store.map_err(|e| format!("the restored backup does not open: {e}"))?;
    let may_lack_votes = store.report.vote_maybe_lost();
    ensure!(!may_lack_votes, "the restored backup looks truncated: {}", store.report);
    store.read_all(loss).map_err(|why| format!("in the restored backup, {why}"))
}
