//! `verify`: reads the whole log, reports every finding and prints a verdict.

use std::{
    io,
    path::{Path, PathBuf},
};

use hardlog::{
    DataLoss, MasterKey, Verdict,
    error::Evidence,
    fs::LockState,
    inspect::{Code, Finding, Outcome, Role, SegmentReport, Severity, VerifyOptions, VerifyReport},
};
use serde_json::json;

use crate::{
    args::Format,
    exit::{self, CommandResult},
    groups, hard_state, json, keys, next, number,
    out::{Out, Style},
    source::{Source, title},
};

/// Follows the verdict if a term or vote may be lost, because the verdict alone can look harmless.
pub(crate) const VOTE_WARNING: &str =
    "  A vote may be lost: do not let this node vote under its old id.";

/// Maximum number of intact segments, and of intact snapshots, listed in text output.
const INTACT_MAX: usize = 12;
/// Maximum number of findings in text output. The rest are only counted.
const FINDINGS_MAX: usize = 100;

/// Arguments of `verify`.
#[derive(Debug, clap::Args)]
#[command(after_help = exit::CODES)]
pub(crate) struct Args {
    /// The log's directory.
    pub(crate) dir: PathBuf,
    /// Read only what an open reads: headers, index files, the last segment, and the start and end
    /// of each snapshot.
    #[arg(long)]
    pub(crate) quick: bool,
}

pub(crate) fn run(args: &Args, keys: &[MasterKey], out: &mut Out) -> CommandResult {
    let source = Source::open(&args.dir)?;
    let options = VerifyOptions::new().quick(args.quick);
    let report = keys::verify(source.fs(), options, keys, &mut |at| out.progress(at))?;
    out.clear_progress();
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
    match out.format {
        Format::Human => human(report, dir, out)?,
        Format::Json => out.object(&json::report("wal-tool.verify/1", report, dir))?,
        Format::Ndjson => {
            for segment in &report.segments {
                let row = json::segment(segment, report);
                out.object(&json::tagged("wal-tool.segment/1", row))?;
            }
            for snapshot in &report.snapshots {
                out.object(&json::tagged("wal-tool.snapshot/1", json::snapshot(snapshot)))?;
            }
            for finding in &report.findings {
                let row = json::finding(finding, dir);
                out.object(&json::tagged("wal-tool.finding/1", row))?;
            }
            let mut summary = json::report("wal-tool.verify/1", report, dir);
            if let Some(fields) = summary.as_object_mut() {
                for list in ["segments", "snapshots", "findings"] {
                    let count = fields.get(list).and_then(|v| v.as_array()).map_or(0, Vec::len);
                    fields.insert(list.to_owned(), json!(count));
                }
            }
            out.object(&summary)?;
        }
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
    print_cached(report, out)?;
    list_intact(report, out)?;
    for finding in report.findings.iter().take(FINDINGS_MAX) {
        print(finding, dir, out)?;
    }
    let hidden = report.findings.len().saturating_sub(FINDINGS_MAX) as u64 + report.omitted;
    if hidden > 0 {
        out.line(&format!("  … and {} (--json lists more)", number::count(hidden, "finding")))?;
    }
    for trouble in &report.troubles {
        let symbol = out.styled(Style::Bad, "?");
        out.line(&format!("  {symbol} {trouble}"))?;
    }
    if !report.foreign.is_empty() {
        let names = report.foreign.join(", ");
        out.paragraph("  ", &format!("unrelated files, ignored: {names}"))?;
    }
    result(report, out)?;
    print_corrupt_groups(report, out)?;
    keys::print_unchecked(report, out)?;
    advice(report, dir, out)
}

/// Returns whether a finding only reports that an added group is recorded as corrupt.
pub(crate) fn is_group_warning(finding: &Finding) -> bool {
    finding.code == Code::W106 && finding.severity == Severity::Warning
}

/// Follows the verdict if groups are recorded as corrupt, because no open heals those.
pub(crate) fn print_corrupt_groups(report: &VerifyReport, out: &mut Out) -> io::Result<()> {
    let count = report.findings.iter().filter(|finding| is_group_warning(finding)).count();
    if count > 0 {
        let groups = number::count(count as u64, "group");
        out.line(&format!("  {groups} still corrupt: a restart does not repair a group."))?;
    }
    Ok(())
}

/// Reports that the page cache was read in place of the disk, if it was.
pub(crate) fn print_cached(report: &VerifyReport, out: &mut Out) -> io::Result<()> {
    if report.cached {
        out.line("  cached: no direct reads on this system; damage under cached pages is missed")?;
    }
    Ok(())
}

/// Returns the items of the report's heading, which summarise the log's state.
fn heading(report: &VerifyReport) -> Vec<String> {
    let summary = &report.summary;
    let mut message = vec!["format 1".to_owned()];
    message.extend(keys::describe_mode(report));
    match summary.window {
        None => message.push("index range unknown".to_owned()),
        _ if groups::is_unused(report) => {}
        Some((first, next)) => {
            let log = match first < next {
                true => number::span(first, next - 1),
                false => format!("empty, next {}", number::grouped(first)),
            };
            message.extend(hard_state::phrases(summary));
            message.push(format!("log {log}"));
        }
    }
    if !report.groups.is_empty() {
        message.push(groups::counted(report));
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
            format!("{symbol} segment {}  {}", segment.id, describe_entries(segment))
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
            number::grouped(snapshot.id.index),
            snapshot.id.term
        ))?;
    }
    Ok(())
}

