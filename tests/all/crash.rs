//! Runs the crash test (`hardlog_tests::crash`) in each engine configuration.
//!
//! `HARDLOG_STATES=N` sets the number of states (30,000 at full effort) and `HARDLOG_SEED=S` the
//! seed. For a long search, run `cargo run --profile ci --bin campaign -- --states N
//! --seed S`.

mod agreement;
mod histories;
mod torn_records;

use hardlog::internal::SyncPoint;
use hardlog_effort::{budget, is_full, setting};
use hardlog_tests::{
    crash::{
        explore::{Opts, explore},
        search::{Campaign, Result, format_failure, table},
    },
    mode::Mode,
};

const CLEAN_END: &str = "row 4, clean end";
const UNPROVEN: &str = "row 5, unproven";
const KILL_AND_CUT: &str = "kill -9 and cut: row 4, clean end";

fn seed() -> u64 {
    setting("HARDLOG_SEED", 1)
}

/// The default options for the current effort.
fn opts() -> Opts {
    Opts { is_abridged: !is_full(), ..Opts::default() }
}

/// Returns a search that checks `1 / divisor` of the configured number of states. At full effort
/// it first runs all histories of up to `depth` operations.
fn campaign(base: Opts, depth: usize, divisor: u64) -> Campaign {
    let states = setting("HARDLOG_STATES", budget(180, 30_000)) / divisor;
    let base = Opts { seed: seed(), ..base };
    let full = Campaign { depth, base, ..Campaign::new(states, seed()) };
    if is_full() { full } else { Campaign { depth: 0, length: 3, limit_max: 4, ..full } }
}

fn format_report(result: &Result) -> String {
    let found = result.found.as_ref().map(format_failure).unwrap_or_default();
    format!("{}{found}", table(result))
}

/// Runs a search, which must find no violation.
fn assert_recovers(campaign: &Campaign) -> Result {
    let result = campaign.run();
    let report = format!("{:?}\n{}", campaign.base, format_report(&result));
    println!("{report}");
    assert!(result.found.is_none(), "{report}");
    assert!(result.tally.states >= campaign.states, "{report}");
    result
}

fn count(result: &Result, row: &str) -> u64 {
    result.tally.rows.get(row).copied().unwrap_or_default()
}

/// Checks that the search reached each verdict more than `full_min` times. A quick search is too
/// short for that, and only has to reach the first.
fn assert_reached(result: &Result, rows: &[&str], full_min: u64) {
    for row in &rows[..budget(1, rows.len())] {
        assert!(count(result, row) > budget(0, full_min), "{row}: {}", table(result));
    }
}

#[test]
fn an_interrupted_create_leaves_an_empty_log_or_none() {
    let outcome = explore("", &Opts { limit: budget(4, 48), ..Opts::default() });
    assert!(outcome.found.is_none(), "{:?}", outcome.found);
    let rows = outcome.tally.rows;
    for row in ["interrupted create: no log", &format!("interrupted create: {CLEAN_END}")] {
        assert!(rows.contains_key(row), "{row}: {rows:?}");
    }
}

#[test]
fn every_crash_state_of_short_histories_recovers_correctly() {
    let result = assert_recovers(&campaign(opts(), 2, 1));
    assert_reached(&result, &[CLEAN_END, UNPROVEN, KILL_AND_CUT], 300);
    if is_full() {
        for reason in ["a batch header", "a payload", "the State batch"] {
            let seen = |row: &String| row.starts_with("refused") && row.contains(reason);
            let is_seen = result.tally.rows.keys().any(seen);
            assert!(is_seen, "no open failed because of {reason}: {}", table(&result));
        }
    }
}

/// Batches that threads write during a sync are buffered and reach the file in one write.
#[test]
fn buffered_batches_recover_correctly() {
    let result = assert_recovers(&campaign(Opts { buffer: true, ..opts() }, 1, 3));
    assert_reached(&result, &[CLEAN_END, UNPROVEN], 100);
}

