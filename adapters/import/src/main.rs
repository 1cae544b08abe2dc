//! The `hardlog-import` program. See `README.md`.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    io::{self, Write},
    path::PathBuf,
    process::ExitCode,
};

use clap::{ArgGroup, ArgMatches, CommandFactory, FromArgMatches, Parser, error::ErrorKind};
use hardlog::{MasterKey, internal::printable};
use hardlog_import::{
    Committed, Error, Group, ImportOptions, Plan, Refusal, StateKey, check, convert_in_place,
    copy_regions, import_reporting, join_logs_with, revert,
};
use hardlog_raft_engine::{
    ReadableSize,
    convert::{Forecast, Summary},
};
use tracing_subscriber::{
    filter::{LevelFilter, Targets},
    prelude::*,
};

const USAGE: &str = "\
hardlog-import FROM TO SPILL [OPTIONS]
       hardlog-import --logs FROM TO [OPTIONS]
       hardlog-import --regions FROM TO SPILL [OPTIONS]
       hardlog-import --in-place DIR SPILL [OPTIONS]
       hardlog-import --check (DIR SPILL)... [OPTIONS]
       hardlog-import --revert DIR [SPILL] [OPTIONS]

SPILL is `--spill-dir DIR` if the node's configuration has a spill-dir, and otherwise
`--no-spill-dir`. The newest data may be there, and nothing in the main directory shows that.";

const EXIT_STATUS: &str = "\
Exit status: 0 everything was imported, 1 nothing was imported, 2 invalid arguments,
3 some groups or keys were not copied, and are listed. --check exits with 1 if a DIR will not convert, or
space may be short.";

const MOVE_HINT: &str = "\
TO is a copy, and refuses to vote, because FROM still can. If it replaces FROM, which then never runs \
again, delete TO, and repeat this command with --move.";

/// Copies each group of the raft-engine directory FROM into a separate log, TO/GROUP, and verifies
/// it. TO must be missing or empty. Stop the node that owns FROM first; FROM is only read.
#[derive(Parser)]
#[command(override_usage = USAGE, after_help = EXIT_STATUS, arg_required_else_help = true)]
#[command(group = ArgGroup::new("form"), group = ArgGroup::new("reads_logs").args(["logs", "revert"]))]
struct Args {
    #[arg(required = true, hide = true)]
    dirs: Vec<PathBuf>,
    /// FROM contains one hardlog directory per group, named by the group's number, and TO becomes
    /// one directory for all groups, as with --together.
    #[arg(long, group = "form")]
    #[arg(conflicts_with_all = ["spill_dir", "no_spill_dir", "target_file_size", "purge_threshold"])]
    logs: bool,
    /// TO becomes a directory for hardlog-raft-engine, with every key-value and with entries of any
    /// type.
    #[arg(long, group = "form")]
    regions: bool,
    /// As --regions, but within DIR. raft-engine's files move to DIR/raft-engine-original. Repeat it
    /// if it is interrupted.
    #[arg(long, group = "form")]
    in_place: bool,
    /// Change no data, and say whether each DIR will convert and how much space they need together.
    #[arg(long, group = "form")]
    check: bool,
    /// Turn DIR back into raft-engine's format, with its current data. Repeat it if it is
    /// interrupted. An encrypted log needs --key-file and --plaintext.
    #[arg(long, group = "form")]
    revert: bool,
    /// Let TO vote. FROM must never run again, because the two could vote differently in one term.
    #[arg(long = "move", conflicts_with_all = ["in_place", "check", "revert"])]
    is_move: bool,
    /// The node's spill-dir.
    #[arg(long, value_name = "DIR")]
    spill_dir: Vec<PathBuf>,
    /// The node has no spill-dir.
    #[arg(long, num_args = 0, default_missing_value = "true")]
    no_spill_dir: Vec<bool>,
    /// The node's setting (default: 128MB), for the size of the new files.
    #[arg(long, value_name = "SIZE", value_parser = size)]
    target_file_size: Option<u64>,
    /// The node's setting (default: 10GB), for the size of the new files.
    #[arg(long, value_name = "SIZE", value_parser = size)]
    purge_threshold: Option<u64>,
    /// Encrypt TO with the master key in FILE.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Compress the entries in TO. --regions and --in-place do so anyway without a key.
    #[arg(long)]
    compression: bool,
    /// With --logs or --revert, a master key of the source, other than that of --key-file;
    /// repeatable.
    #[arg(long, value_name = "FILE", requires = "reads_logs")]
    source_key_file: Vec<PathBuf>,
    /// With --logs or --revert, allow copying encrypted logs into an unencrypted TO.
    #[arg(long, requires = "reads_logs")]
    plaintext: bool,
    /// Write one directory TO for all groups, with the group numbers as keys.
    #[arg(long, conflicts_with = "form")]
    together: bool,
    /// The key of TiKV's RaftLocalState of each group (default: R).
    #[arg(long, value_name = "KEY", conflicts_with = "form")]
    local_state: Option<OsString>,
    /// The key of raft-rs's HardState of each group; replaces --local-state.
    #[arg(long, value_name = "KEY", conflicts_with = "form", overrides_with = "local_state")]
    hard_state: Option<OsString>,
    /// The key of the encoded ConfState of each group, if it is in raft-engine.
    #[arg(long, value_name = "KEY", conflicts_with = "form")]
    members: Option<OsString>,
    /// The voters of every group without a stored ConfState.
    #[arg(long, value_name = "1,2,3", conflicts_with = "form", value_delimiter = ',')]
    voters: Vec<u64>,
    /// The last committed entry of one or all groups that have compacted it; use 5:5 for TiKV
    /// regions that have committed nothing since a split.
    #[arg(long, value_name = "[GROUP:]INDEX:TERM,...", conflicts_with = "form")]
    #[arg(value_delimiter = ',', value_parser = committed)]
    committed: Vec<Committed>,
}

