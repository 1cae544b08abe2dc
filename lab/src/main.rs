//! `raft-lab`: runs Raft clusters, injects faults and displays traces.
//!
//! ```text
//!   args ─▶ one file per command ─▶ raft-lab-timeline (bytes ─▶ a line ─▶ a row; rows ─▶ a page)
//!              └─▶ layout, paint, pager: a terminal
//! ```
//!
//! The viewers read `hardlog.trace/1` and the logs of three teaching projects, and detect the
//! format from the content. They do not check a trace for correctness: they display its events and
//! flag lines that cannot be parsed.
//!
//! Exit codes: 0 on success; 1 if nothing matched, or a script command or test run failed; 2 for
//! invalid arguments or an I/O error; 130 after Ctrl-C.

#[cfg(not(unix))]
compile_error!("raft-lab requires Unix, because it controls node processes with signals");

mod args;
mod columns;
mod export;
mod layout;
mod pager;
mod paint;
mod play;
mod soak;
mod timeline;

use std::{io, path::Path, process::ExitCode};

use clap::Parser;
use hardlog::internal::printable;
// Imported at the crate root so that modules can refer to them as `crate::clock` and so on.
use raft_lab_timeline::{clock, format, lines, row};

use crate::args::{Arguments, Command};

/// The ways in which a command can end early or unsuccessfully.
#[derive(Debug)]
enum Failure {
    /// The command ran, but nothing matched, or a script command or test run failed. Exit code 1.
    Unsuccessful(String),
    /// The arguments or the input are invalid, or I/O failed. Exit code 2.
    Invalid(String),
    /// The user pressed Ctrl-C. Exit code 130.
    Stopped,
    /// The reader of standard output closed the pipe. Exit code 0.
    BrokenPipe,
}

impl Failure {
    /// Returns the error message.
    fn message(self) -> String {
        match self {
            Self::Unsuccessful(why) | Self::Invalid(why) => why,
            Self::Stopped => "interrupted".to_owned(),
            Self::BrokenPipe => "the output pipe was closed".to_owned(),
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self::BrokenPipe,
            _ => Self::Invalid(error.to_string()),
        }
    }
}

impl From<format::Refused> for Failure {
    fn from(refused: format::Refused) -> Self {
        Self::Invalid(refused.0)
    }
}

impl From<raft_lab_timeline::Error> for Failure {
    fn from(error: raft_lab_timeline::Error) -> Self {
        match error {
            raft_lab_timeline::Error::Io(error) => error.into(),
            raft_lab_timeline::Error::Refused(refused) => refused.into(),
        }
    }
}

/// Returns the error for a file in which no line has a known format.
fn unknown(file: &Path) -> Failure {
    Failure::Unsuccessful(format!(
        "{}: unknown log format, so the lines are shown unparsed; \
         lab/README.md lists the supported formats",
        file.display()
    ))
}

/// Makes `text` safe for a terminal. The logs that the viewers read separate words with tabs.
fn visible(text: &str) -> String {
    printable(text.replace('\t', " "))
}

fn main() -> ExitCode {
    let arguments = Arguments::try_parse().unwrap_or_else(|error| {
        // The error quotes an argument, which a wildcard may have supplied.
        Arguments::try_parse_from(std::env::args_os().map(printable)).err().unwrap_or(error).exit()
    });
    let ended = match arguments.command {
        Command::Columns(args) => columns::run(&args),
        Command::Soak(args) => soak::run(&args),
        Command::SoakGuard => soak::guard::run(),
        Command::Timeline(args) => timeline::run(&args),
        Command::Export(args) => export::run(&args),
        Command::Play(args) => play::run(&args),
        Command::Lesson(args) => play::lesson::run(&args),
    };
    let (code, why) = match ended {
        Ok(()) | Err(Failure::BrokenPipe) => return ExitCode::SUCCESS,
        Err(Failure::Stopped) => return ExitCode::from(130),
        Err(Failure::Unsuccessful(why)) => (1, why),
        Err(Failure::Invalid(why)) => (2, why),
    };
    eprintln!("raft-lab: {}", visible(&why));
    ExitCode::from(code)
}
