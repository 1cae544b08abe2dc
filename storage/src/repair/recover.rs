//! Salvages a log into a new directory, copying entries up to the first unusable one. The source is
//! only read. `plan` selects the entries and `build` writes the segments.
//!
//! INVARIANT: the new segments are renamed into place from newest to oldest. An interrupted
//! recovery therefore leaves a directory that fails to open and cannot pass for a shorter log.

use std::sync::Arc;

use crate::{
    backup::copy::{copy, open},
    directory::{self, look},
    error::Error,
    fs::{Dir, Fs},
    inspect::{VerifyOptions, VerifyReport, verify},
    layout::snapshot_name,
    log::Log,
    options::Options,
    repair::{
        Ask, Plan, Refusal, RepairError,
        apply::{fetch_snapshot, write_segments},
        backup::check_free_space,
        plan::{PlanMode, plan_for},
    },
};

/// The result of [`recover()`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Recovered {
    /// The damage found, and the entries kept and lost. Its steps describe an in-place repair.
    pub plan: Plan,
    /// The verification report for the new directory.
    pub report: VerifyReport,
    /// The names of the source files that were copied to the new directory's `quarantine/`.
    pub quarantined: Vec<String>,
}

/// Salvages the log in `from` into the empty directory `to`. The source is neither locked nor
/// modified. The new log has the same log id.
///
/// # Errors
/// `Refused` if nothing can be salvaged, the target has too little space, or `to` is not empty;
/// `Io`, `Full`.
pub fn recover(
    from: &dyn Fs,
    to: &Arc<dyn Fs>,
    ask: &Ask<'_>,
    options: &Options,
) -> Result<Recovered, RepairError> {
    let plan = plan_for(from, ask, PlanMode { rewrite_all: true, peer_slots: None })?;
    if let Some(why) = &plan.hopeless {
        return Err(Refusal::Hopeless(why.clone()).into());
    }
    let Some((work, write)) =
        plan.work.as_deref().and_then(|work| Some((work, work.write.as_ref()?)))
    else {
        return Err(Refusal::Hopeless("there is nothing to salvage".to_owned()).into());
    };
    to.make_dirs().map_err(|e| Error::io("make directories in", to.root(), e))?;
    let lock = directory::lock(&**to)?;
    if let Some(found) = directory::occupied(&**to)? {
        return Err(Refusal::PlaceTaken(format!("{} ({found})", to.root().display())).into());
    }
    let mut quarantine_len = 0_u64;
    for (dir, name) in &work.quarantine {
        quarantine_len = quarantine_len.saturating_add(open((from, *dir, name))?.1);
    }
    let snapshots = look(from)?.snapshots.values().sum();
    check_free_space(&**to, plan.bytes.saturating_add(quarantine_len).saturating_add(snapshots))?;
    let mut quarantined = Vec::new();
    for (dir, name) in &work.quarantine {
        copy((from, *dir, name), (&**to, Dir::Quarantine, name), None)?;
        quarantined.push(name.clone());
    }
    let report = verify(from, VerifyOptions::new().quick(true), &mut |_| {})?;
    for snapshot in report.snapshots.iter().filter(|s| s.sound) {
        let name = snapshot_name(snapshot.id.index, snapshot.id.term);
        if !work.quarantine.iter().any(|(_, bad)| *bad == name) {
            copy((from, Dir::Snapshots, &name), (&**to, Dir::Snapshots, &name), None)?;
        }
    }
    let mark = fetch_snapshot(to, ask, work, options)?;
    for dir in [Dir::Quarantine, Dir::Snapshots] {
        // DURABILITY: snapshots must be durable before the segments that need them are visible.
        to.sync_dir(dir).map_err(|e| Error::io("sync", to.root().join(dir.name()), e))?;
    }
    write_segments((from, &**to), ask, (work, write), mark, options.segment_size)?;
    drop(lock);
    let (log, _) = Log::open_on(Arc::clone(to), options.clone().background(false))?;
    log.close()?;
    let report = verify(&**to, VerifyOptions::new(), &mut |_| {})?;
    Ok(Recovered { plan, report, quarantined })
}
