//! `ack` with many threads that commit through one appender, while the log's owner also writes.
//!
//! ```text
//!   commit 17 thread 3 number 5     entry 17 is the fifth of thread 3
//!   committed 12                    the owner has saved 12 as the commit index
//! ```
//!
//! A thread waits for each commit. After any kill, the log must therefore contain each thread's
//! numbers from 1 on without gaps, an entry for each line, and the right payload in each entry.

use std::{
    collections::BTreeMap,
    io::Write,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use hardlog::{Appender, Class, Log};

use super::{Failure, fail, model::mix, steps::STEP_SLOT};

/// The metadata slot that holds the seed in this mode.
const SEED_SLOT: u64 = 2;

/// The seed, if the log was written with `--threads`.
pub(super) fn seed(log: &Log) -> Option<u64> {
    let value = log.meta(SEED_SLOT)?;
    value.as_chunks::<8>().0.first().map(|seed| u64::from_le_bytes(*seed))
}

pub(super) fn run(mut log: Log, threads: u64, steps: u64, seed: u64) -> Result<(), Failure> {
    if log.meta(STEP_SLOT).is_some() {
        return fail("cannot resume: the log was created without --threads");
    }
    let seed = self::seed(&log).unwrap_or(seed);
    log.save_meta(SEED_SLOT, Class::Ordered, &seed.to_le_bytes())?;
    log.save_term(1)?;
    if log.maybe_lost().is_some() {
        log.acknowledge_loss()?;
    }
    log.sync()?;
    let last = last_numbers(&log, seed)?;
    let (appender, stop) = (log.appender(), AtomicBool::new(false));
    thread::scope(|scope| {
        let commit = |thread| {
            let first = last.get(&thread).map_or(1, |last| last + 1);
            let count = steps / threads + u64::from(thread < steps % threads);
            let appender = &appender;
            scope.spawn(move || commit_all(appender, seed, thread, first..first + count))
        };
        let handles: Vec<_> = (0..threads).map(commit).collect();
        let owner = scope.spawn(|| save_commit_index(&mut log, &stop));
        let results =
            handles.into_iter().map(|thread| thread.join().expect("a writer thread panicked"));
        let results: Result<Vec<()>, Failure> = results.collect();
        stop.store(true, Ordering::Release);
        owner.join().expect("a writer thread panicked").and(results.map(drop))
    })?;
    Ok(log.close()?)
}

fn commit_all(
    appender: &Appender,
    seed: u64,
    thread: u64,
    numbers: std::ops::Range<u64>,
) -> Result<(), Failure> {
    for number in numbers {
        let id = appender.commit(payload(seed, thread, number))?;
        let line = format!("commit {} thread {thread} number {number}\n", id.index);
        std::io::stdout().lock().write_all(line.as_bytes())?;
    }
    Ok(())
}

/// Saves and syncs the commit index every millisecond until `stop` is set.
fn save_commit_index(log: &mut Log, stop: &AtomicBool) -> Result<(), Failure> {
    while !stop.load(Ordering::Acquire) {
        if let Some(last) = log.last_log_index() {
            log.save_commit(last)?;
            log.sync()?;
            std::io::stdout().lock().write_all(format!("committed {last}\n").as_bytes())?;
        }
        thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// The payload of a thread's entry `number`: both numbers, and bytes derived from them.
fn payload(seed: u64, thread: u64, number: u64) -> Vec<u8> {
    let mut random = mix(seed ^ mix(thread ^ mix(number)));
    let words = random % 64;
    let mut payload = [thread.to_le_bytes(), number.to_le_bytes()].concat();
    for _ in 0..words {
        random = mix(random);
        payload.extend_from_slice(&random.to_le_bytes());
    }
    payload
}

/// Verifies every entry and returns each thread's last number.
fn last_numbers(log: &Log, seed: u64) -> Result<BTreeMap<u64, u64>, Failure> {
    let mut last = BTreeMap::new();
    for entry in log.entries(log.first_log_index()..log.next_log_index(), u64::MAX) {
        let entry = entry?;
        let (thread, number) = numbers(&entry.payload);
        if entry.payload != payload(seed, thread, number) {
            return fail(format!("changed: entry {}", entry.index()));
        }
        let previous = last.insert(thread, number).unwrap_or(0);
        if number != previous + 1 {
            let index = entry.index();
            return fail(format!(
                "entry {index} is number {number} of thread {thread}, but follows number {previous}"
            ));
        }
    }
    Ok(last)
}

/// Decodes the thread and the number from a payload.
fn numbers(payload: &[u8]) -> (u64, u64) {
    match payload.as_chunks::<8>().0 {
        [thread, number, ..] => (u64::from_le_bytes(*thread), u64::from_le_bytes(*number)),
        _ => (0, 0),
    }
}

pub(super) fn check<'a>(
    log: Log,
    seed: u64,
    lines: impl Iterator<Item = &'a str>,
) -> Result<(), Failure> {
    last_numbers(&log, seed)?;
    let mut count = 0;
    for line in lines {
        let words: Vec<&str> = line.split_whitespace().collect();
        let number = |at: usize| words.get(at).and_then(|word| word.parse::<u64>().ok());
        let is_present = match (words.first(), number(1), number(3), number(5)) {
            (Some(&"commit"), Some(index), Some(thread), Some(number)) => {
                log.at(index).is_ok_and(|entry| numbers(&entry.payload) == (thread, number))
            }
            (Some(&"committed"), Some(index), None, None) => log.hard_state().commit >= index,
            _ => return fail(format!("cannot parse the line {line:?}")),
        };
        if !is_present {
            let next = log.next_log_index();
            return fail(format!("lost: {line:?} was acknowledged; the next entry is {next}"));
        }
        count += 1;
    }
    let next = log.next_log_index();
    log.close()?;
    writeln!(std::io::stdout(), "holds: {count} lines, next index {next}")?;
    Ok(())
}
