//! `diff`: compares the entries and the snapshots of several replicas.

use std::{
    io,
    path::{Path, PathBuf},
};

use hardlog::{
    MasterKey,
    fs::Fs,
    internal::{self, Conflict, DiffReport, Difference, Doubt, Replica, SnapshotComparison},
};
use serde::Serialize;
use serde_json::{Value, json};

use crate::{
    base::{
        exit::{CommandResult, DAMAGED},
        number,
        out::{Format, Out, Style},
        table::{Align, Table},
    },
    input::{
        log_path::log_dir,
        options::GroupSelector,
        source::{Source, pin_briefly, title},
    },
    report::{
        group_text,
        json::{self, Rows},
        next,
    },
};

/// Compare the logs of replicas and check Raft's Log Matching property.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The directories of two to sixteen replicas.
    #[arg(required = true, num_args = 2..=internal::REPLICAS_MAX, value_name = "DIR")]
    #[arg(value_parser = log_dir())]
    pub(crate) dirs: Vec<PathBuf>,
    #[command(flatten)]
    pub(crate) selector: GroupSelector,
}

/// The JSON output.
#[derive(Serialize)]
struct Comparison {
    schema: &'static str,
    exit: u8,
    verdict: &'static str,
    common: Option<(u64, u64)>,
    compared: u64,
    encoded_differently: u64,
    snapshots: Vec<Value>,
    doubts: Vec<String>,
    replicas: Rows,
    differences: Rows,
    findings: Rows,
}

pub(crate) fn run(args: &Args, keys: &[MasterKey], out: &mut Out) -> CommandResult {
    let sources = args.dirs.iter().map(|dir| Source::open(dir)).collect::<Result<Vec<_>, _>>()?;
    let all: Vec<&dyn Fs> = sources.iter().map(Source::fs).collect();
    all.iter().copied().for_each(pin_briefly);
    out.spinner("comparing");
    let compared = internal::diff(&all, args.selector.key, keys);
    out.clear_progress();
    let report = compared?;
    let code = report.outcome().code();
    if out.format == Format::Human {
        human(&report, args, out)?;
        let hints = report.replicas.iter().zip(&args.dirs);
        if let Some(hint) = hints.filter_map(|(r, dir)| group_text::hint(&r.report, dir)).next() {
            out.line(&format!("  {hint}"))?;
        }
        return Ok(code);
    }
    let differences = report.differences.iter().map(|d| difference(d, &args.dirs));
    let mut comparison = Comparison {
        schema: "wal-tool.diff/1",
        exit: code,
        verdict: verdict(&report).1,
        common: report.common,
        compared: report.compared,
        encoded_differently: report.encoded_differently,
        snapshots: report.snapshots.iter().map(|it| snapshot(it, &args.dirs)).collect(),
        doubts: report.doubts.iter().map(|it| doubt(*it, &args.dirs)).collect(),
        replicas: replicas(&report, &args.dirs),
        differences: differences.collect(),
        findings: findings(&report, &args.dirs),
    };
    comparison.replicas.stream("wal-tool.diff.replica/1", out)?;
    comparison.differences.stream("wal-tool.diff.difference/1", out)?;
    comparison.findings.stream("wal-tool.finding/1", out)?;
    out.object(&comparison)?;
    Ok(code)
}

fn verdict(report: &DiffReport) -> (Style, &'static str) {
    match (report.is_consistent(), report.doubts.is_empty()) {
        (false, _) => (Style::Bad, "inconsistent"),
        (true, false) => (Style::Warn, "inconclusive"),
        (true, true) => (Style::Good, "consistent"),
    }
}

fn snapshot(snapshot: &SnapshotComparison, dirs: &[PathBuf]) -> Value {
    let paths =
        |set: &Vec<usize>| Vec::from_iter(set.iter().map(|at| dirs[*at].display().to_string()));
    let equal: Vec<_> = snapshot.equal.iter().map(paths).collect();
    json!({ "index": snapshot.index, "equal": equal, "corrupt": paths(&snapshot.corrupt) })
}

