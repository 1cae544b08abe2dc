//! The variant in which real threads write to the same groups through one shared writer.
//!
//! Each thread has a few groups of its own, and one history for all of them, so a batch that is
//! only partly recovered matches no state. Most batches also overwrite both *contended* groups with
//! the same value, so those must be equal after any restart. Meanwhile another thread borrows a
//! contended group's `Log`, and adds and removes two groups that some batches write to. A batch
//! that fails for either reason must change nothing.
//!
//! A session ends with a power cut at a random call. The store continues on the original disk, and
//! the next session opens an image that the cut could have left.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
};

use hardlog::{
    Entry, Error, GroupBatch, GroupWriter, Groups, Options,
    error::GroupError,
    fs::sim::{Model, SimFs},
};

use super::{Check, Coverage, add_coverage, config::Random, threads::join, workload};
use crate::{
    history::{History, Recovered},
    mode::{Mode, ModeOptions},
    store::Store,
    view::{Op, View, add_op},
};

const SESSIONS: u64 = 3;
const THREADS: u64 = 4;
const GROUPS_PER_THREAD: u64 = 3;
const WRITES_PER_THREAD: u64 = 60;
/// The groups that all threads write to. They lie on both sides of the others in the lock order.
const CONTENDED: [u64; 2] = [0, 100];
/// The groups that are added and removed together.
const TRANSIENT: [u64; 2] = [50, 51];

pub(super) fn run(seed: u64, mode: Mode) -> Check<Coverage> {
    let mut random = Random::new(seed);
    let options = ModeOptions::new(mode, 0).apply(Options::new().segment_size(64 << 10));
    let mut fs = SimFs::new(seed);
    let keys = (0..THREADS).flat_map(own_keys).chain(CONTENDED);
    let created = Groups::create_on(Arc::new(fs.clone()), options.clone());
    created.and_then(|groups| groups.add_all(keys)).map_err(|e| e.to_string())?;
    let empty = |thread| own_keys(thread).map(|key| (Some(key), Arc::new(View::new(1)))).collect();
    let mut histories: Vec<_> = (0..THREADS).map(|thread| History::new(empty(thread))).collect();
    let mut coverage = Coverage::new();
    for session in 0..=SESSIONS {
        let store = Store::open(Arc::new(fs.clone()), options.clone(), true);
        let mut store = store.map_err(|e| format!("the store does not open: {e}"))?;
        check_recovered(&store.read_all()?, &mut histories)?;
        store.logs.clear();
        if let Some(groups) = store.groups.as_ref().filter(|_| session < SESSIONS) {
            let power = PowerCut::schedule(&fs, &mut random);
            let session = Session { groups, power: &power };
            add_coverage(&mut coverage, session.run(&mut histories, &mut random)?);
            fs = power.into_image(&fs, &mut random);
        }
    }
    Ok(coverage)
}

fn own_keys(thread: u64) -> impl Iterator<Item = u64> {
    (0..GROUPS_PER_THREAD).map(move |number| 1 + thread + number * THREADS)
}

/// Checks what an open has found, and restarts each history from that.
fn check_recovered(found: &Recovered, histories: &mut [History]) -> Check {
    let entries = CONTENDED.map(|key| found.get(&Some(key))?.as_ref().map(|view| &view.entries));
    ensure!(entries[0].is_some() && entries[0] == entries[1], "a batch was split: {entries:?}");
    let exist = TRANSIENT.map(|key| found.contains_key(&Some(key)));
    ensure!(exist[0] == exist[1], "only one of two groups was added or removed");
    for history in histories {
        let mut own = found.clone();
        own.retain(|key, _| history.state().contains_key(key));
        *history = History::new(history.check(history.durable(), &own)?);
    }
    Ok(())
}

/// The disk as a power cut left it, once that has happened.
struct PowerCut(Arc<Mutex<Option<SimFs>>>);

impl PowerCut {
    fn schedule(fs: &SimFs, random: &mut Random) -> Self {
        let cut = Self(Arc::default());
        let shared = Self(Arc::clone(&cut.0));
        let mut calls_left = random.below(THREADS * WRITES_PER_THREAD);
        let mut random = Random::new(random.rng.next_u64());
        fs.on_step(move |fs, _| match calls_left.checked_sub(1) {
            Some(left) => calls_left = left,
            None => {
                shared.image().get_or_insert_with(|| crash_image(fs, &mut random));
            }
        });
        cut
    }

    fn image(&self) -> MutexGuard<'_, Option<SimFs>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Cuts the power now if the session has ended before the chosen call.
    fn into_image(self, fs: &SimFs, random: &mut Random) -> SimFs {
        fs.clear_hook();
        let image = self.image().take();
        image.unwrap_or_else(|| crash_image(fs, random))
    }
}

fn crash_image(fs: &SimFs, random: &mut Random) -> SimFs {
    let images = fs.crash_images(Model::Strict, 8, &mut random.rng);
    let images = images.filter(|image| image.harmed.is_none()).map(|image| image.fs);
    random.pick(&images.collect::<Vec<_>>())
}

struct Session<'a> {
    groups: &'a Groups,
    power: &'a PowerCut,
}

