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
//! from `--seed` on and determine a log's contents, so a removed log cannot pass for a later one.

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
    Failure,
    model::mix,
    steps::{self, SLOT, Steps, last_step, slot},
    wrong,
};

/// The slot that marks a log as ended.
const END: u64 = 3;
/// The number of groups that are added in one call.
const AT_ONCE: usize = 100;
/// One step in this many removes its group instead.
const REMOVE: u64 = 400;

/// A directory that many threads write to.
struct Store {
    groups: Groups,
    /// The default log, which stores the highest log number.
    own: Mutex<Log>,
    /// Groups 1, 2 and so on; `None` for a group that must be added.
    places: Vec<Mutex<Option<Steps>>>,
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
    let mut own = groups.own()?;
    if own.metas().is_empty() && own.last_id().is_none() {
        own.save_meta(SLOT, Class::Ordered, &seed.to_le_bytes())?;
    }
    let chance = mix(newest(&own)? ^ mix(seed));
    let places = repeat_with(|| Mutex::new(None)).take(usize::try_from(count).unwrap_or(0));
    let store = Store { groups, own: Mutex::new(own), places: places.collect() };
    store.resume()?;
    let work = |thread: u64| {
        let count = steps / threads + u64::from(thread < steps % threads);
        store.work(mix(chance ^ thread), count)
    };
    thread::scope(|scope| {
        let running: Vec<_> = (0..threads).map(|n| scope.spawn(move || work(n))).collect();
        let done = running.into_iter().map(|thread| thread.join().expect("no panic"));
        done.collect::<Result<Vec<()>, Failure>>()
    })?;
    taken(&store.own).sync()?;
    for (key, place) in (1..).zip(&store.places) {
        if let Some(mut steps) = taken(place).take() {
            tell(key, &steps.lines())?;
        }
    }
    Ok(store.groups.close()?)
}

impl Store {
    /// Resumes the existing groups and adds the missing ones.
    fn resume(&self) -> Result<(), Failure> {
        let (mut unnumbered, mut missing) = (Vec::new(), Vec::new());
        for (key, place) in (1..).zip(&self.places) {
            match self.groups.get(key) {
                Err(Error::Group { why: GroupError::Unknown, .. }) => missing.push(key),
                log => match log? {
                    log if log.meta(SLOT).is_none() => unnumbered.push((key, log)),
                    log => {
                        // The previous process may have been killed before printing this.
                        let begun = last_step(&log)?.map(|(_, number)| format!("begin {number}\n"));
                        tell(key, begun.as_slice())?;
                        let is_over = log.meta(END).is_some();
                        let steps = Steps::resume(log, 0)?;
                        if is_over {
                            self.end(key, steps)?;
                        } else {
                            *taken(place) = Some(steps);
                        }
                    }
                },
            }
        }
        let mut begun = self.begin(unnumbered)?;
        for keys in missing.chunks(AT_ONCE) {
            let logs = self.groups.add_all(keys.iter().copied())?;
            begun.extend(self.begin(keys.iter().copied().zip(logs).collect())?);
        }
        for (key, steps) in begun {
            *taken(self.place(key)) = Some(steps);
        }
        Ok(())
    }

    fn place(&self, key: u64) -> &Mutex<Option<Steps>> {
        &self.places[usize::try_from(key - 1).expect("it was counted")]
    }

    /// Numbers new logs and updates the highest number, in one atomic batch.
    fn begin(&self, mut logs: Vec<(u64, Log)>) -> Result<Vec<(u64, Steps)>, Failure> {
        let mut own = taken(&self.own);
        let numbers = (newest(&own)? + 1..).take(logs.len());
        let number = |value: Vec<u8>| {
            let mut batch = Batch::new();
            batch.meta(SLOT, Class::Ordered, value);
            batch
        };
        let batches: Vec<Batch> = numbers.clone().map(|n| number(slot(0, n))).collect();
        let last = number((newest(&own)? + logs.len() as u64).to_le_bytes().to_vec());
        let parts = logs.iter_mut().map(|(_, log)| log).zip(&batches);
        let ticket = self.groups.write(parts.chain([(&mut *own, &last)]))?;
        own.syncer().wait(ticket)?;
        drop(own);
        let begun = logs.into_iter().zip(numbers).map(|((key, log), number)| {
            tell(key, &[format!("begin {number}\n")])?;
            Ok((key, Steps::resume(log, number)?))
        });
        begun.collect()
    }

    /// Marks a group as ended and removes it, so that a lost group cannot pass for a removed one.
    fn end(&self, key: u64, mut steps: Steps) -> Result<(), Failure> {
        let ticket = steps.log.save_meta(END, Class::Ordered, b"")?;
        steps.log.syncer().wait(ticket)?;
        tell(key, &steps.lines())?;
        tell(key, &["end\n".to_owned()])?;
        drop(steps);
        self.groups.remove(key)?;
        tell(key, &["remove\n".to_owned()])
    }

