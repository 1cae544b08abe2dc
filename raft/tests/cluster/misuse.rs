//! The simulator must also detect misuse of the core: clock drift beyond a lease's bound, a node
//! that returns with a wiped disk, and a retried command that is applied twice. The campaign shows
//! that the same plans preserve every invariant without the misuse.

use hardlog_raft::internal::sim::{
    campaign::Campaign,
    play::{Misuse, RunOptions},
};

/// Runs seeds from 0 until an invariant is violated, and checks that it is one of `rules`.
fn assert_detected(misuse: Misuse, within: u64, rules: &[u8]) {
    let campaign =
        Campaign::new(0..within, 1, RunOptions { wrong: Some(misuse), ..RunOptions::default() });
    let failed = campaign.run().failed;
    let failed =
        failed.unwrap_or_else(|| panic!("{misuse:?} is not detected within {within} seeds"));
    let violation = failed.breach.expect("a failed run has a violation");
    eprintln!("{misuse:?}: detected by seed {}: {violation}", failed.seed);
    assert!(rules.contains(&violation.rule), "{violation}");
}

#[test]
#[ignore = "slow"]
fn simulator_detects_clock_drift_beyond_the_lease_bound() {
    assert_detected(Misuse::Drift, 1000, &[12]);
}

#[test]
#[ignore = "slow"]
fn simulator_detects_accepting_a_node_that_lost_its_hard_state() {
    assert_detected(Misuse::Identity, 200, &[1, 3, 5, 6, 9]);
}

#[test]
#[ignore = "slow"]
fn simulator_detects_a_retried_command_that_is_applied_twice() {
    assert_detected(Misuse::Retries, 50, &[13]);
}
