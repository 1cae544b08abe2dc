//! The `hardlog-import` program. See `README.md`.

use std::{
    collections::BTreeMap,
    io::{self, Write},
    path::PathBuf,
    process::ExitCode,
};

use hardlog::MasterKey;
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
usage: hardlog-import FROM TO SPILL [options]
       hardlog-import --logs FROM TO [options]
       hardlog-import --regions FROM TO SPILL [options]
       hardlog-import --in-place DIR SPILL [options]
       hardlog-import --check (DIR SPILL)... [options]
       hardlog-import --revert DIR [SPILL] [options]

SPILL is `--spill-dir DIR` if the node's configuration has a spill-dir, and otherwise
`--no-spill-dir`. The newest data may be there, and nothing in the main directory shows that.

Copies each group of the raft-engine directory FROM into a separate log, TO/GROUP, and verifies
it. TO must be missing or empty. Stop the node that owns FROM first; FROM is only read.

With --logs, FROM contains one hardlog directory per group, named by the group's number, and TO
becomes one directory for all groups, as with --together.

With --regions, TO becomes a directory for hardlog-raft-engine, with every key-value and with
entries of any type. --in-place does the same within DIR, and moves raft-engine's files to
DIR/raft-engine-original; repeat it if it is interrupted. Their only options are the two
sizes, --key-file and --compression, which is implied without a key.

--check changes no data, and says whether each DIR will convert and how much space they need
together. It has the options of --in-place.

--revert turns DIR back into raft-engine's format, with its current data; repeat it if it is
interrupted. It accepts the two sizes. An encrypted log needs --key-file and --plaintext.

  --together          write one directory TO for all groups, with the group numbers as keys
  --target-file-size SIZE, --purge-threshold SIZE
                      the node's settings (default: 128MB and 10GB), for the size of the new files
  --local-state KEY   key of TiKV's RaftLocalState of each group (default: R)
  --hard-state KEY    key of raft-rs's HardState of each group; replaces --local-state
  --members KEY       key of the encoded ConfState of each group, if it is in raft-engine
  --voters 1,2,3      the voters of every group without a stored ConfState
  --committed [GROUP:]INDEX:TERM,...
                      the last committed entry of one or all groups that have compacted it;
                      use 5:5 for TiKV regions that have committed nothing since a split

The options above do not apply to --logs. These do:

  --key-file FILE     encrypt TO with the master key in FILE
  --compression       compress the entries in TO

These apply only to --logs and --revert:

  --source-key-file FILE
                      a master key of the logs in FROM, other than that of --key-file; repeatable
  --plaintext         allow copying encrypted logs into an unencrypted TO

Exit status: 0 all groups were imported, 1 nothing was imported, 2 invalid arguments,
3 some groups were skipped and are listed. --check exits with 1 if a DIR will not convert, or
space may be short.
";

fn main() -> ExitCode {
    let Some(mut command) = parse(std::env::args().skip(1)) else {
        let _ = io::stderr().write_all(USAGE.as_bytes());
        return ExitCode::from(2);
    };
    if let Some(dir) = command.dir_without_statement() {
        let _ = writeln!(
            io::stderr(),
            "cannot read {dir}: its newest data may be in a spill-dir, and nothing there shows that; \
             look up `spill-dir` in the node's configuration, and add `--spill-dir DIR` or \
             `--no-spill-dir` after {dir}"
        );
        return ExitCode::from(2);
    }
    if let Err(error) = command.read_keys() {
        return fail(&error);
    }
    let Command { form, plan, options, dirs, .. } = command;
    log_conversion(if form == Form::Groups { LevelFilter::WARN } else { LevelFilter::INFO });
    let result = match form {
        Form::Groups => import_reporting(&plan, &options, &mut warn_skipped),
        Form::Logs => join_logs_with(&plan.from, &plan.to, &options),
        Form::Regions => {
            return report(form, copy_regions(&plan.from, &plan.to, &options).map(Some));
        }
        Form::InPlace => return report(form, convert_in_place(&plan.from, &options)),
        Form::Revert => return report(form, revert(&plan.from, &options)),
        Form::Check => return check_all(&dirs, options).unwrap_or(ExitCode::FAILURE),
    };
    // A failure to print does not change the outcome of the import.
    match result {
        Ok(groups) => {
            let _ = table(&groups);
            ExitCode::SUCCESS
        }
        Err(Error::Refused { refused, imported }) if !imported.is_empty() => {
            let _ = table(&imported);
            let _ = print_skipped(&refused);
            ExitCode::from(3)
        }
        Err(error) => fail(&error),
    }
}

