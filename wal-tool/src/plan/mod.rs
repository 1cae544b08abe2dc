//! Shows a plan with any data loss, and applies exactly that plan on request.
//!
//! `repair`, `truncate` and `trim` share this code and its safety checks. `hardlog::repair` creates
//! and applies the plans; this module handles confirmation and output.
//!
//! INVARIANT: nothing is written without `--apply`. Without a terminal, `--apply` requires the
//! digest of a previously shown plan. The directory is always an explicit argument and never comes
//! from the environment.

pub(crate) mod confirm;
mod object;
pub(crate) mod outcome;
mod summary;
pub(crate) mod text;
mod verdict;

use std::{
    fs, io,
    ops::RangeInclusive,
    path::{Path, PathBuf},
    sync::Arc,
};

use hardlog::{
    Error, MasterKey, Options,
    fs::{Dir, DiskFs, Fs},
    internal::{self, location},
    repair::{self, ApplyOptions, Plan, RepairError, RepairOptions, RepairRequest, Step},
};

use self::object::PlanObject;
use crate::{
    base::{
        exit::{CommandResult, Failure},
        interrupt, number,
        out::{COLUMNS, Out},
        staging::{outside, outside_snapshots},
    },
    input::options::{GroupSelector, indexes},
    report::{advice, next},
};

/// The warning for a log or a group with `slots_doubtful`.
const SLOTS_WARNING: &str = "newer metadata may have been lost";

/// Options shared by the commands that apply a plan.
#[derive(Debug, clap::Args)]
pub(crate) struct Apply {
    /// Apply the plan. WRITES to the directory. Exits with 5 if a process has the log open.
    #[arg(long)]
    pub(crate) apply: bool,
    /// The digest of the plan that you reviewed; required without a terminal.
    #[arg(long, value_name = "D", requires = "apply")]
    pub(crate) plan_digest: Option<String>,
    /// On a terminal: apply the plan without asking.
    #[arg(long, requires = "apply")]
    pub(crate) yes: bool,
    /// Where to back up the log before changing it. Defaults to a sibling of the directory.
    #[arg(long, value_name = "PATH", requires = "apply")]
    pub(crate) backup: Option<PathBuf>,
    /// Allow these entries to be dropped; must be exactly the range shown in the plan.
    #[arg(long, value_parser = indexes, value_name = "A..B", requires = "apply")]
    pub(crate) accept_loss: Option<RangeInclusive<u64>>,
}

/// Why no command changes the log of a backup.
pub(crate) const IN_BACKUP: &str =
    "it is part of a backup, which must not change; run wal-tool restore first";

/// An invocation of `repair`, `trim` or `truncate`.
pub(crate) struct PlanCommand<'a> {
    dir: &'a Path,
    group: Option<u64>,
    /// The command line to suggest for applying the plan.
    line: String,
    allows_plaintext: bool,
}

impl<'a> PlanCommand<'a> {
    /// `options` are the command's own options as typed, each preceded by a space.
    pub(crate) fn new(name: &str, dir: &'a Path, selector: GroupSelector, options: &str) -> Self {
        let line = next::command(name, dir, selector) + options;
        Self { dir, group: selector.key, line, allows_plaintext: false }
    }

    /// Sets whether `--plaintext` was given.
    pub(crate) fn allow_plaintext(self, allows_plaintext: bool) -> Self {
        Self { allows_plaintext, ..self }
    }

