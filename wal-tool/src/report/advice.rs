//! Prints the [`Advice`] for a node. `status`, `verify` and `repair` all end with it.
//!
//! The first line gives the outcome for the node, the next ones the reasons, and the last ones the
//! commands to run.

use std::{io, path::Path};

use hardlog::{
    DataLoss,
    fs::LockState,
    inspect::{
        Advice, Code, Condition, Finding, GroupSummary, Outcome, Severity, Summary, VerifyReport,
    },
    internal::{OnlyCopyStep, is_companion, layout::RAFT_ENGINE_MARKER, location},
};
use hardlog_adapter_core::key_values::HEAD_SLOT;

use crate::{
    base::{
        number,
        out::{Out, Style},
    },
    input::options::GroupSelector,
    report::{group_text, hard_state, next},
};

/// Follows the verdict if a term or vote may be lost, because the verdict alone can look harmless.
pub(crate) const VOTE_WARNING: &str =
    "  A vote may be lost: do not let this node vote under its old id.";

const BACKUP_WARNING: &str = "It is a copy, and lacks all later votes and entries, so it \
    refuses to vote. If a majority of the nodes survives, add a node with a new id instead. \
    Otherwise stop all other nodes permanently, and treat this as the only copy. Under openraft or \
    raft-rs, use this same copy for every member, and never mix copies.";

const NO_NEW_GROUPS: &str = "The default log records a lost vote, so Groups::add fails: a group \
    with the same key may have voted, and been lost. First call acknowledge_loss on the default log, \
    and add groups only as new members.";

const NO_MEMBERS: &str = "A log of openraft has neither entries nor a snapshot, so it knows no \
    members until a leader sends them. If this is the only node, it cannot commit: restore a backup, \
    or initialize a new cluster in an empty log.";

/// An acknowledgement would remove the evidence that lets the node claim its log again.
pub(crate) const IDENTITY_FIRST: &str = "Under hardlog-kv or hardlog-raft, do not acknowledge the \
    loss yet, because it includes the node's identity. Start the node once with --abstain, which \
    restores that, and verify again.";

/// hardlog-raft-engine cannot keep a region from voting, so it refuses the whole directory.
pub(crate) const RESOLVE_FIRST: &str = "hardlog-raft-engine does not start while a region is corrupt or has \
    lost writes. Run hardlog-resolve DIR, which names those regions and the choices.";

/// Returns when a log of hardlog-raft needs a rescue, and the command for it. That library keeps its
/// own record of a loss, and knows its voters.
pub(crate) fn rescue(report: &VerifyReport, dir: &Path) -> (String, String) {
    let when = match report.vote_maybe_lost() || report.is_backup_copy {
        true => "If this is the only node, or the other voters are permanently lost",
        false => {
            "A node that is its cluster's only voter can start as it is. If the other voters are \
             permanently lost"
        }
    };
    let key = if report.key_id.is_some() { " --encryption-key-file KEY-FILE" } else { "" };
    (
        format!("{when}, use hardlog_raft::rescue::Rescue in your own service, or run"),
        format!("hardlog-kv rescue --dir {}{key}", next::shell_quote(dir)),
    )
}

/// `hardlog-resolve DIR`, with a placeholder for the key of an encrypted log.
fn resolve(report: &VerifyReport, dir: &Path) -> String {
    let key = if report.key_id.is_some() { " --key-file KEY-FILE" } else { "" };
    format!("hardlog-resolve {}{key}", next::shell_quote(dir))
}

/// The values of the JSON field `advice`.
pub(crate) const NAMES: [&str; 9] = [
    "start",
    "start without voting",
    "start and fetch",
    "repair",
    "replace groups",
    "replace",
    "restore access",
    "upgrade",
    "backup copy",
];

/// Returns the name of `advice` in JSON.
pub(crate) const fn name(advice: Advice) -> &'static str {
    match advice {
        Advice::Start => "start",
        Advice::StartWithoutVoting => "start without voting",
        Advice::StartAndFetch => "start and fetch",
        Advice::Repair => "repair",
        Advice::ReplaceGroups => "replace groups",
        Advice::RestoreAccess => "restore access",
        Advice::Upgrade => "upgrade",
        Advice::BackupCopy => "backup copy",
        _ => "replace",
    }
}

/// Returns whether a finding only reports that an added group is recorded as corrupt.
pub(crate) fn is_group_warning(finding: &Finding) -> bool {
    finding.code == Code::W106 && finding.severity == Severity::Warning
}

