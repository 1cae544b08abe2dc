//! Runs the combined test (`hardlog_tests::combined`) for a range of seeds or for a given time.

use std::{
    io::{self, Write},
    process::ExitCode,
    time::{Duration, Instant},
};

use hardlog_tests::{
    Check,
    combined::{
        CountingAllocator, Coverage, add_coverage, run_shared_writer, run_threads, simulate,
        simulate_admission, simulate_backups, simulate_damage, tolerance::Tolerance,
    },
    mode::Mode,
};

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

const USAGE: &str = "\
usage: combined [--from SEED] [--count N] [--seconds N] [--mode MODE] [--threads-every N]
                [--backups | --damage | --admission] [--verbose]
  --from SEED        the first seed (default 0)
  --count N          stop after N seeds (default 1000, or no limit with --seconds)
  --seconds N        stop after N seconds
  --mode MODE        plain, compressed, encrypted or encrypted-compressed
                     (default: each seed uses the next of these)
  --threads-every N  also run each Nth seed with real threads in a temporary directory
  --backups          make about every tenth simulated step a concurrent backup
  --damage           make about every eighth simulated step a corruption
  --admission        check when writes wait or fail, on a volume of `space_needed`
  --verbose          print each simulated step";

type Simulation = fn(u64, Mode, bool) -> Check<Coverage>;

#[derive(Default)]
struct Args {
    from: u64,
    count: Option<u64>,
    seconds: Option<u64>,
    mode: Option<Mode>,
    threads_every: Option<u64>,
    simulate: Option<Simulation>,
    verbose: bool,
}

fn parse() -> Option<Args> {
    let (mut args, mut words) = (Args::default(), std::env::args().skip(1));
    while let Some(word) = words.next() {
        let mut number = || words.next()?.parse::<u64>().ok();
        match word.as_str() {
            "--from" => args.from = number()?,
            "--count" => args.count = Some(number()?),
            "--seconds" => args.seconds = Some(number()?),
            "--threads-every" => args.threads_every = Some(number()?),
            "--mode" => args.mode = Some(words.next()?.parse().ok()?),
            "--backups" => args.simulate = Some(simulate_backups),
            "--damage" => args.simulate = Some(simulate_damage),
            "--admission" => args.simulate = Some(|seed, _, _| simulate_admission(seed)),
            "--verbose" => args.verbose = true,
            _ => return None,
        }
    }
    Some(args)
}

fn run_in_temporary_directory(seed: u64, mode: Mode) -> Check<Coverage> {
    let dir = tempfile::tempdir().map_err(|e| format!("failed to create a directory: {e}"))?;
    run_threads(seed, mode, dir.path()).map_err(|failure| format!("with threads, {failure}"))
}

fn main() -> io::Result<ExitCode> {
    let Some(args) = parse() else {
        eprintln!("{USAGE}");
        return Ok(ExitCode::from(2));
    };
    let count = args.count.unwrap_or(if args.seconds.is_some() { u64::MAX } else { 1000 });
    let (started, limit) =
        (Instant::now(), args.seconds.map_or(Duration::MAX, Duration::from_secs));
    let simulate = args.simulate.unwrap_or(simulate);
    let (mut out, mut coverage) = (io::stdout(), Coverage::new());
    coverage.extend(Tolerance::ALL.iter().map(|tolerance| (tolerance.event(), 0)));
    let (mut passed, mut failed, mut end) = (0, 0, args.from);
    for seed in
        (args.from..args.from.saturating_add(count)).take_while(|_| started.elapsed() < limit)
    {
        let mode = args.mode.unwrap_or(Mode::of_seed(seed));
        let uses_threads = args.threads_every.is_some_and(|every| seed.is_multiple_of(every));
        let threaded = uses_threads
            .then(|| [run_in_temporary_directory(seed, mode), run_shared_writer(seed, mode)]);
        for result in threaded.into_iter().flatten().chain([simulate(seed, mode, args.verbose)]) {
            match result {
                Ok(more) => {
                    passed += 1;
                    add_coverage(&mut coverage, more);
                }
                Err(failure) => {
                    failed += 1;
                    writeln!(out, "{failure}")?;
                }
            }
        }
        end = seed + 1;
    }
    let count_of = |event| coverage.get(event).copied().unwrap_or(0);
    let backups = count_of("concurrent backups complete");
    let on_full_disk = count_of("concurrent backups complete on a full disk");
    for (event, count) in coverage {
        writeln!(out, "{count:>12} {event}")?;
    }
    writeln!(out, "{backups} concurrent backups were complete, {on_full_disk} on a full disk")?;
    writeln!(out, "seeds {}..{end} in {:.0?}", args.from, started.elapsed())?;
    writeln!(out, "{passed} passed, {failed} failed")?;
    Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
