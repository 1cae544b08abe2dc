//! A differential simulation of `Node`, on simulated disks and in virtual time. The parent module
//! supplies the types of one openraft version.
//!
//! Each seed mixes power cuts, partitions, lost and delayed messages, start orders, snapshots and
//! membership changes, under its own options of openraft. No disk loses synced data. All nodes must
//! apply the same writes, an acknowledged write must keep its position, and a read must see every
//! write that was acknowledged before it began. Every fourth seed passes the `LogStore` straight to
//! `Raft::new`, and checks only these rules. In every third, the state machine has its own disk.
//!
//! Once the faults and the grace period have ended, every member must catch up. The control is the
//! same seed on the plain library, with a log in memory that loses nothing. openraft itself can
//! stall, for example if the only electable voter does not campaign, and the two runs may elect
//! different leaders. A stall is therefore a failure if the control catches up and `Raft::new` also
//! does so on the stalled disks. This excuses one real difference: a former leader without
//! `enable_elect` resumes its term on the control, but a `LogStore` makes it stand for election.
//!
//! The logs have no background threads, and the timeouts derive from the seed. A seed usually
//! repeats, but a failure may need several attempts, above all in the third of the seeds for 0.10
//! that delay their syncs. A write that would block then runs on a real thread, and virtual time
//! passes meanwhile as if the disk were slow. In openraft 0.9, a `select!` chooses at random if an
//! event arrives just as a backoff ends.
//!
//! `HARDLOG_SEED` sets the first seed, and `HARDLOG_ROUNDS` their number.

mod clients;
mod cluster;
mod faults;
mod network;
mod server;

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
/// One seed in this many runs without `Node`.
const BARE_INTERVAL: u64 = 4;
/// The number of seeds from which the counts are meaningful.
const COVERAGE_SEEDS_MIN: u64 = 20;

/// Shows that the seeds reach the situations that they are meant to test.
#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    writes: u64,
    reads: u64,
    recoveries: u64,
    snapshot_transfers: u64,
    membership_changes: u64,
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
    /// The plain library does not catch up on these disks either.
    LibraryStall,
    /// Holds a description of the nodes.
    NodeStall(String),
}

#[expect(clippy::print_stdout, reason = "shows the stalls that do not fail the test")]
fn run(seed: u64, mode: Mode, counts: &mut Counts) -> Outcome {
    let history = async {
        let mut cluster = Cluster::new(seed, mode, *counts).await;
        cluster.inject_faults().await;
        let mut outcome = Outcome::CaughtUp;
        if !cluster.catches_up().await {
            let stalled = cluster.describe().await;
            println!("{mode:?} stalled:\n{stalled}");
            let is_node_at_fault = mode == Mode::Node && cluster.catches_up_without_node().await;
            outcome =
                if is_node_at_fault { Outcome::NodeStall(stalled) } else { Outcome::LibraryStall };
        }
        *counts = cluster.counts();
        outcome
    };
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().start_paused(true).build().unwrap().block_on(with_seed(seed, history))
}

fn check_seed(seed: u64, totals: &mut Totals) {
    let mode = if seed.is_multiple_of(BARE_INTERVAL) { Mode::Bare } else { Mode::Node };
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
        Outcome::NodeStall(nodes) if is_control_live => {
            panic!("only the plain library catches up from\n{nodes}")
        }
        Outcome::NodeStall(_) | Outcome::LibraryStall => totals.library_stalls += 1,
    }
}

#[test]
fn a_node_is_as_safe_and_as_available_as_the_plain_library() {
    let first = setting("HARDLOG_SEED", 1);
    let count = setting("HARDLOG_ROUNDS", budget(QUICK_SEED_COUNT, FULL_SEED_COUNT));
    let mut totals = Totals::default();
    for seed in first..first + count {
        println!("seed {seed}");
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| check_seed(seed, &mut totals))) {
            println!(
                "seed {seed} failed; rerun it with: HARDLOG_SEED={seed} HARDLOG_ROUNDS=1 \
                 cargo test -p hardlog-openraft --test all {}",
                module_path!().trim_start_matches("all::")
            );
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
        assert!(counts.recoveries > count / 2, "{totals:?}");
        assert!(counts.snapshot_transfers > count / 10, "{totals:?}");
        assert!(counts.membership_changes > count / 5, "{totals:?}");
    }
}
