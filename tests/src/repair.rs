//! Repairs each kind of damage from [`crate::damage`], and checks the loss against the plan.
//!
//! Planning must not modify the directory. The plan is applied with exactly its loss accepted, and
//! the log is read back. Entries outside the planned loss must be intact, and entries inside it
//! must be gone. Verification must be clean, and a second repair must do nothing. Entries in an
//! unproven end may or may not survive, as with any open. `all/repair.rs` runs these checks.

pub mod groups;

use std::sync::Arc;

use hardlog::{
    Log, Options,
    fs::{Dir, Fs, sim::SimFs},
    inspect::{Code, VerifyReport},
    repair::{Applied, ApplyOptions, Plan, RepairError, RepairOptions, Step, apply, recover},
};

use crate::{
    Check,
    crash::world::options,
    damage::{Damage, SampleLog, table},
    each_call::Operation,
    intercept::Intercepted,
    view::View,
};

/// The outcome of a repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RepairOutcome {
    /// There was nothing to repair.
    Undamaged,
    /// All data was recovered.
    Complete,
    /// Entries that were not proven durable may be lost, and the log reports that.
    Unproven,
    /// Exactly the entries that the plan named were lost.
    Lost,
    /// The log cannot be repaired without a replica, and was not modified.
    Hopeless,
    /// The newest segment is identical to an earlier version of itself, which is undetectable.
    RolledBack,
    /// A vote may be lost, so the node must be replaced.
    Doubtful,
}

/// The outcomes of repairs.
pub type Table = table::Table<RepairOutcome>;

/// Returns options that accept exactly the loss that `plan` names.
#[must_use]
pub fn accepting(plan: &Plan) -> ApplyOptions<'_> {
    let accept = plan.to_accept().map(|loss| loss.first..=loss.last.unwrap_or(u64::MAX));
    ApplyOptions { digest: Some(&plan.digest), accept, options: options(), ..Default::default() }
}

/// Like [`accepting`], for a log that opens with `options`.
fn accepting_with<'a>(plan: &'a Plan, options: &Options) -> ApplyOptions<'a> {
    ApplyOptions { options: options.clone(), ..accepting(plan) }
}

/// Plans a repair with the master keys in `options`.
///
/// # Errors
/// If the plan is refused or fails.
pub fn plan_with(
    fs: &dyn Fs,
    repair_options: &RepairOptions<'_>,
    options: &Options,
) -> Result<Plan, RepairError> {
    repair_options.for_group(None).with_keys(options.master_keys()).plan(fs)
}

/// Plans a repair of a plain log and applies it.
///
/// # Errors
/// If the repair is refused or fails.
pub fn repair(
    fs: &SimFs,
    repair_options: &RepairOptions<'_>,
) -> Result<(Plan, Applied), RepairError> {
    repair_with(fs, repair_options, &options())
}

/// Like [`repair`], for a log that opens with `options`.
///
/// # Errors
/// If the repair is refused or fails.
pub fn repair_with(
    fs: &SimFs,
    repair_options: &RepairOptions<'_>,
    options: &Options,
) -> Result<(Plan, Applied), RepairError> {
    let shared: Arc<dyn Fs> = Arc::new(fs.clone());
    let planned = plan_with(fs, repair_options, options)?;
    let applied = apply(&shared, repair_options, &accepting_with(&planned, options))?;
    Ok((planned, applied))
}

/// The options for repairing `sample`, with the master keys of the replica added.
fn repair_options(sample: &SampleLog, replica: Option<&SampleLog>) -> Options {
    let logs = std::iter::once(sample).chain(replica);
    let keys: Vec<_> = logs.flat_map(|log| log.options().master_keys().to_vec()).collect();
    sample.options().keys(keys)
}

/// Opens a plain log and reads it back.
///
/// # Errors
/// If it cannot be opened or read.
pub fn view(fs: &SimFs) -> Check<View> {
    view_with(fs, options())
}

fn view_with(fs: &SimFs, options: Options) -> Check<View> {
    let opened = Log::open_on(Arc::new(fs.clone()), options);
    let (log, _) = opened.map_err(|e| format!("does not open: {e}"))?;
    View::of(&log)
}

/// Repairs the sample log after each of `damages`, in parallel.
#[must_use]
pub fn run_all(sample: &SampleLog, damages: &[Damage], peer: Option<&SampleLog>) -> Table {
    let (disk, options) = (peer.map(SampleLog::fs), repair_options(sample, peer));
    Table::of(damages, |damage| healed(sample, damage, disk.as_ref(), &options))
}

