//! Runs the executable model of the on-disk format (`tests/model/`).
//!
//! These tests are slow, so they run only with `--ignored`. `tests/model/run.sh full` runs a much
//! longer search. Without python3, they report on standard error that they were skipped.

use std::process::{Command, Output};

/// Runs the model, or returns `None` if python3 is missing.
fn model(test: &str, args: &[&str]) -> Option<Output> {
    let script = hardlog_tests::repository().join("tests/model/model.py");
    match Command::new("python3").arg(script).args(args).output() {
        Ok(output) => Some(output),
        Err(e) => {
            hardlog_effort::report_skipped(&format!("{test}: python3 cannot be run: {e}"));
            None
        }
    }
}

fn text(output: &Output) -> String {
    let (out, err) = (&output.stdout, &output.stderr);
    format!("{}{}", String::from_utf8_lossy(out), String::from_utf8_lossy(err))
}

/// Runs a search, which must check at least `states_min` crash states so that it cannot pass
/// vacuously.
fn assert_passes(test: &str, args: &[&str], states_min: u64) {
    let Some(output) = model(test, args) else { return };
    let printed = text(&output);
    assert!(output.status.success(), "{printed}");
    let states: u64 = printed
        .lines()
        .find_map(|line| line.strip_prefix("no counter-example in "))
        .and_then(|rest| rest.split(' ').next())
        .and_then(|count| count.parse().ok())
        .unwrap_or_else(|| panic!("no summary in\n{printed}"));
    assert!(states >= states_min, "only {states} states\n{printed}");
}

/// Removing any one rule must produce a failing history, which must pass with the rule.
#[test]
#[ignore = "slow"]
fn every_rule_of_the_format_is_needed() {
    let Some(output) = model("model --controls", &["--controls", "--jobs", "2"]) else { return };
    let printed = text(&output);
    assert!(output.status.success(), "{printed}");
    let (needed, total): (u32, u32) = printed
        .lines()
        .find_map(|line| line.strip_suffix(" rules are needed")?.split_once(" of "))
        .and_then(|(needed, total)| Some((needed.parse().ok()?, total.parse().ok()?)))
        .unwrap_or_else(|| panic!("no summary in\n{printed}"));
    assert!(total > 0, "{printed}");
    assert_eq!(needed, total, "{printed}");
}

#[test]
#[ignore = "slow"]
fn histories_of_two_operations_survive_every_crash_and_one_corrupt_sector() {
    assert_passes("model --rot", &["--rot", "--depth", "2"], 25_000);
}

#[test]
#[ignore = "slow"]
fn histories_of_two_operations_survive_an_interrupted_recovery() {
    assert_passes("model --nested", &["--nested", "--depth", "2"], 8_000);
}

/// An open replaces a nearly empty last segment with a successor that holds copies of its batches.
#[test]
#[ignore = "slow"]
fn histories_survive_where_an_open_replaces_the_last_segment() {
    assert_passes(
        "model --carry",
        &["--carry", "--nested", "--depth", "2", "--ops", "ebvsrTk"],
        300,
    );
    assert_passes("model --carry", &["--carry", "--rot", "--depth", "1"], 500);
}

#[test]
#[ignore = "slow"]
fn histories_survive_on_a_journaling_file_system() {
    assert_passes("model --journal", &["--journal", "--depth", "2"], 7_000);
}

#[test]
#[ignore = "slow"]
fn histories_of_three_operations_survive_every_crash() {
    assert_passes("model --depth 3", &["--depth", "3", "--ops", "ebvgsfGkirTR"], 25_000);
}

/// Each history starts in a recycled segment that is full of stale batches.
#[test]
#[ignore = "slow"]
fn recycled_segments_survive_every_crash() {
    assert_passes("model --reuse", &["--reuse", "--rot", "--nested", "--depth", "1"], 4_000);
    assert_passes("model --reuse", &["--reuse", "--depth", "2", "--ops", "ebvgsfirTkohH"], 2_000);
}

/// Groups are created, removed, written together, and rewritten to newer segments.
#[test]
#[ignore = "slow"]
fn groups_survive_every_crash() {
    let letters = ["--groups", "--ops", "ebvsfrkADcj1"];
    assert_passes("model --groups", &[&letters[..], &["--depth", "2"]].concat(), 300);
    assert_passes("model --groups", &[&letters[..], &["--depth", "1", "--rot"]].concat(), 800);
}

/// Histories that found bugs in the format, with all checks at every step.
#[test]
#[ignore = "slow"]
fn regression_histories_pass() {
    for history in ["esiiek", "esipses", "gigs", "ereT", "ebus", "eele", "zzs", "eGk", "wes"] {
        assert_passes("model --history", &["--rot", "--nested", "--history", history], 3);
    }
}
