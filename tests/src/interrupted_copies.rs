//! Interrupts backups and recoveries into a new directory. The partial copy must either be complete
//! or fail to open; it must never open as a shorter log.
//!
//! The target disk loses power at each modifying call, and a sample of its crash states is checked.
//! Once the copy has been reported as done, every crash state must hold the complete log.
//! `all/interrupted_copies.rs` runs these checks with all syncs, and with each sync omitted.

use std::sync::Arc;

use hardlog::{
    Error, Log,
    backup::backup,
    fs::{
        Dir, Fs,
        sim::{Model, Rng, SimFs},
    },
    inspect::Outcome,
    repair::{ApplyOptions, Refusal, RepairError, RepairOptions, apply, plan, recover},
};
use hardlog_effort::budget;

use crate::{
    Check,
    crash::world::options,
    damage::{Damage, SampleLog},
    each_call::Operation,
    intercept::Intercepted,
    repair::accepting,
    view::View,
};

/// The number of crash states to check after each interruption.
const STATES: usize = 24;

/// Counts from one test run.
#[derive(Clone, Copy, Debug, Default)]
pub struct CopyStats {
    /// Calls at which the copy was interrupted.
    pub cuts: u64,
    /// Crash states checked.
    pub states: u64,
    /// States that held the complete log.
    pub complete: u64,
    /// States that failed to open or held no log.
    pub refused: u64,
}

/// Wraps a disk in a file system that may omit a sync.
pub type Make<'a> = &'a dyn Fn(&SimFs) -> Intercepted;

/// An operation that copies a log to the given disk.
type Copy<'a> = &'a dyn Fn(&Arc<dyn Fs>) -> Check;

/// Interrupts a [`hardlog::backup`] of `from` at each call.
///
/// # Errors
/// If an incomplete copy opens, or a finished copy is incomplete after a crash.
pub fn interrupt_backup(from: &SimFs, make: Make<'_>) -> Check<CopyStats> {
    let wanted = view(&from.kill_image())?.ok_or("the source is not a log")?;
    let copy =
        |to: &Arc<dyn Fs>| backup(from, &**to, &mut |_| {}).map(drop).map_err(|e| e.to_string());
    interrupt(&copy, make, &|image| is_complete_copy(image, &wanted))
}

/// Interrupts the backup that a repair takes before it truncates `from`.
///
/// # Errors
/// If an incomplete copy opens, or a finished copy is incomplete after a crash.
pub fn interrupt_truncation_backup(from: &SimFs, make: Make<'_>) -> Check<CopyStats> {
    let wanted = view(&from.kill_image())?.ok_or("the source is not a log")?;
    let repair_options =
        RepairOptions { keep_to: Some(wanted.next() - 2), ..RepairOptions::default() };
    let planned = plan(from, &repair_options).map_err(|e| e.to_string())?;
    let copy = |to: &Arc<dyn Fs>| {
        let log: Arc<dyn Fs> = Arc::new(from.kill_image());
        let how = ApplyOptions { backup: Some(&**to), ..accepting(&planned) };
        apply(&log, &repair_options, &how).map(drop).map_err(|e| e.to_string())
    };
    interrupt(&copy, make, &|image| is_complete_copy(image, &wanted))
}

/// Interrupts a recovery of `from` into a new directory, and retries it in each crash state.
///
/// # Errors
/// If an incomplete copy opens, a finished copy is incomplete after a crash, or the retry neither
/// succeeds nor reports that the destination is in use.
pub fn interrupt_recovery(from: &SimFs, make: Make<'_>) -> Check<CopyStats> {
    let untouched = from.digest();
    let (repair_options, options) = (RepairOptions::default(), options());
    let target = SimFs::new(5);
    let shared: Arc<dyn Fs> = Arc::new(target.clone());
    let done = recover(from, &shared, &repair_options, &options).map_err(|e| e.to_string())?;
    let wanted = view(&target)?.ok_or("nothing was recovered")?;
    let copy = |to: &Arc<dyn Fs>| {
        recover(from, to, &repair_options, &options).map(drop).map_err(|e| e.to_string())
    };
    let check_image = |image: &SimFs| {
        let again: Arc<dyn Fs> = Arc::new(image.kill_image());
        match recover(from, &again, &repair_options, &options) {
            Ok(done) if done.report.outcome() == Outcome::Clean => {}
            Err(RepairError::Refused(Refusal::PlaceTaken(_))) => {}
            other => return Err(format!("the retry failed: {other:?}")),
        }
        if !is_complete_copy(image, &wanted)? {
            return Ok(false);
        }
        if image.read_file(Dir::Root, hardlog::internal::layout::BACKUP_MARKER).is_none() {
            return Err("the recovered log opens without the mark of a copy".to_owned());
        }
        let kept = image.names(Dir::Quarantine);
        let bytes = |name: &String| image.read_file(Dir::Quarantine, name);
        let lost = done.quarantined.iter().find(|name| {
            let was = from.read_file(Dir::Root, name);
            bytes(name) != was.or_else(|| from.read_file(Dir::Snapshots, name))
        });
        lost.map_or(Ok(true), |name| Err(format!("{name} is not in quarantine: {kept:?}")))
    };
    let seen = interrupt(&copy, make, &check_image)?;
    if from.digest() == untouched { Ok(seen) } else { Err("the source was changed".to_owned()) }
}