/// Interrupts a repair at each modifying call, and repeats it in a sample of the crash states. The
/// result must equal that of an uninterrupted repair. `wrap_fs` wraps the disk and may omit a sync.
/// Returns the numbers of calls and of states checked.
///
/// # Errors
/// If a repair fails or gives a different result.
pub fn interrupt(
    sample: &SampleLog,
    damage: &Damage,
    peer: Option<&SampleLog>,
    wrap_fs: &dyn Fn(&SimFs) -> Intercepted,
) -> Check<(u64, u64)> {
    let (disk, options) = (peer.map(SampleLog::fs), repair_options(sample, peer));
    let repair_options = RepairOptions {
        replica: disk.as_ref().map(|disk| disk as &dyn Fs),
        ..RepairOptions::default()
    };
    let damaged = sample.damaged(damage);
    let plan = |fs: &SimFs| plan_with(fs, &repair_options, &options).map_err(|e| e.to_string());
    let planned = plan(&damaged)?;
    let repair = Operation {
        disk: &|| sample.damaged(damage),
        run: &|fs| {
            let shared: Arc<dyn Fs> = Arc::new(wrap_fs(fs));
            let applied = apply(&shared, &repair_options, &accepting_with(&planned, &options));
            applied.map(drop).map_err(|e| e.to_string())
        },
        quick_cut_count: 2,
        states_max: hardlog_effort::budget(6, 24),
    };
    let wanted = view_with(&repair.finish()?, sample.options())?;
    let counts = repair.interrupt(|image, is_finished| {
        if is_finished {
            check_finished(&plan(image)?)?;
        }
        check_retry(image, &repair_options, &options, &wanted)?;
        check_quarantined(&planned, &damaged, image)
    })?;
    Ok((counts.call_count, counts.state_count))
}

/// Checks the plan after a repair that was reported as done. A crash must not undo any of it.
fn check_finished(again: &Plan) -> Check {
    let is_done = again.steps.iter().all(|step| *step == Step::Open);
    ensure!(is_done, "a finished repair needs more steps after a crash: {:?}", again.steps);
    Ok(())
}

/// Checks that quarantine holds an exact copy of each file that the plan quarantines.
fn check_quarantined(planned: &Plan, before: &SimFs, after: &SimFs) -> Check {
    let aside = after.names(Dir::Quarantine);
    let bytes = |name: &String| after.read_file(Dir::Quarantine, name);
    for step in &planned.steps {
        let Step::Quarantine(name) = step else { continue };
        let dir = if name.ends_with(".snap") { Dir::Snapshots } else { Dir::Root };
        let was = before.read_file(dir, name);
        if !aside.iter().any(|kept| kept.starts_with(name) && bytes(kept) == was) {
            return Err(format!("{name} is not in quarantine: {aside:?}"));
        }
    }
    Ok(())
}

/// Repairs a crash state and compares the result with `wanted`.
fn check_retry(
    fs: &SimFs,
    repair_options: &RepairOptions<'_>,
    options: &Options,
    wanted: &View,
) -> Check {
    let (planned, applied) =
        repair_with(fs, repair_options, options).map_err(|e| format!("the retry failed: {e}"))?;
    let found = view_with(fs, options.clone())?;
    let of = |view: &View| {
        let mark = view.mark.map(|mark| mark.id);
        let state = (view.first, view.prev, view.commit, view.lost);
        (state, view.slot.clone(), mark, view.hard_state.clone())
    };
    let same = found.entries == wanted.entries && of(&found) == of(wanted);
    if same && is_clean(&applied.report) {
        return Ok(());
    }
    let (found, wanted) = (found.brief(), wanted.brief());
    Err(format!("{:?}, {}; {found} instead of {wanted}", planned.steps, applied.report))
}

/// Recovers `fs` into an empty disk and returns the contents of the new log.
///
/// # Errors
/// If the recovery is refused or fails, or its result does not verify.
pub fn recovered(fs: &SimFs, peer: Option<&SimFs>) -> Check<View> {
    let to = SimFs::new(5);
    let shared: Arc<dyn Fs> = Arc::new(to.clone());
    let repair_options =
        RepairOptions { replica: peer.map(|peer| peer as &dyn Fs), ..RepairOptions::default() };
    let done = recover(fs, &shared, &repair_options, &options()).map_err(|e| e.to_string())?;
    if !is_clean(&done.report) {
        return Err(done.report.to_string());
    }
    // The mark of a copy would hide which losses the recovery has recorded.
    hardlog::internal::unmark_copy(&to).map_err(|e| e.to_string())?;
    view(&to)
}

