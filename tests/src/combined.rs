//! The combined test: a seeded, model-based test of the whole engine through its public API.
//!
//! Each seed enables a random subset of the features in `config` and runs a few hundred random
//! steps on a simulated disk. After every restart, repair and restore, the store is compared with
//! the states that the model in `history` allows. The test also checks progress: a store that
//! opened once opens again, trimmed space is freed, every callback runs, and a successful backup
//! restores. `footprint` checks the limits on disk usage and memory, and `waits` the limit on the
//! I/O for which a write waits.
//!
//! Whatever the faults, everything that a read returns must have been written. [`tolerance`] lists
//! the errors and losses that the test accepts.
//!
//! A seed can run in any [`Mode`]. The choices that only some modes need, such as key rotations,
//! have their own generator, so that they do not change the seed's history in plain mode.
//!
//! [`simulate`] is deterministic, because the test itself runs the background worker between steps.
//! Two inputs do not come from the seed. Keys and nonces come from the operating system, and the
//! engine spaces its attempts to read an unreadable entry by the real clock. Neither normally
//! affects a run, and a failure says so if it does not repeat.
//! [`run_threads`] applies the same model to real threads on a real file system, [`volume`] to
//! one that fills up and loses power, [`run_shared_writer`] to threads that write to the same
//! groups, and [`shortage`] to a shortage at every call. [`admission`] checks when writes fail.

pub mod admission;
mod backup;
mod config;
mod corruption;
mod damage;
mod faulty;
mod footprint;
mod group_writes;
mod heap;
mod keys;
mod read_steps;
mod recovery;
mod repair;
mod restart;
mod scope;
mod shared_writer;
pub mod shortage;
mod space;
mod threads;
pub mod tolerance;
pub mod volume;
mod waits;
mod workload;
mod world;
mod writes;

use std::{
    collections::BTreeMap,
    path::Path,
    sync::mpsc,
    time::{Duration, Instant},
};

use hardlog::fs::sim::SimFs;

pub use self::heap::CountingAllocator;
use self::world::World;
use crate::{Check, catch_panic, mode::Mode};

/// How often each notable event occurred. Tests use it to show that the seeds reach them.
pub type Coverage = BTreeMap<&'static str, u64>;

/// A seed that runs for this long is reported as a hang.
const HANG_AFTER: Duration = Duration::from_secs(300);

/// Runs one seed on a simulated disk. If `verbose`, prints each step to standard error.
///
/// # Errors
/// The first violated guarantee, a panic or a hang.
pub fn simulate(seed: u64, mode: Mode, verbose: bool) -> Check<Coverage> {
    simulate_with(seed, mode, verbose, |world| world)
}

/// Like [`simulate`], but the run consists mostly of backups and the steps during them.
///
/// # Errors
/// As [`simulate`].
pub fn simulate_backups(seed: u64, mode: Mode, verbose: bool) -> Check<Coverage> {
    simulate_with(seed, mode, verbose, World::with_frequent_backups)
}

/// Like [`simulate`], but with many more corruptions and repairs.
///
/// # Errors
/// As [`simulate`].
pub fn simulate_damage(seed: u64, mode: Mode, verbose: bool) -> Check<Coverage> {
    simulate_with(seed, mode, verbose, World::with_frequent_damage)
}

fn simulate_with(
    seed: u64,
    mode: Mode,
    verbose: bool,
    adjust: fn(World) -> World,
) -> Check<Coverage> {
    let run =
        |verbose| supervise(seed, mode, move || adjust(World::create(seed, mode, verbose)?).run());
    let started = Instant::now();
    let failure = match run(verbose) {
        Err(failure) if started.elapsed() < HANG_AFTER => failure,
        result => return result,
    };
    ensure!(
        run(false).is_err_and(|again| again == failure),
        "{failure} (not repeatable: a second run ended differently, so the failure may depend on \
         random nonces or on the clock)"
    );
    Err(failure)
}

/// Runs one seed of [`admission`] on a simulated disk.
///
/// # Errors
/// As [`simulate`].
pub fn simulate_admission(seed: u64) -> Check<Coverage> {
    supervise(seed, Mode::of_seed(seed / 4), move || admission::run(seed, &mut SimFs::new(seed)))
}

/// Runs one seed with real threads. `dir` must be an empty directory.
///
/// # Errors
/// As [`simulate`]. The seed determines the workload but not the interleaving.
pub fn run_threads(seed: u64, mode: Mode, dir: &Path) -> Check<Coverage> {
    let dir = dir.to_owned();
    supervise(seed, mode, move || threads::run(seed, mode, &dir)).map_err(unrepeatable)
}

/// Runs one seed in which real threads share a writer, on a simulated disk that loses power.
///
/// # Errors
/// As [`run_threads`].
pub fn run_shared_writer(seed: u64, mode: Mode) -> Check<Coverage> {
    supervise(seed, mode, move || shared_writer::run(seed, mode)).map_err(unrepeatable)
}

fn unrepeatable(failure: String) -> String {
    format!("{failure} (not repeatable: the seed does not determine how threads interleave)")
}

/// Adds the counts in `more` to `total`.
pub fn add_coverage(total: &mut Coverage, more: Coverage) {
    more.into_iter().for_each(|(event, count)| *total.entry(event).or_default() += count);
}

/// Runs `test` on its own thread, and turns a panic or a hang into an error.
fn supervise(
    seed: u64,
    mode: Mode,
    test: impl FnOnce() -> Check<Coverage> + Send + 'static,
) -> Check<Coverage> {
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || sender.send(catch_panic(test)));
    let result = receiver.recv_timeout(HANG_AFTER);
    let result = result.unwrap_or_else(|_| Err(format!("did not finish within {HANG_AFTER:?}")));
    result.map_err(|failure| format!("seed {seed}, {mode}: {failure}"))
}
