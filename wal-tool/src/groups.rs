//! `groups`: lists the groups in a multi-group directory. It verifies the whole directory, because
//! an intact index file hides damage in its segment. The verification also works while a process is
//! writing to the directory.
//!
//! This module also formats group names and hints for the other commands. The *default log* is the
//! one that every directory has (group number 0); it has no key.

use std::{
    io,
    path::{Path, PathBuf},
};

use hardlog::{
    MasterKey,
    inspect::{Condition, GroupSummary, VerifyOptions, VerifyReport},
};
use serde_json::{Value, json};

use crate::{
    args::Format,
    exit::{self, CommandResult},
    json, keys, next, number,
    out::Out,
    source::Source,
    table::{Align, Table},
};

/// Maximum number of groups named in one line.
const LISTED_MAX: usize = 6;

/// Arguments of `groups`.
#[derive(Debug, clap::Args)]
#[command(after_long_help = exit::CODES)]
pub(crate) struct Args {
    /// The directory; a process may have it open.
    #[arg(value_parser = crate::backup::log_dir())]
    pub(crate) dir: PathBuf,
    /// List only damaged groups.
    #[arg(long)]
    pub(crate) damaged: bool,
    /// Read only what an open reads. A group in which that finds no damage is shown as unchecked.
    #[arg(long, conflicts_with = "damaged")]
    pub(crate) quick: bool,
}

pub(crate) fn run(args: &Args, keys: &[MasterKey], out: &mut Out) -> CommandResult {
    let source = Source::open(&args.dir)?;
    let options = VerifyOptions::new().quick(args.quick);
    let report = keys::verify(source.fs(), options, keys, &mut |at| out.progress(at))?;
    out.clear_progress();
    let code = report.outcome().code();
    let is_listed = |group: &&GroupSummary| !args.damaged || group.condition != Condition::Whole;
    let rows: Vec<&GroupSummary> = report.groups.iter().filter(is_listed).collect();
    let mut object = json!({
        "schema": "wal-tool.groups/1",
        "exit": code,
        "verdict": report.outcome().name().to_lowercase(),
        "dir": args.dir.display().to_string(),
        "groups": rows.len(),
    });
    keys::add_mode(&mut object, &report);
    match out.format {
        Format::Human => human(&report, &rows, &args.dir, out)?,
        Format::Json => {
            object["groups"] = rows.iter().map(|group| json::group(group)).collect::<Value>();
            out.object(&object)?;
        }
        Format::Ndjson => {
            for group in rows {
                out.object(&json::tagged("wal-tool.group/1", json::group(group)))?;
            }
            out.object(&object)?;
        }
    }
    Ok(code)
}

fn human(
    report: &VerifyReport,
    rows: &[&GroupSummary],
    dir: &Path,
    out: &mut Out,
) -> io::Result<()> {
    use Align::{Left, Right};
    crate::verify::print_cached(report, out)?;
    if report.groups.is_empty() {
        out.line(&format!("{} contains a single log and no groups", dir.display()))?;
        keys::print_unchecked(report, out)?;
        return out.next(&[next::status(dir)]);
    }
    let mut table = Table::new(&[
        ("group", Right),
        ("number", Right),
        ("log", Left),
        ("term", Right),
        ("bytes", Right),
        ("oldest file", Right),
        ("", Left),
    ]);
    // Hide the default log if it is undamaged and the application does not use it.
    let is_hidden = |group: &GroupSummary| {
        group.key.is_none() && group.condition == Condition::Whole && is_unused(report)
    };
    for group in rows.iter().filter(|group| !is_hidden(group)) {
        let log = &group.log;
        table.row(vec![
            name(group.key),
            group.number.to_string(),
            match log.window {
                Some((first, next)) if first < next => number::span(first, next - 1),
                Some((_, next)) => format!("empty, next {}", next),
                None => "?".to_owned(),
            },
            log.last.map_or("-".to_owned(), |last| last.term.to_string()),
            number::size(group.bytes),
            group.oldest.map_or("-".to_owned(), |id| id.to_string()),
            health(group).to_owned(),
        ]);
    }
    crate::ls::print(&table, out)?;
    out.line(&counted(report))?;
    keys::print_unchecked(report, out)?;
    let mut commands = vec![next::verify(dir)];
    let bad = rows.iter().find(|group| group.condition != Condition::Whole).or(rows.last());
    if let Some(key) = bad.and_then(|group| group.key) {
        commands.push(format!("{} --group {key}", next::status(dir)));
    }
    out.next(&commands)
}

/// Returns a group's display name: its key, or `default log`.
pub(crate) fn name(key: Option<u64>) -> String {
    key.map_or("default log".to_owned(), |key| key.to_string())
}

/// Returns whether no damage was found in a group, but some of its data may not have been read.
pub(crate) fn is_unchecked(group: &GroupSummary) -> bool {
    group.condition == Condition::Whole && !group.verified
}

/// Describes a group's health in text output.
fn health(group: &GroupSummary) -> &'static str {
    match group.condition {
        Condition::Whole if is_unchecked(group) => "unchecked",
        Condition::Whole => "healthy",
        Condition::Lacking => "faulty",
        Condition::Corrupt => "corrupt",
    }
}

/// Summarises the groups, for example `3 groups; 1 corrupt: 7`.
pub(crate) fn counted(report: &VerifyReport) -> String {
    let mut text = number::count(report.added().count() as u64, "group");
    if report.groups.iter().any(is_unchecked) {
        text.push_str(", not fully checked");
    }
    for word in ["faulty", "corrupt"] {
        let damaged = report.groups.iter().filter(|group| health(group) == word);
        let keys: Vec<Option<u64>> = damaged.map(|group| group.key).collect();
        if !keys.is_empty() {
            let count = keys.len();
            text.push_str(&format!("; {count} {word}: {}", names(&keys)));
        }
    }
    text
}

/// Joins the names of the first [`LISTED_MAX`] groups.
fn names(keys: &[Option<u64>]) -> String {
    let listed: Vec<String> = keys.iter().take(LISTED_MAX).map(|&key| name(key)).collect();
    let more = if keys.len() > LISTED_MAX { ", …" } else { "" };
    format!("{}{more}", listed.join(", "))
}

/// Names the groups that a finding affects. Returns `None` if they are unknown or the directory has
/// a single log.
pub(crate) fn describe_affected(keys: &[Option<u64>]) -> Option<String> {
    let named = names(keys);
    match keys {
        [] => None,
        [None] => Some(named),
        [_] => Some(format!("group {named}")),
        _ => Some(format!("{} groups: {named}", keys.len())),
    }
}

/// Returns whether the inspected log is the unused default log of a multi-group directory.
pub(crate) fn is_unused(report: &VerifyReport) -> bool {
    let log = &report.summary;
    let is_default_log =
        report.groups.first().is_some_and(|group0| group0.log.log_id == log.log_id);
    let is_empty = log.window.is_some_and(|(first, next)| first == next);
    is_default_log && is_empty && log.hard_state.term == 0 && log.mark.is_none() && log.slots == 0
}

/// Suggests `--group` if the default log is unused but some groups have entries.
pub(crate) fn hint(report: &VerifyReport, dir: &Path) -> Option<String> {
    let has_entries =
        |group: &&GroupSummary| group.log.window.is_some_and(|(first, next)| first < next);
    let count = report.added().filter(has_entries).count() as u64;
    (is_unused(report) && count > 0).then(|| {
        let (groups, have) =
            (number::count(count, "group"), if count == 1 { "has" } else { "have" });
        format!("{groups} {have} entries: --group KEY; {}", next::groups(dir))
    })
}