fn main() -> ExitCode {
    let matches = Args::command().try_get_matches().unwrap_or_else(|error| {
        // The error quotes an argument, which a wildcard may have supplied.
        Args::try_parse_from(std::env::args_os().map(printable)).err().unwrap_or(error).exit()
    });
    let args = Args::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let sources = args
        .sources(&matches)
        .unwrap_or_else(|why| Args::command().error(ErrorKind::ValueValidation, why).exit());
    let options = match args.options() {
        Ok(options) => options,
        Err(error) => return fail(&error),
    };
    log_conversion(if matches.contains_id("form") { LevelFilter::INFO } else { LevelFilter::WARN });
    let (from, to) = (&args.dirs[0], &args.dirs[args.dirs.len() - 1]);
    let mut skipped_count = 0_u64;
    let result = match args {
        Args { logs: true, .. } => join_logs_with(from, to, &options),
        Args { regions: true, .. } => {
            return report(&args, copy_regions(from, to, &options).map(Some));
        }
        Args { in_place: true, .. } => return report(&args, convert_in_place(from, &options)),
        Args { revert: true, .. } => return report(&args, revert(from, &options)),
        Args { check: true, .. } => {
            return check_all(&sources, options).unwrap_or(ExitCode::FAILURE);
        }
        _ => import_reporting(&args.plan(), &options, &mut |group, key| {
            skipped_count += 1;
            warn_skipped(group, key);
        }),
    };
    let (imported, refused) = match result {
        Ok(groups) => (groups, Vec::new()),
        Err(Error::Refused { refused, imported }) if !imported.is_empty() => (imported, refused),
        Err(error) => return fail(&error),
    };
    // A failure to print does not change the outcome of the import.
    let _ = table(&imported);
    let _ = print_skipped(&refused, skipped_count);
    hint_at_move(&args);
    if refused.is_empty() && skipped_count == 0 { ExitCode::SUCCESS } else { ExitCode::from(3) }
}

/// Prints the progress and the warnings of a conversion or a revert.
fn log_conversion(level: LevelFilter) {
    let targets = Targets::new().with_target("hardlog_raft_engine", level);
    let output = tracing_subscriber::fmt::layer().with_writer(io::stderr).with_target(false);
    let output = output.without_time().log_internal_errors(false);
    tracing_subscriber::registry().with(output).with(targets).init();
}

