//! Tests the simulator itself by injecting known Raft bugs one at a time. Each must be detected
//! within a given number of seeds, and the seed that detects it is printed.

use hardlog_raft::sim::{campaign::Campaign, plan::Bug, play::Ask};

/// Runs seeds from 0 until the bug is detected.
fn is_found(name: &str, within: u64) {
    is_found_from(0, name, within);
}

/// Like `is_found`, but starts at seed `first`, which is close to a seed known to hit a rare bug.
fn is_found_from(first: u64, name: &str, within: u64) {
    let (_, bug) = *Bug::ALL.iter().find(|(known, _)| *known == name).expect("a bug of that name");
    let campaign =
        Campaign::new(first..first + within, 1, Ask { bug: Some(bug), ..Ask::default() });
    let failed = campaign.run().failed;
    let failed = failed.unwrap_or_else(|| panic!("{name} is not found within {within} seeds"));
    let breach = failed.breach.expect("a failed run has a violation");
    eprintln!("{name}: found by seed {}: rule {}", failed.seed, breach.rule);
}

#[test]
fn an_acknowledgement_before_the_sync_is_found() {
    is_found("ack-before-sync", 10);
}

#[test]
fn a_vote_for_oneself_that_is_not_persisted_is_found() {
    is_found("self-vote-not-persisted", 10);
}

#[test]
fn a_vote_that_is_reset_on_a_step_down_within_the_term_is_found() {
    is_found("vote-reset-on-step-down", 50);
}

#[test]
fn a_commit_counted_over_unsorted_progress_is_found() {
    is_found("commit-over-unsorted-progress", 20);
}

#[test]
fn a_commit_of_an_older_term_by_counting_is_found() {
    is_found_from(2_900, "commit-of-old-term-by-counting", 10_000);
}

#[test]
fn a_change_before_an_entry_of_the_own_term_is_committed_is_found() {
    is_found_from(4_350, "change-before-own-commit", 10_000);
}

#[test]
fn a_truncation_on_a_stale_append_is_found() {
    is_found("truncation-on-stale-append", 50);
}

#[test]
fn next_index_taken_for_match_index_is_found() {
    is_found("next-taken-for-match", 50);
}

#[test]
fn a_mark_before_the_snapshot_file_is_found() {
    is_found("mark-before-snapshot-file", 100);
}

#[test]
fn a_directory_sync_that_is_left_out_is_found() {
    is_found("directory-sync-left-out", 10);
}

#[test]
fn a_rollback_counter_sent_before_it_is_durable_is_found() {
    is_found_from(350, "number-told-before-durable", 1000);
}

#[test]
fn a_rollback_counter_raised_for_an_absent_peer_is_found() {
    is_found_from(3_000, "numbers-raised-for-absent-peers", 3000);
}

#[test]
fn a_refill_by_index_alone_is_found() {
    is_found("refill-by-index", 3000);
}

#[test]
fn an_acknowledgement_past_a_faulty_entry_is_found() {
    is_found("hole-acknowledged", 100);
}

#[test]
fn an_ordinary_vote_after_a_lost_tail_is_found() {
    is_found("vote-after-lost-end", 50);
}

#[test]
fn a_lost_tail_that_a_restart_forgets_is_found() {
    is_found("lost-end-forgotten", 200);
}

#[test]
fn a_range_from_a_peer_without_the_anchor_entry_is_found() {
    is_found_from(100, "stretch-without-anchor", 100);
}

#[test]
fn a_log_that_is_cut_by_an_uncommitted_entry_is_found() {
    is_found("cut-by-uncommitted-entry", 100);
}

#[test]
fn membership_read_from_stale_slots_after_a_repair_is_found() {
    is_found("slots-believed-after-mend", 50);
}

#[test]
fn a_vote_that_ignores_maybe_lost_is_found() {
    is_found("maybe-lost-ignored", 100);
}

#[test]
fn maybe_lost_cleared_at_the_commit_index_is_found() {
    is_found("maybe-lost-cleared-at-commit", 2000);
}

#[test]
fn a_snapshot_loop_without_retention_is_found() {
    is_found("no-retention-for-catch-up", 10);
}