    /// Shows or applies the plan.
    pub(crate) fn run(
        &self,
        repair_options: RepairOptions<'_>,
        keys: &[MasterKey],
        apply_options: &Apply,
        out: &mut Out,
    ) -> CommandResult {
        let (dir, request) = (self.dir, repair_options.for_group(self.group).with_keys(keys));
        let request = request.allow_plaintext(self.allows_plaintext);
        let request =
            request.cut_groups(|group, drops| !(drops && advice::opens_without_repair(group)));
        // Read the device, like `verify`, so that a repair sees the damage that was reported.
        let disk = repair::retry_reads(Arc::new(DiskFs::new(dir)));
        internal::check_keys(&*disk, keys)?;
        // Validate the backup path before prompting.
        if let Some(backup) = &apply_options.backup {
            outside(backup)?;
            outside_snapshots(dir, backup)?;
        }
        if location::backup_dir(dir) != dir {
            return Err(Failure::Refused(format!("cannot change {}: {IN_BACKUP}", dir.display())));
        }
        if !apply_options.apply {
            let plan = planned(&*disk, request, out)?;
            show(&plan, self, &*disk, out)?;
            return Ok(plan.outcome.code());
        }
        let digest = match &apply_options.plan_digest {
            Some(digest) => digest.clone(),
            None => {
                confirm::require_terminal(out)?;
                let plan = planned(&*disk, request, out)?;
                show(&plan, self, &*disk, out)?;
                confirm::require_shown(out)?;
                confirm::unless_implied(&plan, apply_options)?;
                plan.digest
            }
        };
        let place =
            apply_options.backup.clone().unwrap_or_else(|| default_backup_path(dir, &digest));
        let backup = DiskFs::new(&place);
        let link = |sub: Dir, name: &str| {
            let path = |root: &Path| root.join(sub.name()).join(name);
            fs::hard_link(path(dir), path(&place))
        };
        let accept = apply_options.accept_loss.clone();
        let options = ApplyOptions {
            digest: Some(&digest),
            accept,
            backup: Some(&backup),
            link: Some(&link),
            options: Options::default(),
        };
        out.spinner("backup, repair, verification");
        let applied = interrupt::deferred(|| request.apply(&disk, &options));
        out.clear_progress();
        let applied = applied.map_err(|error| with_backup_hint(error, &place))?;
        outcome::print_applied(&applied, dir, &place, out)?;
        Ok(applied.report.outcome().code())
    }
}

/// Names the way out if `error` concerns the backup in `place`.
fn with_backup_hint(error: RepairError, place: &Path) -> Failure {
    match &error {
        RepairError::Log(Error::Io { path, .. } | Error::Full { path, .. })
            if path.starts_with(place) =>
        {
            Failure::Io(format!(
                "cannot back up the log, which is unchanged: {error}; pass --backup a path that \
                 this user can write to and that has room, and delete any incomplete backup in {}",
                place.display()
            ))
        }
        _ => error.into(),
    }
}

fn planned(disk: &dyn Fs, request: RepairRequest<'_>, out: &mut Out) -> Result<Plan, Failure> {
    out.spinner("making a plan");
    let plan = request.plan(disk);
    out.clear_progress();
    Ok(plan?)
}

/// Returns the default backup path: `n1.backup-1a2b3c4d` for `n1`. Resolves `.` and `..` first.
fn default_backup_path(dir: &Path, digest: &str) -> PathBuf {
    let real = if dir.file_name().is_none() { fs::canonicalize(dir).ok() } else { None };
    let dir = real.as_deref().unwrap_or(dir);
    let mut name = dir.components().as_path().as_os_str().to_owned();
    name.push(format!(".backup-{}", digest.get(..8).unwrap_or(digest)));
    PathBuf::from(name)
}

fn show(
    plan: &Plan,
    command: &PlanCommand<'_>,
    disk: &dyn Fs,
    out: &mut Out,
) -> Result<(), Failure> {
    if !out.human() {
        let object = PlanObject::new("wal-tool.plan/1", plan, &plan.report, command.dir);
        return Ok(out.object(&object)?);
    }
    text::print(plan, command, out)?;
    // A plan describes the recorded loss only of a log that it rebuilds.
    let rebuilds_nothing = plan.is_empty() || matches!(plan.steps[..], [Step::Open]);
    if rebuilds_nothing {
        text::print_recorded_loss(&plan.report, command.dir, out)?;
    }
    let has_recorded_loss = rebuilds_nothing && advice::has_only_recorded_loss(&plan.report);
    Ok(verdict::print(plan, has_recorded_loss, disk, out)?)
}

/// Prints wrapped text with `prefix` before its first line.
pub(crate) fn paragraph(prefix: &str, text: &str, out: &mut Out) -> io::Result<()> {
    let width = COLUMNS.saturating_sub(number::columns(prefix)).min(64);
    for (at, line) in number::wrapped(text, width).into_iter().enumerate() {
        let front = if at == 0 { prefix } else { "       " };
        out.line(&format!("{front}{line}"))?;
    }
    Ok(())
}