/// Prints the result of a conversion for `hardlog-raft-engine`.
fn report(args: &Args, result: Result<Option<Summary>, Error>) -> ExitCode {
    let _ = match result {
        Ok(Some(Summary { region_count, entry_count, key_count, .. })) => writeln!(
            io::stdout(),
            "{region_count} regions, {entry_count} entries and {key_count} keys copied and verified"
        ),
        Ok(None) if args.revert => {
            writeln!(io::stdout(), "the directory already has raft-engine's format")
        }
        Ok(None) => writeln!(io::stdout(), "the directory is already converted"),
        Err(error) => {
            let _ = writeln!(
                io::stderr(),
                "{}\nremove the cause, and repeat the command",
                printable(error.to_string())
            );
            return ExitCode::FAILURE;
        }
    };
    if args.regions {
        hint_at_move(args);
    }
    ExitCode::SUCCESS
}

fn hint_at_move(args: &Args) {
    if !args.is_move {
        let _ = writeln!(io::stderr(), "{MOVE_HINT}");
    }
}

/// Prints the forecast for each directory, and then the space for each volume.
fn check_all(sources: &[Source<'_>], mut options: ImportOptions) -> io::Result<ExitCode> {
    let mut out = io::stdout();
    let mut will_convert = true;
    let mut volumes = BTreeMap::<_, Vec<(String, Forecast)>>::new();
    for (path, spill_dir) in sources {
        let dir = printable(path);
        options.spill_dir = spill_dir.cloned();
        match check(path, &options) {
            Ok(None) => writeln!(out, "{dir}: already converted")?,
            Ok(Some(forecast)) => {
                let Summary { region_count, entry_count, key_count, .. } = forecast.summary;
                writeln!(
                    out,
                    "{dir}: {region_count} regions, {entry_count} entries and {key_count} keys can \
                     be converted"
                )?;
                if let Some(gap) = &forecast.gap {
                    writeln!(out, "{dir}: warning: {}", printable(gap.to_string()))?;
                }
                volumes.entry(forecast.volume).or_default().push((dir, forecast));
            }
            Err(error) => {
                will_convert = false;
                writeln!(out, "{dir}: will not convert: {}", printable(error.to_string()))?;
            }
        }
    }
    for members in volumes.values() {
        let names: Vec<_> = members.iter().map(|(dir, _)| dir.as_str()).collect();
        // All but the last conversion may have room to keep their dead files, and any may be last.
        let taken_len: u64 = members.iter().map(|(_, forecast)| forecast.taken_len).sum();
        let dead_lens = members.iter().map(|(_, it)| it.taken_len.saturating_sub(it.needed_len));
        let needed_len = taken_len - dead_lens.min().unwrap_or(0);
        let needed_mib = needed_len.div_ceil(1 << 20);
        write!(out, "space for {}: about {needed_mib} MiB needed, ", names.join(" and "))?;
        match members[0].1.free_len.map(|len| len >> 20) {
            None => writeln!(out, "but the volume reports no size")?,
            Some(free_mib) if free_mib >= needed_mib => writeln!(out, "{free_mib} MiB free")?,
            Some(free_mib) => {
                will_convert = false;
                writeln!(out, "but only {free_mib} MiB free; add space before you switch")?;
            }
        }
    }
    Ok(if will_convert { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn fail(error: &dyn std::error::Error) -> ExitCode {
    // A refusal has a line for each group.
    for line in error.to_string().lines().chain(["nothing was imported"]) {
        let _ = writeln!(io::stderr(), "{}", printable(line));
    }
    ExitCode::FAILURE
}

/// A directory to read, and its spill-dir.
type Source<'a> = (&'a PathBuf, Option<&'a PathBuf>);

impl Args {
    /// Checks the number of directories, and pairs those to read with their spill-dirs.
    fn sources(&self, matches: &ArgMatches) -> Result<Vec<Source<'_>>, String> {
        let dir_count = if self.in_place || self.revert { 1 } else { 2 };
        if !self.check && self.dirs.len() != dir_count {
            return Err(format!(
                "expected {}",
                if dir_count == 1 { "one DIR" } else { "FROM and TO" }
            ));
        }
        let positions = |id| matches.indices_of(id).into_iter().flatten();
        let named = positions("spill_dir").zip(self.spill_dir.iter().map(Some));
        // With --check, a statement belongs to the directory before it.
        let mut statements = vec![Vec::new(); if self.check { self.dirs.len() } else { 1 }];
        for (at, spill_dir) in named.chain(positions("no_spill_dir").map(|at| (at, None))) {
            let before =
                if self.check { positions("dirs").filter(|dir| *dir < at).count() } else { 1 };
            statements[before.checked_sub(1).ok_or("SPILL must follow its DIR")?].push(spill_dir);
        }
        let pairs = self.dirs.iter().zip(statements).map(|(dir, stated)| match stated[..] {
            [spill_dir] => Ok((dir, spill_dir)),
            // These read logs, which are complete without one.
            [] if self.logs || self.revert => Ok((dir, None)),
            _ => Err(format!(
                "cannot read {0}: its newest data may be in a spill-dir, and nothing there shows that; \
                 look up `spill-dir` in the node's configuration, and put either `--spill-dir DIR` or \
                 `--no-spill-dir` after {0}",
                printable(dir)
            )),
        });
        pairs.collect()
    }

    /// Reads the key files.
    fn options(&self) -> hardlog::Result<ImportOptions> {
        let mut options = ImportOptions::new(self.spill_dir.first().cloned());
        options.key = self.key_file.as_ref().map(MasterKey::from_file).transpose()?;
        let source_keys = self.source_key_file.iter().map(MasterKey::from_file);
        options.source_keys = source_keys.collect::<hardlog::Result<_>>()?;
        options.target_file_size = self.target_file_size;
        options.purge_threshold = self.purge_threshold;
        options.compression = self.compression;
        options.plaintext = self.plaintext;
        options.together = self.together;
        options.is_move = self.is_move;
        options.committed.clone_from(&self.committed);
        Ok(options)
    }

    fn plan(&self) -> Plan {
        let key = |name: &Option<OsString>| name.clone().map(OsString::into_encoded_bytes);
        let state = key(&self.hard_state).map(StateKey::Bare);
        Plan {
            from: self.dirs[0].clone(),
            to: self.dirs[1].clone(),
            state: state.or(key(&self.local_state).map(StateKey::Local)).unwrap_or_default(),
            members_key: key(&self.members),
            voters: self.voters.clone(),
        }
    }
}

/// Parses a positive size in the notation of raft-engine's configuration.
fn size(value: &str) -> Result<u64, &'static str> {
    let len = value.parse().ok().map(|ReadableSize(len)| len);
    len.filter(|len| *len > 0).ok_or("expected a size above zero, such as 128MB")
}

fn committed(value: &str) -> Result<Committed, &'static str> {
    let numbers: Option<Vec<u64>> = value.split(':').map(|n| n.parse().ok()).collect();
    match numbers.as_deref() {
        Some(&[index, term]) => Ok(Committed { group: None, index, term }),
        Some(&[group, index, term]) => Ok(Committed { group: Some(group), index, term }),
        _ => Err("expected INDEX:TERM or GROUP:INDEX:TERM"),
    }
}

fn warn_skipped(group: u64, key: &[u8]) {
    let key = key.escape_ascii();
    let _ = writeln!(
        io::stderr(),
        "warning: group {group}: key \"{key}\" is not copied; move it before deleting the source, \
         or use --regions"
    );
}

fn print_skipped(refused: &[Refusal], key_count: u64) -> io::Result<()> {
    let mut out = io::stderr().lock();
    for Refusal { group, why } in refused {
        writeln!(out, "group {group}: {why}")?;
    }
    for (count, what) in [(refused.len() as u64, "groups"), (key_count, "keys")] {
        if count > 0 {
            writeln!(out, "{count} {what} were not imported")?;
        }
    }
    Ok(())
}

fn table(groups: &[Group]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    let headings = ["group", "first", "last", "entries", "term", "vote", "commit"];
    for heading in headings {
        write!(out, "{heading:>12}")?;
    }
    writeln!(out)?;
    for Group { id, first, last, hard_state: hs } in groups {
        for number in [*id, *first, *last, last + 1 - first, hs.term, hs.vote, hs.commit] {
            write!(out, "{number:>12}")?;
        }
        writeln!(out, "  verified")?;
    }
    let entries: u64 = groups.iter().map(|group| group.last + 1 - group.first).sum();
    writeln!(out, "{} groups, {entries} entries", groups.len())
}
