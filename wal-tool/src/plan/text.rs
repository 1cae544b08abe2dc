//! Prints a plan for people: the findings, what is lost, and the command that applies it.

use std::{io, path::Path};

use hardlog::{
    DataLoss,
    fs::DiskFs,
    fs::LockState,
    inspect::list_files,
    inspect::{Severity, VerifyReport},
    repair::{Loss, Plan, Step},
};

use super::{PlanCommand, SLOTS_WARNING, paragraph, summary};
use crate::{
    base::{
        number,
        out::{COLUMNS, Out, Style},
    },
    input::options::GroupSelector,
    report::{advice, findings, next},
};

/// Maximum number of findings in text output.
const FINDINGS_MAX: usize = 20;

pub(super) fn print(plan: &Plan, command: &PlanCommand<'_>, out: &mut Out) -> io::Result<()> {
    let dir = command.dir;
    let title = dir
        .file_name()
        .map_or_else(|| dir.display().to_string(), |name| name.to_string_lossy().into_owned());
    let title = out.styled(Style::Strong, &title);
    let verdict = advice::verdict(&plan.report);
    out.line(&format!("{title}  plan {}  found {verdict}", plan.digest))?;
    let notable = findings::merged(plan.findings.iter().filter(|f| f.severity > Severity::Note));
    for finding in notable.iter().take(FINDINGS_MAX) {
        findings::print(finding, dir, out)?;
    }
    let hidden = notable.len().saturating_sub(FINDINGS_MAX) as u64;
    if hidden > 0 {
        out.line(&format!(
            "  … and {}; run {}",
            number::count(hidden, "finding"),
            next::verify(dir)
        ))?;
    }
    if plan.lock.may_be_live() {
        let has = if matches!(plan.lock, LockState::Held(_)) { "has" } else { "may have" };
        out.line(&format!(
            "  live: a process {has} the log open; stop it before applying the plan"
        ))?;
    }
    if let Some(why) = &plan.hopeless {
        let no = out.styled(Style::Bad, "CANNOT REPAIR");
        paragraph(&format!("  {no}  "), why, out)?;
    }
    summary::steps(plan, out)?;
    if plan.is_empty() {
        summary::groups(plan, out)?;
        out.line(&format!("  {}", describe_empty(plan)))?;
        return print_options(plan, out);
    }
    losses(plan, out)?;
    print_options(plan, out)?;
    if let Some(first) = plan.usable_from {
        let text = format!(
            "if the application has applied the entries before {first}, and stores that state \
             outside the log, keep the later ones instead:"
        );
        paragraph("  ", &text, out)?;
        let trim = next::command("trim", dir, GroupSelector { key: plan.group });
        out.line(&format!("       {trim} --before {first}"))?;
    }
    if plan.hopeless.is_none() {
        let mut next = vec![
            command.line.clone(),
            "--apply".to_owned(),
            format!("--plan-digest {}", plan.digest),
        ];
        next.extend(plan.to_accept().map(|loss| format!("--accept-loss {}", loss.range())));
        let loses = plan.loss.is_some() || plan.groups.iter().any(|group| group.loss.is_some());
        let accepting = if loses { " and accept its loss" } else { "" };
        out.line(&format!("  nothing was changed; to apply this plan{accepting}, run:"))?;
        for line in next::broken(&next, COLUMNS - 4) {
            out.line(&format!("    {line}"))?;
        }
    } else if plan.needs_recover() {
        let recover = next::command("recover", dir, GroupSelector { key: plan.group });
        out.line("  without a replica, rebuild the log in a new directory:")?;
        let is_original = list_files(&DiskFs::new(dir)).is_ok_and(|found| !found.is_backup_copy);
        let moved = if is_original && plan.group.is_none() { " --move" } else { "" };
        out.line(&format!("    {recover} --output NEW{moved}"))?;
    } else if plan.is_data_gone() {
        print_last_resort(plan, out)?;
    }
    Ok(())
}

/// Prints the advice if only the record of a loss, which no repair clears, keeps the node from
/// working.
pub(super) fn print_recorded_loss(
    report: &VerifyReport,
    dir: &Path,
    out: &mut Out,
) -> io::Result<()> {
    if !advice::has_only_recorded_loss(report) {
        return Ok(());
    }
    advice::print(report.advice(), report, dir, out)
}

fn print_last_resort(plan: &Plan, out: &mut Out) -> io::Result<()> {
    let step = match plan.group {
        _ if plan.groups.is_empty() => {
            "move the directory away, and restore a backup or create a new log"
        }
        Some(_) => "have the application remove this group and add it again",
        None => {
            "keep the directory, because it also holds the groups, which `recover --group` can copy"
        }
    };
    let group = plan.group.map_or_else(String::new, |key| format!(" --group {key}"));
    let text = format!(
        "if this is the only copy, save what `dump DIR{group}` and `snapshot export DIR \
         INDEX{group}` can still read; then {step}"
    );
    paragraph("  ", &text, out)
}

/// Describes a plan without steps.
pub(super) fn describe_empty(plan: &Plan) -> String {
    let damaged = plan.groups.iter().filter(|group| group.obstacle.is_some()).count();
    match damaged {
        0 if plan.findings.iter().all(|f| f.severity < Severity::Error) => {
            "nothing to repair".into()
        }
        0 => "this plan changes nothing; the damage listed above remains".into(),
        n => {
            format!("this plan changes nothing; {} still damaged", number::count(n as u64, "group"))
        }
    }
}

