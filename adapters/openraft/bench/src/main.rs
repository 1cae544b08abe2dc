//! Measures a three-node openraft cluster on hardlog and on raft-log. Only the log store differs
//! between the clusters. See `docs/benchmarking.md`.

mod cluster;
mod databend;
mod machine;
mod network;

use std::{
    io::{self, Write},
    path::Path,
    process::ExitCode,
    time::Duration,
};

use cluster::{COMMAND_LEN, Load, NODES, Store};
use hardlog_benches::{
    cli::{self, Timing, list, positive},
    data::Rng,
    raw::RawFile,
    rounds::{RAW, Rounds, Schedule},
    stats::spread,
    store::Result,
    table::{Quantity, decimal, heading, row, time, whole},
    trial::Trial,
};

openraft::declare_raft_types!(pub C: D = String, R = u64);

const USAGE: &str = "\
usage: hardlog-openraft-bench DIR [DIR DIR] [OPTION]...

Measures a three-node openraft cluster on several log stores, and prints Markdown tables. The nodes
share one directory, or each has its own.

  --stores A,B       run only these stores: hardlog (with Node), plain, raft-log,
                     raft-log-eager (without its batching delay)
  --clients 1,256    the numbers of clients
  --rate N           offer N writes per second in all, to compare latencies at equal load
  --seconds 3        the duration of each trial
  --rounds 5         report medians over this many rounds
  --repeats N        repeat at most N disturbed rounds (default: half of the rounds)";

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

fn main() -> ExitCode {
    cli::main(USAGE, |words| {
        let settings = parse(words)?;
        let dir = settings.dirs[0].display();
        Some(run(&settings).map_err(|e| format!("cannot measure in {dir}: {e}").into()))
    })
}

fn parse<'a>(args: &[&'a str]) -> Option<Settings<'a>> {
    let dir_count = args.iter().take_while(|word| !word.starts_with('-')).count();
    let (dirs, options) = args.split_at(dir_count);
    let dirs = match dirs {
        [shared] => [Path::new(*shared); NODES],
        own => <[&str; NODES]>::try_from(own).ok()?.map(Path::new),
    };
    let mut words = options.iter().copied();
    let mut settings = Settings {
        dirs,
        stores: STORES.to_vec(),
        clients: vec![1, 256],
        rate: None,
        schedule: Schedule::new(5, Duration::from_secs(3)),
    };
    let mut timing = Timing::default();
    let named = |word: &str| STORES.iter().copied().find(|(name, _)| *name == word);
    while let Some(option) = words.next() {
        let value = words.next()?;
        match option {
            "--stores" => settings.stores = list(value, named)?,
            "--clients" => settings.clients = list(value, positive)?,
            "--rate" => settings.rate = Some(positive(value)?),
            _ => timing.set(option, value)?,
        }
    }
    Some(Settings { schedule: timing.or(settings.schedule), ..settings })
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
