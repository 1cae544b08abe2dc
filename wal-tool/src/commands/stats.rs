//! `stats`: counts a log's entries and bytes by term, kind and size.

use std::{io, path::PathBuf};

use hardlog::{
    inspect::VerifyReport,
    internal::{self, Count, Stats},
};
use serde::Serialize;
use serde_json::{Value, json};

use crate::{
    base::{
        exit::CommandResult,
        number,
        out::{Format, Out, note},
        table::{Align, Table, bar},
    },
    input::{
        log_path::log_dir,
        options::GroupSelector,
        source::{Source, pin_briefly},
    },
    report::{
        group_text, hard_state,
        json::{ModeFields, Rows},
        mode, next,
    },
};

/// Number of recent terms listed in text output. Older terms are summed in one row.
const LISTED_TERMS_MAX: usize = 12;

/// Count entries and bytes by term and kind, and estimate the space that a trim would free.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The log's directory, or a single segment file.
    #[arg(value_parser = log_dir())]
    pub(crate) dir: PathBuf,
    #[command(flatten)]
    pub(crate) selector: GroupSelector,
}

/// The JSON output.
#[derive(Serialize)]
struct Totals {
    schema: &'static str,
    exit: u8,
    dir: String,
    terms: Rows,
    older_terms: Value,
    kinds: Rows,
    sizes: Rows,
    dropped: u64,
    damage: u64,
    batch_bytes: u64,
    uncompressed_batch_bytes: u64,
    trims: Rows,
    #[serde(flatten)]
    mode: ModeFields,
}

pub(crate) fn run(args: &Args, out: &mut Out) -> CommandResult {
    let source = Source::open(&args.dir)?;
    pin_briefly(source.fs());
    out.spinner("reading");
    let counted = internal::stats(source.fs(), args.selector.key);
    out.clear_progress();
    let (stats, report) = counted?;
    for trouble in &report.troubles {
        note(&format!("the counts are incomplete: {trouble}"));
    }
    let code = report.outcome().code();
    if out.format == Format::Human {
        human(&stats, &report, out)?;
        if let Some(ratio) = describe_compression(&stats) {
            out.paragraph("  ", &ratio)?;
        } else if let Some(mode) = mode::describe(&report) {
            out.paragraph("  ", &format!("sizes count stored bytes: the log is {mode}"))?;
        }
        mode::print_unchecked(&report, out)?;
        if let Some(hint) = group_text::hint(&report, &args.dir) {
            out.line(&format!("  {hint}"))?;
        }
        return Ok(code);
    }
    let sizes = stats.sizes.iter().map(|(bits, count)| (below(*bits), count));
    let mut totals = Totals {
        schema: "wal-tool.stats/1",
        exit: code,
        dir: args.dir.display().to_string(),
        terms: rows("term", stats.terms.iter()),
        older_terms: json!({ "count": stats.older_terms.count, "bytes": stats.older_terms.bytes }),
        kinds: rows("kind", stats.kinds.iter()),
        sizes: rows("below", sizes),
        dropped: stats.dropped,
        damage: stats.damage,
        batch_bytes: stats.batch_bytes(),
        uncompressed_batch_bytes: stats.uncompressed_batch_bytes,
        trims: trims(&report).into_iter().collect(),
        mode: ModeFields::new(&report),
    };
    totals.terms.stream("wal-tool.stats.term/1", out)?;
    totals.kinds.stream("wal-tool.stats.kind/1", out)?;
    totals.sizes.stream("wal-tool.stats.size/1", out)?;
    totals.trims.stream("wal-tool.stats.trim/1", out)?;
    out.object(&totals)?;
    Ok(code)
}

/// Returns what packing has saved, if any batch is packed.
fn describe_compression(stats: &Stats) -> Option<String> {
    let stored = stats.batch_bytes();
    let uncompressed = stats.uncompressed_batch_bytes;
    let hundredths = uncompressed.saturating_mul(100).checked_div(stored)?;
    (stored < uncompressed).then(|| {
        format!(
            "compression ratio {}.{:02}: the batches take {}, and would take {} uncompressed",
            hundredths / 100,
            hundredths % 100,
            number::size(stored),
            number::size(uncompressed)
        )
    })
}

/// Returns a row for each value of the field `key`.
fn rows<'a, T: Serialize>(key: &str, all: impl Iterator<Item = (T, &'a Count)>) -> Rows {
    all.map(|(name, it)| json!({ key: name, "count": it.count, "bytes": it.bytes })).collect()
}

/// Returns the exclusive upper bound of a size histogram bucket, in bytes.
fn below(bits: u32) -> u64 {
    1_u64.checked_shl(bits).unwrap_or(u64::MAX)
}

/// The space that a trim would free.
#[derive(Serialize)]
struct Trim {
    up_to: &'static str,
    before: u64,
    segments: usize,
    bytes: u64,
}

fn trims(report: &VerifyReport) -> Vec<Trim> {
    let summary = &report.summary;
    let mark = summary.mark.map(|mark| ("the newest mark", mark.id.index.saturating_add(1)));
    let commit = hard_state::commit(summary);
    let commit = (commit > 0).then(|| ("the commit index", commit.saturating_add(1)));
    let trim = |(up_to, before)| {
        let (segments, bytes) = report.freed_by_trim(before);
        Trim { up_to, before, segments, bytes }
    };
    mark.into_iter().chain(commit).map(trim).collect()
}

fn human(stats: &Stats, report: &VerifyReport, out: &mut Out) -> io::Result<()> {
    use Align::{Left, Right};
    let columns = |name| [(name, Left), ("count", Right), ("bytes", Right)];
    let cells = |name: String, count: &Count| {
        vec![name, count.count.to_string(), number::size(count.bytes)]
    };
    let mut kinds = Table::new(&columns("kind"));
    for (kind, count) in &stats.kinds {
        kinds.row(cells((*kind).to_owned(), count));
    }
    kinds.print(out)?;
    out.line("")?;
    let mut terms = Table::new(&columns("term"));
    let hidden = stats.terms.len().saturating_sub(LISTED_TERMS_MAX);
    let older = stats.terms.values().take(hidden).fold(stats.older_terms, |mut sum, count| {
        sum.count += count.count;
        sum.bytes += count.bytes;
        sum
    });
    if older.count > 0 {
        terms.row(cells("older".to_owned(), &older));
    }
    for (term, count) in stats.terms.iter().skip(hidden) {
        terms.row(cells(term.to_string(), count));
    }
    terms.print(out)?;
    out.line("")?;
    let largest_count = stats.sizes.values().map(|count| count.count).max().unwrap_or(0);
    let mut sizes = Table::new(&[("entries below", Right), ("count", Right), ("", Left)]);
    for (bits, count) in &stats.sizes {
        let bar = bar(count.count, largest_count, 40);
        sizes.row(vec![number::size(below(*bits)), count.count.to_string(), bar]);
    }
    sizes.print(out)?;
    out.line("")?;
    let dropped = number::count_of(stats.dropped, "entry", "entries");
    out.line(&format!("  {dropped} discarded by truncations and resets"))?;
    if stats.damage > 0 {
        out.line(&format!(
            "  {} found; run {}",
            number::count(stats.damage, "damaged region"),
            next::verify(&report.path)
        ))?;
    }
    for Trim { up_to, segments, bytes, before } in trims(report) {
        out.line(&format!(
            "  a trim up to {up_to} ({}) would free {} in {}",
            before - 1,
            number::size(bytes),
            number::count(segments as u64, "segment")
        ))?;
    }
    Ok(())
}
