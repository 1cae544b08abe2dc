//! Runs the combined test (`hardlog_tests::combined`) for a range of seeds or for a given time.

use std::{
    io::{self, Write},
    process::ExitCode,
    time::{Duration, Instant},
};

use clap::Parser;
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

/// Runs the combined test for a range of seeds or for a given time.
#[derive(Parser)]
#[command(args_override_self = true)]
struct Args {
    /// The first seed.
    #[arg(long, value_name = "SEED", default_value_t = 0)]
    from: u64,
    /// Stop after this many seeds (default: 1000, or no limit with --seconds).
    #[arg(long)]
    count: Option<u64>,
    /// Stop after this many seconds.
    #[arg(long)]
    seconds: Option<u64>,
    /// plain, compressed, encrypted or encrypted-compressed (default: each seed uses the next).
    #[arg(long)]
    mode: Option<Mode>,
    /// Also run each Nth seed with real threads in a temporary directory.
    #[arg(long, value_name = "N")]
    threads_every: Option<u64>,
    /// Make about every tenth simulated step a concurrent backup.
    #[arg(long, group = "simulation")]
    backups: bool,
    /// Make about every eighth simulated step a corruption.
    #[arg(long, group = "simulation")]
    damage: bool,
    /// Check when writes wait or fail, on a volume of `space_needed`.
    #[arg(long, group = "simulation")]
    admission: bool,
    /// Print each simulated step.
    #[arg(long)]
    verbose: bool,
}

fn run_in_temporary_directory(seed: u64, mode: Mode) -> Check<Coverage> {
    let dir = tempfile::tempdir().map_err(|e| format!("failed to create a directory: {e}"))?;
    run_threads(seed, mode, dir.path()).map_err(|failure| format!("with threads, {failure}"))
}

fn main() -> io::Result<ExitCode> {
    let args = Args::parse();
    let count = args.count.unwrap_or(if args.seconds.is_some() { u64::MAX } else { 1000 });
    let (started, limit) =
        (Instant::now(), args.seconds.map_or(Duration::MAX, Duration::from_secs));
    let simulate: fn(u64, Mode, bool) -> Check<Coverage> = match args {
        Args { backups: true, .. } => simulate_backups,
        Args { damage: true, .. } => simulate_damage,
        Args { admission: true, .. } => |seed, _, _| simulate_admission(seed),
        _ => simulate,
    };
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
