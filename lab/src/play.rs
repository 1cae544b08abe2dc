//! `raft-lab play`: controls a cluster and injects faults, one command per line.
//!
//! ```text
//!   terminal (prompt  ─┐
//!     or full screen)  │
//!   standard input ────┼─▶ command ─▶ interpreter ─▶ world ─┬─▶ simulated: time, network, disks
//!   lesson ────────────┘                │                   └─▶ real: one process per node
//!                                       └─▶ show: prints the node table
//! ```
//! An invalid or failed command prints an error, and the session continues. If the commands come
//! from a script, the program then exits with code 1 at the end.

mod command;
mod editor;
mod interpreter;
pub(crate) mod lesson;
mod real;
mod screen;
mod show;
mod simulated;
mod store;
mod world;

use std::{
    fs,
    io::{self, IsTerminal, Write},
    path::{Path, PathBuf},
};

use hardlog::internal::printable;

use self::interpreter::{Backend, Interpreter, Outcome};
use crate::{Failure, lines::Lines, timeline, visible};

/// The arguments of `raft-lab play`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The simulator's random seed. The same seed and commands reproduce the same run.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The default output file for the `w` command.
    #[arg(short, long, default_value = "play.html")]
    output: PathBuf,
    /// Load and save the prompt's command history in this file.
    #[arg(long)]
    history: Option<PathBuf>,
    /// Show a live, full-screen view of the nodes, their logs and their segment files.
    #[arg(long)]
    tui: bool,
    /// Run hardlog-kv processes on this machine instead of the simulator.
    #[arg(long, conflicts_with = "seed")]
    real: bool,
    /// Keep the cluster's data in this directory, and reuse any data already there [default: a
    /// temporary directory]
    #[arg(long, requires = "real")]
    dir: Option<PathBuf>,
    /// Path to hardlog-kv [default: next to raft-lab, or on PATH]
    #[arg(long, requires = "real")]
    binary: Option<PathBuf>,
}

/// Executes commands until `stop` or the end of input.
pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    // Check this first, so that nothing has to be cleaned up on failure.
    if args.tui && (!io::stdin().is_terminal() || !io::stdout().is_terminal()) {
        return Err(Failure::Invalid("--tui requires a terminal".to_owned()));
    }
    let mut session = Session::new(backend(args)?, args.output.clone());
    if args.tui {
        screen::play(&mut session)?;
        return session.interpreter.end().map_err(Failure::Invalid);
    }
    if io::stdin().is_terminal() {
        editor::play(&mut session, args.history.as_deref())?;
        return session.interpreter.end().map_err(Failure::Invalid);
    }
    let mut lines = Lines::open(Path::new("-"), false)?;
    while let Some(line) = lines.next(|| Ok(()))? {
        let text = line.text().map(str::to_owned);
        if let Ok(text) = &text
            && !text.trim().is_empty()
            && !text.trim().starts_with('#')
        {
            writeln!(io::stdout(), "> {}", visible(text.trim()))?;
        }
        if !session.line(text.as_deref().map_err(Clone::clone), &mut io::stdout())? {
            break;
        }
    }
    session.end()
}

/// Selects the simulator or real processes, and installs the signal handler if one is needed.
fn backend(args: &Args) -> Result<Backend, Failure> {
    if !args.real && !args.tui {
        return Ok(Backend::Simulator(args.seed));
    }
    let guard = real::Guard::set()?;
    if args.tui {
        guard.on_exit(ratatui::restore);
    }
    if !args.real {
        return Ok(Backend::Simulator(args.seed));
    }
    let launch = real::LaunchOptions { dir: args.dir.clone(), binary: args.binary.clone(), guard };
    Ok(Backend::Processes(launch))
}

/// Executes command lines, prints their results and counts errors.
struct Session {
    interpreter: Interpreter,
    output: PathBuf,
    /// The number of commands that failed.
    errors: u64,
}

impl Session {
    fn new(backend: Backend, output: PathBuf) -> Self {
        Self { interpreter: Interpreter::new(backend), output, errors: 0 }
    }

    /// Executes one line and writes its output to `to`. Returns `false` after `stop`.
    fn line(&mut self, text: Result<&str, String>, to: &mut dyn Write) -> Result<bool, Failure> {
        // The `fails` prefix inverts the result: the line succeeds only if its command fails.
        let (text, fails) = match text.map(|text| (text, text.trim().strip_prefix("fails "))) {
            Ok((_, Some(rest))) => (Ok(rest), true),
            Ok((text, None)) => (Ok(text), false),
            Err(why) => (Err(why), false),
        };
        let outcome =
            text.and_then(command::parse).and_then(|command| self.interpreter.run(command));
        let output = match outcome {
            Ok(Outcome::Stop) => return Ok(false),
            Ok(Outcome::Done(output)) => Ok(output),
            Ok(Outcome::Write(path)) => self.write(path),
            Err(why) => Err(why),
        };
        let output = match (output, fails) {
            (Err(why), true) => Ok(format!("✓ fails: {}\n", visible(&why))),
            (Ok(output), true) => {
                Err(format!("✗ the command should have failed: {}", output.trim()))
            }
            (output, false) => output,
        };
        match output {
            Ok(output) => to.write_all(output.as_bytes())?,
            Err(why) => {
                self.errors += 1;
                writeln!(to, "error: {}", visible(&why))?;
            }
        }
        Ok(true)
    }

    /// Writes the raw trace if the path ends in `.ndjson`, and the HTML timeline otherwise.
    fn write(&self, path: Option<String>) -> Result<String, String> {
        let path = path.map_or_else(|| self.output.clone(), PathBuf::from);
        let trace = self.interpreter.trace()?;
        if path.extension().is_some_and(|extension| extension == "ndjson") {
            fs::write(&path, trace).map_err(|error| format!("{}: {error}", path.display()))?;
        } else {
            let args = timeline::Args::of(PathBuf::from("play"), path.clone());
            timeline::write(&args, Lines::of(trace)).map_err(Failure::message)?;
        }
        Ok(format!("written: {}\n", printable(&path)))
    }

    /// Shuts the cluster down. Returns an error if any command failed.
    fn end(mut self) -> Result<(), Failure> {
        self.interpreter.end().map_err(Failure::Invalid)?;
        match self.errors {
            0 => Ok(()),
            1 => Err(Failure::Unsuccessful("1 command failed".to_owned())),
            n => Err(Failure::Unsuccessful(format!("{n} commands failed"))),
        }
    }
}
