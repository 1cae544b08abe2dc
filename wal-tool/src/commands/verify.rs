//! `verify`: reads the whole log, reports every finding and prints a verdict.

use std::{
    io,
    path::{Path, PathBuf},
};

use hardlog::{
    MasterKey,
    fs::LockState,
    inspect::{
        Advice, Code, Finding, Outcome, Role, SegmentReport, Severity, VerifyOptions, VerifyReport,
    },
    internal::printable,
};

use crate::{
    base::{
        exit::CommandResult,
        number,
        out::{Out, Style},
    },
    formats::manifest,
    input::{
        keys,
        log_path::log_dir,
        lone_snapshot,
        source::{Source, title},
    },
    report::{
        advice::{self, is_group_warning},
        findings, group_text, hard_state, json, mode, next, snapshot_file,
    },
};

/// Maximum number of intact segments, and of intact snapshots, listed in text output.
const INTACT_MAX: usize = 12;
/// Maximum number of findings in text output. The rest are only counted.
const FINDINGS_MAX: usize = 100;

/// Read the whole log and verify every checksum.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The log's directory, or a single segment or snapshot file.
    #[arg(value_parser = log_dir())]
    pub(crate) dir: PathBuf,
    /// Read only what an open reads: headers, index files, the last segment, and the start and end
    /// of each snapshot.
    #[arg(long)]
    pub(crate) quick: bool,
}

pub(crate) fn run(args: &Args, keys: &[MasterKey], out: &mut Out) -> CommandResult {
    if lone_snapshot::is_snapshot_file(&args.dir) {
        return snapshot_file::verify(&args.dir, keys, out);
    }
    let source = Source::open(&args.dir)?;
    let options = VerifyOptions::new().quick(args.quick);
    let report = keys::verify(source.fs(), options, keys, &mut |at| out.progress(at))?;
    out.clear_progress();
    manifest::check_backup(&args.dir, &report)?;
    let code = show(&report, &args.dir, out)?;
    // Without a readable segment header, the log has no id and its mode is unknown.
    let is_unencrypted = report.key_id.is_none() && report.summary.log_id.is_some();
    if out.human() && is_unencrypted && !keys.is_empty() {
        out.paragraph("  ", "the key was not used: the log is not encrypted")?;
    }
    Ok(code)
}

/// Prints a verification report in the requested format.
pub(crate) fn show(report: &VerifyReport, dir: &Path, out: &mut Out) -> CommandResult {
    if out.human() {
        human(report, dir, out)?;
    } else {
        json::Report::new("wal-tool.verify/1", report, dir).print(out)?;
    }
    Ok(report.outcome().code())
}

fn human(report: &VerifyReport, dir: &Path, out: &mut Out) -> io::Result<()> {
    let name = out.styled(Style::Strong, &title(dir));
    out.pieces("", "  ", &[vec![name], heading(report)].concat())?;
    if matches!(report.lock, LockState::Held(_)) {
        out.line("  live: a process has the log open; in-flight writes are not checked")?;
    } else if report.lock.may_be_live() {
        out.line(
            "  the lock's holder cannot be checked; the log is verified as if it were closed",
        )?;
    }
    mode::print_cached(report, out)?;
    list_intact(report, out)?;
    let findings = findings::merged(&report.findings);
    for finding in findings.iter().take(FINDINGS_MAX) {
        findings::print(finding, dir, out)?;
    }
    let hidden = findings.len().saturating_sub(FINDINGS_MAX) as u64 + report.omitted;
    if hidden > 0 {
        out.line(&format!("  … and {} (--json lists more)", number::count(hidden, "finding")))?;
    }
    for trouble in &report.troubles {
        let symbol = out.styled(Style::Bad, "?");
        out.line(&format!("  {symbol} {trouble}"))?;
    }
    if !report.foreign.is_empty() {
        let names = printable(report.foreign.join(", "));
        out.paragraph("  ", &format!("unrelated files, ignored: {names}"))?;
    }
    result(report, out)?;
    mode::print_unchecked(report, out)?;
    let advice = report.advice();
    advice::print(advice, report, dir, out)?;
    suggest(advice, report, dir, out)
}