fn interrupt(
    copy: Copy<'_>,
    make: Make<'_>,
    check_image: &dyn Fn(&SimFs) -> Check<bool>,
) -> Check<CopyStats> {
    let operation = Operation {
        disk: &|| SimFs::new(5),
        run: &|to| copy(&(Arc::new(make(to)) as Arc<dyn Fs>)),
        quick_cut_count: 4,
        states_max: budget(6, STATES),
    };
    let mut complete = 0;
    let counts = operation.interrupt(|image, is_finished| {
        let is_complete = check_image(image)?;
        ensure!(is_complete || !is_finished, "a finished copy is incomplete after a crash");
        complete += u64::from(is_complete);
        Ok(())
    })?;
    let states = counts.state_count;
    Ok(CopyStats { cuts: counts.cut_count, states, complete, refused: states - complete })
}

/// Returns the log's contents, or `None` if it is corrupt or absent.
fn view(fs: &SimFs) -> Check<Option<View>> {
    match Log::open_on(Arc::new(fs.kill_image()), options()) {
        // A corrupt snapshot is detected when it is read, not when the log is opened.
        Ok((log, _)) => match log.snapshot_mark().map(|mark| log.snapshots().verify(mark.id)) {
            Some(Err(Error::Corrupt(_))) => Ok(None),
            Some(Err(e)) => Err(e.to_string()),
            Some(Ok(_)) | None => View::of(&log).map(Some),
        },
        Err(Error::Corrupt(_) | Error::NotALog { .. }) => Ok(None),
        Err(e) => Err(format!("unexpected kind of error: {e}")),
    }
}

/// Returns whether `image` holds a usable log, and fails if that log differs from `wanted`.
fn is_complete_copy(image: &SimFs, wanted: &View) -> Check<bool> {
    let Some(found) = view(image)? else { return Ok(false) };
    let of = |view: &View| (view.first, view.prev, view.slot.clone(), view.hard_state.clone());
    let snapshot = |view: &View| view.mark.map(|mark| mark.id);
    if found.entries == wanted.entries
        && of(&found) == of(wanted)
        && snapshot(&found) == snapshot(wanted)
    {
        return Ok(true);
    }
    Err(format!("an incomplete copy opened: {} instead of {}", found.brief(), wanted.brief()))
}

/// Interrupts a repair with a backup at each call, and crashes both disks. Each original file must
/// survive unmodified in the log directory or in the backup. Returns the number of states checked.
///
/// # Errors
/// Names a file that is in neither place.
pub fn backed_up(sample: &SampleLog, damage: &Damage, make: Make<'_>) -> Check<u64> {
    let mut states = 0;
    let (mut cut, mut over) = (sample.damaged(damage).ops(), false);
    while !over {
        let (fs, kept) = (sample.damaged(damage), SimFs::new(31));
        let planned = plan(&fs, &RepairOptions::default()).map_err(|e| e.to_string())?;
        fs.cut_at(cut);
        let (shared, to): (Arc<dyn Fs>, Intercepted) = (Arc::new(fs.clone()), make(&kept));
        let how = ApplyOptions { backup: Some(&to), ..accepting(&planned) };
        over = apply(&shared, &RepairOptions::default(), &how).is_ok();
        let images = |disk: &SimFs, seed| {
            let mut rng = Rng::new(seed);
            let crashed = disk.crash_images(Model::Strict, 6, &mut rng).map(|image| image.fs);
            crashed.chain([disk.kill_image()]).collect::<Vec<SimFs>>()
        };
        for (log, backup) in images(&fs, cut).iter().zip(images(&kept, cut + 1).iter()) {
            states += 1;
            for (dir, name) in sample.files().iter().filter(|(_, name)| !name.ends_with(".idx")) {
                let was = sample.damaged(damage).read_file(*dir, name);
                if was.is_some() && [log, backup].iter().all(|at| at.read_file(*dir, name) != was) {
                    return Err(format!(
                        "call {cut}: {name} is neither in the log nor in the backup"
                    ));
                }
            }
        }
        cut += budget(9, 1);
    }
    Ok(states)
}