impl Session<'_> {
    fn run(&self, histories: &mut [History], random: &mut Random) -> Check<Coverage> {
        let is_done = AtomicBool::new(false);
        let results: Vec<_> = thread::scope(|scope| {
            let disturber = scope.spawn(|| self.disturb(&is_done).map(|()| Coverage::new()));
            let writers = (0..).zip(histories).map(|(thread, history)| {
                let random = random.fork();
                let writer = self.groups.writer();
                let power = self.power;
                scope.spawn(move || WritingThread { thread, writer, history, random, power }.run())
            });
            let mut results: Vec<_> = writers.collect::<Vec<_>>().into_iter().map(join).collect();
            is_done.store(true, SeqCst);
            results.push(join(disturber));
            results
        });
        let mut coverage = Coverage::new();
        for result in results {
            add_coverage(&mut coverage, result?);
        }
        Ok(coverage)
    }

    /// Takes groups away from the writers until `is_done`.
    fn disturb(&self, is_done: &AtomicBool) -> Check {
        let groups = self.groups;
        while !is_done.load(SeqCst) {
            let log = groups.get(CONTENDED[1]).map_err(|e| format!("a write blocks `get`: {e}"))?;
            let written = log.written();
            thread::yield_now();
            ensure!(log.written() == written, "a shared write changed a group that has a handle");
            drop(log);
            let changed = match groups.writer().reader(TRANSIENT[0]) {
                Ok(_) => groups.remove_all(TRANSIENT),
                Err(_) => groups.add_all(TRANSIENT).map(drop),
            };
            changed.map_err(|e| format!("cannot add or remove groups: {e}"))?;
            thread::sleep(std::time::Duration::from_millis(1));
        }
        Ok(())
    }
}

struct WritingThread<'a> {
    thread: u64,
    writer: GroupWriter,
    history: &'a mut History,
    random: Random,
    power: &'a PowerCut,
}

impl WritingThread<'_> {
    fn run(mut self) -> Check<Coverage> {
        let mut coverage = Coverage::new();
        for _ in 0..WRITES_PER_THREAD {
            *coverage.entry(self.write()?).or_default() += 1;
            self.check_readers()?;
        }
        Ok(coverage)
    }

    /// Writes one batch, and returns the event to count.
    fn write(&mut self) -> Check<&'static str> {
        let mut changes = Vec::new();
        let mut batch = GroupBatch::new();
        for _ in 0..=self.random.below(3) {
            let key = self.random.pick(&Vec::from_iter(own_keys(self.thread)));
            let view = Arc::clone(&self.history.after(&changes)[&Some(key)]);
            let ops = self.next_ops(&view);
            batch.merge(batch_of(key, &ops));
            changes.push((Some(key), ops));
        }
        let value = Entry::new(1, 1, self.random.payloads.distinct(self.random.rng.next_u64(), 16));
        let shared: &[u64] = self.random.pick(&[&[], &CONTENDED, &CONTENDED, &TRANSIENT]);
        for &key in shared {
            batch.replace_tail(key, [value.clone()]);
        }
        let ticket = match self.writer.write(&batch) {
            Ok(ticket) => ticket,
            Err(Error::Group { key, why: GroupError::InUse }) if shared.contains(&key) => {
                return Ok("shared writes refused for a held log");
            }
            Err(Error::Group { key, why: GroupError::Unknown }) if TRANSIENT.contains(&key) => {
                return Ok("shared writes refused for an unknown key");
            }
            Err(e) => return Err(format!("a shared write failed: {e}")),
        };
        self.history.push(self.history.after(&changes));
        if self.random.one_in(3) {
            self.writer.syncer().wait(ticket).map_err(|e| format!("a sync failed: {e}"))?;
            if self.power.image().is_none() {
                self.history.acknowledge(self.history.current());
            }
        }
        Ok("shared writes")
    }

    fn next_ops(&mut self, view: &View) -> Vec<Op> {
        let random = &mut self.random;
        match random.below(10) {
            0 => vec![workload::vote(random, view)],
            1 => workload::commit(random, view),
            2 => workload::trim(random, view),
            3 => workload::truncate(random, view),
            4 | 5 => replace_tail(random, view),
            _ => workload::append(random, view),
        }
    }

    /// Compares the ends of the thread's own groups with the model.
    fn check_readers(&self) -> Check {
        for key in own_keys(self.thread) {
            let view = &self.history.state()[&Some(key)];
            let reader = self.writer.reader(key).map_err(|e| format!("no reader: {e}"))?;
            let found = (reader.first_log_index(), reader.next_log_index(), reader.hard_state());
            let expected = (view.first, view.next(), view.hard_state());
            ensure!(found == expected, "group {key} shows {found:?} instead of {expected:?}");
            if let Some((id, payload)) = view.entries.last() {
                let entry = reader.at(id.index).map_err(|e| format!("a read failed: {e}"))?;
                ensure!(Some(&entry.payload) == payload.as_ref(), "group {key}: wrong entry");
            }
        }
        Ok(())
    }
}

/// Replaces up to three uncommitted entries, or none.
fn replace_tail(random: &mut Random, view: &View) -> Vec<Op> {
    let lowest = view.first.max(view.commit + 1).min(view.next());
    let truncation = Op::Truncate(lowest.max(view.next().saturating_sub(random.below(4))));
    let mut after = view.clone();
    after.apply(&truncation);
    vec![truncation, workload::entries(random, &after, 2, 300)]
}

fn batch_of(key: u64, ops: &[Op]) -> GroupBatch {
    let mut batch = GroupBatch::new();
    if let [Op::Truncate(_), Op::Entries(entries)] = ops {
        batch.replace_tail(key, entries.clone());
    } else {
        ops.iter().for_each(|op| add_op(batch.group(key), op));
    }
    batch
}
