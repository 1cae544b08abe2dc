//! A fixed set of seeds of the combined test (`hardlog_tests::combined`).
//!
//! To run others: `cargo run -p hardlog-tests --bin combined -- --from SEED --seconds 600`.

use hardlog_tests::combined::{Coverage, add_coverage, run_threads, simulate};

fn assert_reached(coverage: &Coverage, events: &[&str]) {
    for event in events {
        assert!(coverage.get(event).is_some_and(|count| *count > 0), "no {event}: {coverage:?}");
    }
}

#[test]
fn the_store_matches_the_model_under_all_features_and_faults() {
    let mut coverage = Coverage::new();
    for seed in 0..400 {
        add_coverage(&mut coverage, simulate(seed, false).unwrap());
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
        "repairs",
    ];
    assert_reached(&coverage, &events);
}

#[test]
fn a_seed_always_takes_the_same_steps() {
    for seed in 400..410 {
        assert_eq!(simulate(seed, false).unwrap(), simulate(seed, false).unwrap(), "seed {seed}");
    }
}

#[test]
fn the_store_matches_the_model_with_real_threads_and_files() {
    let mut coverage = Coverage::new();
    for seed in 0..6 {
        let dir = tempfile::tempdir().unwrap();
        add_coverage(&mut coverage, run_threads(seed, dir.path()).unwrap());
    }
    assert_reached(&coverage, &["backups restored under threads", "callbacks under threads"]);
}
