//! Measures a three-node openraft cluster on hardlog and on raft-log. Only the log store differs
//! between the clusters. See `docs/benchmarking.md`.

mod cluster;
mod databend;
mod machine;
mod network;

use std::{
    io::{self, Write},
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use clap::{CommandFactory, Parser, error::ErrorKind};
use cluster::{COMMAND_LEN, Load, NODES, Store};
use hardlog_benches::{
    cli::{self, Timing, named, positive},
    data::Rng,
    raw::RawFile,
    rounds::{RAW, Rounds, Schedule},
    stats::spread,
    store::Result,
    table::{Quantity, decimal, heading, row, time, whole},
    trial::Trial,
};

openraft::declare_raft_types!(pub C: D = String, R = u64);

const STORES: &[(&str, Store)] = &[
    ("hardlog", Store::Hardlog),
    ("plain", Store::Plain),
    ("raft-log", Store::RaftLog(None)),
    ("raft-log-eager", Store::RaftLog(Some(Duration::ZERO))),
];

const QUANTITIES: [Quantity<Trial>; 4] = [
    Quantity::new("writes/s", Trial::rate, whole),
    Quantity::new("p50", |trial| trial.samples.percentile(0.5), time),
    Quantity::new("p99", |trial| trial.samples.percentile(0.99), time),
    Quantity::new("CPU time per write", Trial::cpu_per_write, time),
];

/// The raw baseline only detects disturbances, so it runs for this fraction of a trial.
const RAW_DIVISOR: u32 = 4;

struct Settings<'a> {
    /// The directory of each node. The raw baseline uses the first.
    dirs: [&'a Path; NODES],
    stores: Vec<(&'static str, Store)>,
    clients: Vec<usize>,
    rate: Option<usize>,
    schedule: Schedule,
}

/// Measures a three-node openraft cluster on several log stores, and prints Markdown tables.
#[derive(Parser)]
#[command(args_override_self = true)]
struct Args {
    /// One directory that the nodes share, or one for each node.
    #[arg(required = true)]
    dirs: Vec<PathBuf>,
    /// Run only these stores: hardlog (with Node), plain, raft-log, raft-log-eager (without its
    /// batching delay).
    #[arg(long, value_delimiter = ',', value_parser = |name: &str| named(STORES, |it| it.0, name))]
    stores: Vec<(&'static str, Store)>,
    /// The numbers of clients.
    #[arg(long, value_delimiter = ',', value_parser = positive::<usize>, default_value = "1,256")]
    clients: Vec<usize>,
    /// Offer this many writes per second in all, to compare latencies at equal load.
    #[arg(long, value_parser = positive::<usize>)]
    rate: Option<usize>,
    #[command(flatten)]
    timing: Timing,
}

fn main() -> ExitCode {
    let Args { dirs, stores, clients, rate, timing } = Args::parse();
    if ![1, NODES].contains(&dirs.len()) {
        Args::command().error(ErrorKind::WrongNumberOfValues, "expected 1 or 3 directories").exit();
    }
    let dirs = std::array::from_fn(|node| &*dirs[node % dirs.len()]);
    let stores = if stores.is_empty() { STORES.to_vec() } else { stores };
    let schedule = timing.or(Schedule::new(5, Duration::from_secs(3)));
    let result = run(&Settings { dirs, stores, clients, rate, schedule });
    cli::exit_code(
        result.map_err(|e| format!("cannot measure in {}: {e}", dirs[0].display()).into()),
    )
}

fn run(settings: &Settings<'_>) -> Result<()> {
    let Settings { dirs, stores, schedule, .. } = settings;
    let dir = dirs[0];
    let raw_dir = tempfile::tempdir_in(dir)?;
    let mut raw = RawFile::prepared_until(raw_dir.path(), &|| false)?;
    let payload = Rng::new(1).bytes(COMMAND_LEN);
    for &clients in &settings.clients {
        let rounds = schedule.run(1 + stores.len(), |contender| {
            if contender == RAW {
                return Ok(Trial::run(dir, schedule.span / RAW_DIVISOR, || raw.commit(&payload))?);
            }
            let scratch = dirs.iter().map(tempfile::tempdir_in).collect::<io::Result<Vec<_>>>()?;
            // Dropping the runtime ends every task of this trial before its files are removed.
            let runtime = tokio::runtime::Builder::new_multi_thread().enable_time().build()?;
            let (_, store) = stores[contender - 1];
            let load = Load { clients, rate: settings.rate };
            runtime.block_on(cluster::trial(store, &scratch, load, schedule.span))
        })?;
        print(settings, clients, &rounds)?;
    }
    Ok(())
}

fn print(settings: &Settings<'_>, clients: usize, rounds: &Rounds<Trial>) -> io::Result<()> {
    let mut out = io::stdout();
    writeln!(out, "### 3 nodes, clients: {clients} (rounds: {})\n", rounds.disturbance)?;
    writeln!(out, "{}", heading(&[""], &QUANTITIES.map(|quantity| quantity.name)))?;
    let names = ["raw, one writer"].into_iter().chain(settings.stores.iter().map(|store| store.0));
    let rows: Vec<_> = names.zip(&rounds.by_contender).collect();
    for (name, trials) in &rows {
        let cells = QUANTITIES.map(|of| with_range(of.values(trials), of.format));
        writeln!(out, "{}", row(&[name], &cells))?;
    }
    let find = |wanted| rows.iter().find(|(name, _)| *name == wanted).map(|(_, trials)| trials);
    let others = ["raft-log", "raft-log-eager"].map(|other| ("hardlog", other));
    for (first, second) in others.into_iter().chain([("plain", "hardlog")]) {
        if let Some((ours, theirs)) = find(first).zip(find(second)) {
            let cells = QUANTITIES.map(|of| with_range(of.ratios(ours, theirs), decimal));
            writeln!(out, "{}", row(&[&format!("{first} ÷ {second}")], &cells))?;
        }
    }
    writeln!(out)
}

/// Formats the median, minimum and maximum of the rounds.
fn with_range(values: Vec<f64>, format: fn(f64) -> String) -> String {
    let Some((median, low, high)) = spread(&values) else { return "–".into() };
    format!("{} ({} – {})", format(median), format(low), format(high))
}
