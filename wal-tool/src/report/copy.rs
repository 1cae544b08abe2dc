//! Prints the progress and the result of a command that copies a log, or its refusal.

use std::{collections::BTreeSet, path::Path};

use hardlog::{
    backup::{Backup, CopiedFile},
    inspect::{Outcome, VerifyReport},
};
use hardlog_adapter_core::key_values::{Header, join_head};

use crate::{
    base::{
        exit::Failure,
        number,
        out::{Out, note},
    },
    report::{advice, mode, next},
};

/// Says that a new log refuses to vote, and names the flag for a move.
pub(crate) fn print_move_hint(out: &mut Out) -> std::io::Result<()> {
    let text = "The new log is a copy, and refuses to vote. If it replaces a source that was stopped \
                before it was read and never runs again, delete the new log, and repeat this \
                command with --move.";
    if out.human() {
        return out.paragraph("  ", text);
    }
    note(text);
    Ok(())
}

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

/// Fails if the selected log is only a part of a region of hardlog-raft-engine.
pub(crate) fn check_whole_region(dir: &Path, report: &VerifyReport) -> Result<(), Failure> {
    let head = join_head(|slot| Some(Vec::from(report.summary.slot(slot)?).into()));
    let Some(link) = Header::decode(&head).and_then(|(header, _)| header.companion) else {
        return Ok(());
    };
    Err(Failure::Refused(format!(
        "cannot copy one region of {}: that would omit its key-values in group {}; repair it in \
         place, export --all-groups, or read it with the commands dump and values",
        dir.display(),
        link.key
    )))
}