fn doubt(doubt: Doubt, dirs: &[PathBuf]) -> String {
    let pair = |a: usize, b: usize| names(&[a, b], dirs, " and ");
    match doubt {
        Doubt::Unrelated(a, b) => format!(
            "{} were not compared: they share no entry, term or snapshot; compare their state \
             machines",
            pair(a, b)
        ),
        Doubt::Tails(a, b) => format!(
            "{} end with different entries; compare again once a leader has written to both",
            pair(a, b)
        ),
        Doubt::Snapshots(index) => format!(
            "the snapshots of entry {index} hold different states, unless the application can \
             encode one state in several ways; compare the state machines"
        ),
        Doubt::Encodings => "entries with the same id hold different commands, unless the \
                             application can encode one command in several ways; compare the \
                             state machines"
            .to_owned(),
        Doubt::Groups => {
            "only the default logs were compared; pass --group KEY for each group".to_owned()
        }
    }
}

fn replicas(report: &DiffReport, dirs: &[PathBuf]) -> Rows {
    let row = |(replica, dir): (&Replica, &PathBuf)| {
        let hs = replica.report.summary.hard_state;
        json!({
            "dir": dir.display().to_string(),
            "log": replica.report.summary.log_id.map(|id| id.to_string()),
            "verdict": json::verdict_of(&replica.report),
            "indexes": replica.span,
            "term": hs.term,
            "vote": hs.vote,
            "commit": replica.commit,
            "behind": lag(replica, report),
            "missing": replica.missing,
        })
    };
    report.replicas.iter().zip(dirs).map(row).collect()
}

fn difference(difference: &Difference, dirs: &[PathBuf]) -> Value {
    let (a, b) = difference.replicas;
    let (left, right) = difference.ids;
    let breaks = difference.breaks.map(|broken| {
        let (what, index) = match broken {
            Conflict::Bytes(index) => ("log matching: other bytes", index),
            Conflict::Behind(index) => ("log matching: equal behind a difference", index),
            Conflict::Committed(index) => ("state machine safety", index),
        };
        json!({ "what": what, "index": index, "says": broken.to_string() })
    });
    json!({
        "dirs": [dirs[a].display().to_string(), dirs[b].display().to_string()],
        "index": difference.index,
        "last": difference.last,
        "terms": [left.term, right.term],
        "committed": difference.committed,
        "breaks": breaks,
    })
}

fn findings(report: &DiffReport, dirs: &[PathBuf]) -> Rows {
    let rows = report.findings.iter().zip(&report.differences);
    rows.map(|(finding, difference)| json::Finding::new(finding, &dirs[difference.replicas.1]))
        .collect()
}

/// Returns the number of entries by which a replica trails the most advanced one.
fn lag(replica: &Replica, report: &DiffReport) -> u64 {
    let next = |replica: &Replica| replica.report.summary.window.map_or(0, |(_, next)| next);
    let longest = report.replicas.iter().map(next).max().unwrap_or(0);
    longest.saturating_sub(next(replica))
}

fn human(report: &DiffReport, args: &Args, out: &mut Out) -> io::Result<()> {
    let dirs = &args.dirs;
    use Align::{Left, Right};
    let mut table = Table::new(&[
        ("replica", Left),
        ("log", Left),
        ("term", Right),
        ("vote", Right),
        ("commit", Right),
        ("lag", Right),
        ("", Left),
    ]);
    for (replica, dir) in report.replicas.iter().zip(dirs) {
        let hs = replica.report.summary.hard_state;
        let outcome = replica.outcome();
        table.row(vec![
            name_among(dirs, dir),
            replica.span.map_or("empty".to_owned(), |(first, last)| number::span(first, last)),
            hs.term.to_string(),
            hs.vote.map_or("none".to_owned(), |vote| format!("n{vote}")),
            replica.commit.to_string(),
            lag(replica, report).to_string(),
            if outcome.code() == 0 { String::new() } else { outcome.name().to_lowercase() },
        ]);
    }
    table.print(out)?;
    let common = report.common.map_or("none".to_owned(), |(first, last)| number::span(first, last));
    out.line(&format!("  identical in all replicas: {common}"))?;
    if report.encoded_differently > 0 {
        let count = number::count_of(report.encoded_differently, "entry", "entries");
        out.line(&format!(
            "  the same id but other bytes, as openraft's nodes may encode them: {count}"
        ))?;
    }
    for snapshot in &report.snapshots {
        print_snapshots(snapshot, dirs, out)?;
    }
    for difference in &report.differences {
        print_difference(difference, dirs, out)?;
    }
    for (replica, dir) in report.replicas.iter().zip(dirs).filter(|(r, _)| r.missing > 0) {
        let missing = number::count_of(replica.missing, "entry", "entries");
        out.line(&format!(
            "  ? {missing} of {} could not be read or compared",
            name_among(dirs, dir)
        ))?;
    }
    for it in &report.doubts {
        out.paragraph("  ", &format!("? {}", doubt(*it, dirs)))?;
    }
    let (style, word) = verdict(report);
    let word = out.styled(style, &word.to_uppercase());
    let compared = number::count_of(report.compared, "index", "indexes");
    let violates_matching = |broken| matches!(broken, Conflict::Bytes(_) | Conflict::Behind(_));
    let breaks = report.differences.iter().filter_map(|difference| difference.breaks);
    let has_terms = |it: &Replica| it.report.summary.last.is_some_and(|id| id.term > 0);
    let matching = if breaks.into_iter().any(violates_matching) {
        "; Log Matching does not hold"
    } else if report.doubts.is_empty() && report.replicas.iter().all(has_terms) {
        "; Log Matching holds"
    } else {
        ""
    };
    out.line(&format!("RESULT  {word}  {compared} compared{matching}"))?;
    next(report, args, out)
}

