//! `truncate`: plans and applies the removal of entries from the end of a log.

use std::path::PathBuf;

use hardlog::repair::Ask;

use crate::{
    args::{GroupSelector, number},
    exit::{self, CommandResult},
    groups, next,
    out::Out,
    repair::{Apply, plan_or_apply},
};

/// Arguments of `truncate`.
#[derive(Debug, clap::Args)]
#[command(after_help = exit::CODES)]
pub(crate) struct Args {
    /// The log's directory.
    pub(crate) dir: PathBuf,
    /// The last entry to keep.
    #[arg(long, value_parser = number, value_name = "N")]
    pub(crate) after: u64,
    #[command(flatten)]
    pub(crate) apply: Apply,
    #[command(flatten)]
    pub(crate) selector: GroupSelector,
}

pub(crate) fn run(args: &Args, out: &mut Out) -> CommandResult {
    groups::reject_group(args.selector, "truncate")?;
    let ask = Ask { keep_to: Some(args.after), ..Ask::default() };
    let (program, dir) = (next::program(), next::shell_quote(&args.dir));
    let words = format!("{program} truncate {dir} --after {}", args.after);
    plan_or_apply((&args.dir, &words), &ask, &args.apply, out)
}