/// Describes the entries in a segment, as far as they are known.
pub(crate) fn describe_entries(segment: &SegmentReport) -> String {
    match (segment.contents, segment.begins) {
        (Some(contents), _) => match (contents.indexes, contents.entries) {
            (Some((first, last)), _) => number::span(first, last),
            (None, 0) => "no entries".to_owned(),
            // The segment holds several groups, so a single index range would be meaningless.
            (None, entries) => number::count_of(entries, "entry", "entries"),
        },
        (None, Some(begins)) => format!("from {}", number::grouped(begins)),
        (None, None) => "?".to_owned(),
    }
}

/// Prints a finding: its location, code, affected entries and evidence.
pub(crate) fn print(finding: &Finding, dir: &Path, out: &mut Out) -> io::Result<()> {
    let (style, symbol) = match finding.severity {
        Severity::Error => (Style::Bad, "✘"),
        Severity::Warning => (Style::Warn, "!"),
        Severity::Note => (Style::Quiet, "·"),
    };
    let symbol = out.styled(style, symbol);
    let code = out.styled(Style::Strong, finding.code.name());
    let name = finding.file.strip_prefix(dir).unwrap_or(&finding.file).display().to_string();
    let name = if name.is_empty() { title(dir) } else { name };
    let mut pieces = vec![name];
    if finding.offset > 0 || finding.len > 0 {
        pieces.push(format!("offset {:#08x}", finding.offset));
    }
    let mut what = format!("{code} {}", finding.code.title());
    if finding.len > 0 {
        what.push_str(&format!(", {} bytes", number::grouped(finding.len)));
    }
    pieces.push(what);
    pieces.extend(groups::describe_affected(&finding.groups));
    if let Some((first, last)) = finding.indexes {
        let noun = if first == last { "entry" } else { "entries" };
        let term =
            finding.term.map_or(String::new(), |t| format!(" (term {})", number::grouped(t)));
        pieces.push(format!("{noun} {}{term}", number::span(first, last)));
    }
    pieces.push(finding.detail.clone());
    out.pieces(&format!("  {symbol} "), "  ", &pieces)?;
    if let Some(proof) = proof(finding) {
        out.paragraph("      ", &format!("proof: {proof}"))?;
    }
    Ok(())
}

/// Describes the evidence that a finding is corruption rather than a torn write.
fn proof(finding: &Finding) -> Option<String> {
    let evidence = finding.evidence.filter(|_| finding.verdict == Some(Verdict::Corrupt))?;
    let text = match evidence {
        Evidence::LaterBatch { offset, durable } => format!(
            "the batch at {offset:#08x} records that sequence {} was synced",
            number::grouped(durable)
        ),
        other => other.to_string(),
    };
    Some(format!("{text} → corrupt, not torn"))
}

fn result(report: &VerifyReport, out: &mut Out) -> io::Result<()> {
    let outcome = report.outcome();
    let style = match outcome {
        Outcome::Clean => Style::Good,
        Outcome::Heals => Style::Warn,
        _ => Style::Bad,
    };
    let word = out.styled(style, outcome.name());
    let errors = report.count(Severity::Error) as u64;
    let warnings = report.count(Severity::Warning) as u64;
    let coverage = match report.quick {
        true => "quick check: only what an open reads",
        false if !report.troubles.is_empty() => "not all bytes could be read",
        false if report.cached => "via page cache",
        false => "all bytes read",
    };
    let (errors, warnings) = (number::count(errors, "error"), number::count(warnings, "warning"));
    let (size, seconds) = (number::size(report.bytes), report.took.as_secs_f64());
    let pieces =
        [format!("{word}  {errors}, {warnings}"), format!("{size} in {seconds:.2} s ({coverage})")];
    out.pieces("RESULT  ", "   ", &pieces)
}

/// Prints advice and suggests the next commands.
fn advice(report: &VerifyReport, dir: &Path, out: &mut Out) -> io::Result<()> {
    let acknowledged = report.acknowledged().next();
    if let Some((finding, (first, last))) = acknowledged.and_then(|f| Some((f, f.indexes?))) {
        let (noun, is, was) =
            if first == last { ("entry", "is", "it was") } else { ("entries", "are", "they were") };
        let of = groups::describe_affected(&finding.groups)
            .map_or(String::new(), |group| format!(" of {group}"));
        let what = format!("{noun} {}{of} {is}", number::span(first, last));
        let commit = number::grouped(report.commit_of(finding));
        let message = format!("{what} at or below commit index {commit}: {was} acknowledged.");
        out.pieces("  ", " ", &[message, "Do not truncate here.".to_owned()])?;
    }
    if let Some(lost) = report.summary.maybe_lost {
        out.line(&format!(
            "  maybe lost: entries from {} on; only the other replicas can confirm",
            number::grouped(lost)
        ))?;
    }
    if report.data_loss() == Some(DataLoss::SyncedData) {
        out.line("  Synced data was lost: do not let this node vote until it has caught up.")?;
    }
    if report.vote_maybe_lost() {
        out.line(VOTE_WARNING)?;
    } else if next::may_heal(report) && next::repair(dir).is_some() {
        out.line("  If the node repairs from peers, as hardlog-kv does, start it. Otherwise:")?;
    }
    let worst = report
        .findings
        .iter()
        .max_by_key(|f| (f.severity, f.code == Code::W107, std::cmp::Reverse(f.code)));
    if let Some(finding) = worst.filter(|f| f.severity > Severity::Note) {
        let mut commands = next::about(finding, dir);
        if let Some(first) = commands.first_mut().filter(|first| first.contains(" repair ")) {
            *first = next::repair_with_note(dir);
        }
        out.next(&commands)?;
    } else if report.outcome() == Outcome::Unreadable && next::repair(dir).is_some() {
        out.next(&[next::repair_with_note(dir)])?;
    }
    Ok(())
}
