//! `ls`: lists segments or snapshot files.

use std::{io, path::PathBuf};

use hardlog::{
    MasterKey,
    inspect::{Role, SegmentReport, SnapshotReport, VerifyOptions, VerifyReport},
};
use serde::Serialize;
use serde_json::Value;

use crate::{
    base::{
        exit::{self, CommandResult},
        number,
        out::Out,
        table::{Align, Table},
    },
    input::{keys, log_path::log_dir, options::GroupSelector, source::Source},
    report::{
        advice, findings, group_text,
        json::{self, ModeFields, Rows},
        mode, next,
    },
};

/// A sealed segment that was filled has less unused space than its length divided by this number.
const UNUSED_DIVISOR: u64 = 4;
/// Describes a snapshot in a directory without a readable segment.
const WITHOUT_SEGMENTS: &str = "not checked; snapshot export can read it";

/// List segments or snapshots.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The log's directory, or a single segment file.
    #[arg(value_parser = log_dir())]
    pub(crate) dir: PathBuf,
    /// List snapshots instead of segments.
    #[arg(long)]
    pub(crate) snapshots: bool,
    /// Do not read sealed segments or snapshot payloads. This omits the terms and the batch and
    /// entry counts, and misses damage there.
    #[arg(long)]
    pub(crate) quick: bool,
    #[command(flatten)]
    pub(crate) selector: GroupSelector,
}

/// The JSON output.
#[derive(Serialize)]
struct Listing<'a> {
    schema: &'static str,
    exit: u8,
    verdict: String,
    dir: String,
    quick: bool,
    first: Option<u64>,
    next: Option<u64>,
    rows: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    segments: Option<&'a [Value]>,
    #[serde(skip_serializing_if = "Option::is_none")]
    snapshots: Option<&'a [Value]>,
    #[serde(flatten)]
    mode: ModeFields,
}

pub(crate) fn run(args: &Args, keys: &[MasterKey], out: &mut Out) -> CommandResult {
    let source = Source::open(&args.dir)?;
    let options = VerifyOptions::new().quick(args.quick || args.snapshots).group(args.selector.key);
    let options = options.whole_snapshots(!args.quick);
    let report = keys::verify(source.fs(), options, keys, &mut |at| out.progress(at))?;
    out.clear_progress();
    let code = report.outcome().code();
    if !out.human() {
        print_json(&report, args, out)?;
        return Ok(code);
    }
    if args.snapshots {
        snapshots(&report, args, out)?;
    } else {
        segments(&report, args, out)?;
    }
    mode::print_unchecked(&report, out)?;
    next_command(&report, args, out)?;
    Ok(code)
}

fn print_json(report: &VerifyReport, args: &Args, out: &mut Out) -> io::Result<()> {
    let (schema, mut rows): (_, Rows) = if args.snapshots {
        ("wal-tool.snapshot/1", listed(report, args).map(json::Snapshot::new).collect())
    } else {
        let segments = report.segments.iter().map(|it| json::Segment::new(it, report));
        ("wal-tool.segment/1", segments.collect())
    };
    rows.stream(schema, out)?;
    let (count, list) = match &rows {
        Rows::List(list) => (list.len(), Some(&list[..])),
        Rows::Count(count) => (*count, None),
    };
    out.object(&Listing {
        schema: "wal-tool.ls/1",
        exit: report.outcome().code(),
        verdict: json::verdict_of(report),
        dir: args.dir.display().to_string(),
        quick: args.quick,
        first: report.summary.window.map(|(first, _)| first),
        next: report.summary.window.map(|(_, next)| next),
        rows: count,
        segments: list.filter(|_| !args.snapshots),
        snapshots: list.filter(|_| args.snapshots),
        mode: ModeFields::new(report),
    })
}

/// Returns the snapshots of the selected group, or all snapshots if no group is selected.
fn listed<'a>(report: &'a VerifyReport, args: &Args) -> impl Iterator<Item = &'a SnapshotReport> {
    let key = args.selector.key;
    report.snapshots.iter().filter(move |snapshot| key.is_none() || snapshot.group == key)
}

fn segments(report: &VerifyReport, args: &Args, out: &mut Out) -> io::Result<()> {
    use Align::{Left, Right};
    let all_groups = !report.groups.is_empty() && args.selector.key.is_none();
    let mut columns = vec![("segment", Right), ("", Left)];
    // Index and term ranges are meaningless across groups, so show a group count instead.
    columns.extend(if all_groups {
        vec![("groups", Right)]
    } else {
        vec![("entries", Left), ("terms", Left)]
    });
    columns.extend([("batches", Right), ("count", Right), ("bytes", Right), ("live", Right)]);
    let mut table = Table::new(&columns);
    for segment in &report.segments {
        table.row(row(segment, all_groups));
    }
    table.print(out)?;
    let live: u64 = report.segments.iter().map(|segment| live_count(segment, all_groups)).sum();
    let live = if all_groups || report.summary.window.is_some() {
        number::count_of(live, "live entry", "live entries")
    } else {
        // Live entries can be counted only if the log's index range is known.
        "an unknown number of live entries".to_owned()
    };
    out.line(&format!(
        "{}, {}, {}; {}{}",
        number::count(report.segments.len() as u64, "segment"),
        number::size(report.segments.iter().map(|segment| segment.len).sum()),
        live,
        advice::verdict(report).to_lowercase(),
        if args.quick { " (quick check)" } else { "" },
    ))
}