    /// Does steps in random groups.
    fn work(&self, mut random: u64, count: u64) -> Result<(), Failure> {
        let groups = self.places.len() as u64;
        for _ in 0..count {
            random = mix(random);
            // Half of the steps go to a few groups, so that the others' entries get rewritten.
            let among = if random >> 63 == 0 { groups } else { groups.div_ceil(50) };
            let key = 1 + random % among;
            let mut place = taken(self.place(key));
            match place.take() {
                None => {
                    let begun = self.begin(vec![(key, self.groups.add(key)?)])?;
                    *place = begun.into_iter().next().map(|(_, steps)| steps);
                }
                Some(steps) if (random >> 32).is_multiple_of(REMOVE) => self.end(key, steps)?,
                Some(mut steps) => {
                    if steps.step()? {
                        steps.log.syncer().wait(steps.log.written())?;
                        tell(key, &steps.lines())?;
                    }
                    *place = Some(steps);
                }
            }
        }
        Ok(())
    }
}

fn taken<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The highest log number.
fn newest(own: &Log) -> Result<u64, Failure> {
    match own.meta(SLOT).as_deref().map(<[u8]>::as_chunks::<8>) {
        Some(([number], [])) => Ok(u64::from_le_bytes(*number)),
        _ => wrong("this directory was made without --groups"),
    }
}

/// Prints lines of a group.
fn tell(key: u64, lines: &[String]) -> Result<(), Failure> {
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
struct Told<'a> {
    /// The log number, or 0 if the group has had no log.
    number: u64,
    /// Its steps.
    lines: Vec<&'a str>,
    ended: bool,
    removed: bool,
}

pub(super) fn check<'a>(dir: &Path, lines: impl Iterator<Item = &'a str>) -> Result<(), Failure> {
    let (mut told, mut count) = (BTreeMap::<u64, Told<'_>>::new(), 0);
    for line in lines {
        let Some((key, rest)) = split(line) else { return wrong(format!("what is {line:?}?")) };
        told.entry(key).or_insert_with(|| Told::of(0)).hear(rest).map_err(|e| e.of(key))?;
        count += 1;
    }
    let groups = match Groups::open(dir, Options::new()) {
        Err(Error::NotALog { .. }) => return wrong(format!("lost: all {count} lines")),
        opened => opened?.0,
    };
    let newest = newest(&groups.own()?)?;
    let living: Vec<u64> = groups.list().iter().map(|group| group.key).collect();
    for &key in &living {
        let told = told.remove(&key).unwrap_or_else(|| Told::of(0));
        told.compare(&groups.get(key)?, newest).map_err(|e| e.of(key))?;
    }
    if let Some((key, Told { number, .. })) = told.iter().find(|(_, told)| !told.ended) {
        return wrong(format!("g{key}: lost, with its log {number}"));
    }
    groups.close()?;
    writeln!(std::io::stdout(), "holds: {count} lines, {} groups", living.len())?;
    Ok(())
}

impl<'a> Told<'a> {
    const fn of(number: u64) -> Self {
        Self { number, lines: Vec::new(), ended: number == 0, removed: number == 0 }
    }

    fn hear(&mut self, line: &'a str) -> Result<(), Failure> {
        match line.trim_end().split_once(' ') {
            Some(("begin", number)) => match number.parse::<u64>() {
                // The line is repeated at each start.
                Ok(number) if number == self.number && !self.removed => {}
                Ok(number) if number > self.number && self.ended => *self = Self::of(number),
                _ => return wrong(format!("{line:?} cannot follow log {}", self.number)),
            },
            None if line == "end\n" && !self.removed => self.ended = true,
            None if line == "remove\n" && self.ended && !self.removed => self.removed = true,
            Some(_) if !self.ended => self.lines.push(line),
            _ => return wrong(format!("{line:?} after the end of log {}", self.number)),
        }
        Ok(())
    }

    /// Compares the lines with the group's log. `newest` is the highest log number.
    fn compare(self, log: &Log, newest: u64) -> Result<(), Failure> {
        let Self { number: told, lines, ended, removed } = self;
        let number = match last_step(log)? {
            Some((_, number)) => number,
            // It was added, and has no number yet.
            None if ended && log.last_id().is_none() => return Ok(()),
            None => return wrong(format!("lost: log {told}")),
        };
        if number > newest {
            return wrong(format!("log {number} is there, and only {newest} have begun"));
        }
        if number < told || number == told && removed {
            return wrong(format!("log {number} is back, after log {told}"));
        }
        if number > told && !ended || number == told && ended && log.meta(END).is_none() {
            return wrong(format!("lost: log {told}, or its end; log {number} is there"));
        }
        let lines = if number == told { lines } else { Vec::new() };
        steps::check(log, &mut lines.into_iter().peekable()).map(drop)
    }
}
