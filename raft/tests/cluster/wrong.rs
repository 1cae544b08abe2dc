//! The simulator must also detect misuse of the core: clock drift beyond a lease's bound, a node
//! that returns with a wiped disk, and a retried command that is applied twice. The campaign shows
//! that the same plans preserve every invariant without the misuse.

use hardlog_raft::sim::{
    campaign::Campaign,
    play::{Ask, Wrong},
};

/// Runs seeds from 0 until an invariant is violated, and checks that it is one of `rules`.
fn is_noticed(wrong: Wrong, within: u64, rules: &[u8]) {
    let campaign = Campaign::new(0..within, 1, Ask { wrong: Some(wrong), ..Ask::default() });
    let failed = campaign.run().failed;
    let failed = failed.unwrap_or_else(|| panic!("{wrong:?} is not noticed within {within} seeds"));
    let breach = failed.breach.expect("a failed run has a violation");
    eprintln!("{wrong:?}: noticed by seed {}: {breach}", failed.seed);
    assert!(rules.contains(&breach.rule), "{breach}");
}

#[test]
fn simulator_detects_clock_drift_beyond_the_lease_bound() {
    is_noticed(Wrong::Drift, 1000, &[12]);
}

#[test]
fn simulator_detects_accepting_a_node_that_lost_its_hard_state() {
    is_noticed(Wrong::Identity, 200, &[1, 3, 5, 6, 9]);
}

#[test]
fn simulator_detects_a_retried_command_that_is_applied_twice() {
    is_noticed(Wrong::Retries, 50, &[13]);
}
