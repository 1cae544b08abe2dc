//! Tests the simulator itself by injecting known Raft bugs one at a time. Each must be detected
//! within a given number of seeds, and the seed that detects it is printed.

use hardlog_raft::internal::sim::{campaign::Campaign, plan::Bug, play::RunOptions};

/// Runs seeds from 0 until the bug is detected.
fn assert_detected(name: &str, within: u64) {
    assert_detected_from(0, name, within);
}

/// Like `assert_detected`, but starts at seed `first`, which is close to a seed known to hit a
/// rare bug.
fn assert_detected_from(first: u64, name: &str, within: u64) {
    let (_, bug) =
        *Bug::ALL.iter().find(|(known, _)| *known == name).expect("the bug name should be known");
    let campaign = Campaign::new(
        first..first + within,
        1,
        RunOptions { bug: Some(bug), ..RunOptions::default() },
    );
    let failed = campaign.run().failed;
    let failed = failed.unwrap_or_else(|| panic!("{name} is not found within {within} seeds"));
    let violation = failed.breach.expect("a failed run has a violation");
    eprintln!("{name}: found by seed {}: rule {}", failed.seed, violation.rule);
}

#[test]
fn simulator_detects_an_acknowledgement_sent_before_the_sync() {
    assert_detected("ack-before-sync", 10);
}

#[test]
fn simulator_detects_a_candidate_that_does_not_persist_its_own_vote() {
    assert_detected("self-vote-not-persisted", 10);
}

#[test]
#[ignore = "slow"]
fn simulator_detects_a_vote_cleared_by_a_step_down_in_the_same_term() {
    assert_detected("vote-reset-on-step-down", 50);
}

#[test]
#[ignore = "slow"]
fn simulator_detects_a_commit_index_computed_from_unsorted_match_indexes() {
    assert_detected("commit-over-unsorted-progress", 20);
}

#[test]
#[ignore = "slow"]
fn simulator_detects_an_entry_of_an_older_term_committed_by_counting_replicas() {
    assert_detected("commit-of-old-term-by-counting", 10);
}

#[test]
#[ignore = "slow"]
fn simulator_detects_a_membership_change_before_the_leader_commits_in_its_term() {
    assert_detected("change-before-own-commit", 10);
}

#[test]
#[ignore = "slow"]
fn simulator_detects_a_truncation_caused_by_a_stale_append() {
    assert_detected("truncation-on-stale-append", 50);
}

#[test]
#[ignore = "slow"]
fn simulator_detects_the_next_index_used_as_the_match_index() {
    assert_detected("next-taken-for-match", 50);
}

#[test]
#[ignore = "slow"]
fn simulator_detects_a_snapshot_marked_before_its_file_is_durable() {
    assert_detected("mark-before-snapshot-file", 100);
}

#[test]
#[ignore = "slow"]
fn simulator_detects_an_omitted_directory_sync() {
    assert_detected("directory-sync-left-out", 10);
}

#[test]
#[ignore = "slow"]
fn simulator_detects_a_rollback_counter_sent_before_it_is_durable() {
    assert_detected("number-told-before-durable", 1000);
}

#[test]
#[ignore = "slow"]
fn simulator_detects_a_rollback_counter_raised_for_a_disconnected_peer() {
    assert_detected_from(200, "numbers-raised-for-absent-peers", 3000);
}

#[test]
#[ignore = "slow"]
fn simulator_detects_a_refill_that_checks_only_the_index() {
    assert_detected("refill-by-index", 3000);
}

#[test]
#[ignore = "slow"]
fn simulator_detects_an_acknowledgement_past_a_faulty_entry() {
    assert_detected("hole-acknowledged", 100);
}

#[test]
#[ignore = "slow"]
fn simulator_detects_a_vote_that_ignores_a_lost_tail() {
    assert_detected("vote-after-lost-end", 50);
}

#[test]
#[ignore = "slow"]
fn simulator_detects_a_lost_tail_that_is_not_persisted() {
    assert_detected("lost-end-forgotten", 200);
}

#[test]
#[ignore = "slow"]
fn simulator_detects_a_gap_filled_by_a_peer_that_lacks_the_entry_after_it() {
    assert_detected("stretch-without-anchor", 100);
}

#[test]
#[ignore = "slow"]
fn simulator_detects_a_repair_that_truncates_for_an_uncommitted_entry() {
    assert_detected("cut-by-uncommitted-entry", 100);
}

#[test]
#[ignore = "slow"]
fn simulator_detects_a_membership_read_from_stale_slots_after_a_repair() {
    assert_detected("slots-believed-after-mend", 50);
}

#[test]
#[ignore = "slow"]
fn simulator_detects_a_vote_that_ignores_maybe_lost() {
    assert_detected("maybe-lost-ignored", 100);
}

#[test]
#[ignore = "slow"]
fn simulator_detects_maybe_lost_cleared_at_the_commit_index() {
    assert_detected("maybe-lost-cleared-at-commit", 10);
}

#[test]
#[ignore = "slow"]
fn simulator_detects_endless_snapshot_transfers_without_log_retention() {
    assert_detected("no-retention-for-catch-up", 10);
}

#[test]
#[ignore = "slow"]
fn simulator_detects_a_leader_without_admission_control() {
    assert_detected("no-admission-control", 3);
}
