//! Salvages a log into a new directory, copying entries up to the first unusable one. The source is
//! only read. One group of a multi-group store becomes a single log.
//! `plan` selects the entries and `build` writes the segments.
//!
//! INVARIANT: the new segments are renamed into place from newest to oldest. An interrupted
//! recovery therefore leaves a directory that fails to open and cannot pass for a shorter log.

use std::sync::Arc;

use crate::{
    backup::copy::FileLocation,
    directory::{self, copy_mark::mark_as_copy},
    error::Error,
    fs::{Dir, Fs},
    inspect::{VerifyOptions, VerifyReport, verify_with_keys},
    layout::snapshot_name,
    options::Options,
    repair::{
        Plan, Refusal, RepairError, RepairOptions, RepairRequest,
        apply::{Rebuild, dir_of},
        opened::open_once,
        plan::RepairWork,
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
/// modified. The new log has the same log id, mode and keys. A multi-group store can only be
/// recovered one group at a time, through [`RepairOptions::for_group`].
///
/// The source can still vote, so the first open of the new log records
/// [`DataLoss::Vote`](crate::DataLoss::Vote), as for a backup. If the source was stopped before this
/// call and never runs again, call [`Log::acknowledge_loss`](crate::Log::acknowledge_loss).
///
/// # Errors
/// `Refused` if nothing can be salvaged, or `to` is not empty;
/// `Key` if `options` lacks the master key of an encrypted log or replica; `Io`, `Full`.
pub fn recover(
    from: &dyn Fs,
    to: &Arc<dyn Fs>,
    repair_options: &RepairOptions<'_>,
    options: &Options,
) -> Result<Recovered, RepairError> {
    repair_options.for_group(None).recover(from, to, options)
}

impl RepairRequest<'_> {
    /// Like [`recover()`], for the selected group, which becomes a single log.
    ///
    /// # Errors
    /// As [`recover()`]; `Group` if the group does not exist.
    pub fn recover(
        &self,
        from: &dyn Fs,
        to: &Arc<dyn Fs>,
        options: &Options,
    ) -> Result<Recovered, RepairError> {
        let options = &self.add_keys(options);
        let plan = Self { rewrite_all: true, ..*self }.plan_with(from, options)?;
        plan.check_possible()?;
        let Some(work @ RepairWork { write: Some(write), .. }) = plan.work.as_deref() else {
            return Err(Refusal::Hopeless("there is nothing to salvage".to_owned()).into());
        };
        to.make_dirs().map_err(|e| Error::io("make directories in", to.root(), e))?;
        let lock = directory::lock(&**to)?;
        if let Some(found) = directory::occupied(&**to)? {
            return Err(Refusal::PlaceTaken(format!("{} ({found})", to.root().display())).into());
        }
        let snapshots = &write.logs[0].usable_snapshots;
        let quarantined: Vec<String> = plan.quarantined().cloned().collect();
        let damaged = quarantined.iter().map(|name| (name, Dir::Quarantine, name.clone()));
        let usable = snapshots
            .iter()
            .map(|file| (&file.name, Dir::Snapshots, snapshot_name(file.id.index, file.id.term)));
        for (name, dir, new_name) in damaged.chain(usable) {
            let source = FileLocation::new(from, dir_of(name), name);
            source.copy_to(FileLocation::new(&**to, dir, &new_name), None)?;
        }
        for dir in [Dir::Quarantine, Dir::Snapshots] {
            // DURABILITY: snapshots must be durable before the segments that need them are visible.
            to.sync_names(dir)?;
        }
        mark_as_copy(&**to)?;
        let rebuild = Rebuild { plan: &plan, work, from, replica: self.repair_options.replica, to };
        rebuild.run(write.clone(), options, options.segment_size)?;
        open_once(to, work, options, lock)?;
        let report =
            verify_with_keys(&**to, VerifyOptions::new(), options.master_keys(), &mut |_| {})?;
        Ok(Recovered { plan, report, quarantined })
    }
}
