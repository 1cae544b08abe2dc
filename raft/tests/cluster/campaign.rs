//! Runs the simulator with thousands of seeds. If one fails, the test saves the trace, the timeline
//! and each node's directory, and prints their location and a command that replays the seed.
//!
//! At the end of a run without injected damage, the offline tools must accept every log. The `sim`
//! binary omits that check, so repeat its failure with `HARDLOG_SEED=N HARDLOG_CLUSTERS=1`.

use std::{
    path::Path,
    sync::atomic::{AtomicU64, Ordering},
};

use hardlog::fs::sim::SimFs;
use hardlog_effort::{budget, setting};
use hardlog_raft::internal::sim::{
    artifacts,
    campaign::{Campaign, run_caught},
    play::{RunOptions, run},
};

/// The number of clusters that the coverage checks need.
const COVERAGE_CLUSTERS: u64 = 1000;

/// The number of runs in which the offline tools have compared logs.
static COMPARED_COUNT: AtomicU64 = AtomicU64::new(0);

fn assert_sound(disks: &[&SimFs]) {
    crate::tools::assert_sound(disks.iter().copied());
    COMPARED_COUNT.fetch_add(u64::from(disks.len() > 1), Ordering::Relaxed);
}

/// Set `HARDLOG_CLUSTERS=N` to run more seeds.
#[test]
fn simulated_clusters_preserve_all_invariants_under_faults() {
    let clusters = setting("HARDLOG_CLUSTERS", budget(4, COVERAGE_CLUSTERS));
    let first = setting("HARDLOG_SEED", 0);
    let campaign = Campaign::new(first..first + clusters, 2, RunOptions::default());
    let summary = campaign.with_final_check(assert_sound).run();
    let compared_count = COMPARED_COUNT.load(Ordering::Relaxed);
    println!("the tools have compared the logs of {compared_count} clusters");
    if let Some(failed) = summary.failed {
        let violation = failed.breach.map_or(String::new(), |violation| violation.to_string());
        let seed = failed.seed;
        let again = run_caught(seed, &RunOptions { events: true, ..RunOptions::default() });
        let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("campaign/seed-{seed}"));
        let left = artifacts::write(&dir, &again.events, &again.disks);
        panic!(
            "seed {seed} broke {violation}\n{}replay: \
             cargo run -p hardlog-raft --profile ci --bin sim -- --seed {seed}",
            left.unwrap_or_else(|error| format!("{}: {error}\n", dir.display()))
        );
    }
    // Check that the runs exercised enough activity and faults to be meaningful.
    let tally = summary.tally;
    assert!(tally.committed > 0 && tally.faults > 0, "{tally:?}");
    if clusters < COVERAGE_CLUSTERS {
        return;
    }
    assert!(tally.committed > 50_000 && tally.writes > 50_000 && tally.reads > 20_000, "{tally:?}");
    assert!(compared_count > 100, "{compared_count}");
    assert!(tally.torn_tails > 100 && tally.incidents > 40, "{tally:?}");
    assert!(tally.starts > 6_600 && tally.faults > 15_000, "{tally:?}");
    assert!(tally.terms > 2_000 && tally.snapshots > 660 && tally.retired > 100, "{tally:?}");
}

#[test]
fn runs_are_deterministic_and_differ_by_seed() {
    let options = RunOptions::default();
    let mut traces = Vec::new();
    let count = budget(2, 20);
    for seed in 100..100 + count {
        let (first, second) = (run(seed, &options), run(seed, &options));
        assert_eq!(first.trace, second.trace, "seed {seed} is not deterministic");
        assert_eq!(first, second, "seed {seed} is not deterministic");
        traces.push(first.trace);
    }
    // Enabling text output does not change the run.
    let text = run(100, &RunOptions { text: true, ..options });
    assert_eq!(text.trace, traces[0]);
    assert!(text.lines.len() > 100);
    traces.sort_unstable();
    traces.dedup();
    assert_eq!(traces.len() as u64, count, "two seeds gave the same run");
}
