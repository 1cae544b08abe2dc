//! A fixed set of seeds of the combined test (`hardlog_tests::combined`).
//!
//! To run others: `cargo run -p hardlog-tests --bin combined -- --from SEED --seconds 600`.

mod regressions;

use std::{ops::Range, process::Command};

use hardlog_effort::{budget, is_full};
use hardlog_tests::{
    combined::{
        Coverage, add_coverage, run_shared_writer, run_threads, simulate, simulate_backups,
        simulate_damage, tolerance::Tolerance,
    },
    mode::Mode,
};

/// Checks that the `events` occurred. The few seeds of a quick run need not reach all of them.
fn assert_reached(coverage: &Coverage, events: &[&str]) {
    assert!(!coverage.is_empty(), "nothing happened");
    if !is_full() {
        // A short run need not reach every event.
        return;
    }
    for event in events {
        assert!(coverage.get(event).is_some_and(|count| *count > 0), "no {event}: {coverage:?}");
    }
}

/// Checks that an operation that may be refused has usually succeeded.
fn assert_usual(coverage: &Coverage, success: &str, refusal: &str) {
    assert!(coverage.get(success) > coverage.get(refusal), "too few {success}: {coverage:?}");
}

/// Runs each range of seeds in its mode, checks that together they reach the events that all modes
/// share, and returns the counts.
fn run(runs: &[(Range<u64>, Mode)]) -> Coverage {
    let mut coverage = Coverage::new();
    for (seeds, mode) in runs {
        for seed in seeds.clone() {
            add_coverage(&mut coverage, simulate(seed, *mode, false).unwrap());
        }
    }
    let events = [
        "power cuts",
        "calls failed on a faulty disk",
        "elections on a full disk",
        "recoveries from a full disk",
        "incremental backups restored",
        "redundant data corrupted",
        "corrupt groups removed",
        "entries refilled",
        "repairs from a replica",
        "entries committed by an appender",
        "batches for many groups",
        "groups added without a sync",
        "groups inspected",
        "kills with write_through",
        "writes to reclaim on a full disk",
        "disk usage checked",
        "waits checked",
    ];
    assert_reached(&coverage, &events);
    assert_usual(&coverage, "batches written", "calls found no space");
    coverage
}

#[test]
fn the_store_matches_the_model_under_all_features_and_faults() {
    let coverage = run(&[(0..budget(4, 400), Mode::Plain)]);
    let events =
        ["descriptors exhausted", "faulty entries remembered", "refills checked after restarts"];
    assert_reached(&coverage, &events);
}

#[test]
fn compressed_and_encrypted_stores_match_the_model() {
    let coverage = run(&[
        (0..budget(1, 40), Mode::Compressed),
        (40..budget(40, 80), Mode::Encrypted),
        (80..budget(81, 120), Mode::EncryptedCompressed),
    ]);
    assert_reached(&coverage, &["master keys rotated", "opens refused for lack of the key"]);
}

#[test]
fn concurrent_backups_are_complete() {
    let mut coverage = Coverage::new();
    for seed in 0..budget(1, 24) {
        add_coverage(&mut coverage, simulate_backups(seed, Mode::of_seed(seed), false).unwrap());
    }
    assert_reached(&coverage, &["concurrent backups complete on a full disk"]);
    let restored = ["backups restored", "incremental backups restored"];
    let restored: u64 = restored.iter().filter_map(|event| coverage.get(event)).sum();
    assert!(2 * restored > coverage["backups started"], "{coverage:?}");
}

#[test]
fn damage_costs_only_what_it_has_touched() {
    let mut coverage = Coverage::new();
    for seed in 0..budget(2, 100) {
        add_coverage(&mut coverage, simulate_damage(seed, Mode::of_seed(seed), false).unwrap());
    }
    assert_reached(&coverage, &["groups that a replica restored"]);
    assert_usual(&coverage, "repairs", "repairs refused");
}

#[test]
fn the_manual_states_the_limit_behind_each_tolerance() {
    for tolerance in Tolerance::ALL {
        let limit = tolerance.limit();
        let path = hardlog_tests::repository().join("docs").join(limit.page);
        let page = std::fs::read_to_string(path).unwrap();
        assert!(page.contains(limit.quote), "{tolerance:?} relies on {limit:?}");
    }
}

/// Only the program counts allocations.
#[test]
fn the_store_stays_within_its_memory_limits() {
    let mut program = Command::new(env!("CARGO_BIN_EXE_combined"));
    program.args(["--from", "500", "--count", &budget(1, 40).to_string()]);
    let output = program.output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}");
    assert!(text.contains("memory checked") || !is_full(), "{text}");
}

#[test]
fn a_seed_always_takes_the_same_steps() {
    for seed in 400..budget(401, 410) {
        let mode = if seed % 2 == 0 { Mode::Plain } else { Mode::Compressed };
        let run = || simulate(seed, mode, false).unwrap();
        assert_eq!(run(), run(), "seed {seed}");
    }
}

#[test]
fn the_store_matches_the_model_with_real_threads_and_files() {
    let mut coverage = Coverage::new();
    for seed in 0..budget(1, 6) {
        let dir = tempfile::tempdir().unwrap();
        add_coverage(&mut coverage, run_threads(seed, Mode::of_seed(seed), dir.path()).unwrap());
    }
    assert_reached(&coverage, &["backups restored under threads", "callbacks under threads"]);
}

#[test]
fn a_shared_writer_matches_the_model_with_real_threads_and_power_cuts() {
    let mut coverage = Coverage::new();
    for seed in 0..budget(2, 60) {
        add_coverage(&mut coverage, run_shared_writer(seed, Mode::of_seed(seed)).unwrap());
    }
    let events = [
        "shared writes",
        "shared writes refused for a held log",
        "shared writes refused for an unknown key",
    ];
    assert_reached(&coverage, &events);
}