/// Prints the numbered list of the options that the plan offers the operator.
pub(super) fn print_options(plan: &Plan, out: &mut Out) -> io::Result<()> {
    for (number, option) in plan.next_steps().into_iter().enumerate() {
        paragraph(&format!("  option {}: ", number + 1), option, out)?;
    }
    Ok(())
}

/// Prints how the plan changes the index range, and what it drops or may have lost.
pub(super) fn losses(plan: &Plan, out: &mut Out) -> io::Result<()> {
    let window = |window: Option<(u64, u64)>| match window {
        Some((first, next)) if first < next => number::span(first, next - 1),
        Some((first, _)) => format!("empty, next {}", first),
        None => "unknown".to_owned(),
    };
    let log = match plan.group {
        Some(key) => format!("group {key}: log"),
        None if plan.groups.is_empty() => "log".to_owned(),
        None => "default log".to_owned(),
    };
    if plan.hopeless.is_none() && !plan.is_unused_default_log {
        out.line(&format!("  {log} {} becomes {}", window(plan.before), window(plan.after)))?;
    }
    dropped(plan, out)?;
    // The row of an added group says the same.
    if let Some(from) = plan.replaced_from.filter(|_| plan.group.is_none()) {
        let text = format!("from entry {from} on, the replica's replace those of a deposed leader");
        paragraph("  ", &text, out)?;
    }
    missing_groups(plan, out)?;
    if plan.to_accept().is_none() && plan.hopeless.is_none() {
        let trims = plan.groups.iter().any(|group| group.trimmed.is_some());
        let replaces = plan.replaced_from.is_some()
            || plan.groups.iter().any(|group| group.replaced_from.is_some());
        let but = match (trims, replaces) {
            (true, true) => ", except those of a deposed leader or that a snapshot covers",
            (true, false) => ", except those that a snapshot covers",
            (false, true) => ", except those of a deposed leader",
            (false, false) => "",
        };
        out.line(&format!("  no entry is dropped{but}"))?;
    }
    if !plan.is_unused_default_log {
        warnings(plan, out)?;
    }
    summary::groups(plan, out)
}

/// Prints the groups that are missing after the repair, because the damage destroyed their keys.
fn missing_groups(plan: &Plan, out: &mut Out) -> io::Result<()> {
    let count = plan.dropped_group_count() as u64;
    if count > 0 {
        let word = out.styled(Style::Bad, "LOST");
        let groups = number::count(count, "group");
        let text = format!("{groups} with all entries, snapshots and votes: the keys are lost");
        paragraph(&format!("  {word}  "), &text, out)?;
    }
    if !plan.replica_only_groups.is_empty() {
        let keys: Vec<String> = plan.replica_only_groups.iter().map(u64::to_string).collect();
        let keys = keys.join(", ");
        let text = format!("only the replica has these groups, which may be lost here: {keys}");
        paragraph("  ", &text, out)?;
    }
    Ok(())
}

/// Prints any doubt about the replica, and the entries dropped at either end of the selected log.
pub(crate) fn dropped(plan: &Plan, out: &mut Out) -> io::Result<()> {
    if plan.differing_entries > 0 {
        let word = out.styled(Style::Bad, "WARNING");
        let text = format!(
            "the replica has other checksums for {} of the compared entries. This is expected if \
             commands contain a HashMap, or during an upgrade. Otherwise the replica belongs to \
             another cluster: do not use it",
            plan.differing_entries
        );
        paragraph(&format!("  {word}  "), &text, out)?;
    }
    for (loss, word) in [(&plan.loss, "LOST"), (&plan.trimmed, "DROPPED")] {
        let Some(loss) = loss else { continue };
        let word = out.styled(Style::Bad, word);
        paragraph(&format!("  {word}  "), &describe_loss(loss), out)?;
    }
    Ok(())
}

/// Prints what the selected log may have lost in addition to the dropped entries.
pub(crate) fn warnings(plan: &Plan, out: &mut Out) -> io::Result<()> {
    // That step already says why its entries are in doubt.
    let is_rewound =
        |at| plan.steps.iter().any(|it| matches!(*it, Step::Rewind(from, ..) if from == at));
    if let Some(index) = plan.unproven.filter(|index| !is_rewound(*index)) {
        let text = format!(
            "unproven: writes from index {} on may have been lost; no record shows that they were \
             synced",
            index
        );
        paragraph("  ", &text, out)?;
    }
    if plan.data_loss == Some(DataLoss::SyncedData) && plan.loss.is_none() {
        let text = "the log will record lost synced data: until it has caught up, this node must \
                    not vote";
        paragraph("  ", text, out)?;
    }
    if plan.vows_doubtful {
        let text =
            "a newer term or vote may have been lost: this node could vote twice in one term";
        paragraph("  ", text, out)?;
    }
    if plan.slots_doubtful {
        out.line(&format!("  {SLOTS_WARNING}"))?;
    }
    Ok(())
}

fn describe_loss(loss: &Loss) -> String {
    let range = match loss.last {
        Some(last) => format!("entries {}", number::span(loss.first, last)),
        None => format!("an unknown number of entries from {} on", loss.first),
    };
    let committed = match loss.committed {
        0 => "none known to be committed".to_owned(),
        n => format!("{} known to be committed", n),
    };
    format!("{range}; {committed}; {} still readable", loss.complete)
}
