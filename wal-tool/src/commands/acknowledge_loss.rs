//! `acknowledge-loss`: clears the record of lost data, so that the only copy of a log can be used.
//!
//! It drops no readable data, and so takes no backup.
//!
//! INVARIANT: nothing is written without `--apply` and either the plan's digest or a confirmation.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    io,
    path::PathBuf,
    sync::Arc,
};

use hardlog::{
    DataLoss, MasterKey,
    fs::DiskFs,
    inspect::{Code, Finding, Severity, SnapshotReport, Summary, VerifyOptions, VerifyReport},
    internal::{acknowledge_losses, location},
    repair::Refusal,
};
use serde_json::json;

use crate::{
    base::{
        exit::{self, CommandResult, Failure},
        interrupt, number,
        out::{COLUMNS, Out, Style},
    },
    input::{
        keys,
        log_path::finished_path,
        options::{self, GroupSelector},
        source::title,
    },
    plan::{IN_BACKUP, confirm},
    report::{advice, hard_state, json, next},
};

const DANGER: &str = "Apply this only if the log has no replica. In a cluster, this node could then \
    vote twice in one term, or help to elect a leader that lacks committed entries, and the other \
    nodes would lose those too. Replace such a node instead. The lost data does not come back.";
/// Maximum number of logs in text output.
const LOGS_MAX: usize = 20;

/// Put the only copy of a log back into service after a loss or a restore. UNSAFE in a cluster.
/// Shows a plan; writes only with --apply.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The log's directory.
    #[arg(value_parser = finished_path())]
    dir: PathBuf,
    /// Acknowledge only the loss of this group, instead of all losses in the directory.
    #[arg(long, value_name = "KEY", value_parser = options::number)]
    group: Option<u64>,
    /// Apply the plan. WRITES to the directory. Exits with 5 if a process has the log open.
    #[arg(long)]
    apply: bool,
    /// The digest of the plan that you reviewed; required without a terminal.
    #[arg(long, value_name = "D", requires = "apply")]
    plan_digest: Option<String>,
}

/// The logs whose losses are acknowledged, by key.
struct Plan<'a> {
    logs: Vec<(Option<u64>, &'a Summary)>,
    /// The files that are moved to `quarantine/`, in all logs.
    snapshots: Vec<&'a SnapshotReport>,
    is_backup_copy: bool,
    may_lack_identity: bool,
    digest: String,
}

pub(crate) fn run(args: &Args, keys: &[MasterKey], out: &mut Out) -> CommandResult {
    let disk = Arc::new(DiskFs::new(&args.dir));
    let options = keys::unlock(&*disk, keys)?;
    let selection = VerifyOptions::new().group(args.group);
    let report = keys::verify(&*disk, selection, keys, &mut |at| out.progress(at))?;
    out.clear_progress();
    check(&report, args)?;
    let plan = Plan::new(&report, args.group);
    if args.apply {
        plan.confirm(args, out)?;
    }
    let is_applied = args.apply && !plan.logs.is_empty();
    if is_applied {
        let groups: Vec<_> = plan.logs.iter().map(|(key, _)| *key).collect();
        interrupt::deferred(|| acknowledge_losses(disk.clone(), &options, &groups))?;
    }
    if !out.human() {
        out.object(&plan.object(args, is_applied))?;
    } else if is_applied {
        let after = keys::verify(&*disk, VerifyOptions::new().quick(true), keys, &mut |_| {})?;
        let count = number::count(plan.logs.len() as u64, "log");
        out.line(&format!("RESULT  acknowledged the loss of {count}"))?;
        advice::print(after.advice(), &after, &args.dir, out)?;
    } else if plan.logs.is_empty() {
        out.line("nothing to acknowledge: no lost vote or lost synced data is recorded")?;
    } else {
        plan.print(args, out)?;
        plan.print_command(args, out)?;
    }
    Ok(exit::CLEAN)
}

/// Fails if the selected logs need a repair, or if their application has its own procedure.
fn check(report: &VerifyReport, args: &Args) -> Result<(), Failure> {
    let because = |why: &str| format!("cannot acknowledge a loss in {}: {why}", args.dir.display());
    if location::backup_dir(&args.dir) != args.dir {
        return Err(Failure::Refused(because(IN_BACKUP)));
    }
    let needs_repair = |it: &Finding| {
        // An application whose state is on disk may trim past its snapshot.
        let is_damage = it.severity == Severity::Error && it.code != Code::W504;
        (is_damage || advice::is_group_warning(it))
            && (args.group.is_none() || it.groups.is_empty() || it.groups.contains(&args.group))
    };
    if report.findings.iter().any(needs_repair) {
        let why = format!("it needs a repair first; run {}", next::verify(&args.dir));
        return Err(Failure::Damaged(because(&why)));
    }
    if let Some(trouble) = report.troubles.first() {
        return Err(Failure::Io(because(&trouble.to_string())));
    }
    let mut files = report.snapshots_of_lost_entries();
    if let Some(file) = files.find(|file| args.group.is_none() || file.group == args.group) {
        let index = file.id.index;
        let repair = next::with_key("repair", &args.dir, GroupSelector { key: file.group });
        let why = format!("the snapshot of entry {index} covers lost entries; first run {repair}");
        return Err(Failure::Damaged(because(&why)));
    }
    let why = if report.is_raft_node() {
        let (when, command) = advice::rescue(report, &args.dir);
        &format!("it is a log of hardlog-raft. {when} {command}")
    } else if advice::has_regions(report, &args.dir) {
        advice::RESOLVE_FIRST
    } else {
        return Ok(());
    };
    Err(Failure::Refused(because(why)))
}

