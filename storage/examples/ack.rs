//! A black-box workload and checker for crash tests. It is not an example of normal use.
//!
//! ```text
//! ack run DIR STEPS [--segment-size BYTES] [--seed S] [--threads N] [--groups N]
//! ack check DIR --acks FILE
//! ```
//!
//! `run` opens the log in DIR, or creates it if there is none, and performs STEPS more steps. Each
//! step depends only on the seed and its number, and writes that number to the log. Once a step is
//! durable, one line is printed to standard output:
//!
//! ```text
//! append 17 term 3      entries up to 17 were appended, the last of term 3
//! vote 2 term 4         term 4 began, with a vote for 2
//! trim-tail 12          entries from 12 on were truncated, and a new term began
//! snapshot 40           a snapshot up to 40 was taken and recorded in the log
//! trim-prefix 40        entries before 40 were trimmed
//! ```
//!
//! `check` reads the whole log and compares it with the expected result of its steps and with the
//! lines in FILE, ignoring an incomplete last line. It exits with 0 if nothing acknowledged was
//! lost, changed or resurrected, with 10 if the engine reports corruption, and with 1 otherwise.
//! A log keeps the seed of its first step. Lines may be missing, because the process can be killed
//! between a sync and the output.
//!
//! With `--threads`, N threads commit concurrently; see `ack/threads.rs`. With `--groups`, the
//! steps go to N groups in one directory; see `ack/groups.rs`. A directory must always be used
//! with the same kind of workload.

#[path = "ack/groups.rs"]
mod groups;
#[path = "ack/model.rs"]
mod model;
#[path = "ack/steps.rs"]
mod steps;
#[path = "ack/threads.rs"]
mod threads;

use std::{
    fmt,
    io::Write,
    path::{Path, PathBuf},
    process::ExitCode,
};

use hardlog::{Error, Log, Options};

use self::{model::Model, steps::Workload};

const USAGE: &str = "\
usage: ack run DIR STEPS [--segment-size BYTES] [--seed S] [--threads N] [--groups N]
       ack check DIR --acks FILE";
const SEGMENT_SIZE: u64 = 256 << 10;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let result = match Command::parse(&args) {
        Some(Command::Run { dir, steps, segment_size, seed, threads, groups }) => {
            let options = Options::new().reuse_files(2).segment_size(segment_size);
            match (groups, threads) {
                (0, 0) => run(&dir, steps, seed, options),
                (0, _) => open_or_create(&dir, options)
                    .and_then(|log| threads::run(log, threads, steps, seed)),
                _ => groups::run(&dir, options, (groups, threads.max(1)), (steps, seed)),
            }
        }
        Some(Command::Check { dir, acks }) => check(&dir, &acks),
        None => Err(Failure { code: 2, message: USAGE.to_owned() }),
    };
    let Err(Failure { code, message }) = result else { return ExitCode::SUCCESS };
    // If stderr is closed, the exit code still reports the failure.
    let _ = writeln!(std::io::stderr(), "{message}");
    ExitCode::from(code)
}

enum Command {
    Run { dir: PathBuf, steps: u64, segment_size: u64, seed: u64, threads: u64, groups: u64 },
    Check { dir: PathBuf, acks: PathBuf },
}

impl Command {
    fn parse(args: &[String]) -> Option<Self> {
        let (positional, mut rest) = args.split_at(args.len().min(match args.first()?.as_str() {
            "run" => 3,
            "check" => 2,
            _ => return None,
        }));
        let (mut segment_size, mut seed, mut acks) = (SEGMENT_SIZE, 1, None);
        let (mut threads, mut groups) = (0, 0);
        while let [name, value, more @ ..] = rest {
            match name.as_str() {
                "--segment-size" => segment_size = value.parse().ok()?,
                "--seed" => seed = value.parse().ok()?,
                "--threads" => threads = value.parse().ok().filter(|n| *n > 0)?,
                "--groups" => groups = value.parse().ok().filter(|n| *n > 0)?,
                "--acks" => acks = Some(PathBuf::from(value)),
                _ => return None,
            }
            rest = more;
        }
        match positional {
            _ if !rest.is_empty() => None,
            [_, dir, steps] => {
                let steps = steps.parse().ok()?;
                Some(Self::Run { dir: dir.into(), steps, segment_size, seed, threads, groups })
            }
            [_, dir] => Some(Self::Check { dir: dir.into(), acks: acks? }),
            _ => None,
        }
    }
}

/// An exit code and its message.
struct Failure {
    code: u8,
    message: String,
}

impl Failure {
    /// Prefixes the message with the group's key.
    fn in_group(self, group: u64) -> Self {
        Self { message: format!("g{group}: {}", self.message), ..self }
    }
}

impl From<Error> for Failure {
    fn from(e: Error) -> Self {
        let found = Error::find_in(&e);
        let corrupt = matches!(found, Some(Error::Corrupt(_) | Error::Faulty { .. }));
        Self { code: if corrupt { 10 } else { 1 }, message: e.to_string() }
    }
}

impl From<std::io::Error> for Failure {
    fn from(e: std::io::Error) -> Self {
        // Snapshots are read through `Read`, so their corruption arrives as an `io::Error`.
        Error::from(e).into()
    }
}

/// Returns a failure with exit code 1.
fn fail<T>(message: impl fmt::Display) -> Result<T, Failure> {
    Err(Failure { code: 1, message: message.to_string() })
}

// ---- run

fn open_or_create(dir: &Path, options: Options) -> Result<Log, Failure> {
    match Log::open(dir, options.clone()) {
        Err(Error::NotALog { .. }) => Ok(Log::create(dir, options)?),
        opened => Ok(opened?.0),
    }
}

fn run(dir: &Path, steps: u64, seed: u64, options: Options) -> Result<(), Failure> {
    let mut workload = Workload::resume(open_or_create(dir, options)?, seed)?;
    for remaining in (0..steps).rev() {
        if workload.step()? || remaining == 0 {
            workload.log.sync()?;
            let mut out = std::io::stdout().lock();
            out.write_all(workload.take_lines().concat().as_bytes())?;
            out.flush()?;
        }
    }
    Ok(workload.log.close()?)
}

// ---- check

fn check(dir: &Path, acks: &Path) -> Result<(), Failure> {
    let text = String::from_utf8_lossy(&std::fs::read(acks)?).into_owned();
    // A line without a newline was interrupted, so it is not an acknowledgement.
    let mut lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n')).peekable();
    if lines.peek().is_some_and(|line| groups::split(line).is_some()) {
        return groups::check(dir, lines);
    }
    let log = match Log::open(dir, Options::new()) {
        Err(Error::NotALog { .. }) => {
            return lines.next().map_or(Ok(()), |line| {
                fail(format!("lost: no log exists, but {line:?} was acknowledged"))
            });
        }
        opened => opened?.0,
    };
    if let Some(seed) = threads::seed(&log) {
        return threads::check(log, seed, lines);
    }
    let Model { step, first, next, .. } = steps::check(&log, &mut lines)?;
    log.close()?;
    writeln!(std::io::stdout(), "holds: step {step}, first index {first}, next index {next}")?;
    Ok(())
}
