//! `raft-lab lesson`: runs a built-in `play` script whose comments explain each step.
//!
//! Lessons use only ordinary `play` commands, and their `expect` assertions are checked on every
//! run.

use std::{
    io::{self, IsTerminal, Write},
    path::PathBuf,
};

use super::{Session, interpreter::Backend};
use crate::Failure;

/// The available lessons.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Lesson {
    /// Leader election and failover.
    Election,
    /// How a leader repairs a follower's divergent log.
    LogBackup,
    /// Why a leader cannot commit an entry from an earlier term by counting replicas.
    Figure8,
    /// Recovery from a write torn by a power failure.
    TornTail,
    /// Detection and repair of a flipped bit on disk.
    Corruption,
    /// Log compaction, and catching up a lagging node with a snapshot.
    Snapshot,
}

/// The arguments of `raft-lab lesson`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    lesson: Lesson,
    /// Wait for Enter before each step.
    #[arg(long)]
    step: bool,
    /// Write the lesson's HTML timeline to this file.
    #[arg(short, long)]
    output: Option<PathBuf>,
}

impl Lesson {
    const fn script(self) -> &'static str {
        match self {
            Self::Election => include_str!("lessons/election.txt"),
            Self::LogBackup => include_str!("lessons/log-backup.txt"),
            Self::Figure8 => include_str!("lessons/figure8.txt"),
            Self::TornTail => include_str!("lessons/torn-tail.txt"),
            Self::Corruption => include_str!("lessons/corruption.txt"),
            Self::Snapshot => include_str!("lessons/snapshot.txt"),
        }
    }
}

/// Runs the lesson.
pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let output = args.output.clone().unwrap_or_else(|| "lesson.html".into());
    let mut session = Session::new(Backend::Simulator(1), output);
    let mut out = io::stdout();
    let waits_for_enter = args.step && io::stdin().is_terminal();
    for line in args.lesson.script().lines() {
        let line = line.trim();
        if let Some(comment) = line.strip_prefix('#') {
            if waits_for_enter {
                write!(out, "\n[Enter] ")?;
                out.flush()?;
                if io::stdin().read_line(&mut String::new())? == 0 {
                    return Ok(());
                }
            }
            writeln!(out, "\n{}", comment.trim())?;
            // Record the comment in the trace too, without printing it a second time.
            session.line(Ok(line), &mut io::sink())?;
            continue;
        }
        if !line.is_empty() {
            writeln!(out, "> {line}")?;
            session.line(Ok(line), &mut out)?;
        }
    }
    if args.output.is_some() {
        session.line(Ok("w"), &mut out)?;
    } else {
        writeln!(out, "\nAdd `-o lesson.html` to save this lesson's timeline.")?;
    }
    session.end()
}
