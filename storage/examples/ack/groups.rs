//! `ack` with many groups in one directory. Each group performs the steps of a single log.
//!
//! ```text
//!   g7 begin 12             group 7 was added with log number 12; repeated at each start
//!   g7 append 17 term 3     or any other line of a single log
//!   g7 end                  the group performs no more steps
//!   g7 remove               the group was removed, and may be added again with a new log
//! ```
//!
//! Each thread locks a group, performs a step and waits until it is durable. Log numbers increase
//! from `--seed` on and determine a log's contents, so the checker can distinguish a removed log
//! from a later one with the same key.

use std::{
    collections::BTreeMap,
    io::Write,
    iter::repeat_with,
    path::Path,
    sync::{Mutex, MutexGuard, PoisonError},
    thread,
};

use hardlog::{Batch, Class, Error, Groups, Log, Options, error::GroupError};

use super::{
    Failure, fail,
    model::mix,
    steps::{self, STEP_SLOT, Workload, last_step, slot},
};

/// The metadata slot that marks a log as ended.
const END_SLOT: u64 = 3;
/// The number of groups that are added in one call.
const ADD_BATCH_SIZE: usize = 100;
/// One step in this many removes its group instead.
const REMOVE_ONE_IN: u64 = 400;

/// A directory that many threads write to.
struct Store {
    groups: Groups,
    /// The default log, which stores the highest log number.
    default_log: Mutex<Log>,
    /// The workloads of groups 1, 2 and so on; `None` for a group that must be added.
    workloads: Vec<Mutex<Option<Workload>>>,
}

pub(super) fn run(
    dir: &Path,
    options: Options,
    (count, threads): (u64, u64),
    (steps, seed): (u64, u64),
) -> Result<(), Failure> {
    let groups = match Groups::open(dir, options.clone()) {
        Err(Error::NotALog { .. }) => Groups::create(dir, options)?,
        opened => opened?.0,
    };
    let mut default_log = groups.default_log()?;
    if default_log.metas().is_empty() && default_log.last_id().is_none() {
        default_log.save_meta(STEP_SLOT, Class::Ordered, &seed.to_le_bytes())?;
    }
    let run_seed = mix(highest_number(&default_log)? ^ mix(seed));
    let workloads = repeat_with(|| Mutex::new(None)).take(usize::try_from(count).unwrap_or(0));
    let store =
        Store { groups, default_log: Mutex::new(default_log), workloads: workloads.collect() };
    store.resume()?;
    let work = |thread: u64| {
        let count = steps / threads + u64::from(thread < steps % threads);
        store.work(mix(run_seed ^ thread), count)
    };
    thread::scope(|scope| {
        let handles: Vec<_> = (0..threads).map(|n| scope.spawn(move || work(n))).collect();
        let results =
            handles.into_iter().map(|thread| thread.join().expect("a worker thread panicked"));
        results.collect::<Result<Vec<()>, Failure>>()
    })?;
    lock(&store.default_log).sync()?;
    for (key, workload) in (1..).zip(&store.workloads) {
        if let Some(mut steps) = lock(workload).take() {
            print_acks(key, &steps.take_lines())?;
        }
    }
    Ok(store.groups.close()?)
}

impl Store {
    /// Resumes the existing groups and adds the missing ones.
    fn resume(&self) -> Result<(), Failure> {
        let (mut unnumbered, mut missing) = (Vec::new(), Vec::new());
        for (key, workload) in (1..).zip(&self.workloads) {
            match self.groups.get(key) {
                Err(Error::Group { why: GroupError::Unknown, .. }) => missing.push(key),
                log => match log? {
                    log if log.meta(STEP_SLOT).is_none() => unnumbered.push((key, log)),
                    log => {
                        // The previous process may have been killed before printing this.
                        let line = last_step(&log)?.map(|(_, number)| format!("begin {number}\n"));
                        print_acks(key, line.as_slice())?;
                        let has_ended = log.meta(END_SLOT).is_some();
                        let steps = Workload::resume(log, 0)?;
                        if has_ended {
                            self.end(key, steps)?;
                        } else {
                            *lock(workload) = Some(steps);
                        }
                    }
                },
            }
        }
        let mut started = self.begin(unnumbered)?;
        for keys in missing.chunks(ADD_BATCH_SIZE) {
            let logs = self.groups.add_all(keys.iter().copied())?;
            started.extend(self.begin(keys.iter().copied().zip(logs).collect())?);
        }
        for (key, steps) in started {
            *lock(self.workload(key)) = Some(steps);
        }
        Ok(())
    }

