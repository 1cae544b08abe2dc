//! The list of commands, the global options and shared value parsers. Each command's module
//! declares its own arguments.

use std::{ops::RangeInclusive, path::PathBuf};

use clap::{Args, Parser, Subcommand, ValueEnum};

use crate::{
    acknowledge, backup, bench_disk, bundle, corrupt, diff, dump, exit, explain, export, get,
    groups, hex, import, keys::KeyFiles, ls, meta, recover, repair, schema, snapshot, stats,
    status, trim, truncate, values, verify,
};

/// Inspect, verify, back up and repair a hardlog directory.
#[derive(Debug, Parser)]
#[command(name = "wal-tool", version, arg_required_else_help = true, max_term_width = 100)]
pub(crate) struct Arguments {
    /// Directory of the log; the same as `wal-tool status DIR`.
    #[arg(value_parser = crate::backup::log_dir())]
    pub(crate) dir: Option<PathBuf>,
    #[command(subcommand)]
    pub(crate) command: Option<Command>,
    #[command(flatten)]
    pub(crate) output: Output,
    #[command(flatten)]
    pub(crate) keys: KeyFiles,
}

/// How results are printed.
#[derive(Debug, Args)]
pub(crate) struct Output {
    /// Output format.
    #[arg(long, value_enum, default_value_t, global = true)]
    pub(crate) format: Format,
    /// The same as --format json.
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// When to use colour; `auto` honours NO_COLOR and CLICOLOR_FORCE, and otherwise colours only
    /// terminal output.
    #[arg(long, value_enum, default_value_t, global = true)]
    pub(crate) color: Colour,
}