fn healed(
    sample: &SampleLog,
    damage: &Damage,
    peer: Option<&SimFs>,
    options: &Options,
) -> Check<(RepairOutcome, u64)> {
    let fs = sample.damaged(damage);
    let before = fs.digest();
    let repair_options =
        RepairOptions { replica: peer.map(|peer| peer as &dyn Fs), ..RepairOptions::default() };
    let planned =
        plan_with(&fs, &repair_options, options).map_err(|e| format!("planning failed: {e}"))?;
    if fs.digest() != before {
        return Err("planning modified the directory".to_owned());
    }
    if planned.is_empty() {
        let found = view_with(&fs, sample.options())?;
        return compare(sample, &planned, &found)
            .or_else(|what| allow_rollback(sample, damage, what));
    }
    let shared: Arc<dyn Fs> = Arc::new(fs.clone());
    let applied = apply(&shared, &repair_options, &accepting_with(&planned, options));
    if planned.hopeless.is_some() {
        let refused = matches!(applied, Err(RepairError::Refused(_)));
        // A refused repair may have created the LOCK file, so the digest is not compared.
        return if refused && peer.is_none() {
            Ok((RepairOutcome::Hopeless, 0))
        } else {
            Err(format!("unrepairable: {:?}", planned.hopeless))
        };
    }
    let applied = applied.map_err(|e| format!("{:?}: {e}", planned.steps))?;
    if !is_clean(&applied.report) {
        return Err(format!("{:?}: then {}", planned.steps, applied.report));
    }
    check_idempotent(&fs, &repair_options, options)?;
    let found = view_with(&fs, sample.options())?;
    let describe = || format!("{:?} loss {:?}: {}", planned.steps, planned.loss, found.brief());
    compare(sample, &planned, &found).map_err(|what| format!("{what}; {}", describe()))
}

/// Whether the only findings are non-zero padding, which a repair never overwrites.
fn is_clean(report: &VerifyReport) -> bool {
    report.troubles.is_empty()
        && report.omitted == 0
        && report.findings.iter().all(|finding| finding.code == Code::W105)
}

/// Accepts the failure `what` if the damage rolled back the newest segment undetectably.
pub(crate) fn allow_rollback(
    sample: &SampleLog,
    damage: &Damage,
    what: String,
) -> Check<(RepairOutcome, u64)> {
    sample.is_rollback(damage).then_some((RepairOutcome::RolledBack, 0)).ok_or(what)
}

/// Checks that a second repair plans and modifies nothing.
fn check_idempotent(fs: &SimFs, repair_options: &RepairOptions<'_>, options: &Options) -> Check {
    let before = fs.digest();
    let (again, _) =
        repair_with(fs, repair_options, options).map_err(|e| format!("second repair: {e}"))?;
    if again.is_empty() && fs.digest() == before {
        return Ok(());
    }
    Err(format!("second repair: {:?}", again.steps))
}

/// Checks that exactly the entries that the plan named are lost.
fn compare(sample: &SampleLog, planned: &Plan, found: &View) -> Check<(RepairOutcome, u64)> {
    let undamaged = sample.undamaged_view();
    let low = planned.unproven.unwrap_or(u64::MAX);
    let is_rewound = |index| {
        let has =
            |it: &Step| matches!(*it, Step::Rewind(from, to, _) if from <= index && index <= to);
        planned.steps.iter().any(has) && index > found.commit
    };
    let mut named = 0;
    for (id, bytes) in &undamaged.entries {
        let lost = planned.loss.is_some_and(|loss| {
            id.index >= loss.first && loss.last.is_none_or(|last| id.index <= last)
        });
        let there = found.id(id.index).filter(|_| id.index >= found.first);
        let at = usize::try_from(id.index.saturating_sub(found.first)).unwrap_or(usize::MAX);
        let payload = found.entries.get(at).map(|(_, payload)| payload);
        named += u64::from(lost);
        match (lost, there) {
            (true, None) => {}
            (false, Some(there)) if there == *id && payload == Some(bytes) => {}
            (false, _) if id.index >= low => {}
            (false, Some(_)) if is_rewound(id.index) => {}
            (lost, there) => return Err(format!("entry {}: {lost} {there:?}", id.index)),
        }
    }
    if found.next() > undamaged.next() {
        return Err("entries that were never written".to_owned());
    }
    let doubtful = planned.vows_doubtful || planned.unproven.is_some();
    if found.hard_state != undamaged.hard_state && !doubtful {
        return Err(format!("the hard state differs: {:?}", found.hard_state));
    }
    let state = (found.first, found.prev, &found.slot, found.mark.map(|mark| mark.id));
    let was =
        (undamaged.first, undamaged.prev, &undamaged.slot, undamaged.mark.map(|mark| mark.id));
    if state != was && !planned.slots_doubtful && planned.unproven.is_none() {
        return Err(format!("{state:?} was {was:?}"));
    }
    let lost = planned.loss.map(|loss| loss.first).or(planned.unproven);
    if lost.is_some_and(|first| found.lost.is_none_or(|lost| lost > first)) {
        return Err(format!("lost from {lost:?} on, but maybe_lost is {:?}", found.lost));
    }
    let outcome = match (planned.is_empty(), planned.loss, planned.unproven) {
        (true, ..) => RepairOutcome::Undamaged,
        (_, Some(_), _) => RepairOutcome::Lost,
        (_, None, Some(_)) => RepairOutcome::Unproven,
        (_, None, None) => RepairOutcome::Complete,
    };
    Ok((outcome, named))
}
