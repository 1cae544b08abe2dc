//! `repair`: shows the plan for a damaged log, and applies exactly that plan on request.

use std::{path::PathBuf, sync::Arc};

use hardlog::{
    MasterKey,
    fs::DiskFs,
    repair::{self, RepairOptions},
};

use crate::{
    base::{exit::CommandResult, out::Out},
    input::{
        log_path::{finished_path, log_dir},
        options::GroupSelector,
    },
    plan::{Apply, PlanCommand},
    report::next,
};

/// Plan the repair of a damaged log and report what would be lost. Writes only with --apply.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The log's directory.
    #[arg(value_parser = finished_path())]
    pub(crate) dir: PathBuf,
    /// The log directory or a backup of a healthy peer, from which to copy lost entries. Without
    /// --group, every damaged group is restored if the replica can supply all that it lost.
    #[arg(long, value_name = "DIR", value_parser = log_dir())]
    pub(crate) from_replica: Option<PathBuf>,
    /// Allow copying data from an encrypted replica into a log that is NOT encrypted.
    #[arg(long, requires = "from_replica")]
    pub(crate) plaintext: bool,
    #[command(flatten)]
    pub(crate) apply: Apply,
    #[command(flatten)]
    pub(crate) selector: GroupSelector,
}

pub(crate) fn run(args: &Args, keys: &[MasterKey], out: &mut Out) -> CommandResult {
    let peer =
        args.from_replica.as_ref().map(|dir| repair::retry_reads(Arc::new(DiskFs::new(dir))));
    let repair_options = RepairOptions { replica: peer.as_deref(), ..RepairOptions::default() };
    let replica = args.from_replica.as_ref().map(|dir| next::shell_quote(dir));
    let flag = if args.plaintext { " --plaintext" } else { "" };
    let options = replica.map_or_else(String::new, |dir| format!(" --from-replica {dir}{flag}"));
    let command = PlanCommand::new("repair", &args.dir, args.selector, &options);
    command.allow_plaintext(args.plaintext).run(repair_options, keys, &args.apply, out)
}