/// After all other groups are removed, the default log has the guarantees of a single log.
#[test]
fn the_default_log_of_a_multi_group_directory_recovers_correctly() {
    let result = assert_recovers(&campaign(Opts { groups: true, ..opts() }, 1, 3));
    assert_reached(&result, &[CLEAN_END, UNPROVEN], 100);
}

/// Each history starts in a recycled segment that is full of stale batches.
#[test]
fn recycled_segments_recover_correctly() {
    let result = assert_recovers(&campaign(Opts { recycle: true, ..opts() }, 1, 3));
    assert_reached(&result, &[CLEAN_END, UNPROVEN, KILL_AND_CUT], 100);
    if is_full() {
        // SIGKILL leaves a clean end, except during a write or after a failed one.
        let clean = count(&result, "kill -9: row 4, clean end");
        let unproven = count(&result, "kill -9: row 5, unproven");
        assert!(clean > 50 && clean > 3 * unproven, "{}", table(&result));
    }
}

/// Every open of an encrypted log rotates the master key, so the crash states include those of a
/// rotation. To save time, the seed pairs each mode with one of the configurations above.
#[test]
fn compressed_and_encrypted_logs_recover_correctly() {
    for (mode, nth) in Mode::NOT_PLAIN.into_iter().zip(seed() % 3..) {
        let [buffer, recycle, groups] = [1, 2, 0].map(|rest| nth % 3 == rest);
        let base = Opts { mode, buffer, recycle, groups, ..opts() };
        let result = assert_recovers(&campaign(base, 0, 10));
        assert_reached(&result, &[CLEAN_END, UNPROVEN], 50);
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
            &Opts { mode, check_every_op: true, limit: budget(3, 6), replace_tail, ..opts() },
        );
        assert!(outcome.found.is_none(), "{history}: {:?}", outcome.found);
        assert!(outcome.tally.states > budget(5, 50), "{history}: {} states", outcome.tally.states);
    }
}

/// Recovery from a full disk can be interrupted at any call. Each resulting state must open without
/// free space.
#[test]
fn every_crash_state_on_a_full_disk_recovers() {
    for (history, replace_tail) in [("eeD", true), ("LeD", false)] {
        let opts = Opts { nested: is_full(), limit: budget(2, 4), replace_tail, ..opts() };
        let outcome = explore(history, &opts);
        assert!(outcome.found.is_none(), "{history}, carry {replace_tail}: {:?}", outcome.found);
        assert!(
            outcome.tally.states > budget(20, 100),
            "{history}: {} states",
            outcome.tally.states
        );
    }
}

/// A failed writeback may destroy a whole file system block. Earlier hard state, and all data
/// before the sealed length, must be stored in other blocks.
#[test]
fn a_failed_writeback_damages_no_hard_state_or_sealed_data() {
    // Linux on ARM has pages of 4, 16 or 64 KiB, and macOS of 16 KiB. A block is at least a page.
    for block in [4 << 10, 16 << 10, 64 << 10] {
        let base = Opts { block: Some((block, block)), ..opts() };
        let letters = "evMbsfFWXSirk".to_owned();
        assert_recovers(&Campaign { letters, ..campaign(base, 2, 40) });
    }
}

/// A write fails after a second hard state change. As a negative control, the file system first
/// reports too small a block size: the change and its marker then share a block, and are lost.
#[test]
fn hard_state_and_its_marker_are_in_separate_large_blocks() {
    for history in ["vsvsef", "MsMsbf"] {
        let look = |reported| {
            let block = Some((8192, reported));
            explore(
                history,
                &Opts { check_every_op: is_full(), limit: budget(4, 60), block, ..opts() },
            )
        };
        let broken = look(4096).found.map(|found| found.broken).unwrap_or_default();
        assert!(broken.contains("forgotten"), "{history}: the control lost nothing: {broken}");
        let found = look(8192).found;
        assert!(found.is_none(), "{history}: {found:?}");
    }
}

