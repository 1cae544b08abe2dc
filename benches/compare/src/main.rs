//! `compare DIR`: runs the same workloads on hardlog, on other stores that can hold a Raft log, and
//! on raw files. See `docs/benchmarking.md`.

use std::{
    io::{self, Write},
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use compare::{
    store::{self, ALL, Result},
    table::{ResultTable, summary},
    work::{Comparison, disturbed, sealed, writes},
};
use hardlog_benches::{
    arrivals::parse_load,
    cli::{self, list, positive},
    measure::{self, Plan},
};

const USAGE: &str = "\
usage: compare DIR [OPTION]...

Runs the same workloads on all stores and prints Markdown tables. DIR must exist; the stores are
created in temporary directories inside it. The default of --prefill is 0.

  --only WORKLOAD   growing, steady, threads, disturbed or sealed; may be repeated
  --stores A,B      run only these stores: hardlog, raft-engine and, if their features are on,
                    rocksdb, redb, okaywal, raft-log, sqlite
  --quick           run a short smoke test; the results are not meaningful
  --threads 8,64    the numbers of threads in threads
  --load SHARE      in growing, steady and threads, offer each store this share of the slowest
                    one's maximum rate, such as 0.5 (default: full speed)
  --mib N           the MiB of data in disturbed and sealed (default: 1024)
  --plots DIR       write the latency plots of disturbed to DIR";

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
    cli::main(&format!("{USAGE}\n{}", measure::USAGE), |words| {
        let child = measure::sealed::child(words, ALL);
        child.or_else(|| parse(words).map(|(comparison, works)| run(&comparison, &works)))
    })
}

fn parse(words: &[&str]) -> Option<(Comparison, Vec<Work>)> {
    let mut dir = None;
    let mut only = Vec::new();
    let mut of = Comparison {
        plan: Plan { prefill_bytes: 0, ..Plan::new(Path::new("")) },
        kinds: ALL.to_vec(),
        mib: None,
        threads: vec![8, 64],
        plots: None,
    };
    let mut words = words.iter().copied();
    while let Some(word) = words.next() {
        match word {
            "--quick" => {
                of.plan.quick = true;
                of.plan.timing.span.get_or_insert(QUICK_SPAN);
            }
            "--load" => of.plan.load = Some(parse_load(words.next()?)?),
            "--mib" => of.mib = Some(positive(words.next()?)?),
            "--threads" => of.threads = list(words.next()?, positive)?,
            "--plots" => of.plots = Some(words.next()?.into()),
            "--only" => {
                let name = words.next()?;
                only.push(*WORKS.iter().find(|work| work.0 == name)?);
            }
            "--stores" => {
                of.kinds = list(words.next()?, store::named)?;
            }
            option if option.starts_with('-') => of.plan.set(option, words.next()?)?,
            _ if dir.is_some() => return None,
            _ => dir = Some(PathBuf::from(word)),
        }
    }
    of.plan.dir = dir?;
    Some((of, if only.is_empty() { WORKS.to_vec() } else { only }))
}

fn run(comparison: &Comparison, works: &[Work]) -> Result<()> {
    let mut tables = Vec::new();
    for (_, work) in works {
        for table in work(comparison)? {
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
        for words in [
            &[][..],
            &["a", "b"],
            &["a", "--rounds", "0"],
            &["a", "--seconds", "0"],
            &["a", "--seconds", "-1"],
            &["a", "--mib", "0"],
            &["a", "--size", "5"],
            &["a", "--load", "0"],
            &["-h"],
        ] {
            assert!(parse(words).is_none(), "{words:?}");
        }
        let (comparison, works) =
            parse(&["d", "--stores", "redb,hardlog", "--only", "steady"]).unwrap();
        assert_eq!(
            comparison.kinds.iter().map(|kind| kind.name).collect::<Vec<_>>(),
            ["redb", "hardlog"]
        );
        assert_eq!(works.len(), 1);
    }
}