fn print_snapshots(
    snapshot: &SnapshotComparison,
    dirs: &[PathBuf],
    out: &mut Out,
) -> io::Result<()> {
    let sets: Vec<_> = snapshot.equal.iter().map(|set| names(set, dirs, ", ")).collect();
    let mut result = match &snapshot.equal[..] {
        [] => "not compared".to_owned(),
        [set] if set.len() == 1 => format!("not compared, only {} has one", sets[0]),
        [_] => format!("identical in {}", sets[0]),
        _ => format!("payloads differ: {}", sets.join(" ≠ ")),
    };
    if !snapshot.corrupt.is_empty() {
        result = format!("{result}; corrupt in {}", names(&snapshot.corrupt, dirs, ", "));
    }
    out.line(&format!("  snapshots of entry {}: {result}", snapshot.index))
}

fn print_difference(difference: &Difference, dirs: &[PathBuf], out: &mut Out) -> io::Result<()> {
    let (a, b) = difference.replicas;
    let (left, right) = difference.ids;
    let (style, sign) = match difference.breaks {
        Some(_) => (Style::Bad, "✘"),
        None => (Style::Quiet, "·"),
    };
    let code = if difference.committed { "W601" } else { "W602" };
    let (sign, code) = (out.styled(style, sign), out.styled(Style::Strong, code));
    let (a, b) = (name_among(dirs, &dirs[a]), name_among(dirs, &dirs[b]));
    let span = number::span(difference.index, difference.last);
    let noun = if difference.index == difference.last { "entry" } else { "entries" };
    out.line(&format!("  {sign} {code} {noun} {span} of {a} and {b} differ"))?;
    let (left, right) = (left.term.to_string(), right.term.to_string());
    let index = difference.index;
    out.line(&format!("      entry {index} has term {left} in {a} and term {right} in {b}"))?;
    out.paragraph("      ", &difference.meaning)
}

fn next(report: &DiffReport, args: &Args, out: &mut Out) -> io::Result<()> {
    let dirs = &args.dirs;
    let broken = report.differences.iter().find(|difference| difference.breaks.is_some());
    if let Some(difference) = broken {
        let code = if difference.committed { "W601" } else { "W602" };
        let get = next::command("get", &dirs[difference.replicas.1], args.selector);
        return out.next(&[next::explain(code), format!("{get} {}", difference.index)]);
    }
    if report.outcome().code() >= DAMAGED {
        let bad = report.replicas.iter().zip(dirs);
        let bad = bad.filter(|(replica, _)| replica.outcome().code() >= DAMAGED);
        let dirs: Vec<&Path> = bad.map(|(_, dir)| dir.as_path()).collect();
        if let Some(dir) = dirs.first() {
            return out.line(&format!("  next: {}", next::verify(dir)));
        }
    }
    Ok(())
}

fn names(replicas: &[usize], dirs: &[PathBuf], separator: &str) -> String {
    Vec::from_iter(replicas.iter().map(|at| name_among(dirs, &dirs[*at]))).join(separator)
}

/// Returns the name of `dir`, or its path if names repeat, as they do among backups.
fn name_among(dirs: &[PathBuf], dir: &Path) -> String {
    let is_unique = dirs.iter().filter(|other| title(other) == title(dir)).count() == 1;
    if is_unique { title(dir) } else { dir.display().to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_with_one_name_are_shown_by_their_paths() {
        let dirs = ["n1/log", "n2/log", "nodes/n3"].map(PathBuf::from);
        assert_eq!(dirs.each_ref().map(|dir| name_among(&dirs, dir)), ["n1/log", "n2/log", "n3"]);
    }
}