/// Returns the verdict in text output. A directory with corrupt groups, a recorded loss or a
/// truncated segment opens, but does not heal.
pub(crate) fn verdict(report: &VerifyReport) -> &'static str {
    let has_loss = report.outcome_as_copy() == Outcome::Damaged
        || report.refuses_new_groups()
        || has_only_recorded_loss(report);
    match report.outcome() {
        Outcome::Heals if report.findings.iter().any(is_group_warning) => "CORRUPT GROUPS",
        // A quick check misses some warnings, so they must not decide this.
        Outcome::Clean | Outcome::Heals if has_loss => "OPENS WITH A LOSS",
        outcome => outcome.name(),
    }
}

/// Returns whether the log is undamaged, but has lost synced data.
pub(crate) fn has_only_recorded_loss(report: &VerifyReport) -> bool {
    let opens = matches!(report.outcome(), Outcome::Clean | Outcome::Heals);
    // A backup is complete as of its time.
    let has_loss =
        report.logs_with_loss().any(|(_, log)| log.data_loss() > Some(DataLoss::UnprovenTail));
    has_loss
        && matches!(report.only_copy_step(), Some(OnlyCopyStep::Acknowledge | OnlyCopyStep::Rescue))
        || opens && report.snapshots_of_lost_entries().next().is_some()
}

/// Prints `advice` and its reasons. A single segment file shows too little of its node for that.
pub(crate) fn print(
    advice: Advice,
    report: &VerifyReport,
    dir: &Path,
    out: &mut Out,
) -> io::Result<()> {
    if dir.is_file() {
        return Ok(());
    }
    let is_live = matches!(report.lock, LockState::Held(_));
    let start = if is_live { "keep the node running" } else { "start the node" };
    let (style, action) = match advice {
        Advice::Start if report.refuses_new_groups() => {
            (Style::Warn, format!("{start}, but it cannot add groups"))
        }
        Advice::Start => (Style::Good, start.to_owned()),
        Advice::StartWithoutVoting => {
            (Style::Warn, format!("{start}, but do not let it vote until it has caught up"))
        }
        Advice::StartAndFetch => {
            (Style::Warn, format!("{start}: it repairs itself from its peers"))
        }
        Advice::Repair => (Style::Bad, "repair the node from a replica".to_owned()),
        Advice::ReplaceGroups => {
            let count = number::count(report.groups_to_replace().count() as u64, "group");
            (Style::Bad, format!("replace {count}, and {start}"))
        }
        Advice::RestoreAccess => {
            (Style::Bad, "make the files readable, and check again".to_owned())
        }
        Advice::Upgrade => (Style::Bad, "check the node with a newer release".to_owned()),
        Advice::BackupCopy => {
            (Style::Warn, "do not start this copy under its old id while the cluster runs".into())
        }
        _ => (Style::Bad, "replace the node".to_owned()),
    };
    let action = out.styled(style, &action);
    out.line(&format!("ADVICE  {action}"))?;
    for reason in reasons(advice, report) {
        out.paragraph("  ", &reason)?;
    }
    if matches!(advice, Advice::StartWithoutVoting | Advice::ReplaceGroups)
        && has_regions(report, dir)
    {
        out.paragraph("  ", RESOLVE_FIRST)?;
    }
    if advice == Advice::Repair {
        let text = "Stop the node, and run repair with --from-replica OTHER, where OTHER is a copy \
                    of a healthy node's log.";
        out.paragraph("  ", text)?;
    }
    print_for_only_copy(report, dir, out)
}

/// Prints the way on for a log that has no replica.
fn print_for_only_copy(report: &VerifyReport, dir: &Path, out: &mut Out) -> io::Result<()> {
    let backup = location::backup_dir(dir);
    let step = report.only_copy_step();
    let (text, command) = match step {
        None => return Ok(()),
        Some(_) if backup != dir => (
            "restore it, and verify the new directory",
            format!("{} restore {} NEW-DIR", next::program(), next::shell_quote(&backup)),
        ),
        Some(OnlyCopyStep::Rescue) => {
            let (when, command) = rescue(report, dir);
            out.paragraph("  ", &format!("{when}:"))?;
            return out.line(&format!("    {command}"));
        }
        // The slots show which application owns the log.
        Some(OnlyCopyStep::Acknowledge) if report.unauthenticated && report.groups.is_empty() => {
            ("this shows the next step", next::with_key("verify", dir, GroupSelector::default()))
        }
        Some(OnlyCopyStep::Acknowledge) if has_regions(report, dir) && report.is_backup_copy => {
            ("accept the loss to use it", format!("{} --accept-loss", resolve(report, dir)))
        }
        Some(OnlyCopyStep::Acknowledge) if has_regions(report, dir) => {
            ("this shows the choices", resolve(report, dir))
        }
        Some(OnlyCopyStep::Acknowledge) => (
            "acknowledge the loss to use what is left",
            next::with_key("acknowledge-loss", dir, GroupSelector::default()),
        ),
        Some(OnlyCopyStep::Repair(key)) => step_for_damage(report, key, dir),
    };
    if step == Some(OnlyCopyStep::Acknowledge) && backup == dir && report.may_lack_identity() {
        out.paragraph("  ", IDENTITY_FIRST)?;
    }
    out.paragraph("  ", &format!("If this is the only copy, {text}:"))?;
    out.line(&format!("    {command}"))
}

