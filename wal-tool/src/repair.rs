//! `repair`: shows a repair plan with any data loss, and applies exactly that plan on request.
//!
//! `truncate` and `trim` use the same code and safety checks. `hardlog::repair` creates and applies
//! the plans; this module handles confirmation and output.
//!
//! INVARIANT: nothing is written without `--apply`. Without a terminal, `--apply` requires the
//! digest of a previously shown plan. The directory is always an explicit argument and never comes
//! from the environment.

mod object;
mod summary;
mod verdict;

use std::{
    fs, io,
    io::{BufRead, IsTerminal, Write},
    ops::RangeInclusive,
    path::{Path, PathBuf},
    sync::Arc,
};

use hardlog::{
    DataLoss, MasterKey, Options,
    fs::{Dir, Fs, LockState, disk::DiskFs},
    inspect::{self, Advice, Severity, VerifyOptions, VerifyReport},
    repair::{self, Applied, ApplyOptions, Loss, Plan, RepairOptions, RepairRequest, Step},
};
use serde_json::{Value, json};

use self::{object::object, summary::groups};
use crate::{
    advice,
    args::{Format, GroupSelector, indexes},
    backup::log_dir,
    exit::{self, CommandResult, Failure},
    interrupt, keys, next, number,
    out::{COLUMNS, Out, Style},
    staging::{outside, outside_snapshots},
    verify,
};

/// Maximum number of findings in text output.
const FINDINGS_MAX: usize = 20;
/// The warning for a log or a group with `slots_doubtful`.
const SLOTS_WARNING: &str = "newer metadata may have been lost";

/// Arguments of `repair`.
#[derive(Debug, clap::Args)]
#[command(after_long_help = exit::CODES)]
pub(crate) struct Args {
    /// The log's directory.
    pub(crate) dir: PathBuf,
    /// The log directory or a backup of a healthy peer, from which to copy lost entries. Without
    /// --group, every damaged group is restored if the replica can supply all that it lost.
    #[arg(long, value_name = "DIR", value_parser = log_dir())]
    pub(crate) from_replica: Option<PathBuf>,
    /// Allow copying data from an encrypted replica into a log that is NOT encrypted.
    #[arg(long, requires = "from_replica")]
    pub(crate) plaintext: bool,
    #[command(flatten)]
    pub(crate) apply: Apply,
    #[command(flatten)]
    pub(crate) selector: GroupSelector,
}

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

pub(crate) fn run(args: &Args, keys: &[MasterKey], out: &mut Out) -> CommandResult {
    let peer =
        args.from_replica.as_ref().map(|dir| repair::retry_reads(Arc::new(DiskFs::new(dir))));
    let repair_options = RepairOptions { replica: peer.as_deref(), ..RepairOptions::default() };
    let replica = args.from_replica.as_ref().map(|dir| next::shell_quote(dir));
    let flag = if args.plaintext { " --plaintext" } else { "" };
    let options = replica.map_or_else(String::new, |dir| format!(" --from-replica {dir}{flag}"));
    let command = PlanCommand::new("repair", &args.dir, args.selector, &options);
    PlanCommand { allows_plaintext: args.plaintext, ..command }.run(
        repair_options,
        keys,
        &args.apply,
        out,
    )
}

/// An invocation of `repair`, `trim` or `truncate`.
pub(crate) struct PlanCommand<'a> {
    dir: &'a Path,
    group: Option<u64>,
    /// The command line to suggest for applying the plan.
    line: String,
    /// Whether `--plaintext` was given.
    allows_plaintext: bool,
}

