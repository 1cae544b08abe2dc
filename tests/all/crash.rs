//! Runs the crash test (`hardlog_tests::crash`) in each engine configuration.
//!
//! `HARDLOG_STATES=N` sets the number of states (30,000 by default) and `HARDLOG_SEED=S` the seed.
//! For a long search, run `cargo run -p hardlog-tests --release --bin campaign -- --states N --seed
//! S`.

use hardlog::fs::SyncPoint;
use hardlog_tests::{
    crash::{
        explore::{Opts, explore},
        search::{Campaign, Result, format_failure, table},
    },
    mode::Mode,
};

/// The number of states to check, and the seed.
fn states_and_seed() -> (u64, u64) {
    (env("HARDLOG_STATES", 30_000), env("HARDLOG_SEED", 1))
}

pub(super) fn env(name: &str, default: u64) -> u64 {
    std::env::var(name)
        .map_or(default, |text| text.parse().expect("the environment variable should be a number"))
}

fn format_report(result: &Result) -> String {
    let found = result.found.as_ref().map(format_failure).unwrap_or_default();
    format!("{}{found}", table(result))
}

#[test]
fn every_crash_state_of_short_histories_recovers_correctly() {
    let (states, seed) = states_and_seed();
    let result = Campaign::new(states, seed).run();
    let report = format_report(&result);
    println!("{report}");
    assert!(result.found.is_none(), "{report}");
    assert!(result.tally.states >= states, "{report}");
    // Make sure that the search reached the important verdicts.
    for row in ["row 4, clean end", "row 5, unproven", "kill -9 and cut: row 4, clean end"] {
        assert!(result.tally.rows.get(row).is_some_and(|count| *count > 300), "{row}: {report}");
    }
    for reason in ["a batch header", "a payload", "the State batch"] {
        let seen = |row: &String| row.starts_with("refused") && row.contains(reason);
        assert!(result.tally.rows.keys().any(seen), "no open failed because of {reason}: {report}");
    }
}

/// Batches that threads write during a sync are buffered and reach the file in one write.
#[test]
fn buffered_batches_recover_correctly() {
    let (states, seed) = states_and_seed();
    let states = states / 3;
    let base = Opts { buffer: true, seed, ..Opts::default() };
    let result = Campaign { depth: 1, base, ..Campaign::new(states, seed) }.run();
    let report = format_report(&result);
    println!("{report}");
    assert!(result.found.is_none(), "{report}");
    assert!(result.tally.states >= states, "{report}");
    for row in ["row 4, clean end", "row 5, unproven"] {
        assert!(result.tally.rows.get(row).is_some_and(|count| *count > 100), "{row}: {report}");
    }
}

/// After all other groups are removed, the default log has the guarantees of a single log.
#[test]
fn the_default_log_of_a_multi_group_directory_recovers_correctly() {
    let (states, seed) = states_and_seed();
    let states = states / 3;
    let base = Opts { groups: true, seed, ..Opts::default() };
    let result = Campaign { depth: 1, base, ..Campaign::new(states, seed) }.run();
    let report = format_report(&result);
    println!("{report}");
    assert!(result.found.is_none(), "{report}");
    assert!(result.tally.states >= states, "{report}");
    for row in ["row 4, clean end", "row 5, unproven"] {
        assert!(result.tally.rows.get(row).is_some_and(|count| *count > 100), "{row}: {report}");
    }
}