/// Returns the items of the report's heading, which summarise the log's state.
fn heading(report: &VerifyReport) -> Vec<String> {
    let summary = &report.summary;
    let mut message = vec!["format 1".to_owned()];
    message.extend(mode::describe(report));
    match summary.window {
        None => message.push("index range unknown".to_owned()),
        _ if group_text::is_unused(report) => {}
        Some((first, next)) => {
            let log = match first < next {
                true => number::span(first, next - 1),
                false => format!("empty, next {}", first),
            };
            message.extend(hard_state::phrases(summary));
            message.push(format!("log {log}"));
        }
    }
    if !report.groups.is_empty() {
        message.push(group_text::counted(report));
    }
    message.push(number::count(report.segments.len() as u64, "segment"));
    message.push(number::size(report.bytes));
    message
}

/// Lists the intact segments, three per line, and the intact snapshots. Only a file that was read
/// in full gets a check mark.
fn list_intact(report: &VerifyReport, out: &mut Out) -> io::Result<()> {
    let bad = |segment: &SegmentReport| {
        let mut all = report.findings.iter();
        all.any(|f| f.file == segment.file && f.severity > Severity::Note && !is_group_warning(f))
            || report.troubles.iter().any(|trouble| trouble.concerns(&segment.file))
    };
    let intact: Vec<&SegmentReport> = report
        .segments
        .iter()
        .filter(|segment| matches!(segment.role, Role::Active | Role::Sealed) && !bad(segment))
        .collect();
    let symbol = out.styled(Style::Good, "✔");
    let unread = out.styled(Style::Quiet, "·");
    let cells: Vec<String> = intact
        .iter()
        .take(INTACT_MAX)
        .map(|segment| {
            let symbol = if segment.contents.is_some() { &symbol } else { &unread };
            format!("{symbol} segment {}  {}", segment.id, findings::describe_entries(segment))
        })
        .collect();
    for line in cells.chunks(3) {
        out.line(&format!("  {}", line.join("   ")))?;
    }
    // A quick check reads neither the other segments nor the snapshots in full.
    let symbol = if report.quick { unread } else { symbol };
    if intact.len() > INTACT_MAX {
        out.line(&format!("  {symbol} … and {} more", intact.len() - INTACT_MAX))?;
    }
    let snapshots = report.snapshots.iter().filter(|s| s.sound);
    for snapshot in snapshots.take(INTACT_MAX) {
        let marked = if snapshot.marked { ", current" } else { "" };
        let of = snapshot.group.map_or(String::new(), |key| format!(" of group {key}"));
        out.line(&format!(
            "  {symbol} snapshot of entry {} (term {}){of}{marked}",
            snapshot.id.index, snapshot.id.term
        ))?;
    }
    Ok(())
}

fn result(report: &VerifyReport, out: &mut Out) -> io::Result<()> {
    let style = match report.outcome_as_copy() {
        Outcome::Clean => Style::Good,
        Outcome::Heals => Style::Warn,
        _ => Style::Bad,
    };
    let word = out.styled(style, advice::verdict(report));
    let errors = report.count(Severity::Error) as u64;
    let corrupt = report.findings.iter().filter(|finding| is_group_warning(finding)).count() as u64;
    let warnings = (report.count(Severity::Warning) as u64).saturating_sub(corrupt);
    let coverage = match report.quick {
        true => "quick check: only what an open reads",
        false if report.unreadable_bytes > 0 => "some sectors are unreadable",
        false if !report.troubles.is_empty() => "not all bytes could be read",
        false if report.cached => "via page cache",
        false => "all bytes read",
    };
    let groups = number::count(corrupt, "corrupt group");
    let errors = match (errors, corrupt) {
        (_, 0) => number::count(errors, "error"),
        (0, _) => groups,
        _ => format!("{}, {groups}", number::count(errors, "error")),
    };
    let warnings = number::count(warnings, "warning");
    let (size, seconds) = (number::size(report.bytes), report.took.as_secs_f64());
    let pieces =
        [format!("{word}  {errors}, {warnings}"), format!("{size} in {seconds:.2} s ({coverage})")];
    out.pieces("RESULT  ", "   ", &pieces)
}

/// Suggests the command that follows from `advice`, and those that explain the worst finding.
fn suggest(advice: Advice, report: &VerifyReport, dir: &Path, out: &mut Out) -> io::Result<()> {
    let rank = |f: &&Finding| {
        (f.severity, f.code == Code::W107, f.code == Code::W106, std::cmp::Reverse(f.code))
    };
    let worst = report.findings.iter().max_by_key(rank).filter(|f| f.severity > Severity::Note);
    let mut commands = Vec::from_iter(advice::command(advice, dir));
    commands.extend(worst.into_iter().flat_map(|finding| next::to_understand(finding, dir)));
    if commands.is_empty() { Ok(()) } else { out.next(&commands) }
}
