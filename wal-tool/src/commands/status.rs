//! `status`: summarises a directory on one screen, based on a quick verification.

mod nearby;

use std::{
    io,
    path::{Path, PathBuf},
};

use hardlog::{
    MasterKey, Options,
    fs::{Dir, Fs, LockState},
    inspect::{self, Finding, Inventory, Outcome, Role, Severity, VerifyOptions, VerifyReport},
    internal::format_lock_holder,
};
use serde::Serialize;
use serde_json::Value;

use crate::{
    base::{
        exit::CommandResult,
        number,
        out::{Format, Out, Style},
    },
    formats::manifest,
    input::{keys, log_path::log_dir, options::GroupSelector, source::Source},
    report::{advice, findings, group_text, hard_state, json, mode, next},
};

/// Maximum number of findings in text output.
const FINDINGS_MAX: usize = 5;

/// Summarise a log: lock holder, contents and the result of a quick check.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The log's directory.
    #[arg(value_parser = log_dir())]
    pub(crate) dir: PathBuf,
    #[command(flatten)]
    pub(crate) selector: GroupSelector,
}

/// The JSON output.
#[derive(Serialize)]
struct Status<'a> {
    #[serde(flatten)]
    report: json::Report<'a>,
    adapter: Value,
    lacks: usize,
    free_bytes: Option<u64>,
    free_bytes_snapshots: Option<u64>,
    directory_bytes: u64,
    needed_bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    out_of_inodes: Option<bool>,
    quarantined: usize,
    temporary: usize,
}

pub(crate) fn run(args: &Args, keys: &[MasterKey], out: &mut Out) -> CommandResult {
    nearby::status_or_list(&args.dir, args.selector, keys, out)
}

/// Summarises the log in `dir`.
pub(super) fn summarize(
    dir: &Path,
    selector: GroupSelector,
    keys: &[MasterKey],
    out: &mut Out,
) -> CommandResult {
    let source = Source::open(dir)?;
    let fs = source.fs();
    let options = VerifyOptions::new().quick(true).group(selector.key);
    let report = keys::verify(fs, options, keys, &mut |_| {})?;
    manifest::check_backup(dir, &report)?;
    let found = inspect::list_files(fs)?;
    let free = FreeSpace {
        log: fs.free_space().ok(),
        snapshots: fs.free_space_in(Dir::Snapshots).ok(),
        is_out_of_inodes: fs.is_out_of_inodes(),
        used: directory_len(fs),
        needed: Options::new().space_needed(report.store_size()),
    };
    if out.format == Format::Human {
        human(&report, &found, &free, dir, out)?;
    } else {
        out.object(&Status {
            report: json::Report::new("wal-tool.status/1", &report, dir),
            adapter: hard_state::adapter_json(&report.summary),
            lacks: faulty_findings(&report).count(),
            free_bytes: free.log,
            free_bytes_snapshots: free.snapshots,
            directory_bytes: free.used,
            needed_bytes: free.needed,
            out_of_inodes: free.is_out_of_inodes.then_some(true),
            quarantined: found.quarantined.len(),
            temporary: found.temporary.len(),
        })?;
    }
    Ok(report.outcome().code())
}

/// The length of all files in the directory, including the ballast and the quarantine.
fn directory_len(fs: &dyn Fs) -> u64 {
    let files = Dir::ALL.into_iter().flat_map(|dir| fs.list(dir).unwrap_or_default());
    let files = files.filter(|file| file.kind == hardlog::fs::Kind::File);
    files.fold(0, |sum, file| sum.saturating_add(file.len))
}

/// Free bytes on the file systems of the log and of its snapshots, and the directory's own bytes.
struct FreeSpace {
    log: Option<u64>,
    snapshots: Option<u64>,
    is_out_of_inodes: bool,
    used: u64,
    /// What the formula asks for. The directory does not record its options.
    needed: u64,
}

impl FreeSpace {
    /// Formats one size, or both if they differ because the snapshots are on a separate disk.
    fn text(&self) -> String {
        let size = |bytes: Option<u64>| bytes.map_or("unknown".to_owned(), number::size);
        let (log, snapshots) = (size(self.log), size(self.snapshots));
        if log == snapshots || self.snapshots.is_none() {
            return log;
        }
        format!("{log}, for snapshots {snapshots}")
    }
}

