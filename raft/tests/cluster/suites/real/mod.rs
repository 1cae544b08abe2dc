//! Runs the suites in real time, with one process per node, real sockets and files, and SIGKILL.
//!
//! ```text
//!   test body ─▶ Processes ─▶ process: Node over a directory   (server)
//!                    ├─▶ Net: every connection between them    (net)
//!                    └─▶ the artifacts of a failed test        (artifacts)
//! ```
//! The test bodies are the same as in the simulator. They run concurrently, because they mostly
//! sleep. All durations, including election timeouts, are divided by [`SCALE`].
//!
//! - `HARDLOG_SUITES_SCALE=1` uses the original durations.
//! - `HARDLOG_SUITES_ONLY=Figure8` runs one test.
//! - `HARDLOG_SUITES_SIDE_BY_SIDE=1` runs the tests sequentially.
//! - `HARDLOG_SUITES_SEED=7` changes the random seed.
//!
//! A timeout means nothing if the machine stalled, so each test measures and prints the longest
//! scheduling delay or sync. If it fails after a stall of more than half the minimum election
//! timeout, it is retried, at most twice.

mod artifacts;
mod net;
mod processes;
mod server;
mod service;

use std::{
    any::Any,
    collections::VecDeque,
    env,
    fs::File,
    io::Write,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use hardlog_effort::setting;
use hardlog_raft::{Config, internal::sim::lab::Compaction};

use self::processes::Processes;
use super::{
    membership, mit_2a, mit_2b, mit_2c, mit_2d,
    seeds::artifact_dir,
    simulated::{NO_SNAPSHOTS, TEN_COMMANDS, quick_config},
};

/// The default factor by which durations are shortened.
const SCALE: u32 = 3;
/// The default number of concurrent tests.
const PARALLEL_RUNS: usize = 6;
/// The maximum number of attempts if the machine stalls during each.
const ATTEMPTS: u32 = 3;

type Body = fn(&mut Processes);

/// A test of a suite.
#[derive(Clone, Copy)]
struct Test {
    name: &'static str,
    size: usize,
    compaction: Compaction,
    /// Whether to use the timing of raft-consensus, whose timeouts are too short to scale down.
    quick: bool,
    body: Body,
}

const fn mit(name: &'static str, size: usize, body: Body) -> Test {
    Test { name, size, compaction: NO_SNAPSHOTS, quick: false, body }
}

/// Ordered from longest to shortest, to minimize the total time.
const TESTS: [Test; 16] = [
    Test { compaction: TEN_COMMANDS, ..mit("SnapshotInstall", 3, mit_2d::snapshot_install) },
    Test {
        compaction: TEN_COMMANDS,
        ..mit("SnapshotInstallUnCrash", 3, mit_2d::snapshot_install_un_crash)
    },
    mit("Figure8Unreliable", 5, mit_2c::figure_8_unreliable),
    mit("Figure8", 5, mit_2c::figure_8),
    mit("Backup", 5, mit_2b::backup),
    mit("Persist2", 5, mit_2c::persist_2),
    mit("ReliableChurn", 5, mit_2c::reliable_churn),
    mit("UnreliableAgree", 5, mit_2c::unreliable_agree),
    mit("ReElection", 3, mit_2a::re_election),
    mit("FailAgree", 3, mit_2b::fail_agree),
    mit("Persist1", 3, mit_2c::persist_1),
    Test { quick: true, ..mit("AddNewServer", 5, membership::add_new_server) },
    Test { quick: true, ..mit("RemoveLeader", 5, membership::remove_leader) },
    mit("InitialElection", 3, mit_2a::initial_election),
    mit("Persist3", 3, mit_2c::persist_3),
    mit("BasicAgree", 3, mit_2b::basic_agree),
];

/// The result of one attempt.
struct Outcome {
    name: &'static str,
    elapsed: Duration,
    stall: Duration,
    /// The failure message, and whether a stall may have caused the failure.
    failed: Option<(String, bool)>,
}

impl Test {
    fn run(&self, scale: u32, attempt: u32) -> Outcome {
        let (config, scale) = match self.quick {
            true => (quick_config(), 1),
            false => (Config::classic(), scale),
        };
        let stall_limit = config.tick * config.election_ticks_min / scale / 2;
        let began = Instant::now();
        let mut stall = Duration::ZERO;
        let failed = catch_unwind(AssertUnwindSafe(|| {
            let settings = (config, self.compaction);
            let seed = setting("HARDLOG_SUITES_SEED", 0) + u64::from(attempt);
            let started = Processes::start(self.size, settings, scale, seed);
            let mut servers = started.expect("the servers start");
            let watch = StallMonitor::start(servers.dir());
            let result = catch_unwind(AssertUnwindSafe(|| (self.body)(&mut servers)));
            stall = watch.longest_stall();
            result.map_err(|panic| {
                let to = artifact_dir(&format!("suites::real::{}", self.name), seed);
                match servers.fail(self.name, &to) {
                    Ok(summary) => eprint!("{summary}"),
                    Err(error) => {
                        eprintln!("cannot save all artifacts in {}: {error}", to.display());
                    }
                }
                text(&*panic)
            })
        }));
        let failed = failed.unwrap_or_else(|panic| Err(text(&*panic))).err();
        let failed = failed.map(|why| (why, stall > stall_limit));
        Outcome { name: self.name, elapsed: began.elapsed(), stall, failed }
    }
}

fn text(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().cloned();
    text.or_else(|| Some((*panic.downcast_ref::<&str>()?).to_owned())).unwrap_or_default()
}

/// Measures the longest scheduling delay or sync.
struct StallMonitor {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Duration>,
}

impl StallMonitor {
    fn start(dir: &Path) -> Self {
        let mut file = File::create(dir.join("watch")).expect("the file should be created");
        let stop = Arc::<AtomicBool>::default();
        let stopped = Arc::clone(&stop);
        let thread = thread::spawn(move || {
            let mut longest = Duration::ZERO;
            let mut round = 0;
            while !stopped.load(Ordering::Relaxed) {
                let (pause, began) = (Duration::from_millis(5), Instant::now());
                thread::sleep(pause);
                longest = longest.max(began.elapsed().saturating_sub(pause));
                round += 1;
                if round % 10 == 0 {
                    let began = Instant::now();
                    let synced = file.write_all(b".").and_then(|()| file.sync_data());
                    synced.expect("the sync should succeed");
                    longest = longest.max(began.elapsed());
                }
            }
            longest
        });
        Self { stop, thread }
    }

    fn longest_stall(self) -> Duration {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("the watch does not panic")
    }
}

#[test]
#[ignore = "slow"]
fn the_suites_pass_in_real_time() {
    let scale = setting("HARDLOG_SUITES_SCALE", SCALE);
    let parallel_runs = setting("HARDLOG_SUITES_SIDE_BY_SIDE", PARALLEL_RUNS);
    let only = env::var("HARDLOG_SUITES_ONLY").ok();
    let selected = |test: &&Test| only.as_ref().is_none_or(|only| only == test.name);
    let waiting: VecDeque<Test> = TESTS.iter().filter(selected).copied().collect();
    assert!(!waiting.is_empty(), "no test has that name");
    let waiting = Mutex::new(waiting);
    let failed = Mutex::new(Vec::new());
    let next = || waiting.lock().unwrap_or_else(PoisonError::into_inner).pop_front();
    let work = || {
        while let Some(test) = next() {
            if let Some(why) = run_with_retries(&test, scale) {
                let line = format!("{}: {why}", test.name);
                failed.lock().unwrap_or_else(PoisonError::into_inner).push(line);
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..parallel_runs {
            scope.spawn(work);
        }
    });
    let failed = failed.into_inner().unwrap_or_else(PoisonError::into_inner);
    assert!(failed.is_empty(), "{failed:#?}");
}

/// Runs a test, retrying after a stall. Returns the failure message if it fails.
fn run_with_retries(test: &Test, scale: u32) -> Option<String> {
    let mut attempt = 1;
    loop {
        let Outcome { name, elapsed, stall, failed } = test.run(scale, attempt);
        let time =
            format!("{:.1} s, longest stall {} ms", elapsed.as_secs_f64(), stall.as_millis());
        let Some((why, stalled)) = failed else {
            eprintln!("{name}: passes in {time}");
            return None;
        };
        eprintln!("{name}: fails after {time}: {why}");
        if !stalled || attempt == ATTEMPTS {
            return Some(why);
        }
        attempt += 1;
    }
}