/// Prints the progress and the warnings of a conversion or a revert.
fn log_conversion(level: LevelFilter) {
    let targets = Targets::new().with_target("hardlog_raft_engine", level);
    let output = tracing_subscriber::fmt::layer().with_writer(io::stderr).with_target(false);
    let output = output.without_time().log_internal_errors(false);
    tracing_subscriber::registry().with(output).with(targets).init();
}

/// Prints the result of a conversion for `hardlog-raft-engine`.
fn report(form: Form, result: Result<Option<Summary>, Error>) -> ExitCode {
    let _ = match result {
        Ok(Some(Summary { region_count, entry_count, key_count, .. })) => writeln!(
            io::stdout(),
            "{region_count} regions, {entry_count} entries and {key_count} keys copied and verified"
        ),
        Ok(None) if form == Form::Revert => {
            writeln!(io::stdout(), "the directory already has raft-engine's format")
        }
        Ok(None) => writeln!(io::stdout(), "the directory is already converted"),
        Err(error) => {
            let _ = writeln!(io::stderr(), "{error}\nremove the cause, and repeat the command");
            return ExitCode::FAILURE;
        }
    };
    ExitCode::SUCCESS
}

/// Prints the forecast for each directory, and then the space for each volume.
fn check_all(dirs: &[Operand], mut options: ImportOptions) -> io::Result<ExitCode> {
    let mut out = io::stdout();
    let mut will_convert = true;
    let mut volumes = BTreeMap::<_, Vec<(&str, Forecast)>>::new();
    for Operand { dir, spill_dir } in dirs {
        options.spill_dir = spill_dir.clone().flatten();
        match check(dir.as_ref(), &options) {
            Ok(None) => writeln!(out, "{dir}: already converted")?,
            Ok(Some(forecast)) => {
                let Summary { region_count, entry_count, key_count, .. } = forecast.summary;
                writeln!(
                    out,
                    "{dir}: {region_count} regions, {entry_count} entries and {key_count} keys can \
                     be converted"
                )?;
                if let Some(gap) = &forecast.gap {
                    writeln!(out, "{dir}: warning: {gap}")?;
                }
                volumes.entry(forecast.volume).or_default().push((dir, forecast));
            }
            Err(error) => {
                will_convert = false;
                writeln!(out, "{dir}: will not convert: {error}")?;
            }
        }
    }
    for members in volumes.values() {
        let names: Vec<_> = members.iter().map(|(dir, _)| *dir).collect();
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
    let _ = writeln!(io::stderr(), "{error}\nnothing was imported");
    ExitCode::FAILURE
}

/// The forms of the command, in the order of the usage text.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Groups,
    Logs,
    Regions,
    InPlace,
    Check,
    Revert,
}

impl Form {
    fn of(first_arg: &str) -> Self {
        match first_arg {
            "--logs" => Self::Logs,
            "--regions" => Self::Regions,
            "--in-place" => Self::InPlace,
            "--check" => Self::Check,
            "--revert" => Self::Revert,
            _ => Self::Groups,
        }
    }
}

/// A directory on the command line.
struct Operand {
    dir: String,
    /// The statement about its `spill-dir`, if there is one.
    spill_dir: Option<Option<PathBuf>>,
}

/// The parsed command line.
struct Command {
    form: Form,
    plan: Plan,
    options: ImportOptions,
    dirs: Vec<Operand>,
    key_file: Option<String>,
    source_key_files: Vec<String>,
}

impl Command {
    /// Returns the raft-engine directory if neither `--spill-dir` nor `--no-spill-dir` is given.
    fn dir_without_statement(&self) -> Option<&str> {
        let sources = match self.form {
            Form::Check => &self.dirs[..],
            Form::Groups | Form::Regions | Form::InPlace => &self.dirs[..1],
            // These read logs, which are complete without one.
            Form::Logs | Form::Revert => &[],
        };
        sources.iter().find(|source| source.spill_dir.is_none()).map(|source| &*source.dir)
    }

    /// Reads the key files into `options`.
    fn read_keys(&mut self) -> hardlog::Result<()> {
        self.options.key = self.key_file.as_ref().map(MasterKey::from_file).transpose()?;
        let source_keys = self.source_key_files.iter().map(MasterKey::from_file);
        self.options.source_keys = source_keys.collect::<hardlog::Result<_>>()?;
        Ok(())
    }
}

