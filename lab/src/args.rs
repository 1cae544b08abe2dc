//! The subcommands. Each subcommand's module defines its arguments.

use clap::{Parser, Subcommand};

use crate::{columns, export, play, soak, timeline};

/// Run Raft clusters, inject faults and view the resulting traces.
#[derive(Debug, Parser)]
#[command(name = "raft-lab", version, max_term_width = 100)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show a trace in the terminal, with one column per node.
    Columns(columns::Args),
    /// Run tests repeatedly on all cores to find rare failures.
    Soak(soak::Args),
    /// Internal: the watchdog process that `soak` starts.
    #[command(hide = true)]
    SoakGuard,
    /// Render a trace as a self-contained HTML timeline.
    Timeline(timeline::Args),
    /// Convert a trace for Perfetto or ShiViz.
    Export(export::Args),
    /// Control a cluster interactively, in the simulator or as real processes.
    Play(play::Args),
    /// Run a guided lesson: a `play` script that explains each step.
    Lesson(play::lesson::Args),
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_arguments_are_consistent() {
        Arguments::command().debug_assert();
    }
}