    fn workload(&self, key: u64) -> &Mutex<Option<Workload>> {
        &self.workloads[usize::try_from(key - 1).expect("the key is at most the group count")]
    }

    /// Assigns numbers to new logs and updates the highest number, in one atomic batch.
    fn begin(&self, mut logs: Vec<(u64, Log)>) -> Result<Vec<(u64, Workload)>, Failure> {
        let mut default_log = lock(&self.default_log);
        let numbers = (highest_number(&default_log)? + 1..).take(logs.len());
        let slot_batch = |value: Vec<u8>| {
            let mut batch = Batch::new();
            batch.save_meta(STEP_SLOT, Class::Ordered, value);
            batch
        };
        let batches: Vec<Batch> = numbers.clone().map(|n| slot_batch(slot(0, n))).collect();
        let last =
            slot_batch((highest_number(&default_log)? + logs.len() as u64).to_le_bytes().to_vec());
        let parts = logs.iter_mut().map(|(_, log)| log).zip(&batches);
        let ticket = self.groups.write(parts.chain([(&mut *default_log, &last)]))?;
        default_log.syncer().wait(ticket)?;
        drop(default_log);
        let started = logs.into_iter().zip(numbers).map(|((key, log), number)| {
            print_acks(key, &[format!("begin {number}\n")])?;
            Ok((key, Workload::resume(log, number)?))
        });
        started.collect()
    }

    /// Marks a group as ended, then removes it. The `end` line lets the checker distinguish a
    /// removed group from a lost one.
    fn end(&self, key: u64, mut steps: Workload) -> Result<(), Failure> {
        let ticket = steps.log.save_meta(END_SLOT, Class::Ordered, b"")?;
        steps.log.syncer().wait(ticket)?;
        print_acks(key, &steps.take_lines())?;
        print_acks(key, &["end\n".to_owned()])?;
        drop(steps);
        self.groups.remove(key)?;
        print_acks(key, &["remove\n".to_owned()])
    }