/// Returns the number of live entries in a segment, over all groups if `all_groups` is set.
fn live_count(segment: &SegmentReport, all_groups: bool) -> u64 {
    if all_groups {
        segment.needed.1
    } else {
        segment.live.map_or(0, |(first, last)| last - first + 1)
    }
}

/// Suggests further commands if the log is damaged or unreadable.
fn next_command(report: &VerifyReport, args: &Args, out: &mut Out) -> io::Result<()> {
    if report.outcome().code() < exit::DAMAGED {
        return Ok(());
    }
    let commands = [next::verify(&args.dir), next::repair_with_note(&args.dir)];
    out.next(&commands)
}

fn row(segment: &SegmentReport, all_groups: bool) -> Vec<String> {
    let contents = segment.contents;
    let unknown = || "?".to_owned();
    let number = |value: Option<u64>| value.map_or_else(unknown, |it| it.to_string());
    let live = live_count(segment, all_groups);
    let live_percent = contents.map_or_else(unknown, |contents| match contents.entries {
        0 => "-".to_owned(),
        all => {
            // Cap at 100%, because `live` includes rewritten entries and `all` does not.
            let percent = (u128::from(live) * 100 / u128::from(all)).min(100);
            format!("{} %", discount_unused(percent, segment.role, segment.end, segment.len))
        }
    });
    let mut cells = vec![segment.id.to_string(), segment.role.name().to_owned()];
    if all_groups {
        cells.push(segment.needed.0.to_string());
    } else {
        cells.push(findings::describe_entries(segment));
        cells.push(contents.map_or_else(unknown, |c| {
            c.terms.map_or("-".to_owned(), |(first, last)| number::span(first, last))
        }));
    }
    cells.push(number(contents.map(|c| c.batches)));
    cells.push(number(contents.map(|c| c.entries)));
    cells.extend([number::size(segment.len), live_percent]);
    cells
}

/// Scales the percentage of live entries to the whole file if a segment was sealed early, with its
/// data ending at `end`, and still has the length `len`.
fn discount_unused(percent: u128, role: Role, end: u64, len: u64) -> u128 {
    if role == Role::Sealed && len.saturating_sub(end) > len / UNUSED_DIVISOR {
        percent * u128::from(end) / u128::from(len)
    } else {
        percent
    }
}

fn snapshots(report: &VerifyReport, args: &Args, out: &mut Out) -> io::Result<()> {
    use Align::{Left, Right};
    let all_groups = !report.groups.is_empty();
    let mut columns = if all_groups { vec![("group", Right)] } else { Vec::new() };
    columns.extend([("entry", Right), ("term", Right), ("file", Right), ("payload", Right)]);
    columns.push(("", Left));
    let mut table = Table::new(&columns);
    // Without the log's id, every snapshot fails its check, although it may be all that is left.
    let is_checked = report.summary.log_id.is_some();
    for snapshot in listed(report, args) {
        let mut cells =
            if all_groups { vec![group_text::name(snapshot.group)] } else { Vec::new() };
        cells.extend([
            snapshot.id.index.to_string(),
            snapshot.id.term.to_string(),
            number::size(snapshot.file_len),
            snapshot.len.map_or("?".to_owned(), number::size),
            if is_checked { about(snapshot) } else { WITHOUT_SEGMENTS }.to_owned(),
        ]);
        table.row(cells);
    }
    table.print(out)?;
    let count = number::count(listed(report, args).count() as u64, "snapshot");
    out.line(&format!("{count}{}", if args.quick { " (payloads not checked)" } else { "" }))
}

/// Describes a snapshot's condition and whether the log depends on it.
fn about(snapshot: &SnapshotReport) -> &'static str {
    match (snapshot.sound, snapshot.marked) {
        (true, true) => "current",
        (true, false) => "not marked",
        (false, true) => "DAMAGED, required by the log",
        (false, false) => "damaged, not required",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unused_space_of_a_sealed_segment_is_not_live() {
        const MIB: u64 = 1 << 20;
        assert_eq!(discount_unused(100, Role::Sealed, 100_000, 64 * MIB), 0);
        assert_eq!(discount_unused(50, Role::Sealed, 32 * MIB, 64 * MIB), 25);
        assert_eq!(discount_unused(100, Role::Sealed, 63 * MIB, 64 * MIB), 100);
        assert_eq!(discount_unused(100, Role::Active, 100_000, 64 * MIB), 100);
        assert_eq!(discount_unused(100, Role::Sealed, MIB, 0), 100, "a truncated file");
    }
}
