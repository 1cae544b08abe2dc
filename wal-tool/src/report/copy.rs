//! Prints the progress and the result of a backup or a restore.

use std::{collections::BTreeSet, path::Path};

use hardlog::{
    backup::{Backup, CopiedFile},
    inspect::{Outcome, VerifyReport},
};

use crate::{
    base::{exit::Failure, number, out::Out},
    report::{advice, mode, next},
};

pub(crate) fn with_progress(
    total: u64,
    out: &mut Out,
    copy: impl FnOnce(&mut dyn FnMut(&CopiedFile)) -> hardlog::Result<Backup>,
) -> Result<Backup, Failure> {
    let mut done = 0;
    out.step(done, total, "");
    let backup = copy(&mut |file| {
        done = total.min(done + file.len);
        out.step(done, total, &file.name);
    });
    out.clear_progress();
    Ok(backup?)
}

pub(crate) fn print_summary(
    backup: &Backup,
    how: &str,
    path: &Path,
    out: &mut Out,
) -> std::io::Result<()> {
    let files = number::count(backup.files.len() as u64, "file");
    let size = number::size(backup.bytes());
    out.line(&format!("{files}, {size} {how} {}", path.display()))?;
    mode::print_cached(&backup.report, out)?;
    mode::print_unchecked(&backup.report, out)
}

/// Prints the losses of the log in `dir`, and suggests a repair if that is the remedy.
pub(crate) fn print_damage(
    report: &VerifyReport,
    dir: &Path,
    out: &mut Out,
) -> std::io::Result<()> {
    report.losses().try_for_each(|loss| out.line(&format!("  {loss}")))?;
    if report.vote_maybe_lost() {
        out.line(advice::VOTE_WARNING)?;
    }
    let codes: BTreeSet<_> = report.losses().map(|loss| loss.code).collect();
    let mut commands = Vec::new();
    if report.outcome() == Outcome::Damaged {
        commands.push(next::repair_with_note(dir));
    }
    commands.extend(codes.into_iter().map(next::explain));
    out.next(&commands)
}
