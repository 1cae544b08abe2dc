//! Compares the write throughput of the checkout with that of an earlier commit, in one process.
//!
//! A disk's speed drifts by more than a typical regression, so the two engines take turns of 100 ms.
//! `benches/against` builds this program with the earlier engine. Built by itself, it compares the
//! checkout with itself, which shows the noise.

use std::{
    error::Error,
    io::{self, Write},
    path::Path,
    time::{Duration, Instant},
};

const TURN: Duration = Duration::from_millis(100);
const TURN_COUNT: usize = 100;
const GROUP_COUNT: usize = 1000;
const GROUPS_PER_BATCH: usize = 64;
/// A steady log is trimmed to this many bytes whenever it has twice as many.
const RETAINED_LEN: u64 = 64 << 20;

type Result<T> = std::result::Result<T, Box<dyn Error>>;
/// Writes and syncs one batch.
type Commit = Box<dyn FnMut() -> Result<()>>;

#[derive(Clone, Copy, Debug)]
enum Workload {
    Growing {
        count: usize,
        len: usize,
    },
    Steady {
        count: usize,
        len: usize,
    },
    /// The batched Readys of `docs/benchmarking.md`.
    Readys,
}

const WORKLOADS: [Workload; 5] = [
    Workload::Growing { count: 1, len: 4096 },
    Workload::Growing { count: 64, len: 256 },
    Workload::Steady { count: 1, len: 4096 },
    Workload::Steady { count: 64, len: 256 },
    Workload::Readys,
];

/// Defines the workloads for one engine. The two have the same API, but no type in common.
macro_rules! workloads {
    ($module:ident, $engine:ident) => {
        mod $module {
            use std::path::Path;

            use super::{Commit, GROUP_COUNT, RETAINED_LEN, Result, Workload, draw_groups};
            use $engine::{Batch, Entry, Groups, Log, Options};

            pub(super) fn start(workload: Workload, dir: &Path) -> Result<Commit> {
                match workload {
                    Workload::Growing { count, len } => one_writer(dir, count, len, u64::MAX),
                    Workload::Steady { count, len } => {
                        one_writer(dir, count, len, RETAINED_LEN / len as u64)
                    }
                    Workload::Readys => readys(dir),
                }
            }

            fn one_writer(dir: &Path, count: usize, len: usize, retained: u64) -> Result<Commit> {
                let mut log = Log::create(dir, Options::new())?;
                let payloads = vec![bytes::Bytes::from(vec![7; len]); count];
                Ok(Box::new(move || {
                    log.append_commands(1, payloads.iter().cloned())?;
                    if (log.next_log_index() - log.first_log_index()) / 2 > retained {
                        log.trim_prefix(log.next_log_index() - retained)?;
                    }
                    Ok(log.sync()?)
                }))
            }

            fn readys(dir: &Path) -> Result<Commit> {
                let groups = Groups::create(dir, Options::new())?;
                let mut logs = groups.add_all(0..GROUP_COUNT as u64)?;
                let payload = bytes::Bytes::from(vec![7; 256]);
                let syncer = logs[0].syncer();
                let mut seed = 1;
                Ok(Box::new(move || {
                    let is_drawn = draw_groups(&mut seed);
                    let drawn = logs.iter_mut().zip(is_drawn).filter(|(_, is_drawn)| *is_drawn);
                    let mut parts = Vec::new();
                    for (log, _) in drawn {
                        let next = log.next_log_index();
                        let mut batch = Batch::new();
                        batch.append([Entry::new(next, 1, payload.clone())]);
                        if next - log.first_log_index() >= 200 {
                            batch.trim_prefix(next - 50);
                        }
                        parts.push((log, batch));
                    }
                    let ticket =
                        groups.write(parts.iter_mut().map(|(log, it)| (&mut **log, &*it)))?;
                    Ok(syncer.wait(ticket)?)
                }))
            }
        }
    };
}

workloads!(of_checkout, hardlog);
#[cfg(earlier)]
workloads!(of_commit, earlier);
#[cfg(not(earlier))]
workloads!(of_commit, hardlog);

/// Draws distinct groups as `floor(u³ × groups)`.
fn draw_groups(seed: &mut u64) -> [bool; GROUP_COUNT] {
    let mut is_drawn = [false; GROUP_COUNT];
    let mut count = 0;
    while count < GROUPS_PER_BATCH {
        *seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let cube = (*seed >> 48).pow(3);
        let group = usize::try_from((cube * GROUP_COUNT as u64) >> 48).expect("it is a group");
        count += usize::from(!std::mem::replace(&mut is_drawn[group], true));
    }
    is_drawn
}

/// Returns the commits per second of one turn.
fn take_turn(commit: &mut Commit) -> Result<f64> {
    let started = Instant::now();
    let mut count = 0;
    while started.elapsed() < TURN {
        commit()?;
        count += 1;
    }
    Ok(f64::from(count) / started.elapsed().as_secs_f64())
}

fn compare(workload: Workload, dir: &Path) -> Result<String> {
    let dir = tempfile::tempdir_in(dir)?;
    let mut commits = [
        of_checkout::start(workload, &dir.path().join("checkout"))?,
        of_commit::start(workload, &dir.path().join("commit"))?,
    ];
    let mut means = [0.0; 2];
    let mut ratios = Vec::new();
    for turn in 0..TURN_COUNT {
        let mut rates = [0.0; 2];
        for engine in [turn % 2, 1 - turn % 2] {
            rates[engine] = take_turn(&mut commits[engine])?;
            means[engine] += rates[engine] / TURN_COUNT as f64;
        }
        ratios.push(rates[0] / rates[1]);
    }
    ratios.sort_by(f64::total_cmp);
    let [checkout, commit] = means;
    let median = ratios[TURN_COUNT / 2];
    let ratio = checkout / commit;
    Ok(format!("| {workload:?} | {checkout:.0} | {commit:.0} | {ratio:.3} | {median:.3} |"))
}

fn main() -> Result<()> {
    let dir = std::env::args_os().nth(1).ok_or("usage: against DIR")?;
    let mut out = io::stdout();
    writeln!(out, "| workload | checkout, commits/s | earlier commit | ratio | median of turns |")?;
    writeln!(out, "|---|--:|--:|--:|--:|")?;
    for workload in WORKLOADS {
        writeln!(out, "{}", compare(workload, dir.as_ref())?)?;
    }
    Ok(())
}
