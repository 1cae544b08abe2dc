//! `compare DIR`: runs the same workloads on hardlog, on other stores that can hold a Raft log, and
//! on raw files. See `docs/benchmarking.md`.

use std::{
    io::{self, Write},
    path::PathBuf,
    process::ExitCode,
    time::Duration,
};

use clap::Parser;
use compare::{
    store::{ALL, Kind, Result},
    table::{ResultTable, summary},
    work::{Comparison, disturbed, sealed, writes},
};
use hardlog_benches::{
    arrivals::parse_load,
    cli::{self, named, positive},
    measure::{self, Plan, PlanArgs},
};

/// Runs the same workloads on all stores and prints Markdown tables. The default of --prefill is 0.
#[derive(Parser)]
#[command(args_override_self = true)]
struct Args {
    /// An existing directory. The stores are created in temporary directories inside it.
    dir: PathBuf,
    /// growing, steady, threads, disturbed or sealed; may be repeated.
    #[arg(long, value_name = "WORKLOAD", value_parser = |name: &str| named(&WORKS, |it| it.0, name))]
    only: Vec<Work>,
    /// Run only these stores: hardlog, raft-engine and, if their features are on, rocksdb, redb,
    /// okaywal, raft-log, sqlite.
    #[arg(long, value_delimiter = ',', value_parser = |name: &str| named(ALL, |it| it.name, name))]
    stores: Vec<Kind>,
    /// Run a short smoke test; the results are not meaningful.
    #[arg(long)]
    quick: bool,
    /// The numbers of threads in threads.
    #[arg(long, value_delimiter = ',', value_parser = positive::<usize>, default_value = "8,64")]
    threads: Vec<usize>,
    /// In growing, steady and threads, offer each store this share of the slowest one's maximum
    /// rate, such as 0.5 (default: full speed).
    #[arg(long, value_parser = parse_load)]
    load: Option<f64>,
    /// The MiB of data in disturbed and sealed (default: 1024).
    #[arg(long, value_parser = positive::<u64>)]
    mib: Option<u64>,
    #[command(flatten)]
    plan: PlanArgs,
}

const QUICK_SPAN: Duration = Duration::from_millis(100);

/// A workload: its `--only` name and the function that runs it.
type Work = (&'static str, fn(&Comparison) -> Result<Vec<ResultTable>>);

const WORKS: [Work; 5] = [
    ("growing", writes::growing),
    ("steady", writes::steady),
    ("threads", writes::threads),
    ("disturbed", disturbed::run),
    ("sealed", sealed::run),
];

fn main() -> ExitCode {
    cli::child(|words, dir| measure::sealed::child(words, dir, ALL))
        .unwrap_or_else(|| cli::exit_code(run(Args::parse())))
}

fn run(args: Args) -> Result<()> {
    let Args { quick, load, mib, threads, .. } = args;
    let mut plan = Plan { prefill_bytes: 0, quick, load, ..Plan::new(&args.dir) }.with(args.plan);
    if quick {
        plan.timing.span.get_or_insert(QUICK_SPAN);
    }
    let kinds = if args.stores.is_empty() { ALL.to_vec() } else { args.stores };
    let comparison = Comparison { plan, kinds, mib, threads };
    let mut tables = Vec::new();
    for (_, work) in if args.only.is_empty() { &WORKS[..] } else { &args.only } {
        for table in work(&comparison)? {
            writeln!(io::stdout(), "{}", table.markdown())?;
            tables.push(table);
        }
    }
    writeln!(io::stdout(), "### All ratios\n\n{}", summary(&tables))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_arguments_are_rejected_and_valid_ones_are_parsed() {
        let parse =
            |line: &str| Args::try_parse_from(["compare", "d"].into_iter().chain(line.split(' ')));
        for line in
            ["b", "--rounds=0", "--seconds=0", "--seconds=-1", "--mib=0", "--size=5", "--load=0"]
        {
            assert!(parse(line).is_err(), "{line}");
        }
        let args = parse("--stores raft-engine,hardlog --only steady").unwrap();
        assert_eq!(
            (args.stores[0].name, args.stores.len(), args.only.len()),
            ("raft-engine", 2, 1)
        );
    }
}