impl<'a> PlanCommand<'a> {
    /// `options` are the command's own options as typed, each preceded by a space.
    pub(crate) fn new(name: &str, dir: &'a Path, selector: GroupSelector, options: &str) -> Self {
        let line = next::command(name, dir, selector) + options;
        Self { dir, group: selector.key, line, allows_plaintext: false }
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
        // Read the device, like `verify`, so that a repair sees the damage that was reported.
        let disk = repair::retry_reads(Arc::new(DiskFs::new(dir)));
        inspect::check_keys(&*disk, keys)?;
        // Validate the backup path before prompting.
        if let Some(backup) = &apply_options.backup {
            outside(backup)?;
            outside_snapshots(dir, backup)?;
        }
        if !apply_options.apply {
            let plan = planned(&*disk, request, out)?;
            show(&plan, self, (&*disk, keys), out)?;
            return Ok(plan.outcome.code());
        }
        let digest = match &apply_options.plan_digest {
            Some(digest) => digest.clone(),
            None => {
                require_terminal(out)?;
                let plan = planned(&*disk, request, out)?;
                show(&plan, self, (&*disk, keys), out)?;
                require_shown(out)?;
                confirm(&plan, apply_options)?;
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
        let applied = applied?;
        print_applied(&applied, dir, &place, out)?;
        Ok(applied.report.outcome().code())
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

/// Fails unless a user can review and confirm the plan on a terminal.
pub(crate) fn require_terminal(out: &Out) -> Result<(), Failure> {
    let why = match (out.human(), io::stdin().is_terminal() && io::stderr().is_terminal()) {
        (true, true) => return Ok(()),
        (true, false) => "--apply needs --plan-digest without a terminal; review the plan first",
        (false, _) => "--apply needs --plan-digest with JSON output; review the plan first",
    };
    Err(Failure::Refused(why.to_owned()))
}

/// Fails unless the plan has reached the reader of the output.
pub(crate) fn require_shown(out: &mut Out) -> Result<(), Failure> {
    out.finish()?;
    if out.is_closed() {
        let why = "the plan could not be shown, because the output is closed";
        return Err(Failure::Refused(why.to_owned()));
    }
    Ok(())
}

/// Prompts for confirmation of the plan that was just shown.
fn confirm(plan: &Plan, apply_options: &Apply) -> Result<(), Failure> {
    // Whether `--accept-loss` names exactly the entries that the plan drops, if it drops any.
    let accepts = match (plan.to_accept(), &apply_options.accept_loss) {
        (None, None) => true,
        (Some(loss), Some(range)) => loss.is(range),
        _ => false,
    };
    // Skip the prompt with `--yes`, if the plan is empty, or if a safety check will reject the plan
    // anyway.
    if apply_options.yes || plan.is_empty() || plan.hopeless.is_some() || !accepts {
        return Ok(());
    }
    ask()
}

/// Fails unless the user confirms the plan that was just shown.
pub(crate) fn ask() -> Result<(), Failure> {
    io::stderr().write_all(b"Apply this plan? Type yes: ")?;
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer)?;
    if answer.trim() == "yes" {
        return Ok(());
    }
    Err(Failure::Refused("cancelled; nothing was changed".to_owned()))
}

fn show(
    plan: &Plan,
    command: &PlanCommand<'_>,
    (disk, keys): (&dyn Fs, &[MasterKey]),
    out: &mut Out,
) -> Result<(), Failure> {
    if !out.human() {
        return Ok(out.object(&object(plan, command.dir))?);
    }
    let mut report = None;
    // A plan describes the recorded loss only of a log that it rebuilds.
    if plan.is_empty() || matches!(plan.steps[..], [Step::Open]) {
        report = Some(keys::verify(disk, VerifyOptions::new().quick(true), keys, &mut |_| {})?);
    }
    let has_recorded_loss = report.as_ref().is_some_and(advice::has_only_recorded_loss);
    human(plan, command, has_recorded_loss, out)?;
    if let Some(report) = &report {
        print_recorded_loss(report, command.dir, out)?;
    }
    Ok(verdict::print(plan, has_recorded_loss, disk, out)?)
}

/// Prints the advice if only the record of a loss, which no repair clears, keeps the node from
/// working.
fn print_recorded_loss(report: &VerifyReport, dir: &Path, out: &mut Out) -> io::Result<()> {
    if !advice::has_only_recorded_loss(report) {
        return Ok(());
    }
    advice::print(report.advice(), report, dir, out)
}

fn human(
    plan: &Plan,
    command: &PlanCommand<'_>,
    has_recorded_loss: bool,
    out: &mut Out,
) -> io::Result<()> {
    let dir = command.dir;
    let title = dir
        .file_name()
        .map_or_else(|| dir.display().to_string(), |name| name.to_string_lossy().into_owned());
    let title = out.styled(Style::Strong, &title);
    let has_loss = has_recorded_loss || plan.data_loss == Some(DataLoss::Vote);
    let verdict = advice::verdict_on(plan.outcome, &plan.findings, has_loss);
    out.line(&format!("{title}  plan {}  found {verdict}", plan.digest))?;
    let notable = verify::merged(plan.findings.iter().filter(|f| f.severity > Severity::Note));
    for finding in notable.iter().take(FINDINGS_MAX) {
        verify::print(finding, dir, out)?;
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
        groups(plan, out)?;
        out.line(&format!("  {}", describe_empty(plan)))?;
        return print_options(plan, out);
    }
    losses(plan, out)?;
    print_options(plan, out)?;
    if plan.hopeless.is_none() {
        let mut next = vec![
            command.line.clone(),
            "--apply".to_owned(),
            format!("--plan-digest {}", plan.digest),
        ];
        next.extend(plan.to_accept().map(|loss| format!("--accept-loss {}", loss.range())));
        let accepting = if plan.loss.is_some() { " and accept its loss" } else { "" };
        out.line(&format!("  nothing was changed; to apply this plan{accepting}, run:"))?;
        for line in next::broken(&next, COLUMNS - 4) {
            out.line(&format!("    {line}"))?;
        }
    } else if plan.needs_recover() {
        let recover = next::command("recover", dir, GroupSelector { key: plan.group });
        out.line("  without a replica, rebuild the log in a new directory:")?;
        out.line(&format!("    {recover} --output NEW"))?;
    } else if plan.is_data_gone() {
        print_last_resort(plan, out)?;
    }
    Ok(())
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
fn describe_empty(plan: &Plan) -> String {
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
fn print_options(plan: &Plan, out: &mut Out) -> io::Result<()> {
    for (number, option) in plan.next_steps().into_iter().enumerate() {
        paragraph(&format!("  option {}: ", number + 1), option, out)?;
    }
    Ok(())
}

/// Prints how the plan changes the index range, and what it drops or may have lost.
fn losses(plan: &Plan, out: &mut Out) -> io::Result<()> {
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
    groups(plan, out)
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
    if let Some(index) = plan.unproven {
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

/// Prints wrapped text with `prefix` before its first line.
pub(crate) fn paragraph(prefix: &str, text: &str, out: &mut Out) -> io::Result<()> {
    let width = COLUMNS.saturating_sub(number::columns(prefix)).min(64);
    for (at, line) in number::wrapped(text, width).into_iter().enumerate() {
        let front = if at == 0 { prefix } else { "       " };
        out.line(&format!("{front}{line}"))?;
    }
    Ok(())
}

fn print_applied(applied: &Applied, dir: &Path, backup: &Path, out: &mut Out) -> io::Result<()> {
    let Applied { plan, report, .. } = applied;
    if out.format != Format::Human {
        let mut object = object(plan, dir);
        object["schema"] = json!("wal-tool.repaired/1");
        object["exit"] = json!(report.outcome().code());
        object["verdict"] = json!(report.outcome().name().to_lowercase());
        object["advice"] = json!(advice::name(advice_after(plan, report)));
        object["backup"] =
            if plan.is_empty() { Value::Null } else { json!(backup.display().to_string()) };
        return out.object(&object);
    }
    if plan.is_empty() {
        out.line(&describe_empty(plan))?;
        return print_recorded_loss(report, dir, out);
    }
    summary::steps(plan, out)?;
    losses(plan, out)?;
    out.line(&format!("  backup: {}", backup.display()))?;
    let verdict = out.styled(Style::Strong, advice::verdict(report));
    out.line(&format!("RESULT  {verdict} after full verification"))?;
    print_advice(plan, report, dir, out)
}

/// Prints the advice for the log in `dir`, which `plan` has produced.
pub(crate) fn print_advice(
    plan: &Plan,
    report: &VerifyReport,
    dir: &Path,
    out: &mut Out,
) -> io::Result<()> {
    let advice = advice_after(plan, report);
    if advice == Advice::Repair && plan.needs_another_replica() {
        advice::print_for_remaining_groups(report, dir, out)?;
    } else {
        advice::print(advice, report, dir, out)?;
    }
    if advice != report.advice() {
        out.paragraph(
            "  ",
            "No snapshot covers the dropped entries, so the log cannot rebuild the state.",
        )?;
    }
    if advice != Advice::Replace {
        print_doubtful_slots(plan, out)?;
    }
    if advice == Advice::Repair {
        print_options(plan, out)?;
        out.next(&[next::verify(dir)])?;
    }
    Ok(())
}

/// Prints what to do about the logs whose metadata may be outdated.
fn print_doubtful_slots(plan: &Plan, out: &mut Out) -> io::Result<()> {
    let doubtful = plan.groups.iter().filter(|group| group.slots_doubtful);
    let keys: Vec<_> = doubtful.map(|group| Some(group.key)).collect();
    if plan.slots_doubtful && plan.group.is_none() && !plan.is_unused_default_log {
        let text = "Replace it instead if it cannot recover the metadata that may be lost. Under \
                    openraft it can.";
        out.paragraph("  ", text)?;
    }
    if let Some(groups) = crate::groups::describe_affected(&keys) {
        let text = format!(
            "Newer metadata may be lost in {groups}. Replace each such group if the application \
             cannot recover it. Under openraft it can."
        );
        out.paragraph("  ", &text)?;
    }
    Ok(())
}

/// Returns the advice for a repaired node. Only the plan shows that its first entries are lost.
fn advice_after(plan: &Plan, report: &VerifyReport) -> Advice {
    let group = report.groups.iter().find(|group| group.key == plan.group);
    let log = group.map_or(&report.summary, |group| &group.log);
    let has_loss = log.data_loss() >= Some(DataLoss::SyncedData);
    let covered = log.mark.map(|mark| mark.id.index);
    let is_start_lost = has_loss && plan.trimmed.is_some_and(|trimmed| trimmed.last > covered);
    if is_start_lost { Advice::Replace } else { report.advice() }
}
