//! A differential simulation of the plain store and of `Node`, on simulated disks and in virtual
//! time. The parent module supplies the types of one openraft version.
//!
//! Each seed mixes power cuts, full disks, partitions, lost and delayed messages, start orders,
//! snapshots, membership changes and retiring leaders, under its own options of openraft. In half of
//! the seeds, the state machine has its own disk, and restarts behind or ahead of the log. Some of
//! those migrate their nodes one by one. No disk loses synced data. All nodes must apply the same
//! writes, an acknowledged write must keep its position, and a read must see every write that was
//! acknowledged before it began. A run ends with the events of `outages`, and in some seeds with a
//! follower that needs a corrupt snapshot.
//!
//! Once the faults and the grace period have ended, every member must catch up. The control is the
//! same seed on the plain library, with a log in memory that loses nothing. openraft itself can
//! stall, for example if the only electable voter does not campaign, and the two runs may elect
//! different leaders. A stall is therefore a failure if the control catches up, and so do either
//! the stalled logs without `Node`, or the logs of the last restart once they are moved to memory.
//! This excuses one real difference: a former leader without `enable_elect` resumes its term on the
//! control, but a `LogStore` makes it start an election.
//!
//! The logs have no background threads, and the timeouts derive from the seed. A seed usually
//! repeats, but a failure may need several attempts: in openraft 0.9, a `select!` chooses at random
//! if an event arrives just as a backoff ends.
//!
//! `HARDLOG_SEED` sets the first seed, and `HARDLOG_ROUNDS` their number.

mod clients;
mod cluster;
mod faults;
mod network;
mod outages;
mod server;
mod storage;

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use hardlog_effort::{budget, setting};

pub(super) use self::{
    clients::Writes,
    network::{Link, Undelivered},
    server::Server,
};
use self::{cluster::Cluster, server::Mode};
use super::*;

/// The control runs for one seed in this many, and for every seed that stalls.
const CONTROL_INTERVAL: u64 = 4;
/// One seed in this many ends with a corrupt snapshot on the leader.
const CORRUPTION_INTERVAL: u64 = 2;
/// The number of seeds from which the counts are meaningful.
const COVERAGE_SEEDS_MIN: u64 = 20;
/// The same for the situations that only some seeds have.
const RARE_COVERAGE_SEEDS_MIN: u64 = 50;

/// Shows that the seeds reach the situations that they are meant to test.
#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    writes: u64,
    reads: u64,
    recoveries: u64,
    snapshot_transfers: u64,
    membership_changes: u64,
    large_writes: u64,
    stops_on_full_disks: u64,
    /// The steps in which a node waits for a shortage to end.
    steps_in_shortages: u64,
    migrations: u64,
    /// The stops after which a state machine has applied more than its snapshot.
    machines_past_snapshot: u64,
    replaced_snapshots: u64,
}

#[derive(Debug, Default)]
struct Totals {
    counts: Counts,
    /// The stalls that the plain library has too.
    library_stalls: u64,
    control_runs: u64,
    control_stalls: u64,
}

/// How a run ended.
enum Outcome {
    CaughtUp,
    /// The plain library does not catch up with these logs either.
    LibraryStall,
    /// Holds a description of the nodes.
    AdapterStall(String),
}

#[expect(clippy::print_stdout, reason = "shows the stalls that do not fail the test")]
fn run(seed: u64, mode: Mode, counts: &mut Counts) -> Outcome {
    let history = async {
        let mut cluster = Cluster::new(seed, mode, *counts).await;
        cluster.inject_faults().await;
        let mut outcome = Outcome::CaughtUp;
        let has_caught_up = cluster.catches_up().await;
        if has_caught_up && mode != Mode::Control {
            cluster.survive_outages().await;
            let logs = cluster.storages.values().filter(|storage| storage.memory.is_none());
            crate::tools::assert_sound(logs.map(|storage| &storage.disk));
            if seed.is_multiple_of(CORRUPTION_INTERVAL) {
                cluster.survive_corrupt_snapshot().await;
            }
        }
        *counts = cluster.counts();
        if !has_caught_up {
            let stalled = cluster.describe().await;
            println!("{mode:?} stalled:\n{stalled}");
            let is_at_fault = (mode == Mode::Node && cluster.catches_up_without_node().await)
                || (mode != Mode::Control && cluster.catches_up_in_memory().await);
            outcome =
                if is_at_fault { Outcome::AdapterStall(stalled) } else { Outcome::LibraryStall };
        }
        outcome
    };
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().start_paused(true).build().unwrap().block_on(with_seed(seed, history))
}

fn check_seed(seed: u64, mode: Mode, totals: &mut Totals) {
    let outcome = run(seed, mode, &mut totals.counts);
    if matches!(outcome, Outcome::CaughtUp) && seed % CONTROL_INTERVAL != 1 {
        return;
    }
    let control = run(seed, Mode::Control, &mut Counts::default());
    let is_control_live = matches!(control, Outcome::CaughtUp);
    totals.control_runs += 1;
    totals.control_stalls += u64::from(!is_control_live);
    match outcome {
        Outcome::CaughtUp => {}
        Outcome::AdapterStall(nodes) if is_control_live => {
            panic!("only the plain library catches up from\n{nodes}")
        }
        Outcome::AdapterStall(_) | Outcome::LibraryStall => totals.library_stalls += 1,
    }
}

#[test]
fn a_node_is_as_safe_and_as_available_as_the_plain_library() {
    check_seeds(Mode::Node);
}

#[test]
fn the_plain_store_is_as_safe_and_as_available_as_a_synced_one() {
    check_seeds(Mode::Plain);
}

#[expect(clippy::print_stdout, reason = "names the seed that fails")]
fn check_seeds(mode: Mode) {
    let first = setting("HARDLOG_SEED", 1);
    let count = setting("HARDLOG_ROUNDS", budget(QUICK_SEED_COUNT, FULL_SEED_COUNT));
    let mut totals = Totals::default();
    for seed in first..first + count {
        println!("seed {seed}");
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| check_seed(seed, mode, &mut totals))) {
            println!(
                "seed {seed} failed; rerun it with: HARDLOG_SEED={seed} HARDLOG_ROUNDS=1 \
                 cargo test -p hardlog-openraft --test all {}",
                module_path!().trim_start_matches("all::")
            );
            let control = catch_unwind(|| run(seed, Mode::Control, &mut Counts::default()));
            println!("the plain library panics on this seed too: {}", control.is_err());
            resume_unwind(panic);
        }
    }
    println!("{totals:?}");
    // Frequent stalls would make the comparison vacuous.
    assert!(totals.control_stalls <= totals.control_runs.div_ceil(8), "{totals:?}");
    assert!(totals.library_stalls <= count.div_ceil(10), "{totals:?}");
    if count >= COVERAGE_SEEDS_MIN {
        let counts = totals.counts;
        assert!(counts.writes > count * 5 && counts.reads > count * 5, "{totals:?}");
        assert!(mode == Mode::Plain || counts.recoveries > count / 2, "{totals:?}");
        assert!(counts.snapshot_transfers > count / 10, "{totals:?}");
        assert!(counts.steps_in_shortages > count, "{totals:?}");
        assert!(counts.membership_changes > count / 5, "{totals:?}");
    }
    if count >= RARE_COVERAGE_SEEDS_MIN {
        let counts = totals.counts;
        assert!(counts.large_writes.min(counts.machines_past_snapshot) > count / 2, "{totals:?}");
        assert!(counts.stops_on_full_disks.min(counts.migrations) > 0, "{totals:?}");
        assert!(counts.replaced_snapshots > 0, "{totals:?}");
    }
}
