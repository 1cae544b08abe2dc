//! `compare DIR`: runs the same workloads on hardlog, on other stores that can hold a Raft log, and
//! on raw files. See `docs/benchmarking.md`.

use std::{
    io::{self, Write},
    path::{Path, PathBuf},
    process::ExitCode,
};

use compare::{
    store::{self, ALL, Result},
    table::{ResultTable, summary},
    work::{Plan, buffered, disturbed, sealed, threads, writes},
};
use hardlog_benches::trial::parse_span;

const USAGE: &str = "\
usage: compare DIR [OPTION]...

Runs the same workloads on all stores and prints Markdown tables. DIR must exist; the stores are
created in temporary directories inside it.

  --quick           run a short smoke test; the results are not meaningful
  --rounds N        report medians over N rounds (default: 5)
  --seconds S       let each store write for S seconds per round (default: 4)
  --only WORKLOAD   growing, steady, threads, disturbed, buffered or sealed; may be repeated
  --size SIZE       128B, 4KiB, 16KiB, 64KiB, 1MiB or 64x256B, for growing, steady and disturbed;
                    may be repeated
  --threads N       run threads with N threads (default: 8 and 64)
  --mib N           the MiB of data in disturbed, buffered and sealed (default: 1024)
  --plots DIR       write the latency plots of disturbed to DIR
  --stores A,B      run only these stores: hardlog, raft-engine, rocksdb, redb, fjall, sled,
                    okaywal, raft-log, sqlite
";

const SLED: &str = "\
On Linux, sled's flush uses sync_file_range, which does not flush the disk's write cache. Its
synced results therefore reflect a weaker guarantee than those of the other stores.";

/// A workload: its `--only` name and the function that runs it.
type Work = (&'static str, fn(&Plan) -> Result<Vec<ResultTable>>);

const WORKS: [Work; 6] = [
    ("growing", writes::growing),
    ("steady", writes::steady),
    ("threads", threads::run),
    ("disturbed", disturbed::run),
    ("buffered", buffered::run),
    ("sealed", sealed::run),
];

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    let done = match words.as_slice() {
        [sealed::FILL, name, mib, dir] => {
            child(mib, |mib| sealed::fill_child(name, mib, Path::new(dir)))
        }
        [sealed::OPEN, name, mib, dir] => {
            child(mib, |mib| sealed::open_child(name, mib, Path::new(dir)))
        }
        _ => match parse(&words) {
            Some((plan, works)) => run(&plan, &works),
            None => {
                let _ = io::stderr().write_all(USAGE.as_bytes());
                return ExitCode::from(2);
            }
        },
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(io::stderr(), "{error}");
            ExitCode::FAILURE
        }
    }
}

fn child(mib: &str, work: impl FnOnce(u64) -> Result<()>) -> Result<()> {
    work(mib.parse()?)
}

fn parse(words: &[&str]) -> Option<(Plan, Vec<Work>)> {
    let (mut dir, mut only) = (None, Vec::new());
    let mut plan = Plan {
        dir: PathBuf::new(),
        rounds: 5,
        span: None,
        mib: None,
        threads: None,
        plots: None,
        quick: false,
        shapes: Vec::new(),
        kinds: ALL.to_vec(),
    };
    let mut words = words.iter();
    while let Some(word) = words.next() {
        match *word {
            "--quick" => plan.quick = true,
            "--rounds" => plan.rounds = words.next()?.parse().ok().filter(|n| *n > 0)?,
            "--seconds" => plan.span = Some(parse_span(words.next()?)?),
            "--mib" => plan.mib = Some(words.next()?.parse().ok().filter(|n| *n > 0)?),
            "--threads" => plan.threads = Some(words.next()?.parse().ok().filter(|n| *n > 0)?),
            "--plots" => plan.plots = Some(words.next()?.into()),
            "--only" => {
                let name = words.next()?;
                only.push(*WORKS.iter().find(|work| work.0 == *name)?);
            }
            "--size" => plan.shapes.push(words.next()?.parse().ok()?),
            "--stores" => {
                let named = words.next()?.split(',');
                plan.kinds = named.map(store::named).collect::<Option<_>>()?;
            }
            word if word.starts_with('-') => return None,
            word => dir = dir.xor(Some(PathBuf::from(word))),
        }
    }
    plan.dir = dir?;
    Some((plan, if only.is_empty() { WORKS.to_vec() } else { only }))
}

fn run(plan: &Plan, works: &[Work]) -> Result<()> {
    let mut tables = Vec::new();
    for (_, work) in works {
        for table in work(plan)? {
            writeln!(io::stdout(), "{}", table.markdown())?;
            tables.push(table);
        }
    }
    if plan.kinds.iter().any(|kind| kind.name == "sled") {
        writeln!(io::stdout(), "{SLED}\n")?;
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
            &["-h"],
        ] {
            assert!(parse(words).is_none(), "{words:?}");
        }
        let (plan, works) = parse(&["d", "--stores", "redb,hardlog", "--only", "steady"]).unwrap();
        assert_eq!(
            plan.kinds.iter().map(|kind| kind.name).collect::<Vec<_>>(),
            ["redb", "hardlog"]
        );
        assert_eq!(works.len(), 1);
    }
}
