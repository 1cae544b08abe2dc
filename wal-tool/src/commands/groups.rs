//! `groups`: lists the groups in a multi-group directory. It verifies the whole directory, because
//! an intact index file hides damage in its segment. The verification also works while a process is
//! writing to the directory.

use std::{
    io,
    path::{Path, PathBuf},
};

use hardlog::{
    MasterKey,
    inspect::{Condition, GroupSummary, VerifyOptions, VerifyReport},
};
use serde::Serialize;

use crate::{
    base::{
        exit::CommandResult,
        number,
        out::Out,
        table::{Align, Table},
    },
    input::{keys, log_path::log_dir, source::Source},
    report::{
        group_text,
        json::{self, ModeFields, Rows},
        mode, next,
    },
};

/// List the groups in a multi-group directory.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The directory; a process may have it open.
    #[arg(value_parser = log_dir())]
    pub(crate) dir: PathBuf,
    /// List only damaged groups.
    #[arg(long)]
    pub(crate) damaged: bool,
    /// Read only what an open reads. A group in which that finds no damage is shown as unchecked.
    #[arg(long, conflicts_with = "damaged")]
    pub(crate) quick: bool,
}

/// The JSON output.
#[derive(Serialize)]
struct Listing {
    schema: &'static str,
    exit: u8,
    verdict: String,
    dir: String,
    groups: Rows,
    #[serde(flatten)]
    mode: ModeFields,
}

pub(crate) fn run(args: &Args, keys: &[MasterKey], out: &mut Out) -> CommandResult {
    let source = Source::open(&args.dir)?;
    let options = VerifyOptions::new().quick(args.quick);
    let report = keys::verify(source.fs(), options, keys, &mut |at| out.progress(at))?;
    out.clear_progress();
    let code = report.outcome().code();
    let is_listed = |group: &&GroupSummary| !args.damaged || group.condition != Condition::Whole;
    let rows: Vec<&GroupSummary> = report.groups.iter().filter(is_listed).collect();
    if out.human() {
        human(&report, &rows, &args.dir, out)?;
        return Ok(code);
    }
    let mut groups: Rows = rows.into_iter().map(json::group).collect();
    groups.stream("wal-tool.group/1", out)?;
    out.object(&Listing {
        schema: "wal-tool.groups/1",
        exit: code,
        verdict: json::verdict_of(&report),
        dir: args.dir.display().to_string(),
        groups,
        mode: ModeFields::new(&report),
    })?;
    Ok(code)
}

fn human(
    report: &VerifyReport,
    rows: &[&GroupSummary],
    dir: &Path,
    out: &mut Out,
) -> io::Result<()> {
    use Align::{Left, Right};
    mode::print_cached(report, out)?;
    if report.groups.is_empty() {
        out.line(&format!("{} contains a single log and no groups", dir.display()))?;
        mode::print_unchecked(report, out)?;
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
        group.key.is_none() && group.condition == Condition::Whole && group_text::is_unused(report)
    };
    for group in rows.iter().filter(|group| !is_hidden(group)) {
        let log = &group.log;
        table.row(vec![
            group_text::name(group.key),
            group.number.to_string(),
            match log.window {
                Some((first, next)) if first < next => number::span(first, next - 1),
                Some((_, next)) => format!("empty, next {}", next),
                None => "?".to_owned(),
            },
            log.last.map_or("-".to_owned(), |last| last.term.to_string()),
            number::size(group.bytes),
            group.oldest.map_or("-".to_owned(), |id| id.to_string()),
            group_text::health(group).to_owned(),
        ]);
    }
    table.print(out)?;
    out.line(&group_text::counted(report))?;
    mode::print_unchecked(report, out)?;
    let mut commands = vec![next::verify(dir)];
    let bad = rows.iter().find(|group| group.condition != Condition::Whole).or(rows.last());
    if let Some(key) = bad.and_then(|group| group.key) {
        commands.push(format!("{} --group {key}", next::status(dir)));
    }
    out.next(&commands)
}