/// Each history starts in a recycled segment that is full of stale batches.
#[test]
fn recycled_segments_recover_correctly() {
    let (states, seed) = states_and_seed();
    let states = states / 3;
    let base = Opts { recycle: true, seed, ..Opts::default() };
    let result = Campaign { depth: 1, base, ..Campaign::new(states, seed) }.run();
    let report = format_report(&result);
    println!("{report}");
    assert!(result.found.is_none(), "{report}");
    assert!(result.tally.states >= states, "{report}");
    let count = |row| result.tally.rows.get(row).copied().unwrap_or_default();
    for row in ["row 4, clean end", "row 5, unproven", "kill -9 and cut: row 4, clean end"] {
        assert!(count(row) > 100, "{row}: {report}");
    }
    // SIGKILL leaves a clean end, except during a write or after a failed one.
    let (clean, unproven) = (count("kill -9: row 4, clean end"), count("kill -9: row 5, unproven"));
    assert!(clean > 50 && clean > 3 * unproven, "{report}");
}

/// Every open of an encrypted log rotates the master key, so the crash states include those of a
/// rotation. To save time, the seed pairs each mode with one of the configurations above.
#[test]
fn compressed_and_encrypted_logs_recover_correctly() {
    let (states, seed) = states_and_seed();
    for (mode, nth) in Mode::WITH_ENVELOPES.into_iter().zip(seed % 3..) {
        let [buffer, recycle, groups] = [1, 2, 0].map(|rest| nth % 3 == rest);
        let base = Opts { mode, buffer, recycle, groups, seed, ..Opts::default() };
        let result = Campaign { depth: 0, base, ..Campaign::new(states / 10, seed) }.run();
        let report = format_report(&result);
        println!("{mode}:\n{report}");
        assert!(result.found.is_none(), "{report}");
        for row in ["row 4, clean end", "row 5, unproven"] {
            assert!(result.tally.rows.get(row).is_some_and(|count| *count > 50), "{row}: {report}");
        }
    }
}

/// The rotation is interrupted at each call, also on a full disk. Once an open has reported the new
/// key, every crash state must open without the old one.
#[test]
fn every_crash_state_of_a_key_rotation_recovers() {
    for (history, replace_tail) in [("Mok", true), ("bxv", false), ("MeD", true)] {
        let mode = Mode::EncryptedCompressed;
        let outcome = explore(
            history,
            &Opts { mode, check_every_op: true, limit: 6, replace_tail, ..Opts::default() },
        );
        assert!(outcome.found.is_none(), "{history}: {:?}", outcome.found);
        assert!(outcome.tally.states > 50, "{history}: {} states", outcome.tally.states);
    }
}

/// Recovery from a full disk can be interrupted at any call. Each resulting state must open without
/// free space.
#[test]
fn every_crash_state_on_a_full_disk_recovers() {
    for (history, replace_tail) in [("eeD", true), ("LeD", false)] {
        let opts = Opts { nested: true, limit: 4, replace_tail, ..Opts::default() };
        let outcome = explore(history, &opts);
        assert!(outcome.found.is_none(), "{history}, carry {replace_tail}: {:?}", outcome.found);
        assert!(outcome.tally.states > 100, "{history}: {} states", outcome.tally.states);
    }
}

/// A failed writeback may destroy a whole file system block. Earlier hard state, and all data
/// before the sealed length, must be stored in other blocks.
#[test]
fn a_failed_writeback_damages_no_hard_state_or_sealed_data() {
    let (states, seed) = states_and_seed();
    let states = states / 40;
    // Linux on ARM has pages of 4, 16 or 64 KiB, and macOS of 16 KiB. A block is at least a page.
    for block in [4 << 10, 16 << 10, 64 << 10] {
        let base = Opts { block: Some((block, block)), seed, ..Opts::default() };
        let letters = "evMbsfFWSirk".to_owned();
        let result = Campaign { letters, base, ..Campaign::new(states, seed) }.run();
        let report = format_report(&result);
        println!("blocks of {block}:\n{report}");
        assert!(result.found.is_none(), "{report}");
        assert!(result.tally.states >= states, "{report}");
    }
}

