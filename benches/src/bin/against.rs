//! Compares the write throughput of the checkout with that of an earlier commit, in one process.
//!
//! A disk's speed drifts by more than a typical regression, so the two engines take turns of 100 ms.
//! If the disk's limits are what is measured, one engine's background work must not fall into the
//! other's turn. With `--alone`, each turn therefore has a new log and lasts for seconds.
//!
//! Each engine has its default options. With `--recycle`, both recycle their segment files.
//!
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
const ALONE_TURN: Duration = Duration::from_secs(3);
const ALONE_TURN_COUNT: usize = 5;
/// The number of batches between two syncs of [`Workload::Bulk`].
const BULK_BATCH_COUNT: usize = 1024;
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
    /// 64 MiB in batches of 256 × 256 B, and one sync.
    Bulk,
    /// One entry for each of several groups per sync, through `Groups::write`.
    Readys,
}

const WORKLOADS: [Workload; 5] = [
    Workload::Growing { count: 1, len: 4096 },
    Workload::Growing { count: 64, len: 256 },
    Workload::Steady { count: 1, len: 4096 },
    Workload::Steady { count: 64, len: 256 },
    Workload::Readys,
];

const ALONE_WORKLOADS: [Workload; 5] = [
    Workload::Growing { count: 1, len: 4 << 10 },
    Workload::Growing { count: 64, len: 256 },
    Workload::Growing { count: 1, len: 64 << 10 },
    Workload::Growing { count: 1, len: 1 << 20 },
    Workload::Bulk,
];

/// Defines the workloads for one engine. The two have the same API, but no type in common.
macro_rules! workloads {
    ($module:ident, $engine:ident) => {
        mod $module {
            use std::path::Path;

            use super::{
                BULK_BATCH_COUNT, Commit, GROUP_COUNT, RETAINED_LEN, Result, Workload, draw_groups,
            };
            use $engine::{Batch, Entry, Groups, Log, Options};

            pub(super) fn start(workload: Workload, dir: &Path, recycles: bool) -> Result<Commit> {
                let options = if recycles { Options::new().reuse_files(2) } else { Options::new() };
                match workload {
                    Workload::Growing { count, len } => {
                        Ok(one_writer(Log::create(dir, options)?, count, len, u64::MAX))
                    }
                    Workload::Steady { count, len } => {
                        let retained = RETAINED_LEN / len as u64;
                        Ok(one_writer(Log::create(dir, options)?, count, len, retained))
                    }
                    Workload::Bulk => bulk(dir),
                    Workload::Readys => readys(Groups::create(dir, options)?),
                }
            }

            fn bulk(dir: &Path) -> Result<Commit> {
                let mut log = Log::create(dir, Options::new())?;
                let payloads = vec![bytes::Bytes::from(vec![7; 256]); 256];
                Ok(Box::new(move || {
                    for _ in 0..BULK_BATCH_COUNT {
                        log.append_commands(1, payloads.iter().cloned())?;
                    }
                    Ok(log.sync()?)
                }))
            }

            fn one_writer(mut log: Log, count: usize, len: usize, retained: u64) -> Commit {
                let payloads = vec![bytes::Bytes::from(vec![7; len]); count];
                Box::new(move || {
                    log.append_commands(1, payloads.iter().cloned())?;
                    if (log.next_log_index() - log.first_log_index()) / 2 > retained {
                        log.trim_prefix(log.next_log_index() - retained)?;
                    }
                    Ok(log.sync()?)
                })
            }

            fn readys(groups: Groups) -> Result<Commit> {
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
fn take_turn(commit: &mut Commit, span: Duration) -> Result<f64> {
    let started = Instant::now();
    let mut count = 0;
    while started.elapsed() < span {
        commit()?;
        count += 1;
    }
    Ok(f64::from(count) / started.elapsed().as_secs_f64())
}

/// Returns the table's row. `turn` gets 0 for the checkout or 1 for the commit, and returns a rate.
fn compare(
    workload: Workload,
    turn_count: usize,
    mut turn: impl FnMut(usize) -> Result<f64>,
) -> Result<String> {
    let mut means = [0.0; 2];
    let mut ratios = Vec::new();
    for round in 0..turn_count {
        let mut rates = [0.0; 2];
        for engine in [round % 2, 1 - round % 2] {
            rates[engine] = turn(engine)?;
            means[engine] += rates[engine] / turn_count as f64;
        }
        ratios.push(rates[0] / rates[1]);
    }
    ratios.sort_by(f64::total_cmp);
    let [checkout, commit] = means;
    let median = ratios[turn_count / 2];
    let ratio = checkout / commit;
    Ok(format!("| {workload:?} | {checkout:.1} | {commit:.1} | {ratio:.3} | {median:.3} |"))
}

fn compare_in_turns(workload: Workload, dir: &Path, recycles: bool) -> Result<String> {
    let dir = tempfile::tempdir_in(dir)?;
    let mut commits = [
        of_checkout::start(workload, &dir.path().join("checkout"), recycles)?,
        of_commit::start(workload, &dir.path().join("commit"), recycles)?,
    ];
    compare(workload, TURN_COUNT, |engine| take_turn(&mut commits[engine], TURN))
}

fn compare_alone(workload: Workload, dir: &Path) -> Result<String> {
    compare(workload, ALONE_TURN_COUNT, |engine| {
        let dir = tempfile::tempdir_in(dir)?;
        let start = [of_checkout::start, of_commit::start][engine];
        let mut commit = start(workload, &dir.path().join("log"), false)?;
        take_turn(&mut commit, ALONE_TURN)
    })
}

fn main() -> Result<()> {
    let words: Vec<_> = std::env::args_os().skip(1).collect();
    let (dir, is_alone, recycles) = match &words[..] {
        [dir] => (Path::new(dir), false, false),
        [dir, flag] if flag == "--alone" => (Path::new(dir), true, false),
        [dir, flag] if flag == "--recycle" => (Path::new(dir), false, true),
        _ => return Err("usage: against DIR [--alone | --recycle]".into()),
    };
    let mut out = io::stdout();
    writeln!(out, "| workload | checkout, commits/s | earlier commit | ratio | median of turns |")?;
    writeln!(out, "|---|--:|--:|--:|--:|")?;
    for workload in if is_alone { ALONE_WORKLOADS } else { WORKLOADS } {
        let row = if is_alone {
            compare_alone(workload, dir)?
        } else {
            compare_in_turns(workload, dir, recycles)?
        };
        writeln!(out, "{row}")?;
    }
    Ok(())
}