impl<'a> Plan<'a> {
    fn new(report: &'a VerifyReport, group: Option<u64>) -> Self {
        let selected = report.logs_with_loss().filter(|(key, _)| group.is_none() || *key == group);
        let logs: Vec<_> = selected.collect();
        let end = report.segments.last().map(|newest| (newest.id, newest.end));
        let mut hasher = DefaultHasher::new();
        (end, format!("{logs:?}")).hash(&mut hasher);
        let snapshots = report.snapshots_to_quarantine().collect();
        let is_backup_copy = report.is_backup_copy;
        let digest = format!("{:016x}", hasher.finish());
        Self {
            logs,
            snapshots,
            is_backup_copy,
            may_lack_identity: report.may_lack_identity(),
            digest,
        }
    }

    fn confirm(&self, args: &Args, out: &mut Out) -> Result<(), Failure> {
        match args.plan_digest.clone() {
            Some(given) if given != self.digest => {
                let changed = Refusal::PlanChanged { given, now: self.digest.clone() };
                Err(Failure::Refused(changed.to_string()))
            }
            None if !self.logs.is_empty() => {
                confirm::require_terminal(out)?;
                self.print(args, out)?;
                confirm::require_shown(out)?;
                confirm::ask()
            }
            _ => Ok(()),
        }
    }

    fn print(&self, args: &Args, out: &mut Out) -> io::Result<()> {
        let name = out.styled(Style::Strong, &title(&args.dir));
        out.line(&format!("{name}  plan {}", self.digest))?;
        for (key, log) in self.logs.iter().take(LOGS_MAX) {
            let name = key.map_or(String::new(), |key| format!("group {key}: "));
            let loss = match log.data_loss() {
                _ if self.is_backup_copy => "it lacks all votes and entries since it was copied",
                Some(DataLoss::Vote) => "a vote and synced entries may be lost",
                _ => "synced data was lost",
            };
            out.paragraph("  ", &format!("{name}clear the record that {loss}"))?;
            let entries = match log.window {
                Some((first, next)) if first < next => number::span(first, next - 1),
                _ => "none".to_owned(),
            };
            let state = hard_state::phrases(log).join(", ");
            out.paragraph("    ", &format!("what is left: entries {entries}, {state}"))?;
            for file in self.snapshots.iter().filter(|file| file.group == *key) {
                let index = file.id.index;
                let why = "it is not marked, and may cover lost entries";
                let step = format!("move the snapshot of entry {index} to quarantine/: {why}");
                out.paragraph("    ", &step)?;
            }
        }
        if let more @ 1.. = self.logs.len().saturating_sub(LOGS_MAX) {
            out.line(&format!("  … and {more} more (--json lists all)"))?;
        }
        let word = out.styled(Style::Bad, "DANGER");
        out.line(&word)?;
        if self.may_lack_identity {
            out.paragraph("  ", advice::IDENTITY_FIRST)?;
        }
        out.paragraph("  ", DANGER)
    }

    fn print_command(&self, args: &Args, out: &mut Out) -> io::Result<()> {
        let line = next::command("acknowledge-loss", &args.dir, GroupSelector { key: args.group });
        let parts = [line, format!("--apply --plan-digest {}", self.digest)];
        out.line("  nothing was changed; to apply this plan, stop the node and run:")?;
        next::broken(&parts, COLUMNS - 4).iter().try_for_each(|it| out.line(&format!("    {it}")))
    }

    fn object(&self, args: &Args, is_applied: bool) -> serde_json::Value {
        let of_backup = self.is_backup_copy.then_some(DataLoss::Vote);
        let row = |(key, log): &(Option<u64>, &Summary)| {
            json!({
                "group": key,
                "data_loss": log.data_loss().max(of_backup).map(json::loss_name),
                "maybe_lost": log.maybe_lost,
            })
        };
        json!({
            "schema": "wal-tool.acknowledge-loss/1",
            "exit": exit::CLEAN,
            "dir": args.dir.display().to_string(),
            "digest": self.digest,
            "applied": is_applied,
            "danger": DANGER,
            "logs": self.logs.iter().map(row).collect::<Vec<_>>(),
        })
    }
}
