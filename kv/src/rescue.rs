//! The `rescue` command: forces a single-node cluster after a permanent loss of quorum.

use hardlog::{Log, Options, options::OnDamage};
use hardlog_raft::rescue::Rescue;

use crate::{Failure, args::RescueArgs, print_line, settings, shell};

/// Prints what would be kept and lost, and applies the change if `--yes` is given.
pub(crate) fn run(args: &RescueArgs) -> Result<(), Failure> {
    settings::values::directory(&args.dir).map_err(|why| format!("--dir: {why}"))?;
    let keys = args.key_files.or_environment()?.load(&args.dir)?;
    // Tolerate faulty entries here. The next start reports them if they are needed.
    let options = Options::new().on_damage(OnDamage::Faulty).keys(keys);
    let (mut log, _) = Log::open(&args.dir, options).map_err(settings::encryption::explain)?;
    let rescue = Rescue::of(&log)?;
    let Rescue { id, cluster, ref others, last, .. } = rescue;
    let last = last.map_or(0, |last| last.index);
    print_line(format!(
        "node {id} of cluster {cluster:x} will become a single-node cluster, with its log up to \
         entry {last}."
    ));
    if !others.is_empty() {
        let others: Vec<_> = others.iter().map(u64::to_string).collect();
        let others = others.join(", ");
        print_line(format!("Data that exists only on the other members (nodes {others}) is lost."));
        print_line(
            "Never restart those nodes with their existing data: they could elect a second leader.",
        );
    }
    if !args.yes {
        print_line("Nothing was changed. Back up the directory, then run again with --yes.");
        return Ok(());
    }
    rescue.carry_out(&mut log)?;
    log.close()?;
    print_line(format!(
        "Done. Start node {id} as before. Then start new nodes with --create --join,"
    ));
    print_line("empty directories and ids that were never used, and add them one at a time:");
    print_line(format!(
        "  {} client --connect HOST:PORT RAFT ADD ID IP:PORT@RAFTPORT",
        shell::program()
    ));
    Ok(())
}
