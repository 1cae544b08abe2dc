//! Selects the seeds of a test, and saves the artifacts of a failed seed.
//!
//! A test runs its seeds in sequence. `HARDLOG_SUITES_SEEDS=A..B` overrides them (B is exclusive).
//! A failed seed is run again with tracing. Its trace, its timeline and each node's files are saved
//! in `HARDLOG_SUITES_OUT`, or by default in Cargo's temporary directory for tests.

use std::{
    env, fs,
    ops::Range,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    path::{Path, PathBuf},
    thread,
};

use hardlog_effort::{budget, is_full};
use hardlog_raft::{
    internal::sim::{
        artifacts,
        lab::{Lab, Seed},
    },
    trace::{EventKind, Header, Tracer},
};

/// The environment variable that overrides a test's seeds.
const SEEDS: &str = "HARDLOG_SUITES_SEEDS";
/// The environment variable that sets the directory for failed runs.
const OUT: &str = "HARDLOG_SUITES_OUT";

/// A test fixture that contains a simulated cluster.
pub(crate) trait Simulated {
    fn lab(&self) -> &Lab;
}

impl Simulated for Lab {
    fn lab(&self) -> &Lab {
        self
    }
}

/// Returns the seeds from the environment, if set.
fn seeds_from_env() -> Option<Range<u64>> {
    let text = env::var(SEEDS).ok()?;
    Some(range(&text).unwrap_or_else(|| panic!("{SEEDS}={text} is not a range A..B")))
}

fn range(text: &str) -> Option<Range<u64>> {
    let (from, to) = text.split_once("..")?;
    Some(from.parse().ok()?..to.parse().ok()?)
}

/// Returns whether tests run all of their default seeds. Assertions on how often a random event
/// occurred are valid only then.
pub(crate) fn uses_default_seeds() -> bool {
    seeds_from_env().is_none() && is_full()
}

/// Runs `body` on a new cluster for each seed, by default `0..count` at full effort and seed 0
/// otherwise. Returns the number of seeds.
pub(crate) fn each_seed<T: Simulated>(
    count: u64,
    new_cluster: impl Fn(Seed) -> T,
    body: impl Fn(&mut T),
) -> u64 {
    run_seeds(seeds_from_env().unwrap_or(0..budget(1, count)), new_cluster, body)
}

fn run_seeds<T: Simulated>(
    seeds: Range<u64>,
    new_cluster: impl Fn(Seed) -> T,
    body: impl Fn(&mut T),
) -> u64 {
    for seed in seeds.clone() {
        eprintln!("seed {seed}");
        let mut cluster = new_cluster(seed.into());
        let run = catch_unwind(AssertUnwindSafe(|| body(&mut cluster)));
        if let Err(panic) = run {
            let nodes = (1..=cluster.lab().size() as u64).collect();
            report_failure(&Header::of_run("suite", seed, nodes), &new_cluster, &body);
            resume_unwind(panic);
        }
    }
    seeds.end.saturating_sub(seeds.start)
}

/// Returns the current test's name, which is the thread's name. In a single-threaded run, it is
/// taken from the command line instead.
fn test_name() -> String {
    let thread = thread::current();
    let name = thread.name().filter(|name| name.contains("::")).map(str::to_owned);
    let name = name.or_else(|| env::args().skip(1).find(|arg| arg.contains("::")));
    name.unwrap_or_else(|| "suite".to_owned())
}

/// Returns the directory for the artifacts of a failed run.
pub(crate) fn artifact_dir(test: &str, seed: u64) -> PathBuf {
    let out = env::var_os(OUT).map(PathBuf::from);
    let out = out.unwrap_or_else(|| Path::new(env!("CARGO_TARGET_TMPDIR")).join("suites"));
    out.join(format!("{}-{seed}", test.replace("::", "-")))
}

/// Reruns a failed seed with tracing, saves the artifacts, and prints a command that replays it.
fn report_failure<T: Simulated>(
    header: &Header,
    new_cluster: &impl Fn(Seed) -> T,
    body: &impl Fn(&mut T),
) {
    let number = header.seed.expect("a run has a seed");
    let test = test_name();
    let (tracer, recording) = Tracer::to_memory(header);
    tracer.note(0, || EventKind::mark("test", test.clone()));
    let mut cluster = new_cluster(Seed { number, tracer: tracer.clone() });
    let failed = catch_unwind(AssertUnwindSafe(|| body(&mut cluster))).is_err();
    tracer.note(0, || EventKind::mark(if failed { "fail" } else { "pass" }, test.clone()));
    let dir = artifact_dir(&test, number);
    match artifacts::write(&dir, &recording.bytes(), &cluster.lab().disks()) {
        Ok(summary) => eprint!("{summary}"),
        Err(error) => eprintln!("cannot save all artifacts in {}: {error}", dir.display()),
    }
    let seeds = format!("{number}..{}", number + 1);
    eprintln!(
        "replay: {SEEDS}={seeds} cargo test -p hardlog-raft --test cluster -- \
         --exact {test} --include-ignored"
    );
}

#[test]
fn the_seed_setting_is_parsed_as_a_range() {
    assert_eq!(range("3..17"), Some(3..17));
    for invalid in ["", "3", "3..", "..4", "a..b", "3...4"] {
        assert_eq!(range(invalid), None, "{invalid:?}");
    }
}

/// A test that fails on seed 2 saves that seed's trace and every node's log.
#[test]
fn a_seed_that_fails_leaves_its_trace_and_directories() {
    use super::{
        harness::{command, one},
        simulated::NO_SNAPSHOTS,
    };
    let new_cluster = |seed| Lab::new(3, hardlog_raft::Config::classic(), NO_SNAPSHOTS, seed);
    let ran = std::cell::Cell::new(0);
    let result = catch_unwind(AssertUnwindSafe(|| {
        run_seeds(0..4, new_cluster, |c| {
            one(c, 7, 3, true);
            ran.set(ran.get() + 1);
            // Fail on the third seed, and again when it is replayed.
            assert!(ran.get() < 3, "the seed must fail");
            assert_eq!(c.applied(0, 1).as_deref(), Some(&command(7)[..]));
        });
    }));
    assert!(result.is_err() && ran.get() == 4, "{}", ran.get());
    let test = "suites::seeds::a_seed_that_fails_leaves_its_trace_and_directories";
    let dir = artifact_dir(test, 2);
    assert!(dir.ends_with(format!("{}-2", test.replace("::", "-"))), "{}", dir.display());
    let trace =
        fs::read_to_string(dir.join("trace.ndjson")).expect("the trace should have been saved");
    assert!(trace.contains("\"seed\":2") && trace.contains("\"what\":\"fail\""), "{trace}");
    let page =
        fs::read_to_string(dir.join("timeline.html")).expect("the timeline should have been saved");
    assert!(page.ends_with("</html>\n") && page.contains("a_seed_that_fails_leaves"), "{page}");
    for node in 1..=3 {
        let files = fs::read_dir(dir.join(format!("node-{node}")))
            .expect("the node's directory should have been saved");
        assert!(files.count() >= 2, "files of node {node}");
    }
    fs::remove_dir_all(dir).expect("the data should be as the test wrote it");
}