fn parse(args: impl Iterator<Item = String>) -> Option<Command> {
    let mut args = args.peekable();
    let form = Form::of(args.peek()?);
    args.next_if(|_| form != Form::Groups);
    let logs = form == Form::Logs;
    let reads_logs = logs || form == Form::Revert;
    let (mut key_file, mut source_key_files) = (None, Vec::new());
    let mut plan = Plan {
        from: PathBuf::new(),
        to: PathBuf::new(),
        state: StateKey::default(),
        members_key: None,
        voters: Vec::new(),
    };
    let mut options = ImportOptions::new(None);
    let mut dirs = Vec::<Operand>::new();
    let mut spill_dir = None;
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "--key-file" if key_file.is_none() => key_file = Some(args.next()?),
            "--compression" => options.compression = true,
            "--source-key-file" if reads_logs => source_key_files.push(args.next()?),
            "--plaintext" if reads_logs => options.plaintext = true,
            "--spill-dir" | "--no-spill-dir" if !logs => {
                let slot = match form {
                    Form::Check => &mut dirs.last_mut()?.spill_dir,
                    _ => &mut spill_dir,
                };
                let stated = spill_statement(&arg, &mut args)?;
                slot.replace(stated).is_none().then_some(())?;
            }
            "--target-file-size" if !logs => options.target_file_size = Some(size(&args.next()?)?),
            "--purge-threshold" if !logs => options.purge_threshold = Some(size(&args.next()?)?),
            _ if form != Form::Groups && arg.starts_with("--") => return None,
            "--local-state" => plan.state = StateKey::Local(args.next()?.into_bytes()),
            "--hard-state" => plan.state = StateKey::Bare(args.next()?.into_bytes()),
            "--members" => plan.members_key = Some(args.next()?.into_bytes()),
            "--voters" => {
                let voters = args.next()?;
                plan.voters = voters.split(',').map(|id| id.parse().ok()).collect::<Option<_>>()?;
            }
            "--together" => options.together = true,
            "--committed" => {
                let value = args.next()?;
                options
                    .committed
                    .extend(value.split(',').map(committed).collect::<Option<Vec<_>>>()?);
            }
            _ if arg.starts_with("--") => return None,
            _ => dirs.push(Operand { dir: arg, spill_dir: None }),
        }
    }
    match (form, &dirs[..]) {
        (Form::Check, [_, ..]) => {}
        (Form::InPlace | Form::Revert, [only]) => plan.from.push(&only.dir),
        (Form::Groups | Form::Logs | Form::Regions, [from, to]) => {
            plan.from.push(&from.dir);
            plan.to.push(&to.dir);
        }
        _ => return None,
    }
    if let Some(stated) = spill_dir {
        options.spill_dir.clone_from(&stated);
        dirs[0].spill_dir = Some(stated);
    }
    Some(Command { form, plan, options, dirs, key_file, source_key_files })
}

/// Parses `--no-spill-dir`, or `--spill-dir` and its value. An empty one may be an unset variable.
fn spill_statement(flag: &str, args: &mut impl Iterator<Item = String>) -> Option<Option<PathBuf>> {
    match flag {
        "--no-spill-dir" => Some(None),
        _ => args.next().filter(|dir| !dir.is_empty()).map(|dir| Some(dir.into())),
    }
}

/// Parses a positive size in the notation of raft-engine's configuration.
fn size(value: &str) -> Option<u64> {
    value.parse().ok().map(|ReadableSize(len)| len).filter(|len| *len > 0)
}

/// Parses `INDEX:TERM` or `GROUP:INDEX:TERM`.
fn committed(value: &str) -> Option<Committed> {
    let numbers: Vec<u64> = value.split(':').map(|n| n.parse().ok()).collect::<Option<_>>()?;
    match numbers[..] {
        [index, term] => Some(Committed { group: None, index, term }),
        [group, index, term] => Some(Committed { group: Some(group), index, term }),
        _ => None,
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

fn print_skipped(refused: &[Refusal]) -> io::Result<()> {
    let mut out = io::stderr().lock();
    for Refusal { group, why } in refused {
        writeln!(out, "group {group}: {why}")?;
    }
    writeln!(out, "{} groups were not imported", refused.len())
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
