//! `completions`: generates shell completions from the argument definitions.

use clap_complete::Shell;

use crate::base::{
    exit::{CLEAN, CommandResult},
    out::Out,
};

/// Print completions for a shell.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The shell.
    #[arg(value_enum)]
    pub(crate) shell: Shell,
}

pub(crate) fn run(args: &Args, out: &mut Out) -> CommandResult {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut super::definition(), "wal-tool", &mut script);
    out.writer().write_all(&script)?;
    Ok(CLEAN)
}