/// Returns the purpose and the command of the step for a damaged only copy. `first` is the first log
/// that needs a repair.
fn step_for_damage(
    report: &VerifyReport,
    first: Option<u64>,
    dir: &Path,
) -> (&'static str, String) {
    let damaged = report.added().filter(|it| first.is_some() && it.condition != Condition::Whole);
    let (companions, others): (Vec<_>, Vec<_>) = damaged.partition(|it| is_open_companion(it));
    let lacks_only_entries = others.iter().all(|group| group.condition == Condition::Lacking);
    if lacks_only_entries && !companions.is_empty() {
        let purpose = "this shows whether the node can start, because the damaged key-values may be \
                       obsolete, and what it loses otherwise";
        return (purpose, resolve(report, dir));
    }
    let has_regions = has_regions(report, dir);
    let needs_no_repair = has_regions && lacks_only_entries && !others.is_empty();
    if needs_no_repair && report.logs_with_loss().next().is_some() {
        return ("this shows the choices", resolve(report, dir));
    }
    let key = match others[..] {
        [] => first,
        // Without the key, it may be a companion.
        _ if report.unauthenticated && has_regions => None,
        // A plan for all groups leaves these regions out.
        _ if needs_no_repair => first,
        [only] if companions.is_empty() => only.key,
        _ => None,
    };
    let purpose = if needs_no_repair {
        "the node can start as it is, and only reads of the damaged entries fail. This shows what \
         a repair would drop"
    } else {
        "this shows what can be saved"
    };
    (purpose, next::with_key("repair", dir, GroupSelector { key }))
}

/// Returns whether hardlog-raft-engine has written `group`, and opens it without a repair. That would
/// drop the intact entries of a region, or record a loss although a damaged value may be obsolete.
pub(crate) fn opens_without_repair(group: &GroupSummary) -> bool {
    group.condition != Condition::Corrupt && is_region_or_companion(group)
}

fn is_open_companion(group: &GroupSummary) -> bool {
    group.condition != Condition::Corrupt && is_companion(|key| group.log.slot(key))
}

/// Returns whether `group` has a slot whose key hardlog-raft-engine has reserved.
fn is_region_or_companion(group: &GroupSummary) -> bool {
    group.log.slot(HEAD_SLOT).is_some() || is_companion(|key| group.log.slot(key))
}

/// Prints [`Advice::Repair`] after a repair whose replica could not restore some groups.
pub(crate) fn print_for_remaining_groups(
    report: &VerifyReport,
    dir: &Path,
    out: &mut Out,
) -> io::Result<()> {
    let action = "repair the remaining groups from another replica, or replace them";
    let action = out.styled(Style::Bad, action);
    out.line(&format!("ADVICE  {action}"))?;
    for reason in reasons(Advice::Repair, report) {
        out.paragraph("  ", &reason)?;
    }
    if has_regions(report, dir) {
        return out.paragraph("  ", RESOLVE_FIRST);
    }
    out.paragraph("  ", "The other groups can run in the meantime.")
}

/// Returns whether hardlog-raft-engine uses the directory. A copy may lack the marker file, but that
/// is the only evidence if the slots are lost or cannot be decrypted.
pub(crate) fn has_regions(report: &VerifyReport, dir: &Path) -> bool {
    report.added().any(is_region_or_companion) || dir.join(RAFT_ENGINE_MARKER).is_file()
}

