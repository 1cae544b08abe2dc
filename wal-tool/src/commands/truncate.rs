//! `truncate`: plans and applies the removal of entries from the end of a log.

use std::path::PathBuf;

use hardlog::{MasterKey, repair::RepairOptions};

use crate::{
    base::{exit::CommandResult, out::Out},
    input::{
        log_path::finished_path,
        options::{GroupSelector, number},
    },
    plan::{Apply, PlanCommand},
};

/// Drop the entries after an index. Shows a plan; writes only with --apply.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The log's directory.
    #[arg(value_parser = finished_path())]
    pub(crate) dir: PathBuf,
    /// The last entry to keep.
    #[arg(long, value_parser = number, value_name = "N")]
    pub(crate) after: u64,
    #[command(flatten)]
    pub(crate) apply: Apply,
    #[command(flatten)]
    pub(crate) selector: GroupSelector,
}

pub(crate) fn run(args: &Args, keys: &[MasterKey], out: &mut Out) -> CommandResult {
    let repair_options = RepairOptions { keep_to: Some(args.after), ..RepairOptions::default() };
    let options = format!(" --after {}", args.after);
    PlanCommand::new("truncate", &args.dir, args.selector, &options).run(
        repair_options,
        keys,
        &args.apply,
        out,
    )
}