fn human(
    report: &VerifyReport,
    found: &Inventory,
    free: &FreeSpace,
    dir: &Path,
    out: &mut Out,
) -> io::Result<()> {
    let summary = &report.summary;
    let heading = out.styled(Style::Strong, &dir.display().to_string());
    out.line(&heading)?;
    let id = summary.log_id.map_or("unknown".to_owned(), |id| id.to_string());
    let mut row = |name: &str, text: String| out.line(&format!("  {name:<11} {text}"));
    row("format", format!("1, log {id}"))?;
    if let Some(mode) = mode::describe(report) {
        row("mode", mode)?;
    }
    row("lock", lock(&report.lock))?;
    if !report.groups.is_empty() {
        row("groups", group_text::counted(report))?;
    }
    // Omit the default log's details if the application does not use it.
    let unused = group_text::is_unused(report);
    if summary.window.is_some() && !unused {
        row("hard state", hard_state::phrases(summary).join(", "))?;
    }
    if !unused {
        row("entries", window(report))?;
    }
    if let Some(lost) = advice::describe_maybe_lost(summary) {
        row("maybe lost", lost)?;
    }
    row("snapshots", snapshots(report))?;
    row("segments", segments(report))?;
    row("bytes", format!("{} in all files of the log", number::size(found.bytes())))?;
    row("directory", format!("{} with the reserve", number::size(free.used)))?;
    let needed = number::size(free.needed);
    row("needs", format!("up to {needed} with default options, plus snapshots"))?;
    row("free space", free.text())?;
    if free.is_out_of_inodes {
        row("free inodes", "none: no file can be created; see df -i".to_owned())?;
    }
    if !found.quarantined.is_empty() {
        let files = number::count(found.quarantined.len() as u64, "file");
        row("quarantine", format!("{files} set aside by recovery or repair"))?;
    }
    if !found.foreign.is_empty() {
        row("foreign", format!("{} (ignored)", found.foreign.join(", ")))?;
    }
    verdict(report, dir, out)
}

fn lock(lock: &LockState) -> String {
    match lock {
        LockState::Free => "free: no process has the log open".to_owned(),
        LockState::Held(holder) => format!("live: {}", format_lock_holder(holder)),
        LockState::Stale(holder) => {
            format!("stale: {}; that process has exited", format_lock_holder(holder))
        }
        LockState::Unknown(holder) => format!(
            "unknown, assumed live: {}, on another host or in another container",
            format_lock_holder(holder)
        ),
    }
}

fn window(report: &VerifyReport) -> String {
    match report.summary.window {
        Some((first, next)) if first < next => format!(
            "{} ({}), last term {}",
            number::span(first, next - 1),
            if next - first == 1 {
                "1 entry".to_owned()
            } else {
                format!("{} entries", next - first)
            },
            report.summary.last.map_or("?".to_owned(), |id| id.term.to_string())
        ),
        Some((first, _)) => format!("empty; the next entry is {}", first),
        None => "unknown".to_owned(),
    }
}

fn snapshots(report: &VerifyReport) -> String {
    let files = match report.snapshots.len() {
        0 => "none".to_owned(),
        count => number::count(count as u64, "file"),
    };
    if group_text::is_unused(report) {
        let marked = report.snapshots.iter().filter(|snapshot| snapshot.marked).count() as u64;
        return format!("{files}; {} required by groups", marked);
    }
    match report.summary.mark {
        Some(mark) => format!(
            "{files}; current snapshot at index {} (term {}), {}",
            mark.id.index,
            mark.id.term,
            number::size(mark.size)
        ),
        None => format!("{files}; none is marked"),
    }
}

fn segments(report: &VerifyReport) -> String {
    let of = |role: Role| report.segments.iter().filter(|s| s.role == role).count() as u64;
    let active = report.segments.iter().find(|segment| segment.role == Role::Active);
    let mut text = number::count(report.segments.len() as u64, "segment");
    if let Some(active) = active {
        text.push_str(&format!(
            ", active is {} up to offset {:#x} of {}",
            active.id,
            active.end,
            number::size(active.len)
        ));
    }
    for role in [Role::Leftover, Role::Unreadable] {
        if of(role) > 0 {
            text.push_str(&format!(", {} {}", of(role), role.name()));
        }
    }
    text
}

/// Returns the findings for entries with a damaged payload but a known id.
fn faulty_findings(report: &VerifyReport) -> impl Iterator<Item = &Finding> {
    report.findings.iter().filter(|f| f.code.is_faulty_entry() && f.severity == Severity::Error)
}

fn verdict(report: &VerifyReport, dir: &Path, out: &mut Out) -> io::Result<()> {
    let listed = findings::merged(report.findings.iter().filter(|f| f.severity > Severity::Note));
    for finding in listed.iter().take(FINDINGS_MAX) {
        findings::print(finding, dir, out)?;
    }
    let more = listed.len().saturating_sub(FINDINGS_MAX) as u64;
    if more > 0 {
        out.line(&format!("  … and {}", number::count(more, "finding")))?;
    }
    for trouble in &report.troubles {
        out.line(&format!("  ? {trouble}"))?;
    }
    let style = match report.outcome_as_copy() {
        Outcome::Clean => Style::Good,
        Outcome::Heals => Style::Warn,
        _ => Style::Bad,
    };
    let word = out.styled(style, advice::verdict(report));
    out.line(&format!("  {:<11} {word}", "quick check"))?;
    mode::print_unchecked(report, out)?;
    let advice = report.advice();
    advice::print(advice, report, dir, out)?;
    let mut commands = vec![format!("{}   (reads every byte)", next::verify(dir))];
    if !report.groups.is_empty() {
        commands.push(next::groups(dir));
    }
    commands.extend(advice::command(advice, dir));
    out.next(&commands)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_holder_on_another_host_is_assumed_live() {
        let holder = "process 7 on pod, since 1700000000 (seconds after 1970, UTC)".to_owned();
        let message = lock(&LockState::Unknown(holder));
        assert!(message.starts_with("unknown, assumed live: process 7 on pod"), "{message}");
        assert!(
            message.contains("2023-11-14 22:13:20 UTC") && !message.contains("exited"),
            "{message}"
        );
    }
}