/// Returns a history that needs the sync, and the options with which that shows.
fn control(point: SyncPoint) -> (&'static str, Opts) {
    let opts = Opts { check_every_op: is_full(), ..opts() };
    match point {
        SyncPoint::Batches => ("es", opts),
        SyncPoint::Seal => ("er", opts),
        SyncPoint::Successor => ("er", opts),
        SyncPoint::SuccessorName => ("res", opts),
        SyncPoint::FoundNames => ("eGk", opts),
        SyncPoint::Snapshot | SyncPoint::SnapshotName => ("eesT", opts),
        SyncPoint::Trim => ("eereT", Opts { corrupt_states: budget(0, 40), ..opts }),
        // The marker's sync matters only if the batch with the trim is corrupted.
        SyncPoint::TrimMarker => ("eereT", Opts { corrupt_states: usize::MAX, ..opts }),
        SyncPoint::LostName => ("eTr", Opts { recycle: true, ..opts }),
    }
}

/// Omits each sync in turn. A crash must lose data without the sync, and none with it.
#[test]
fn no_sync_can_be_left_out() {
    for point in SyncPoint::ALL {
        let (history, opts) = control(point);
        assert_sync_needed(history, point, &opts);
    }
}

/// The search must find a failing history by itself. A quick run tries only the first sync.
#[test]
fn the_search_finds_an_omitted_sync() {
    // For each sync, the operations and the history length that show why it is needed.
    let searches = [
        (SyncPoint::Batches, "es", 2),
        (SyncPoint::Seal, "er", 2),
        (SyncPoint::Successor, "er", 2),
        (SyncPoint::SuccessorName, "ers", 3),
        (SyncPoint::FoundNames, "eGk", 3),
        (SyncPoint::Snapshot, "eT", 3),
        (SyncPoint::SnapshotName, "eT", 3),
    ];
    for (point, letters, depth) in searches.into_iter().take(budget(1, searches.len())) {
        let search = |omit| Campaign {
            depth,
            letters: letters.to_owned(),
            base: Opts { omit, ..opts() },
            thorough: is_full(),
            limit_max: budget(2, usize::MAX),
            ..Campaign::new(0, 1)
        };
        let without = search(Some(point)).run();
        println!("without {point:?}:\n{}", format_report(&without));
        assert!(without.found.is_some(), "no failure without {point:?}: {}", table(&without));
        assert_recovers(&search(None));
    }
}

/// Checks that `history` loses data without the sync, and none with it. A quick run uses the
/// smallest sample of crash states that shows the loss.
fn assert_sync_needed(history: &str, point: SyncPoint, opts: &Opts) {
    for sample in budget(&[2, 4, 8, usize::MAX][..], &[usize::MAX]) {
        let limit = opts.limit.min(*sample);
        let corrupt_states = opts.corrupt_states.min(sample.saturating_mul(2));
        let look = |omit| explore(history, &Opts { omit, limit, corrupt_states, ..opts.clone() });
        let Some(loss) = look(Some(point)).found else { continue };
        println!("without {point:?}, {history}: {loss:?}");
        let with = look(None);
        assert!(with.found.is_none(), "{history}: {:?}", with.found);
        return;
    }
    panic!("no failure without {point:?} in {history}");
}

/// Histories that found bugs in the engine.
///
/// - `gSCf`: a failed sync damages the page after a segment's sealed length. An iterator read ahead
///   into the unreadable sector, and reported an error for an intact earlier entry.
const REGRESSIONS: [&str; 1] = ["gSCf"];

/// Checks the last operation of each history, where the bug showed. At full effort it also checks
/// the other operations, corrupt sectors and interrupted recoveries.
#[test]
fn regression_histories_pass() {
    let mut checks = vec![Opts { limit: 12, ..Opts::default() }];
    if is_full() {
        let all = Opts {
            check_every_op: true,
            corrupt_states: 20,
            nested: true,
            limit: 48,
            ..Opts::default()
        };
        checks.extend([1, 2].map(|seed| Opts { seed, ..all.clone() }));
    }
    for history in REGRESSIONS {
        for opts in &checks {
            let outcome = explore(history, opts);
            assert!(outcome.used, "{history}: an operation had no effect");
            assert!(outcome.found.is_none(), "{history}: {:?}", outcome.found);
        }
    }
}
