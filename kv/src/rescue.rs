//! The `rescue` command: forces a single-node cluster after a permanent loss of quorum.

use std::{path::Path, sync::Arc};

use hardlog::{
    EntryId, Log, MasterKey, Options,
    fs::{DiskFs, Fs, LockState},
    inspect::{LiveEntries, Outcome},
    internal::{printable, shell_quote},
    options::OnDamage,
};
use hardlog_raft::{
    Error,
    rescue::{self, Rescue},
    status::StoredStatus,
};

use crate::{Failure, args::RescueArgs, print_line, settings};

/// Prints what would be kept and lost, and applies the change if `--yes` is given.
pub(crate) fn run(args: &RescueArgs) -> Result<(), Failure> {
    settings::values::directory(&args.dir).map_err(|why| format!("--dir: {why}"))?;
    let mut keys = args.key_files.or_environment()?.load(&args.dir)?;
    // Opening a log changes it, so whatever can refuse the rescue comes first and only reads.
    let entries = examine(&args.dir, &keys)?;
    let report = entries.report();
    let damage = (report.outcome() == Outcome::Damaged).then(|| {
        format!(
            "The log is damaged, which may prevent the rescue. See: wal-tool verify {}",
            shell_quote(&args.dir)
        )
    });
    let stored = StoredStatus::of(&report.summary).map_err(|error| match &damage {
        Some(damage) => format!("cannot read which node the log belongs to. {damage}").into(),
        None => Failure::from(error),
    })?;
    check_snapshot(&args.dir, &entries, &keys)?;
    if args.yes {
        // With a newer key as well, the open would also rotate the key.
        keys.retain(|key| Some(key.id()) == report.key_id);
        damage.into_iter().for_each(print_line);
        return apply(&args.dir, keys);
    }
    let members = stored.membership.members().keys().copied();
    let others: Vec<u64> = members.filter(|other| *other != stored.id).collect();
    print_plan(stored.id, stored.cluster, &others, stored.last);
    damage.into_iter().for_each(print_line);
    print_line("Nothing was changed. Back up the directory, then run again with --yes.");
    Ok(())
}

/// Reads the log of a stopped node without changing any file.
fn examine(dir: &Path, keys: &[MasterKey]) -> Result<LiveEntries, Failure> {
    let fs = DiskFs::new(dir);
    if let LockState::Held(holder) = fs.lock_state() {
        return Err(format!("{} is locked by {holder}: stop the node first", printable(dir)).into());
    }
    let entries = LiveEntries::with_keys(&fs, None, keys).map_err(settings::encryption::explain)?;
    let report = entries.report();
    if report.summary.log_id.is_some() && report.key_id.is_none() && !keys.is_empty() {
        return Err("a key was given, but the log is not encrypted; omit the key".into());
    }
    Ok(entries)
}

/// Fails if the node could not restore its state without a snapshot from a peer.
fn check_snapshot(dir: &Path, entries: &LiveEntries, keys: &[MasterKey]) -> Result<(), Failure> {
    let fs: Arc<dyn Fs> = Arc::new(DiskFs::new(dir));
    match rescue::check_snapshot(&fs, entries, keys) {
        Ok(()) => Ok(()),
        Err(Error::Log(hardlog::Error::Corrupt(_))) => Err(format!(
            "cannot rescue the node: its snapshot of entry {} is corrupt or missing, and no peer \
             would be left to repair it; run `wal-tool repair {} --from-replica COPY` first",
            entries.report().summary.mark.unwrap_or_default().id.index,
            shell_quote(dir)
        )
        .into()),
        Err(Error::Log(error)) => Err(settings::encryption::explain(error)),
        Err(error @ Error::SnapshotAhead { .. }) => {
            Err(format!("cannot rescue the node: {error}").into())
        }
        Err(error) => Err(format!(
            "cannot rescue the node: {error}; rescue another node, or restore a backup"
        )
        .into()),
    }
}

fn print_plan(id: u64, cluster: u64, others: &[u64], last: Option<EntryId>) {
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
}

fn apply(dir: &Path, keys: Vec<MasterKey>) -> Result<(), Failure> {
    // Faulty entries are harmless if the snapshot covers them.
    let options = Options::new().on_damage(OnDamage::Faulty).snapshots_kept(usize::MAX).keys(keys);
    let (mut log, _) = Log::open(dir, options).map_err(settings::encryption::explain)?;
    let covered = log.snapshot_mark().map(|mark| mark.id.index);
    if let Some(entry) = log.faulty_entries().iter().find(|entry| Some(entry.id.index) > covered) {
        let (index, dir) = (entry.id.index, shell_quote(dir));
        return Err(format!(
            "cannot rescue the node: entry {index} is corrupt, and no peer would be left to repair \
             it; run `wal-tool repair {dir}` first, with --from-replica if another copy exists"
        )
        .into());
    }
    let rescue = Rescue::plan(&log)?;
    let id = rescue.id;
    print_plan(id, rescue.cluster, &rescue.others, rescue.last);
    rescue.apply(&mut log)?;
    log.close()?;
    print_line(format!(
        "Done. Start node {id} as before. Then start new nodes with --create --join,"
    ));
    print_line("empty directories and ids that were never used, and add them one at a time:");
    print_line(format!(
        "  {} client --connect HOST:PORT RAFT ADD ID IP:PORT@RAFTPORT",
        crate::program()
    ));
    Ok(())
}