/// A write fails after a second hard state change. As a negative control, the file system first
/// reports too small a block size: the change and its marker then share a block, and are lost.
#[test]
fn hard_state_and_its_marker_are_in_separate_large_blocks() {
    for history in ["vsvsef", "MsMsbf"] {
        let look = |reported| {
            let block = Some((8192, reported));
            explore(history, &Opts { check_every_op: true, limit: 60, block, ..Opts::default() })
        };
        let broken = look(4096).found.map(|found| found.broken).unwrap_or_default();
        assert!(broken.contains("forgotten"), "{history}: the control lost nothing: {broken}");
        let found = look(8192).found;
        assert!(found.is_none(), "{history}: {found:?}");
    }
}

/// For each sync, the operations and the history length that show why it is needed.
const CONTROLS: [(SyncPoint, &str, usize); 7] = [
    (SyncPoint::Batches, "es", 2),
    (SyncPoint::Seal, "er", 2),
    (SyncPoint::Successor, "er", 2),
    (SyncPoint::SuccessorName, "ers", 3),
    (SyncPoint::FoundNames, "eGk", 3),
    (SyncPoint::Snapshot, "eT", 3),
    (SyncPoint::SnapshotName, "eT", 3),
];

/// These two syncs need longer histories, because a segment must become obsolete first. The
/// marker's sync matters only if the batch with the trim is corrupted.
const LONGER_CONTROLS: [(SyncPoint, &str); 2] =
    [(SyncPoint::Trim, "eereT"), (SyncPoint::TrimMarker, "eereT")];

/// Omits each sync in turn. A crash must lose data without the sync, and none with it.
#[test]
fn no_sync_can_be_left_out() {
    for point in SyncPoint::ALL {
        if point == SyncPoint::LostName {
            let recycle = Opts { check_every_op: true, recycle: true, ..Opts::default() };
            assert_sync_needed("eTr", point, &recycle);
            continue;
        }
        let control = CONTROLS.iter().find(|(of, ..)| *of == point);
        let Some((_, letters, depth)) = control else {
            let longer = LONGER_CONTROLS.iter().find(|(of, _)| *of == point);
            let corrupt_states =
                Opts { check_every_op: true, corrupt_states: 40, ..Opts::default() };
            assert_sync_needed(
                longer.expect("each sync has its control").1,
                point,
                &corrupt_states,
            );
            continue;
        };
        let campaign = |omit| Campaign {
            depth: *depth,
            letters: (*letters).to_owned(),
            base: Opts { omit, ..Opts::default() },
            thorough: true,
            ..Campaign::new(0, 1)
        };
        let without = campaign(Some(point)).run();
        println!("without {point:?}:\n{}", format_report(&without));
        assert!(without.found.is_some(), "no failure without {point:?}: {}", table(&without));
        let with = campaign(None).run();
        assert!(with.found.is_none(), "{}", format_report(&with));
    }
}

/// Checks that `history` loses data without the sync, and none with it.
fn assert_sync_needed(history: &str, point: SyncPoint, opts: &Opts) {
    let look = |omit| explore(history, &Opts { omit, ..opts.clone() });
    let without = look(Some(point));
    println!("without {point:?}, {history}: {:?}", without.found);
    assert!(without.found.is_some(), "no failure without {point:?} in {history}");
    let with = look(None);
    assert!(with.found.is_none(), "{history}: {:?}", with.found);
}

/// Histories that found bugs in the engine.
///
/// - `gSCf`: a failed sync damages the page after a segment's sealed length. An iterator read ahead
///   into the unreadable sector, and reported an error for an intact earlier entry.
const REGRESSIONS: [&str; 1] = ["gSCf"];

#[test]
fn regression_histories_pass() {
    for history in REGRESSIONS {
        for seed in [1, 2] {
            let opts = Opts {
                check_every_op: true,
                limit: 48,
                corrupt_states: 20,
                nested: true,
                seed,
                ..Opts::default()
            };
            let outcome = explore(history, &opts);
            assert!(outcome.found.is_none(), "{history}: {:?}", outcome.found);
        }
    }
}