    /// Performs `count` steps, each in a random group.
    fn work(&self, mut random: u64, count: u64) -> Result<(), Failure> {
        let groups = self.workloads.len() as u64;
        for _ in 0..count {
            random = mix(random);
            // Half of the steps go to a few groups, so that the others' entries get rewritten.
            let candidates = if random >> 63 == 0 { groups } else { groups.div_ceil(50) };
            let key = 1 + random % candidates;
            let mut workload = lock(self.workload(key));
            match workload.take() {
                None => {
                    let started = self.begin(vec![(key, self.groups.add(key)?)])?;
                    *workload = started.into_iter().next().map(|(_, steps)| steps);
                }
                Some(steps) if (random >> 32).is_multiple_of(REMOVE_ONE_IN) => {
                    self.end(key, steps)?
                }
                Some(mut steps) => {
                    if steps.step()? {
                        steps.log.syncer().wait(steps.log.written())?;
                        print_acks(key, &steps.take_lines())?;
                    }
                    *workload = Some(steps);
                }
            }
        }
        Ok(())
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The highest log number.
fn highest_number(default_log: &Log) -> Result<u64, Failure> {
    match default_log.meta(STEP_SLOT).as_deref().map(<[u8]>::as_chunks::<8>) {
        Some(([number], [])) => Ok(u64::from_le_bytes(*number)),
        _ => fail("cannot read the highest log number: the directory was created without --groups"),
    }
}

/// Prints acknowledgement lines, each prefixed with the group's key.
fn print_acks(key: u64, lines: &[String]) -> Result<(), Failure> {
    let lines: String = lines.iter().map(|line| format!("g{key} {line}")).collect();
    Ok(std::io::stdout().lock().write_all(lines.as_bytes())?)
}

// ---- check

/// Splits a line into the group's key and the rest.
pub(super) fn split(line: &str) -> Option<(u64, &str)> {
    let (key, rest) = line.strip_prefix('g')?.split_once(' ')?;
    Some((key.parse().ok()?, rest))
}

/// The acknowledged lines of a group's newest log.
struct AckedLog<'a> {
    /// The log number, or 0 if the group has had no log.
    number: u64,
    /// One line for each acknowledged step.
    lines: Vec<&'a str>,
    /// Whether the `end` line was printed.
    ended: bool,
    /// Whether the `remove` line was printed.
    removed: bool,
}

pub(super) fn check<'a>(dir: &Path, lines: impl Iterator<Item = &'a str>) -> Result<(), Failure> {
    let (mut acked, mut count) = (BTreeMap::<u64, AckedLog<'_>>::new(), 0);
    for line in lines {
        let Some((key, rest)) = split(line) else {
            return fail(format!("cannot parse the line {line:?}"));
        };
        acked
            .entry(key)
            .or_insert_with(|| AckedLog::new(0))
            .record(rest)
            .map_err(|e| e.in_group(key))?;
        count += 1;
    }
    let groups = match Groups::open(dir, Options::new()) {
        Err(Error::NotALog { .. }) => {
            return fail(format!("lost: no log exists, but {count} lines were acknowledged"));
        }
        opened => opened?.0,
    };
    let highest = highest_number(&groups.default_log()?)?;
    let keys: Vec<u64> = groups.list().iter().map(|group| group.key).collect();
    for &key in &keys {
        let acked = acked.remove(&key).unwrap_or_else(|| AckedLog::new(0));
        acked.compare(&groups.get(key)?, highest).map_err(|e| e.in_group(key))?;
    }
    if let Some((key, AckedLog { number, .. })) = acked.iter().find(|(_, acked)| !acked.ended) {
        return fail(format!("g{key}: lost: the group is missing; it had log {number}"));
    }
    groups.close()?;
    writeln!(std::io::stdout(), "holds: {count} lines, {} groups", keys.len())?;
    Ok(())
}

impl<'a> AckedLog<'a> {
    const fn new(number: u64) -> Self {
        Self { number, lines: Vec::new(), ended: number == 0, removed: number == 0 }
    }

    /// Records the group's next line. Fails if the line is out of order.
    fn record(&mut self, line: &'a str) -> Result<(), Failure> {
        match line.trim_end().split_once(' ') {
            Some(("begin", number)) => match number.parse::<u64>() {
                // The line is repeated at each start.
                Ok(number) if number == self.number && !self.removed => {}
                Ok(number) if number > self.number && self.ended => *self = Self::new(number),
                _ => return fail(format!("{line:?} cannot follow log {}", self.number)),
            },
            None if line == "end\n" && !self.removed => self.ended = true,
            None if line == "remove\n" && self.ended && !self.removed => self.removed = true,
            Some(_) if !self.ended => self.lines.push(line),
            _ => return fail(format!("unexpected line {line:?} for log {}", self.number)),
        }
        Ok(())
    }

    /// Compares the lines with the group's log. `highest` is the highest log number.
    fn compare(self, log: &Log, highest: u64) -> Result<(), Failure> {
        let Self { number: acked_number, lines, ended, removed } = self;
        let number = match last_step(log)? {
            Some((_, number)) => number,
            // The group was added, but its log has no number yet.
            None if ended && log.last_id().is_none() => return Ok(()),
            None => {
                return fail(format!("lost: log {acked_number} was acknowledged but is missing"));
            }
        };
        if number > highest {
            return fail(format!("found log {number}, but the highest assigned is {highest}"));
        }
        if number < acked_number || number == acked_number && removed {
            return fail(format!(
                "removed log {number} reappeared; the last acknowledged log is {acked_number}"
            ));
        }
        if number > acked_number && !ended
            || number == acked_number && ended && log.meta(END_SLOT).is_none()
        {
            return fail(format!(
                "lost: log {acked_number} or its `end` record; found log {number}"
            ));
        }
        let lines = if number == acked_number { lines } else { Vec::new() };
        steps::check(log, &mut lines.into_iter().peekable()).map(drop)
    }
}