/// Selects one log in a multi-group directory.
#[derive(Clone, Copy, Debug, Default, Args)]
pub(crate) struct GroupSelector {
    /// Use the log of the group with this key instead of the directory's default log.
    #[arg(long = "group", value_name = "KEY", value_parser = number)]
    pub(crate) key: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Human-readable text.
    #[default]
    Human,
    /// One JSON object.
    Json,
    /// One JSON object per line, followed by a summary object.
    Ndjson,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Colour {
    /// Only on a terminal.
    #[default]
    Auto,
    /// Always.
    Always,
    /// Never.
    Never,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Summarise a log: lock holder, contents and the result of a quick check.
    Status(status::Args),
    /// List the groups in a multi-group directory.
    Groups(groups::Args),
    /// List segments or snapshots.
    Ls(ls::Args),
    /// Show one entry with its location and checksums.
    Get(get::Args),
    /// List the keys and values of regions that hardlog-raft-engine has written.
    Values(values::Args),
    /// Show an annotated hex dump of a segment header or batch.
    Hex(hex::Args),
    /// Count entries and bytes by term and kind, and estimate the space that a trim would free.
    Stats(stats::Args),
    /// Compare the logs of replicas and check Raft's Log Matching property.
    Diff(diff::Args),
    /// Print entries, state changes and damage in the order in which they were written.
    Dump(dump::Args),
    /// Read the whole log and verify every checksum.
    Verify(verify::Args),
    /// List, show, verify, export and import snapshots.
    Snapshot(snapshot::Args),
    /// Export a log, or all groups, as newline-delimited JSON.
    Export(export::Args),
    /// Create a new log from an export.
    Import(import::Args),
    /// Copy a log, which may be open, and write a manifest of checksums.
    Backup(backup::BackupArgs),
    /// Create a diagnostic tar archive; --redact omits all stored data.
    Bundle(bundle::Args),
    /// Restore a backup into a new directory and verify it.
    Restore(backup::RestoreArgs),
    /// Plan the repair of a damaged log and report what would be lost. Writes only with --apply.
    Repair(repair::Args),
    /// Copy the entries before the first damaged one to a new directory, leaving the source
    /// unchanged.
    Recover(recover::Args),
    /// Put the only copy of a log back into service after a loss. UNSAFE in a cluster. Shows a plan;
    /// writes only with --apply.
    AcknowledgeLoss(acknowledge::Args),
    /// Drop the entries after an index. Shows a plan; writes only with --apply.
    Truncate(truncate::Args),
    /// Drop the entries before an index. Shows a plan; writes only with --apply.
    Trim(trim::Args),
    /// DAMAGE a log for a recovery drill. Requires a file named `.lab` in its directory.
    Corrupt(corrupt::Args),
    /// Measure write and fdatasync latency and assess the disk for Raft. Writes a test file.
    BenchDisk(bench_disk::Args),
    /// Explain the cause, risk and remedy of a finding code.
    Explain(explain::Args),
    /// Print completions for a shell.
    Completions(meta::CompletionsArgs),
    /// Print the manual page.
    #[command(after_long_help = exit::CODES)]
    Man,
    /// Print the JSON Schema of the machine-readable output.
    Schema(schema::Args),
}

/// Parses a number whose digits may be grouped by spaces or `_`.
pub(crate) fn number(text: &str) -> Result<u64, String> {
    let digits: String = text.chars().filter(|c| !c.is_whitespace() && *c != '_').collect();
    if let Some((before, after)) = digits.split_once(',') {
        let (joined, parts) = (digits.replace(',', ""), format!("{before} and {after}"));
        return Err(format!(
            "a comma is ambiguous: it could mean {joined}, or {parts}; give one index or range, \
             without commas"
        ));
    }
    if digits.is_empty() {
        return Err("expected a number".to_owned());
    }
    digits.parse::<u64>().map_err(|e| match e.kind() {
        std::num::IntErrorKind::PosOverflow => format!("{text:?} is larger than the maximum index"),
        _ => format!("{text:?} is not a number; digits may be grouped by spaces or _"),
    })
}

/// Parses `7`, `40..60`, `40-60`, `40..` or `..60`. Both ends are inclusive.
pub(crate) fn indexes(text: &str) -> Result<RangeInclusive<u64>, String> {
    let text = text.trim();
    if text.contains("...") || text.contains(':') {
        return Err("write a range as 40..60 (both ends are inclusive)".to_owned());
    }
    // Also accept a hyphen, or the en dash that some editors substitute for it.
    let dash = || text.split_once(['-', '\u{2013}']).filter(|(low, _)| !low.is_empty());
    let Some((low, high)) = text.split_once("..").or_else(dash) else {
        return number(text).map(|index| index..=index);
    };
    let low = if low.is_empty() { 0 } else { number(low)? };
    let high = high.strip_prefix('=').unwrap_or(high);
    let high = if high.is_empty() { u64::MAX } else { number(high)? };
    if low > high {
        return Err(format!("the range starts at {low}, which is after its end {high}"));
    }
    Ok(low..=high)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_arguments_are_consistent() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn ranges_are_parsed() {
        assert_eq!(indexes("7"), Ok(7..=7));
        assert_eq!(indexes("40 001..48 230"), Ok(40_001..=48_230));
        assert_eq!(indexes("40..=60"), Ok(40..=60));
        assert_eq!(indexes("40.."), Ok(40..=u64::MAX));
        assert_eq!(indexes("..60"), Ok(0..=60));
        for bad in ["", "x", "9..8", "1..x", "40...60", "40:60", "-3", "0x28"] {
            assert!(indexes(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn separators_are_accepted_and_ambiguous_commas_are_rejected() {
        for text in ["40001", "40 001", "40_001", "40\u{202f}001", " 40\u{a0}001 "] {
            assert_eq!(number(text), Ok(40_001), "{text}");
        }
        for text in ["40-60", "40 - 60", "40\u{2013}60", "40 .. 60"] {
            assert_eq!(indexes(text), Ok(40..=60), "{text}");
        }
        for text in ["40,42", "40, 42", "40,42..50"] {
            let refused = indexes(text).expect_err(text);
            assert!(refused.contains("4042") && refused.contains("40 and 42"), "{text}: {refused}");
        }
        assert!(number("99999999999999999999").expect_err("too large").contains("larger"));
    }
}