fn reasons(advice: Advice, report: &VerifyReport) -> Vec<String> {
    let mut reasons = Vec::new();
    if report.unreadable_bytes > 0 {
        reasons.push("The disk has unreadable sectors, and should be replaced.".to_owned());
    }
    reasons.extend(describe_lost_starts(report));
    if advice == Advice::Replace {
        reasons
            .push("Add a node with a new id and an empty directory, then remove this one.".into());
        if report.vote_maybe_lost() || report.outcome() == Outcome::Damaged {
            reasons.push(VOTE_WARNING.trim_start().to_owned());
        }
        return reasons;
    }
    if report.is_backup_copy {
        reasons.push(BACKUP_WARNING.to_owned());
    }
    if advice == Advice::StartAndFetch {
        let text = "That holds for hardlog-kv and Node::builder, unless repair from peers is turned \
                    off. It is off with Node::start: repair such a node from a replica.";
        reasons.push(text.to_owned());
    }
    let corrupt_count = report.findings.iter().filter(|finding| is_group_warning(finding)).count();
    if corrupt_count > 0 {
        let groups = number::count(corrupt_count as u64, "group");
        reasons.push(format!("{groups} still corrupt: a restart does not repair a group."));
    }
    reasons.extend(acknowledged(report));
    let lost = report.groups_to_replace().filter(|group| !group.log.has_lost_start());
    let lost: Vec<_> = lost.map(|group| group.key).collect();
    // After a failed read, a vote may only appear to be lost.
    if report.troubles.is_empty()
        && let Some(groups) = group_text::describe_affected(&lost)
    {
        reasons.push(format!(
            "A vote may be lost in {groups}. Remove each such group, add it again, and let it join \
             its peers as a new member."
        ));
    }
    if report.refuses_new_groups() {
        reasons.push(NO_NEW_GROUPS.to_owned());
    }
    let doubtful = report.added().filter(|group| group.log.maybe_lost.is_some());
    let doubtful: Vec<_> = doubtful.map(|group| group.key).collect();
    if let Some(groups) = group_text::describe_affected(&doubtful) {
        reasons.push(format!("maybe lost: the last entries of {groups}"));
    }
    if !group_text::is_unused(report)
        && let Some(lost) = describe_maybe_lost(&report.summary)
    {
        reasons.push(format!("maybe lost: {lost}"));
    }
    if advice == Advice::StartWithoutVoting {
        reasons.push("Synced data was lost. For hardlog-kv, pass --abstain.".to_owned());
    } else if advice == Advice::Start && report.may_lack_identity() {
        let text = "Under hardlog-kv or hardlog-raft, pass --abstain: the log has lost the node's \
                    identity.";
        reasons.push(text.to_owned());
    } else if report.data_loss() == Some(DataLoss::SyncedData) {
        reasons
            .push("Synced data was lost: do not let this node vote until it has caught up.".into());
    }
    reasons
}

/// Says which logs cannot rebuild their state, because they have lost their first entries.
fn describe_lost_starts(report: &VerifyReport) -> Vec<String> {
    let mut reasons = Vec::new();
    let startless = report.added().filter(|group| group.log.has_lost_start());
    let startless: Vec<_> = startless.map(|group| group.key).collect();
    let of_groups = group_text::describe_affected(&startless).map(|groups| format!(" of {groups}"));
    if report.summary.has_lost_start() || of_groups.is_some() {
        reasons.push(format!(
            "No snapshot covers the lost first entries{}, so the log cannot rebuild the state.",
            of_groups.unwrap_or_default()
        ));
    }
    let mut logs = report.added().map(|group| &group.log).chain([&report.summary]);
    if logs.any(hard_state::has_lost_members) {
        reasons.push(NO_MEMBERS.to_owned());
    }
    reasons
}

/// Describes `maybe_lost`, which can be the index of an entry that the log has.
pub(crate) fn describe_maybe_lost(log: &Summary) -> Option<String> {
    let index = log.maybe_lost?;
    Some(match log.window {
        Some((_, next)) if index < next => {
            let span = number::span(index, next - 1);
            format!("writes that followed or replaced {span}, which the log has")
        }
        _ => format!("entries from {index} on"),
    })
}

/// Describes the first damaged entries that were committed.
fn acknowledged(report: &VerifyReport) -> Option<String> {
    let finding = report.acknowledged().next()?;
    let (first, last) = finding.indexes?;
    let (noun, is, was) =
        if first == last { ("Entry", "is", "it was") } else { ("Entries", "are", "they were") };
    let of = group_text::describe_affected(&finding.groups)
        .map_or(String::new(), |group| format!(" of {group}"));
    let span = number::span(first, last);
    let commit = report.commit_of(finding);
    Some(format!(
        "{noun} {span}{of} {is} at or below commit index {commit}: {was} acknowledged. Do not \
         truncate here if another copy exists."
    ))
}

/// Returns the command that follows from `advice`, if there is one.
pub(crate) fn command(advice: Advice, dir: &Path) -> Option<String> {
    if !matches!(advice, Advice::Repair | Advice::StartAndFetch) {
        return None;
    }
    // A placeholder for the replica would make the command fail when it is pasted.
    let note = "(shows a plan; add --from-replica OTHER)";
    next::repair(dir).map(|command| format!("{command}   {note}"))
}
